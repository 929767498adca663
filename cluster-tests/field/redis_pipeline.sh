# shellcheck shell=bash
# A pipeline of 1,000 commands counts as 1,000 requests, one of which is an error.

traffic() {
    background redis-server --port 28010 --bind 127.0.0.1 --save ""
    wait_for_port 28010
    python3 - <<'END'
import socket


def command(*words):
    parts = [b"$%d\r\n%s\r\n" % (len(word), word) for word in map(str.encode, words)]
    return b"*%d\r\n" % len(words) + b"".join(parts)


commands = [command("SET", f"basket:{number}", "apples, pears") for number in range(1_000)]
commands[650] = command("LPUSH", "basket:1", "plums")
server = socket.create_connection(("shop.test", 28010))
server.sendall(b"".join(commands))
answers = b""
while answers.count(b"\r\n") < 1_000:
    answers += server.recv(1 << 16)
assert answers.count(b"-WRONGTYPE") == 1
END
}

actual() { query "SELECT Sum(request), Sum(error) FROM application WHERE server_port = 28010"; }

expected() { echo 1000,1; }
