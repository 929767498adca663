# shellcheck shell=bash
# A body that starts at once and takes long has a short latency and a long time to last byte.

traffic() {
    python3 - <<'END'
import http.client
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PART = bytes(100_000)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        is_chunked = self.path == "/chunked"
        self.send_response(200)
        self.send_header(*(("Transfer-Encoding", "chunked") if is_chunked else ("Content-Length", 1_300_000)))
        self.end_headers()
        with tempfile.TemporaryFile(buffering=0) as file:
            file.write(PART)
            for second in range(13):
                time.sleep(bool(second))
                if self.path == "/sendfile":
                    file.seek(0)
                    self.connection.sendfile(file)
                else:
                    self.wfile.write(b"2\r\nok\r\n" if is_chunked else PART)
        self.wfile.write(b"0\r\n\r\n" * is_chunked)


def get(path):
    connection = http.client.HTTPConnection("shop.test:28233")
    connection.request("GET", path)
    connection.getresponse().read()


server = ThreadingHTTPServer(("127.0.0.1", 28233), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
clients = [threading.Thread(target=get, args=[path]) for path in ("/chunked", "/sendfile", "/write")]
[client.start() for client in clients]
[client.join() for client in clients]
END
}

actual() {
    query "SELECT endpoint, Sum(request), Max(rrt), Max(ttlb) FROM application WHERE server_port = 28233
        GROUP BY endpoint ORDER BY endpoint" |
        awk -F, '{ print $1, $2, ($3 < 1e6 ? "at once" : $3), ($4 >= 12e6 && $4 < 14e6 ? "12 s" : $4) }'
}

expected() { printf '/%s 1 at once 12 s\n' chunked sendfile write; }
