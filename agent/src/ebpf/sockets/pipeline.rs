//! Turns the payload of tracked sockets into requests: parses it, informs `correlation` and `overload`, and
//! emits the requests that it completes.

use std::sync::Arc;

use metaflow_protocols::{
    BoxedRequestRecord, ConnectionParser, RequestRecord, Transport, UnparsedTraffic, is_multiplexed,
};

use super::owners::Owners;
use super::socket::PayloadChunk;
use super::stream::Origin;
use super::table::Table;
use super::unix::Unix;
use super::{Config, Key, Moment, http2_frames};
use crate::ebpf::correlation::{Correlator, Declarations, Evidence, Transfer};
use crate::ebpf::events::{Counts, Data, Declaration, IoDirection, SocketEndpoints, Task};
use crate::ebpf::overload::Overload;
use crate::ebpf::request::{ProcessRequest, RequestSums};
use crate::ebpf::verdict::{SocketVerdict, Verdicts};

/// The tracked sockets and what their requests are built from.
pub(super) struct Pipeline {
    pub(super) sockets: Table,
    pub(super) owners: Owners,
    pub(super) unix: Unix,
    pub(super) correlator: Correlator,
    pub(super) declarations: Declarations,
    pub(super) overload: Overload,
    /// Verdicts that have not been collected yet.
    pub(super) verdicts: Verdicts,
    /// The latest event timestamp.
    pub(super) latest_ns: u64,
    /// Wall clock minus monotonic clock, in microseconds.
    clock_offset_us: i64,
    parser_config: Arc<metaflow_protocols::Config>,
    /// Parser output that has not been emitted yet.
    records: Vec<BoxedRequestRecord>,
    /// Unparsed traffic that has not been collected yet.
    unparsed: UnparsedTraffic,
}

impl Pipeline {
    pub(super) fn new(config: Config) -> Self {
        Self {
            sockets: Table::default(),
            owners: Owners::default(),
            unix: Unix::new(config.correlation_id_base),
            correlator: Correlator::new(config.correlation_id_base),
            declarations: Declarations::default(),
            overload: Overload::default(),
            verdicts: Vec::new(),
            latest_ns: 0,
            clock_offset_us: 0,
            parser_config: config.parser_config,
            records: Vec::new(),
            unparsed: UnparsedTraffic::default(),
        }
    }

    /// Sets the wall clock's offset from the monotonic clock.
    pub(super) fn set_clock(&mut self, offset_us: i64) {
        self.clock_offset_us = offset_us;
    }

    pub(super) fn moment(&self, monotonic_ns: u64) -> Moment {
        let wall_us = (monotonic_ns / 1_000).saturating_add_signed(self.clock_offset_us);
        Moment { monotonic_ns, wall_us }
    }

    /// Updates the parsing and redaction settings.
    pub(super) fn set_parser_config(&mut self, parser_config: Arc<metaflow_protocols::Config>) {
        let parsers = self.sockets.iter_mut().filter_map(|(_, socket)| socket.parser.as_mut());
        parsers.for_each(|parser| parser.set_config(&parser_config));
        self.parser_config = parser_config;
    }

    /// Returns the unparsed traffic since the last call.
    pub(super) fn take_unparsed(&mut self) -> UnparsedTraffic {
        std::mem::take(&mut self.unparsed)
    }

    /// Resolves a declaration to the request that is pending on its socket. If that has several at once, the
    /// link is left to inference.
    pub(super) fn declare(&mut self, task: Task, declaration: Declaration) {
        let socket = self.sockets.get(&Key { socket: declaration.served_socket, peer: None });
        let socket = socket.filter(|socket| socket.pid == task.pid && !socket.is_client_now());
        let parser = socket.and_then(|socket| socket.parser.as_ref());
        if parser.is_some_and(|parser| is_multiplexed(parser.protocol()) || parser.has_several_open()) {
            return self.declarations.remove(task);
        }
        let link = socket.filter(|socket| socket.awaits_response()).map(|socket| socket.links.current());
        self.declarations.insert(task, declaration, link.unwrap_or_default().correlation_id);
    }

    /// Passes bytes to the parser. Multiplexed data is first split where requests start.
    pub(super) fn handle_payload(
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
            let transport = socket.endpoints.transport.for_parsers();
            let port = self.unix.well_known_port(key.socket).unwrap_or_else(|| socket.server_port());
            socket.parser = Some(Box::new(ConnectionParser::with_retry(
                socket.detection_retry,
                transport,
                port,
                &self.parser_config,
            )));
        }
        let is_request = socket.is_client_now() == (data.io_direction == IoDirection::Out);
        let has_streams =
            is_request && (is_multiplexed(socket.protocol()) || http2_frames::is_preface(data.payload));
        let begins = if has_streams { http2_frames::requests(data.payload) } else { Vec::new() };
        let counts = !socket.is_tls && socket.endpoints.transport != Transport::Udp;
        for part in http2_frames::parts(data, &begins) {
            let tcp_seq = if counts { tcp_seq.wrapping_add(part.offset) } else { tcp_seq };
            let begins = if has_streams { Some(part.begins) } else { None };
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
        let Data { io_direction, task, length, payload } = *data;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let is_control = begins == Some(false) && http2_frames::is_control_only(data);
        let is_turn = !is_control && socket.last_direction.replace(io_direction) != Some(io_direction);
        let was_open = socket.awaits_response();
        if is_turn && socket.is_client_now() == (io_direction == IoDirection::Out) {
            self.overload.on_client_turn(&mut socket.sampling, was_open);
        }
        if io_direction == IoDirection::Out {
            self.declarations.on_write(task, key.socket);
        }
        let (time, declared) = (self.latest_ns, self.declarations.take(task, key.peer.is_some()));
        let transfer = Transfer { time, task, io_direction, is_turn, begins, is_control, declared };
        let evidence = self.correlator.on_transfer(&mut socket.connection(key.socket), transfer);
        self.mark_event_loop(evidence);

        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let origin = Origin { task, link: socket.links.current(), tcp_seq };
        let part = PayloadChunk { io_direction, time_us: now.wall_us, payload, length, is_gap, is_turn };
        let protocol = socket.protocol();
        socket.feed(part, origin, &mut self.records);
        if socket.protocol() != protocol {
            self.overload.on_protocol_detected(&socket.load(key.socket));
        }
        let is_over = socket.parser.as_ref().is_some_and(|parser| parser.is_over());
        let skip = socket.skip(io_direction, tcp_seq.wrapping_add(length));
        // Only the parser knows whether a server has read a request. PHP-FPM reads the end of one after it
        // has responded.
        let is_served = io_direction == IoDirection::In && !socket.is_client_now();
        let begins_message =
            if is_served { socket.awaits_response() && (is_turn || !was_open) } else { is_turn };
        if begins_message && key.peer.is_none() {
            let evidence = self.correlator.on_turn(&mut socket.connection(key.socket), transfer);
            self.mark_event_loop(evidence);
        }

        let first = out.len();
        let next = if io_direction == IoDirection::Out { self.pipelined_request(key) } else { None };
        self.emit_requests(key, out);
        self.correlator.on_completed(transfer, next.unwrap_or(0), &out[first..]);
        self.complete_unframed(key, transfer);
        if !is_over && skip.is_none() {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if is_over {
            socket.abandon(key.socket, now.wall_us, &mut self.verdicts);
        } else if let Some(skip) = skip {
            socket.set_verdict(key.socket, skip, &mut self.verdicts);
        }
    }

    /// A response whose end cannot be seen may be over with any transfer, and its thread then moves on.
    fn complete_unframed(&mut self, key: Key, transfer: Transfer) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        if let Some(record) = socket.parser.as_mut().and_then(|parser| parser.unframed_request()) {
            let request = socket.request(record, 0, self.correlator.is_event_loop(socket.pid));
            self.correlator.on_completed(transfer, 0, &[request]);
        }
    }

    fn mark_event_loop(&mut self, evidence: Option<Evidence>) {
        if let Some(evidence) = evidence {
            self.correlator.mark_event_loop(evidence, self.sockets.pending_requests(evidence.pid()));
        }
    }

    /// If a server has just completed a response and the next request has already arrived, returns that
    /// request's correlation ID.
    fn pipelined_request(&mut self, key: Key) -> Option<u64> {
        let (record, socket) = (self.records.last()?, self.sockets.get_mut(&key)?);
        let correlation_id = socket.follow(record, self.correlator.peek_id())?;
        self.correlator.on_pipelined_request(&mut socket.connection(key.socket), correlation_id);
        Some(correlation_id)
    }

    /// Converts the parser's request records into `ProcessRequest`s.
    fn emit_requests(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        if self.records.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.overload.on_reported(&mut socket.load(key.socket), &self.records);
        self.unix.name(key.socket, &mut self.records);
        let evidence = Correlator::on_records(&mut socket.connection(key.socket), &self.records);
        self.mark_event_loop(evidence);
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.endpoints);
        let is_event_loop = self.correlator.is_event_loop(socket.pid);
        for record in self.records.drain(..) {
            let mut request = socket.request(record, peer_pid, is_event_loop);
            self.correlator.link_job(socket.pid, &mut request, self.latest_ns);
            out.push(request);
        }
    }

    /// Processes the kernel's counts for a sampled connection.
    pub(super) fn counted(
        &mut self,
        time: u64,
        socket: u64,
        counts: Counts,
        error: [u8; 8],
        out: &mut Vec<ProcessRequest>,
    ) {
        // Nothing was counted, and a reported request may still be pending.
        if counts == Counts::default() {
            return;
        }
        let key = Key { socket, peer: None };
        let mut load = self.sockets.get_mut(&key).map(|known| known.load(socket));
        let sums = self.overload.on_counts(load.as_mut(), counts, error);
        let Some(known) = self.sockets.get_mut(&key) else { return };
        let server = self.overload.paired_server(&known.endpoints);
        known.resume_after_gap(&mut self.records);
        self.emit_requests(key, out);
        let now_us = self.moment(time).wall_us;
        self.emit_counted(now_us, key, sums, out);
        let RequestSums { client_errors, server_errors, .. } = sums;
        if let Some(socket) = server.filter(|_| client_errors + server_errors != 0) {
            let errors = RequestSums { client_errors, server_errors, ..RequestSums::default() };
            self.emit_counted(now_us, Key { socket, peer: None }, errors, out);
        }
    }

    /// Emits counted requests as a copy of the last reported one, which they most likely resemble.
    fn emit_counted(&mut self, now_us: u64, key: Key, sums: RequestSums, out: &mut Vec<ProcessRequest>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.overload.record_counted(&socket.load(key.socket), &sums);
        let last = socket.sampling.last_request().cloned();
        let mut record = last.unwrap_or_else(|| RequestRecord::empty(socket.protocol()));
        (record.start_time, record.end_time) = (now_us, now_us);
        (record.req_tcp_seq, record.resp_tcp_seq) = (0, 0);
        let Some(socket) = self.sockets.get(&key) else { return };
        let request = socket.request(record, self.peer_pid(key, socket.endpoints), false);
        out.push(ProcessRequest { counted: Some(sums), ..request });
    }

    /// Reports a socket's pending requests and emits those that have timed out.
    pub(super) fn expire(&mut self, key: Key, now_us: u64, out: &mut Vec<ProcessRequest>) {
        self.report_pending(key, now_us, out);
        if let Some(parser) = self.sockets.get_mut(&key).and_then(|socket| socket.parser.as_mut()) {
            parser.expire(now_us, &mut self.records);
            parser.take_losses().add_to(&mut self.unparsed, parser.protocol());
            self.emit_requests(key, out);
        }
    }

    /// Reports requests that are still pending. They are counted only once they complete.
    fn report_pending(&mut self, key: Key, now_us: u64, out: &mut Vec<ProcessRequest>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let Some(parser) = &mut socket.parser else { return };
        let mut pending = Vec::new();
        parser.report_pending(now_us, &mut pending);
        if pending.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.endpoints);
        out.extend(pending.into_iter().map(|record| socket.request(record, peer_pid, false)));
    }

    /// Removes a socket and emits its pending requests.
    pub(super) fn remove(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let ending = socket.ending();
        let cut_off = ending.and_then(|ending| Some((ending.time, socket.sampling.cut_off(ending.by)?)));
        if let Some(parser) = &mut socket.parser {
            parser.finish(ending, &mut self.records);
            parser.take_losses().add_to(&mut self.unparsed, parser.protocol());
        }
        self.emit_requests(key, out);
        if let Some((time_us, sums)) = cut_off {
            self.emit_counted(time_us, key, sums, out);
        }
        if let Some(mut socket) = self.sockets.remove(&key) {
            self.declarations.on_removed(socket.pid, key.socket);
            self.correlator.on_removed(&socket.connection(key.socket));
            let was_named = self.unix.remove(key.socket);
            if socket.sampling.is_on() {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::ReportAll));
            }
            if socket.has_verdict || was_named {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::Clear));
            }
            self.owners.remove(&socket.endpoints);
        }
    }

    /// The peer process, if it is on this host.
    fn peer_pid(&self, key: Key, endpoints: SocketEndpoints) -> u32 {
        self.owners.peer_pid(&endpoints).unwrap_or_else(|| self.unix.peer_pid(key.socket))
    }
}
