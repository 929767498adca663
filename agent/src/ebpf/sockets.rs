//! Turns the data that processes send and receive on their sockets into requests, and links each request to
//! the ones that it causes.
//!
//! Does no I/O: it takes timestamped events and returns requests. The protocol parsers are shared with packet
//! capture (`session`, `protocol`).
//!
//! Requests are linked by thread. An incoming request gets its own correlation ID (`correlation_id`), which
//! its thread carries from then on. Every outgoing request from that thread is tagged with the ID, and so is
//! its response, which passes the ID to the thread that reads it. This also works for event loops that handle
//! one event at a time. Once the response is complete, the thread carries no ID. Processes that handle
//! several requests on one thread are detected (`event_loops`): their requests are linked in the same way,
//! but the row marks the link as heuristic.
//!
//! This happens here rather than in the kernel because only the parsers know when a response is complete,
//! which is what separates consecutive requests on a thread. Where coroutines are visible (goroutines, tokio
//! tasks), they take the place of threads, and a new one inherits its creator's ID. Tokio tasks also pass
//! requests on through queues (`tokio_tasks`).
//!
//! For TLS, the library probe reports plaintext and the address of the TLS session. The plaintext belongs to
//! the socket that the same thread used during that call. If the thread used none because the data was
//! already buffered, it belongs to the session's last socket (`tls_plaintext`).

mod attribution;
mod buffered_tls;
mod busy_ports;
mod coroutines;
mod counters;
mod cpu_bound_servers;
mod datagrams;
mod event_loops;
mod expiry;
mod http2_frames;
mod long_responses;
mod lost_records;
mod merge_calls;
mod opening;
mod sampling;
mod shedding;
mod socket;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod thread_pools;
mod threads;
mod tls_plaintext;
mod tokio_tasks;
mod unix;
mod unseen_tls;
mod verdicts;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint, SyscallTraceSource};
use rustc_hash::{FxHashMap, FxHashSet};

use self::busy_ports::BusyPorts;
pub use self::counters::Counters;
use self::cpu_bound_servers::CpuBoundServers;
use self::datagrams::Datagrams;
use self::event_loops::{Connecting, EventLoop};
use self::long_responses::BriefSources;
pub use self::merge_calls::merge_calls;
use self::sampling::Sampling;
pub use self::sampling::{RequestSums, SamplingTimer};
use self::socket::PayloadChunk;
use self::stream::Origin;
use self::table::Table;
use self::thread_pools::ThreadPools;
use self::threads::{SocketTransfer, Threads};
use self::tls_plaintext::TlsPlaintext;
use self::tokio_tasks::Tasks;
use self::unix::Unix;
use crate::ebpf::events::{Data, Event, IoDirection, SocketEndpoints};
use crate::network::flow::FlowInfo;
use metaflow_protocols::UnparsedTraffic;
use metaflow_protocols::{BoxedRequestRecord, ConnectionParser, Transport, proxy_header};

/// Set in socket flow IDs so that they never collide with those from packet capture.
const FLOW_BIT: u64 = 1 << 63;
/// How long a closed socket is kept, because another CPU may report its last bytes after the close.
const CLOSED_LINGER_NS: u64 = 200_000_000;
/// How often to check for timed-out requests and idle sockets.
const SWEEP_INTERVAL_NS: u64 = 1_000_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Maximum number of tracked sockets.
    pub sockets_max: usize,
    pub session: Arc<metaflow_protocols::Config>,
    /// Whether the probes can report plaintext from TLS libraries.
    pub tls: bool,
    /// Correlation IDs start after this value. No other agent may have used IDs from here on.
    pub correlation_id_base: u64,
}

/// A request as observed in its client or server process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessRequest {
    pub info: FlowInfo,
    /// `ClientProcess` or `ServerProcess`.
    pub point: ObservationPoint,
    /// 0 if unknown or on another host.
    pub client_pid: u32,
    pub server_pid: u32,
    /// The threads that handled the request and the response.
    pub threads: [u32; 2],
    /// The coroutines that handled the request and the response, as host-unique IDs; 0 if there are none.
    pub coroutines: [u64; 2],
    pub correlation_ids: [u64; 2],
    /// Best guess at the correlation ID of the request that the process was serving. `correlation_ids` has it
    /// only above the confidence threshold.
    pub inferred_correlation_id: u64,
    pub source: SyscallTraceSource,
    pub session: BoxedRequestRecord,
    /// Set if this represents many similar requests that the kernel only counted.
    pub counted: Option<RequestSums>,
}

/// The socket that a verdict applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerdictTarget {
    pub socket: u64,
    /// Local and remote port of a TCP connection, or 0 for any. The socket ID is a kernel address, which may
    /// have been reused for another connection by the time the verdict arrives.
    pub ports: [u16; 2],
}

impl VerdictTarget {
    fn any_ports(socket: u64) -> Self {
        Self { socket, ports: [0; 2] }
    }
}

/// How the kernel handles a socket's data from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketVerdict {
    /// Do not copy payload.
    NoPayload,
    /// Do not copy payload before these TCP sequence numbers. Used to skip the rest of a long body.
    Skip { sent: Option<u32>, received: Option<u32> },
    /// Report nothing.
    Ignore,
    /// Report a sample of the requests and count the rest. `is_client` means that this side sends the
    /// requests, which are HTTP/1, Redis or MySQL. `is_pair` means that both sides are on this host, so the
    /// server counts responses and their durations and the client counts errors.
    Sample { protocol: L7Protocol, is_client: bool, is_pair: bool },
    /// Stop sampling.
    ReportAll,
    /// The socket is gone: drop its verdict.
    Clear,
}

/// One instant on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    monotonic_ns: u64,
    /// Unix time in microseconds.
    wall_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    socket: u64,
    /// The datagram's peer, because one datagram socket may have many.
    peer: Option<SocketAddr>,
}

impl Key {
    fn new(socket: u64, ends: &SocketEndpoints) -> Self {
        Self { socket, peer: (ends.transport == Transport::Udp).then_some(ends.remote) }
    }
}

/// Tracks all sockets on a host.
pub struct Sockets {
    config: Config,
    sockets: Table,
    /// The process that owns each side of a connection.
    owners: FxHashMap<SocketEndpoints, u32>,
    threads: Threads,
    thread_pools: ThreadPools,
    tasks: Tasks,
    /// Processes that serve several requests on one thread.
    loops: FxHashMap<u32, EventLoop>,
    /// Connections that are not established yet, by socket.
    connecting: FxHashMap<u64, Connecting>,
    datagrams: Datagrams,
    unix: Unix,
    plain: TlsPlaintext,
    sampling: Sampling,
    saturated: CpuBoundServers,
    busy: BusyPorts,
    brief: BriefSources,
    servers: FxHashSet<u16>,
    closed: VecDeque<(u64, Key)>,
    /// Wall clock minus monotonic clock, in microseconds.
    clock_offset_us: i64,
    swept_ns: u64,
    /// The latest event timestamp.
    latest_ns: u64,
    flows: u64,
    /// Number of entries that are peers of datagram sockets.
    datagram_peers: usize,
    correlation_id: u64,
    verdicts: Vec<(VerdictTarget, SocketVerdict)>,
    sessions: Vec<BoxedRequestRecord>,
    counters: Counters,
    /// Processes found to have unobserved TLS, not yet collected.
    unseen_tls: FxHashMap<u32, u64>,
    /// Whether new sockets are being shed.
    is_shedding: bool,
    /// Unparsed traffic that has not been collected yet.
    unparsed: UnparsedTraffic,
    /// Processes with a new socket, not yet collected.
    new_socket_pids: Vec<u32>,
}

impl Sockets {
    pub fn new(config: Config) -> Self {
        Self {
            correlation_id: config.correlation_id_base,
            sockets: Table::default(),
            owners: FxHashMap::default(),
            threads: Threads::default(),
            thread_pools: ThreadPools::default(),
            tasks: Tasks::default(),
            loops: FxHashMap::default(),
            connecting: FxHashMap::default(),
            datagrams: Datagrams::default(),
            unix: Unix::new(config.correlation_id_base),
            plain: TlsPlaintext::default(),
            sampling: Sampling::default(),
            saturated: CpuBoundServers::default(),
            busy: BusyPorts::default(),
            brief: BriefSources::default(),
            servers: FxHashSet::default(),
            closed: VecDeque::new(),
            clock_offset_us: 0,
            swept_ns: 0,
            latest_ns: 0,
            flows: 0,
            datagram_peers: 0,
            verdicts: Vec::new(),
            sessions: Vec::new(),
            counters: Counters::default(),
            unseen_tls: FxHashMap::default(),
            is_shedding: false,
            unparsed: UnparsedTraffic::default(),
            new_socket_pids: Vec::new(),
            config,
        }
    }

    /// Sets the wall clock's offset from the monotonic clock.
    pub fn set_clock(&mut self, offset_us: i64) {
        self.clock_offset_us = offset_us;
    }

    /// Registers a listening port.
    pub fn add_server_port(&mut self, port: u16) {
        self.servers.insert(port);
    }

    /// Processes one event and appends the requests that it completes.
    pub fn event(&mut self, event: &Event<'_>, out: &mut Vec<ProcessRequest>) {
        self.latest_ns = self.latest_ns.max(event.time().unwrap_or(0));
        match *event {
            Event::Transfer { time, socket, ends, tcp_seq: _, data } if ends.transport == Transport::Udp => {
                self.datagram(time, socket, ends, &data, out);
            }
            Event::Transfer { time, socket, ends, tcp_seq, data } => {
                self.transfer(time, Key::new(socket, &ends), ends, tcp_seq, &data, out);
            }
            Event::UnixTransfer { time, socket, ends, end, data } => {
                self.unix_transfer(time, socket, ends, end, &data, out);
            }
            Event::UnixPath { socket, path } => self.unix.named(socket, path),
            Event::UnixEnded { time, socket } => self.unix.ended(time, socket),
            Event::Plaintext { time, entered, session, data } => {
                self.on_plaintext(time, entered, session, &data, out)
            }
            Event::Buffered { time, session, data } => self.buffered(time, session, &data, out),
            Event::Opened { time, socket, ends, is_client } => {
                let key = Key::new(socket, &ends);
                self.end(key, out);
                self.open(key, ends, is_client, self.moment(time));
                let begun = self.connecting.remove(&socket);
                if let (Some(known), Some(Connecting { pid, correlation_id })) =
                    (self.sockets.get_mut(&key), begun)
                {
                    known.opened_for = correlation_id;
                    // The server may respond before the client's first system call is reported as finished.
                    self.owners.insert(ends, pid);
                }
                if !is_client {
                    self.servers.insert(ends.local.port());
                }
            }
            Event::Connecting { time: _, socket, task } => {
                self.on_connect(task.pid);
                self.connecting(socket, task);
            }
            Event::Closed { time, socket, closed_locally, tcp_seq } => {
                self.close(
                    time,
                    socket,
                    if closed_locally { IoDirection::Out } else { IoDirection::In },
                    tcp_seq,
                );
            }
            Event::Counted { time, socket, counts, error } => self.counted(time, socket, counts, error, out),
            Event::Cut { socket } => {
                if let Some(known) = self.sockets.get_mut(&Key { socket, peer: None }) {
                    known.expect_missing_header();
                }
            }
            Event::Sending { time, task, session } => self.sending(time, session, task),
            Event::Spawn { task, child } => self.threads.spawn(task, child),
            Event::TaskAction { task, act, other } => self.act(task, act, other),
            Event::HandOver { task, place, stream } => self.hand_over(task, place, stream),
            Event::TakeOver { task, place, stream } => self.take_over(task, place, stream),
            Event::Fields { task, way, stream, fields } => {
                self.on_reported_headers(task, way, stream, fields)
            }
            Event::Woke { time, task, other } => self.on_wakeup(time, task, other),
            Event::ThreadExit { task } => self.thread_ended(task),
            Event::Exec { task } => self.program_ended(task.pid),
        }
    }

    /// Advances the clock, removing closed sockets and expiring timed-out requests. All events before
    /// `seen_until` (monotonic, nanoseconds) must have been processed. `None` means that more events are
    /// pending: the clock then stays at the latest event, so that a lagging agent does not time out requests
    /// whose responses are still queued.
    pub fn tick(&mut self, seen_until: Option<u64>, out: &mut Vec<ProcessRequest>) {
        let now_ns = seen_until.unwrap_or(self.latest_ns);
        while let Some((due, key)) = self.closed.front().copied().filter(|(due, _)| *due <= now_ns) {
            self.closed.pop_front();
            // The address may have been reused for a new socket.
            if self.sockets.get(&key).is_some_and(|socket| socket.closed_until == Some(due)) {
                self.end(key, out);
            }
        }
        self.end_unix(now_ns, out);
        self.flush_overdue_plaintext(now_ns, out);
        if now_ns < self.swept_ns.saturating_add(SWEEP_INTERVAL_NS) {
            return;
        }
        self.swept_ns = now_ns;
        self.sweep(now_ns, out);
    }

    /// Returns the new kernel verdicts since the last call.
    pub fn take_verdicts(&mut self) -> Vec<(VerdictTarget, SocketVerdict)> {
        std::mem::take(&mut self.verdicts)
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    pub fn len(&self) -> usize {
        self.sockets.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    fn moment(&self, monotonic_ns: u64) -> Moment {
        let wall_us = (monotonic_ns / 1_000).saturating_add_signed(self.clock_offset_us);
        Moment { monotonic_ns, wall_us }
    }

    fn transfer(
        &mut self,
        time: u64,
        key: Key,
        ends: SocketEndpoints,
        tcp_seq: u32,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        // The peer may reset the connection before this system call returns, and a reset socket has no port.
        let is_reset = ends.transport == Transport::Tcp && ends.local.port() == 0;
        let ends = match is_reset.then(|| self.sockets.get(&key).map(|known| known.ends)) {
            None => ends,
            Some(Some(known)) => known,
            Some(None) => {
                self.counters.unattributed += 1;
                return;
            }
        };
        self.handle_transfer(time, key, ends, tcp_seq, None, data, out);
    }

    /// `is_client` is whether this side opened the connection, if the kernel knows.
    #[expect(clippy::too_many_arguments, reason = "all of them describe one transfer")]
    fn handle_transfer(
        &mut self,
        time: u64,
        key: Key,
        ends: SocketEndpoints,
        tcp_seq: u32,
        is_client: Option<bool>,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let now = self.moment(time);
        let is_out = data.way == IoDirection::Out;
        let touch = SocketTransfer { time, socket: key.socket, is_out, tcp_seq, length: data.length };
        self.threads.at(data.task).touch(touch);
        let known = self.sockets.get_mut(&key).map(|known| known.ends == ends);
        if known == Some(false) {
            self.end(key, out);
        }
        if known != Some(true) {
            let is_client = is_client.unwrap_or_else(|| self.is_client(&ends, data.way));
            if !self.open(key, ends, is_client, now) {
                self.counters.excess += 1;
                return;
            }
            if is_client {
                self.on_connect(data.task.pid);
            }
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.last_used_ns = time;
        if socket.pid != data.task.pid {
            socket.pid = data.task.pid;
            self.owners.insert(ends, data.task.pid);
            opening::record_new_socket(&mut self.new_socket_pids, data.task.pid);
        }
        if socket.is_shed {
            return;
        }
        let header = if socket.last_way.is_none() { proxy_header(data.payload) } else { 0 };
        let begins_tls = !socket.is_tls
            && socket.last_way.is_none()
            && metaflow_protocols::is_tls(data.payload.get(header..).unwrap_or_default());
        if begins_tls {
            socket.begin_tls();
        }
        if socket.is_tls {
            socket.unseen_tls.transfer(data.way);
            if begins_tls {
                self.set_verdict(
                    key,
                    if self.config.tls { SocketVerdict::NoPayload } else { SocketVerdict::Ignore },
                );
            }
            if is_out {
                self.send_buffered(key, data.task, tcp_seq, out);
            }
            return;
        }
        let is_gap = ends.transport == Transport::Tcp && socket.stream(data.way).is_gap(tcp_seq, data.length);
        self.counters.gaps += u64::from(is_gap);
        if header > 0 && header == data.length as usize {
            // The connection's own data starts with the next transfer.
            return;
        }
        self.handle_payload(key, now, tcp_seq, is_gap, data, out);
    }

    /// Passes bytes to the parser. HTTP/2 data is first split where requests start.
    fn handle_payload(
        &mut self,
        key: Key,
        now: Moment,
        tcp_seq: u32,
        is_gap: bool,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if socket.parser.is_none() {
            let Config { session, .. } = &self.config;
            let transport = socket.ends.transport.for_parsers();
            let port = self.unix.well_known_port(key.socket).unwrap_or_else(|| socket.server_port());
            socket.parser = Some(Box::new(ConnectionParser::with_retry(
                socket.detection_retry,
                transport,
                port,
                session,
            )));
        }
        let is_request = socket.is_client_now() == (data.way == IoDirection::Out);
        let is_multiplexed =
            is_request && (socket.protocol() == L7Protocol::Http2 || http2_frames::is_preface(data.payload));
        let begins = if is_multiplexed { http2_frames::requests(data.payload) } else { Vec::new() };
        let counts = !socket.is_tls && socket.ends.transport != Transport::Udp;
        for part in http2_frames::parts(data, &begins) {
            let tcp_seq = if counts { tcp_seq.wrapping_add(part.offset) } else { tcp_seq };
            let begins = if is_multiplexed { Some(part.begins) } else { None };
            self.parse_payload(key, now, tcp_seq, is_gap && part.offset == 0, &part.data, begins, out);
        }
    }

    /// Attributes the bytes to a request, parses them and updates the thread's correlation ID. `begins` is
    /// whether they start a request, or `None` unless the protocol is multiplexed.
    #[expect(clippy::too_many_arguments, reason = "all of them describe one chunk of data")]
    fn parse_payload(
        &mut self,
        key: Key,
        now: Moment,
        tcp_seq: u32,
        is_gap: bool,
        data: &Data<'_>,
        begins: Option<bool>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let Data { way, task, length, payload } = *data;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.has_coroutines |= task.coroutine != 0;
        let is_upkeep = begins == Some(false) && http2_frames::is_control_only(data);
        let is_turn = !is_upkeep && socket.last_way.replace(way) != Some(way);
        if is_turn && socket.is_client_now() == (way == IoDirection::Out) {
            let is_open = socket.parser.as_ref().is_some_and(|conversation| conversation.is_open());
            socket.sampling.client_turns(self.sampling.epoch, is_open);
        }
        if !is_upkeep {
            self.attribute_transfer(key, task, way, is_turn, begins);
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.has_sent |= way == IoDirection::Out;
        let socket::Socket { correlation_id, is_heuristic, is_low_confidence, .. } = *socket;
        let origin = Origin { task, correlation_id, is_heuristic, is_low_confidence, tcp_seq };
        let part = PayloadChunk { way, time_us: now.wall_us, payload, length, is_gap, is_turn };
        let protocol = socket.protocol();
        socket.feed(part, origin, &mut self.sessions);
        if socket.protocol() != protocol {
            self.update_copy_limits(key);
        }
        if is_turn {
            self.on_turn(key, task, way);
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let is_over = socket.parser.as_ref().is_some_and(|conversation| conversation.is_over());
        let skip = socket.skip(way, tcp_seq.wrapping_add(length));
        let first = out.len();
        let next = self.next_request_id(key, way);
        self.emit_requests(key, out);
        self.after_requests(task, way, next, &out[first..]);
        if is_over {
            self.abandon(key, now.wall_us);
        } else if let Some(skip) = skip {
            self.set_verdict(key, skip);
        }
    }

    /// Converts the parser's request records into `ProcessRequest`s.
    fn emit_requests(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        if self.sessions.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.sampling.reported += self.sessions.len() as u64;
        socket.sampling.reported(self.sampling.epoch, &self.sessions);
        let ends = socket.ends;
        let peer_pid = self.peer_pid(key, ends);
        self.unix.name(key.socket, &mut self.sessions);
        let sessions = std::mem::take(&mut self.sessions);
        self.record_served(key, sessions.len(), |activity| {
            sessions.iter().for_each(|session| activity.session(session));
        });
        self.sessions = sessions;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let mut overlap = false;
        for session in self.sessions.iter().filter(|session| session.l7_type == L7Type::Session) {
            overlap |= session.start_time < socket.served_until;
            socket.served_until = socket.served_until.max(session.end_time);
        }
        let (pid, is_client) = (socket.pid, socket.is_client_now());
        if overlap && !is_client && !socket.has_coroutines {
            self.mark_event_loop(pid, false);
        }
        let is_loop = self.loops.contains_key(&pid);
        let Some(socket) = self.sockets.get(&key) else { return };
        for session in self.sessions.drain(..) {
            let mut call = socket.call(session, peer_pid, is_loop);
            self.thread_pools.link(&mut call, self.latest_ns);
            out.push(call);
        }
    }

    /// The peer process, if it is on this host.
    fn peer_pid(&self, key: Key, ends: SocketEndpoints) -> u32 {
        self.owners.get(&ends.other()).copied().unwrap_or_else(|| self.unix.peer_pid(key.socket))
    }
}

/// Allocates the correlation ID after `last`. 0 means none.
fn next_correlation_id(last: &mut u64) -> u64 {
    *last = last.wrapping_add(1).max(1);
    *last
}
