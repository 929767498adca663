"""An application without any instrumentation code: shop.py PORT [URL].

It logs each order, and passes it on to URL. If STOCK_PORT is set, it also calls that server with a client
that tracers do not instrument."""

import logging
import os
import signal
import socket
import sys

import flask
import requests

app = flask.Flask("shop")
logging.getLogger("werkzeug").setLevel(logging.ERROR)
# Tracers send what is left when the program exits normally.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())


@app.get("/ready")
def ready():
    return "ready"


@app.get("/order/<int:number>")
def order(number):
    logging.getLogger("orders").warning(f"order {number}")
    for url in sys.argv[2:]:
        requests.get(f"{url}/order/{number}")
    if port := os.environ.get("STOCK_PORT"):
        with socket.create_connection(("127.0.0.1", int(port))) as stock:
            stock.sendall(b"GET /stock HTTP/1.1\r\nHost: stock\r\n\r\n")
            stock.recv(4096)
    return "done", 200 if number % 10 else 500


app.run(port=int(sys.argv[1]))
