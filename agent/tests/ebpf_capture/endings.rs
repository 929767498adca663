//! Connections that end before the response: both processes tell the same of who ended them.

use metaflow_agent::probes::Settings;
use metaflow_schema::enums::{ObservationPoint, ResponseStatus};

use crate::watch::Watch;

/// One request to each of four ports. The client or the server closes the connection, first in order, then at
/// once (without waiting for the other side).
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
fn who_ended_a_connection_is_seen_at_both_ends_as_root() {
    use ResponseStatus::{ServerError, Timeout};
    check(ENDINGS, &[Timeout, Timeout, ServerError, ServerError]);
}

/// Both processes see these statuses at the ports that the program prints.
fn check(program: &str, expected: &[ResponseStatus]) {
    let mut watch = Watch::start(Settings::default());
    let ports: Vec<u16> =
        watch.python(program, &[]).split_whitespace().map(|port| port.parse().unwrap()).collect();
    assert_eq!(ports.len(), expected.len());
    for (port, expected) in ports.into_iter().zip(expected) {
        let calls = watch.calls_until(port, 2);
        for point in [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess] {
            let call = calls.iter().find(|call| call.point == point).unwrap();
            assert_eq!(call.session.status, *expected, "{call:#?}");
        }
    }
}

/// A server that sends half of a body; then one that sends all of it, of which the client reads a part.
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
fn a_response_that_breaks_off_is_told_from_one_that_was_not_read_as_root() {
    check(BODIES, &[ResponseStatus::ServerError, ResponseStatus::Normal]);
}
