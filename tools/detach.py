"""Runs a command as root in the background: sudo detach.py OWNER_PID LOG COMMAND...

sudo needs the terminal, but the command must not get the terminal's Ctrl-C. So this detaches, and prints the
PID of a process that the invoking user may signal. SIGTERM stops the command, and so does the owner's exit:
nothing is left running as root, even if the terminal is gone."""

import contextlib
import os
import select
import signal
import subprocess
import sys

STOP_TIMEOUT_SECONDS = 14

owner = os.pidfd_open(int(sys.argv[1]))
reader, writer = os.pipe()
if pid := os.fork():
    os.close(writer)
    # sudo hangs up its terminal when this process exits, so wait until the child has left it.
    os.read(reader, 1)
    print(pid)
    sys.exit()

os.setsid()
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
os.dup2(os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND), 1)
os.dup2(1, 2)
command = subprocess.Popen(sys.argv[3:], start_new_session=True)
try:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    os.setresuid(int(os.environ["SUDO_UID"]), 0, 0)
    os.close(writer)
    select.select([owner, os.pidfd_open(command.pid)], [], [])
finally:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    command.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        command.wait(STOP_TIMEOUT_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(command.pid, signal.SIGKILL)
