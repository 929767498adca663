//! One small real program for each way of using sockets.

use std::process::Command;

use metaflow_agent::ebpf::loader::{HookMode, Settings};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint};
use metaflow_testkit::free_port;

use super::PAIR;
use super::go::large_ring_settings;
use super::watch::{TestProcess, Watch, hook_modes};

const BOTH: [ObservationPoint; 2] = [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess];

fn complete(calls: &[ProcessRequest], point: ObservationPoint) -> Vec<&ProcessRequest> {
    calls.iter().filter(|call| call.point == point && call.record.l7_type == L7Type::Session).collect()
}

/// A DNS server on an unconnected socket, queried from several sockets.
const DATAGRAMS: &str = r#"
import socket, sys, threading
server = socket.socket(socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 0))
port = server.getsockname()[1]
def serve():
    while True:
        query, who = server.recvfrom(2000)
        server.sendto(query[:2] + b"\x81\x83" + query[4:], who)
threading.Thread(target=serve, daemon=True).start()
to = sys.argv[2]
for number in range(20):
    client = socket.socket(socket.AF_INET6 if ':' in to else socket.AF_INET, socket.SOCK_DGRAM)
    query = number.to_bytes(2, "big") + b"\x01\x00\x00\x01" + bytes(6) + b"\x01a\x04test\x00\x00\x01\x00\x01"
    client.sendto(query, (to, port))
    client.recvfrom(2000)
print(port)
"#;

fn check_datagrams(bound: &str, to: &str) {
    let mut watch = Watch::start(Settings::default());
    let port: u16 = watch.python(DATAGRAMS, &[bound, to]).trim().parse().unwrap();
    let seen = |watch: &Watch| BOTH.map(|point| complete(&watch.calls_to(port), point).len());
    watch.until(|watch| seen(watch) == [20, 20]);
    for call in watch.calls_to(port) {
        assert_eq!(
            (call.info.endpoints.server_ip.to_string(), call.record.protocol),
            (to.into(), L7Protocol::Dns)
        );
        assert_eq!(call.info.endpoints.client_ip.to_string(), to);
    }
}

#[test]
fn datagram_server_sees_its_clients_as_root() {
    check_datagrams("127.0.0.1", "127.0.0.1");
}

#[test]
fn wildcard_datagram_server_is_reported_at_the_queried_address_as_root() {
    check_datagrams("0.0.0.0", "127.0.0.1");
    check_datagrams("::", "::1");
}

/// A server on an IPv6 socket that also accepts IPv4 connections.
const MAPPED: &str = r#"
import socket, threading
server = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
def serve():
    peer, _ = server.accept()
    for _ in range(10):
        peer.recv(1000)
        peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
thread = threading.Thread(target=serve)
thread.start()
client = socket.create_connection(("127.0.0.1", server.getsockname()[1]))
for number in range(10):
    client.sendall(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    client.recv(1000)
thread.join()
print(server.getsockname()[1])
"#;

#[test]
fn ipv4_connections_on_ipv6_socket_are_reported_as_ipv4_as_root() {
    let mut watch = Watch::start(Settings::default());
    let port: u16 = watch.python(MAPPED, &[]).trim().parse().unwrap();
    let calls = watch.calls_until(port, 20);
    for point in BOTH {
        assert_eq!(complete(&calls, point).len(), 10, "{point:?}");
    }
    for call in &calls {
        assert!(
            call.info.endpoints.server_ip.is_ipv4() && call.info.endpoints.client_ip.is_ipv4(),
            "{call:?}"
        );
        assert_eq!(call.client_pid, call.server_pid);
    }
}

/// One connection with requests before and after the agent starts.
const PREEXISTING: &str = r#"
import socket, sys, threading
server = socket.create_server(("127.0.0.1", 0))
def serve():
    peer, _ = server.accept()
    while peer.recv(1000):
        peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
threading.Thread(target=serve, daemon=True).start()
client = socket.create_connection(("127.0.0.1", server.getsockname()[1]))
def send_requests(number):
    client.sendall(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    client.recv(1000)
send_requests(99)
print(server.getsockname()[1], flush=True)
sys.stdin.readline()
for number in range(10):
    send_requests(number)
print("done", flush=True)
sys.stdin.readline()
"#;

#[test]
fn preexisting_connections_are_captured_as_root() {
    let mut program = TestProcess::start(Command::new("/usr/bin/python3").arg("-c").arg(PREEXISTING));
    let port: u16 = program.line().parse().unwrap();
    let mut watch = Watch::start(Settings::default());
    program.send_line("go on");
    let calls = watch.calls_until(port, 20);
    for point in BOTH {
        let mut paths: Vec<_> =
            complete(&calls, point).iter().map(|call| call.record.texts.request_resource()).collect();
        paths.sort_unstable();
        assert_eq!(paths, ["/0", "/1", "/2", "/3", "/4", "/5", "/6", "/7", "/8", "/9"], "{point:?}");
    }
}

/// One process accepts a connection and passes it to another, which uses a duplicate of the descriptor.
const PASSED: &str = r#"
import os, socket
server = socket.create_server(("127.0.0.1", 0))
ours, theirs = socket.socketpair()
child = os.fork()
if child == 0:
    _, [descriptor], _, _ = socket.recv_fds(theirs, 10, 1)
    copy = os.dup(descriptor)
    os.close(descriptor)
    while os.read(copy, 1000):
        os.write(copy, b"HTTP/1.1 204 No Content\r\n\r\n")
    os._exit(0)
client = socket.create_connection(server.getsockname())
peer, _ = server.accept()
socket.send_fds(ours, [b"x"], [peer.fileno()])
peer.close()
for number in range(10):
    client.sendall(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    client.recv(1000)
client.close()
os.waitpid(child, 0)
print(server.getsockname()[1], child)
"#;

#[test]
fn passed_connection_is_attributed_to_its_user_as_root() {
    let mut watch = Watch::start(Settings::default());
    let output = watch.python(PASSED, &[]);
    let numbers: Vec<u32> = output.split_whitespace().map(|number| number.parse().unwrap()).collect();
    let calls = watch.calls_until(numbers[0] as u16, 20);
    for call in &calls {
        assert_eq!(call.server_pid, numbers[1]);
        assert_ne!(call.client_pid, numbers[1]);
    }
    assert_eq!(BOTH.map(|point| complete(&calls, point).len()), [10, 10]);
}

/// Headers are sent with `send`, and bodies with `sendfile`.
const SENDFILE: &str = r#"
import os, socket, tempfile, threading
server = socket.create_server(("127.0.0.1", 0))
file = tempfile.TemporaryFile()
file.write(b"x" * 50000)
file.flush()
def serve():
    peer, _ = server.accept()
    while peer.recv(1000):
        peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n")
        sent = 0
        while sent < 50000:
            sent += os.sendfile(peer.fileno(), file.fileno(), sent, 50000 - sent)
threading.Thread(target=serve, daemon=True).start()
client = socket.create_connection(server.getsockname())
for number in range(10):
    client.sendall(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    left = 50000 + len(b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n")
    while left:
        left -= len(client.recv(left))
print(server.getsockname()[1])
"#;

#[test]
fn sendfile_bytes_are_counted_as_root() {
    let mut watch = Watch::start(Settings::default());
    let port: u16 = watch.python(SENDFILE, &[]).trim().parse().unwrap();
    let calls = watch.calls_until(port, 20);
    for point in BOTH {
        let whole = complete(&calls, point);
        assert_eq!(whole.len(), 10, "{point:?}");
        assert!(whole.iter().all(|call| call.record.response_length > 50_000), "{point:?}");
    }
}

/// Several messages per call with `sendmmsg` and `recvmmsg`, through ctypes because Python lacks them.
const MULTI_MESSAGE: &str = r#"
import ctypes, socket, threading
libc = ctypes.CDLL(None, use_errno=True)
class iovec(ctypes.Structure):
    _fields_ = [("base", ctypes.c_void_p), ("length", ctypes.c_size_t)]
class msghdr(ctypes.Structure):
    _fields_ = [("name", ctypes.c_void_p), ("name_length", ctypes.c_uint), ("vectors", ctypes.POINTER(iovec)),
        ("count", ctypes.c_size_t), ("control", ctypes.c_void_p), ("control_length", ctypes.c_size_t),
        ("flags", ctypes.c_int)]
class mmsghdr(ctypes.Structure):
    _fields_ = [("header", msghdr), ("length", ctypes.c_uint)]
def messages(buffers):
    vectors = [iovec(ctypes.cast(buffer, ctypes.c_void_p), size) for buffer, size in buffers]
    array = (mmsghdr * len(buffers))()
    for entry, vector in zip(array, vectors):
        entry.header.vectors = ctypes.pointer(vector)
        entry.header.count = 1
    return array, vectors
def send(to, texts):
    buffers = [(ctypes.create_string_buffer(text, len(text)), len(text)) for text in texts]
    array, kept = messages(buffers)
    assert libc.sendmmsg(to.fileno(), array, len(texts), 0) == len(texts)
def receive(of, count):
    got = 0
    while got < count:
        buffers = [(ctypes.create_string_buffer(2000), 2000) for _ in range(count)]
        array, kept = messages(buffers)
        result = libc.recvmmsg(of.fileno(), array, count, 0x10000, None)
        assert result > 0, ctypes.get_errno()
        got += result
server, client = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2)]
server.bind(("127.0.0.1", 0))
client.bind(("127.0.0.1", 0))
client.connect(server.getsockname())
server.connect(client.getsockname())
rest = b"\x00\x00\x01" + bytes(6) + b"\x01a\x04test\x00\x00\x01\x00\x01"
for round in range(5):
    ids = [(round * 31 + number).to_bytes(2, "big") for number in range(31)]
    for sender, receiver, flags in ((client, server, b"\x01"), (server, client, b"\x81")):
        texts = [id + flags + rest for id in ids]
        # An empty one counts among the messages of its call.
        texts.insert(round * 7, b"")
        send(sender, texts)
        receive(receiver, 32)
print(server.getsockname()[1])
"#;

#[test]
fn each_message_of_a_call_is_seen_as_root() {
    for first_hook_mode in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode, ..Settings::default() });
        let port: u16 = watch.python(MULTI_MESSAGE, &[]).trim().parse().unwrap();
        let seen = |watch: &Watch| BOTH.map(|point| complete(&watch.calls_to(port), point).len());
        watch.until(|watch| seen(watch) == [155, 155]);
    }
}

/// Requests are sent through io_uring, but the server uses ordinary system calls.
const URING: &str = r#"
import ctypes, mmap, socket, struct, threading
libc = ctypes.CDLL(None, use_errno=True)
parameters = ctypes.create_string_buffer(120)
ring = libc.syscall(425, 8, parameters)
assert ring >= 0, ctypes.get_errno()
entries, _, flags = struct.unpack_from("III", parameters)
head, tail, mask, ring_entries, sq_flags, dropped, array = struct.unpack_from("7I", parameters, 40)
submissions = mmap.mmap(ring, array + entries * 4, offset=0)
queue = mmap.mmap(ring, entries * 64, offset=0x10000000)
def send(to, text):
    buffer = ctypes.create_string_buffer(text, len(text))
    at = struct.unpack_from("I", submissions, tail)[0]
    index = at & struct.unpack_from("I", submissions, mask)[0]
    address = ctypes.addressof(buffer)
    entry = struct.pack("BBHiQQI", 26, 0, 0, to.fileno(), 0, address, len(text)) + bytes(36)
    queue[index * 64:index * 64 + 64] = entry
    struct.pack_into("I", submissions, array + index * 4, index)
    struct.pack_into("I", submissions, tail, at + 1)
    assert libc.syscall(426, ring, 1, 1, 1, None, 0) == 1, ctypes.get_errno()
server = socket.create_server(("127.0.0.1", 0))
def serve():
    peer, _ = server.accept()
    while peer.recv(1000):
        peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
threading.Thread(target=serve, daemon=True).start()
client = socket.create_connection(server.getsockname())
for number in range(5):
    send(client, b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    client.recv(1000)
print(server.getsockname()[1])
"#;

#[test]
fn io_uring_sends_are_captured_on_both_sides_as_root() {
    let mut watch = Watch::start(Settings::default());
    let port: u16 = watch.python(URING, &[]).trim().parse().unwrap();
    let seen = |watch: &Watch| BOTH.map(|point| complete(&watch.calls_to(port), point).len());
    let is_seen = watch.hook_mode() == HookMode::SocketLayer;
    watch.until(|watch| seen(watch) == [if is_seen { 5 } else { 0 }, 5]);
}

/// A long response in two parts, the second sent on demand, followed by a short one on the same connection.
const LONG: &str = r#"
import socket, sys, threading
server = socket.create_server(("127.0.0.1", 0))
PART = 64 << 10
def serve():
    peer, _ = server.accept()
    peer.recv(1000)
    peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (128 * PART) + b"x" * PART)
    print(server.getsockname()[1], flush=True)
    sys.stdin.readline()
    for _ in range(127):
        peer.sendall(b"x" * PART)
    peer.recv(1000)
    peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
threading.Thread(target=serve, daemon=True).start()
client = socket.create_connection(server.getsockname())
client.sendall(b"GET /long HTTP/1.1\r\nHost: lo\r\n\r\n")
left = 128 * PART + len(b"HTTP/1.1 200 OK\r\nContent-Length: 8388608\r\n\r\n")
while left:
    left -= len(client.recv(min(left, PART)))
client.sendall(b"GET /short HTTP/1.1\r\nHost: lo\r\n\r\n")
client.recv(1000)
print("done", flush=True)
sys.stdin.readline()
"#;

#[test]
fn the_rest_of_a_long_body_stays_in_the_kernel_as_root() {
    let mut watch = Watch::start(Settings::default());
    let mut program = watch.serve(LONG, &[]);
    let port: u16 = program.line().parse().unwrap();
    // Wait until the kernel knows, for both sides, how much of the body remains.
    watch.until(|watch| watch.skipping_sockets(port) == 2);
    let before = watch.copied(port);
    program.send_line("go on");
    let calls = watch.calls_until(port, 4);
    for point in BOTH {
        let paths: Vec<_> =
            complete(&calls, point).iter().map(|call| call.record.texts.request_resource()).collect();
        assert_eq!(paths, ["/long", "/short"], "{point:?}");
    }
    assert!(complete(&calls, ObservationPoint::ServerProcess)[0].record.response_length > 8 << 20);
    // The second part takes at least 127 calls to send, and as many to receive. Copying 2 KiB of each would
    // be half a megabyte.
    let copied = watch.copied(port) - before;
    assert!(copied < 20_000, "{copied} bytes");
}

#[test]
fn only_listed_ports_and_processes_cost_events_as_root() {
    let [listed, other] = [free_port(), free_port()];
    let mut watch = Watch::start(Settings { only_ports: vec![listed], ..Settings::default() });
    for port in [other, listed] {
        watch.python(
            &PAIR.replace("(sys.argv[1], 0)", &format!("(sys.argv[1], {port})")),
            &["127.0.0.1", "5"],
        );
    }
    watch.calls_until(listed, 10);
    assert_eq!((watch.events(other), watch.calls_to(other).len()), (0, 0));
    drop(watch);
    let programs =
        [(); 2].map(|()| TestProcess::start(Command::new("/usr/bin/python3").arg("-c").arg(PREEXISTING)));
    let [mut listed, mut other] = programs;
    let ports = [listed.line(), other.line()].map(|port| port.parse::<u16>().unwrap());
    let mut watch = Watch::start(Settings { only_listed: true, ..Settings::default() });
    watch.list_process(listed.id());
    for program in [&mut other, &mut listed] {
        program.send_line("go on");
        assert_eq!(program.line(), "done");
    }
    watch.calls_until(ports[0], 20);
    assert_eq!((watch.events(ports[1]), watch.calls_to(ports[1]).len()), (0, 0));
}

/// Floods datagrams of an unknown protocol between two sockets, in each of several processes.
const FLOOD: &str = r#"
import os, socket
for _ in range(3):
    if os.fork() == 0:
        break
one, other = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2)]
one.bind(("127.0.0.1", 0))
other.bind(("127.0.0.1", 0))
one.connect(other.getsockname())
other.connect(one.getsockname())
parent = os.getppid()
begun = False
while os.getppid() == parent:
    for _ in range(1000):
        one.send(bytes(512))
        other.recv(512)
        other.send(bytes(512))
        one.recv(512)
    if not begun:
        os.write(1, b"begun\n")
        begun = True
"#;

#[test]
fn datagram_flood_does_not_crowd_out_requests_as_root() {
    for first_hook_mode in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode, tls: false, ..Settings::default() });
        let mut flood = watch.serve(FLOOD, &[]);
        // One line from each process.
        (0..4).for_each(|_| assert_eq!(flood.line(), "begun"));
        let (mut dropped, mut polls) = (0, 0);
        watch.until(|watch| {
            let is_more = std::mem::replace(&mut dropped, watch.losses().dropped) != dropped;
            polls = if is_more { 0 } else { polls + 1 };
            watch.ignored_sockets() >= 8 && polls >= 50
        });
        let port: u16 = watch.python(PAIR, &["127.0.0.1", "20"]).trim().parse().unwrap();
        assert_eq!(watch.calls_until(port, 40).len(), 40, "{first_hook_mode:?}");
        drop(flood);
    }
}

/// Replaces a pair of UDP or Unix sockets on each command, and sends noise or a request through the new pair.
const REPLACED: &str = r#"
import os, socket, sys
# Freed addresses are reused on the same CPU.
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
def udp():
    pair = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2)]
    for end in pair:
        end.bind(("127.0.0.1", 0))
    for end, peer in (pair, pair[::-1]):
        end.connect(peer.getsockname())
    return pair
question = b"\x00\x00\x01" + bytes(6) + b"\x01a\x04test\x00\x00\x01\x00\x01"
make, request, response = {
    "udp": (udp, b"ID\x01" + question, b"ID\x81" + question),
    "unix": (socket.socketpair, b"GET / HTTP/1.1\r\nHost: lo\r\n\r\n", b"HTTP/1.1 204 No Content\r\n\r\n"),
}[sys.argv[1]]
pairs = []
for line in sys.stdin:
    for end in sum(map(list, pairs), []):
        end.close()
    pairs = [make() for _ in range(10)]
    turns = [(request, response)] if line.strip() == "request" else [(b"\xfe" * 300,) * 2] * 40
    for client, server in pairs:
        for one, other in turns:
            client.send(one)
            server.recv(1000)
            server.send(other)
            client.recv(1000)
    print("done", flush=True)
"#;

/// The close of a UDP or Unix socket is not reported, so its verdict outlives it.
#[test]
fn ignoring_a_socket_does_not_hide_the_next_one_at_its_address_as_root() {
    for (step, family) in hook_modes().flat_map(|step| [(step, "udp"), (step, "unix")]) {
        let mut watch = Watch::start(Settings { first_hook_mode: step, tls: false, ..large_ring_settings() });
        let mut program = watch.serve(REPLACED, &[family]);
        program.send_line("noise");
        program.line();
        watch.until(|watch| watch.ignored_sockets() >= 20);
        program.send_line("request");
        program.line();
        watch.until(|watch| complete(&watch.calls_of(program.id()), BOTH[0]).len() == 10);
        watch.until(|watch| complete(&watch.calls_of(program.id()), BOTH[1]).len() == 10);
    }
}

/// Opens connections one after another, driven by commands on stdin.
const SEQUENTIAL: &str = r#"
import socket, sys
listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
for line in sys.stdin:
    match line.strip():
        case "open":
            client = socket.create_connection(listener.getsockname())
            peer, _ = listener.accept()
        case "tls":
            client.sendall(b"\x16\x03\x01\x00\x05hello")
            peer.recv(1000)
        case "http":
            client.sendall(b"GET / HTTP/1.1\r\nHost: lo\r\n\r\n")
            peer.recv(1000)
            peer.sendall(b"HTTP/1.1 200 Fine\r\nContent-Length: 0\r\n\r\n")
            client.recv(1000)
        case "close":
            client.close()
            peer.close()
    print("done", flush=True)
"#;

/// On some kernels sockets are keyed by address, and a closed socket's address is reused for the next one. A
/// late verdict on the closed socket must not affect the new one.
#[test]
fn late_verdict_does_not_affect_a_socket_reusing_the_address_as_root() {
    for step in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode: step, tls: false, ..large_ring_settings() });
        let mut pair = watch.serve(SEQUENTIAL, &[]);
        let port = pair.line().parse().unwrap();
        let mut turn = |work: &str| {
            pair.send_line(work);
            pair.line();
        };
        for round in 1..=20 {
            ["open", "tls", "close"].into_iter().for_each(&mut turn);
            watch.poll_with_delayed_verdicts(|| turn("open"));
            ["http", "close"].into_iter().for_each(&mut turn);
            assert_eq!(watch.calls_until(port, 2 * round).len(), 2 * round, "{step:?}");
        }
    }
}
