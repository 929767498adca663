//! Turns the data that processes send and receive on their sockets into requests. Along the way, it keeps
//! `correlation` and `overload` informed and applies their results.
//!
//! Does no I/O: it takes timestamped events and returns requests. The protocol parsers are shared with packet
//! capture.
//!
//! For TLS, the library probe reports plaintext and the address of the TLS session. The plaintext belongs to
//! the socket that the same thread used during that call. If the thread used none because the data was
//! already buffered, it belongs to the session's last socket (`tls`).

mod datagrams;
mod http2_frames;
mod lifecycle;
mod payload;
mod socket;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod unix;
mod verdicts;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metaflow_protocols::{BoxedRequestRecord, Transport, UnparsedTraffic};
use rustc_hash::{FxHashMap, FxHashSet};

use self::datagrams::Datagrams;
use self::table::Table;
use self::tls::TlsSessions;
use self::unix::Unix;
use crate::ebpf::correlation::{Correlator, Wakeup};
use crate::ebpf::events::{self, Event, IoDirection, LOST_MAX, SocketEndpoints, Task};
use crate::ebpf::overload::{Evaluation, Overload};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::Verdicts;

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

/// Cumulative counts of socket data that could not be used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Events from sockets beyond the tracking limit.
    pub excess: u64,
    /// Plaintext whose socket was not found, and the last bytes of reset connections.
    pub unattributed: u64,
    /// Transfers preceded by missed bytes.
    pub gaps: u64,
    /// TLS connections whose plaintext no probe reported.
    pub unseen_tls: u64,
    /// Sockets shed because the agent exceeded its limits.
    pub shed: u64,
}

/// One instant on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Moment {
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
    correlator: Correlator,
    overload: Overload,
    datagrams: Datagrams,
    unix: Unix,
    tls: TlsSessions,
    /// Listening ports.
    servers: FxHashSet<u16>,
    /// Closed sockets with their removal times.
    closed: VecDeque<(u64, Key)>,
    /// Wall clock minus monotonic clock, in microseconds.
    clock_offset_us: i64,
    swept_ns: u64,
    /// The latest event timestamp.
    latest_ns: u64,
    flows: u64,
    verdicts: Verdicts,
    /// Parser output that has not been emitted yet.
    records: Vec<BoxedRequestRecord>,
    counters: Counters,
    /// Unparsed traffic that has not been collected yet.
    unparsed: UnparsedTraffic,
    /// Processes with a new socket, not yet collected.
    new_socket_pids: Vec<u32>,
}

impl Sockets {
    pub fn new(config: Config) -> Self {
        Self {
            sockets: Table::default(),
            owners: FxHashMap::default(),
            correlator: Correlator::new(config.correlation_id_base),
            overload: Overload::default(),
            datagrams: Datagrams::default(),
            unix: Unix::new(config.correlation_id_base),
            tls: TlsSessions::default(),
            servers: FxHashSet::default(),
            closed: VecDeque::new(),
            clock_offset_us: 0,
            swept_ns: 0,
            latest_ns: 0,
            flows: 0,
            verdicts: Vec::new(),
            records: Vec::new(),
            counters: Counters::default(),
            unparsed: UnparsedTraffic::default(),
            new_socket_pids: Vec::new(),
            config,
        }
    }

    /// Sets the wall clock's offset from the monotonic clock.
    pub fn set_clock(&mut self, offset_us: i64) {
        self.clock_offset_us = offset_us;
    }

    /// Updates the parsing and redaction settings.
    pub fn set_session_config(&mut self, session: Arc<metaflow_protocols::Config>) {
        let parsers = self.sockets.iter_mut().filter_map(|(_, socket)| socket.parser.as_mut());
        parsers.for_each(|parser| parser.set_config(&session));
        self.config.session = session;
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
                self.on_opened(time, socket, ends, is_client, out)
            }
            Event::Connecting { time: _, socket, task } => {
                self.overload.on_connect(task.pid, &mut self.sockets, &mut self.verdicts);
                self.correlator.on_connecting(socket, task);
            }
            Event::Closed { time, socket, closed_locally, tcp_seq } => {
                let way = if closed_locally { IoDirection::Out } else { IoDirection::In };
                self.close(time, socket, way, tcp_seq);
            }
            Event::Counted { time, socket, counts, error } => self.counted(time, socket, counts, error, out),
            Event::Cut { socket } => {
                if let Some(known) = self.sockets.get_mut(&Key { socket, peer: None }) {
                    known.expect_missing_header();
                }
            }
            Event::Sending { time, task, session } => self.sending(time, session, task),
            Event::Spawn { task, child } => self.correlator.on_spawn(task, child),
            Event::TaskAction { task, act, other } => self.correlator.on_task_action(task, act, other),
            Event::HandOver { task, place, stream } => {
                let socket = self.last_socket(task).and_then(|key| self.sockets.connection(key));
                self.correlator.on_hand_over(task, place, stream, socket);
            }
            Event::TakeOver { task, place, stream } => {
                let socket = self.last_socket(task).and_then(|key| self.sockets.connection(key));
                self.correlator.on_take_over(task, place, stream, socket);
            }
            Event::Fields { task, way, stream, fields } => {
                self.on_reported_headers(task, way, stream, fields)
            }
            Event::Woke { time, task, other } => self.on_wakeup(time, task, Task { thread: other, ..task }),
            Event::ThreadExit { task } => self.on_thread_exit(task),
            Event::Exec { task } => {
                self.correlator.on_exec(task.pid);
                self.overload.on_program_end(task.pid);
            }
        }
    }

    /// Handles lost records for these sockets (paired with 0) and TLS sessions (paired with their process). A
    /// response may have been among them, so their pending requests do not prove that a server hung or a
    /// client gave up.
    pub fn on_lost_records(&mut self, lost: &[[u64; 2]]) {
        if lost.is_empty() {
            return;
        }
        self.overload.on_lost_records();
        let sockets: FxHashSet<u64> = lost
            .iter()
            .filter_map(|[number, pid]| match pid {
                0 => Some(*number),
                pid => self.tls.socket((*pid as u32, *number)),
            })
            .collect();
        // The kernel tracks no more than this, so any socket may be affected.
        let is_any = lost.len() >= LOST_MAX as usize;
        for (key, socket) in self.sockets.iter_mut() {
            if let Some(parser) = &mut socket.parser
                && (is_any || sockets.contains(&key.socket))
            {
                parser.mark_uncertain();
            }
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
    pub fn take_verdicts(&mut self) -> Verdicts {
        std::mem::take(&mut self.verdicts)
    }

    /// Returns the processes that used a new socket since the last call.
    pub fn take_new_socket_pids(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.new_socket_pids)
    }

    /// Returns the processes for which the kernel should start reporting thread wakeups.
    pub fn take_thread_pools(&mut self) -> Vec<u32> {
        self.correlator.take_thread_pools()
    }

    pub fn overload(&mut self) -> &mut Overload {
        &mut self.overload
    }

    /// Requests reported since the last call of [`Self::sample`], as a percentage of the per-second budget.
    pub fn reported_percent(&self, rows_max: u32) -> u64 {
        self.overload.reported_percent(rows_max, self.sockets.len())
    }

    /// Decides which connections to sample. Call when the `SamplingTimer` is due, with the row limit per
    /// second (0 for unlimited) and the duration over which the requests since the last call arrived. Returns
    /// the fraction of 2^32 of requests that the kernel should report on sampled connections, or 0 if none is
    /// sampled.
    pub fn sample(&mut self, rows_max: u32, time: Duration) -> u32 {
        let evaluation = Evaluation { rows_max, time, now_ns: self.latest_ns };
        self.overload.sample(evaluation, &mut self.sockets, &mut self.verdicts)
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

    /// The connection that a task used last.
    fn last_socket(&mut self, task: Task) -> Option<Key> {
        Some(Key { socket: self.tls.thread(task).last_socket()?, peer: None })
    }

    /// Forwards header fields that a task has read or is about to write.
    fn on_reported_headers(&mut self, task: Task, way: IoDirection, stream: u32, fields: &[u8]) {
        let Some(socket) = self.last_socket(task).and_then(|key| self.sockets.get_mut(&key)) else { return };
        let direction = socket.direction(way);
        if let Some(parser) = &mut socket.parser {
            let fields: Vec<_> = events::fields(fields).collect();
            parser.on_reported_headers(direction, stream, &fields, way == IoDirection::Out);
        }
    }

    fn on_wakeup(&mut self, time: u64, waker: Task, woken: Task) {
        let woken_transfer_at = self.tls.thread(woken).last().map_or(0, |transfer| transfer.time);
        self.correlator.on_wakeup(Wakeup { time, waker, woken, woken_transfer_at });
    }

    fn on_thread_exit(&mut self, task: Task) {
        self.tls.remove_thread(task.thread);
        self.correlator.on_thread_exit(task);
        if task.thread == task.pid {
            self.overload.on_program_end(task.pid);
        }
    }
}
