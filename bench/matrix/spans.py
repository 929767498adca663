"""Generates traces, and encodes their spans for each receiver."""

import json
import random
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial

from clients import JAEGER_ADMIN_URL, JSON, PROTOBUF, URLS, ZIPKIN_URL, count, grpc, poster, request
from encoding import attribute, batches, field, fixed64, integer, otlp
from model import END, JAEGER, NODE, Delivery, Load

SECONDS = 600
BACKENDS, ROUTES = 12, 10
# Traces in a request. The SDKs send up to 512 spans.
BATCH = 100
# This many traces have the rare path, and only they are slow.
RARE_TRACES, RARE_PATH, SLOW_US = 5, "/api/refund", 3_000_000
# A prime, so that all backends have failures, and none has an incident.
FAILURE_PERIOD = 97
GATEWAY = "gateway"
INTERNAL, SERVER, CLIENT = 1, 2, 3
# The name, kind and parent of each span in a trace. The first two are the gateway's.
SHAPE = [
    ("GET", SERVER, -1),
    ("GET", CLIENT, 0),
    ("GET", SERVER, 1),
    ("load", INTERNAL, 2),
    ("render", INTERNAL, 2),
]
# The backend's server span.
FAILING_SPAN = 2


@dataclass(frozen=True, slots=True)
class Trace:
    id: str
    gateway: str
    backend: str
    route: str
    path: str
    start_us: int
    # Each span is a little shorter than the one before.
    duration_us: int
    has_failed: bool

    def service(self, span: int) -> str:
        return self.gateway if span < FAILING_SPAN else self.backend

    def span_id(self, span: int) -> str:
        return f"{self.id[:15]}{span}"

    def times_us(self, span: int) -> tuple[int, int]:
        return self.start_us + 10 * span, self.start_us + self.duration_us - 10 * span

    def attributes(self, span: int) -> list[tuple[str, str]]:
        if SHAPE[span][1] == INTERNAL:
            return []
        code = "500" if self.has_failed and span == FAILING_SPAN else "200"
        request = [("http.request.method", "GET"), ("http.route", self.route), ("url.path", self.path)]
        return [*request, ("http.response.status_code", code)]


def generate(traces: int, prefix: str = "") -> list[Trace]:
    """`prefix` starts the names of their services. The oldest comes first, and all end within the range."""
    generator, spacing_us = random.Random(prefix), (SECONDS - 5) * 10**6 // traces

    def trace(at: int) -> Trace:
        is_rare, route = at % (traces // RARE_TRACES) == 1, f"/api/list{at % ROUTES}"
        return Trace(
            # Some interfaces drop leading zeros.
            id=f"{generator.getrandbits(128) | 1 << 127:032x}",
            gateway=prefix + GATEWAY,
            backend=f"{prefix}backend-{at % BACKENDS}",
            route=RARE_PATH if is_rare else route,
            path=RARE_PATH if is_rare else f"{route}/{at}",
            start_us=(END - SECONDS) * 10**6 + (at + 1) * spacing_us,
            duration_us=SLOW_US if is_rare else generator.randrange(1, 100) * 1000 + 500,
            has_failed=at % FAILURE_PERIOD == 3,
        )

    return [trace(at) for at in range(traces)]


def otlp_body(traces: Sequence[Trace]) -> bytes:
    by_service, encoded = defaultdict(list), cache(partial(attribute, 9))
    exception = attribute(3, "exception.type", "TimeoutError") + attribute(3, "exception.message", "no stock")
    for trace in traces:
        for span, (name, kind, parent) in enumerate(SHAPE):
            start_us, end_us = trace.times_us(span)
            parts = [field(1, bytes.fromhex(trace.id)), field(2, bytes.fromhex(trace.span_id(span)))]
            if parent >= 0:
                parts.append(field(4, bytes.fromhex(trace.span_id(parent))))
            parts += [
                field(5, name),
                integer(6, kind),
                fixed64(7, start_us * 1000),
                fixed64(8, end_us * 1000),
            ]
            parts += [encoded(*pair) for pair in trace.attributes(span)]
            if trace.has_failed and span == FAILING_SPAN:
                parts += [
                    field(11, fixed64(1, end_us * 1000), field(2, "exception"), exception),
                    field(15, integer(3, 2)),
                ]
            by_service[trace.service(span)].append(b"".join(parts))
    return b"".join(otlp(service, spans) for service, spans in by_service.items())


def zipkin_body(traces: Sequence[Trace]) -> bytes:
    def encode(trace: Trace, span: int) -> dict[str, object]:
        (name, kind, parent), (start_us, end_us) = SHAPE[span], trace.times_us(span)
        error = {"error": "true"} if trace.has_failed and span == FAILING_SPAN else {}
        return {
            "traceId": trace.id,
            "id": trace.span_id(span),
            "name": name,
            "timestamp": start_us,
            "duration": end_us - start_us,
            "localEndpoint": {"serviceName": trace.service(span)},
            "tags": dict(trace.attributes(span)) | error,
            **({"parentId": trace.span_id(parent)} if parent >= 0 else {}),
            **({"kind": "SERVER" if kind == SERVER else "CLIENT"} if kind != INTERNAL else {}),
        }

    return json.dumps([encode(trace, span) for trace in traces for span in range(len(SHAPE))]).encode()


def skywalking_body(traces: Sequence[Trace]) -> bytes:
    """Each trace is one segment."""

    def encode(trace: Trace, span: int) -> dict[str, object]:
        (name, kind, parent), (start_us, end_us) = SHAPE[span], trace.times_us(span)
        return {
            "spanId": span,
            "parentSpanId": parent,
            "startTime": start_us // 1000,
            "endTime": end_us // 1000,
            "operationName": name,
            "spanType": {INTERNAL: "Local", SERVER: "Entry", CLIENT: "Exit"}[kind],
            "tags": [{"key": key, "value": value} for key, value in trace.attributes(span)],
        }

    def segment(trace: Trace) -> dict[str, object]:
        ids = {
            "traceId": trace.id,
            "traceSegmentId": trace.id,
            "service": trace.backend,
            "serviceInstance": "one",
        }
        return {**ids, "spans": [encode(trace, span) for span in range(len(SHAPE))]}

    return json.dumps([segment(trace) for trace in traces]).encode()


def bodies(traces: list[Trace], encode: Callable[[Sequence[Trace]], bytes]) -> Callable[[], list[bytes]]:
    return cache(lambda: [encode(part) for part in batches(traces, BATCH)])


def stored_in_jaeger() -> float:
    pattern = r'^jaeger_spans_saved_by_svc_total\{.*result="ok".*\} (\S+)'
    return sum(map(float, re.findall(pattern, request(f"{JAEGER_ADMIN_URL}/metrics").decode(), re.MULTILINE)))


def main_load(traces: list[Trace]) -> Load:
    """This version of Jaeger predates OTLP, and gets the same spans in Zipkin's format."""
    deliveries = {
        NODE: Delivery(
            bodies(traces, otlp_body), poster(f"{URLS[NODE]}/v1/traces", PROTOBUF), count("spans", "time > 0")
        ),
        JAEGER: Delivery(
            bodies(traces, zipkin_body), poster(f"{ZIPKIN_URL}/api/v2/spans", JSON), stored_in_jaeger
        ),
    }
    return Load("OTLP", len(traces) * len(SHAPE), "spans", deliveries, goal=10_000)


def further_loads(traces: int) -> list[Load]:
    def load(
        name: str, prefix: str, encode: Callable[[Sequence[Trace]], bytes], send: Callable[[bytes], object]
    ) -> Load:
        delivery = Delivery(
            bodies(generate(traces, prefix), encode), send, count("spans", f"app_service LIKE '{prefix}%'")
        )
        return Load(name, traces * len(SHAPE), "spans", {NODE: delivery})

    return [
        load(
            "OTLP over gRPC",
            "grpc-",
            otlp_body,
            grpc("opentelemetry.proto.collector.trace.v1.TraceService/Export"),
        ),
        load("SkyWalking", "sky-", skywalking_body, poster(f"{URLS[NODE]}/v3/segments", JSON)),
    ]
