"""Measures the receivers beside Prometheus 3 and VictoriaMetrics: intake.py METAFLOW PEERS_DIRECTORY [SCALE].

All three get the same remote write requests. CPU time includes child processes, so the embedded engine and
its merges count. SCALE shrinks or grows all amounts. Run by `./dev bench intake`."""

import json
import os
import random
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import Request, urlopen

METAFLOW, PEERS = sys.argv[1], Path(sys.argv[2])
SCALE = float(sys.argv[3]) if len(sys.argv) > 3 else 1
SERIES, ACTIVE_SERIES, LINES, SPANS = (int(count * SCALE) for count in [4000, 1_000_000, 600_000, 300_000])
SCRAPES, INTERVAL = 240, 15
# Prometheus' default for samples in a request.
BATCH = 2000
# Time for background merges after the last request.
SETTLE_SECONDS = 20 * min(SCALE, 1)
START = int(time.time()) - SCRAPES * INTERVAL
PROTOBUF = {"Content-Type": "application/x-protobuf"}
REMOTE_WRITE = "/api/v1/write", {**PROTOBUF, "Content-Encoding": "snappy"}


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, *parts):
    body = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
    return varint(number << 3 | 2) + varint(len(body)) + body


def snappy(data):
    """A block of one literal."""
    return varint(len(data)) + b"\xfc" + struct.pack("<I", len(data) - 1) + data


def batches(items, size=BATCH):
    return [items[at : at + size] for at in range(0, len(items), size)]


def labels(name, number):
    pairs = [
        ("__name__", name),
        ("instance", f"host-{number % 50}:9100"),
        ("job", "node"),
        ("x", f"{number}"),
    ]
    return b"".join(field(1, field(1, key), field(2, value)) for key, value in pairs)


def sample(series, second, value):
    return field(1, series, field(2, b"\x09" + struct.pack("<d", value) + b"\x10" + varint(second * 1000)))


def scrapes():
    """As from node-exporter: a quarter are busy counters, a tenth gauges, and the rest constant."""
    kinds = ["m"] * 5 + ["gauge"] * 2 + ["constant"] * 13
    series = [(kinds[at % 20], labels(kinds[at % 20], at)) for at in range(SERIES)]
    values = [random.randrange(10**6) for _ in series]
    for scrape in range(SCRAPES):
        for at, (kind, _) in enumerate(series):
            values[at] += {"m": random.randrange(1000), "gauge": random.randrange(-50, 50) * 4096}.get(
                kind, 0
            )
        second = START + scrape * INTERVAL
        for part in batches([sample(name, second, value) for (_, name), value in zip(series, values)]):
            yield snappy(b"".join(part))


def logs():
    for part in batches(range(LINES), 1000):
        words = "level=info msg=completed method=GET user_agent=Mozilla/5.0 region=eu-central-1"
        line = lambda: f"{words} path=/order/{random.randrange(10**6)} ms={random.random() * 99:.3f}"
        values = [[f"{START * 10**9 + at * 10**6}", line()] for at in part]
        stream = {"service_name": f"service-{part[0] // 1000 % 16}"}
        yield json.dumps({"streams": [{"stream": stream, "values": values}]}).encode()


def spans():
    """Traces of one server span and four others."""
    attribute = lambda number, key, value: field(number, field(1, key), field(2, field(1, value)))

    def span(at):
        start = START * 10**9 + at * 10**6
        ids = field(1, random.Random(at // 5).randbytes(16)) + field(2, random.randbytes(8))
        times = (
            b"\x39" + struct.pack("<Q", start) + b"\x41" + struct.pack("<Q", start + random.randrange(10**8))
        )
        pairs = [
            ("http.request.method", "GET"),
            ("http.route", f"/api/{at % 40}"),
            ("url.path", f"/api/{at}"),
        ]
        kind = b"\x30\x03" if at % 5 else b"\x30\x02"
        return field(2, ids, field(5, "GET"), kind, times, *(attribute(9, *pair) for pair in pairs))

    for part in batches(range(SPANS), 512):
        resource = field(1, attribute(1, "service.name", f"service-{part[0] // 512 % 16}"))
        yield field(1, resource, field(2, *map(span, part)))


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def wait_for(what, condition):
    deadline = time.monotonic() + 600
    while True:
        try:
            if condition():
                return
        except OSError:
            pass
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)


class Server:
    def __init__(self, name, directory, settings):
        address = free_address()
        self.url, self.directory, self.prefix = f"http://{address}", directory, ""
        if name == "MetaFlow":
            limits = (
                f"receivers = {{sender_rate_max = '100GiB', series_max = {2 * ACTIVE_SERIES}, "
                f"sender_series_max = {2 * ACTIVE_SERIES}}}"
            )
            listeners = f'http.listen = "{address}"\ngrpc.listen = "{free_address()}"'
            (directory / "config").write_text(
                f'data_dir = "{directory}/data"\n{listeners}\n{limits}\n{settings}\n'
            )
            command, ready, self.prefix = (
                [METAFLOW, "node", "--config=config"],
                "/health/ready",
                "/prometheus",
            )
        elif name == "Prometheus":
            (directory / "config").write_text("")
            options = ["--config.file=config", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
            command, ready = (
                [PEERS / "prometheus", "--web.enable-remote-write-receiver", *options],
                "/-/ready",
            )
        else:
            options = ["-storageDataPath=data", "-search.disableCache", f"-httpListenAddr={address}"]
            command, ready = [PEERS / "victoria-metrics", *options], "/health"
        with open(directory / "log", "w") as log:
            self.process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, process_group=0)
        self.ready = lambda: urlopen(self.url + ready).status == 200

    def cpu_seconds(self):
        def tree(pid):
            fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            children = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
            return int(fields[11]) + int(fields[12]) + sum(tree(child) for some in children for child in some)

        return tree(self.process.pid) / os.sysconf("SC_CLK_TCK")

    def send(self, path, headers, bodies, senders=1):
        """Returns the CPU time that the bodies took, and the wall time until they were acknowledged."""
        before, started = self.cpu_seconds(), time.monotonic()
        with ThreadPoolExecutor(senders) as pool:
            list(pool.map(lambda body: urlopen(Request(self.url + path, body, headers)).read(), bodies))
        wall = time.monotonic() - started
        time.sleep(SETTLE_SECONDS)
        return self.cpu_seconds() - before, wall

    def promql(self, endpoint, **parameters):
        with urlopen(f"{self.url}{self.prefix}/api/v1/{endpoint}?{urlencode(parameters)}") as response:
            return json.load(response)["data"]["result"]

    def count(self, table):
        with urlopen(
            f"{self.url}/v1/query/", urlencode({"sql": f"SELECT Count(row) FROM {table}"}).encode()
        ) as it:
            return json.load(it)["result"]["values"][0][0]


@contextmanager
def running(name, settings=""):
    with tempfile.TemporaryDirectory() as directory:
        server = Server(name, Path(directory), settings)
        try:
            wait_for(name, server.ready)
            yield server
        finally:
            os.killpg(server.process.pid, signal.SIGTERM)
            server.process.wait()


def merged_bytes_per_sample(server):
    """Measures the part with the most samples, since fresh parts have not been merged yet."""
    parts = [
        path.parent
        for path in server.directory.rglob("columns.txt")
        if "value" in path.read_text().split("`")
    ]
    rows = {
        part: int((part / "count.txt").read_text())
        for part in parts
        if "metric_key" in (part / "columns.txt").read_text()
    }
    part = max(rows, key=rows.get)
    return sum(path.stat().st_size for path in part.iterdir()) / rows[part], rows[part]


def compare_samples():
    bodies, end = list(scrapes()), START + SCRAPES * INTERVAL
    print(f"{SERIES * SCRAPES} samples in {SERIES} series")
    for name in ["MetaFlow", "Prometheus", "VictoriaMetrics"]:
        with running(name) as server:
            cpu, _ = server.send(*REMOTE_WRITE, bodies)
            stored = lambda: server.promql(
                "query", query='sum(count_over_time({job="node",__name__="m"}[2h]))', time=end
            )
            wait_for(
                "the samples", lambda: [it["value"][1] for it in stored()] == [f"{SERIES // 4 * SCRAPES}"]
            )
            before = server.cpu_seconds()
            for _ in range(10):
                server.promql(
                    "query_range", query="sum by (instance) (rate(m[5m]))", start=START, end=end, step=15
                )
            query_ms = (server.cpu_seconds() - before) * 100
            print(f"  {name}: {cpu / SERIES / SCRAPES * 1e6:.1f} us per sample, {query_ms:.0f} ms per query")
            if name == "MetaFlow":
                print(
                    "    {:.2f} bytes per sample in a part of {} (goal: 1.5)".format(
                        *merged_bytes_per_sample(server)
                    )
                )


def measure_active_series():
    series = [sample(labels(f"metric_{at % 1000}", at), START, 1) for at in range(ACTIVE_SERIES)]
    with running("MetaFlow") as server:
        server.send(*REMOTE_WRITE, [snappy(b"".join(part)) for part in batches(series)], senders=4)
        wait_for("the series", lambda: server.count("series") == ACTIVE_SERIES)
        peak_kib = int(Path(f"/proc/{server.process.pid}/status").read_text().split("VmHWM:")[1].split()[0])
        print(f"{ACTIVE_SERIES} active series: {peak_kib / 1024:.0f} MiB peak (goal: 1 GB per million)")


def measure_rate(what, count, table, goal, *request):
    def measure(settings):
        with running("MetaFlow", settings) as server:
            cpu, wall = server.send(*request, senders=4)
            wait_for(what, lambda: server.count(table) == count)
            return cpu, wall

    (cpu, wall), (plain_cpu, plain_wall) = measure(""), measure("redaction.enabled = false")
    rates = f"{count / wall:.0f} acknowledged per second, {count / cpu:.0f} stored per CPU second"
    print(f"{count} {what}: {rates} (goal: {goal} per second on two cores)")
    print(f"  redaction costs {1 - plain_wall / wall:.0%} and {1 - plain_cpu / cpu:.0%} of those (goal: 20%)")


random.seed(1)
compare_samples()
measure_active_series()
measure_rate(
    "log lines",
    LINES,
    "logs",
    30_000,
    "/loki/api/v1/push",
    {"Content-Type": "application/json"},
    list(logs()),
)
measure_rate(
    "spans", SPANS, "spans", 20_000, "/v1/traces", PROTOBUF, list(spans())
)
