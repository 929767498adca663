"""Starts the servers, and reads their use of CPU and memory."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from clients import JAEGER_ADMIN_URL, SYSLOG_PORT, URLS, request
from model import AGENT, JAEGER, NODE, PROMETHEUS, VICTORIA

TIMEOUT_SECONDS = 180
ISOLATED_VARIABLE = "METAFLOW_MATRIX_ISOLATED"
# Others could give the programs a proxy, a token or another node.
KEPT_VARIABLES = ["PATH", "TMPDIR", "METAFLOW_ENGINE"]
# Relative to the working directory, in which each server has a directory of its own.
AGENT_LOG_FILE = Path(AGENT, "application.log")

NODE_SETTINGS = 'data_dir = "{directory}/data"\nreceivers.sender_rate_max = "100GiB"\n'
# The agent only receives. It observes nothing, and asks no other system about its host.
AGENT_SETTINGS = f"""
data_dir = "{{directory}}/data"
machine_id = "matrix"
capture.interfaces = ["lo"]
capture.excluded_ports = [20035, 20416, 4318, {SYSLOG_PORT}]
ebpf.enabled = "off"
profile.on_cpu = false
events.processes = false
metrics.enabled = false
discovery.metadata_service = false
discovery.virtual_machines = false
discovery.kubernetes = false
receivers.enabled = true
logs.syslog = ["127.0.0.1:{SYSLOG_PORT}"]
logs.rate_max = "64 MiB"
logs.read_existing = true
[[logs.files]]
path = "{{directory}}/{AGENT_LOG_FILE.name}"
service = "file"
"""


@dataclass(frozen=True)
class Program:
    command: str
    ready_url: str
    settings: str = ""


# None of the peers sends usage reports. Jaeger would trace its own queries, which JAEGER_DISABLED prevents.
PROGRAMS = {
    NODE: Program("metaflow node --config=config", f"{URLS[NODE]}/health/ready", NODE_SETTINGS),
    AGENT: Program("metaflow-agent --config=config", f"{URLS[AGENT]}/ping", AGENT_SETTINGS),
    PROMETHEUS: Program(
        "prometheus --config.file=config --storage.tsdb.path=data --web.listen-address=127.0.0.1:9090 "
        "--web.enable-remote-write-receiver",
        f"{URLS[PROMETHEUS]}/-/ready",
    ),
    VICTORIA: Program(
        "victoria-metrics -storageDataPath=data -search.disableCache -httpListenAddr=127.0.0.1:8428",
        f"{URLS[VICTORIA]}/health",
    ),
    # It drops the spans that exceed its queue.
    JAEGER: Program(
        "env SPAN_STORAGE_TYPE=badger JAEGER_DISABLED=true jaeger-all-in-one --badger.ephemeral=false "
        "--badger.directory-key=data --badger.directory-value=data --collector.queue-size=10000000 "
        "--collector.zipkin.host-port=127.0.0.1:9411",
        JAEGER_ADMIN_URL,
    ),
}


@dataclass(frozen=True)
class Server:
    pid: int
    directory: Path

    def cpu_seconds(self) -> tuple[float, float]:
        """Its own, and that of the processes that it has started, such as the engine."""
        return process_seconds(self.pid), sum(map(process_seconds, descendants(self.pid)))

    def peak_bytes(self) -> int:
        return int(Path(f"/proc/{self.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024


def isolate() -> None:
    """Restarts this program where it sees no other network or process, and where none outlives it."""
    if ISOLATED_VARIABLE not in os.environ:
        kept = {name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ}
        command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, "-Bu"]
        os.execvpe(command[0], command + sys.argv, {**kept, ISOLATED_VARIABLE: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    pause = 0.1
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(pause)
        pause = min(2 * pause, 1)


@contextmanager
def running(name: str, settings: str = "") -> Iterator[Server]:
    """Starts a server without data. Its directory stays until the next start."""
    program, directory = PROGRAMS[name], Path(name).absolute()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    (directory / "config").write_text(program.settings.format(directory=directory) + settings)
    with open(directory / "log", "w") as log:
        command = program.command.split()
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, process_group=0)

    def is_ready() -> bool:
        if process.poll() is not None:
            sys.exit(f"{name} has exited:\n{(directory / 'log').read_text()[-2000:]}")
        with suppress(OSError):
            request(program.ready_url)
            return True
        return False

    try:
        wait_for(name, is_ready)
        yield Server(process.pid, directory)
    finally:
        # The data is not needed again, so a clean shutdown would only take time.
        for pid in [process.pid, *descendants(process.pid)]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def descendants(pid: int) -> list[int]:
    children = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        # Threads come and go.
        with suppress(OSError):
            children += [int(child) for child in path.read_text().split()]
    return children + [it for child in children for it in descendants(child)]


def process_seconds(pid: int) -> float:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)
