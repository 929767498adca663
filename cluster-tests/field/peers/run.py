"""Runs a server and concurrent clients in the current directory: run.py NAME.

Writes the server's port to `port`, and what the clients counted to `ledger`, as TYPE,REQUESTS,ERRORS. The
ports are not the usual ones, so that detection has to work by content.
"""

import asyncio
import collections
import contextlib
import glob
import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HOST = "127.0.0.1"
ROOT = os.environ["PEER_ROOT"]
CLIENTS = 4
# What each client sends: every third value has 100 KB.
VALUES = [b"x" * (100_000 if number % 3 == 1 else 20) for number in range(30)]
outcomes = []


def call(request_type, function, *arguments, **options):
    try:
        function(*arguments, **options)
        outcomes.append((request_type, False))
    except Exception:
        outcomes.append((request_type, True))


def concurrently(client):
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(client, range(CLIENTS)))


def find(pattern):
    """A file that is either unpacked or installed."""
    return (glob.glob(ROOT + pattern) or glob.glob(pattern))[0]


def has_unread_data(port):
    sockets = subprocess.check_output(["ss", "-Htn", f"sport = :{port}"], text=True).splitlines()
    # The queue of a connection that the client has closed includes its FIN.
    return any(int(queued) > (state == "CLOSE-WAIT") for state, queued, *_ in map(str.split, sockets))


@contextlib.contextmanager
def server(port, *command, **variables):
    """The ledger is about the first server that starts."""
    if not Path("port").exists():
        Path("port").write_text(str(port))
    process = subprocess.Popen(map(str, command), env=os.environ | variables, start_new_session=True)
    try:
        while True:
            assert process.poll() is None, f"{command[0]} has exited"
            with contextlib.suppress(OSError), socket.create_connection((HOST, port)):
                break
            time.sleep(0.2)
        yield
        # A last request without a response, such as MQTT's DISCONNECT, may not have been read yet.
        while has_unread_data(port):
            time.sleep(0.1)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def memcached(port=28301):
    from pymemcache.client.base import Client

    def client(number):
        cache = Client((HOST, port), default_noreply=False)
        for at, value in enumerate(VALUES):
            call("set", cache.set, f"cart:{number}:{at}", value)
            call("set", cache.set, f"seen:{number}:{at}", value, noreply=True)
            call("get", cache.get_many, [f"cart:{number}:{at}", "missing", f"seen:{number}:{at}"])
            if at % 5 == 0:
                call("incr", cache.incr, f"cart:{number}:{at}", 1)
        cache.close()

    with server(port, "memcached", "-p", port, "-l", HOST, "-u", "nobody"):
        concurrently(client)


def mqtt(port=28302):
    from paho.mqtt import client as paho

    def client(number):
        sensor = paho.Client(paho.CallbackAPIVersion.VERSION2, f"sensor-{number}", protocol=paho.MQTTv5)
        published, received = [], []
        sensor.on_publish = lambda *event: published.append(("PUBLISH", event[3].is_failure))
        sensor.on_message = lambda *event: received.append(event)
        call("CONNECT", sensor.connect, HOST, port)
        call("SUBSCRIBE", sensor.subscribe, f"sensors/{number}/#", 1)
        for at, value in enumerate(VALUES):
            sensor.publish(f"sensors/{number}/heat", value, at // 10)
            sensor.publish("forbidden", value, 1)
        while len(published) < 2 * len(VALUES) or len(received) < len(VALUES):
            assert sensor.loop() == paho.MQTT_ERR_SUCCESS
        outcomes.extend(published)
        call("DISCONNECT", sensor.disconnect)

    Path("acl").write_text("topic readwrite sensors/#\n")
    Path("conf").write_text(f"listener {port} {HOST}\nallow_anonymous true\nacl_file acl\nuser root\n")
    with server(port, "mosquitto", "-c", "conf"):
        concurrently(client)


def nats(port=28303):
    import nats

    async def respond(message):
        outcomes.append(("PUB", False))
        await message.respond(message.data)

    async def client(number):
        connection = await nats.connect(f"nats://{HOST}:{port}")
        await connection.subscribe(f"orders.{number}", "workers", respond)
        for value in VALUES:
            # A busy agent shortens long writes, and would miss a message after the long one.
            calls = [connection.request("nobody", b"", 60), connection.request(f"orders.{number}", value, 60)]
            for result in await asyncio.gather(*calls, return_exceptions=True):
                outcomes.append(("PUB", isinstance(result, Exception)))
        await connection.close()

    with server(port, "nats-server", "-p", port, "-a", HOST):
        concurrently(lambda number: asyncio.run(client(number)))


def fastcgi(port=28304, front=28314):
    def client(_):
        connection = http.client.HTTPConnection(HOST, front)
        for value in VALUES:
            for method, path, body in [("POST", "/orders", value), ("GET", "/missing", None)]:
                connection.request(method, path, body)
                response = connection.getresponse()
                assert response.read() == (body or b"")
                outcomes.append((method, response.status >= 400))

    here = os.getcwd()
    Path("index.php").write_text("""<?php
        if ($_SERVER['REQUEST_URI'] == '/missing') http_response_code(404);
        echo file_get_contents('php://input');
    """)
    Path("php.conf").write_text(
        f"error_log = /dev/null\n[shop]\nuser = root\nlisten = {HOST}:{port}\n"
        f"pm = static\npm.max_children = {CLIENTS}"
    )
    temporary = (f"{name}_temp_path tmp;" for name in ["client_body", "proxy", "fastcgi", "scgi", "uwsgi"])
    Path("nginx.conf").write_text(f"""
        daemon off; user root; pid nginx.pid; events {{}}
        http {{ access_log off; {" ".join(temporary)} server {{ listen {HOST}:{front}; location / {{
            include {ROOT}/etc/nginx/fastcgi_params; fastcgi_param SCRIPT_FILENAME {here}/index.php;
            fastcgi_pass {HOST}:{port};
        }} }} }}
    """)
    with server(port, find("/usr/sbin/php-fpm?.*"), "-n", "-F", "-R", "-y", "php.conf"):
        with server(front, "nginx", "-p", here, "-c", "nginx.conf", "-e", "stderr"):
            concurrently(client)


def thrift(port=28305):
    Path("shop.thrift").write_text("""
        exception Missing { 1: string why }
        service Shop {
            binary echo(1: binary data) throws (1: Missing missing)
            oneway void log(1: binary line)
        }
    """)
    subprocess.run(["thrift", "--gen", "py", "-out", ".", "shop.thrift"], check=True)
    sys.path.append(".")
    from shop import Shop
    from thrift.protocol.TBinaryProtocol import TBinaryProtocol
    from thrift.transport import TSocket, TTransport

    def client(_):
        transport = TTransport.TBufferedTransport(TSocket.TSocket(HOST, port))
        transport.open()
        shop = Shop.Client(TBinaryProtocol(transport))
        for value in VALUES:
            call("log", shop.log, value)
            call("echo", shop.echo, value)
            call("echo", shop.echo, b"")
        transport.close()

    with server(port, sys.executable, "-B", __file__, "thrift_server", port):
        concurrently(client)


def thrift_server(port):
    sys.path.append(".")
    from shop import Shop, ttypes
    from thrift.protocol.TBinaryProtocol import TBinaryProtocolFactory
    from thrift.server.TServer import TThreadedServer
    from thrift.transport import TSocket, TTransport

    class Handler:
        def echo(self, data):
            if not data:
                raise ttypes.Missing("it is empty")
            return data

        def log(self, line):
            pass

    listener = TSocket.TServerSocket(HOST, int(port))
    factories = TTransport.TBufferedTransportFactory(), TBinaryProtocolFactory()
    TThreadedServer(Shop.Processor(Handler()), listener, *factories).serve()


def dubbo(port=28309):
    program = ["node", Path(__file__).with_name("dubbo.js")]

    def client(_):
        lines = subprocess.check_output([*program, "consumer", str(port)], text=True).splitlines()
        calls = (line.split() for line in lines if line.startswith("call "))
        outcomes.extend((method, is_error == "1") for _, method, is_error in calls)

    with server(port, *program, "provider", port):
        concurrently(client)


def kafka():
    from confluent_kafka import Consumer, Producer, TopicPartition

    # The mock broker is a thread of this client, and chooses its own port.
    cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = cluster.list_topics("orders").brokers.values()
    Path("port").write_text(str(broker.port))
    settings = {"bootstrap.servers": f"{HOST}:{broker.port}"}

    def client(number):
        producer = Producer(settings | {"batch.num.messages": 1})
        count = lambda error, _: outcomes.append(("Produce", error is not None))
        for value in VALUES:
            producer.produce("orders", value, partition=number, on_delivery=count)
        producer.flush()
        consumer = Consumer(settings | {"group.id": "billing", "enable.auto.commit": False})
        consumer.assign([TopicPartition("orders", number, 0)])
        assert len(consumer.consume(len(VALUES))) == len(VALUES)
        consumer.close()

    concurrently(client)


def mongodb(port=28306):
    import pymongo

    def client(number):
        with pymongo.MongoClient(HOST, port, serverSelectionTimeoutMS=120_000) as connection:
            items = connection.shop.items
            for at, value in enumerate(VALUES):
                key = f"{number}-{at}"
                # The second one is a duplicate.
                for _ in range(2):
                    call("insert", items.insert_one, {"_id": key, "name": value.decode()})
                call("find", items.find_one, {"_id": key if at % 5 else {"$bad": 1}})

    with server(port, "mongod", "--port", port, "--dbpath", ".", "--nounixsocket", LD_LIBRARY_PATH=""):
        concurrently(client)


def amqp(port=28307, mapper=28317):
    import pika

    def client(number):
        with pika.BlockingConnection(pika.ConnectionParameters(HOST, port, stack_timeout=60)) as connection:
            channel, queue = connection.channel(), f"jobs-{number}"
            call("queue.declare", channel.queue_declare, queue)
            for at, value in enumerate(VALUES):
                if at == 10:
                    call("confirm.select", channel.confirm_delivery)
                call("basic.publish", channel.basic_publish, "", queue, value)
                call("basic.get", channel.basic_get, queue, auto_ack=True)
                if at % 5 == 0:
                    call("queue.declare", connection.channel().queue_declare, "missing", passive=True)

    # Debian's script for starting Erlang works only where it is installed.
    here, programs = os.getcwd(), Path(find("/usr/lib/erlang/erts-*/bin"))
    Path("erl").write_text(
        f'#!/bin/sh\nROOTDIR={programs.parents[1]} BINDIR={programs} EMU=beam exec {programs}/erlexec "$@"'
    )
    Path("erl").chmod(0o755)
    settings = {
        "NODE_IP_ADDRESS": HOST,
        "NODE_PORT": str(port),
        "DIST_PORT": "28327",
        "NODENAME": "field@localhost",
        "MNESIA_BASE": here,
        "LOG_BASE": here,
        "ENABLED_PLUGINS_FILE": f"{here}/plugins",
        "SERVER_ADDITIONAL_ERL_ARGS": "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false "
        "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    variables = {f"RABBITMQ_{name}": value for name, value in settings.items()}
    variables |= {"HOME": here, "PATH": f"{here}:{os.environ['PATH']}", "ERL_EPMD_PORT": str(mapper)}
    Path("port").write_text(str(port))
    with server(mapper, programs / "epmd", "-address", HOST, "-port", mapper):
        with server(port, find("/usr/lib/rabbitmq/lib/*/sbin/rabbitmq-server"), **variables):
            concurrently(client)


def zookeeper(port=28308):
    from kazoo.client import KazooClient

    def client(number):
        session = KazooClient(f"{HOST}:{port}", timeout=60)
        session.start(120)
        for at, value in enumerate(VALUES):
            path = f"/item-{number}-{at}"
            # The second one exists already.
            for _ in range(2):
                call("create", session.create, path, value)
            for result in [session.get_async(path), session.get_async("/missing")]:
                call("getData", result.get)
        session.stop()

    def is_ready():
        with contextlib.suppress(OSError), socket.create_connection((HOST, port)) as connection:
            connection.sendall(b"srvr")
            return b"Mode:" in connection.makefile("rb").read()

    names = "zookeeper zookeeper-jute metrics-core snappy-java slf4j-api slf4j-simple commons-io".split()
    jars = ":".join(f"{root}/usr/share/java/{name}.jar" for root in [ROOT, ""] for name in names)
    settings = [f"clientPortAddress={HOST}", f"clientPort={port}", "dataDir=db", "admin.enableServer=false"]
    Path("conf").write_text("\n".join(settings))
    main = "org.apache.zookeeper.server.ZooKeeperServerMain"
    with server(port, "java", "-XX:TieredStopAtLevel=1", "-cp", jars, main, "./conf"):
        # Until it has loaded its data, the server closes connections, which the clients would not count.
        while not is_ready():
            time.sleep(0.2)
        concurrently(client)


if __name__ == "__main__":
    # Stops the servers after a timeout, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    globals()[sys.argv[1]](*sys.argv[2:])
    requests = collections.Counter(kind for kind, _ in outcomes)
    errors = collections.Counter(kind for kind, is_error in outcomes if is_error)
    assert errors != requests, "every request has failed"
    Path("ledger").write_text("".join(f"{kind},{count},{errors[kind]}\n" for kind, count in requests.items()))
