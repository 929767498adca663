"""HTTP server for the field tests: python3 server.py PORT [CERTIFICATE KEY].

Accepts any method and path. Path segments control the response: wait=SECONDS, status=CODE, size=BYTES,
body=SECONDS (delay between headers and body), sent=FRACTION (close after sending this much of the body)."""

import re
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Send headers and body in one write.
    wbufsize = 1 << 16
    disable_nagle_algorithm = True

    def number(self, name, default):
        found = re.search(rf"{name}=([0-9.]+)", self.path)
        return float(found[1]) if found else default

    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(self.number("wait", 0))
        size = int(self.number("size", 2))
        self.send_response(int(self.number("status", 200)))
        self.send_header("Content-Length", str(size))
        self.end_headers()
        if wait := self.number("body", 0):
            self.wfile.flush()
            time.sleep(wait)
        sent = int(size * self.number("sent", 1))
        self.wfile.write(b"x" * sent)
        self.close_connection |= sent < size

    def __getattr__(self, name):
        if name.startswith("do_"):
            return self.respond
        raise AttributeError(name)

    def log_message(self, *_):
        pass


ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
if sys.argv[2:]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*sys.argv[2:])
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
