//! Unix socket tests with synthetic events.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use metaflow_protocols::Transport;
use metaflow_schema::enums::{ObservationPoint, ResponseStatus};

use super::super::{Config, Sockets};
use super::*;
use crate::ebpf::events::{Data, Event, Task};
use crate::ebpf::request::ProcessRequest;

const GET: &[u8] = b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

struct Host {
    sockets: Sockets,
    now: u64,
    calls: Vec<ProcessRequest>,
}

impl Host {
    fn new(sockets_max: usize) -> Self {
        let config = Config { sockets_max, parser_config: Arc::default(), tls: true, correlation_id_base: 9 };
        Self { sockets: Sockets::new(config), now: 1_000_000, calls: Vec::new() }
    }

    /// Sends a transfer on `socket`, given its own kernel address and its peer's. Sockets above 100 are
    /// servers.
    fn transfer(
        &mut self,
        socket: u64,
        [local, remote]: [u64; 2],
        io_direction: IoDirection,
        payload: &[u8],
    ) {
        self.now += 1_000;
        let endpoint = |endpoint: u64| SocketAddr::new(Ipv6Addr::from(u128::from(endpoint)).into(), 0);
        let endpoints =
            SocketEndpoints { transport: Transport::Unix, local: endpoint(local), remote: endpoint(remote) };
        let end = UnixSocketInfo { inode: 0, peer_pid: 7, is_client: Some(socket < 100) };
        let task = Task { pid: socket as u32, thread: socket as u32, coroutine: 0 };
        let data = Data { io_direction, task, length: payload.len() as u32, payload };
        let event = Event::UnixTransfer { time: self.now, socket, endpoints, end, data };
        self.sockets.event(&event, &mut self.calls);
    }

    fn exchange(&mut self, client: u64, server: u64) -> [ProcessRequest; 2] {
        self.transfer(client, [10, 20], IoDirection::Out, GET);
        self.transfer(server, [20, 10], IoDirection::In, GET);
        self.transfer(server, [20, 10], IoDirection::Out, OK);
        self.transfer(client, [10, 20], IoDirection::In, OK);
        let calls = std::mem::take(&mut self.calls);
        let Ok(calls) = <[ProcessRequest; 2]>::try_from(calls) else { panic!("two calls") };
        calls
    }

    fn ended(&mut self, socket: u64) {
        self.sockets.event(&Event::UnixEnded { time: self.now, socket }, &mut self.calls);
    }

    fn pass(&mut self, nanoseconds: u64) {
        self.now += nanoseconds;
        self.sockets.tick(Some(self.now), &mut self.calls);
    }
}

#[test]
fn both_sides_share_unique_sequence_numbers() {
    let mut host = Host::new(100);
    let mut seen = Vec::new();
    // The second connection reuses the addresses of the first, whose close was not observed.
    for [client, server] in [[1, 101], [2, 102]] {
        for _ in 0..2 {
            let [served, outgoing] = host.exchange(client, server);
            assert_eq!(
                [served.point, outgoing.point],
                [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess]
            );
            for call in [&served, &outgoing] {
                assert_eq!([call.client_pid, call.server_pid], [client as u32, server as u32]);
                assert_eq!((call.info.endpoints.ip_protocol, call.info.endpoints.server_port), (0, 0));
                let numbers = [call.record.req_tcp_seq, call.record.resp_tcp_seq];
                assert!(numbers.iter().all(|number| *number != 0));
                assert_ne!(numbers[0], numbers[1], "each direction has numbers of its own");
                seen.push(numbers);
            }
        }
        assert_eq!(host.sockets.len(), 2, "what is gone was forgotten");
    }
    assert!(seen.chunks(2).all(|pair| pair[0] == pair[1]), "{seen:?}");
    seen.dedup();
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn unobserved_peer_uses_the_pid_from_the_kernel() {
    let mut host = Host::new(100);
    host.sockets.event(&Event::UnixPath { socket: 101, path: b"/run/web.sock" }, &mut host.calls);
    host.transfer(101, [20, 10], IoDirection::In, GET);
    host.transfer(101, [20, 10], IoDirection::Out, OK);
    let call = &host.calls[0];
    assert_eq!([call.client_pid, call.server_pid], [7, 101]);
    assert_eq!(call.record.texts.socket_path(), "/run/web.sock");
}

#[test]
fn ended_stream_is_removed_unless_transfers_follow() {
    let mut host = Host::new(100);
    host.transfer(1, [10, 20], IoDirection::Out, GET);
    host.transfer(101, [20, 10], IoDirection::In, GET);
    // The client has finished sending and awaits the response.
    host.ended(101);
    host.pass(ENDED_LINGER_NS / 2);
    host.transfer(101, [20, 10], IoDirection::Out, OK);
    host.transfer(1, [10, 20], IoDirection::In, OK);
    assert_eq!(host.calls.len(), 2);
    host.pass(ENDED_LINGER_NS);
    assert_eq!(host.sockets.len(), 2);
    host.ended(1);
    host.pass(ENDED_LINGER_NS);
    assert!(host.sockets.is_empty());
    assert!(host.sockets.pipeline.unix.known.is_empty() && host.sockets.pipeline.unix.by_address.is_empty());
    assert_eq!(host.sockets.take_verdicts().len(), 2, "the kernel forgets both");
}

#[test]
fn unix_sockets_are_capped_and_idle_ones_are_evicted() {
    let mut host = Host::new(4 * CAPACITY_DIVISOR);
    for socket in 1..=5 {
        host.transfer(socket, [socket, 100 + socket], IoDirection::Out, GET);
    }
    assert_eq!((host.sockets.len(), host.sockets.counters().excess), (4, 1));
    host.now += 2 * IDLE_WHEN_FULL_NS;
    host.transfer(6, [6, 106], IoDirection::Out, GET);
    assert_eq!((host.sockets.len(), host.sockets.counters().excess), (1, 1));
    // A pending request keeps the socket alive through a long idle period.
    host.pass(2 * IDLE_NS);
    host.transfer(6, [6, 106], IoDirection::In, OK);
    assert_eq!(host.calls.last().map(|call| call.record.status), Some(ResponseStatus::Normal));
    host.pass(2 * IDLE_NS);
    assert!(host.sockets.is_empty());
}

#[test]
fn paths_are_shown_as_programs_show_them() {
    let check = |path: &[u8], expected: &str, port: u16| {
        let path = display_path(path);
        assert_eq!((&*path, well_known_port(&path)), (expected, port));
    };
    check(b"/var/run/postgresql/.s.PGSQL.5433", "/var/run/postgresql/.s.PGSQL.5433", 5_433);
    check(b"/run/mysqld/mysqld.sock\0", "/run/mysqld/mysqld.sock", 3_306);
    check(b"\0bus\0\0", "@bus", 0);
    check(b"", "", 0);
}
