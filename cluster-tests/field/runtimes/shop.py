"""shop.py threads|asyncio|gevent PORT BACKEND TLS_URL"""

import sys

mode, port, backend, tls_url = sys.argv[1:]
if mode == "gevent":
    from gevent import monkey

    monkey.patch_all()

import random
import ssl
import time
from urllib.request import urlopen


def price_basket():
    end = time.thread_time() + 1
    while time.thread_time() < end:
        sum(range(10_000))


def handle(path):
    if path == "/burn":
        price_basket()
    elif path == "/tls":
        urlopen(tls_url, context=ssl._create_unverified_context()).read()
    else:
        time.sleep(random.random() * 0.02)
        urlopen(backend + path.split("/")[-1]).read()


def with_threads():
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            handle(self.path)
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")

    ThreadingHTTPServer.request_queue_size = 64
    ThreadingHTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


def with_gevent():
    from gevent.pywsgi import WSGIServer

    def application(environment, respond):
        handle(environment["PATH_INFO"])
        respond("200 OK", [])
        return [b""]

    WSGIServer(("127.0.0.1", int(port)), application, log=None).serve_forever()


def with_asyncio():
    import asyncio

    from aiohttp import ClientSession, web

    async def serve(incoming):
        if incoming.path == "/burn":
            price_basket()
        else:
            await asyncio.sleep(random.random() * 0.02)
            url = tls_url if incoming.path == "/tls" else backend + incoming.path.split("/")[-1]
            async with ClientSession() as session, session.get(url, ssl=False) as response:
                await response.read()
        return web.Response()

    application = web.Application()
    application.router.add_get("/{path:.*}", serve)
    web.run_app(application, host="127.0.0.1", port=int(port))


globals()[f"with_{mode}"]()
