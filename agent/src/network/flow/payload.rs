//! Feeds a flow's payload to its `ConnectionParser`, which parses requests and responses, and counts the
//! resulting request records.

use std::sync::Arc;

use metaflow_protocols::{
    BoxedRequestRecord, ConnectionParser, Direction, RequestRecord, Segment, Transport, UnparsedTraffic,
    begins_tls,
};
use metaflow_schema::enums::{L7Protocol, L7Type, ResponseStatus};
use rustc_hash::FxHashSet;

use super::entry::Flow;
use super::report::{Activity, FlowInfo};
use super::stream::{PayloadChunk, ReorderBudget, Stream};
use super::{Counters, Output};
use crate::network::packet::flags::{ACK, RST, SYN};
use crate::network::packet::{Packet, Tcp};

/// A client may half-close and still wait for the response. After this much idle time, assume that it has
/// given up.
const HALF_CLOSED_TIMEOUT_US: u64 = 5_000_000;

/// Payload parsing state shared by all flows in a table.
pub(super) struct SharedParseState {
    pub(super) config: Arc<metaflow_protocols::Config>,
    pub(super) budget: ReorderBudget,
    /// Request records found in the current packet; empty between packets.
    pub(super) records: Vec<BoxedRequestRecord>,
    /// Unparsed traffic that has not been collected yet.
    pub(super) unparsed: UnparsedTraffic,
    pub(super) detected: DetectedProtocols,
}

/// Detected protocols by server port, and the detections that have not been collected yet.
#[derive(Default)]
pub(super) struct DetectedProtocols {
    known: FxHashSet<(u16, L7Protocol)>,
    pub(super) fresh: Vec<(u16, L7Protocol)>,
}

impl DetectedProtocols {
    /// Tracking more servers than this is not useful.
    const SERVERS_MAX: usize = 1_024;

    fn add(&mut self, port: u16, protocol: L7Protocol) {
        if self.known.len() < Self::SERVERS_MAX && self.known.insert((port, protocol)) {
            self.fresh.push((port, protocol));
        }
    }
}

/// A flow's two streams and the `ConnectionParser` that parses them.
pub(super) struct PayloadReader {
    parser: ConnectionParser,
    client: Stream,
    server: Stream,
    /// Whether the flow's client and server were swapped after parsing began. The `ConnectionParser` keeps
    /// its original directions.
    roles_swapped: bool,
}

impl PayloadReader {
    pub(super) fn set_parser_config(&mut self, config: &Arc<metaflow_protocols::Config>) {
        self.parser.set_config(config);
    }

    /// Whether this is the next expected sequence number.
    pub(super) fn is_next(&self, direction: Direction, seq: u32) -> bool {
        match direction {
            Direction::ToServer => self.client.is_next(seq),
            Direction::ToClient => self.server.is_next(seq),
        }
    }

    pub(super) fn reverse(&mut self) {
        std::mem::swap(&mut self.client, &mut self.server);
        self.roles_swapped = !self.roles_swapped;
    }
}

impl Flow {
    /// Parses the payload of a TCP packet. Returns whether this created the `ConnectionParser`.
    pub(super) fn read_tcp_payload(
        &mut self,
        packet: &Packet<'_>,
        tcp: &Tcp,
        from_low: bool,
        shared: &mut SharedParseState,
    ) -> bool {
        if self.ignores_payload && self.detection_retry.is_due(packet.timestamp) && packet.payload_length > 0
        {
            self.ignores_payload = false;
        }
        // An empty packet matters only if earlier payload is buffered. Otherwise, leave the parser state
        // untouched to avoid cache misses.
        if self.ignores_payload
            || tcp.flags & RST != 0
            || (packet.payload_length == 0 && !self.has_buffered_payload)
        {
            return false;
        }
        if self.reader.is_none() && metaflow_protocols::is_tls(packet.payload) {
            self.l7_protocol = L7Protocol::Tls;
            // If the server's packets are not captured, every handshake would appear to have no response.
            if self.synack_seq.is_none() && begins_tls(packet.payload) {
                self.ignores_payload = true;
                return false;
            }
        }
        let began = self.begin_payload(Transport::Tcp, shared);
        let direction = self.direction(from_low);
        let Some(reader) = &mut self.reader else { return false };
        let PayloadReader { parser, client, server, roles_swapped } = &mut **reader;
        let (mine, other) = match direction {
            Direction::ToServer => (client, server),
            Direction::ToClient => (server, client),
        };
        let (budget, records) = (&mut shared.budget, &mut shared.records);
        if tcp.flags & ACK != 0 {
            let answered = parser_direction(direction.opposite(), *roles_swapped);
            other
                .acknowledged(tcp.ack, budget, &mut |part| parser.segment(&segment(part, answered), records));
        }
        if packet.payload_length > 0 {
            let part = PayloadChunk {
                timestamp: packet.timestamp,
                seq: tcp.seq.wrapping_add(u32::from(tcp.flags & SYN != 0)),
                payload: packet.payload,
                length: packet.payload_length,
                gap: false,
            };
            let direction = parser_direction(direction, *roles_swapped);
            mine.push(part, budget, &mut |part| parser.segment(&segment(part, direction), records));
        }
        self.has_buffered_payload = mine.is_waiting() || other.is_waiting();
        self.after_payload(&mut shared.detected);
        if self.ignores_payload && self.l7_protocol == L7Protocol::Unknown {
            self.detection_retry.schedule(packet.timestamp);
        }
        began
    }

    /// Parses a datagram. Returns whether this created the `ConnectionParser`.
    pub(super) fn read_udp_payload(
        &mut self,
        packet: &Packet<'_>,
        from_low: bool,
        shared: &mut SharedParseState,
    ) -> bool {
        if self.ignores_payload || packet.payload_length == 0 {
            return false;
        }
        let began = self.begin_payload(Transport::Udp, shared);
        let direction = self.direction(from_low);
        let Some(reader) = &mut self.reader else { return false };
        let Packet { timestamp, payload, payload_length, .. } = *packet;
        let part = PayloadChunk { timestamp, seq: 0, payload, length: payload_length, gap: false };
        reader
            .parser
            .segment(&segment(part, parser_direction(direction, reader.roles_swapped)), &mut shared.records);
        self.after_payload(&mut shared.detected);
        began
    }

    /// Reports requests that have timed out.
    pub(super) fn expire(&mut self, now_us: u64, shared: &mut SharedParseState) {
        let Some(reader) = &mut self.reader else { return };
        let is_silent = now_us.saturating_sub(self.last_seen) >= HALF_CLOSED_TIMEOUT_US;
        match self.ending.filter(|_| is_silent) {
            Some(ending) => {
                reader.parser.hang_up(ending.swapped_if(reader.roles_swapped), &mut shared.records)
            }
            None => {
                reader.parser.report_pending(now_us, &mut shared.records);
                reader.parser.expire(now_us, &mut shared.records);
            }
        }
    }

    /// Whether a request is pending.
    pub(super) fn awaits_response(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.parser.is_open())
    }

    /// Finishes parsing when the flow closes.
    pub(super) fn end_payload(&mut self, shared: &mut SharedParseState, counters: &mut Counters) {
        let Some(mut reader) = self.reader.take() else { return };
        let PayloadReader { parser, client, server, roles_swapped } = &mut *reader;
        let (budget, records) = (&mut shared.budget, &mut shared.records);
        for (stream, direction) in [(client, Direction::ToServer), (server, Direction::ToClient)] {
            let direction = parser_direction(direction, *roles_swapped);
            stream.finish(budget, &mut |part| parser.segment(&segment(part, direction), records));
        }
        parser.finish(self.ending.map(|ending| ending.swapped_if(*roles_swapped)), records);
        let losses = parser.take_losses();
        if self.l7_protocol != L7Protocol::Tls {
            losses.add_to(&mut shared.unparsed, self.l7_protocol);
        }
        let metaflow_protocols::ParseLosses { excess_requests, resyncs, unrecognized, unpaired: _ } = losses;
        counters.excess_requests += u64::from(excess_requests);
        counters.resyncs += u64::from(resyncs);
        counters.unrecognized += u64::from(unrecognized);
    }

    /// Restarts parsing after a capture gap. Pending requests are counted but not reported, because their
    /// responses were not captured.
    pub(super) fn restart_payload(&mut self, shared: &mut SharedParseState) {
        let Some(reader) = &mut self.reader else { return };
        for stream in [&mut reader.client, &mut reader.server] {
            stream.finish(&mut shared.budget, &mut |_| {});
            *stream = Stream::default();
        }
        self.has_buffered_payload = false;
        reader.parser.resume_after_gap(&mut shared.records);
        for record in shared.records.drain(..) {
            self.activity.add_record(&record);
        }
    }

    /// Counts the parsed request records and moves them to the output.
    pub(super) fn record(&mut self, shared: &mut SharedParseState, output: &mut Output) {
        let inventory: FlowInfo = self.info;
        for record in shared.records.drain(..) {
            if matches!(record.protocol, L7Protocol::Grpc | L7Protocol::Triple) {
                self.l7_protocol = record.protocol;
            }
            self.activity.add_record(&record);
            output.records.push((inventory, record));
        }
    }

    fn begin_payload(&mut self, transport: Transport, shared: &SharedParseState) -> bool {
        if self.reader.is_some() {
            return false;
        }
        let is_again = self.detection_retry.is_retry();
        let stream = |seq: Option<u32>| {
            seq.filter(|_| !is_again)
                .map_or_else(Stream::default, |seq| Stream::starting_at(seq.wrapping_add(1)))
        };
        self.reader = Some(Box::new(PayloadReader {
            parser: ConnectionParser::with_retry(
                self.detection_retry,
                transport,
                self.info.endpoints.server_port,
                &shared.config,
            ),
            client: stream(self.syn_seq),
            server: stream(self.synack_seq),
            roles_swapped: false,
        }));
        true
    }

    /// Adopts the protocol and the client and server roles detected by the parser.
    fn after_payload(&mut self, detected: &mut DetectedProtocols) {
        let Some(reader) = &self.reader else { return };
        let before = self.l7_protocol;
        let protocol = reader.parser.protocol();
        // gRPC is known from the first HTTP/2 request on, and TLS from its first record.
        let is_known = matches!(
            (self.l7_protocol, protocol),
            (L7Protocol::Grpc | L7Protocol::Triple, L7Protocol::Http2)
                | (L7Protocol::Tls, L7Protocol::Unknown)
        );
        if !is_known {
            self.l7_protocol = protocol;
        }
        let is_new = before != self.l7_protocol;
        self.ignores_payload = reader.parser.is_over();
        if !self.roles_certain && reader.parser.reversed() != reader.roles_swapped {
            self.reverse();
        }
        if is_new && self.info.endpoints.ip_protocol == Transport::Tcp.ip_protocol() {
            detected.add(self.info.endpoints.server_port, self.l7_protocol);
        }
    }
}

impl Activity {
    /// Counts a request record.
    pub(crate) fn add_record(&mut self, record: &RequestRecord) {
        if record.is_pending {
            return;
        }
        match record.l7_type {
            L7Type::Request => self.l7_request += 1,
            L7Type::Response => self.l7_response += 1,
            L7Type::Session => {
                self.l7_request += 1;
                self.l7_response += 1;
            }
        }
        match record.status {
            ResponseStatus::ClientError => self.l7_client_error += 1,
            ResponseStatus::ServerError => self.l7_server_error += 1,
            ResponseStatus::Timeout => self.l7_timeout += 1,
            ResponseStatus::Normal | ResponseStatus::Unknown => {}
        }
        if let Some(duration) = record.response_duration {
            self.l7_rrt.add(duration);
        }
    }
}

/// Maps a direction to the `ConnectionParser`'s point of view.
#[inline]
fn parser_direction(direction: Direction, roles_swapped: bool) -> Direction {
    if roles_swapped { direction.opposite() } else { direction }
}

#[inline]
fn segment(part: PayloadChunk<'_>, direction: Direction) -> Segment<'_> {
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
