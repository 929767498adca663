//! One process's end of a connection, or one partner of an unconnected socket: its two streams and the
//! conversation on them.

use std::collections::VecDeque;

use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint, SyscallTraceSource};

use super::sampling::Sample;
use super::stream::{Origin, Stream};
use super::unseen_tls::UnseenTls;
use super::{Call, Moment, SocketVerdict, VerdictTarget};
use crate::events::{SocketEnds, Task, Way, is_within_host};
use crate::flow::{Ends, FlowFacts};
use crate::protocol;
use crate::session::{Conversation, Direction, Ending, Looks, Segment, Session, SessionBox, Transport};

/// Most HTTP/2 streams of a connection to remember; servers commonly allow 100 to 250 at the same time.
const STREAMS_MAX: usize = 256;

/// Smallest rest of a body that is worth skipping: below this, telling the kernel costs more than copying the
/// bytes.
const SKIP_MIN: u64 = 64 << 10;
/// Most bytes to skip at once. TCP sequence numbers wrap at 2^32, so this stays far below.
const SKIP_MAX: u64 = 1 << 30;

/// One process's end of a connection.
pub(super) struct Socket {
    pub(super) ends: SocketEnds,
    pub(super) flow_id: u64,
    /// Microseconds since 1970.
    pub(super) first_seen: u64,
    /// Nanoseconds of the monotonic clock.
    pub(super) used: u64,
    /// Whether this end is the client, as it seemed at the beginning. The conversation may find the opposite:
    /// see [`Self::is_client_now`].
    pub(super) is_client: bool,
    /// The process that used it last.
    pub(super) pid: u32,
    /// Number of the request that this socket is working on (see `sockets.rs`).
    pub(super) trace: u64,
    /// Whether that number is a guess, even if the process is no event loop.
    pub(super) is_guess: bool,
    /// Whether that guess is not good enough to be told (see `event_loops`).
    pub(super) is_doubted: bool,
    /// Number of the request for which the connection was begun; 0: none, or the beginning was not seen.
    pub(super) begun_for: u64,
    /// The thread that sent or read the last request.
    pub(super) asker: u32,
    /// When the last response ended, microseconds since 1970.
    pub(super) served_until: u64,
    pub(super) last_way: Option<Way>,
    pub(super) has_sent: bool,
    /// Whether coroutines use it that the probes can tell apart.
    pub(super) has_coroutines: bool,
    /// Whether the connection is encrypted. The streams then hold the plain text.
    pub(super) is_tls: bool,
    /// It began while the agent exceeded its limits.
    pub(super) is_left_out: bool,
    pub(super) unseen_tls: UnseenTls,
    pub(super) sampling: Sample,
    /// The next bytes are a packet of MySQL without its header.
    is_cut: bool,
    /// Whether the kernel has a verdict on this socket.
    pub(super) has_verdict: bool,
    /// Whether there is nothing more to learn from this socket.
    pub(super) is_given_up: bool,
    /// When to look again at a socket whose protocol was not recognised.
    pub(super) looks: Looks,
    /// Set when the socket was closed: until then its last bytes may still be reported (same clock as
    /// `used`).
    pub(super) closed_until: Option<u64>,
    pub(super) closed_by: Option<ClosedBy>,
    /// HTTP/2 streams that were passed between coroutines, with the number of their request.
    streams: VecDeque<(u32, u64)>,
    /// TCP sequence numbers before which the kernel copies no payload: sent, received.
    skips: [Option<u32>; 2],
    sent: Stream,
    received: Stream,
    pub(super) conversation: Option<Box<Conversation>>,
}

/// The side that closed a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClosedBy {
    /// The way of what it sent, and the TCP sequence number behind that.
    pub(super) way: Way,
    pub(super) tcp_seq: u32,
    /// Microseconds since 1970.
    pub(super) time_us: u64,
}

impl Socket {
    pub(super) fn new(ends: SocketEnds, is_client: bool, flow_id: u64, now: Moment) -> Self {
        Self {
            ends,
            flow_id,
            first_seen: now.wall_us,
            used: now.monotonic_ns,
            is_client,
            pid: 0,
            trace: 0,
            is_guess: false,
            is_doubted: false,
            begun_for: 0,
            asker: 0,
            served_until: 0,
            last_way: None,
            has_sent: false,
            has_coroutines: false,
            is_tls: false,
            is_left_out: false,
            unseen_tls: UnseenTls::default(),
            sampling: Sample::default(),
            is_cut: false,
            has_verdict: false,
            is_given_up: false,
            looks: Looks::default(),
            closed_until: None,
            closed_by: None,
            streams: VecDeque::new(),
            skips: [None; 2],
            sent: Stream::default(),
            received: Stream::default(),
            conversation: None,
        }
    }

    pub(super) fn set_stream(&mut self, stream: u32, trace: u64) {
        if self.streams.len() >= STREAMS_MAX {
            self.streams.pop_front();
        }
        self.streams.push_back((stream, trace));
    }

    /// The number of the request that belongs to the session's own HTTP/2 stream.
    fn trace_of_stream(&self, session: &Session) -> Option<u64> {
        if !matches!(session.protocol, L7Protocol::Http2 | L7Protocol::Grpc) {
            return None;
        }
        let mut known = self.streams.iter().rev();
        known.find(|(stream, _)| u64::from(*stream) == session.request_id).map(|(_, trace)| *trace)
    }

    pub(super) fn is_client_now(&self) -> bool {
        self.is_client != self.conversation.as_ref().is_some_and(|conversation| conversation.reversed())
    }

    /// Whether a request waits for its response.
    pub(super) fn awaits_response(&self) -> bool {
        self.conversation.as_ref().is_some_and(|conversation| conversation.is_open())
    }

    /// The connection as seen from its server.
    pub(super) fn server(&self) -> SocketEnds {
        if self.is_client_now() { self.ends.other() } else { self.ends }
    }

    pub(super) fn protocol(&self) -> L7Protocol {
        self.conversation.as_ref().map_or(L7Protocol::Unknown, |conversation| conversation.protocol())
    }

    /// Whether the kernel can count requests and responses by their first bytes alone.
    pub(super) fn tells_by_first_bytes(&self) -> bool {
        protocol::counting(self.protocol()).is_some()
            && !self.conversation.as_ref().is_some_and(|conversation| conversation.is_compressed())
    }

    /// Whether both ends of this TCP connection are on this host.
    pub(super) fn is_within_host(&self) -> bool {
        let SocketEnds { transport, local, remote } = &self.ends;
        *transport == Transport::Tcp && is_within_host(local, remote)
    }

    pub(super) fn server_port(&self) -> u16 {
        if self.is_client { self.ends.remote.port() } else { self.ends.local.port() }
    }

    /// The direction in the conversation's terms.
    pub(super) fn direction(&self, way: Way) -> Direction {
        let to_server = (way == Way::Out) == self.is_client;
        if to_server { Direction::ToServer } else { Direction::ToClient }
    }

    pub(super) fn stream(&mut self, way: Way) -> &mut Stream {
        match way {
            Way::Out => &mut self.sent,
            Way::In => &mut self.received,
        }
    }

    /// How the connection ended, if that was seen.
    pub(super) fn ending(&mut self) -> Option<Ending> {
        let ClosedBy { way, tcp_seq, time_us } = self.closed_by?;
        // A TLS library may hold plain text that its program never asked for.
        let is_all_seen = !self.is_tls && self.stream(way).ends_at(tcp_seq);
        Some(Ending { by: self.direction(way), time: time_us, is_all_seen })
    }

    /// Starts anew with the plain text inside TLS; what was seen before says nothing about it.
    pub(super) fn begin_tls(&mut self) {
        self.is_tls = true;
        self.conversation = None;
        self.sent = Stream::default();
        self.received = Stream::default();
        self.last_way = None;
    }

    /// Starts anew with a socket whose protocol was not recognised.
    pub(super) fn look_again(&mut self) {
        self.conversation = None;
        self.is_given_up = false;
        self.sent.pass_over();
        self.received.pass_over();
    }

    pub(super) fn forget_skips(&mut self) {
        self.skips = [None; 2];
    }

    /// How a verdict names this socket.
    pub(super) fn verdict_target(&self, socket: u64) -> VerdictTarget {
        let SocketEnds { transport, local, remote } = self.ends;
        match transport {
            Transport::Tcp => VerdictTarget { socket, ports: [local.port(), remote.port()] },
            Transport::Udp | Transport::Unix => VerdictTarget::any_ports(socket),
        }
    }

    /// The verdict when there is nothing more to learn. A connection that spoke a known protocol may switch
    /// to TLS later, so its transfers are still reported, without payload.
    pub(super) fn parting(&self) -> SocketVerdict {
        let protocol = self.conversation.as_ref().map_or(L7Protocol::Unknown, |talk| talk.protocol());
        if protocol == L7Protocol::Unknown { SocketVerdict::Ignore } else { SocketVerdict::NoPayload }
    }

    /// The verdict that lets the kernel skip the rest of a body, if that is worth it. `end`: sequence number
    /// of the next byte.
    pub(super) fn skip(&mut self, way: Way, end: u32) -> Option<SocketVerdict> {
        if self.is_tls || self.ends.transport != Transport::Tcp {
            return None;
        }
        let direction = self.direction(way);
        let ahead = self.conversation.as_ref().map_or(0, |conversation| conversation.passes_over(direction));
        if ahead < SKIP_MIN {
            return None;
        }
        let told = &mut self.skips[usize::from(way == Way::In)];
        if told.is_some_and(|told| told.wrapping_sub(end).cast_signed() > 0) {
            return None;
        }
        *told = Some(end.wrapping_add(ahead.min(SKIP_MAX) as u32));
        let [sent, received] = self.skips;
        Some(SocketVerdict::Skip { sent, received })
    }

    /// Prepares for a request whose header the server has read already.
    pub(super) fn cut(&mut self) {
        self.is_cut = true;
        self.received.pass_over();
    }

    /// Hands bytes to the conversation.
    pub(super) fn feed(&mut self, part: Part<'_>, origin: Origin, sessions: &mut Vec<SessionBox>) {
        if part.way == Way::In
            && std::mem::take(&mut self.is_cut)
            && let Some(counting) = protocol::counting(self.protocol())
        {
            let payload = [&*(counting.header)(part.length), part.payload].concat();
            let part = Part { payload: &payload, length: part.length + counting.rule.header, ..part };
            let origin = Origin { tcp_seq: origin.tcp_seq.wrapping_sub(counting.rule.header), ..origin };
            return self.feed(part, origin, sessions);
        }
        let Part { way, time_us, payload, length, is_gap, is_turn } = part;
        let counts = !self.is_tls && self.ends.transport != Transport::Udp;
        if self.protocol() == L7Protocol::Http2 {
            self.stream(way).multiplex();
        }
        let tcp_seq = self.stream(way).push(length, origin, counts, is_turn);
        let direction = self.direction(way);
        let segment = Segment {
            timestamp: time_us,
            direction,
            tcp_seq,
            payload,
            payload_length: length,
            gap: is_gap,
            is_turn,
        };
        if let Some(conversation) = &mut self.conversation {
            conversation.segment(&segment, sessions);
        }
    }

    /// Called when a response is complete. If part of the next request is there already, because the client
    /// did not wait or because its first bytes were reported before the end of the call that sent the
    /// response, returns that request's number: an existing one or `fresh`.
    pub(super) fn follow(&mut self, session: &Session, fresh: u64) -> Option<u64> {
        let is_whole = session.l7_type == L7Type::Session && session.protocol == L7Protocol::Http1;
        if self.is_client_now() || !is_whole {
            return None;
        }
        let length = u32::try_from(session.request_length).ok()?;
        let before = self.received.origin(session.req_tcp_seq)?.trace;
        let next = self.received.follow(session.req_tcp_seq.wrapping_add(length), before, fresh)?;
        self.trace = next;
        self.last_way = Some(Way::In);
        Some(next)
    }

    /// Goes on after requests and responses that the kernel counted and did not report.
    pub(super) fn begin_anew(&mut self, sessions: &mut Vec<SessionBox>) {
        self.sent.pass_over();
        self.received.pass_over();
        if let Some(conversation) = &mut self.conversation {
            conversation.begin_anew(sessions);
        }
    }

    /// Adds to a session where it was seen, and by whom.
    pub(super) fn call(&self, mut session: SessionBox, peer_pid: u32, is_loop: bool) -> Call {
        let is_client = self.is_client_now();
        let (requests, responses) =
            if is_client { (&self.sent, &self.received) } else { (&self.received, &self.sent) };
        let origin = |stream: &Stream, number: u32, is_there: bool| {
            is_there.then(|| stream.origin(number)).flatten().unwrap_or_default()
        };
        let request = origin(requests, session.req_tcp_seq, session.l7_type != L7Type::Response);
        let response = origin(responses, session.resp_tcp_seq, session.l7_type != L7Type::Request);
        session.req_tcp_seq = request.tcp_seq;
        session.resp_tcp_seq = response.tcp_seq;
        let SocketEnds { transport, local, remote } = self.ends;
        let (client, server) = if is_client { (local, remote) } else { (remote, local) };
        let facts = FlowFacts {
            ends: Ends {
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
            is_translated: false,
        };
        let (point, client_pid, server_pid) = if is_client {
            (ObservationPoint::ClientProcess, self.pid, peer_pid)
        } else {
            (ObservationPoint::ServerProcess, peer_pid, self.pid)
        };
        // Where several requests share the connection, the response may have come while the socket was at
        // another one.
        let trace = if request.trace == 0 { response.trace } else { request.trace };
        let worked_for = self.trace_of_stream(&session).unwrap_or(trace);
        let traces = [if request.is_doubted { 0 } else { worked_for }; 2];
        let source = match traces {
            [0, 0] => SyscallTraceSource::None,
            _ if request.is_guess => SyscallTraceSource::EventLoop,
            // Coroutines that can be told apart need no guesses.
            _ if request.task.coroutine != 0 => SyscallTraceSource::Coroutine,
            _ if is_loop => SyscallTraceSource::EventLoop,
            _ => SyscallTraceSource::Thread,
        };
        Call {
            facts,
            point,
            client_pid,
            server_pid,
            threads: [request, response].map(|origin| origin.task.thread),
            coroutines: [request, response].map(|origin| coroutine(origin.task)),
            traces,
            worked_for,
            source,
            session,
            counted: None,
        }
    }
}

/// A number for the coroutine that is unique on this host. Process ids have at most 22 bits.
fn coroutine(Task { pid, thread: _, coroutine }: Task) -> u64 {
    const BITS: u32 = 42;
    if coroutine == 0 { 0 } else { u64::from(pid) << BITS | coroutine & ((1 << BITS) - 1) }
}

/// Bytes on their way to the conversation.
pub(super) struct Part<'a> {
    pub(super) way: Way,
    pub(super) time_us: u64,
    pub(super) payload: &'a [u8],
    pub(super) length: u32,
    pub(super) is_gap: bool,
    /// Whether the other side spoke before.
    pub(super) is_turn: bool,
}
