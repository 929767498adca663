//! Large transfers in a single system call: pipelined commands, long headers and web pages.

use metaflow_agent::ebpf::loader::Settings;
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::attributes;
use metaflow_schema::enums::{L7Type, ObservationPoint, ResponseStatus};

use super::watch::{Watch, hook_modes};

const BOTH: [ObservationPoint; 2] = [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess];

/// Each request/response pair uses its own connection and one send per side. The client gathers its bytes
/// from many buffers, like libraries that batch writes for many requests.
const PAIRS: &str = r#"
import socket, sys, threading
def whole(peer, length):
    while length:
        length -= len(peer.recv(min(length, 1 << 16)))
def round_trip(request, reply):
    server = socket.create_server(("127.0.0.1", 0))
    def serve():
        peer, _ = server.accept()
        whole(peer, len(request))
        peer.sendall(reply)
    thread = threading.Thread(target=serve)
    thread.start()
    client = socket.create_connection(server.getsockname())
    part = len(request) // int(sys.argv[1]) + 1
    sent = client.sendmsg([request[at:at + part] for at in range(0, len(request), part)])
    assert sent == len(request)
    whole(client, len(reply))
    thread.join()
    print(server.getsockname()[1])
def command(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
commands = [command(b"SET", b"key:%d" % number, b"v" * 100) for number in range(1000)]
replies = [b"+OK\r\n"] * 1000
replies[700] = b"-WRONGTYPE not a list\r\n"
round_trip(b"".join(commands), b"".join(replies))
trace = b"traceparent: 00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01\r\n"
head = b"GET /long HTTP/1.1\r\nCookie: c=" + b"x" * 12000 + b"\r\n" + trace + b"\r\n"
round_trip(head, b"HTTP/1.1 204 No\r\n\r\n")
"#;

fn of(calls: &[ProcessRequest], point: ObservationPoint) -> Vec<&ProcessRequest> {
    let is_whole = |call: &&ProcessRequest| call.point == point && call.record.l7_type == L7Type::Session;
    calls.iter().filter(is_whole).collect()
}

#[test]
fn whole_pipeline_and_long_headers_are_captured_as_root() {
    for first_hook_mode in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode, ..Settings::default() });
        // A call can have up to 1,024 buffers.
        let ports = watch.python(PAIRS, &["1000"]);
        let ports: Vec<u16> = ports.split_whitespace().map(|port| port.parse().unwrap()).collect();
        let commands = watch.calls_until(ports[0], 2_000);
        let heads = watch.calls_until(ports[1], 2);
        for point in BOTH {
            let commands = of(&commands, point);
            let failed: Vec<usize> = (0..commands.len())
                .filter(|at| commands[*at].record.status == ResponseStatus::ClientError)
                .collect();
            assert_eq!((commands.len(), &failed[..]), (1_000, &[700][..]), "{first_hook_mode:?} {point:?}");
            let trace = of(&heads, point)[0].record.texts.trace_id();
            assert_eq!(trace, "0af7651916cd43dd8448eb211c80319c", "{first_hook_mode:?} {point:?}");
        }
    }
}

/// A server that responds to each connection with a page, and a client that fetches as many as stdin
/// specifies.
const PAGES: &str = r#"
import socket, sys, threading
server = socket.create_server(("127.0.0.1", 0))
page = b"HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n" + b"x" * 60000
def serve():
    while True:
        peer, _ = server.accept()
        peer.recv(1000)
        peer.sendall(page)
        peer.close()
threading.Thread(target=serve, daemon=True).start()
print(server.getsockname()[1], flush=True)
for line in sys.stdin:
    for _ in range(int(line)):
        client = socket.create_connection(server.getsockname())
        client.sendall(b"GET /page HTTP/1.1\r\n\r\n")
        while client.recv(1 << 20):
            pass
"#;

#[test]
fn only_the_start_of_web_pages_is_copied_as_root() {
    let mut watch = Watch::start(Settings::default());
    let mut program = watch.serve(PAGES, &[]);
    let port: u16 = program.line().parse().unwrap();
    program.send_line("1");
    watch.calls_until(port, 2);
    let before = watch.copied(port);
    program.send_line("50");
    let calls = watch.calls_until(port, 102);
    assert!(calls.iter().all(|call| call.record.response_length > 60_000));
    // The pages total 3 MB, and both sides transfer each in one call or a few.
    let copied = watch.copied(port) - before;
    assert!(copied < 800_000, "{copied} bytes");
}

/// Responds to a query like PostgreSQL, with 30 MB of rows in 8 KiB chunks, and then to a second query.
const ROWS: &str = r#"
import socket, struct, threading
def message(kind, body):
    return kind + struct.pack(">I", len(body) + 4) + body
server = socket.create_server(("127.0.0.1", 0))
columns = message(b"T", b"\0\x01a\0" + bytes(18))
row = message(b"D", b"\0\x01\0\0\0\x64" + b"x" * 100)
COUNT = 300_000
def serve():
    peer, _ = server.accept()
    for count in (COUNT, 1):
        peer.recv(1000)
        tag = b"SELECT %d\0" % count
        reply = columns + row * count + message(b"C", tag) + message(b"Z", b"I")
        for at in range(0, len(reply), 8192):
            peer.sendall(reply[at:at + 8192])
thread = threading.Thread(target=serve)
thread.start()
client = socket.create_connection(server.getsockname())
for _ in range(2):
    client.sendall(message(b"Q", b"SELECT a FROM t\0"))
    end = b""
    while not end.endswith(b"Z\0\0\0\x05I"):
        end = (end + client.recv(16384))[-6:]
thread.join()
print(server.getsockname()[1])
"#;

#[test]
fn long_response_is_truncated_but_its_tail_is_read_as_root() {
    for first_hook_mode in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode, ..Settings::default() });
        let port: u16 = watch.python(ROWS, &[]).trim().parse().unwrap();
        let calls = watch.calls_until(port, 4);
        for point in BOTH {
            let attributes = of(&calls, point).into_iter().map(|call| call.record.texts.attributes());
            let rows: Vec<_> = attributes.flat_map(attributes::pairs).map(|(_, rows)| rows).collect();
            assert_eq!(rows, ["300000", "1"], "{first_hook_mode:?} {point:?} {calls:#?}");
        }
        assert!(calls.iter().any(|call| call.record.response_length > 30_000_000), "{calls:#?}");
        // A tenth of what both sides transferred.
        let copied = watch.copied(port);
        assert!(copied < 6_000_000, "{first_hook_mode:?}: {copied} bytes");
    }
}
