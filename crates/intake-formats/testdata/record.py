"""Records what real, unmodified senders send: record.py [SENDER...] rewrites requests/SENDER-*.

Each file has the path, the content type and the content encoding on one line each, and then the body. The
tests compare the decoded requests with what the programs in senders/ pass to their libraries.

It needs `prometheus` (version 3), `vmagent` and `node` in PATH, and these packages (NODE_PATH for npm's):

    pip install opentelemetry-sdk opentelemetry-exporter-otlp sentry-sdk brotli python-logging-loki \\
        influxdb-client apache-skywalking==1.2.0
    npm install @opentelemetry/{api,resources,sdk-trace-base,sdk-metrics,sdk-logs} \\
        @opentelemetry/exporter-{trace,metrics,logs}-otlp-http winston winston-loki @sentry/node
"""

import json
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc

HERE = Path(__file__).resolve().parent
EXPOSITION = b"""# HELP shop_orders_total Orders.
# TYPE shop_orders_total counter
shop_orders_total{city="Z\xc3\xbcrich"} 42
# TYPE shop_limit gauge
shop_limit NaN
"""
recorded, scrapes = [], []


def record(*request):
    if request not in recorded:
        recorded.append(request)


def field(number, value):
    """A protobuf field: a small integer, a double, or a list of parts."""
    if isinstance(value, int):
        return bytes([number << 3, value])
    if isinstance(value, float):
        return bytes([number << 3 | 1]) + struct.pack("<d", value)
    return bytes([number << 3 | 2, len(b"".join(value))]) + b"".join(value)


def protobuf_exposition():
    """The series of EXPOSITION, an exemplar and a native histogram, which the text format cannot express."""

    def family(name, kind, metric, *more):
        message = b"".join([field(1, [name]), field(3, kind), field(4, metric), *more])
        return bytes([len(message)]) + message

    def label(name, value):
        return field(1, [field(1, [name]), field(2, [value])])

    counter = field(3, [field(1, 42.0), field(2, [label(b"trace_id", b"abc"), field(2, 1.0)])])
    # Schema 1, one zero, and the counts 2, 1 and 3 in the buckets -1, 0 and 3. Signed numbers are zigzag.
    spans = [field(12, [field(1, 1), field(2, 2)]), field(12, [field(1, 4), field(2, 1)])]
    deltas = [field(13, delta) for delta in [4, 1, 4]]
    histogram = [field(1, 7), field(2, 9.5), field(5, 2), field(6, 0.001), field(7, 1), *spans, *deltas]
    return (
        family(b"shop_orders_total", 0, [label(b"city", "Zürich".encode()), counter], field(2, [b"Orders."]))
        + family(b"shop_limit", 1, [field(2, [field(1, float("nan"))])])
        + family(b"shop_wait_seconds", 4, [field(7, histogram)])
    )


class Http(BaseHTTPRequestHandler):
    def do_GET(self):
        """Only the first scrape has series, so the second makes them stale."""
        accepted = self.headers["accept"].split(";q=")[0].split(",")[0]
        body = protobuf_exposition() if "protobuf" in accepted else EXPOSITION
        self.reply(200, b"" if scrapes else body, accepted)
        scrapes.append(self.path)

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        while self.headers.get("transfer-encoding") and (size := int(self.rfile.readline(), 16)):
            body += self.rfile.read(size + 2)[:-2]
        headers = [self.headers.get(name, "") for name in ["content-type", "content-encoding"]]
        record(self.path, *headers, body)
        self.reply(204 if "write" in self.path or "loki" in self.path else 200, b"", "text/plain")

    def reply(self, status, body, content_type):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Grpc(grpc.GenericRpcHandler):
    def service(self, call):
        def handle(messages, _):
            for message in messages:
                record(call.method, "application/grpc", "", message)
            return b""

        return grpc.stream_unary_rpc_method_handler(handle)


def wait_for(condition):
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.5)


def scrape_config(address):
    drop = {"source_labels": ["__name__"], "regex": "up|scrape_.*", "action": "drop"}
    relabel = {"target_label": "instance", "replacement": "shop:9100"}
    job = {"job_name": "shop", "static_configs": [{"targets": [address]}], "relabel_configs": [relabel]}
    return {"global": {"scrape_interval": "2s"}, "scrape_configs": [job]}, drop


def prometheus(address, directory, message):
    config, drop = scrape_config(address)
    config["remote_write"] = [
        {
            "url": f"http://{address}/api/v1/write",
            "protobuf_message": message,
            "send_exemplars": True,
            "send_native_histograms": True,
            "write_relabel_configs": [drop],
            "queue_config": {"batch_send_deadline": "1s"},
            "metadata_config": {"send_interval": "1s"},
        }
    ]
    (directory / "config").write_text(json.dumps(config))
    features = "--enable-feature=native-histograms,exemplar-storage,metadata-wal-records"
    options = ["--config.file=config", "--web.listen-address=127.0.0.1:0"]
    with subprocess.Popen(["prometheus", "--log.level=error", features, *options], cwd=directory) as process:
        try:
            wait_for(lambda: len(scrapes) >= 9)
        finally:
            process.terminate()


def vmagent(address, directory):
    config, _ = scrape_config(address)
    (directory / "config").write_text(json.dumps(config))
    options = ["-promscrape.config=config", f"-remoteWrite.url=http://{address}/api/v1/write"]
    command = ["vmagent", "-httpListenAddr=127.0.0.1:0", "-loggerLevel=ERROR", *options]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            wait_for(lambda: len(scrapes) >= 3 and recorded)
        finally:
            process.terminate()


def main(names):
    http = ThreadingHTTPServer(("127.0.0.1", 0), Http)
    threading.Thread(target=http.serve_forever, daemon=True).start()
    server = grpc.server(ThreadPoolExecutor(8), handlers=[Grpc()])
    address, rpc = f"127.0.0.1:{http.server_port}", f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()

    def script(name, *arguments):
        # A copy keeps the path of the repository out of stack traces.
        program = sys.executable if name.endswith(".py") else "node"
        source = (HERE / "senders" / name).read_bytes()
        return lambda cwd: (
            (cwd / name).write_bytes(source),
            subprocess.run([program, name, *arguments], cwd=cwd, check=True),
        )

    senders = {
        "otel_python": script("otel.py", address, "http"),
        "otel_python_grpc": script("otel.py", rpc, "grpc"),
        "otel_node": script("otel.js", address),
        "prometheus_v1": lambda cwd: prometheus(address, cwd, "prometheus.WriteRequest"),
        "prometheus_v2": lambda cwd: prometheus(address, cwd, "io.prometheus.write.v2.Request"),
        "vmagent": lambda cwd: vmagent(address, cwd),
        "influx_python": script("influx.py", address),
        "loki_python": script("loki.py", address),
        "loki_winston": script("loki.js", address),
        "sentry_python": script("sentry.py", address),
        "sentry_node": script("sentry.js", address),
        "skywalking_python": script("sky.py", rpc, "grpc"),
        "skywalking_python_http": script("sky.py", address, "http"),
    }
    for name in names or senders:
        recorded.clear()
        scrapes.clear()
        with tempfile.TemporaryDirectory() as directory:
            senders[name](Path(directory))
        for old in HERE.glob(f"requests/{name}-*"):
            old.unlink()
        for number, (*head, body) in enumerate(recorded):
            (HERE / f"requests/{name}-{number:02}").write_bytes("\n".join([*head, ""]).encode() + body)
        print(f"{name}: {len(recorded)} requests", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
