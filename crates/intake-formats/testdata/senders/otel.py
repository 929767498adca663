"""OpenTelemetry's Python SDK: otel.py ADDRESS http|grpc."""

import importlib
import os
import sys

from opentelemetry._logs import SeverityNumber
from opentelemetry.sdk._logs import LoggerProvider
from opentelemetry.sdk._logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation, View
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Link, SpanKind, StatusCode

address, transport = sys.argv[1:]
os.environ.update(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://{address}", OTEL_EXPORTER_OTLP_COMPRESSION="gzip")


def exporter(module, name):
    return getattr(importlib.import_module(f"opentelemetry.exporter.otlp.proto.{transport}.{module}"), name)()


resource = Resource({"service.name": "shop", "service.instance.id": "one", "os.type": "linux"})
traces, logs = TracerProvider(resource=resource), LoggerProvider(resource=resource)
traces.add_span_processor(BatchSpanProcessor(exporter("trace_exporter", "OTLPSpanExporter")))
logs.add_log_record_processor(BatchLogRecordProcessor(exporter("_log_exporter", "OTLPLogExporter")))
reader = PeriodicExportingMetricReader(exporter("metric_exporter", "OTLPMetricExporter"), float("inf"))
view = View(instrument_name="payload", aggregation=ExponentialBucketHistogramAggregation())
metrics = MeterProvider([reader], resource, views=[view], shutdown_on_exit=False)

meter, tracer = metrics.get_meter("cart"), traces.get_tracer("cart")
meter.create_gauge("cpu.utilization", "1").set(0.25)
meter.create_up_down_counter("queue.length", "{job}").add(-3)
duration = meter.create_histogram("request.duration", "s", explicit_bucket_boundaries_advisory=[0.1, 1])
for seconds in [0.0625, 0.5, 0.5, 4]:
    duration.record(seconds)
payload = meter.create_histogram("payload", "By")
for size in [0, 1000, 1000, 1010, 1100]:
    payload.record(size)

attributes = {"http.response.status_code": 500, "retry": True, "ratio": 0.5, "items": ["a", "b"]}
with tracer.start_as_current_span("GET /cart", kind=SpanKind.SERVER, attributes=attributes) as root:
    meter.create_counter("sent", "By", "Bytes sent.").add(7, {"http.route": "/cart"})
    links = [Link(root.get_span_context())]
    child = tracer.start_span("SELECT", kind=SpanKind.CLIENT, links=links, start_time=10**18)
    child.add_event("retry", {"attempt": 2}, 10**18 + 1)
    child.end(10**18 + 5)
    root.set_status(StatusCode.ERROR, "out of stock")
    logs.get_logger("cart").emit(
        timestamp=10**18,
        severity_number=SeverityNumber.WARN,
        body={"left": [1, "two"]},
        attributes={"user": "ada"},
    )
metrics.force_flush()
