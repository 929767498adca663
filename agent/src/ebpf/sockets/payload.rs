//! The path of a transfer: finds its socket, parses its payload and emits the requests that it completes.

use metaflow_protocols::{ConnectionParser, RequestRecord, Transport, is_multiplexed, proxy_header};

use super::socket::PayloadChunk;
use super::stream::Origin;
use super::tls::SocketTransfer;
use super::{Config, Key, Moment, Sockets, http2_frames};
use crate::ebpf::correlation::{Correlator, Evidence, Transfer};
use crate::ebpf::events::{Counts, Data, IoDirection, SocketEndpoints};
use crate::ebpf::request::{ProcessRequest, RequestSums};
use crate::ebpf::verdict::SocketVerdict;

/// Maximum number of uncollected processes with new sockets.
const NEW_SOCKET_PIDS_MAX: usize = 256;

impl Sockets {
    pub(super) fn transfer(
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
    pub(super) fn handle_transfer(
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
        let transfer = SocketTransfer { time, socket: key.socket, is_out, tcp_seq, length: data.length };
        self.tls.thread(data.task).record(transfer);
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
                self.overload.on_connect(data.task.pid, &mut self.sockets, &mut self.verdicts);
            }
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.last_used_ns = time;
        if socket.pid != data.task.pid {
            socket.pid = data.task.pid;
            self.owners.insert(ends, data.task.pid);
            if self.new_socket_pids.len() < NEW_SOCKET_PIDS_MAX && !self.new_socket_pids.contains(&socket.pid)
            {
                self.new_socket_pids.push(socket.pid);
            }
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
        let has_streams =
            is_request && (is_multiplexed(socket.protocol()) || http2_frames::is_preface(data.payload));
        let begins = if has_streams { http2_frames::requests(data.payload) } else { Vec::new() };
        let counts = !socket.is_tls && socket.ends.transport != Transport::Udp;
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
        let Data { way, task, length, payload } = *data;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let is_control = begins == Some(false) && http2_frames::is_control_only(data);
        let is_turn = !is_control && socket.last_way.replace(way) != Some(way);
        if is_turn && socket.is_client_now() == (way == IoDirection::Out) {
            let is_open = socket.awaits_response();
            self.overload.on_client_turn(&mut socket.sampling, is_open);
        }
        let transfer = Transfer { time: self.latest_ns, task, way, is_turn, begins, is_control };
        let evidence = self.correlator.on_transfer(&mut socket.connection(key.socket), transfer);
        self.mark_event_loop(evidence);

        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let origin = Origin { task, link: socket.links.current(), tcp_seq };
        let part = PayloadChunk { way, time_us: now.wall_us, payload, length, is_gap, is_turn };
        let protocol = socket.protocol();
        socket.feed(part, origin, &mut self.records);
        if socket.protocol() != protocol {
            self.overload.on_protocol_detected(&socket.load(key.socket));
        }
        let is_over = socket.parser.as_ref().is_some_and(|parser| parser.is_over());
        let skip = socket.skip(way, tcp_seq.wrapping_add(length));
        if is_turn && key.peer.is_none() {
            let evidence = self.correlator.on_turn(&mut socket.connection(key.socket), transfer);
            self.mark_event_loop(evidence);
        }

        let first = out.len();
        let next = if way == IoDirection::Out { self.pipelined_request(key) } else { None };
        self.emit_requests(key, out);
        self.correlator.on_completed(transfer, next.unwrap_or(0), &out[first..]);
        if is_over {
            self.abandon(key, now.wall_us);
        } else if let Some(skip) = skip {
            self.set_verdict(key, skip);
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
        self.correlator.on_pipelined_request(&mut socket.links, correlation_id);
        Some(correlation_id)
    }

    /// Converts the parser's request records into `ProcessRequest`s.
    pub(super) fn emit_requests(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        if self.records.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.overload.on_reported(&mut socket.load(key.socket), &self.records);
        self.unix.name(key.socket, &mut self.records);
        let evidence = Correlator::on_records(&mut socket.connection(key.socket), &self.records);
        self.mark_event_loop(evidence);
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.ends);
        let is_event_loop = self.correlator.is_event_loop(socket.pid);
        for record in self.records.drain(..) {
            let mut request = socket.request(record, peer_pid, is_event_loop);
            self.correlator.link_job(&mut request, self.latest_ns);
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
        let load = self.sockets.get_mut(&key).map(|known| known.load(socket));
        let sums = self.overload.on_counts(load.as_ref(), counts, error);
        let Some(known) = self.sockets.get_mut(&key) else { return };
        let server = self.overload.paired_server(&known.ends);
        known.resume_after_gap(&mut self.records);
        self.emit_requests(key, out);
        self.emit_counted(time, key, sums, out);
        let RequestSums { client_errors, server_errors, .. } = sums;
        if let Some(socket) = server.filter(|_| client_errors + server_errors != 0) {
            let errors = RequestSums { client_errors, server_errors, ..RequestSums::default() };
            self.emit_counted(time, Key { socket, peer: None }, errors, out);
        }
    }

    /// Emits counted requests as a copy of the last reported one, which they most likely resemble.
    fn emit_counted(&mut self, time: u64, key: Key, sums: RequestSums, out: &mut Vec<ProcessRequest>) {
        let now_us = self.moment(time).wall_us;
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        self.overload.record_counted(&socket.load(key.socket), &sums);
        let last = socket.sampling.last_request().cloned();
        let mut record = last.unwrap_or_else(|| RequestRecord::empty(socket.protocol()));
        (record.start_time, record.end_time) = (now_us, now_us);
        (record.req_tcp_seq, record.resp_tcp_seq) = (0, 0);
        let Some(socket) = self.sockets.get(&key) else { return };
        let request = socket.request(record, self.peer_pid(key, socket.ends), false);
        out.push(ProcessRequest { counted: Some(sums), ..request });
    }

    /// The peer process, if it is on this host.
    pub(super) fn peer_pid(&self, key: Key, ends: SocketEndpoints) -> u32 {
        self.owners.get(&ends.other()).copied().unwrap_or_else(|| self.unix.peer_pid(key.socket))
    }
}
