"""Minimal servers for protocols whose real servers are too heavy to run or are not packaged.

Real clients talk to them, so the requests are authentic and the responses are ones that a client accepts.
"""

import contextlib
import io
import socketserver
import struct
import threading


@contextlib.contextmanager
def serve(port, respond):
    """Calls `respond(read, write)` for each connection."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            with contextlib.suppress(struct.error, ConnectionError):
                respond(self.rfile.read, self.wfile.write)

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True

    with Server(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield
        server.shutdown()


def cql(read, write):
    from cassandra.segment import SegmentCodec

    string = lambda text: struct.pack(">H", len(text)) + text
    segments, buffered = None, bytearray()

    def read_message(count):
        while segments and len(buffered) < count:
            length = struct.unpack("<IH", read(6))[0] & 0x1FFFF
            buffered.extend(read(length + 4)[:length])
        if not segments:
            return read(count)
        taken = bytes(buffered[:count])
        del buffered[:count]
        return taken

    while True:
        version, _, stream, opcode, length = struct.unpack(">BBhBI", read_message(9))
        body = read_message(length)
        if opcode == 5:
            options = string(b"CQL_VERSION") + b"\0\1" + string(b"3.4.5") + string(b"COMPRESSION") + b"\0\0"
            kind, reply = 6, b"\0\2" + options
        elif opcode == 1:
            kind, reply = 2, b""
        elif opcode == 9:
            ids = string(b"0123456789abcdef") + (string(b"m") if version == 5 else b"")
            kind, reply = 8, b"\0\0\0\4" + ids + struct.pack(">5I", 0, 0, 0, 4, 0)
        elif b"missing" in body:
            kind, reply = 0, b"\0\0\x22\0" + string(b"unconfigured table missing")
        else:
            kind, reply = 8, b"\0\0\0\3" + string(b"shop") if b"USE" in body else b"\0\0\0\1"
        message = struct.pack(">BBhBI", version | 0x80, 0, stream, kind, len(reply)) + reply
        if segments:
            segments.encode(encoded := io.BytesIO(), message)
            message = encoded.getvalue()
        write(message)
        if (version, opcode) == (5, 1):
            segments = SegmentCodec()


def tds(read, write):
    name = lambda text: bytes([len(text)]) + text.encode("utf-16le")
    token = lambda kind, content: struct.pack("<BH", kind, len(content)) + content
    done = lambda kind, status: struct.pack("<BHHQ", kind, status, 0, 0)
    while True:
        body, status = b"", 0
        while not status & 1:
            kind, status, length, _ = struct.unpack(">BBHI", read(8))
            body += read(length - 8)
        if kind == 18:
            # The version, and that encryption is not supported.
            reply = b"\0\0\x0b\0\6\1\0\x11\0\1\xff" + b"\x10\0\0\0\0\0\2"
        elif kind == 16:
            reply = token(0xE3, b"\1" + name("shop") + name("")) + token(0xE3, b"\7\5\x09\4\xd0\0\x34\0")
            reply += token(0xAD, b"\1\x74\0\0\4" + name("scripted") + b"\x10\0\0\0") + done(0xFD, 0)
        elif "missing".encode("utf-16le") in body:
            text = "Invalid object name 'missing'."
            error = struct.pack("<IBBH", 208, 1, 16, len(text)) + text.encode("utf-16le")
            reply = token(0xAA, error + name("db") + name("") + b"\1\0\0\0") + done(0xFD, 2)
        else:
            reply = b"\x79\0\0\0\0" + done(0xFE, 0) if kind == 3 else done(0xFD, 0)
        write(struct.pack(">BBHHBB", 4, 1, len(reply) + 8, 51, 1, 0) + reply)


def dubbo(read, write):
    while True:
        _, request_id, length = struct.unpack(">IQI", read(16))
        is_missing = b"missing" in read(length)
        status, reply = (60, b"\x11Not found service") if is_missing else (20, b"\x91\x06secret")
        write(struct.pack(">HBBQI", 0xDABB, 2, status, request_id, len(reply)) + reply)


def pulsar(read, write):
    def varint(value):
        return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)

    def encode(fields):
        integer = lambda number, value: varint(number << 3) + varint(value)
        string = lambda number, value: varint(number << 3 | 2) + varint(len(value)) + value
        field = lambda number, value: (integer if isinstance(value, int) else string)(number, value)
        return b"".join(map(field, fields, fields.values()))

    def decode(message):
        stream, fields = io.BytesIO(message), {}
        number = lambda: (byte := stream.read(1)[0]) & 127 | (number() << 7 if byte & 128 else 0)
        while stream.tell() < len(message):
            tag = number()
            fields[tag >> 3] = stream.read(number()) if tag & 7 else number()
        return fields

    while True:
        size, length = struct.unpack(">II", read(8))
        base = decode(read(size - 4)[:length])
        kind, command = base[1], decode(base[base[1]])
        if kind == 5 and b"forbidden" in command[1]:
            kind, reply = 14, {1: command[3], 2: 4, 3: b"Client is not authorized"}
        else:
            kind, reply = {
                2: lambda: (3, {1: b"scripted", 2: 19}),
                5: lambda: (17, {1: command[3], 2: b"producer"}),
                6: lambda: (7, {1: command[1], 2: command[2], 3: encode({1: 1, 2: command[2]})}),
                15: lambda: (13, {1: command[2]}),
                18: lambda: (19, {}),
                21: lambda: (22, {1: 0, 2: command[2], 3: 0}),
                23: lambda: (24, {1: b"pulsar://localhost:6650", 3: 1, 4: command[2], 5: 1, 8: 1}),
            }[kind]()
        reply = encode({1: kind, kind: encode(reply)})
        write(struct.pack(">II", len(reply) + 4, len(reply)) + reply)
