"""Sends random spans to a node, and compares TraceQL's answers with DuckDB's: traceql.py URL [SEED].

Prints the queries that differ, and fails if there are any."""

import json
import math
import random
import sys
import tempfile
import time
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import duckdb

URL = sys.argv[1]
random.seed(sys.argv[2] if len(sys.argv) > 2 else "1")
START = int(time.time()) // 600 * 600 - 3600
RANGE = {"start": START, "end": START + 3000}
# The attribute v has any of these types, each of which is a column in DuckDB.
COLUMNS = {str: "text", int: "number", float: "number", bool: "truth", list: "texts"}
VALUES = [None, "", "a", 'b/"c', "7", "10", 7, 10, -3, 7.0, 2.5, True, False, ["a", "x"], ["x"], []]
HAS_EVENT = "len(list_filter(events, lambda e: {})) > 0".format
CONDITIONS = {
    'span.v = "a"': "text = 'a' OR 'a' IN texts",
    'span.v != "a"': "text != 'a' OR texts = ['x']",
    'span.v = ""': "text = ''",
    'span.v = "7"': "text = '7'",
    'span.v < "7"': "text < '7'",
    'span.v =~ "(?i)B.*|X"': "text LIKE 'b%' OR 'x' IN texts",
    'span.v !~ "a|7"': "text NOT IN ('a', '7') OR texts = ['x']",
    "span.v = 7": "number = 7",
    "span.v != 7": "number != 7",
    "2.5 < span.v": "number > 2.5",
    "-span.v > 0": "number < 0",
    "span.v + 1 > span.n * 2": "number + 1 > n * 2",
    "span.n / 2 = 1 && span.n % 2 = 1": "n = 3",
    "span.v": "truth",
    "!span.v": "NOT truth",
    "span.v = nil": "NOT has",
    '.v = "web"': "NOT has AND service = 'web'",
    'resource.service.name = "cart"': "service = 'cart'",
    'resource.service.name != "cart" && .host = nil': "service != 'cart'",
    'instrumentation.n = 1 && instrumentation:version = "2"': "n = 1",
    'name = "b"': "name = 'b'",
    "status = error": "status = 2",
    "status != ok && kind = server": "status != 1 AND kind = 2",
    'statusMessage = ""': "status != 2",
    "duration > 2 * 200ms": "duration > 0.4",
    'span:parentID = "2"': "parent = 2",
    'event:name = "retry" && event.n > 1': HAS_EVENT("e.name = 'retry' AND e.n > 1"),
    'link:spanID = "2" && link.n = 2': "n = 2",
    "nestedSetParent < 0": "parent = 0",
    "span:childCount = 2": "(SELECT count(*) FROM spans c WHERE c.trace = s.trace AND c.parent = s.id) = 2",
    'rootName = "a"': "trace IN (SELECT trace FROM spans WHERE parent = 0 AND name = 'a')",
    "traceDuration > 10m": "trace IN (SELECT trace FROM spans GROUP BY 1 HAVING max(ms) - min(ms) > 6e5)",
}
RELATIONS = {
    ">": "r.parent = l.id",
    "<": "l.parent = r.id",
    ">>": "l.id IN r.ancestors",
    "<<": "r.id IN l.ancestors",
    "~": "l.parent = r.parent AND l.id != r.id",
}
FUNCTIONS = {
    "rate()": "count(*) / 600",
    "count_over_time()": "count(*)",
    "sum_over_time(span.v)": "sum(number)",
    "min_over_time(.v)": "min(number)",
    "avg_over_time(duration)": "avg(duration)",
    "max_over_time(duration)": "max(duration)",
    "quantile_over_time(duration, .75)": "quantile_disc(duration, 0.75)",
    "quantile_over_time(span.v, .5)": "quantile_disc(number, 0.5)",
}


def any_value(value):
    if isinstance(value, list):
        return {"arrayValue": {"values": [any_value(it) for it in value]}}
    return {{str: "string", int: "int", float: "double", bool: "bool"}[type(value)] + "Value": value}


def attributes(**pairs):
    present = [(key, it) for key, it in pairs.items() if it is not None]
    return {"attributes": [{"key": key, "value": any_value(it)} for key, it in present]}


def generate():
    """Yields each span as a row and as OTLP."""
    for trace in range(1, 81):
        paths = {0: []}
        for own in range(1, random.randint(2, 9)):
            parent, value = random.randrange(own > 1, own), random.choice(VALUES)
            paths[own] = paths[parent] + [own]
            ms = (START + trace * 15 + 1200 * (random.random() < 0.1)) * 1000 + own - 1
            length, n, status = random.randint(1, 900), random.randrange(5), random.randrange(3)
            service = random.choice(["web", "cart", "db"])
            events = [dict(name=random.choice(["retry", "log"]), n=at) for at in range(random.randrange(4))]
            shared = dict(name=random.choice("abc"), kind=random.randrange(6))
            row = dict(shared, trace=trace, id=own, parent=parent, ancestors=paths[parent], ms=ms, n=n)
            row.update(service=service, status=status, events=events, duration=length / 1000)
            row.update({"has": value is not None, COLUMNS.get(type(value), "text"): value})
            span = dict(shared, traceId=f"{trace:032x}", spanId=f"{own:016x}", parentSpanId=f"{parent:016x}")
            span.update(
                attributes(v=value, n=n),
                startTimeUnixNano=ms * 10**6,
                endTimeUnixNano=(ms + length) * 10**6,
                status={"code": status, "message": "failed" * (status == 2)},
                events=[dict(attributes(n=it["n"]), name=it["name"]) for it in events],
                links=[dict(attributes(n=n), traceId="1" * 32, spanId=f"{n:016x}")] * (n > 0),
            )
            scope = {"scope": dict(attributes(n=n), version="2"), "spans": [span]}
            yield row, {"resource": attributes(v=service, **{"service.name": service}), "scopeSpans": [scope]}


def get(endpoint, query, **more):
    try:
        return json.load(urlopen(f"{URL}/tempo/api/{endpoint}?{urlencode(dict(RANGE, q=query, **more))}"))
    except HTTPError as error:
        sys.exit(f"{query}: {error.read().decode()}")


def search(query):
    traces = get("search", query, limit=100, spss=100)["traces"]
    sets = [(int(trace["traceID"], 16), it["spans"]) for trace in traces for it in trace["spanSets"]]
    return {(trace, int(span["spanID"], 16)) for trace, spans in sets for span in spans}


def condition(depth):
    if depth == 0:
        # All terms about events or links would be about the same one.
        query = random.choice([it for it in CONDITIONS if not it.startswith(("event", "link"))])
        return query, f"coalesce({CONDITIONS[query]}, false)"
    (left, left_sql), (right, right_sql) = condition(depth - 1), condition(0)
    (symbol, word), is_negated = random.choice([("&&", "AND"), ("||", "OR")]), random.random() < 0.4
    query, sql = f"(({left}) {symbol} ({right}))", f"({left_sql} {word} {right_sql})"
    return (f"!{query}", f"(NOT {sql})") if is_negated else (query, sql)


def spanset(query, sql):
    return f"{{ {query} }}", f"SELECT * FROM spans s WHERE {sql}"


def queries():
    yield from (spanset(*pair) for pair in CONDITIONS.items())
    yield from (spanset(*condition(1 + at % 2)) for at in range(20))
    for symbol, related in RELATIONS.items():
        (left, left_sql), (right, right_sql) = spanset(*condition(1)), spanset(*condition(1))
        pairs = f"({right_sql}) r JOIN ({left_sql}) l ON l.trace = r.trace AND {related}"
        yield f"{left} {symbol} {right}", f"SELECT DISTINCT r.* FROM {pairs}"
        yield f"{left} !{symbol} {right}", f"{right_sql} EXCEPT SELECT r.* FROM {pairs}"
        yield f"{left} &{symbol} {right}", f"SELECT r.* FROM {pairs} UNION SELECT l.* FROM {pairs}"
    for stage, window in {
        "count() > 2": "count(*) OVER (PARTITION BY trace) > 2",
        "avg(span.v) >= 7": "avg(number) OVER (PARTITION BY trace) >= 7",
        "by(name) | max(duration) < 500ms": "max(duration) OVER (PARTITION BY trace, name) < 0.5",
    }.items():
        yield f"{{ .n > 0 }} | {stage}", f"SELECT * FROM spans WHERE n > 0 QUALIFY {window}"


def differences(query, sql):
    if search(query) != set(duckdb.sql(f"SELECT trace, id FROM ({sql})").fetchall()):
        yield query
    function = random.choice(list(FUNCTIONS))
    query += f" | {function} by (name)"
    step = "ceil(ms / 600000) * 600000"
    groups = duckdb.sql(f"SELECT name, {step}, {FUNCTIONS[function]} FROM ({sql}) GROUP BY ALL")
    expected = {(name, int(ms)): value for name, ms, value in groups.fetchall() if value}
    found = {
        (series["labels"][0]["value"]["stringValue"], int(sample["timestampMs"])): sample["value"]
        for series in get("metrics/query_range", query, step="10m")["series"]
        for sample in series["samples"]
        if sample["value"]
    }
    tolerance = 0.045 if "quantile" in function else 1e-9
    pairs = [(found.get(it, 0), expected.get(it, 0)) for it in found | expected]
    if not all(math.isclose(*pair, rel_tol=tolerance) for pair in pairs):
        yield query


rows, resources = zip(*generate())
with tempfile.NamedTemporaryFile("w") as file:
    json.dump(rows, file)
    file.flush()
    duckdb.sql(f"CREATE TABLE spans AS FROM read_json('{file.name}')")
body = json.dumps({"resourceSpans": resources}).encode()
urlopen(Request(f"{URL}/v1/traces", body, {"Content-Type": "application/json"}))
deadline = time.monotonic() + 60
while len(search("{}")) < len(rows) and time.monotonic() < deadline:
    time.sleep(1)
cases = list(queries())
wrong = [query for case in cases for query in differences(*case)]
print(*wrong, f"{2 * len(cases) - len(wrong)} of {2 * len(cases)} answers equal DuckDB's", sep="\n")
sys.exit(bool(wrong))
