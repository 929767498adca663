//! Socket tests with synthetic events.

mod declarations;
mod http2_streams;
mod plaintext;
mod responders;
mod sampling;
mod thread_pools;
mod tokio_tasks;
mod unanswered;
mod verdicts;

use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint, ResponseStatus, SyscallTraceSource};

use super::*;
use crate::ebpf::recent_map::Worker;
use crate::ebpf::verdict::{SocketVerdict, VerdictTarget};

pub(super) const GET: &[u8] = b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PONG: &[u8] = b"+PONG\r\n";
/// Correlation IDs start after this value.
const BASE: u64 = 1_000;

/// `Sockets` with a clock and helpers for generating events.
pub(super) struct Host {
    pub(super) sockets: Sockets,
    now: u64,
    calls: Vec<ProcessRequest>,
    seqs: FxHashMap<(u64, IoDirection), u32>,
    /// The coroutine for all subsequent events.
    coroutine: u64,
}

fn endpoints(local: &str, remote: &str) -> SocketEndpoints {
    SocketEndpoints {
        transport: Transport::Tcp,
        local: local.parse().unwrap(),
        remote: remote.parse().unwrap(),
    }
}

impl Host {
    pub(super) fn new() -> Self {
        let config =
            Config { sockets_max: 100, parser_config: Arc::default(), tls: true, correlation_id_base: BASE };
        let mut sockets = Sockets::new(config);
        sockets.set_clock(1_000_000);
        Self { sockets, now: 5_000_000, calls: Vec::new(), seqs: FxHashMap::default(), coroutine: 0 }
    }

    fn event(&mut self, event: Event<'_>) {
        self.now += 1_000_000;
        self.sockets.event(&event, &mut self.calls);
    }

    /// A connection from port `4<n>000` to port `80<n>`: client socket `n`, server socket `n + 100`.
    fn endpoints(socket: u64) -> SocketEndpoints {
        let pair = socket % 100;
        let (client, server) = (format!("127.0.0.1:{}", 40_000 + pair), format!("127.0.0.1:{}", 800 + pair));
        if socket < 100 { endpoints(&client, &server) } else { endpoints(&server, &client) }
    }

    fn target(socket: u64) -> VerdictTarget {
        let SocketEndpoints { local, remote, .. } = Self::endpoints(socket);
        VerdictTarget { socket, identity: u32::from(local.port()) << 16 | u32::from(remote.port()) }
    }

    pub(super) fn open(&mut self, socket: u64) {
        let (time, endpoints) = (self.now, Self::endpoints(socket));
        self.event(Event::Opened { time, socket, endpoints, is_client: socket < 100 });
    }

    pub(super) fn transfer(&mut self, socket: u64, thread: u32, io_direction: IoDirection, payload: &[u8]) {
        let seq = self.seqs.entry((socket, io_direction)).or_insert(7_000);
        let tcp_seq = *seq;
        *seq += payload.len() as u32;
        let (time, endpoints) = (self.now, Self::endpoints(socket));
        let task = Task { pid: thread / 10, thread, coroutine: self.coroutine };
        let data = Data { io_direction, task, length: payload.len() as u32, payload };
        self.event(Event::Transfer { time, socket, endpoints, tcp_seq, data });
    }

    pub(super) fn close(&mut self, socket: u64) {
        self.end(socket, true);
    }

    /// Closes a connection. `closed_locally` is whether this socket's process closed it.
    pub(super) fn end(&mut self, socket: u64, closed_locally: bool) {
        let time = self.now;
        self.event(Event::Closed { time, socket, closed_locally, tcp_seq: 0, failed: None });
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// Advances the clock by `ms` milliseconds.
    pub(super) fn tick(&mut self, ms: u64) {
        self.now += ms * 1_000_000;
        self.sockets.tick(Some(self.now), &mut self.calls);
    }

    pub(super) fn plain(
        &mut self,
        session: u64,
        thread: u32,
        io_direction: IoDirection,
        entered: u64,
        payload: &[u8],
    ) {
        let task = Task { pid: thread / 10, thread, coroutine: self.coroutine };
        let data = Data { io_direction, task, length: payload.len() as u32, payload };
        let time = self.now;
        self.event(Event::Plaintext { time, entered, session, data });
    }

    /// Removes and returns the request that completed first.
    fn call(&mut self) -> ProcessRequest {
        assert!(!self.calls.is_empty(), "there is a call");
        self.calls.remove(0)
    }
}

#[test]
fn both_processes_report_the_same_sequence_numbers() {
    let mut host = Host::new();
    let task = Task { pid: 1, thread: 10, coroutine: 0 };
    host.event(Event::Connecting { time: 0, socket: 1, task });
    host.open(1);
    host.open(101);
    // The server may finish before the client's system call is reported.
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(101, 20, IoDirection::Out, OK);
    host.transfer(1, 10, IoDirection::Out, GET);
    host.transfer(1, 10, IoDirection::In, OK);
    let (server, client) = (host.call(), host.call());
    assert_eq!(server.point, ObservationPoint::ServerProcess);
    assert_eq!(client.point, ObservationPoint::ClientProcess);
    for call in [&server, &client] {
        assert_eq!((call.client_pid, call.server_pid), (1, 2));
        assert_eq!(call.info.endpoints.server_port, 801);
        assert_eq!((call.record.req_tcp_seq, call.record.resp_tcp_seq), (7_000, 7_000));
        assert_eq!(
            (call.record.texts.request_resource(), call.record.status),
            ("/a", ResponseStatus::Normal)
        );
    }
    assert_eq!((server.threads, client.threads), ([20, 20], [10, 10]));
    // The client serves no request, so it has no correlation ID.
    assert_eq!((server.correlation_ids, client.correlation_ids), ([BASE + 1; 2], [0; 2]));
    assert_eq!((server.source, client.source), (SyscallTraceSource::Thread, SyscallTraceSource::None));
    assert_ne!(server.info.flow_id, client.info.flow_id);
}

#[test]
fn the_last_bytes_of_a_connection_that_was_reset_belong_to_it() {
    let mut host = Host::new();
    let reset =
        |socket: u64| SocketEndpoints { local: "127.0.0.1:0".parse().unwrap(), ..Host::endpoints(socket) };
    let task = Task { pid: 2, thread: 20, coroutine: 0 };
    let data = Data { io_direction: IoDirection::Out, task, length: OK.len() as u32, payload: OK };
    host.open(101);
    host.transfer(101, 20, IoDirection::In, GET);
    let time = host.now;
    host.event(Event::Closed { time, socket: 101, closed_locally: false, tcp_seq: 0, failed: None });
    host.event(Event::Transfer { time, socket: 101, endpoints: reset(101), tcp_seq: 7_000, data });
    let call = host.call();
    assert_eq!((call.info.endpoints.server_port, call.record.l7_type), (801, L7Type::Session));
    // The endpoints of a new socket that was reset are unknown.
    host.event(Event::Transfer { time, socket: 102, endpoints: reset(102), tcp_seq: 7_000, data });
    assert_eq!((host.sockets.len(), host.sockets.counters().unattributed), (1, 1));
}

#[test]
fn outgoing_requests_are_linked_to_the_served_request() {
    let mut host = Host::new();
    for socket in [101, 2, 3] {
        host.open(socket);
    }
    for round in 1..=2 {
        host.transfer(101, 20, IoDirection::In, GET);
        for socket in [2, 3, 2] {
            host.transfer(socket, 20, IoDirection::Out, GET);
            host.transfer(socket, 20, IoDirection::In, OK);
        }
        host.transfer(101, 20, IoDirection::Out, OK);
        // What the thread does afterward is not linked to the request.
        host.transfer(3, 20, IoDirection::Out, GET);
        host.transfer(3, 20, IoDirection::In, OK);
        let traces: Vec<_> = (0..5).map(|_| host.call().correlation_ids).collect();
        let trace = BASE + round;
        assert_eq!(traces, [[trace; 2], [trace; 2], [trace; 2], [trace; 2], [0; 2]]);
    }
}

#[test]
fn pipelined_requests_get_their_own_correlation_ids() {
    let check = |first: &[&[u8]], thread: u32, rest: &[u8]| {
        let mut host = Host::new();
        for socket in [101, 2] {
            host.open(socket);
        }
        for part in first {
            host.transfer(101, thread, IoDirection::In, part);
        }
        // The system call that sends the response may be reported after the first bytes of the next request.
        host.transfer(101, 20, IoDirection::Out, OK);
        if !rest.is_empty() {
            host.transfer(101, 20, IoDirection::In, rest);
        }
        host.transfer(2, 20, IoDirection::Out, GET);
        host.transfer(2, 20, IoDirection::In, OK);
        host.transfer(101, 20, IoDirection::Out, OK);
        let traces: Vec<_> = (0..3).map(|_| host.call().correlation_ids[0].saturating_sub(BASE)).collect();
        assert_eq!(traces, [1, 2, 2], "{first:?}");
    };
    // Two requests sent at once, and one byte that another thread waited for.
    check(&[&[GET, GET].concat()], 20, b"");
    check(&[GET, &GET[..1]], 21, &GET[1..]);
    check(&[&[GET, &GET[..9]].concat()], 20, &GET[9..]);
}

#[test]
fn coroutines_inherit_ids_on_spawn_and_handover() {
    let mut host = Host::new();
    for socket in [101, 102, 3, 4] {
        host.open(socket);
    }
    // One thread runs coroutines 1 and 2, each serving a request. Each spawns another coroutine, which sends
    // a request.
    let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
    host.coroutine = 1;
    host.transfer(101, 20, IoDirection::In, GET);
    host.event(Event::Spawn { task: task(1), child: 11 });
    host.coroutine = 2;
    host.transfer(102, 20, IoDirection::In, GET);
    host.event(Event::Spawn { task: task(2), child: 12 });
    for (coroutine, socket) in [(11, 3), (12, 4), (11, 3)] {
        host.coroutine = coroutine;
        host.transfer(socket, 20, IoDirection::Out, GET);
        host.transfer(socket, 20, IoDirection::In, OK);
        let call = host.call();
        assert_eq!(call.correlation_ids, [BASE + coroutine - 10; 2]);
        assert_eq!(call.coroutines, [2 << 42 | coroutine; 2]);
    }
    // A coroutine that writes on behalf of others inherits the requests that they hand over. Without a
    // handover, its request is unlinked.
    for (from, object, expected) in
        [(Some(11), 0xa, 1), (Some(12), 0xa, 2), (Some(13), 0xa, 0), (None, 0xb, 0)]
    {
        if let Some(from) = from {
            host.event(Event::HandOver { task: task(from), object, stream: 0 });
        }
        host.event(Event::TakeOver { task: task(9), object, stream: 0 });
        host.coroutine = 9;
        host.transfer(3, 20, IoDirection::Out, GET);
        host.coroutine = 8;
        host.transfer(3, 20, IoDirection::In, OK);
        assert_eq!(host.call().correlation_ids[0].saturating_sub(BASE), expected);
    }
}

#[test]
fn only_the_first_call_of_a_goroutine_that_a_handler_spawned_is_certain() {
    for hands_over in [false, true] {
        let mut host = Host::new();
        let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
        host.open(101);
        host.open(3);
        host.coroutine = 1;
        host.transfer(101, 20, IoDirection::In, GET);
        host.event(Event::Spawn { task: task(1), child: 11 });
        host.event(Event::Spawn { task: task(11), child: 111 });
        let sources = [111, 11, 11, 1, 1].map(|caller| {
            host.coroutine = caller;
            if hands_over {
                host.event(Event::HandOver { task: task(caller), object: 0xa, stream: 0 });
                host.event(Event::TakeOver { task: task(9), object: 0xa, stream: 0 });
                host.coroutine = 9;
            }
            host.transfer(3, 20, IoDirection::Out, GET);
            host.transfer(3, 20, IoDirection::In, OK);
            let call = host.call();
            assert_eq!(call.correlation_ids, [BASE + 1; 2]);
            call.source
        });
        let (certain, heuristic) = (SyscallTraceSource::Coroutine, SyscallTraceSource::EventLoop);
        assert_eq!(sources, [heuristic, certain, heuristic, certain, certain]);
    }
}

#[test]
fn event_loop_resumes_the_request_whose_response_it_reads() {
    let mut host = Host::new();
    for socket in [101, 102, 3, 4] {
        host.open(socket);
    }
    // Two concurrent requests on one thread. Each queries its own backend, and the responses arrive in
    // reverse order.
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(3, 20, IoDirection::Out, GET);
    host.transfer(102, 20, IoDirection::In, GET);
    host.transfer(4, 20, IoDirection::Out, GET);
    host.transfer(4, 20, IoDirection::In, OK);
    host.transfer(102, 20, IoDirection::Out, OK);
    host.transfer(3, 20, IoDirection::In, OK);
    host.transfer(3, 20, IoDirection::Out, GET);
    host.transfer(3, 20, IoDirection::In, OK);
    host.transfer(101, 20, IoDirection::Out, OK);
    let calls: Vec<_> = (0..5).map(|_| host.call()).collect();
    assert_eq!(
        calls.iter().map(|call| call.inferred_correlation_id - BASE).collect::<Vec<_>>(),
        [2, 2, 1, 1, 1]
    );
    // The thread read the second request before responding to the first.
    assert!(calls.iter().all(|call| call.source != SyscallTraceSource::Thread));
    // The process calls exec, and nothing is known about the new program yet.
    host.event(Event::Exec { task: Task { pid: 2, thread: 20, coroutine: 0 } });
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(101, 20, IoDirection::Out, OK);
    assert_eq!(host.call().source, SyscallTraceSource::Thread);
}

#[test]
fn event_loop_links_first_write_to_the_connecting_request() {
    let mut host = Host::new();
    for socket in [101, 102] {
        host.open(socket);
    }
    for (socket, upstream) in [(101, 3), (102, 4)] {
        host.transfer(socket, 20, IoDirection::In, GET);
        let (time, task) = (host.now, Task { pid: 2, thread: 20, coroutine: 0 });
        host.event(Event::Connecting { time, socket: upstream, task });
    }
    // The connections are established later, in any order.
    for upstream in [3, 4] {
        host.open(upstream);
        host.transfer(upstream, 20, IoDirection::Out, GET);
    }
    for upstream in [3, 4] {
        host.transfer(upstream, 20, IoDirection::In, OK);
    }
    let calls = [host.call(), host.call()];
    assert_eq!(calls.each_ref().map(|call| call.inferred_correlation_id - BASE), [1, 2]);
    assert!(calls.iter().all(|call| call.source != SyscallTraceSource::Thread));
}

#[test]
fn event_loop_resumes_batched_responses_in_order() {
    let mut host = Host::new();
    for socket in [101, 102, 103, 4] {
        host.open(socket);
    }
    for socket in [101, 102, 103] {
        host.transfer(socket, 20, IoDirection::In, GET);
        host.transfer(4, 20, IoDirection::Out, PING);
    }
    host.transfer(4, 20, IoDirection::In, &PONG.repeat(3));
    // The second request gets its response; the others query again.
    host.transfer(4, 20, IoDirection::Out, PING);
    host.transfer(102, 20, IoDirection::Out, OK);
    host.transfer(4, 20, IoDirection::Out, PING);
    host.transfer(4, 20, IoDirection::In, &PONG.repeat(2));
    let traces: Vec<_> = (0..6).map(|_| host.call().inferred_correlation_id - BASE).collect();
    assert_eq!(traces, [1, 2, 3, 2, 1, 3]);
}

#[test]
fn event_loop_requests_after_a_pause_are_unlinked() {
    let mut host = Host::new();
    for socket in [101, 102, 3, 4] {
        host.open(socket);
    }
    let mut both = |paused: bool| {
        host.transfer(101, 20, IoDirection::In, GET);
        if paused {
            host.transfer(102, 20, IoDirection::In, GET);
            host.transfer(3, 20, IoDirection::Out, PING);
        } else {
            host.transfer(3, 20, IoDirection::Out, PING);
            host.transfer(102, 20, IoDirection::In, GET);
        }
        host.transfer(4, 20, IoDirection::Out, PING);
        // After a pause, the thread continues with the second request first.
        for (upstream, socket) in if paused { [(3, 102), (4, 101)] } else { [(3, 101), (4, 102)] } {
            host.transfer(upstream, 20, IoDirection::In, PONG);
            host.transfer(socket, 20, IoDirection::Out, OK);
        }
        let calls: Vec<_> = host.calls.drain(..).map(|call| call.correlation_ids[0]).collect();
        let is_linked = |call: usize, request: usize| calls[call] != 0 && calls[call] == calls[request];
        assert!(!is_linked(0, 3) && !is_linked(2, 1), "a call is linked to the other request: {calls:?}");
        [is_linked(0, 1), is_linked(2, 3)]
    };
    // Heuristic links are reported after a few confirmations, and no longer once they prove wrong.
    let linked: Vec<_> = (0..5).map(|_| both(false)).collect();
    assert_eq!(linked, [[true, false], [true, false], [true, false], [true; 2], [true; 2]]);
    let linked: Vec<_> = (0..8).map(|_| both(true)).collect();
    assert_eq!(linked, [[false; 2]; 8]);
}

#[test]
fn consecutively_read_requests_are_resumed_in_order() {
    let mut host = Host::new();
    for socket in [101, 102, 3, 4] {
        host.open(socket);
    }
    let mut traces = Vec::new();
    for _ in 0..6 {
        for socket in [101, 102] {
            host.transfer(socket, 20, IoDirection::In, GET);
        }
        for socket in [3, 4] {
            host.transfer(socket, 20, IoDirection::Out, GET);
        }
        for socket in [3, 4] {
            host.transfer(socket, 20, IoDirection::In, OK);
        }
        for socket in [101, 102] {
            host.transfer(socket, 20, IoDirection::Out, OK);
        }
        traces = host.calls.drain(..).map(|call| call.correlation_ids[0]).collect();
    }
    assert_eq!(traces[..2], traces[2..]);
}

#[test]
fn sequential_thread_is_not_an_event_loop() {
    let mut host = Host::new();
    for socket in [101, 102, 103, 3] {
        host.open(socket);
    }
    // Sequential connections, one without a response, and a connection opened by another request.
    host.transfer(101, 20, IoDirection::In, GET);
    let (time, task) = (host.now, Task { pid: 2, thread: 20, coroutine: 0 });
    host.event(Event::Connecting { time, socket: 4, task });
    host.transfer(101, 20, IoDirection::Out, OK);
    host.transfer(102, 20, IoDirection::In, GET);
    host.close(102);
    host.transfer(103, 20, IoDirection::In, GET);
    host.open(4);
    host.transfer(4, 20, IoDirection::Out, GET);
    host.transfer(4, 20, IoDirection::In, OK);
    host.transfer(103, 20, IoDirection::Out, OK);
    let calls: Vec<_> = (0..3).map(|_| host.call()).collect();
    assert_eq!(calls.iter().map(|call| call.correlation_ids[0] - BASE).collect::<Vec<_>>(), [1, 3, 3]);
    assert!(calls.iter().all(|call| call.source == SyscallTraceSource::Thread));
}

#[test]
fn work_moving_between_threads_is_heuristic() {
    let mut host = Host::new();
    for socket in [101, 3] {
        host.open(socket);
    }
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(3, 20, IoDirection::Out, GET);
    host.transfer(3, 21, IoDirection::In, OK);
    host.transfer(101, 21, IoDirection::Out, OK);
    let sources = [host.call().source, host.call().source];
    assert_eq!(sources, [SyscallTraceSource::EventLoop; 2]);
}

#[test]
fn roles_are_corrected_on_preexisting_connection() {
    let mut host = Host::new();
    // Neither port identifies the server, and the first bytes seen are the response to an earlier request.
    let endpoints = endpoints("127.0.0.1:40001", "127.0.0.1:50001");
    let mut transfer = |io_direction, tcp_seq, payload: &[u8]| {
        let task = Task { pid: 1, thread: 10, coroutine: 0 };
        let data = Data { io_direction, task, length: payload.len() as u32, payload };
        host.event(Event::Transfer { time: 9_000_000, socket: 1, endpoints, tcp_seq, data });
    };
    transfer(IoDirection::Out, 1, OK);
    transfer(IoDirection::In, 1, GET);
    transfer(IoDirection::Out, 1 + OK.len() as u32, OK);
    let calls: Vec<_> = host.calls.iter().filter(|call| call.record.l7_type == L7Type::Session).collect();
    assert_eq!(calls.len(), 1);
    assert_eq!(calls[0].point, ObservationPoint::ServerProcess);
    assert_eq!(calls[0].info.endpoints.server_port, 40_001);
}

#[test]
fn gap_invalidates_pending_requests() {
    let mut host = Host::new();
    host.open(1);
    host.transfer(1, 10, IoDirection::Out, GET);
    *host.seqs.get_mut(&(1, IoDirection::Out)).unwrap() += 500;
    host.transfer(1, 10, IoDirection::Out, GET);
    host.transfer(1, 10, IoDirection::In, OK);
    assert_eq!(host.sockets.counters().gaps, 1);
    let answered = host.calls.iter().filter(|call| call.record.response_duration.is_some()).count();
    assert!(answered <= 1, "{:#?}", host.calls);
}

#[test]
fn there_are_never_more_sockets_than_allowed() {
    let mut host = Host::new();
    for socket in 0..200 {
        host.transfer(socket % 100 + socket / 100 * 1_000, 10, IoDirection::Out, GET);
    }
    assert_eq!(host.sockets.len(), 100);
    assert_eq!(host.sockets.counters().excess, 100);
}

#[test]
fn datagram_peers_do_not_crowd_out_connections() {
    let mut host = Host::new();
    for port in 0..200 {
        let endpoints = SocketEndpoints {
            transport: Transport::Udp,
            ..endpoints("10.0.0.1:53", &format!("10.0.0.2:{port}"))
        };
        let data = Data {
            io_direction: IoDirection::In,
            task: Task { pid: 1, thread: 1, coroutine: 0 },
            length: 4,
            payload: b"abcd",
        };
        host.event(Event::Transfer { time: host.now, socket: 1, endpoints, tcp_seq: 0, data });
    }
    assert_eq!(host.sockets.len(), 25);
    host.sockets.tick(Some(host.now + lifecycle::IDLE_UDP_NS + 1), &mut host.calls);
    assert!(host.sockets.is_empty());
    assert_eq!(host.sockets.pipeline.sockets.datagram_peers(), 0);
}

#[test]
fn idle_coroutine_is_evicted_once_its_socket_is_closed() {
    let mut host = Host::new();
    for (socket, coroutine) in [(1, 1), (2, 2), (3, 0)] {
        host.coroutine = coroutine;
        host.open(socket);
        host.transfer(socket, 70, IoDirection::Out, GET);
    }
    host.close(1);
    host.close(3);
    let coroutine = |number| Worker::Coroutine { pid: 7, number };
    let workers = [coroutine(1), coroutine(2), Worker::Thread(70)];
    for expected in [[true; 3], [false, true, true], [false, true, true]] {
        host.tick(COROUTINE_TTL_NS / 1_000_000);
        assert_eq!(workers.map(|worker| host.sockets.tls.has_worker(&worker)), expected);
    }
}
