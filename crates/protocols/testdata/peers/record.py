#!/usr/bin/python3
"""Records NAME.pcap on loopback, and what the client itself counted in NAME.ledger: record.py NAME...

Run as root, with these installed:

    apt-get install libfcgi-bin memcached mosquitto nats-server php-fpm rabbitmq-server tcpdump zookeeper
    pip install cassandra-driver confluent-kafka dubbo-ssl-python kazoo nats-py paho-mqtt pika pulsar-client \
        pymemcache pymongo python-binary-memcached python-tds thriftpy2

MongoDB must be installed too. The ports are not the usual ones, so that detection has to work by content.
Some requests fail on purpose.
"""

import asyncio
import collections
import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import scripted

PORT = 23_417
HOST = "127.0.0.1"
OUT = Path(__file__).resolve().parent
TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
# No row may contain the word "secret".
SMALL, LARGE = b"secret", b"secret" + b"x" * 100_000
ledger = collections.Counter()


def call(request_type, function, *arguments, **options):
    try:
        result = function(*arguments, **options)
        ledger[request_type, "ok"] += 1
        return result
    except Exception as error:
        print(request_type, repr(error)[:200])
        ledger[request_type, "error"] += 1


def wait_for_port(port):
    for _ in range(3_000):
        with contextlib.suppress(OSError), socket.create_connection((HOST, port)):
            return
        time.sleep(0.2)
    sys.exit(f"nothing listens on port {port}")


@contextlib.contextmanager
def server(*command, **variables):
    process = subprocess.Popen(
        map(str, command), env=os.environ | variables, stdout=subprocess.DEVNULL, start_new_session=True
    )
    try:
        wait_for_port(PORT)
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def capture(name, port=PORT):
    ledger.clear()
    command = ["tcpdump", "--immediate-mode", "-U", "-B", "32768", "-i", "lo", "-w", "-", f"port {port}"]
    with open(OUT / f"{name}.pcap", "wb") as file:
        tcpdump = subprocess.Popen(command, stdout=file, stderr=subprocess.PIPE, text=True)
        try:
            assert "listening" in tcpdump.stderr.readline()
            yield
            # Let tcpdump write the last packets.
            time.sleep(3)
        finally:
            tcpdump.terminate()
        assert "\n0 packets dropped" in tcpdump.communicate()[1]
    lines = (f"{count} {kind} {outcome}\n" for (kind, outcome), count in sorted(ledger.items()))
    (OUT / f"{name}.ledger").write_text("".join(lines))


def kafka():
    from confluent_kafka import Consumer, Producer

    cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = cluster.list_topics("orders").brokers.values()
    settings = {"bootstrap.servers": f"{HOST}:{broker.port}"}
    with capture("kafka", broker.port):
        producer = Producer(settings | {"batch.num.messages": 1, "client.id": "shop"})
        count = lambda error, _: ledger.update([("Produce", "error" if error else "ok")])
        for value in [SMALL] * 20 + [LARGE]:
            producer.produce("orders", value, SMALL, partition=0, headers=TRACE, on_delivery=count)
        producer.flush()
        consumer = Consumer(settings | {"group.id": "billing", "auto.offset.reset": "earliest"})
        consumer.subscribe(["orders"])
        assert len(consumer.consume(21)) == 21
        consumer.close()


def mongodb():
    import pymongo

    with server("mongod", "--port", PORT, "--dbpath", ".", "--nounixsocket"), capture("mongodb"):
        client = pymongo.MongoClient(HOST, PORT, heartbeatFrequencyMS=500, serverSelectionTimeoutMS=600_000)
        items = client.shop.items
        for key, value in [(1, SMALL), (2, LARGE), (1, SMALL)]:
            call("insert", items.insert_one, {"_id": key, "name": value.decode()})
        unacknowledged = items.with_options(write_concern=pymongo.WriteConcern(w=0))
        call("delete", unacknowledged.delete_one, {"_id": 7})
        for query in [{"$or": [{"name": "secret"}, {"_id": {"$in": [2, 3]}}]}, {"_id": {"$bad": 1}}]:
            call("find", list, items.find(query))
        call("update", items.update_one, {"_id": 1}, {"$inc": {"name": 1}})
        call("create", client.shop.create_collection, "log", capped=True, size=9_000, check_exists=False)
        call("insert", client.shop.log.insert_one, {})
        tail = call("find", client.shop.log.find, cursor_type=pymongo.CursorType.TAILABLE_AWAIT)
        next(tail)
        for _ in range(2):
            call("getMore", next, tail, None)
        client.close()


def memcached():
    import bmemcached
    from pymemcache.client.base import Client

    with server("memcached", "-p", PORT, "-l", HOST, "-u", "nobody"):
        with capture("memcached"):
            client = Client((HOST, PORT), default_noreply=False)
            call("get", client.get, "cart:1")
            for key, value in [("cart:1", SMALL), ("cart:2", LARGE), ("session:secret", SMALL)]:
                call("set", client.set, key, value)
            call("set", client.set, "cart:3", SMALL, noreply=True)
            call("get", client.get_many, ["cart:1", "cart:2", "cart:4"])
            call("add", client.add, "cart:1", SMALL)
            call("incr", client.incr, "cart:1", 1)
            call("stats", client.stats)
            call("mg", client.raw_command, "mg cart:1 v", "secret\r\n")
            client.close()
        with capture("memcached_binary"):
            client = bmemcached.Client([f"{HOST}:{PORT}"])
            call("set", client.set, "cart:5", LARGE, compress_level=0)
            for key in ["cart:5", "cart:6"]:
                call("get", client.get, key)
            call("incr", client.incr, "cart:5", 1)
            call("stats", client.stats)
            client.disconnect_all()


def amqp():
    import pika

    variables = {"NODE_PORT": str(PORT), "NODE_IP_ADDRESS": HOST, "MNESIA_BASE": os.getcwd(), "LOGS": "-"}
    with server("rabbitmq-server", **{f"RABBITMQ_{name}": value for name, value in variables.items()}):
        with capture("amqp"), pika.BlockingConnection(pika.ConnectionParameters(HOST, PORT)) as connection:
            channel, properties = connection.channel(), pika.BasicProperties("text/plain", headers=TRACE)
            call("queue.declare", channel.queue_declare, "jobs")
            call("basic.publish", channel.basic_publish, "", "jobs", SMALL, properties)
            call("confirm.select", channel.confirm_delivery)
            for body in [SMALL, LARGE, SMALL]:
                call("basic.publish", channel.basic_publish, "", "jobs", body, properties)
            call("basic.get", channel.basic_get, "jobs", auto_ack=True)
            deliveries = channel.consume("jobs", auto_ack=True)
            for _ in range(3):
                call("basic.deliver", next, deliveries)
            channel.cancel()
            call("basic.get", channel.basic_get, "jobs")
            call("basic.publish", channel.basic_publish, "missing", "jobs", SMALL)
            call("queue.declare", connection.channel().queue_declare, "missing", passive=True)


def mqtt():
    from paho.mqtt import client as paho, packettypes, properties

    Path("acl").write_text("topic readwrite sensors/#\n")
    Path("conf").write_text(f"listener {PORT} {HOST}\nallow_anonymous true\nacl_file acl\nuser root\n")
    with server("mosquitto", "-c", "conf"):
        for name, version in [("mqtt", paho.MQTTv311), ("mqtt5", paho.MQTTv5)]:
            with capture(name):
                client = paho.Client(paho.CallbackAPIVersion.VERSION2, "sensor", protocol=version)
                events = []
                client.on_publish = lambda *event: events.append("error" if event[3].is_failure else "ok")
                client.on_message = lambda *_: events.append("ok")
                call("CONNECT", client.connect, HOST, PORT)
                call("SUBSCRIBE", client.subscribe, "sensors/#", 1)
                trace = properties.Properties(packettypes.PacketTypes.PUBLISH)
                trace.UserProperty = list(TRACE.items())
                trace = trace if version == paho.MQTTv5 else None
                for qos, payload in [(0, SMALL), (1, SMALL), (1, LARGE), (2, SMALL)]:
                    client.publish("sensors/17/heat", payload, qos, properties=trace)
                client.publish("forbidden", SMALL, 1)
                while len(events) < 9:
                    client.loop()
                ledger.update(("PUBLISH", outcome) for outcome in events)
                client.disconnect()


def nats():
    import nats

    async def respond(message):
        ledger.update([("MSG", "ok"), ("PUB", "ok")])
        await message.respond(message.data)

    async def run():
        client = await nats.connect(f"nats://{HOST}:{PORT}")
        await client.subscribe("orders.*", "workers", respond)
        calls = [("orders.17", SMALL)] * 5 + [("orders.18", LARGE), ("nobody", SMALL)]
        calls = [client.request(subject, payload, 600, headers=TRACE) for subject, payload in calls]
        for result in await asyncio.gather(*calls, return_exceptions=True):
            ledger["PUB", "error" if isinstance(result, Exception) else "ok"] += 1
        await client.close()

    with server("nats-server", "-p", PORT, "-a", HOST), capture("nats"):
        asyncio.run(run())


def thrift():
    import thriftpy2
    from thriftpy2 import protocol, rpc, transport

    Path("shop.thrift").write_text("""
        struct Item { 1: string name, 2: bool sold, 3: map<string, list<i64>> sizes, 20: double price }
        exception Missing { 1: string why }
        service Shop { Item echo(1: Item item) throws (1: Missing missing), oneway void log(1: string line) }
        service Newer { void added() }
    """)
    shop = thriftpy2.load("shop.thrift", module_name="shop_thrift")

    class Handler:
        def echo(self, item):
            if not item.name:
                raise shop.Missing("secret")
            return item

        def log(self, line):
            pass

    buffered = transport.TBufferedTransportFactory()
    for port, name, protocols, transports in [
        (PORT + 1, "thrift", protocol.TBinaryProtocolFactory(), buffered),
        (PORT + 2, "thrift_framed", protocol.TBinaryProtocolFactory(), transport.TFramedTransportFactory()),
        (PORT + 3, "thrift_compact", protocol.TCompactProtocolFactory(), buffered),
    ]:
        options = dict(host=HOST, port=port, proto_factory=protocols, trans_factory=transports)
        listener = rpc.make_server(shop.Shop, Handler(), client_timeout=None, **options)
        listener.daemon = True
        threading.Thread(target=listener.serve, daemon=True).start()
        wait_for_port(port)
        with capture(name, port):
            client = rpc.make_client(shop.Shop, timeout=None, **options)
            call("log", client.log, "secret")
            for value in [SMALL, LARGE, b""]:
                item = shop.Item(value.decode(), True, {"a": list(range(20)), "b": []}, 1.5)
                call("echo", client.echo, item)
            call("added", rpc.make_client(shop.Newer, timeout=None, **options).added)


def fastcgi():
    def request(method, uri, body):
        variables = {"REQUEST_METHOD": method, "REQUEST_URI": uri, "CONTENT_LENGTH": str(len(body))}
        variables |= {"SCRIPT_FILENAME": f"{os.getcwd()}/index.php", "HTTP_HOST": "shop.test"}
        variables |= {"HTTP_TRACEPARENT": TRACE["traceparent"], "HTTP_COOKIE": "secret"}
        variables |= {name: os.environ[name] for name in ["PATH", "LD_LIBRARY_PATH"] if name in os.environ}
        command = ["cgi-fcgi", "-bind", "-connect", f"{HOST}:{PORT}"]
        output = subprocess.run(command, env=variables, input=body, capture_output=True).stdout
        assert b"Status:" not in output

    Path("index.php").write_text("""<?php
        if ($_SERVER['REQUEST_URI'] == '/missing') http_response_code(404);
        if ($_SERVER['REQUEST_URI'] == '/broken') { ini_set('display_errors', 0); throw new Error('secret'); }
        echo file_get_contents('php://input');
    """)
    Path("conf").write_text(
        f"error_log = /dev/null\n[shop]\nuser = root\nlisten = {HOST}:{PORT}\n"
        "pm = static\npm.max_children = 1"
    )
    with server("php-fpm8.2", "-n", "-F", "-R", "-y", "conf"), capture("fastcgi"):
        for uri in ["/items/42?token=secret", "/missing", "/broken"]:
            call("GET", request, "GET", uri, b"")
        call("POST", request, "POST", "/orders", LARGE)


def zookeeper():
    from kazoo.client import KazooClient

    def commit(transaction):
        assert not any(isinstance(result, Exception) for result in transaction.commit())

    java = ["java", "-Xshare:auto", "-XX:TieredStopAtLevel=1", "-Dzookeeper.admin.enableServer=false"]
    java += ["-cp", os.environ.get("CLASSPATH", "/usr/share/java/zookeeper.jar")]
    with server(*java, "org.apache.zookeeper.server.ZooKeeperServerMain", PORT, ".", 20_000):
        KazooClient(f"{HOST}:{PORT}").start(600)
        with capture("zookeeper"):
            client = KazooClient(f"{HOST}:{PORT}")
            call("connect", client.start, 600)
            for path, data in [("/shop", SMALL), ("/shop/large", LARGE), ("/shop", SMALL)]:
                call("create", client.create, path, data)
            for result in [client.get_async(path) for path in ["/shop/large", "/missing", "/shop"]]:
                call("getData", result.get)
            call("exists", client.exists, "/missing")
            call("getChildren", client.get_children, "/shop", lambda _: None)
            for version in [7, 0]:
                transaction = client.transaction()
                transaction.create("/shop/new")
                transaction.check("/shop", version)
                call("multi", commit, transaction)
            client.stop()


def cql():
    from cassandra import protocol
    from cassandra.connection import DefaultEndPoint
    from cassandra.io.asyncorereactor import AsyncoreConnection

    AsyncoreConnection.initialize_reactor()
    for name, version in [("cql", 4), ("cql5", 5)]:
        with scripted.serve(PORT, scripted.cql), capture(name):
            client = AsyncoreConnection.factory(DefaultEndPoint(HOST, PORT), 600, protocol_version=version)
            query = lambda text: client.wait_for_response(protocol.QueryMessage(text, 1))
            call("QUERY", query, "USE shop")
            uuid = "fedcba98-abcd-4abc-abcd-abcdefabcdef"
            call("QUERY", query, f"SELECT * FROM items WHERE id = {uuid} // secret")
            prepare = protocol.PrepareMessage("INSERT INTO items (id, name) VALUES (7, ?)")
            prepared = call("PREPARE", client.wait_for_response, prepare)
            # The last one spans segments.
            for value in [SMALL, LARGE * 2]:
                execute = protocol.ExecuteMessage(prepared.query_id, [value], 1, result_metadata_id=b"m")
                call("EXECUTE", client.wait_for_response, execute)
            call("QUERY", query, "UPDATE items SET name = 'secret' WHERE id = 7")
            call("QUERY", query, "SELECT * FROM missing WHERE name = $$secret$$")
            client.close()


def tds():
    import pytds

    with scripted.serve(PORT, scripted.tds), capture("tds"):
        login = dict(port=PORT, user="shop", password="secret", autocommit=True, login_timeout=600)
        cursor = call("LOGIN", pytds.connect, HOST, **login).cursor()
        tricky = "SELECT [it's] FROM [dbo].[items] WHERE a = N'secret\\' OR b = $12.5"
        call("SQL_BATCH", cursor.execute, tricky)
        call("SQL_BATCH", cursor.execute, "SELECT * FROM missing")
        for value in [SMALL, LARGE[:50_000]]:
            call("RPC", cursor.execute, "INSERT INTO items VALUES (%s)", [value.decode()])
        call("RPC", cursor.callproc, "dbo.restock", ["secret"])


def dubbo():
    from dubbo_ssl.client import DubboClient

    with scripted.serve(PORT, scripted.dubbo), capture("dubbo"):
        client = DubboClient("shop.CartService", "", host=f"{HOST}:{PORT}")
        for method, value in [("add", SMALL), ("add", LARGE[:60_000]), ("missing", SMALL)]:
            call(method, client.call, method, [value.decode(), 7], TRACE)


def pulsar():
    import pulsar

    with scripted.serve(PORT, scripted.pulsar), capture("pulsar"):
        client = pulsar.Client(f"pulsar://{HOST}:{PORT}", operation_timeout_seconds=600)
        for batching in [False, True]:
            producer = call("PRODUCER", client.create_producer, "orders", batching_enabled=batching)
            call("SEND", producer.send, LARGE if batching else SMALL, TRACE)
        call("PRODUCER", client.create_producer, "forbidden")
        client.close()


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            globals()[name]()
    # Some clients leave threads running.
    sys.stdout.flush()
    os._exit(0)
