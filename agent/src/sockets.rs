//! Turns what processes send and receive through their sockets into requests, and links each request to the
//! ones that it causes.
//!
//! Pure: events come in with their times, calls go out. The protocol parsers are those of the packet path
//! (`session`, `protocol`).
//!
//! Requests are linked by thread. An incoming request gets a number of its own (`trace`), and its thread
//! works for it from then on. Whatever the thread asks of others carries the number, and so does the answer,
//! which makes the thread that reads it work for that number again. That is also right for event loops that
//! handle one event at a time. When the response is complete, the thread works for nothing. Processes that
//! handle several requests on one thread are detected (`event_loops`): their requests are linked in the same
//! way, but the row marks the link as a guess.
//!
//! This is done here and not in the kernel, because only the parsers know when a response is complete, and
//! that separates requests that follow one another on a thread. Where coroutines are visible (goroutines,
//! tasks of tokio), they take the place of threads, and a new one works for what its creator works for. Tasks
//! of tokio also pass requests on through queues (`tokio_tasks`).
//!
//! TLS: a library hands over plain text and the address of its session. It belongs to the socket that the
//! same thread used during that call. If the thread used none, because the data was there before, it belongs
//! to the socket that the session had last (`tls_plaintext`).
//!
//! Leaves out: how events are collected (`probes`, `events`), counting each request once (`emit`).

mod attribution;
mod buffered_tls;
mod busy_ports;
mod coroutines;
mod counters;
mod datagrams;
mod event_loops;
mod expiry;
mod http2_frames;
mod long_answers;
mod lost_records;
mod merge_calls;
mod opening;
mod sampling;
mod saturated_servers;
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
use self::datagrams::Datagrams;
use self::event_loops::{Connecting, Loop};
use self::long_answers::BriefSources;
pub use self::merge_calls::merge_calls;
use self::sampling::Sampling;
pub use self::sampling::{Exchanges, Pace};
use self::saturated_servers::Saturated;
use self::socket::Part;
use self::stream::Origin;
use self::table::Table;
use self::thread_pools::ThreadPools;
use self::threads::{Threads, Touch};
use self::tls_plaintext::Plain;
use self::tokio_tasks::Tasks;
use self::unix::Unix;
use crate::events::{Data, Event, SocketEnds, Way};
use crate::flow::FlowFacts;
use crate::metrics::Unread;
use crate::session::{self, Conversation, SessionBox, Transport, proxy_header};

/// Set in the flow ids of sockets, so that they never equal an id of the packet path.
const FLOW_BIT: u64 = 1 << 63;
/// How long a closed socket is kept: another CPU may report its last bytes after the close.
const CLOSED_KEPT_NS: u64 = 200_000_000;
/// How often to look for requests without an answer and for silent sockets.
const LOOK_EVERY_NS: u64 = 1_000_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Most sockets to follow at the same time.
    pub sockets_max: usize,
    pub session: Arc<session::Config>,
    /// Whether the probes can report the plain text of TLS libraries.
    pub tls: bool,
    /// The first request gets the next number. No other agent may have used numbers from here on.
    pub trace_base: u64,
}

/// A request as seen by one of the two processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub facts: FlowFacts,
    /// `ClientProcess` or `ServerProcess`.
    pub point: ObservationPoint,
    /// 0 when unknown or on another host.
    pub client_pid: u32,
    pub server_pid: u32,
    /// The threads that handled the request and the response.
    pub threads: [u32; 2],
    /// The same for coroutines, unique on this host; 0 where there are none.
    pub coroutines: [u64; 2],
    pub traces: [u64; 2],
    /// The request that the process worked for, as far as it can be guessed. `traces` has it only where the
    /// guess is believed.
    pub worked_for: u64,
    pub source: SyscallTraceSource,
    pub session: SessionBox,
    /// Set if this stands for many similar requests that the kernel only counted.
    pub counted: Option<Exchanges>,
}

/// The socket that a verdict is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerdictTarget {
    pub socket: u64,
    /// Local and remote port of a TCP connection. The socket's number is an address in the kernel, which may
    /// belong to another connection by the time the verdict arrives. 0: any.
    pub ports: [u16; 2],
}

impl VerdictTarget {
    fn any_ports(socket: u64) -> Self {
        Self { socket, ports: [0; 2] }
    }
}

/// What the kernel does with a socket's data from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketVerdict {
    /// Do not copy payload.
    NoPayload,
    /// Do not copy payload before these TCP sequence numbers: the rest of a long body.
    Skip { sent: Option<u32>, received: Option<u32> },
    /// Report nothing.
    Ignore,
    /// Report a sample of the requests and count the others. `is_client`: this end sends the requests, which
    /// are HTTP/1, Redis or MySQL. `is_pair`: both ends are on this host, so the server counts responses and
    /// their durations, and the client counts errors.
    Sample { protocol: L7Protocol, is_client: bool, is_pair: bool },
    /// Stop sampling.
    ReportAll,
    /// The socket is gone: drop its verdict.
    Forget,
}

/// The same moment on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    monotonic_ns: u64,
    /// Microseconds since 1970.
    wall_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    socket: u64,
    /// The other end of a datagram, because one datagram socket may talk to many.
    partner: Option<SocketAddr>,
}

impl Key {
    fn new(socket: u64, ends: &SocketEnds) -> Self {
        Self { socket, partner: (ends.transport == Transport::Udp).then_some(ends.remote) }
    }
}

/// All sockets of a host.
pub struct Sockets {
    config: Config,
    sockets: Table,
    /// Which process has which end of a connection.
    owners: FxHashMap<SocketEnds, u32>,
    threads: Threads,
    thread_pools: ThreadPools,
    tasks: Tasks,
    /// Processes that work for several requests on one thread.
    loops: FxHashMap<u32, Loop>,
    /// Connections that are not established yet, by socket.
    connecting: FxHashMap<u64, Connecting>,
    datagrams: Datagrams,
    unix: Unix,
    plain: Plain,
    sampling: Sampling,
    saturated: Saturated,
    busy: BusyPorts,
    brief: BriefSources,
    servers: FxHashSet<u16>,
    closed: VecDeque<(u64, Key)>,
    /// Wall clock minus monotonic clock, microseconds.
    clock_offset_us: i64,
    looked_ns: u64,
    /// The latest time of any event.
    latest_ns: u64,
    flows: u64,
    /// How many of the sockets are partners of datagram sockets.
    partners: usize,
    trace: u64,
    verdicts: Vec<(VerdictTarget, SocketVerdict)>,
    sessions: Vec<SessionBox>,
    counters: Counters,
    /// Processes that were found to have unseen TLS, not yet taken.
    unseen_tls: FxHashMap<u32, u64>,
    /// Whether new sockets are left out.
    leaves_out: bool,
    /// What was not read on connections, not yet taken.
    unread: Unread,
    /// Processes with a new socket, not yet taken.
    speakers: Vec<u32>,
}

impl Sockets {
    pub fn new(config: Config) -> Self {
        Self {
            trace: config.trace_base,
            sockets: Table::default(),
            owners: FxHashMap::default(),
            threads: Threads::default(),
            thread_pools: ThreadPools::default(),
            tasks: Tasks::default(),
            loops: FxHashMap::default(),
            connecting: FxHashMap::default(),
            datagrams: Datagrams::default(),
            unix: Unix::new(config.trace_base),
            plain: Plain::default(),
            sampling: Sampling::default(),
            saturated: Saturated::default(),
            busy: BusyPorts::default(),
            brief: BriefSources::default(),
            servers: FxHashSet::default(),
            closed: VecDeque::new(),
            clock_offset_us: 0,
            looked_ns: 0,
            latest_ns: 0,
            flows: 0,
            partners: 0,
            verdicts: Vec::new(),
            sessions: Vec::new(),
            counters: Counters::default(),
            unseen_tls: FxHashMap::default(),
            leaves_out: false,
            unread: Unread::default(),
            speakers: Vec::new(),
            config,
        }
    }

    /// Sets by how much the wall clock is ahead of the monotonic clock.
    pub fn set_clock(&mut self, offset_us: i64) {
        self.clock_offset_us = offset_us;
    }

    /// Notes that something listens on this port.
    pub fn server_port(&mut self, port: u16) {
        self.servers.insert(port);
    }

    /// Takes in one event and appends the calls that it completes.
    pub fn event(&mut self, event: &Event<'_>, out: &mut Vec<Call>) {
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
            Event::Named { socket, path } => self.unix.named(socket, path),
            Event::UnixEnded { time, socket } => self.unix.ended(time, socket),
            Event::Plain { time, entered, session, data } => {
                self.plain_text(time, entered, session, &data, out)
            }
            Event::Buffered { time, session, data } => self.buffered(time, session, &data, out),
            Event::Opened { time, socket, ends, is_client } => {
                let key = Key::new(socket, &ends);
                self.end(key, out);
                self.open(key, ends, is_client, self.moment(time));
                let begun = self.connecting.remove(&socket);
                if let (Some(known), Some(Connecting { pid, trace })) = (self.sockets.get_mut(&key), begun) {
                    known.begun_for = trace;
                    // The server may have answered before the end of the client's first call is reported.
                    self.owners.insert(ends, pid);
                }
                if !is_client {
                    self.servers.insert(ends.local.port());
                }
            }
            Event::Connecting { time: _, socket, task } => {
                self.asks(task.pid);
                self.connecting(socket, task);
            }
            Event::Closed { time, socket, by_this_end, tcp_seq } => {
                self.close(time, socket, if by_this_end { Way::Out } else { Way::In }, tcp_seq);
            }
            Event::Counted { time, socket, counts, error } => self.counted(time, socket, counts, error, out),
            Event::Cut { socket } => {
                if let Some(known) = self.sockets.get_mut(&Key { socket, partner: None }) {
                    known.cut();
                }
            }
            Event::Sending { time, task, session } => self.sending(time, session, task),
            Event::Spawn { task, child } => self.threads.spawn(task, child),
            Event::Act { task, act, other } => self.act(task, act, other),
            Event::HandOver { task, place, stream } => self.hand_over(task, place, stream),
            Event::TakeOver { task, place, stream } => self.take_over(task, place, stream),
            Event::Fields { task, way, stream, fields } => self.told(task, way, stream, fields),
            Event::Woke { time, task, other } => self.woke(time, task, other),
            Event::ThreadExit { task } => self.thread_ended(task),
            Event::Exec { task } => self.program_ended(task.pid),
        }
    }

    /// Advances the clock: ends closed sockets and gives up requests that wait too long. All events before
    /// `seen_until` (monotonic, nanoseconds) must have been taken in. With `None` more events are waiting,
    /// and the clock stays at the latest event, so that a late agent does not give up answers that are on
    /// their way.
    pub fn tick(&mut self, seen_until: Option<u64>, out: &mut Vec<Call>) {
        let now_ns = seen_until.unwrap_or(self.latest_ns);
        while let Some((due, key)) = self.closed.front().copied().filter(|(due, _)| *due <= now_ns) {
            self.closed.pop_front();
            // The address may belong to a new socket by now.
            if self.sockets.get(&key).is_some_and(|socket| socket.closed_until == Some(due)) {
                self.end(key, out);
            }
        }
        self.end_unix(now_ns, out);
        self.tell_overdue(now_ns, out);
        if now_ns < self.looked_ns.saturating_add(LOOK_EVERY_NS) {
            return;
        }
        self.looked_ns = now_ns;
        self.look(now_ns, out);
    }

    /// New verdicts for the kernel since the last call.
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
        ends: SocketEnds,
        tcp_seq: u32,
        data: &Data<'_>,
        out: &mut Vec<Call>,
    ) {
        // The peer may reset the connection before this call ends, and a socket that was reset has no port
        // any more.
        let is_reset = ends.transport == Transport::Tcp && ends.local.port() == 0;
        let ends = match is_reset.then(|| self.sockets.get(&key).map(|known| known.ends)) {
            None => ends,
            Some(Some(known)) => known,
            Some(None) => {
                self.counters.unplaced += 1;
                return;
            }
        };
        self.carry(time, key, ends, tcp_seq, None, data, out);
    }

    /// `is_client`: whether this end began the connection, if the kernel knows.
    #[expect(clippy::too_many_arguments, reason = "what is known of a transfer")]
    fn carry(
        &mut self,
        time: u64,
        key: Key,
        ends: SocketEnds,
        tcp_seq: u32,
        is_client: Option<bool>,
        data: &Data<'_>,
        out: &mut Vec<Call>,
    ) {
        let now = self.moment(time);
        let is_out = data.way == Way::Out;
        let touch = Touch { time, socket: key.socket, is_out, tcp_seq, length: data.length };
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
                self.asks(data.task.pid);
            }
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.used = time;
        if socket.pid != data.task.pid {
            socket.pid = data.task.pid;
            self.owners.insert(ends, data.task.pid);
            opening::note(&mut self.speakers, data.task.pid);
        }
        if socket.is_left_out {
            return;
        }
        let header = if socket.last_way.is_none() { proxy_header(data.payload) } else { 0 };
        let begins_tls = !socket.is_tls
            && socket.last_way.is_none()
            && session::is_tls(data.payload.get(header..).unwrap_or_default());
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
            // The connection itself begins with the next transfer.
            return;
        }
        self.talk(key, now, tcp_seq, is_gap, data, out);
    }

    /// Hands bytes to the conversation. With HTTP/2 they are cut first where requests begin.
    fn talk(
        &mut self,
        key: Key,
        now: Moment,
        tcp_seq: u32,
        is_gap: bool,
        data: &Data<'_>,
        out: &mut Vec<Call>,
    ) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if socket.conversation.is_none() {
            let Config { session, .. } = &self.config;
            let transport = socket.ends.transport.of_protocols();
            let port = self.unix.usual_port(key.socket).unwrap_or_else(|| socket.server_port());
            socket.conversation = Some(Box::new(Conversation::anew(socket.looks, transport, port, session)));
        }
        let asks = socket.is_client_now() == (data.way == Way::Out);
        let is_multiplexed =
            asks && (socket.protocol() == L7Protocol::Http2 || http2_frames::is_preface(data.payload));
        let begins = if is_multiplexed { http2_frames::requests(data.payload) } else { Vec::new() };
        let counts = !socket.is_tls && socket.ends.transport != Transport::Udp;
        for part in http2_frames::parts(data, &begins) {
            let tcp_seq = if counts { tcp_seq.wrapping_add(part.offset) } else { tcp_seq };
            let begins = if is_multiplexed { Some(part.begins) } else { None };
            self.say(key, now, tcp_seq, is_gap && part.offset == 0, &part.data, begins, out);
        }
    }

    /// Finds out which request the bytes belong to, parses them, and updates what the thread works for.
    /// `begins`: whether a request begins with them; `None` unless the protocol carries several requests at
    /// the same time.
    #[expect(clippy::too_many_arguments, reason = "what is known of bytes")]
    fn say(
        &mut self,
        key: Key,
        now: Moment,
        tcp_seq: u32,
        is_gap: bool,
        data: &Data<'_>,
        begins: Option<bool>,
        out: &mut Vec<Call>,
    ) {
        let Data { way, task, length, payload } = *data;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.has_coroutines |= task.coroutine != 0;
        let is_upkeep = begins == Some(false) && http2_frames::is_upkeep(data);
        let is_turn = !is_upkeep && socket.last_way.replace(way) != Some(way);
        if is_turn && socket.is_client_now() == (way == Way::Out) {
            let is_open = socket.conversation.as_ref().is_some_and(|conversation| conversation.is_open());
            socket.sampling.asked(self.sampling.looks, is_open);
        }
        if !is_upkeep {
            self.work_for(key, task, way, is_turn, begins);
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.has_sent |= way == Way::Out;
        let socket::Socket { trace, is_guess, is_doubted, .. } = *socket;
        let origin = Origin { task, trace, is_guess, is_doubted, tcp_seq };
        let part = Part { way, time_us: now.wall_us, payload, length, is_gap, is_turn };
        let protocol = socket.protocol();
        socket.feed(part, origin, &mut self.sessions);
        if socket.protocol() != protocol {
            self.learn_sources(key);
        }
        if is_turn {
            self.turn(key, task, way);
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let is_over = socket.conversation.as_ref().is_some_and(|conversation| conversation.is_over());
        let skip = socket.skip(way, tcp_seq.wrapping_add(length));
        let first = out.len();
        let next = self.follow(key, way);
        self.hand_out(key, out);
        self.after(task, way, next, &out[first..]);
        if is_over {
            self.give_up(key, now.wall_us);
        } else if let Some(skip) = skip {
            self.set_verdict(key, skip);
        }
    }

    /// Turns the sessions that the parser returned into calls.
    fn hand_out(&mut self, key: Key, out: &mut Vec<Call>) {
        if self.sessions.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.sampling.told += self.sessions.len() as u64;
        socket.sampling.told(self.sampling.looks, &self.sessions);
        let ends = socket.ends;
        let peer_pid = self.peer_pid(key, ends);
        self.unix.name(key.socket, &mut self.sessions);
        let sessions = std::mem::take(&mut self.sessions);
        self.serves(key, sessions.len(), |activity| {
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
            self.is_loop(pid, false);
        }
        let is_loop = self.loops.contains_key(&pid);
        let Some(socket) = self.sockets.get(&key) else { return };
        for session in self.sessions.drain(..) {
            let mut call = socket.call(session, peer_pid, is_loop);
            self.thread_pools.link(&mut call, self.latest_ns);
            out.push(call);
        }
    }

    /// The process at the other end, if it is on this host.
    fn peer_pid(&self, key: Key, ends: SocketEnds) -> u32 {
        self.owners.get(&ends.other()).copied().unwrap_or_else(|| self.unix.peer_pid(key.socket))
    }
}

/// Gives out the number after `last`. 0 stands for none.
fn next_trace(last: &mut u64) -> u64 {
    *last = last.wrapping_add(1).max(1);
    *last
}
