"""Writes the seed inputs of a fuzz target: seed.py TARGET DIRECTORY.

Seeds are derived from the test data of the crates, so that they keep up with it. Inputs that once made a
target fail are in regressions/TARGET/.
"""

import gzip
import struct
import sys
from pathlib import Path

CRATES = Path(__file__).resolve().parent.parent / "crates"
# The senders whose recorded requests are the seeds of each receiver.
SENDERS = {
    "influx": ["influx"],
    "loki": ["loki"],
    "otlp": ["otel"],
    "remote_write": ["prometheus", "vmagent"],
    "sentry": ["sentry"],
    "skywalking": ["skywalking"],
}
# Records of a host's logs.
HOST_LOGS = {
    "journal": [
        b'{"__CURSOR":"s=1","__REALTIME_TIMESTAMP":"5","PRIORITY":"4","_PID":"7","_UID":"0",'
        b'"_SYSTEMD_UNIT":"a@1.service","CONTAINER_NAME":"db","MESSAGE":["a",[104,105]]}',
    ],
    "log_lines": [
        b"ERROR failed\r\n at main\nlevel=info [warn]\n",
        b"2026-10-02T14:03:07.5Z stdout P a\n2026-10-02T14:03:08+02:00 stdout F b\n",
        b'{"log":"a\\n","stream":"stderr","time":"2026-10-02T14:03:07.5Z"}\n',
    ],
    "redaction": [
        b'body\nGET https://joe:pw@shop/reset/x7k2?code=1 {"Cookie":["a"],"to":"a@b.io"} <pw>x</pw> Bearer x',
        b"mysql\nSELECT a FROM t WHERE b = 'x' AND c = 4111111111111111; run --token x \x1b[1mpass=x",
    ],
    "syslog": [
        b'<11>1 2026-10-02T16:03:07.5+02:00 web-1 shop 77 ID [order@1 id="a"] failed\n',
        b"35 <30>Oct  2 14:03:07 gw dhcpd[7]: up<30>Oct  2 2026 14:03:07 gw a: b\n",
    ],
}


def connections(capture):
    """Converts each connection in a capture (Ethernet, IPv4) to the format described in src/lib.rs."""
    data, offset, inputs, servers = capture.read_bytes(), 24, {}, {}
    while offset < len(data):
        (length,) = struct.unpack_from("<I", data, offset + 8)
        ip = data[offset + 16 + 14 : offset + 16 + length]
        offset += 16 + length
        is_udp, transport = ip[9] == 17, ip[(ip[0] & 15) * 4 :]
        source, destination = struct.unpack_from(">HH", transport)
        payload = transport[8 if is_udp else (transport[12] >> 4) * 4 :]
        ports = frozenset([source, destination])
        # The first packet goes to the server.
        server = servers.setdefault(ports, destination)
        if payload:
            # Long payloads slow the fuzzer down, so they become truncated segments.
            flags = (source == server) | (4 if len(payload) > 4096 else 0)
            inputs.setdefault(ports, bytearray([is_udp])).extend(b"@@" + bytes([flags]) + payload[:4096])
    return inputs.values()


def queries():
    for golden in sorted(CRATES.glob("query/golden/*.sql")):
        yield from (line[4:] for line in golden.read_bytes().splitlines() if line.startswith(b"--> "))


def manual_queries(language):
    for block in (CRATES / f"../docs/{language}.md").read_text().split(f"```{language}\n")[1:]:
        yield from (line.encode() for line in block.split("```")[0].splitlines())


def logql_queries():
    yield from manual_queries("logql")
    for case in (CRATES / "logql/testdata/pipelines.txt").read_bytes().split(b"\n\n")[1:]:
        pipeline, line = case.splitlines()[:2]
        yield b"{} " + pipeline + b"\0" + line[2:]


def promql_queries():
    for line in (CRATES / "promql/testdata/language.test").read_bytes().splitlines():
        if line.startswith(b"eval instant"):
            yield line.split(maxsplit=4)[4]


def batches():
    """Two rows of the request log; see crates/wire/src/columns.rs."""

    def field(number, content):
        return bytes([number << 3 | 2, len(content)]) + content

    def column(number, encoding, cells, elements=b""):
        return field(3, bytes([1 << 3, number, 2 << 3, encoding]) + field(3, cells) + field(4, elements))

    lists = field(1, b"") + field(1, b"GET") + field(2, bytes([10, 0, 0, 1]))
    port, method = column(2, 1, b"\x50\x50"), column(12, 9, b"\x01\x00")
    attributes = column(51, 14, b"\x01\x00", b"\x01\x01")
    yield bytes([2, 2, 2]) + lists + port + method + attributes


def capture_files():
    """The start of each capture, its first packet as pcapng, and each tunneled packet."""

    def block(kind, body):
        body += bytes(-len(body) % 4)
        return struct.pack("<II", kind, len(body) + 12) + body + struct.pack("<I", len(body) + 12)

    section = block(0x0A0D0D0A, struct.pack("<IHHq", 0x1A2B3C4D, 1, 0, -1))
    interface = block(1, struct.pack("<HHIHHI", 1, 0, 0, 9, 1, 9))
    for capture in sorted(CRATES.glob("protocols/testdata/*.pcap")):
        data = capture.read_bytes()
        (length,) = struct.unpack_from("<I", data, 32)
        yield data[:1000]
        yield section + interface + block(6, bytes(4) + data[24 : 40 + length])
    data, offset = (CRATES.parent / "agent/testdata/tunnels.pcap").read_bytes(), 24
    while offset < len(data):
        end = offset + 16 + struct.unpack_from("<I", data, offset + 8)[0]
        yield data[:24] + data[offset:end]
        offset = end


def rocketmq():
    """A request with a JSON header and a response with a binary one. There is no capture of RocketMQ."""

    def frame(encoding, header):
        return struct.pack(">II", len(header) + 4, encoding << 24 | len(header)) + header

    request = b'{"code":310,"extFields":{"b":"t","i":"b3\\u0001aa-bb"},"flag":0,"opaque":1}'
    response = struct.pack(">HBHIIII", 0, 0, 0, 1, 1, 0, 0)
    yield b"\0@@\0" + frame(0, request) + b"@@\1" + frame(1, response)


def plugin_outputs():
    """Every kind of field from an enricher, and in each kind of message of a protocol."""

    def record(tag, a=b"", b=b""):
        return struct.pack("<BHH", tag, len(a), len(b)) + a + b

    fields = b"".join(record(tag, b"a.b", b"c/12345") for tag in (32, 33, 34, 35, 36, 39))
    fields += record(37, b"n", bytes(8)) + record(38, b"b3", b"aa-bb") + record(40, b"\2", bytes(4))
    fields += record(41, b"Name", b"no 'x'") + record(42) + record(43, bytes(4))
    yield b"\x08" + fields
    for options in b"\x09", b"\x03":
        messages = (record(16, bytes(8)), record(17, bytes(8)), record(18))
        yield options + fields.join(messages) + fields + record(4, bytes(4))
    yield b"\x05" + record(3, b"\4\0\0\0")


def python_memory():
    """A code object of Python 3.12 at address 256, with its type and its names."""
    memory = bytearray(b"xdebugpycode".ljust(1024, b"\0"))
    for address, word in {88: 8, 264: 64, 368: 512, 376: 512, 384: 512, 528: 7, 544: 0b1100100}.items():
        struct.pack_into("<Q", memory, address, word)
    memory[552:559] = b"shop.py"
    yield bytes(memory)


def unwinding_rules():
    """The CIE and FDE of a function at 0x1000 that sets up a frame pointer. The FDE is at 0x2000."""
    common = bytes.fromhex("14000000 00000000 01 7a5200 01 78 10 01 1b 0c0708 9001 0000")
    entry = struct.pack("<IIiI", 24, 28, 0x1000 - 0x2008, 0x100)
    entry += bytes.fromhex("00 41 0e10 8602 43 0d06 000000")
    yield bytes([len(common)]) + common + entry


def requests(sender):
    """Removes gzip, whose checksum would fail almost every mutation."""
    for recording in sorted(CRATES.glob(f"intake-formats/testdata/requests/{sender}*")):
        path, content_type, encoding, body = recording.read_bytes().split(b"\n", 3)
        if encoding == b"gzip":
            encoding, body = b"", gzip.decompress(body)
        yield b"\n".join([path, content_type, encoding, body])


def seeds(target):
    if target in SENDERS:
        return [seed for sender in SENDERS[target] for seed in requests(sender)]
    if target in HOST_LOGS:
        return HOST_LOGS[target]
    if target == "capture":
        return capture_files()
    if target == "eh_frame":
        return unwinding_rules()
    if target == "hsperfdata":
        return [(CRATES.parent / "agent/testdata/hsperfdata").read_bytes()]
    if target == "sql":
        return queries()
    if target == "alert_rules":
        return [(CRATES / "alerts/src/builtin.yaml").read_bytes().replace(b"name: builtin", b"name: a")]
    if target == "logql":
        return logql_queries()
    if target == "traceql":
        return manual_queries("traceql")
    if target == "promql":
        return promql_queries()
    if target == "batch":
        return batches()
    if target == "plugin":
        return plugin_outputs()
    if target == "python":
        return python_memory()
    if target == "rocketmq":
        return rocketmq()
    captures = sorted(CRATES.glob(f"protocols/testdata/**/{target}*.pcap"))
    return [seed for capture in captures for seed in connections(capture)]


def main(target, directory):
    inputs = list(seeds(target))
    if not inputs:
        sys.exit(f"no seeds for {target}: add a capture to crates/protocols/testdata")
    Path(directory).mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(inputs):
        Path(directory, f"seed-{number}").write_bytes(seed)


if __name__ == "__main__":
    main(*sys.argv[1:])
