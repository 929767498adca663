"""Generated and public log lines, and the questions about them."""

import json
import random
import re
import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import cache, partial
from itertools import chain, cycle, islice, zip_longest
from pathlib import Path

from clients import (
    JSON,
    PROTOBUF,
    SYSLOG_PORT,
    URLS,
    by_key,
    by_labels,
    cli,
    count,
    driver,
    explorer_counts,
    explorer_page,
    found,
    get,
    mcp,
    post,
    poster,
    sql,
)
from encoding import batches, field, fixed64, otlp
from model import AGENT, END, NODE, START, Answer, Call, Delivery, Load, Question, Workload, members, total
from servers import AGENT_LOG_FILE

# The usual input: this many generated lines in an hour, and as many public ones.
LINES = 50_000
# For the other receivers. Sentry's SDKs send each error in a request of its own.
FURTHER_LINES, ERRORS = 5_000, 200
BATCH = 1_000
SERVICES = 16
RARE_WORD, RARE_PERIOD = "OutOfMemory", 100_000
LIMIT = 100
# Identifies a generated line.
LINE_ID = r"request=(\w{16})"
IN_HOUR = f"time >= {START} AND time < {END}"

# Its service and its text.
Line = tuple[str, str]


def workload(size: float, directory: Path | None) -> Workload:
    lines = generated_lines(int(LINES * size))
    loads = [loki_load("generated", lines, goal=15_000)]
    questions = (
        list_questions(lines) + count_questions("generated", lines, RARE_WORD) + parser_questions(lines)
    )
    if directory:
        public = public_lines(directory, len(lines))
        loads.append(loki_load("public", public))
        questions += count_questions("public", public, rarest_word(public))
    further = [text for _, text in lines[: int(FURTHER_LINES * size)]]
    return Workload("logs", loads, questions, further_loads(further, int(ERRORS * size)))


def generated_lines(lines: int) -> list[Line]:
    generator = random.Random(1)

    def line(at: int) -> Line:
        outcome = "level=error msg=failed" if at % 50 == 7 else "level=info msg=completed"
        cause = f" cause={RARE_WORD}" if at % RARE_PERIOD == 7 else ""
        return f"service-{at % SERVICES}", (
            f"{outcome}{cause} method={'GET' if at % 3 else 'POST'} user_agent=Mozilla/5.0 "
            f"region=eu-central-1 path=/order/{generator.getrandbits(20)} "
            f"request=r{generator.getrandbits(60):015x} ms={generator.random() * 99:.3f}"
        )

    return [line(at) for at in range(lines)]


def public_lines(directory: Path, lines: int) -> list[Line]:
    """Each file is a service. They take turns, and are repeated if they are too short."""

    def read(path: Path) -> list[Line]:
        with path.open(errors="replace") as file:
            return [(path.stem, text.strip()) for text in islice(file, lines) if text.strip()]

    turns = zip_longest(*map(read, sorted(directory.rglob("*.log"))))
    return list(islice(cycle(filter(None, chain.from_iterable(turns))), lines))


def rarest_word(lines: list[Line]) -> str:
    """A long word that the fewest lines have, in any case and as a part of any word."""
    text = "\n".join(sorted({text for _, text in lines}))
    words: Counter[str] = Counter(re.findall(r"(?<= )[a-z]{8,}(?= )", text))
    return min(sorted(words, key=words.__getitem__)[:20], key=text.lower().count)


def time_ns(at: int, lines: int) -> int:
    """Lines are spread over the hour, without its ends."""
    return START * 10**9 + (at + 1) * ((END - START) * 10**9 // (lines + 1))


def loki_load(job: str, lines: list[Line], goal: int = 0) -> Load:
    def body(part: Sequence[int]) -> bytes:
        by_service = defaultdict(list)
        for at in part:
            by_service[lines[at][0]].append((str(time_ns(at, len(lines))), lines[at][1]))
        streams = [
            {"stream": {"job": job, "service_name": name}, "values": it} for name, it in by_service.items()
        ]
        return json.dumps({"streams": streams}).encode()

    bodies = cache(lambda: [body(part) for part in batches(range(len(lines)), BATCH)])
    send = poster(f"{URLS[NODE]}/loki/api/v1/push", JSON)
    delivery = Delivery(bodies, send, count("logs", f"label.job = '{job}'"))
    return Load("Loki", len(lines), f"{job} lines", {NODE: delivery}, goal=goal)


def further_loads(lines: list[str], errors: int) -> list[Load]:
    def load(
        name: str,
        server: str,
        service: str,
        encode: Callable[[Sequence[int]], bytes],
        send: Callable[[bytes], object],
    ) -> Load:
        def bodies() -> list[bytes]:
            return [encode(part) for part in batches(range(len(lines)), BATCH)]

        delivery = Delivery(bodies, send, count("logs", f"app_service = '{service}'"))
        return Load(name, len(lines), "lines", {server: delivery}, senders=1)

    def records(service: str, part: Sequence[int]) -> bytes:
        return otlp(
            service, (fixed64(1, time_ns(at, len(lines))) + field(5, field(1, lines[at])) for at in part)
        )

    def messages(part: Sequence[int]) -> bytes:
        head = f"<14>1 {datetime.fromtimestamp(END, UTC).isoformat()} host syslog - - -"
        return "".join(f"{head} {lines[at]}\n" for at in part).encode()

    def text(part: Sequence[int]) -> bytes:
        return "".join(f"{lines[at]}\n" for at in part).encode()

    sentry = Delivery(
        lambda: [sentry_envelope(at) for at in range(errors)],
        poster(f"{URLS[NODE]}/api/1/envelope/", {"Content-Type": "application/x-sentry-envelope"}),
        count("logs", "app_service = 'sentry'"),
    )
    return [
        load("OTLP", NODE, "otlp", partial(records, "otlp"), poster(f"{URLS[NODE]}/v1/logs", PROTOBUF)),
        Load("Sentry", errors, "errors", {NODE: sentry}),
        load("OTLP", AGENT, "local", partial(records, "local"), poster(f"{URLS[AGENT]}/v1/logs", PROTOBUF)),
        load("syslog", AGENT, "syslog", messages, send_syslog),
        load("a file", AGENT, "file", text, append_to_file),
    ]


def sentry_envelope(number: int) -> bytes:
    frames = [
        {"filename": "shop.py", "function": f"step_{at}", "lineno": at, "in_app": True} for at in range(10)
    ]
    exception = {"type": "KeyError", "value": f"no order {number}", "stacktrace": {"frames": frames}}
    event = {"event_id": f"{number + 1:032x}", "timestamp": END, "release": "sentry@1", "level": "error"}
    items = [{}, {"type": "event"}, {**event, "exception": {"values": [exception]}}]
    return "\n".join(map(json.dumps, items)).encode()


def send_syslog(body: bytes) -> None:
    with socket.create_connection(("127.0.0.1", SYSLOG_PORT)) as connection:
        connection.sendall(body)


def append_to_file(body: bytes) -> None:
    with AGENT_LOG_FILE.open("ab") as file:
        file.write(body)


def logql(query: str) -> Call:
    return lambda: by_labels(get("/loki/api/v1/query", query=query, time=END)["data"])


def selection(terms: str) -> dict[str, object]:
    return {"signal": "logs", "from": START, "to": END, "filter": terms}


def list_questions(lines: list[Line]) -> list[Question]:
    def question(name: str, matching: list[str], query: str, condition: str, terms: str) -> Question:
        statement = (
            f"SELECT body FROM logs WHERE {IN_HOUR} AND {condition} ORDER BY end_time DESC LIMIT {LIMIT}"
        )
        calls: dict[str, Callable[[], object]] = {
            "LogQL": lambda: get("/loki/api/v1/query_range", query=query, start=START, end=END, limit=LIMIT),
            "SQL": lambda: sql(statement),
            "HTTP API": lambda: post("/v1/explore/rows", **selection(terms), fields=["body"], limit=LIMIT)[
                "rows"
            ],
            "CLI": lambda: cli("logs", "--filter", terms, "--since", START, "--until", END),
            "MCP": lambda: mcp("logs", query=query, since="1h", time=END, limit=LIMIT),
        }
        expected = found(LINE_ID, matching[-LIMIT:])
        return Question(name, expected, {caller: partial(line_ids, call) for caller, call in calls.items()})

    def search(name: str, word: str) -> Question:
        return question(
            name,
            [text for _, text in lines if word in text],
            f'{{job="generated"}} |= "{word}"',
            f"label.job = 'generated' AND body LIKE '%{word}%'",
            f"label.job=generated {word}",
        )

    latest = [text for service, text in lines if service == "service-3"]
    by_service = '{service_name="service-3"}', "app_service = 'service-3'", "service=service-3"
    return [
        question("a service's latest lines", latest, *by_service),
        search("the lines with a rare word", RARE_WORD),
        search("the line with a request ID", re.findall(LINE_ID, lines[len(lines) // 3][1])[0]),
    ]


def line_ids(call: Callable[[], object]) -> Answer:
    return found(LINE_ID, call())


def count_questions(job: str, lines: list[Line], rare_word: str) -> list[Question]:
    def by_service(name: str, matches: Callable[[str], object], stage: str, condition: str) -> Question:
        rows = f"logs WHERE {IN_HOUR} AND label.job = '{job}'{condition}"
        statement = f"SELECT app_service, count() FROM {rows} GROUP BY 1"
        calls = {
            "LogQL": logql(f'sum by (service_name) (count_over_time({{job="{job}"}}{stage} [1h]))'),
            "SQL": lambda: by_key(sql(statement)),
        }
        if not stage:
            calls["SQL driver"] = lambda: by_key(driver(statement))
        return Question(name, dict(Counter(service for service, text in lines if matches(text))), calls)

    def page(name: str, word: str) -> Question:
        rows = sum(word.lower() in text.lower() for _, text in lines) if word else len(lines)
        fields = ["service", "level", "body"]
        call = partial(
            explorer_page, selection(f"label.job={job} {word}"), fields, ["level", "service", "host"]
        )
        return Question(name, explorer_counts(rows), {"HTTP API": call})

    def patterns() -> Answer:
        mined = post("/v1/explore/patterns", **selection(f"label.job={job} service={lines[0][0]}"))[
            "patterns"
        ]
        return total(sum(it["count"] for it in mined))

    regex = "failed|refused|time.?out"
    return [
        by_service(f"count {job} lines", bool, "", ""),
        by_service(
            f"count {job} lines with a word",
            lambda it: "error" in it,
            ' |= "error"',
            " AND body LIKE '%error%'",
        ),
        by_service(
            f"count {job} lines with a regular expression",
            re.compile(regex).search,
            f' |~ "{regex}"',
            f" AND body REGEXP '{regex}'",
        ),
        page(f"the page of {job} lines", ""),
        page(f"the page of {job} lines with a rare word", rare_word),
        Question(
            f"the patterns of a service's {job} lines",
            total(sum(service == lines[0][0] for service, _ in lines)),
            {"HTTP API": patterns},
        ),
    ]


def parser_questions(lines: list[Line]) -> list[Question]:
    slow = (text for service, text in lines if service == "service-3" and float(text.rpartition("=")[2]) > 50)
    query = 'sum by (method) (count_over_time({service_name="service-3"} | logfmt | ms > 50 [1h]))'
    streams = {"query": '{job="generated"}', "start": START, "end": END}
    return [
        Question(
            "parse a service's lines",
            dict(Counter("GET" if "method=GET" in text else "POST" for text in slow)),
            {"LogQL": logql(query)},
        ),
        Question(
            "the values of a stream label",
            members(service for service, _ in lines),
            {
                "LogQL": lambda: members(
                    get("/loki/api/v1/label/service_name/values", NODE, **streams)["data"]
                )
            },
        ),
    ]
