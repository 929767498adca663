"""Samples as node-exporter has them, and the questions about them."""

import random
from collections.abc import Callable
from functools import cache, partial

from clients import PROTOBUF, URLS, by_key, by_labels, cli, count, mcp, poster, prometheus, request, sql
from encoding import attribute, batches, double, field, fixed64, integer, otlp, snappy
from model import (
    END,
    NODE,
    PROMETHEUS,
    START,
    VICTORIA,
    Answer,
    Call,
    Delivery,
    Load,
    Question,
    Workload,
    members,
    total,
)

# The usual input: this many series for an hour, and these for one scrape.
SERIES, NEW_SERIES = 1_000, 10_000
SCRAPES, INTERVAL = 240, 15
# For the other receivers.
FURTHER_SERIES, FURTHER_SCRAPES = 500, 10
# Prometheus' default for the samples in a request.
BATCH = 2_000
HOSTS = 50
# A quarter are busy counters, a tenth gauges, and the rest constant.
KINDS = ["counter"] * 5 + ["gauge"] * 2 + ["constant"] * 13
SERVERS = [NODE, PROMETHEUS, VICTORIA]
# Debian builds Prometheus without its OTLP receiver.
OTLP_PATHS = {NODE: "/v1/metrics", VICTORIA: "/opentelemetry/v1/metrics"}


def workload(size: float) -> Workload:
    series, new_series, further = (int(it * size) for it in [SERIES, NEW_SERIES, FURTHER_SERIES])
    scrapes = scraped_values(series)
    samples = remote_write(lambda: scrape_bodies(scrapes), "counter|gauge|constant")
    return Workload(
        "metrics",
        [
            Load("remote write", series * SCRAPES, "samples", samples, senders=1),
            new_series_load(new_series, lambda _: "wide", "wide"),
        ],
        selective_questions(scrapes[-1]) + scan_questions(scrapes[-1], new_series),
        [otlp_load(further), influx_load(further)],
    )


def scraped_values(series: int) -> list[list[int]]:
    generator = random.Random(1)
    steps = {"counter": range(1000), "gauge": range(-50 * 4096, 50 * 4096, 4096), "constant": range(1)}
    scrapes = [[generator.randrange(10**7, 10**8) for _ in range(series)]]
    while len(scrapes) < SCRAPES:
        values = scrapes[-1].copy()
        for first, kind in enumerate(KINDS):
            previous = values[first :: len(KINDS)]
            changes = generator.choices(steps[kind], k=len(previous))
            values[first :: len(KINDS)] = map(int.__add__, previous, changes)
        scrapes.append(values)
    return scrapes


def host(number: int) -> str:
    return f"host-{number % HOSTS}:9100"


def series_head(name: str, number: int) -> bytes:
    """A series of remote write up to its only sample, whose length is the same for all."""
    pairs = [("__name__", name), ("instance", host(number)), ("job", "node"), ("x", str(number))]
    tail = sample(0, END)
    labels = (field(1, field(1, key), field(2, text)) for key, text in pairs)
    return field(1, *labels, field(2, tail)).removesuffix(tail)


def sample(value: int, second: int) -> bytes:
    return double(1, value) + integer(2, second * 1000)


def scrape_bodies(scrapes: list[list[int]]) -> list[bytes]:
    heads = [series_head(KINDS[at % len(KINDS)], at) for at in range(len(scrapes[0]))]
    bodies = []
    for number, values in enumerate(scrapes, 1):
        time = integer(2, (START + number * INTERVAL) * 1000)
        series = [head + double(1, value) + time for head, value in zip(heads, values, strict=True)]
        bodies += [snappy(b"".join(part)) for part in batches(series, BATCH)]
    return bodies


def new_series_load(series: int, name: Callable[[int], str], pattern: str) -> Load:
    def bodies() -> list[bytes]:
        tail = sample(1, END)
        parts = batches(range(series), BATCH)
        return [snappy(b"".join(series_head(name(at), at) + tail for at in part)) for part in parts]

    return Load("remote write", series, "new series", remote_write(bodies, pattern))


def remote_write(bodies: Callable[[], list[bytes]], pattern: str) -> dict[str, Delivery]:
    headers = {**PROTOBUF, "Content-Encoding": "snappy"}
    return deliveries(bodies, dict.fromkeys(SERVERS, "/api/v1/write"), headers, pattern)


def deliveries(
    bodies: Callable[[], list[bytes]], paths: dict[str, str], headers: dict[str, str], pattern: str
) -> dict[str, Delivery]:
    """`pattern` matches the names of the metrics."""

    def stored(server: str) -> float:
        if server == NODE:
            return count("samples", f"metric REGEXP '^({pattern})$'")()
        if server == VICTORIA:
            request(f"{URLS[VICTORIA]}/internal/force_flush")
        query = f'sum(count_over_time({{__name__=~"{pattern}"}}[2h]))'
        return sum(by_labels(prometheus(server, "query", query=query, time=END)).values())

    shared = cache(bodies)
    return {
        it: Delivery(shared, poster(URLS[it] + path, headers), partial(stored, it))
        for it, path in paths.items()
    }


def further_seconds() -> range:
    return range(END - (FURTHER_SCRAPES - 1) * INTERVAL, END + 1, INTERVAL)


def otlp_load(series: int) -> Load:
    def bodies() -> list[bytes]:
        labels = [attribute(7, "host", host(at)) + attribute(7, "x", str(at)) for at in range(series)]
        return [
            otlp("node", [field(1, "otlp_used") + field(5, *(field(1, it, point) for it in part))])
            for second in further_seconds()
            for point in [fixed64(3, second * 10**9) + double(4, second % 1000)]
            for part in batches(labels, BATCH)
        ]

    sent = deliveries(bodies, OTLP_PATHS, PROTOBUF, "otlp_used")
    return Load("OTLP", series * FURTHER_SCRAPES, "samples", sent, senders=1)


def influx_load(series: int) -> Load:
    def bodies() -> list[bytes]:
        return [
            "".join(
                f"influx,host={host(at)},x={at} used={second % 1000} {second * 10**9}\n" for at in part
            ).encode()
            for second in further_seconds()
            for part in batches(range(series), BATCH)
        ]

    paths = dict.fromkeys([NODE, VICTORIA], "/write")
    sent = deliveries(bodies, paths, {"Content-Type": "text/plain"}, "influx_used")
    return Load("InfluxDB", series * FURTHER_SCRAPES, "samples", sent, senders=1)


def everywhere(read: Callable[[str], Answer]) -> dict[str, Call]:
    return {"PromQL" if server == NODE else server: partial(read, server) for server in SERVERS}


def instant(query: str) -> dict[str, Call]:
    return everywhere(lambda server: by_labels(prometheus(server, "query", query=query, time=END)))


def hour(query: str) -> dict[str, Call]:
    """Starts late enough for the first rate to have a full range."""
    steps = {"start": START + 600, "end": END, "step": INTERVAL}
    return everywhere(lambda server: by_labels(prometheus(server, "query_range", query=query, **steps)))


def selective_questions(latest: list[int]) -> list[Question]:
    one = 'sum(gauge{x="5"})'
    statement = f"SELECT Max(value) FROM samples WHERE metric = 'gauge' AND label.x = '5' AND time = {END}"
    other_interfaces: dict[str, Call] = {
        "SQL": lambda: by_key(sql(statement)),
        "CLI": lambda: total(cli("query", "--language=promql", one, "--until", END)["values"][0][-1]),
        "MCP": lambda: total(mcp("promql", query=one, time=END)["values"][0][-1]),
    }
    counters = {"match[]": "counter", "start": START, "end": END}
    numbers = [at for at in range(len(latest)) if KINDS[at % len(KINDS)] == "counter"]
    one_host = {**counters, "match[]": f'counter{{instance="{host(1)}"}}'}
    return [
        Question("one series, instant", total(latest[5]), instant(one) | other_interfaces),
        Question("one of many series, instant", {f"{host(7)},node,7": 1}, instant('wide{x="7"}')),
        Question("one series' rate for an hour", None, hour('rate(counter{x="1"}[5m])')),
        Question(
            "the values of a label",
            members(map(host, numbers)),
            everywhere(lambda server: members(prometheus(server, "label/instance/values", **counters))),
        ),
        Question(
            "the series of a host",
            members(at for at in numbers if at % HOSTS == 1),
            everywhere(lambda server: members(it["x"] for it in prometheus(server, "series", **one_host))),
        ),
    ]


def scan_questions(latest: list[int], new_series: int) -> list[Question]:
    constants = [(host(at), value) for at, value in enumerate(latest) if KINDS[at % len(KINDS)] == "constant"]
    statement = (
        "SELECT label.instance, Sum(value) FROM samples "
        f"WHERE metric = 'constant' AND time > {START} AND time <= {END} GROUP BY 1"
    )
    return [
        Question("all counters' rates for an hour", None, hour("sum by (instance) (rate(counter[5m]))")),
        Question("a quantile of all gauges for an hour", None, hour("quantile(0.9, gauge)")),
        Question(
            "the sums of an hour's samples",
            by_key((name, value * SCRAPES) for name, value in constants),
            instant("sum by (instance) (sum_over_time(constant[1h]))")
            | {"SQL": lambda: by_key(sql(statement))},
        ),
        Question("the number of many series", total(new_series), instant("count(wide)")),
    ]
