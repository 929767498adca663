"""Runs the agent's command under a seccomp filter, sends 20 requests, and prints the agent's status."""

import ctypes
import http.client
import http.server
import json
import platform
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

# finit_module, the last system call that Linux 3.10 has.
LAST_CALL = {"x86_64": 313, "aarch64": 273}[platform.machine()]
LOAD, JUMP_IF_GREATER, RETURN = 0x20, 0x25, 0x06
ENOSYS, ALLOW = 0x50000 | 38, 0x7FFF0000
PR_SET_SECCOMP, FILTER = 22, 2


def restrict():
    steps = [(LOAD, 0, 0, 0), (JUMP_IF_GREATER, 0, 1, LAST_CALL)]
    steps += [(RETURN, 0, 0, ENOSYS), (RETURN, 0, 0, ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, FILTER, program) == 0


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert agent.poll() is None and time.monotonic() < deadline
        time.sleep(0.05)


def has_everything():
    path = Path("data/status.json")
    status = json.loads(path.read_text()) if path.exists() else {}
    return status.get("sessions", 0) >= 20 and status.get("rows", {}).get("logs", 0) >= 1


subprocess.run("ip link set lo up".split(), check=True)
Path("agent.toml").write_text(f"""
    servers = []
    machine_id = "old"
    data_dir = "{Path.cwd()}/data"
    limits.disk_free_min = "1 MiB"
    logs.files = [{{ path = "{Path.cwd()}/shop.log" }}]
""")
command = [*sys.argv[1:], "--config", "agent.toml", "--status-json"]
agent = subprocess.Popen(command, stderr=open("log", "w"), preexec_fn=restrict)
try:
    wait_until(lambda: "capturing" in Path("log").read_text())
    server = http.server.HTTPServer(("127.0.0.1", 8080), http.server.SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    for _ in range(20):
        client = http.client.HTTPConnection("127.0.0.1", 8080)
        client.request("GET", "/agent.toml")
        client.getresponse().read()
    # A file that exists at the first scan is read from its end.
    wait_until(Path("data/log-positions").exists)
    Path("shop.log").write_text("started\n")
    wait_until(has_everything)
finally:
    agent.terminate()
sys.exit(agent.wait())
