"""The questions about traces, and about the requests and services that their spans describe."""

import json
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import spans
from clients import (
    by_key,
    by_labels,
    cli,
    explorer_counts,
    explorer_page,
    found,
    get,
    mcp,
    post,
    prometheus,
    sql,
)
from model import END, JAEGER, NODE, Answer, Call, Question, Workload, members, total
from spans import GATEWAY, RARE_PATH, SECONDS, SHAPE, Trace

# The usual input, in ten minutes, and that of the other receivers.
TRACES, FURTHER_TRACES = 4_000, 1_000
FROM = END - SECONDS
LIMIT = 20
IN_RANGE = f"time >= {FROM} AND time < {END}"
PAGE: dict[str, Any] = {"from": FROM, "to": END}
CLI_RANGE = "--since", FROM, "--until", END
MCP_RANGE = {"since": f"{SECONDS}s", "time": END}
REQUESTS = f"SELECT auto_service, Sum(request) FROM application WHERE {IN_RANGE} GROUP BY 1"


def workload(size: float) -> Workload:
    traces = spans.generate(int(TRACES * size))
    requests: Answer = {GATEWAY: len(traces), **Counter(trace.backend for trace in traces)}
    return Workload(
        "traces",
        [spans.main_load(traces)],
        [
            lookup_question(traces[len(traces) // 3].id),
            *search_questions(traces),
            *span_questions(requests),
            *service_questions(traces, requests),
            *request_questions(traces),
        ],
        spans.further_loads(int(FURTHER_TRACES * size)),
        is_ready=lambda: by_key(sql(REQUESTS)) == requests,
    )


def trace_ids(calls: dict[str, Callable[[], object]]) -> dict[str, Call]:
    def ids(call: Callable[[], object]) -> Answer:
        return found(r"\b[0-9a-f]{32}\b", call())

    return {caller: partial(ids, call) for caller, call in calls.items()}


def lookup_question(trace_id: str) -> Question:
    def otlp_spans() -> Answer:
        resources = get(f"/tempo/api/v2/traces/{trace_id}")["trace"]["resourceSpans"]
        return total(sum(len(scope["spans"]) for it in resources for scope in it["scopeSpans"]))

    times = {"time_start": FROM, "time_end": END}
    calls: dict[str, Call] = {
        "TraceQL": otlp_spans,
        "HTTP API": lambda: total(
            len(post("/v1/stats/querier/L7FlowTracing", trace_id=trace_id, **times)["DATA"]["tracing"])
        ),
        "SQL": lambda: total(
            len(sql(f"SELECT span_id, span_name, duration FROM spans WHERE trace_id = '{trace_id}'"))
        ),
        "CLI": lambda: total(len(cli("trace", trace_id, *CLI_RANGE)["tracing"])),
        "MCP": lambda: total(len(mcp("trace", id=trace_id, **MCP_RANGE)["values"])),
        JAEGER: lambda: total(len(get(f"/api/traces/{trace_id}", JAEGER)["data"][0]["spans"])),
    }
    return Question("a trace by ID", total(len(SHAPE)), calls)


def search_questions(traces: list[Trace]) -> list[Question]:
    def traceql(query: str) -> Callable[[], object]:
        return lambda: get("/tempo/api/search", q=query, start=FROM, end=END, limit=LIMIT)

    def jaeger(service: str, **conditions: str) -> Callable[[], object]:
        times = {"start": FROM * 10**6, "end": END * 10**6}
        return lambda: get("/api/traces", JAEGER, service=service, limit=LIMIT, **times, **conditions)

    def statement(condition: str) -> Callable[[], object]:
        rows = f"spans WHERE {IN_RANGE} AND {condition}"
        return lambda: sql(f"SELECT trace_id FROM {rows} ORDER BY end_time DESC LIMIT {LIMIT}")

    failed = [trace for trace in traces if trace.has_failed]
    latest = members(trace.id for trace in failed[-LIMIT:])
    of_service = members([trace.id for trace in failed if trace.backend == "backend-3"][-LIMIT:])
    rare = members(trace.id for trace in traces if trace.path == RARE_PATH)
    errors = '{ resource.service.name = "backend-3" && status = error }'
    with_errors = {
        "TraceQL": traceql(errors),
        "SQL": statement("app_service = 'backend-3' AND status_code = 'error'"),
        "CLI": lambda: cli("query", "--language=traceql", errors, *CLI_RANGE, "--limit", LIMIT),
        "MCP": lambda: mcp("search_traces", query=errors, limit=LIMIT, **MCP_RANGE),
        JAEGER: jaeger("backend-3", tags=json.dumps({"error": "true"})),
    }
    gateway = f'resource.service.name = "{GATEWAY}"'
    with_path = {
        "TraceQL": traceql(f'{{ {gateway} && span.url.path = "{RARE_PATH}" }}'),
        "SQL": statement(f"app_service = '{GATEWAY}' AND attribute.url.path = '{RARE_PATH}'"),
        JAEGER: jaeger(GATEWAY, tags=json.dumps({"url.path": RARE_PATH})),
    }
    slow = {
        "TraceQL": traceql(f"{{ {gateway} && duration > 2s }}"),
        JAEGER: jaeger(GATEWAY, minDuration="2s"),
    }
    related = {"TraceQL": traceql(f"{{ {gateway} }} >> {{ status = error }}")}
    return [
        Question("a service's latest failed traces", of_service, trace_ids(with_errors)),
        Question("the traces with a rare attribute", rare, trace_ids(with_path)),
        Question("the slow traces", rare, trace_ids(slow)),
        Question("the traces with a failed descendant", latest, trace_ids(related)),
    ]


def span_questions(requests: Answer) -> list[Question]:
    def counted() -> Answer:
        query = "{ kind = server } | count_over_time() by (resource.service.name)"
        series = get("/tempo/api/metrics/query", q=query, start=FROM, end=END)["series"]
        return {it["labels"][0]["value"]["stringValue"]: it["value"] for it in series}

    def names() -> Answer:
        values = get("/tempo/api/v2/search/tag/resource.service.name/values", start=FROM, end=END)[
            "tagValues"
        ]
        return members(it["value"] for it in values)

    statement = f"SELECT app_service, count() FROM spans WHERE {IN_RANGE} AND span_kind = 'server' GROUP BY 1"
    return [
        Question(
            "count spans by service", requests, {"TraceQL": counted, "SQL": lambda: by_key(sql(statement))}
        ),
        Question(
            "the names of services",
            members(requests),
            {"TraceQL": names, JAEGER: lambda: members(get("/api/services", JAEGER)["data"])},
        ),
    ]


def service_questions(traces: list[Trace], requests: Answer) -> list[Question]:
    def by(name: str, rows: Any) -> Answer:
        return {row[name]: row["figures"]["requests"] for row in rows}

    def calls() -> Answer:
        return by(
            "server",
            (it for it in get("/v1/map", group="service", **PAGE)["calls"] if it["client"] == GATEWAY),
        )

    def service_page() -> Answer:
        points = get("/v1/service/traffic", name=GATEWAY, **PAGE)["points"]
        rows = get("/v1/service/details", name=GATEWAY, by="endpoint", **PAGE)["rows"]
        endpoints = {row["tags"]["endpoint"]: row["figures"]["requests"] for row in rows}
        return total(sum(it["figures"]["requests"] for it in points)) | endpoints

    increase = f"sum by (service) (increase(metaflow_requests_total[{SECONDS}s]))"
    services: dict[str, Call] = {
        "HTTP API": lambda: by("name", get("/v1/services", **PAGE)["services"]),
        "SQL": lambda: by_key(sql(REQUESTS)),
        "PromQL": lambda: by_labels(prometheus(NODE, "query", query=increase, time=END)),
        "CLI": lambda: by_key((it["service"], it["requests"]) for it in cli("top", *CLI_RANGE)["services"]),
        "MCP": lambda: by("name", mcp("services", **MCP_RANGE)["services"]),
    }
    diagnosis: dict[str, Call] = {
        "HTTP API": lambda: members(it["service"] for it in get("/v1/diagnosis", time=END)["services"])
    }
    return [
        Question("the requests of each service", requests, services),
        Question("the map", dict(Counter(trace.backend for trace in traces)), {"HTTP API": calls}),
        Question(
            "a service's page",
            total(len(traces)) | dict(Counter(trace.route for trace in traces)),
            {"HTTP API": service_page},
        ),
        Question("a diagnosis", members(requests), diagnosis),
    ]


def request_questions(traces: list[Trace]) -> list[Question]:
    def page(name: str, terms: str, matching: int) -> Question:
        fields = ["client", "server", "method", "endpoint", "status", "code", "duration"]
        selection = {"signal": "requests", "filter": terms, **PAGE}
        call = partial(explorer_page, selection, fields, ["server", "status", "protocol"])
        # The gateway and a backend each serve one request of a trace.
        return Question(name, explorer_counts(2 * matching), {"HTTP API": call})

    def paths(rows: list[list[object]]) -> Answer:
        return by_key((RARE_PATH if RARE_PATH in row else row, 1) for row in rows)

    def failures(endpoint: str) -> Call:
        return lambda: total(sum(it["count"] for it in post(f"/v1/explore/{endpoint}", **PAGE)["groups"]))

    rare = sum(trace.path == RARE_PATH for trace in traces)
    failed = total(sum(trace.has_failed for trace in traces))
    with_text: dict[str, Call] = {
        "CLI": lambda: paths(cli("requests", "--filter=refund", *CLI_RANGE)["values"]),
        "MCP": lambda: paths(mcp("requests", filter="refund", **MCP_RANGE)["values"]),
    }
    return [
        page("the page of requests", "", len(traces)),
        page(
            "the page of requests with duration>30ms",
            "duration>30ms",
            sum(it.duration_us > 30_000 for it in traces),
        ),
        page("the page of requests with a rare word", "refund", rare),
        Question("the requests with a rare word", {RARE_PATH: 2 * rare}, with_text),
        Question("failed requests by endpoint", failed, {"HTTP API": failures("failures")}),
        Question("exceptions by type", failed, {"HTTP API": failures("exceptions")}),
    ]
