"""Runs Shop.java or shop.js with its backend, resolver and clients, as the first process of a container.

Arguments: the path of the runtime, options for mounting /tmp, and options for the runtime. For each line
`CASE PORT COUNT` on standard input, eight clients each send that many requests."""

import http.client
import http.server
import os
import random
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

JARS = ["tomcat10-embed-core", "tomcat10-annotations-api", "jctools-core"]
JARS += [f"netty-{part}" for part in "buffer codec codec-http common handler resolver transport".split()]
CLASS_PATH = ":".join([".", *(f"/usr/share/java/{jar}.jar" for jar in JARS)])


class Backend(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *arguments):
        pass

    def do_GET(self):
        time.sleep(random.random() / 200)
        # Some responses take several TLS records, and some end the connection.
        body = b"x" * random.choice([2, 2, 2, 20_000])
        self.close_connection = "netty" not in self.path and random.random() < 0.05
        closing = b"Connection: close\r\n" if self.close_connection else b""
        self.wfile.write(b"HTTP/1.1 200 OK\r\n%sContent-Length: %d\r\n\r\n%s" % (closing, len(body), body))


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 64


def resolve(resolver):
    while True:
        query, peer = resolver.recvfrom(512)
        answer = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\1" if query.endswith(b"\0\1\0\1") else b""
        counts = b"\0\1\0%c\0\0\0\0" % bool(answer)
        resolver.sendto(query[:2] + b"\x81\x80" + counts + query[12:] + answer, peer)


def send(case, port, client, count):
    if port in (7101, 7104, 7105, 7106):
        connection = http.client.HTTPSConnection("localhost", port, context=client_tls)
    else:
        connection = http.client.HTTPConnection("127.0.0.1", port)
    for number in range(count):
        connection.request("GET", f"/{case}/n{client}x{number}")
        response = connection.getresponse()
        assert response.status == 200, (case, response.read())
        response.read()
    connection.close()


runtime, mount_options, *options = sys.argv[1:]
setup = f"""ip link set lo up; mount -t tmpfs -o {mount_options} tmpfs /tmp
echo nameserver 127.0.0.1 >/tmp/resolv.conf; mount --bind /tmp/resolv.conf /etc/resolv.conf
rm /tmp/resolv.conf
openssl pkcs12 -export -in server.crt -inkey server.key -out server.p12 -passout pass:secret
"""
if os.path.exists("Shop.java"):
    # Debian's compiler is the oldest, so every runtime loads its classes.
    setup += "/usr/lib/jvm/default-java/bin/javac -J-XX:TieredStopAtLevel=1 -proc:none -nowarn "
    setup += f"-XDsuppressNotes -cp {CLASS_PATH} Shop.java"
    options = ["-XX:TieredStopAtLevel=1", *options, "-cp", CLASS_PATH, "Shop"]
os.environ["NODE_EXTRA_CA_CERTS"] = "server.crt"
subprocess.run(["sh", "-ec", setup], check=True)
client_tls = ssl.create_default_context(cafile="server.crt")
server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server_tls.load_cert_chain("server.crt", "server.key")
plain, encrypted = [Server(("127.0.0.1", port), Backend) for port in (7001, 7002)]
encrypted.socket = server_tls.wrap_socket(encrypted.socket, server_side=True, do_handshake_on_connect=False)
resolver = socket.socket(type=socket.SOCK_DGRAM)
resolver.bind(("127.0.0.1", 53))
for target in [plain.serve_forever, encrypted.serve_forever, lambda: resolve(resolver)]:
    threading.Thread(target=target, daemon=True).start()

# The capability lets it read a runtime and its program in private directories.
user = "setpriv --reuid=65534 --regid=65534 --clear-groups".split()
user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--securebits=+no_setuid_fixup"]
with open("shop.log", "w") as log:
    shop = subprocess.Popen([*user, runtime, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
while "ready\n" not in open("shop.log").read():
    assert shop.poll() is None, open("shop.log").read()
    time.sleep(0.05)
print("ready", flush=True)
for line in sys.stdin:
    case, port, count = line.split()
    # Without a ticket, a client reads nothing between its handshake and its first call.
    server_tls.num_tickets = 0 if case == "warm_up" else 2
    with ThreadPoolExecutor(8) as clients:
        list(clients.map(lambda client: send(case, int(port), client, int(count)), range(8)))
    open(f"{case}.done", "w").close()
