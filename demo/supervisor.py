"""Runs the shop, and applies the incident that a file names: supervisor.py DIRECTORY NODE_URL INCIDENT_FILE.

It needs root, for cgroups and nftables, and a mount namespace of its own, in which it replaces the resolver.
The shop's programs run as the owner of the directory."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from string import Template

SOURCES = Path(__file__).parent
DIRECTORY, NODE_URL, INCIDENT_FILE = Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3])
OWNER = DIRECTORY.stat()
FIREWALL_TABLE = "inet metaflow_demo"
CGROUP_V1 = Path("/sys/fs/cgroup/memory")
CGROUP = (CGROUP_V1 if CGROUP_V1.exists() else CGROUP_V1.parent) / "metaflow-demo"
# Long enough for callers to notice, like the backoff of a container runtime.
RESTART_DELAY_SECONDS = 5
DNS_ADDRESS = "127.0.0.79"


def is_listening(port, address="127.0.0.1"):
    with socket.socket() as client:
        return client.connect_ex((address, port)) == 0


free_ports = (port for port in range(18080, 19000) if not is_listening(port))
SERVERS = "nginx catalog catalog_2 cart checkout payments redis postgres prometheus".split()
PORTS = dict(zip(SERVERS, free_ports))
ENVIRONMENT = {
    **{f"{name.upper()}_PORT": str(port) for name, port in PORTS.items()},
    "PATH": os.environ["PATH"],
    "NODE_URL": NODE_URL,
    "PYTHONUNBUFFERED": "1",
}
# The agent names an interpreter after its script, so the scripts are installed without an extension.
COMMANDS = {
    "dnsmasq": "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --no-resolv --no-hosts"
    f" --local=// --bind-interfaces --listen-address={DNS_ADDRESS} --address=/shop.test/127.0.0.1",
    "postgres": "run-postgres postgres PORT schema.sql",
    "redis": "redis-server --bind 127.0.0.1 --port PORT",
    "catalog": "python3 catalog PORT",
    "catalog_2": "python3 catalog PORT",
    "cart": "node cart PORT",
    "payments": "node payments PORT",
    "checkout": "opentelemetry-instrument python3 checkout PORT",
    "nginx": "nginx -p . -c nginx.conf -e stderr",
    "prometheus": "prometheus --config.file=prometheus.yml --storage.tsdb.path=prometheus"
    " --storage.tsdb.retention.time=2h --web.listen-address=127.0.0.1:PORT",
    "stock-sync": "python3 stock-sync",
    "shopper": "python3 shopper",
}
running = {}


def instrumentation(version):
    return {
        "VERSION": version,
        "OTEL_SERVICE_NAME": "checkout",
        "OTEL_RESOURCE_ATTRIBUTES": f"service.version={version}",
        "OTEL_EXPERIMENTAL_RESOURCE_DETECTORS": "process,host",
        "OTEL_EXPORTER_OTLP_ENDPOINT": NODE_URL,
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
        "OTEL_METRIC_EXPORT_INTERVAL": "10000",
    }


def account(name):
    """dnsmasq and PostgreSQL's launcher switch to accounts of their own."""
    if name in ("dnsmasq", "postgres"):
        return {}
    return {"user": OWNER.st_uid, "group": OWNER.st_gid, "extra_groups": []}


def start(name, version="1.0.0"):
    command = COMMANDS[name].replace("PORT", str(PORTS.get(name))).split()
    environment = ENVIRONMENT | (instrumentation(version) if name == "checkout" else {})
    path = Path("log", name.removesuffix("_2") + ".log")
    with path.open("a") as log:
        os.chown(path, OWNER.st_uid, OWNER.st_gid)
        running[name] = subprocess.Popen(command, env=environment, stdout=log, stderr=log, **account(name))
    listener = (53, DNS_ADDRESS) if name == "dnsmasq" else (PORTS.get(name),)
    while listener[0] and not is_listening(*listener):
        if running[name].poll() is not None:
            sys.exit(f"{name} failed to start:\n{path.read_text()[-2000:]}")
        time.sleep(0.1)


def stop(name, how=signal.SIGTERM):
    if process := running.pop(name, None):
        # On SIGTERM, PostgreSQL would wait for its clients.
        process.send_signal(signal.SIGINT if name == "postgres" else how)
        process.wait()


def install():
    for source in SOURCES.glob("*.*"):
        if source.suffix in (".conf", ".yml"):
            Path(source.name).write_text(Template(source.read_text()).substitute(ENVIRONMENT))
        else:
            shutil.copy(source, source.stem if source.stem in COMMANDS else source.name)
    Path("incident").write_text("none")
    Path("resolv.conf").write_text(f"nameserver {DNS_ADDRESS}\n")
    subprocess.run(["mount", "--bind", "resolv.conf", "/etc/resolv.conf"], check=True)


def drop_packets(is_on):
    rule = f"ip daddr 127.0.0.1 tcp dport {PORTS['redis']} numgen random mod 5 0 drop;"
    chain = f"chain input {{ type filter hook input priority 0; {rule} }}"
    # Adding the table first makes deleting it succeed whether or not it exists.
    script = f"add table {FIREWALL_TABLE}\ndelete table {FIREWALL_TABLE}\n"
    script += f"table {FIREWALL_TABLE} {{\n{chain}\n}}\n" if is_on else ""
    subprocess.run(["nft", "-f", "-"], input=script.encode(), check=True)


def limit_memory(name):
    """Stops the demo on failure, because the leak would otherwise use up the host's memory."""
    try:
        CGROUP.mkdir(exist_ok=True)
        (CGROUP / ("memory.limit_in_bytes" if CGROUP_V1.exists() else "memory.max")).write_text("200M")
        for no_swap in filter(Path.exists, [CGROUP / "memory.swappiness", CGROUP / "memory.swap.max"]):
            no_swap.write_text("0")
        (CGROUP / "cgroup.procs").write_text(str(running[name].pid))
    except OSError as error:
        sys.exit(f"the incident oom needs a writable memory cgroup: {error}")


def switch(before, after):
    print(f"incident: {after}", flush=True)
    if "packet-loss" in (before, after):
        drop_packets(after == "packet-loss")
    if "bad-deployment" in (before, after):
        stop("checkout")
        start("checkout", "1.1.0" if after == "bad-deployment" else "1.0.0")
    if before == "crash":
        start("payments")
    if after == "crash":
        stop("payments", signal.SIGSEGV)
    if after == "oom":
        limit_memory("cart")
    Path("incident.new").write_text(after)
    os.rename("incident.new", "incident")
    # Otherwise it would keep what it has leaked, and could be killed minutes later.
    if before == "oom":
        stop("cart")
        start("cart")


def supervise():
    incident = "none"
    try:
        while True:
            for name in [name for name, process in running.items() if process.poll() is not None]:
                time.sleep(RESTART_DELAY_SECONDS)
                start(name)
                if (name, incident) == ("cart", "oom"):
                    limit_memory(name)
            if (wanted := INCIDENT_FILE.read_text().strip() or incident) != incident:
                before, incident = incident, wanted
                switch(before, incident)
            time.sleep(0.5)
    finally:
        if incident == "packet-loss":
            drop_packets(False)


os.chdir(DIRECTORY)
os.umask(0o022)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
try:
    install()
    for program in COMMANDS:
        start(program)
    print(f"ready: http://127.0.0.1:{PORTS['nginx']}", flush=True)
    supervise()
finally:
    for program in reversed(COMMANDS):
        stop(program, signal.SIGKILL)
    if CGROUP.exists():
        CGROUP.rmdir()
