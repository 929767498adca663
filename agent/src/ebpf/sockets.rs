//! Turns the data that processes send and receive on their sockets into requests. Along the way, it keeps
//! `correlation` and `overload` informed and applies their results.
//!
//! Does no I/O: it takes timestamped events and returns requests. The protocol parsers are shared with packet
//! capture.
//!
//! `lifecycle` decides which sockets are tracked, and `pipeline` turns their payload into requests.
//! `datagrams`, `unix` and `tls` supply what the kernel does not report for these kinds of traffic.
//!
//! For TLS, the library probe reports plaintext and the address of the TLS session. The plaintext belongs to
//! the socket that the same thread used during that call. If the thread used none, the socket is found by
//! the session's ciphertext (`tls`).

mod datagrams;
mod http2_frames;
mod lifecycle;
mod owners;
mod pipeline;
mod socket;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod unix;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metaflow_protocols::{Transport, UnparsedTraffic, proxy_header, transaction_id};
use metaflow_schema::enums::L7Protocol;
use rustc_hash::{FxHashMap, FxHashSet};

use self::datagrams::Datagrams;
use self::lifecycle::Lifecycle;
use self::pipeline::Pipeline;
use self::table::Table;
use self::tls::{SocketTransfer, TlsSessions};
use crate::ebpf::correlation::{Connection, Wakeup};
use crate::ebpf::events::{self, Data, Event, IoDirection, LOST_MAX, SocketEndpoints, Task, UnixSocketInfo};
use crate::ebpf::overload::{Evaluation, Overload};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::{SocketVerdict, VerdictTarget, Verdicts};

/// How often to check for timed-out requests and idle sockets.
const SWEEP_INTERVAL_NS: u64 = 1_000_000_000;
/// The end of a coroutine is not observed. One without an open socket is evicted after being idle for one to
/// two of these periods.
const COROUTINE_TTL_NS: u64 = 120_000_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Maximum number of tracked sockets.
    pub sockets_max: usize,
    pub parser_config: Arc<metaflow_protocols::Config>,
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
    fn new(socket: u64, endpoints: &SocketEndpoints) -> Self {
        Self { socket, peer: (endpoints.transport == Transport::Udp).then_some(endpoints.remote) }
    }
}

/// Tracks all sockets on a host, and routes each event to the parts that handle it.
pub struct Sockets {
    pipeline: Pipeline,
    lifecycle: Lifecycle,
    datagrams: Datagrams,
    tls: TlsSessions,
    /// The verdict on encrypted connections, whose transfers matter only if probes report their plaintext.
    tls_verdict: SocketVerdict,
    swept_ns: u64,
    coroutines_expired_ns: u64,
    /// Transfers preceded by missed bytes.
    gaps: u64,
    /// Transfers on reset connections that are not tracked.
    unattributed: u64,
}

impl Sockets {
    pub fn new(config: Config) -> Self {
        Self {
            lifecycle: Lifecycle::new(&config),
            datagrams: Datagrams::default(),
            tls: TlsSessions::default(),
            tls_verdict: if config.tls { SocketVerdict::NoPayload } else { SocketVerdict::Ignore },
            swept_ns: 0,
            coroutines_expired_ns: 0,
            gaps: 0,
            unattributed: 0,
            pipeline: Pipeline::new(config),
        }
    }

    /// Sets the wall clock's offset from the monotonic clock.
    pub fn set_clock(&mut self, offset_us: i64) {
        self.pipeline.set_clock(offset_us);
    }

    /// Updates the parsing and redaction settings.
    pub fn set_parser_config(&mut self, parser_config: Arc<metaflow_protocols::Config>) {
        self.pipeline.set_parser_config(parser_config);
    }

    /// Registers a listening port. `ip_protocol` is the IANA protocol number.
    pub fn add_server_port(&mut self, ip_protocol: u8, port: u16) {
        self.lifecycle.servers.insert(ip_protocol, port);
    }

    /// Processes one event and appends the requests that it completes.
    pub fn event(&mut self, event: &Event<'_>, out: &mut Vec<ProcessRequest>) {
        let pipeline = &mut self.pipeline;
        pipeline.latest_ns = pipeline.latest_ns.max(event.time().unwrap_or(0));
        match *event {
            Event::Transfer { time, socket, endpoints, tcp_seq: _, data }
                if endpoints.transport == Transport::Udp =>
            {
                self.datagram(time, socket, endpoints, &data, out);
            }
            Event::Transfer { time, socket, endpoints, tcp_seq, data } => {
                self.transfer(time, Key::new(socket, &endpoints), endpoints, tcp_seq, &data, out);
            }
            Event::UnixTransfer { time, socket, endpoints, end, data } => {
                self.unix_transfer(time, socket, endpoints, end, &data, out);
            }
            Event::UnixPath { socket, path } => pipeline.unix.named(socket, path),
            Event::UnixEnded { time, socket } => pipeline.unix.ended(time, socket),
            Event::Plaintext { time, entered, session, data } => {
                self.tls.on_plaintext(pipeline, time, entered, session, &data, out)
            }
            Event::Ciphertext { entered, session, data } => {
                self.tls.on_ciphertext(pipeline, entered, session, &data)
            }
            Event::Context { task, act, context } => pipeline.correlator.on_context(task, act, context),
            Event::Declared { task, declaration } => pipeline.declare(task, declaration),
            Event::Deferred { task, key } => pipeline.declarations.defer(task, key),
            Event::Resumed { task, key } => pipeline.declarations.resume(task, key),
            Event::Layered { task, socket } => self.tls.on_layered(pipeline, task.pid, socket),
            Event::Buffered { time, session, data } => self.tls.buffered(pipeline, time, session, &data, out),
            Event::Opened { time, socket, endpoints, is_client } => {
                self.lifecycle.on_opened(pipeline, time, socket, endpoints, is_client, out)
            }
            Event::Connecting { time: _, socket, task } => {
                pipeline.overload.on_connect(task.pid, &mut pipeline.sockets, &mut pipeline.verdicts);
                pipeline.correlator.on_connecting(socket, task);
            }
            Event::Closed { time, socket, closed_locally, tcp_seq, failed } => {
                self.lifecycle.brief_sockets.extend(failed.zip(pipeline.correlator.connecting_pid(socket)));
                let io_direction = if closed_locally { IoDirection::Out } else { IoDirection::In };
                self.lifecycle.close(pipeline, time, socket, io_direction, tcp_seq);
            }
            Event::Counted { time, socket, counts, error } => {
                pipeline.counted(time, socket, counts, error, out)
            }
            Event::Cut { socket } => {
                if let Some(known) = pipeline.sockets.get_mut(&Key { socket, peer: None }) {
                    known.expect_missing_header();
                }
            }
            Event::Sending { time, task, session } => self.tls.sending(time, session, task),
            Event::Spawn { task, child } => pipeline.correlator.on_spawn(task, child),
            Event::TaskAction { task, act, other } => pipeline.correlator.on_task_action(task, act, other),
            Event::HandOver { task, object, stream } => {
                let socket = last_connection(&mut self.tls, &mut pipeline.sockets, task);
                pipeline.correlator.on_hand_over(task, object, stream, socket);
            }
            Event::TakeOver { task, object, stream } => {
                let socket = last_connection(&mut self.tls, &mut pipeline.sockets, task);
                pipeline.correlator.on_take_over(task, object, stream, socket);
            }
            Event::Fields { task, io_direction, stream, fields } => {
                self.on_reported_headers(task, io_direction, stream, fields)
            }
            Event::Woke { time, task, other } => self.on_wakeup(time, task, Task { thread: other, ..task }),
            Event::ThreadExit { task } => self.on_thread_exit(task),
            Event::Exec { task } => {
                pipeline.correlator.on_exec(task.pid);
                pipeline.overload.on_program_end(task.pid);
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
        self.pipeline.overload.on_lost_records();
        let sockets: FxHashSet<u64> = lost
            .iter()
            .filter_map(|[number, pid]| match pid {
                0 => Some(*number),
                pid => self.tls.socket((*pid as u32, *number)),
            })
            .collect();
        // The kernel tracks no more than this, so any socket may be affected.
        let is_any = lost.len() >= LOST_MAX as usize;
        for (key, socket) in self.pipeline.sockets.iter_mut() {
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
        let now_ns = seen_until.unwrap_or(self.pipeline.latest_ns);
        self.lifecycle.remove_closed(&mut self.pipeline, now_ns, out);
        self.tls.flush_overdue_plaintext(&mut self.pipeline, now_ns, out);
        if now_ns < self.swept_ns.saturating_add(SWEEP_INTERVAL_NS) {
            return;
        }
        self.swept_ns = now_ns;
        self.datagrams.sweep(now_ns, &mut self.pipeline.verdicts);
        self.lifecycle.sweep(&mut self.pipeline, now_ns, out);
        if now_ns >= self.coroutines_expired_ns.saturating_add(COROUTINE_TTL_NS) {
            self.coroutines_expired_ns = now_ns;
            self.tls.expire_coroutines(&self.pipeline);
            self.pipeline.correlator.expire_coroutines(|worker| self.tls.has_worker(worker));
        }
    }

    /// Returns the new kernel verdicts since the last call.
    pub fn take_verdicts(&mut self) -> Verdicts {
        std::mem::take(&mut self.pipeline.verdicts)
    }

    /// Returns the processes that used a new socket since the last call.
    pub fn take_new_socket_pids(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.lifecycle.new_socket_pids)
    }

    /// Returns the new client sockets since the last call, with their processes. Many are gone before a scan
    /// of the host can find them.
    pub fn take_brief_sockets(&mut self) -> Vec<(SocketEndpoints, u32)> {
        std::mem::take(&mut self.lifecycle.brief_sockets)
    }

    /// Returns the processes for which the kernel should start reporting thread wakeups.
    pub fn take_thread_pools(&mut self) -> Vec<u32> {
        self.pipeline.correlator.take_thread_pools()
    }

    pub fn overload(&mut self) -> &mut Overload {
        &mut self.pipeline.overload
    }

    /// Requests reported since the last call of [`Self::sample`], as a percentage of the per-second budget.
    pub fn reported_percent(&self, rows_max: u32) -> u64 {
        self.pipeline.overload.reported_percent(rows_max, self.pipeline.sockets.len())
    }

    /// Decides which connections to sample. Call when the `SamplingTimer` is due, with the row limit per
    /// second (0 for unlimited) and the duration over which the requests since the last call arrived. Returns
    /// the fraction of 2^32 of requests that the kernel should report on sampled connections, or 0 if none is
    /// sampled.
    pub fn sample(&mut self, rows_max: u32, time: Duration) -> u32 {
        let evaluation = Evaluation { rows_max, time, now_ns: self.pipeline.latest_ns };
        self.pipeline.overload.sample(evaluation, &mut self.pipeline.sockets, &mut self.pipeline.verdicts)
    }

    pub fn counters(&self) -> Counters {
        Counters {
            excess: self.lifecycle.excess,
            unattributed: self.unattributed + self.tls.unattributed.total,
            gaps: self.gaps,
            shed: self.lifecycle.shed,
        }
    }

    pub fn len(&self) -> usize {
        self.pipeline.sockets.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pipeline.sockets.is_empty()
    }

    /// Returns the unparsed traffic since the last call.
    pub fn take_unparsed(&mut self) -> UnparsedTraffic {
        self.pipeline.take_unparsed()
    }

    /// Returns the processes found to have unobserved TLS since the last call, with their connection counts.
    pub fn take_unseen_tls(&mut self) -> FxHashMap<u32, u64> {
        std::mem::take(&mut self.lifecycle.unseen_tls.by_process)
    }

    /// Returns the processes with plaintext of unknown connections since the last call, with its number of
    /// reads and writes.
    pub fn take_unattributed_tls(&mut self) -> FxHashMap<u32, u64> {
        std::mem::take(&mut self.tls.unattributed.by_process)
    }

    /// Resends all verdicts after the kernel has lost them.
    pub fn resend_verdicts(&mut self) {
        self.datagrams.repeat_verdicts();
        self.pipeline.overload.on_reload(&mut self.pipeline.sockets);
        for (key, socket) in self.pipeline.sockets.iter_mut() {
            socket.resend_verdict(key.socket, self.tls_verdict, &mut self.pipeline.verdicts);
        }
    }

    /// Enables or disables shedding of new sockets. Disabling it resumes reporting for the sockets that were
    /// shed.
    pub fn set_shedding(&mut self, is_shedding: bool, out: &mut Vec<ProcessRequest>) {
        self.lifecycle.set_shedding(&mut self.pipeline, is_shedding, out);
    }

    /// Closes all sockets after the probes have been unloaded.
    pub fn finish(&mut self, out: &mut Vec<ProcessRequest>) {
        self.lifecycle.finish(&mut self.pipeline, out);
    }

    /// Processes a datagram whose sender may be unknown.
    fn datagram(
        &mut self,
        time: u64,
        socket: u64,
        mut endpoints: SocketEndpoints,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let target = VerdictTarget::new(socket, &endpoints);
        if data.io_direction == IoDirection::Out {
            if let Some(held) = self.datagrams.sent(time, socket, endpoints.remote, data.payload) {
                self.transfer(held.time, Key::new(socket, &endpoints), endpoints, 0, &held.data(), out);
            }
        } else if endpoints.remote.port() == 0 {
            let Some(remote) = self.datagrams.received(time, socket, data) else {
                let is_known = transaction_id(data.payload).is_some();
                self.datagrams.record(time, target, is_known, &mut self.pipeline.verdicts);
                return;
            };
            endpoints = SocketEndpoints { remote, ..endpoints }.within_host();
        }
        let key = Key::new(socket, &endpoints);
        self.transfer(time, key, endpoints, 0, data, out);
        let is_known =
            self.pipeline.sockets.get(&key).is_none_or(|socket| socket.protocol() != L7Protocol::Unknown);
        self.datagrams.record(time, target, is_known, &mut self.pipeline.verdicts);
    }

    fn unix_transfer(
        &mut self,
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        reported: UnixSocketInfo,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let key = Key { socket, peer: None };
        let Some(endpoints) =
            self.lifecycle.admit_unix(&mut self.pipeline, time, socket, endpoints, reported, out)
        else {
            return;
        };
        let number = self.pipeline.unix.count(time, socket, data.io_direction, data.length);
        let is_client = reported.is_client.unwrap_or(data.io_direction == IoDirection::Out);
        self.handle_transfer(time, key, endpoints, number, Some(is_client), data, out);
        if !self.pipeline.sockets.contains_key(&key) {
            self.pipeline.unix.remove(socket);
        }
    }

    fn transfer(
        &mut self,
        time: u64,
        key: Key,
        endpoints: SocketEndpoints,
        tcp_seq: u32,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        // The peer may reset the connection before this system call returns, and a reset socket has no port.
        let is_reset = endpoints.transport == Transport::Tcp && endpoints.local.port() == 0;
        let endpoints = match is_reset.then(|| self.pipeline.sockets.get(&key).map(|known| known.endpoints)) {
            None => endpoints,
            Some(Some(known)) => known,
            Some(None) => {
                self.unattributed += 1;
                return;
            }
        };
        self.handle_transfer(time, key, endpoints, tcp_seq, None, data, out);
    }

    /// `is_client` is whether this side opened the connection, if the kernel knows.
    #[expect(clippy::too_many_arguments, reason = "all of them describe one transfer")]
    fn handle_transfer(
        &mut self,
        time: u64,
        key: Key,
        endpoints: SocketEndpoints,
        tcp_seq: u32,
        is_client: Option<bool>,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let now = self.pipeline.moment(time);
        let is_out = data.io_direction == IoDirection::Out;
        let transfer = SocketTransfer { time, socket: key.socket, is_out, tcp_seq, length: data.length };
        self.tls.thread(data.task).record(transfer);
        if !self.lifecycle.admit(&mut self.pipeline, now, key, endpoints, is_client, data, out) {
            return;
        }
        let Some(socket) = self.pipeline.sockets.get_mut(&key) else { return };
        if socket.is_shed {
            return;
        }
        let header = if socket.last_direction.is_none() { proxy_header(data.payload) } else { 0 };
        let records = data.payload.get(header..).unwrap_or_default();
        if !socket.is_tls && socket.last_direction.is_none() && metaflow_protocols::is_tls(records) {
            socket.begin_tls();
            socket.set_verdict(key.socket, self.tls_verdict, &mut self.pipeline.verdicts);
        }
        // This also finds connections that switch to TLS later.
        if is_out && key.peer.is_none() && metaflow_protocols::is_tls(records) {
            self.tls.on_record_sent(&mut self.pipeline, key, data.task.pid, tcp_seq, records, out);
        }
        let Some(socket) = self.pipeline.sockets.get_mut(&key) else { return };
        if socket.is_tls {
            // The plaintext has its own.
            self.pipeline.declarations.remove(data.task);
            socket.unseen_tls.transfer(data.io_direction);
            socket.records.on_transfer(tcp_seq, data);
            if !is_out {
                socket.tails.on_read(tcp_seq);
            }
            if is_out {
                self.tls.send_buffered(&mut self.pipeline, key, data.task, tcp_seq, out);
            } else if !socket.has_tls_session {
                self.tls.readers(data.task).record_unclaimed(key.socket);
            }
            return;
        }
        let is_gap = endpoints.transport == Transport::Tcp
            && socket.stream(data.io_direction).is_gap(tcp_seq, data.length);
        self.gaps += u64::from(is_gap);
        if header > 0 && header == data.length as usize {
            // The connection's own data starts with the next transfer.
            return;
        }
        self.pipeline.handle_payload(key, now, tcp_seq, is_gap, data, out);
    }

    /// Forwards header fields that a task has read or is about to write.
    fn on_reported_headers(&mut self, task: Task, io_direction: IoDirection, stream: u32, fields: &[u8]) {
        let Some(socket) =
            last_socket(&mut self.tls, task).and_then(|key| self.pipeline.sockets.get_mut(&key))
        else {
            return;
        };
        let direction = socket.direction(io_direction);
        if let Some(parser) = &mut socket.parser {
            let fields: Vec<_> = events::fields(fields).collect();
            parser.on_reported_headers(direction, stream, &fields, io_direction == IoDirection::Out);
        }
    }

    fn on_wakeup(&mut self, time: u64, waker: Task, woken: Task) {
        let woken_transfer_at = self.tls.thread(woken).last().map_or(0, |transfer| transfer.time);
        self.pipeline.correlator.on_wakeup(Wakeup { time, waker, woken, woken_transfer_at });
    }

    fn on_thread_exit(&mut self, task: Task) {
        self.tls.remove_thread(task.thread);
        self.pipeline.declarations.remove(task);
        self.pipeline.correlator.on_thread_exit(task);
        if task.thread == task.pid {
            self.pipeline.overload.on_program_end(task.pid);
        }
    }
}

/// The connection that a task used last.
fn last_socket(tls: &mut TlsSessions, task: Task) -> Option<Key> {
    Some(Key { socket: tls.thread(task).last_socket()?, peer: None })
}

fn last_connection<'a>(tls: &mut TlsSessions, sockets: &'a mut Table, task: Task) -> Option<Connection<'a>> {
    sockets.connection(last_socket(tls, task)?)
}
