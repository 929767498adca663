"""Runs a command in a new terminal, and types PASSWORD from the environment at sudo's prompt.

Fails on a second prompt, which a user who has walked away would miss."""

import os
import pty
import sys

PROMPT = b"[sudo] password for "

password = os.environ.pop("PASSWORD").encode()
pid, terminal = pty.fork()
if pid == 0:
    os.execvp(sys.argv[1], sys.argv[1:])

prompts, recent = 0, b""
while True:
    try:
        output = os.read(terminal, 65536)
    except OSError:
        # Linux reports a closed terminal as an error.
        break
    sys.stdout.buffer.write(output)
    sys.stdout.flush()
    recent = recent[-len(PROMPT) :] + output
    if PROMPT in recent:
        prompts, recent = prompts + 1, b""
        os.write(terminal, password + b"\n")

status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
sys.exit(status or (f"sudo prompted for the password {prompts} times" if prompts > 1 else 0))
