//! One process's side of a connection, or one peer of an unconnected socket: its two streams and their parser
//! state.

use metaflow_protocols::{
    BoxedRequestRecord, ConnectionClose, ConnectionParser, DetectionRetry, Direction, RequestRecord, Segment,
    Transport, is_multiplexed, is_sequential,
};
use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint};

use super::Moment;
use super::stream::{Origin, Stream};
use super::tls::{RecordPositions, Tails, TlsSessionId, UnseenTls};
use crate::ebpf::correlation::{Connection, RequestLinks, SocketLinks};
use crate::ebpf::events::{IoDirection, SocketEndpoints, Task};
use crate::ebpf::overload::{SocketLoad, SocketSampling};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::{SocketVerdict, VerdictTarget, Verdicts};
use crate::endpoints::FlowEndpoints;
use crate::network::flow::FlowInfo;

/// Minimum remaining body size worth skipping. Below this, updating the kernel costs more than copying the
/// bytes.
const SKIP_MIN: u64 = 64 << 10;
/// Maximum number of bytes to skip at once; far below 2^32, where TCP sequence numbers wrap.
const SKIP_MAX: u64 = 1 << 30;

/// One process's side of a connection.
pub(super) struct Socket {
    pub(super) endpoints: SocketEndpoints,
    /// The inode number of a Unix socket whose ID can be reused, otherwise 0.
    pub(super) inode: u64,
    pub(super) flow_id: u64,
    /// Unix time in microseconds.
    pub(super) first_seen: u64,
    /// Time of last use, in monotonic nanoseconds.
    pub(super) last_used_ns: u64,
    /// Whether this side initially appeared to be the client. The parser may find otherwise; see
    /// [`Self::is_client_now`].
    pub(super) is_client: bool,
    /// The process that used it last.
    pub(super) pid: u32,
    pub(super) links: SocketLinks,
    pub(super) last_direction: Option<IoDirection>,
    /// Whether the connection is encrypted, in which case the streams hold the plaintext.
    pub(super) is_tls: bool,
    /// Whether it was shed because it was opened while the agent exceeded its limits.
    pub(super) is_shed: bool,
    pub(super) unseen_tls: UnseenTls,
    /// Whether a TLS session has been attributed to it, and the session whose ciphertext it has carried.
    pub(super) has_tls_session: bool,
    pub(super) proven_session: Option<TlsSessionId>,
    pub(super) records: RecordPositions,
    pub(super) tails: Tails,
    pub(super) sampling: SocketSampling,
    /// Whether the next bytes are a request without its header.
    is_header_missing: bool,
    /// Whether the kernel has a verdict for this socket.
    pub(super) has_verdict: bool,
    /// Whether parsing has stopped because it can yield nothing more.
    pub(super) is_abandoned: bool,
    /// When to retry protocol detection after it has failed.
    pub(super) detection_retry: DetectionRetry,
    /// Set once the socket is closed: the time until which its last bytes may still be reported (same clock
    /// as `last_used_ns`).
    pub(super) closed_until: Option<u64>,
    pub(super) closed_by: Option<ClosedBy>,
    /// TCP sequence numbers before which the kernel copies no payload: sent, received.
    skips: [Option<u32>; 2],
    sent: Stream,
    received: Stream,
    pub(super) parser: Option<Box<ConnectionParser>>,
}

/// The side that closed a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClosedBy {
    /// The direction in which it sends, and the TCP sequence number after its last byte.
    pub(super) io_direction: IoDirection,
    pub(super) tcp_seq: u32,
    /// Unix time in microseconds.
    pub(super) time_us: u64,
}

impl Socket {
    pub(super) fn new(endpoints: SocketEndpoints, is_client: bool, flow_id: u64, now: Moment) -> Self {
        Self {
            endpoints,
            inode: 0,
            flow_id,
            first_seen: now.wall_us,
            last_used_ns: now.monotonic_ns,
            is_client,
            pid: 0,
            links: SocketLinks::default(),
            last_direction: None,
            is_tls: false,
            is_shed: false,
            unseen_tls: UnseenTls::default(),
            has_tls_session: false,
            proven_session: None,
            records: RecordPositions::default(),
            tails: Tails::default(),
            sampling: SocketSampling::default(),
            is_header_missing: false,
            has_verdict: false,
            is_abandoned: false,
            detection_retry: DetectionRetry::default(),
            closed_until: None,
            closed_by: None,
            skips: [None; 2],
            sent: Stream::default(),
            received: Stream::default(),
            parser: None,
        }
    }

    /// The correlator's view of this socket, whose kernel address is `id`.
    pub(super) fn connection(&mut self, id: u64) -> Connection<'_> {
        let (is_client, protocol) = (self.is_client_now(), self.protocol());
        Connection { id, pid: self.pid, is_client, protocol, links: &mut self.links }
    }

    /// Overload handling's view of this socket, whose kernel address is `id`.
    pub(super) fn load(&mut self, id: u64) -> SocketLoad<'_> {
        SocketLoad {
            id,
            flow_id: self.flow_id,
            pid: self.pid,
            protocol: self.protocol(),
            is_client: self.is_client_now(),
            is_tls: self.is_tls,
            is_compressed: self.parser.as_ref().is_some_and(|parser| parser.is_compressed()),
            is_closed: self.closed_until.is_some(),
            last_used_ns: self.last_used_ns,
            endpoints: &self.endpoints,
            sampling: &mut self.sampling,
        }
    }

    pub(super) fn is_client_now(&self) -> bool {
        self.is_client != self.parser.as_ref().is_some_and(|parser| parser.reversed())
    }

    /// Whether a request is pending.
    pub(super) fn awaits_response(&self) -> bool {
        self.parser.as_ref().is_some_and(|parser| parser.is_open())
    }

    pub(super) fn protocol(&self) -> L7Protocol {
        self.parser.as_ref().map_or(L7Protocol::Unknown, |parser| parser.protocol())
    }

    pub(super) fn server_port(&self) -> u16 {
        if self.is_client { self.endpoints.remote.port() } else { self.endpoints.local.port() }
    }

    /// Maps a transfer direction to the parser's direction.
    pub(super) fn direction(&self, io_direction: IoDirection) -> Direction {
        let to_server = (io_direction == IoDirection::Out) == self.is_client;
        if to_server { Direction::ToServer } else { Direction::ToClient }
    }

    pub(super) fn stream(&mut self, io_direction: IoDirection) -> &mut Stream {
        match io_direction {
            IoDirection::Out => &mut self.sent,
            IoDirection::In => &mut self.received,
        }
    }

    /// How the connection was closed, if that was observed.
    pub(super) fn ending(&mut self) -> Option<ConnectionClose> {
        let ClosedBy { io_direction, tcp_seq, time_us } = self.closed_by?;
        let by = self.direction(io_direction);
        let is_all_seen = if self.is_tls {
            // Unseen bytes do not matter if they are too few to complete the message.
            let missing = self.parser.as_ref().map_or(0, |parser| parser.skippable_bytes(by));
            self.tails
                .unseen_max(io_direction, tcp_seq)
                .is_some_and(|bytes| u64::from(bytes) < missing.max(1))
        } else {
            self.stream(io_direction).ends_at(tcp_seq)
        };
        Some(ConnectionClose { by, time: time_us, is_all_seen })
    }

    /// Restarts parsing for the plaintext inside TLS, to which earlier state does not apply.
    pub(super) fn begin_tls(&mut self) {
        self.is_tls = true;
        self.parser = None;
        self.sent = Stream::default();
        self.received = Stream::default();
        self.last_direction = None;
    }

    /// Restarts protocol detection after it has failed, and reenables kernel reporting.
    pub(super) fn retry_detection(&mut self, id: u64, out: &mut Verdicts) {
        self.has_verdict = false;
        out.push((self.verdict_target(id), SocketVerdict::Clear));
        self.parser = None;
        self.is_abandoned = false;
        self.sent.reset_expected();
        self.received.reset_expected();
    }

    /// Stops copying the payload, because it can yield nothing more.
    pub(super) fn abandon(&mut self, id: u64, now_us: u64, out: &mut Verdicts) {
        if self.is_abandoned || self.is_tls || self.endpoints.transport == Transport::Udp {
            return;
        }
        self.is_abandoned = true;
        if self.protocol() == L7Protocol::Unknown {
            self.detection_retry.schedule(now_us);
        }
        self.set_verdict(id, self.final_verdict(), out);
    }

    pub(super) fn set_verdict(&mut self, id: u64, verdict: SocketVerdict, out: &mut Verdicts) {
        self.has_verdict = true;
        out.push((self.verdict_target(id), verdict));
    }

    /// Resends the verdict after the kernel has lost it. `for_tls` is the one for encrypted connections.
    pub(super) fn resend_verdict(&mut self, id: u64, for_tls: SocketVerdict, out: &mut Verdicts) {
        self.skips = [None; 2];
        if self.is_tls {
            out.push((self.verdict_target(id), for_tls));
        } else if self.is_abandoned {
            out.push((self.verdict_target(id), self.final_verdict()));
        }
    }

    /// Identifies this socket for a verdict.
    pub(super) fn verdict_target(&self, socket: u64) -> VerdictTarget {
        match self.endpoints.transport {
            Transport::Unix => VerdictTarget { socket, identity: self.inode as u32 },
            Transport::Tcp | Transport::Udp => VerdictTarget::new(socket, &self.endpoints),
        }
    }

    /// The verdict once parsing has stopped. A connection with a known protocol may switch to TLS later, so
    /// its transfers are still reported, without payload.
    fn final_verdict(&self) -> SocketVerdict {
        if self.protocol() == L7Protocol::Unknown { SocketVerdict::Ignore } else { SocketVerdict::NoPayload }
    }

    /// Returns a verdict that lets the kernel skip the rest of a body, if that is worthwhile. `end` is the
    /// sequence number of the next byte.
    pub(super) fn skip(&mut self, io_direction: IoDirection, end: u32) -> Option<SocketVerdict> {
        if self.is_tls || self.endpoints.transport != Transport::Tcp {
            return None;
        }
        let direction = self.direction(io_direction);
        let ahead = self.parser.as_ref().map_or(0, |parser| parser.skippable_bytes(direction));
        if ahead < SKIP_MIN {
            return None;
        }
        let skip_until = &mut self.skips[usize::from(io_direction == IoDirection::In)];
        if skip_until.is_some_and(|skip_until| skip_until.wrapping_sub(end).cast_signed() > 0) {
            return None;
        }
        *skip_until = Some(end.wrapping_add(ahead.min(SKIP_MAX) as u32));
        let [sent, received] = self.skips;
        Some(SocketVerdict::Skip { sent, received })
    }

    /// Prepares for a request whose header the server has already read.
    pub(super) fn expect_missing_header(&mut self) {
        self.is_header_missing = true;
        self.received.reset_expected();
    }

    /// Passes bytes to the parser.
    pub(super) fn feed(
        &mut self,
        part: PayloadChunk<'_>,
        origin: Origin,
        records: &mut Vec<BoxedRequestRecord>,
    ) {
        if part.io_direction == IoDirection::In
            && std::mem::take(&mut self.is_header_missing)
            && let Some(counting) = metaflow_protocols::counting(self.protocol())
        {
            let payload = [&*(counting.header)(part.length), part.payload].concat();
            let part = PayloadChunk { payload: &payload, length: part.length + counting.rule.header, ..part };
            let origin = Origin { tcp_seq: origin.tcp_seq.wrapping_sub(counting.rule.header), ..origin };
            return self.feed(part, origin, records);
        }
        let PayloadChunk { io_direction, time_us, payload, length, is_gap, is_turn } = part;
        if self.is_tls {
            self.tails.on_plaintext(io_direction, origin.tcp_seq, length);
        }
        let counts = !self.is_tls && self.endpoints.transport != Transport::Udp;
        if is_multiplexed(self.protocol()) {
            self.stream(io_direction).multiplex();
        }
        let tcp_seq = self.stream(io_direction).push(length, origin, counts, is_turn);
        let direction = self.direction(io_direction);
        let segment = Segment {
            timestamp: time_us,
            direction,
            tcp_seq,
            payload,
            payload_length: length,
            gap: is_gap,
            is_turn,
        };
        if let Some(parser) = &mut self.parser {
            parser.segment(&segment, records);
        }
    }

    /// Called when a response is complete. Part of the next request may have arrived already, because the
    /// client did not wait or because its first bytes were reported before the sending system call returned.
    /// If so, returns that request's correlation ID: an existing one or `fresh`.
    pub(super) fn follow(&mut self, record: &RequestRecord, fresh: u64) -> Option<u64> {
        let is_whole = record.l7_type == L7Type::Session && is_sequential(record.protocol);
        if self.is_client_now() || !is_whole {
            return None;
        }
        let length = u32::try_from(record.request_length).ok()?;
        let before = self.received.origin(record.req_tcp_seq)?.link.correlation_id;
        let next = self.received.follow(record.req_tcp_seq.wrapping_add(length), before, fresh)?;
        self.last_direction = Some(IoDirection::In);
        Some(next)
    }

    /// Resumes after requests and responses that the kernel counted without reporting them.
    pub(super) fn resume_after_gap(&mut self, records: &mut Vec<BoxedRequestRecord>) {
        self.sent.reset_expected();
        self.received.reset_expected();
        if let Some(parser) = &mut self.parser {
            parser.resume_after_gap(records);
        }
    }

    /// Annotates a request record with its observation point, processes and threads.
    pub(super) fn request(
        &self,
        mut record: BoxedRequestRecord,
        peer_pid: u32,
        is_event_loop: bool,
    ) -> ProcessRequest {
        let is_client = self.is_client_now();
        let (requests, responses) =
            if is_client { (&self.sent, &self.received) } else { (&self.received, &self.sent) };
        let origin = |stream: &Stream, number: u32, is_there: bool| {
            is_there.then(|| stream.origin(number)).flatten().unwrap_or_default()
        };
        let request = origin(requests, record.req_tcp_seq, record.l7_type != L7Type::Response);
        let response = origin(responses, record.resp_tcp_seq, record.l7_type != L7Type::Request);
        record.req_tcp_seq = request.tcp_seq;
        record.resp_tcp_seq = response.tcp_seq;
        let SocketEndpoints { transport, local, remote } = self.endpoints;
        let (client, server) = if is_client { (local, remote) } else { (remote, local) };
        let info = FlowInfo {
            endpoints: FlowEndpoints {
                client_ip: client.ip(),
                server_ip: server.ip(),
                client_port: client.port(),
                server_port: server.port(),
                ip_protocol: transport.ip_protocol(),
            },
            flow_id: self.flow_id,
            interface_index: 0,
            client_mac: 0,
            server_mac: 0,
            vlan: 0,
            first_seen: self.first_seen,
            syn_seq: 0,
            is_post_nat: false,
            tunnel: None,
            is_tunnel_copy: false,
        };
        let (point, client_pid, server_pid) = if is_client {
            (ObservationPoint::ClientProcess, self.pid, peer_pid)
        } else {
            (ObservationPoint::ServerProcess, peer_pid, self.pid)
        };
        let RequestLinks { correlation_ids, inferred_correlation_id, source } =
            self.links.resolve(&record, request.task, [request.link, response.link], is_event_loop);
        ProcessRequest {
            info,
            point,
            client_pid,
            server_pid,
            threads: [request, response].map(|origin| origin.task.thread),
            coroutines: [request, response].map(|origin| coroutine(origin.task)),
            correlation_ids,
            inferred_correlation_id,
            source,
            is_encrypted: self.is_tls,
            record,
            counted: None,
        }
    }
}

/// Returns a host-unique coroutine ID. Process IDs have at most 22 bits.
fn coroutine(Task { pid, thread: _, coroutine }: Task) -> u64 {
    const BITS: u32 = 42;
    if coroutine == 0 { 0 } else { u64::from(pid) << BITS | coroutine & ((1 << BITS) - 1) }
}

/// Bytes to pass to the parser.
pub(super) struct PayloadChunk<'a> {
    pub(super) io_direction: IoDirection,
    pub(super) time_us: u64,
    pub(super) payload: &'a [u8],
    pub(super) length: u32,
    pub(super) is_gap: bool,
    /// Whether the previous data came from the peer.
    pub(super) is_turn: bool,
}
