# shellcheck shell=bash
# Threads of Python wake each other all the time, for its lock. No job goes to a wrong request for that.

traffic() {
    serve 28036
    cat >workers.py <<'END'
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

workers = ThreadPoolExecutor(4)

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = "http://127.0.0.1:28036/wait=.02/" + self.path.split("/")[-1]
        workers.submit(lambda: urlopen(url).read()).result()
        self.send_response(204)
        self.end_headers()

ThreadingHTTPServer(("127.0.0.1", 28037), Handler).serve_forever()
END
    keep python3 workers.py
    work_for_pool 28037
}

answer() { links 28036 | awk -F, '$1 == "wrong" || ($1 == "right" && $2 > 25) { print $1 }'; }

right() { echo right; }
