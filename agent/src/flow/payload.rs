//! Passes the payload of a flow to its conversation, which finds requests and responses in it, and counts the
//! sessions that come back.

use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, L7Type, ResponseStatus};
use rustc_hash::FxHashSet;

use super::entry::Flow;
use super::report::{Activity, FlowFacts};
use super::stream::{Part, Room, Stream};
use super::{Counters, Output};
use crate::metrics::Unread;
use crate::packet::flags::{ACK, RST, SYN};
use crate::packet::{Packet, Tcp};
use crate::protocol::begins_tls;
use crate::session::{self, Conversation, Direction, Segment, Session, SessionBox, Transport};

/// A client may close its side and still wait for the response. If nothing comes for this long, it has given
/// up.
const HALF_CLOSED_US: u64 = 5_000_000;

/// What all flows of a table share for reading payload.
pub(super) struct Shared {
    pub(super) config: Arc<session::Config>,
    pub(super) room: Room,
    /// Sessions found in the current packet; empty between packets.
    pub(super) sessions: Vec<SessionBox>,
    /// What was not read, not yet taken.
    pub(super) unread: Unread,
    pub(super) recognised: Recognised,
}

/// The protocols of servers by port, and those of them that were not handed out yet.
#[derive(Default)]
pub(super) struct Recognised {
    known: FxHashSet<(u16, L7Protocol)>,
    pub(super) fresh: Vec<(u16, L7Protocol)>,
}

impl Recognised {
    /// More are of no use to anybody.
    const SERVERS_MAX: usize = 1_024;

    fn add(&mut self, port: u16, protocol: L7Protocol) {
        if self.known.len() < Self::SERVERS_MAX && self.known.insert((port, protocol)) {
            self.fresh.push((port, protocol));
        }
    }
}

/// The streams of one flow, and the conversation that reads them.
pub(super) struct PayloadReader {
    conversation: Conversation,
    client: Stream,
    server: Stream,
    /// Client and server of the flow were swapped after the conversation began. The conversation keeps its
    /// directions.
    turned: bool,
}

impl PayloadReader {
    pub(super) fn set_session(&mut self, config: &Arc<session::Config>) {
        self.conversation.set_config(config);
    }

    /// Whether all payload before this sequence number was read, and none behind it.
    pub(super) fn is_next(&self, direction: Direction, seq: u32) -> bool {
        match direction {
            Direction::ToServer => self.client.is_next(seq),
            Direction::ToClient => self.server.is_next(seq),
        }
    }

    pub(super) fn reverse(&mut self) {
        std::mem::swap(&mut self.client, &mut self.server);
        self.turned = !self.turned;
    }
}

impl Flow {
    /// Reads the payload of a TCP packet. Returns whether a conversation began.
    pub(super) fn read_tcp_payload(
        &mut self,
        packet: &Packet<'_>,
        tcp: &Tcp,
        from_low: bool,
        shared: &mut Shared,
    ) -> bool {
        if self.ignores_payload && self.looks.is_due(packet.timestamp) && packet.payload_length > 0 {
            self.ignores_payload = false;
        }
        // A packet without payload matters only if earlier payload waits; otherwise the conversation is not
        // touched, which saves cache misses.
        if self.ignores_payload || tcp.flags & RST != 0 || (packet.payload_length == 0 && !self.streams_wait)
        {
            return false;
        }
        if self.reader.is_none() && session::is_tls(packet.payload) {
            self.l7_protocol = L7Protocol::Tls;
            // Where packets of the server are not captured, each handshake would look unanswered.
            if self.synack_seq.is_none() && begins_tls(packet.payload) {
                self.ignores_payload = true;
                return false;
            }
        }
        let began = self.begin_payload(Transport::Tcp, shared);
        let direction = self.direction(from_low);
        let Some(reader) = &mut self.reader else { return false };
        let PayloadReader { conversation, client, server, turned } = &mut **reader;
        let (mine, other) = match direction {
            Direction::ToServer => (client, server),
            Direction::ToClient => (server, client),
        };
        let (room, sessions) = (&mut shared.room, &mut shared.sessions);
        if tcp.flags & ACK != 0 {
            let answered = towards(direction.opposite(), *turned);
            other.acknowledged(tcp.ack, room, &mut |part| {
                conversation.segment(&segment(part, answered), sessions)
            });
        }
        if packet.payload_length > 0 {
            let part = Part {
                timestamp: packet.timestamp,
                seq: tcp.seq.wrapping_add(u32::from(tcp.flags & SYN != 0)),
                payload: packet.payload,
                length: packet.payload_length,
                gap: false,
            };
            let direction = towards(direction, *turned);
            mine.push(part, room, &mut |part| conversation.segment(&segment(part, direction), sessions));
        }
        self.streams_wait = mine.is_waiting() || other.is_waiting();
        self.after_payload(&mut shared.recognised);
        if self.ignores_payload && self.l7_protocol == L7Protocol::Unknown {
            self.looks.plan(packet.timestamp);
        }
        began
    }

    /// Reads a datagram. Returns whether a conversation began.
    pub(super) fn read_udp_payload(
        &mut self,
        packet: &Packet<'_>,
        from_low: bool,
        shared: &mut Shared,
    ) -> bool {
        if self.ignores_payload || packet.payload_length == 0 {
            return false;
        }
        let began = self.begin_payload(Transport::Udp, shared);
        let direction = self.direction(from_low);
        let Some(reader) = &mut self.reader else { return false };
        let Packet { timestamp, payload, payload_length, .. } = *packet;
        let part = Part { timestamp, seq: 0, payload, length: payload_length, gap: false };
        reader.conversation.segment(&segment(part, towards(direction, reader.turned)), &mut shared.sessions);
        self.after_payload(&mut shared.recognised);
        began
    }

    /// Reports requests that have waited too long for their response.
    pub(super) fn expire(&mut self, now_us: u64, shared: &mut Shared) {
        let Some(reader) = &mut self.reader else { return };
        let is_silent = now_us.saturating_sub(self.last_seen) >= HALF_CLOSED_US;
        match self.ending.filter(|_| is_silent) {
            Some(ending) => reader.conversation.hang_up(ending.turned(reader.turned), &mut shared.sessions),
            None => {
                reader.conversation.tell_pending(now_us, &mut shared.sessions);
                reader.conversation.expire(now_us, &mut shared.sessions);
            }
        }
    }

    /// Whether a request waits for its response.
    pub(super) fn awaits_response(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.conversation.is_open())
    }

    /// Ends the conversation, because the flow is over.
    pub(super) fn end_payload(&mut self, shared: &mut Shared, counters: &mut Counters) {
        let Some(mut reader) = self.reader.take() else { return };
        let PayloadReader { conversation, client, server, turned } = &mut *reader;
        let (room, sessions) = (&mut shared.room, &mut shared.sessions);
        for (stream, direction) in [(client, Direction::ToServer), (server, Direction::ToClient)] {
            let direction = towards(direction, *turned);
            stream.finish(room, &mut |part| conversation.segment(&segment(part, direction), sessions));
        }
        conversation.finish(self.ending.map(|ending| ending.turned(*turned)), sessions);
        let losses = conversation.take_losses();
        if self.l7_protocol != L7Protocol::Tls {
            losses.add_to(&mut shared.unread, self.l7_protocol);
        }
        let session::Losses { excess_requests, resynchronisations, unrecognised, unpaired: _ } = losses;
        counters.excess_requests += u64::from(excess_requests);
        counters.resynchronisations += u64::from(resynchronisations);
        counters.unrecognised += u64::from(unrecognised);
    }

    /// Starts the conversation anew, because packets were not captured. A request that was open is counted
    /// but not reported: its response was not seen here.
    pub(super) fn restart_payload(&mut self, shared: &mut Shared) {
        let Some(reader) = &mut self.reader else { return };
        for stream in [&mut reader.client, &mut reader.server] {
            stream.finish(&mut shared.room, &mut |_| {});
            *stream = Stream::default();
        }
        self.streams_wait = false;
        reader.conversation.begin_anew(&mut shared.sessions);
        for session in shared.sessions.drain(..) {
            self.activity.session(&session);
        }
    }

    /// Counts the sessions that were found and moves them to the output.
    pub(super) fn record(&mut self, shared: &mut Shared, output: &mut Output) {
        let facts: FlowFacts = self.facts;
        for session in shared.sessions.drain(..) {
            if session.protocol == L7Protocol::Grpc {
                self.l7_protocol = L7Protocol::Grpc;
            }
            self.activity.session(&session);
            output.sessions.push((facts, session));
        }
    }

    fn begin_payload(&mut self, transport: Transport, shared: &Shared) -> bool {
        if self.reader.is_some() {
            return false;
        }
        let is_again = self.looks.is_again();
        let stream = |seq: Option<u32>| {
            seq.filter(|_| !is_again)
                .map_or_else(Stream::default, |seq| Stream::starting_at(seq.wrapping_add(1)))
        };
        self.reader = Some(Box::new(PayloadReader {
            conversation: Conversation::anew(
                self.looks,
                transport,
                self.facts.ends.server_port,
                &shared.config,
            ),
            client: stream(self.syn_seq),
            server: stream(self.synack_seq),
            turned: false,
        }));
        true
    }

    /// Takes over what the conversation found out about the protocol, and about which end is the server.
    fn after_payload(&mut self, recognised: &mut Recognised) {
        let Some(reader) = &self.reader else { return };
        let before = self.l7_protocol;
        let protocol = reader.conversation.protocol();
        // What HTTP/2 carries is known from the first request on, and TLS from its first record.
        let is_known = matches!(
            (self.l7_protocol, protocol),
            (L7Protocol::Grpc, L7Protocol::Http2) | (L7Protocol::Tls, L7Protocol::Unknown)
        );
        if !is_known {
            self.l7_protocol = protocol;
        }
        let is_new = before != self.l7_protocol;
        self.ignores_payload = reader.conversation.is_over();
        if !self.certain && reader.conversation.reversed() != reader.turned {
            self.reverse();
        }
        if is_new && self.facts.ends.ip_protocol == Transport::Tcp.ip_protocol() {
            recognised.add(self.facts.ends.server_port, self.l7_protocol);
        }
    }
}

impl Activity {
    /// Counts a session.
    pub(crate) fn session(&mut self, session: &Session) {
        if session.is_pending {
            return;
        }
        match session.l7_type {
            L7Type::Request => self.l7_request += 1,
            L7Type::Response => self.l7_response += 1,
            L7Type::Session => {
                self.l7_request += 1;
                self.l7_response += 1;
            }
        }
        match session.status {
            ResponseStatus::ClientError => self.l7_client_error += 1,
            ResponseStatus::ServerError => self.l7_server_error += 1,
            ResponseStatus::Timeout => self.l7_timeout += 1,
            ResponseStatus::Normal | ResponseStatus::Unknown => {}
        }
        if let Some(duration) = session.response_duration {
            self.l7_rrt.add(duration);
        }
    }
}

/// The direction from the conversation's point of view.
#[inline]
fn towards(direction: Direction, turned: bool) -> Direction {
    if turned { direction.opposite() } else { direction }
}

#[inline]
fn segment(part: Part<'_>, direction: Direction) -> Segment<'_> {
    Segment {
        timestamp: part.timestamp,
        direction,
        tcp_seq: part.seq,
        payload: part.payload,
        payload_length: part.length,
        gap: part.gap,
        is_turn: false,
    }
}
