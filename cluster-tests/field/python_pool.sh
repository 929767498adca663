# shellcheck shell=bash
# Python threads constantly wake each other for the GIL; this must not link jobs to the wrong request.

traffic() {
    serve 28036
    cat >workers.py <<'END'
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

workers = ThreadPoolExecutor(4)

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = "http://shop.test:28036/wait=.02/" + self.path.split("/")[-1]
        workers.submit(lambda: urlopen(url).read()).result()
        self.send_response(204)
        self.end_headers()

ThreadingHTTPServer(("127.0.0.1", 28037), Handler).serve_forever()
END
    background python3 workers.py
    work_for_pool 28037
}

actual() { links 28036 | awk -F, '$1 == "wrong" || ($1 == "right" && $2 > 25) { print $1 }'; }

expected() { echo right; }
