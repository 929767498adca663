"""A real server and client for each protocol. matrix.py runs them: python protocols.py NAME PORT [tls].

A client makes calls that succeed and calls that the server refuses. It then returns the type of one more
request and a function that sends it, with which `exercise` tests an idle connection, a timeout and an abort.
The ports are not the usual ones, so that detection has to work by content.
"""

import asyncio
import contextlib
import glob
import http.client
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

from matrix import ADDRESS, CLIENTS, call, exercise, record, server

HOST = "shop.test"
ROOT = os.environ["PEER_ROOT"]
LARGE = b"x" * 100_000
# What each client sends: every third value is large.
VALUES = [LARGE if number % 3 == 1 else b"x" * 20 for number in range(30)]
CERTIFICATE, KEY, BOTH = (os.path.abspath(f"../server.{suffix}") for suffix in ["crt", "key", "pem"])


def find(pattern):
    """A file that is either unpacked or installed."""
    return (glob.glob(ROOT + pattern) or glob.glob(pattern))[0]


def own_server(function, port, tls):
    """Runs a function of this file as the server."""
    return server(port, sys.executable, "-B", __file__, function.__name__, port, *["tls"] * bool(tls))


def web_client(connection):
    def send(method, path, body=None):
        connection.request(method, path, body)
        response = connection.getresponse()
        response.read()
        assert response.status < 400

    for value in VALUES:
        call("POST", send, "POST", "/orders", value)
        call("GET", send, "GET", "/status=404")
    return "PUT", lambda: send("PUT", f"/size={len(LARGE)}", LARGE[:1000])


def http1(port, tls):
    def client(_):
        encrypted = http.client.HTTPSConnection(HOST, port, context=tls)
        return web_client(encrypted if tls else http.client.HTTPConnection(HOST, port))

    program = Path(__file__).parents[1] / "server.py"
    with server(port, sys.executable, program, port, *[CERTIFICATE, KEY] * bool(tls)):
        exercise(port, client)


def grpc_calls(port, tls):
    def client(_):
        import grpc

        target, trusted = f"{HOST}:{port}", grpc.ssl_channel_credentials(Path(CERTIFICATE).read_bytes())
        channel = grpc.secure_channel(target, trusted) if tls else grpc.insecure_channel(target)
        echo = channel.unary_unary("/shop.Orders/Echo")
        for value in VALUES:
            call("Echo", echo, value)
            call("Echo", echo, b"")
        return "Echo", lambda: echo(LARGE[:5000])

    with own_server(grpc_server, port, tls):
        exercise(port, client)


def grpc_server(port, tls):
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    def echo(request, context):
        return request or context.abort(grpc.StatusCode.INVALID_ARGUMENT, "it is empty")

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    service = grpc.method_handlers_generic_handler("shop.Orders", methods)
    orders = grpc.server(ThreadPoolExecutor(CLIENTS), [service])
    if tls:
        keys = grpc.ssl_server_credentials([(Path(KEY).read_bytes(), Path(CERTIFICATE).read_bytes())])
        orders.add_secure_port(f"{ADDRESS}:{port}", keys)
    else:
        orders.add_insecure_port(f"{ADDRESS}:{port}")
    orders.start()
    orders.wait_for_termination()


def redis_commands(port, tls):
    import redis

    def client(number):
        cache, key = redis.Redis(HOST, port, ssl=bool(tls), ssl_ca_certs=CERTIFICATE), f"cart:{number}"
        for value in [*VALUES, LARGE]:
            call("SET", cache.set, key, value)
            call("LPOP", cache.lpop, key)
        return "GET", lambda: cache.get(key)

    keys = ["--tls-cert-file", CERTIFICATE, "--tls-key-file", KEY, "--tls-auth-clients", "no"]
    ports = ["--port", 0, "--tls-port", port, *keys] if tls else ["--port", port]
    with server(port, "redis-server", "--bind", ADDRESS, *ports):
        exercise(port, client)


def sql_client(cursor, simple, with_parameters):
    call(simple, cursor.execute, "CREATE TEMPORARY TABLE items (id int PRIMARY KEY, name text)")
    for at, value in enumerate(VALUES):
        # The second one is a duplicate.
        for _ in range(2):
            row = [at, value.decode()[:60_000]]
            call(with_parameters, cursor.execute, "INSERT INTO items VALUES (%s, %s)", row)
    return simple, lambda: cursor.execute("SELECT * FROM items")


def postgresql(port, tls):
    import psycopg

    def client(_):
        mode = "require" if tls else "disable"
        session = psycopg.connect(host=HOST, port=port, user="postgres", sslmode=mode, autocommit=True)
        return sql_client(session.cursor(), "QUERY", "EXECUTE")

    settings = {"ssl": "on", "ssl_cert_file": CERTIFICATE, "ssl_key_file": KEY}
    statements = (f"ALTER SYSTEM SET {name} = '{value}';\n\n" for name, value in settings.items())
    Path("schema").write_text("".join(statements))
    with server(port, "run-postgres", "db", port, "schema"):
        while subprocess.run(["pg_isready", "-qh", ADDRESS, "-p", str(port)]).returncode:
            time.sleep(0.2)
        exercise(port, client)


def mysql(port, tls):
    import pymysql

    def client(_):
        session = pymysql.connect(host=HOST, port=port, database="mysql", ssl=tls, autocommit=True)
        return sql_client(session.cursor(), "COM_QUERY", "COM_QUERY")

    options = ["--no-defaults", "--user=root", f"--datadir={os.getcwd()}/db"]
    subprocess.run(["mariadb-install-db", *options], check=True, stdout=subprocess.DEVNULL)
    options += ["--skip-grant-tables", f"--bind-address={ADDRESS}", f"--port={port}", "--socket=socket"]
    with server(port, "mariadbd", *options, f"--ssl-cert={CERTIFICATE}", f"--ssl-key={KEY}"):
        exercise(port, client)


def dns_queries(port, _):
    import socket

    from dns import message, query, rcode

    def client(number):
        connection = socket.create_connection((HOST, port))
        connection.setblocking(False)

        def resolve(name):
            response = query.tcp(message.make_query(name, "A"), ADDRESS, port=port, sock=connection)
            assert response.rcode() == rcode.NOERROR

        for at in range(20):
            call("A", resolve, f"item-{number}-{at}.test")
            # Without an upstream server, this is refused.
            call("A", resolve, f"item-{at}.example")
        return "A", lambda: resolve("shop.test")

    options = "--keep-in-foreground --conf-file=/dev/null --pid-file --no-resolv --bind-interfaces".split()
    addresses = [f"--port={port}", f"--listen-address={ADDRESS}", f"--address=/test/{ADDRESS}"]
    with server(port, "dnsmasq", *options, *addresses):
        exercise(port, client)


def memcached(port, tls):
    from pymemcache.client.base import Client

    def client(number):
        cache = Client((HOST, port), default_noreply=False, tls_context=tls)
        for at, value in enumerate(VALUES):
            call("set", cache.set, f"cart:{number}:{at}", value)
            call("set", cache.set, f"seen:{number}:{at}", value, noreply=True)
            call("get", cache.get_many, [f"cart:{number}:{at}", "missing", f"seen:{number}:{at}"])
            if at % 5 == 0:
                call("incr", cache.incr, f"cart:{number}:{at}", 1)
        return "get", lambda: cache.get(f"cart:{number}:1")

    keys = ["-Z", "-o", f"ssl_chain_cert={CERTIFICATE},ssl_key={KEY}"] if tls else []
    with server(port, "memcached", "-p", port, "-l", ADDRESS, "-u", "nobody", *keys):
        exercise(port, client)


def mqtt(port, tls):
    from paho.mqtt import client as paho

    def client(number):
        sensor = paho.Client(paho.CallbackAPIVersion.VERSION2, f"sensor-{number}", protocol=paho.MQTTv5)
        published, received = [], []
        if tls:
            sensor.tls_set_context(tls)
        sensor.on_publish = lambda *event: published.append(event[3].is_failure)
        sensor.on_message = lambda *event: received.append(event)
        call("CONNECT", sensor.connect, HOST, port)
        call("SUBSCRIBE", sensor.subscribe, f"sensors/{number}/#", 1)
        for at, value in enumerate(VALUES):
            sensor.publish(f"sensors/{number}/heat", value, at // 10)
            sensor.publish("forbidden", value, 1)
        while len(published) < 2 * len(VALUES) or len(received) < len(VALUES):
            assert sensor.loop() == paho.MQTT_ERR_SUCCESS
        for is_error in published:
            record("PUBLISH", is_error)

        def publish():
            message = sensor.publish("sensors/idle", b"x", 1)
            while not message.is_published():
                assert sensor.loop() == paho.MQTT_ERR_SUCCESS

        return "PUBLISH", publish

    Path("acl").write_text("topic readwrite sensors/#\n")
    keys = f"certfile {CERTIFICATE}\nkeyfile {KEY}\n" if tls else ""
    access = "allow_anonymous true\nacl_file acl\nuser root\n"
    Path("conf").write_text(f"listener {port} {ADDRESS}\n{keys}{access}")
    with server(port, "mosquitto", "-c", "conf"):
        exercise(port, client)


def nats(port, tls):
    import nats

    async def respond(message):
        record("PUB", False)
        await message.respond(message.data)

    async def work(number):
        connection = await nats.connect(f"nats://{HOST}:{port}", tls=tls, allow_reconnect=False)
        await connection.subscribe(f"orders.{number}", "workers", respond)
        for value in VALUES:
            # A busy agent shortens long writes, and would miss a message after the long one.
            calls = [connection.request("nobody", b"", 60), connection.request(f"orders.{number}", value, 60)]
            for result in await asyncio.gather(*calls, return_exceptions=True):
                record("PUB", isinstance(result, Exception))
        return connection

    def client(number):
        run = asyncio.new_event_loop().run_until_complete
        connection = run(work(number))
        return "PUB", lambda: run(connection.request(f"orders.{number}", b"x", 10))

    keys = ["--tls", "--tlscert", CERTIFICATE, "--tlskey", KEY] if tls else []
    with server(port, "nats-server", "-p", port, "-a", ADDRESS, *keys):
        exercise(port, client)


def fastcgi(port, _):
    here, front = os.getcwd(), port + 10
    Path("index.php").write_text("""<?php
        if ($_SERVER['REQUEST_URI'] == '/status=404') http_response_code(404);
        echo file_get_contents('php://input');
    """)
    Path("php.conf").write_text(
        f"error_log = /dev/null\n[shop]\nuser = root\nlisten = {ADDRESS}:{port}\n"
        f"pm = static\npm.max_children = {CLIENTS}"
    )
    temporary = (f"{name}_temp_path tmp;" for name in ["client_body", "proxy", "fastcgi", "scgi", "uwsgi"])
    Path("nginx.conf").write_text(f"""
        daemon off; user root; pid nginx.pid; events {{}}
        http {{ access_log off; {" ".join(temporary)} server {{ listen {ADDRESS}:{front}; location / {{
            include {ROOT}/etc/nginx/fastcgi_params; fastcgi_param SCRIPT_FILENAME {here}/index.php;
            fastcgi_pass {HOST}:{port};
        }} }} }}
    """)
    with server(port, find("/usr/sbin/php-fpm?.*"), "-n", "-F", "-R", "-y", "php.conf"):
        with server(front, "nginx", "-p", here, "-c", "nginx.conf", "-e", "stderr"):
            exercise(port, lambda _: web_client(http.client.HTTPConnection(HOST, front)))


def thrift(port, tls):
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
        stream, connection = TSocket.TSocket(), socket.create_connection((HOST, port))
        stream.setHandle(tls.wrap_socket(connection, server_hostname=HOST) if tls else connection)
        transport = TTransport.TBufferedTransport(stream)
        shop = Shop.Client(TBinaryProtocol(transport))
        for value in VALUES:
            call("log", shop.log, value)
            call("echo", shop.echo, value)
            call("echo", shop.echo, b"")
        return "echo", lambda: shop.echo(LARGE[:5000])

    with own_server(thrift_server, port, tls):
        exercise(port, client)


def thrift_server(port, tls):
    sys.path.append(".")
    from shop import Shop, ttypes
    from thrift.protocol.TBinaryProtocol import TBinaryProtocolFactory
    from thrift.server.TServer import TThreadedServer
    from thrift.transport import TSocket, TSSLSocket, TTransport

    class Handler:
        def echo(self, data):
            if not data:
                raise ttypes.Missing("it is empty")
            return data

        def log(self, line):
            pass

    listener = TSocket.TServerSocket(ADDRESS, port)
    if tls:
        keys = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        keys.load_cert_chain(BOTH)
        listener = TSSLSocket.TSSLServerSocket(ADDRESS, port, ssl_context=keys)
    factories = TTransport.TBufferedTransportFactory(), TBinaryProtocolFactory()
    TThreadedServer(Shop.Processor(Handler()), listener, *factories).serve()


def dubbo(port, _):
    program = ["node", Path(__file__).with_name("dubbo.js")]

    def client(_):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        consumer = subprocess.Popen([*program, "consumer", str(port)], **pipes)
        results = (line.split()[1:] for line in consumer.stdout if line.startswith("call "))
        for method, is_error in iter(results.__next__, ["done"]):
            record(method, is_error == "1")

        def add():
            consumer.stdin.write("\n")
            assert next(results) == ["add", "0"]

        return "add", add

    with server(port, *program, "provider", port):
        exercise(port, client)


def kafka(*_):
    def client(number):
        from confluent_kafka import Consumer, Producer, TopicPartition

        settings, errors = {"bootstrap.servers": f"{HOST}:{port}"}, []
        producer = Producer(settings | {"batch.num.messages": 1, "retries": 0})
        count = lambda error, _: record("Produce", error is not None)
        for value in VALUES:
            producer.produce("orders", value, partition=number, on_delivery=count)
        producer.flush()
        consumer = Consumer(settings | {"group.id": "billing", "enable.auto.commit": False})
        consumer.assign([TopicPartition("orders", number, 0)])
        assert len(consumer.consume(len(VALUES))) == len(VALUES)
        consumer.close()

        def produce():
            producer.produce("orders", b"x", partition=number, on_delivery=lambda it, _: errors.append(it))
            producer.flush()
            assert errors.pop() is None

        return "Produce", produce

    with server(None, sys.executable, "-B", __file__, "kafka_broker", 0) as port:
        exercise(port, client)


def kafka_broker(*_):
    from confluent_kafka import Producer

    # The mock broker is a thread of this client, and chooses its own port.
    cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = cluster.list_topics("orders").brokers.values()
    print(broker.port, flush=True)
    signal.pause()


def mongodb(port, tls):
    import pymongo

    def client(number):
        options = {"tls": True, "tlsCAFile": CERTIFICATE} if tls else {}
        options |= {"serverSelectionTimeoutMS": 120_000, "retryReads": False}
        items = pymongo.MongoClient(HOST, port, **options).shop.items
        for at, value in enumerate(VALUES):
            key = f"{number}-{at}"
            # The second one is a duplicate.
            for _ in range(2):
                call("insert", items.insert_one, {"_id": key, "name": value.decode()})
            call("find", items.find_one, {"_id": key if at % 5 else {"$bad": 1}})
        return "find", lambda: items.find_one({"_id": f"{number}-1"})

    options = ["--port", port, "--dbpath", ".", "--nounixsocket"]
    if tls:
        options += ["--tlsMode=requireTLS", f"--tlsCertificateKeyFile={BOTH}", f"--tlsCAFile={CERTIFICATE}"]
        options += ["--tlsAllowConnectionsWithoutCertificates"]
    with server(port, "mongod", *options, LD_LIBRARY_PATH=""):
        exercise(port, client)


def amqp(port, tls):
    import pika

    def client(number):
        options = {"stack_timeout": 60, "ssl_options": tls and pika.SSLOptions(tls, HOST)}
        connection = pika.BlockingConnection(pika.ConnectionParameters(HOST, port, **options))
        channel, queue = connection.channel(), f"jobs-{number}"
        call("queue.declare", channel.queue_declare, queue)
        for at, value in enumerate(VALUES):
            if at == 10:
                call("confirm.select", channel.confirm_delivery)
            call("basic.publish", channel.basic_publish, "", queue, value)
            call("basic.get", channel.basic_get, queue, auto_ack=True)
            if at % 5 == 0:
                call("queue.declare", connection.channel().queue_declare, "missing", passive=True)
        return "queue.declare", lambda: channel.queue_declare(queue)

    listener = f"listeners.{'ssl' if tls else 'tcp'}.default = {ADDRESS}:{port}\n"
    keys = f"listeners.tcp = none\nssl_options.certfile = {CERTIFICATE}\nssl_options.keyfile = {KEY}\n"
    Path("rabbitmq.conf").write_text(listener + keys * bool(tls))
    mapper = port + 10
    # Debian's script for starting Erlang works only where it is installed.
    here, programs = os.getcwd(), Path(find("/usr/lib/erlang/erts-*/bin"))
    Path("erl").write_text(
        f'#!/bin/sh\nROOTDIR={programs.parents[1]} BINDIR={programs} EMU=beam exec {programs}/erlexec "$@"'
    )
    Path("erl").chmod(0o755)
    settings = {
        "CONFIG_FILE": f"{here}/rabbitmq.conf",
        "DIST_PORT": str(port + 20),
        "NODENAME": "field@localhost",
        "MNESIA_BASE": here,
        "LOG_BASE": here,
        "ENABLED_PLUGINS_FILE": f"{here}/plugins",
        "SERVER_ADDITIONAL_ERL_ARGS": "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false "
        "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    variables = {f"RABBITMQ_{name}": value for name, value in settings.items()}
    variables |= {"HOME": here, "PATH": f"{here}:{os.environ['PATH']}", "ERL_EPMD_PORT": str(mapper)}
    with server(mapper, programs / "epmd", "-address", ADDRESS, "-port", mapper):
        with server(port, find("/usr/lib/rabbitmq/lib/*/sbin/rabbitmq-server"), **variables):
            exercise(port, client)


def zookeeper(port, _):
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
        return "getData", lambda: session.get(f"/item-{number}-1")

    def is_ready():
        with contextlib.suppress(OSError), socket.create_connection((HOST, port)) as connection:
            connection.sendall(b"srvr")
            return b"Mode:" in connection.makefile("rb").read()

    names = "zookeeper zookeeper-jute metrics-core snappy-java slf4j-api slf4j-simple commons-io".split()
    jars = ":".join(f"{root}/usr/share/java/{name}.jar" for root in [ROOT, ""] for name in names)
    settings = [f"clientPortAddress={ADDRESS}", f"clientPort={port}", "dataDir=db"]
    settings += ["admin.enableServer=false"]
    Path("conf").write_text("\n".join(settings))
    main = "org.apache.zookeeper.server.ZooKeeperServerMain"
    with server(port, "java", "-XX:TieredStopAtLevel=1", "-cp", jars, main, "./conf"):
        # Until it has loaded its data, the server closes connections, which the clients would not count.
        while not is_ready():
            time.sleep(0.2)
        exercise(port, client)


if __name__ == "__main__":
    # Stops the servers after a timeout, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    name, port, *is_encrypted = sys.argv[1:]
    globals()[name](int(port), ssl.create_default_context(cafile=CERTIFICATE) if is_encrypted else None)
