"""The columns of the protocol matrix: success, refusal, an idle connection, a timeout and an abort.

Writes the server's port to `port`, and what the clients counted to `c-p`, as TYPE,REQUESTS,ERRORS,TIMEOUTS.
`s-p` has the same without the last requests, which the server never reads.
"""

import collections
import contextlib
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

ADDRESS = "127.0.0.1"
CLIENTS = 4
IDLE_SECONDS = 5
# In a burst of tens of megabytes, a debug build of the agent falls behind and shortens transfers.
THINK_SECONDS = 0.025
AGENT_LOG = Path(os.environ["AGENT_LOG"])
servers = {}


def record(request_type, is_error):
    with open("outcomes", "a") as outcomes:
        print(request_type, "error" if is_error else "success", file=outcomes)


def call(request_type, function, *arguments, **options):
    time.sleep(THINK_SECONDS)
    try:
        function(*arguments, **options)
        record(request_type, False)
    except Exception:
        record(request_type, True)


def wait_until(condition):
    """common.sh has the timeout."""
    while not condition():
        time.sleep(0.1)


def is_listening(port, process):
    assert process.poll() is None, f"{process.args} has exited"
    with socket.socket() as client:
        return client.connect_ex((ADDRESS, port)) == 0


def unread_connections(port):
    sockets = subprocess.check_output(["ss", "-Htn", f"sport = :{port}"], text=True).splitlines()
    # The queue of a connection that the client has closed includes its FIN.
    return sum(int(queued) > (state == "CLOSE-WAIT") for state, queued, *_ in map(str.split, sockets))


def family(pid):
    """A process and its descendants. PostgreSQL's are in process groups of their own."""
    children = subprocess.run(["pgrep", "-P", str(pid)], stdout=subprocess.PIPE).stdout.split()
    return [pid, *(member for child in children for member in family(int(child)))]


def send_signal(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@contextlib.contextmanager
def server(port, *command, **variables):
    """Without a port, the server prints the one that it has chosen."""
    output = subprocess.PIPE if port is None else None
    process = subprocess.Popen(list(map(str, command)), env=os.environ | variables, stdout=output)
    try:
        port = port or int(process.stdout.readline())
        servers[port] = process
        wait_until(lambda: is_listening(port, process))
        yield port
    finally:
        send_signal(family(process.pid), signal.SIGKILL)


def wait_for_probes(pid):
    """The agent has to find a TLS library before it can read it."""
    for path in set(re.findall(r"/\S*/(?:libssl\.so\S*|nats-server)", Path(f"/proc/{pid}/maps").read_text())):
        wait_until(lambda: f"attached probes to file path={path}" in AGENT_LOG.read_text())


def run_client(client, number, barrier, types):
    request_type, send = client(number)
    for pause in [IDLE_SECONDS, 0]:
        send()
        record(request_type, False)
        time.sleep(pause)
    types.put(request_type)
    barrier.wait()
    try:
        send()
    except Exception:
        os._exit(0)
    sys.exit("a stopped server has responded")


def exercise(port, client):
    """Runs each client in a process. For their last requests, the server is stopped: half of the clients give
    up, and then the server is killed."""
    Path("port").write_text(str(port))
    wait_for_probes(servers[port].pid)
    barrier, types = multiprocessing.Barrier(CLIENTS + 1), multiprocessing.SimpleQueue()
    arguments = [(client, number, barrier, types) for number in range(CLIENTS)]
    clients = [multiprocessing.Process(target=run_client, args=it, daemon=True) for it in arguments]
    for process in clients:
        process.start()
    wait_until(lambda: barrier.n_waiting == CLIENTS or not all(process.is_alive() for process in clients))
    assert barrier.n_waiting == CLIENTS, "a client has failed"
    wait_until(lambda: unread_connections(port) == 0)
    write_ledger("s-p", [])

    stopped = family(servers[port].pid)
    send_signal(stopped, signal.SIGSTOP)
    wait_until(lambda: all(map(is_stopped, stopped)))
    barrier.wait()
    wait_until(lambda: unread_connections(port) >= CLIENTS)
    # How long the clients wait before they give up.
    time.sleep(1)
    impatient, patient = clients[::2], clients[1::2]
    for process in impatient:
        send_signal(family(process.pid), signal.SIGKILL)
        process.join()
    # A proxy takes a moment to pass this on.
    wait_until(lambda: closed_connections(port) >= len(impatient))
    send_signal(stopped, signal.SIGKILL)
    for process in patient:
        process.join()
        assert process.exitcode == 0
    last = types.get()
    write_ledger("c-p", [(last, "timeout")] * len(impatient) + [(last, "error")] * len(patient))


def is_stopped(pid):
    """An exited process counts too."""
    states = subprocess.run(["ps", "-Lo", "state=", str(pid)], stdout=subprocess.PIPE, text=True).stdout
    return set(states.split()) <= {"T", "Z"}


def closed_connections(port):
    """Those that the client has closed and the server has not."""
    return subprocess.check_output(["ss", "-Htn", "state", "close-wait", f"sport = :{port}"]).count(b"\n")


def write_ledger(name, more):
    outcomes = [tuple(line.split()) for line in Path("outcomes").read_text().splitlines()]
    counts = collections.Counter(outcomes + more)
    with open(name, "w") as ledger:
        for kind in {kind for kind, _ in counts}:
            successes, errors, timeouts = (counts[kind, it] for it in ["success", "error", "timeout"])
            print(kind, successes + errors + timeouts, errors, timeouts, sep=",", file=ledger)
