#!/usr/bin/python3
"""Records NAME.pcap and NAME.ledger with real libraries, as for the built-in protocols: record.py NAME...

Run as root, with tcpdump and these installed:

    pip install pyzmq someip
    npm install @tars/rpc @tars/stream sofa-rpc-node    # and set NODE_PATH
    apt install libactivemq-java                        # and set CLASSPATH
"""

import http.client
import http.server
import importlib.util
import socket
import subprocess
import sys
import threading
from pathlib import Path

HERE = Path(__file__).resolve().parent
PEERS = HERE.parent.parent / "protocols/testdata/peers"
sys.path.append(str(PEERS))
spec = importlib.util.spec_from_file_location("peers", PEERS / "record.py")
peers = importlib.util.module_from_spec(spec)
spec.loader.exec_module(peers)
peers.OUT = HERE
HOST, PORT, SMALL, LARGE, ledger = peers.HOST, peers.PORT + 40, peers.SMALL, peers.LARGE, peers.ledger


def zmtp():
    import zmq

    context = zmq.Context()
    with peers.capture("zmtp", PORT), context.socket(zmq.ROUTER) as server:
        server.bind(f"tcp://{HOST}:{PORT}")
        clients = [context.socket(kind) for kind in (zmq.REQ, zmq.REQ, zmq.DEALER)]
        for client in clients:
            client.connect(f"tcp://{HOST}:{PORT}")
        for messages in [[SMALL], [SMALL, SMALL * 100], [SMALL]], [[LARGE], [b""], [SMALL, SMALL]]:
            for client, message in zip(clients, messages):
                client.send_multipart(message)
            for request in reversed([server.recv_multipart() for _ in clients]):
                server.send_multipart(request[:2] + [SMALL])
            for client in clients:
                client.recv_multipart()
                for kind in ["request"] if client.type == zmq.REQ else ["send", "receive"]:
                    ledger[kind, "ok"] += 1


def someip():
    from someip.header import SOMEIPHeader, SOMEIPMessageType as Type, SOMEIPReturnCode as Code

    def message(method, session, kind, code=Code.E_OK, payload=SMALL):
        return SOMEIPHeader(0x1234, method, 7, session, 1, kind, return_code=code, payload=payload).build()

    def exchange(client, server, payload):
        def send(source, destination, data):
            threading.Thread(target=source.sendall, args=[data]).start()
            return SOMEIPHeader.parse(destination.recv(len(data), socket.MSG_WAITALL))[0]

        for method in 1, 2:
            send(client, server, message(method, method, Type.REQUEST))
        send(client, server, message(1, 3, Type.REQUEST, payload=payload))
        send(client, server, message(3, 4, Type.REQUEST_NO_RETURN))
        ledger["0x0003", "ok"] += 1
        for data in (
            message(2, 2, Type.ERROR, Code.E_UNKNOWN_METHOD),
            message(0x8001, 1, Type.NOTIFICATION),
            message(1, 3, Type.RESPONSE, Code.E_NOT_READY),
            message(1, 1, Type.RESPONSE),
        ):
            response = send(server, client, data)
            ledger[f"{response.method_id:#06x}", "ok" if response.return_code == Code.E_OK else "error"] += 1

    with peers.capture("someip", PORT), socket.create_server((HOST, PORT)) as listener:
        with socket.create_connection((HOST, PORT)) as client, listener.accept()[0] as server:
            exchange(client, server, LARGE)
    with peers.capture("someip_udp", PORT):
        client, server = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
        server.bind((HOST, PORT))
        client.connect((HOST, PORT))
        server.connect(client.getsockname())
        exchange(client, server, SMALL)


def with_program(name, *command):
    """Runs a program that prints the method and outcome of each call."""
    with peers.capture(name, PORT):
        output = subprocess.check_output([*command, str(PORT)], text=True, timeout=120)
        ledger.update(tuple(line.split()[1:]) for line in output.splitlines() if line.startswith("call "))


def openwire():
    with_program("openwire", "java", HERE / "OpenWire.java")


def orders():
    """The capture for the tutorial."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            is_sold_out = self.path.endswith("42")
            self.wfile.write(b'{"code": 5001, "message": "out of stock"}' if is_sold_out else b'{"code": 0}')

    peers.OUT = HERE.parents[2] / "plugins"
    with peers.capture("orders", PORT), http.server.HTTPServer((HOST, PORT), Handler) as server:
        for order in 41, 42:
            client = http.client.HTTPConnection(HOST, PORT)
            client.request("GET", f"/orders/{order}", headers={"Host": "shop", "X-Tenant": "acme"})
            server.handle_request()
            client.getresponse().read()
    (peers.OUT / "orders.ledger").unlink()
    peers.OUT = HERE


if __name__ == "__main__":
    for name in sys.argv[1:]:
        if name in ("sofarpc", "tars"):
            with_program(name, "node", HERE / "peers.js", name)
        else:
            globals()[name]()
