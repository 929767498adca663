//! Tests for plaintext from TLS libraries without socket access, using synthetic events: one thread with two
//! TLS connections.

use std::sync::Arc;

use metaflow_protocols::Transport;
use metaflow_schema::enums::ObservationPoint;

use super::*;
use crate::ebpf::events::{Event, SocketEndpoints};
use crate::ebpf::sockets::{Config, Sockets};

const HELLO: &[u8] = &[0x16, 3, 1, 0, 4, 1, 2, 3, 4];
const RECORD: &[u8] = &[0x17, 3, 3, 0, 4, 1, 2, 3, 4];
const GET: &[u8] = b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const TASK: Task = Task { pid: 7, thread: 70, coroutine: 0 };
/// The process's inbound connection and its outbound connection.
const INBOUND: u64 = 1;
const OUTBOUND: u64 = 2;

struct Host {
    sockets: Sockets,
    now: u64,
    seqs: [u32; 2],
    calls: Vec<ProcessRequest>,
}

impl Host {
    fn new() -> Self {
        let config =
            Config { sockets_max: 100, parser_config: Arc::default(), tls: true, correlation_id_base: 0 };
        let mut host =
            Self { sockets: Sockets::new(config), now: 1_000, seqs: [100, 200], calls: Vec::new() };
        for socket in [OUTBOUND, INBOUND] {
            host.transfer(socket, IoDirection::In, HELLO);
            host.transfer(socket, IoDirection::Out, HELLO);
        }
        host
    }

    fn transfer(&mut self, socket: u64, io_direction: IoDirection, payload: &[u8]) -> u32 {
        self.now += 1_000;
        let (local, remote) = ("127.0.0.1:443", format!("127.0.0.1:{}", 40_000 + socket));
        let [local, remote] = [local.parse().unwrap(), remote.parse().unwrap()];
        let endpoints = match socket {
            INBOUND => SocketEndpoints { transport: Transport::Tcp, local, remote },
            _ => SocketEndpoints { transport: Transport::Tcp, local: remote, remote: local },
        };
        let next = &mut self.seqs[usize::from(io_direction == IoDirection::Out)];
        let tcp_seq = *next;
        *next += payload.len() as u32;
        let data = Data { io_direction, task: TASK, length: payload.len() as u32, payload };
        let event = Event::Transfer { time: self.now, socket, endpoints, tcp_seq, data };
        self.sockets.event(&event, &mut self.calls);
        tcp_seq
    }

    fn plain(&mut self, session: u64, io_direction: IoDirection, payload: &[u8]) {
        self.plain_of(TASK, session, io_direction, payload);
    }

    fn plain_of(&mut self, task: Task, session: u64, io_direction: IoDirection, payload: &[u8]) {
        self.now += 1_000;
        let data = Data { io_direction, task, length: payload.len() as u32, payload };
        self.sockets.event(&Event::Buffered { time: self.now, session, data }, &mut self.calls);
    }
}

#[test]
fn plaintext_is_matched_with_preceding_read_and_following_write() {
    let mut host = Host::new();
    for round in 0..2 {
        let outgoing = host.transfer(INBOUND, IoDirection::In, RECORD);
        // Session tickets, written after the end of the handshake that arrived with the request.
        host.transfer(INBOUND, IoDirection::Out, RECORD);
        host.plain(0xa, IoDirection::In, GET);
        host.plain(0xb, IoDirection::Out, OK);
        // The session's socket is now known, so a write on the other connection is not taken for the
        // response.
        if round > 0 {
            host.transfer(OUTBOUND, IoDirection::Out, RECORD);
            assert!(host.calls.is_empty());
        }
        let answered = host.transfer(INBOUND, IoDirection::Out, RECORD);
        assert_eq!(host.calls.len(), 1);
        let call = host.calls.remove(0);
        assert_eq!((call.point, call.record.response_code), (ObservationPoint::ServerProcess, 200));
        assert_eq!((call.record.req_tcp_seq, call.record.resp_tcp_seq), (outgoing, answered));
    }
}

#[test]
fn a_session_that_is_known_stays_with_its_socket() {
    let mut host = Host::new();
    for round in 0..2 {
        host.transfer(INBOUND, IoDirection::In, RECORD);
        // The thread reads from another connection before consuming this one's plaintext.
        if round > 0 {
            host.transfer(OUTBOUND, IoDirection::In, RECORD);
        }
        host.plain(0xa, IoDirection::In, GET);
        host.plain(0xa, IoDirection::Out, OK);
        host.transfer(INBOUND, IoDirection::Out, RECORD);
        assert_eq!(host.calls.len(), 1, "in round {round}");
        let call = host.calls.remove(0);
        assert_eq!((call.point, call.record.response_code), (ObservationPoint::ServerProcess, 200));
        assert_eq!(call.info.endpoints.server_port, 443);
    }
}

#[test]
fn plaintext_without_socket_io_is_unattributed() {
    let mut host = Host::new();
    // This thread has read nothing.
    host.plain_of(Task { thread: 71, ..TASK }, 0xa, IoDirection::In, GET);
    assert_eq!(host.sockets.counters().unattributed, 1);
    host.plain(0xb, IoDirection::Out, GET);
    host.now += 1_000_000_000;
    host.sockets.tick(Some(host.now), &mut host.calls);
    assert_eq!(host.sockets.counters().unattributed, 2);
    // Dropped plaintext is not matched with a much later write.
    host.transfer(OUTBOUND, IoDirection::Out, RECORD);
    assert!(
        host.sockets.tls.session_socket(&host.sockets.pipeline, (7, 0xb)).is_none() && host.calls.is_empty()
    );
}
