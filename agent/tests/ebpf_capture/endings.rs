//! Connections that close before the response: both processes agree on which side closed them.

use metaflow_agent::ebpf::loader::Settings;
use metaflow_agent::host::inventory::Collector;
use metaflow_schema::enums::{L7Type, ObservationPoint, ResponseStatus};
use metaflow_testkit::free_port;

use crate::watch::Watch;

/// Sends one request to each of four ports. The client or the server closes the connection, first gracefully
/// and then with a reset.
const ENDINGS: &str = r#"
import socket, struct, threading, time
def end(peer, at_once):
    if at_once:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    peer.close()
for by_client, at_once in [(True, False), (True, True), (False, False), (False, True)]:
    server = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(server.getsockname())
    peer, _ = server.accept()
    client.sendall(b"GET /slow HTTP/1.1\r\nHost: lo\r\n\r\n")
    peer.recv(1000)
    first, second = (client, peer) if by_client else (peer, client)
    end(first, at_once)
    time.sleep(0.1)
    second.close()
    print(server.getsockname()[1])
"#;

#[test]
fn both_sides_agree_on_who_closed_the_connection_as_root() {
    use ResponseStatus::{ServerError, Timeout};
    check(ENDINGS, &[Timeout, Timeout, ServerError, ServerError]);
}

/// Checks that both processes observe these statuses on the ports that the program prints.
fn check(program: &str, expected: &[ResponseStatus]) {
    let mut watch = Watch::start(Settings::default());
    let ports: Vec<u16> =
        watch.python(program, &[]).split_whitespace().map(|port| port.parse().unwrap()).collect();
    assert_eq!(ports.len(), expected.len());
    for (port, expected) in ports.into_iter().zip(expected) {
        let calls = watch.calls_until(port, 2);
        for point in [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess] {
            let call = calls.iter().find(|call| call.point == point).unwrap();
            assert_eq!(call.record.status, *expected, "{call:#?}");
        }
    }
}

/// First a server that sends half of a body, then one that sends all of it to a client that reads only part.
const BODIES: &str = r#"
import socket
for sent, read in [(500, 2000), (1000, 500)]:
    server = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(server.getsockname())
    peer, _ = server.accept()
    client.sendall(b"GET /file HTTP/1.1\r\nHost: lo\r\n\r\n")
    peer.recv(1000)
    peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n" + b"x" * sent)
    peer.close()
    client.recv(read, socket.MSG_WAITALL)
    client.close()
    print(server.getsockname()[1])
"#;

#[test]
fn truncated_response_is_distinguished_from_unread_one_as_root() {
    check(BODIES, &[ResponseStatus::ServerError, ResponseStatus::Normal]);
}

/// Sends chunks of which only the ends are copied. The second argument is the body's last chunk, and the
/// third the size of the call's buffers.
const CHUNKS: &str = r#"
import socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
client = socket.create_connection(server.getsockname())
peer, _ = server.accept()
client.sendall(b"GET /rows HTTP/1.1\r\nHost: lo\r\n\r\n")
peer.recv(1000)
chunks = (b"1000\r\n" + b"x" * 4096 + b"\r\n") * 4
data = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunks + sys.argv[2].encode()
size = int(sys.argv[3])
buffers = [data[at:at + size] for at in range(0, len(data), size)]
assert (peer.sendmsg(buffers) if len(buffers) > 1 else peer.send(data)) == len(data)
peer.close()
while client.recv(100_000):
    pass
"#;

#[test]
fn a_long_chunked_body_that_breaks_off_is_an_error_as_root() {
    use ResponseStatus::{Normal, ServerError};
    let port = free_port();
    let mut watch = Watch::start(Settings::default());
    // The first response shows the agent that the port serves HTTP/1.
    let cases = [("0\r\n\r\n", Normal), ("", ServerError), ("0\r\n\r\n", Normal)];
    let cases = ["100000", "5000", "100"].into_iter().flat_map(|size| cases.map(|case| (size, case)));
    for (at, (size, (end, expected))) in cases.enumerate() {
        watch.python(CHUNKS, &[&port.to_string(), end, size]);
        let calls = watch.calls_until(port, 2 * at + 2);
        let statuses = Vec::from_iter(calls[2 * at..].iter().map(|call| call.record.status));
        assert_eq!(statuses, [expected; 2], "{calls:#?}");
    }
}

/// The client resets the connection while the server is blocked in the call that sends its response.
const RESET_DURING_WRITE: &str = r#"
import socket, sys, threading
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
client = socket.create_connection(server.getsockname())
peer, _ = server.accept()
client.sendall(b"GET /file HTTP/1.1\r\nHost: lo\r\n\r\n")
peer.recv(1000)
threading.Thread(target=lambda: (client.recv(100), client.close())).start()
peer.send(b"HTTP/1.1 200 OK\r\nContent-Length: 50000000\r\n\r\n" + b"x" * 50000000)
"#;

#[test]
fn response_to_a_client_that_resets_passes_the_port_filter_as_root() {
    let port = free_port();
    let mut watch = Watch::start(Settings { only_ports: vec![port], ..Settings::default() });
    watch.python(RESET_DURING_WRITE, &[&port.to_string()]);
    let calls = watch.calls_until(port, 2);
    let server = calls.iter().find(|call| call.point == ObservationPoint::ServerProcess).unwrap();
    assert_eq!(server.record.response_code, 200, "{server:#?}");
}

/// The server reads a request that its client has given up on, and closes the connection.
const ABANDONED: &str = r#"
import socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
with socket.create_connection(server.getsockname()) as client:
    client.sendall(b"GET /slow HTTP/1.1\r\nHost: lo\r\n\r\n")
server.accept()[0].recv(1000)
"#;

#[test]
fn a_servers_close_passes_the_port_filter_as_root() {
    let port = free_port();
    let mut watch = Watch::start(Settings { only_ports: vec![port], ..Settings::default() });
    watch.python(ABANDONED, &[&port.to_string()]);
    let calls = watch.calls_until(port, 2);
    assert!(calls.iter().all(|call| call.record.status == ResponseStatus::Timeout), "{calls:#?}");
}

/// A program with its own name in `ps`, whose responses end by closing the connection.
const CLOSING: &str = r#"
import socket, sys
with open("/proc/self/comm", "w") as name:
    name.write("gunicorn")
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("ready", flush=True)
sys.stdin.readline()
for number in range(20):
    with socket.create_connection(server.getsockname()) as client:
        client.sendall(b"GET /%02d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
        with server.accept()[0] as peer:
            peer.recv(1000)
            peer.sendall(b"HTTP/1.0 404 Not Found\r\nConnection: close\r\n\r\nmissing")
        while client.recv(1000):
            pass
sys.stdin.readline()
"#;

#[test]
fn responses_that_end_by_closing_are_reported_once_with_both_filters_as_root() {
    let port = free_port();
    let mut watch =
        Watch::start(Settings { only_ports: vec![port], only_listed: true, ..Settings::default() });
    let mut program = watch.serve(CLOSING, &[&port.to_string()]);
    assert_eq!(program.line(), "ready");
    let (inventory, _) = Collector::default().scan();
    let process = &inventory.processes[&program.id()];
    assert!(inventory.is_listed(&["gunicorn".to_owned()], process), "{process:?}");
    watch.list_process(program.id());
    program.send_line("go");
    let calls = watch.calls_until(port, 40);
    let [sent, served] = [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess].map(|point| {
        let sessions = calls.iter().filter(|call| call.point == point).map(|call| &call.record);
        let mut requests: Vec<_> =
            sessions.map(|session| (session.texts.request_resource(), session.req_tcp_seq)).collect();
        requests.sort_unstable();
        requests
    });
    let paths: Vec<_> = (0..20).map(|number| format!("/{number:02}")).collect();
    assert!(served.iter().map(|(path, _)| *path).eq(&paths), "{served:?}");
    assert_eq!(sent, served);
    for call in &calls {
        assert_eq!((call.record.l7_type, call.record.response_code), (L7Type::Session, 404), "{call:#?}");
        // Deduplication needs the sequence number to recognize a request that has counted in packets.
        assert_ne!(call.record.req_tcp_seq, 0, "{call:#?}");
    }
}
