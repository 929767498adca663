# shellcheck shell=bash
# A blocking server's DNS lookups are in the trace of their request, and so are the calls after them.

traffic() {
    serve 28420
    cat >by_name.py <<'END'
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import ProxyHandler, build_opener

opener = build_opener(ProxyHandler({}))

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        opener.open("http://back.test:28420/wait=.02/" + self.path.split("/")[-1]).read()
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")

ThreadingHTTPServer(("127.0.0.1", 28421), Handler).serve_forever()
END
    background python3 by_name.py
    wait_for_port 28421
    python3 "$FIELD/users.py" http://shop.test:28421 50 8
}

actual() {
    links 28420
    local id
    id=$(query "SELECT _id FROM requests WHERE server_port = 28421 AND request_resource = '/work/30'")
    metaflow trace "$id" -o csv | grep -m1 -o DNS
}

expected() { printf '%s\n' right,50 DNS; }
