//! Per-flow protocol state: detects the protocol, feeds the parser and matches requests with responses.

mod detect;
mod open_request;
mod pending;
mod templates;
mod unframed;

use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, L7Type};

use self::detect::{Detected, DetectionResult, Detector};
pub use self::detect::{DetectionRetry, proxy_header};
pub use self::open_request::ConnectionClose;
use self::pending::PendingRequests;
use self::unframed::Unframed;
use super::{BoxedRequestRecord, Config, Direction, Segment, Transport, catch_panic, redact};
use crate::parser::{Context, Message, Parser, Progress};
use crate::{HeaderField, Registry, UnparsedTraffic, plugin, unread};

/// Parsing losses since the last call to [`ConnectionParser::take_losses`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ParseLosses {
    /// Requests reported without waiting for their response because too many were pending.
    pub excess_requests: u32,
    /// Number of times a parser lost sync because bytes were missing or violated the protocol.
    pub resyncs: u32,
    /// 1 if protocol detection gave up on the flow.
    pub unrecognized: u32,
    /// Requests without a captured response, and responses without a captured request.
    pub unpaired: [u32; 2],
}

impl ParseLosses {
    /// Adds these counts to the unparsed traffic. Unrecognized protocols have an empty name.
    pub fn add_to(&self, unread: &mut UnparsedTraffic, protocol: L7Protocol) {
        let Self { excess_requests, resyncs, unrecognized, unpaired: [requests, responses] } = *self;
        let counts = [
            (unread::EXCESS_REQUESTS, excess_requests),
            (unread::LOST_SYNC, resyncs),
            (unread::NO_RESPONSE, requests),
            (unread::NO_REQUEST, responses),
        ];
        for (reason, count) in counts {
            unread.add(protocol.name(), reason, "", count.into());
        }
        unread.add("", unread::UNKNOWN_PROTOCOL, "", unrecognized.into());
    }
}

/// Parses the payload of one flow.
///
/// Directions are fixed by the first segment. If they turn out to be wrong ([`Self::reversed`]), the caller
/// keeps passing them unchanged and swaps client and server in its reports.
pub struct ConnectionParser {
    config: Arc<Config>,
    transport: Transport,
    server_port: u16,
    protocol: L7Protocol,
    reversed: bool,
    /// Direction of the last segment.
    last_direction: Option<Direction>,
    /// Whether both directions have been seen. Routing may be asymmetric.
    is_two_way: bool,
    losses: ParseLosses,
    state: State,
}

enum State {
    Detecting(Box<Detector>),
    Parsing(Box<ActiveParser>),
    /// Further payload is ignored.
    Stopped,
}

struct ActiveParser {
    parser: Box<dyn Parser>,
    pending: PendingRequests,
    messages: Vec<Message>,
    /// Whether a request has been matched with its response, or the parser has other proof of the protocol.
    is_confirmed: bool,
    /// Until the protocol is confirmed: segments since the parser first lost sync.
    suspect_segments: u8,
    unframed: Option<Unframed>,
}

/// If a parser has lost sync and matches no request with a response within this many segments, the protocol
/// was misdetected.
const SUSPECT_SEGMENTS_MAX: u8 = 32;

/// Message buffers larger than this are freed between segments.
const MESSAGES_RETAINED_CAPACITY: usize = 8;

impl ConnectionParser {
    pub fn new(transport: Transport, server_port: u16, config: &Arc<Config>) -> Self {
        ConnectionParser {
            config: Arc::clone(config),
            transport,
            server_port,
            protocol: L7Protocol::Unknown,
            reversed: false,
            last_direction: None,
            is_two_way: false,
            losses: ParseLosses::default(),
            state: State::Detecting(Box::default()),
        }
    }

    /// Updates the configuration. HTTP/2 header names apply only to new connections.
    pub fn set_config(&mut self, config: &Arc<Config>) {
        self.config = Arc::clone(config);
    }

    /// The detected protocol, or `Unknown` if none has been detected.
    pub fn protocol(&self) -> L7Protocol {
        self.protocol
    }

    /// Whether the presumed server is actually the client, because capture started mid-connection.
    pub fn reversed(&self) -> bool {
        self.reversed
    }

    /// Whether further segments would be ignored.
    pub fn is_over(&self) -> bool {
        matches!(self.state, State::Stopped)
    }

    /// Number of upcoming bytes in a direction that the parser does not need, such as the rest of a body.
    pub fn skippable_bytes(&self, direction: Direction) -> u64 {
        match &self.state {
            State::Parsing(parsing) if self.reversed => parsing.parser.skippable_bytes(direction.opposite()),
            State::Parsing(parsing) => parsing.parser.skippable_bytes(direction),
            State::Detecting(_) | State::Stopped => 0,
        }
    }

    /// Whether the entire connection is compressed, not just bodies.
    pub fn is_compressed(&self) -> bool {
        matches!(&self.state, State::Parsing(parsing) if parsing.parser.is_compressed())
    }

    /// Whether a request is incomplete or awaiting its response.
    pub fn is_open(&self) -> bool {
        matches!(&self.state, State::Parsing(parsing)
            if parsing.pending.is_open() && parsing.unframed.is_none() || parsing.parser.is_mid_request())
    }

    /// A copy of the request whose response may be over, but is only partly captured and still followed.
    pub fn unframed_request(&mut self) -> Option<BoxedRequestRecord> {
        let State::Parsing(parsing) = &mut self.state else { return None };
        parsing.unframed.and_then(|_| parsing.pending.sole_response()).map(|record| Box::new(record.clone()))
    }

    /// Whether more than one request is awaiting its response.
    pub fn has_several_open(&self) -> bool {
        matches!(&self.state, State::Parsing(parsing) if parsing.pending.has_several_open())
    }

    /// Returns the losses since the last call.
    pub fn take_losses(&mut self) -> ParseLosses {
        if let State::Parsing(parsing) = &mut self.state {
            parsing.count(&mut self.losses);
        }
        std::mem::take(&mut self.losses)
    }

    /// Like `new`, but if `retry` shows that detection has failed before on this connection, only strong
    /// evidence counts.
    pub fn with_retry(
        retry: DetectionRetry,
        transport: Transport,
        server_port: u16,
        config: &Arc<Config>,
    ) -> Self {
        let mut connection = Self::new(transport, server_port, config);
        if retry.is_retry() {
            connection.state = State::Detecting(Box::new(Detector::for_retry()));
        }
        connection
    }

    /// Parses new payload and appends the request records that it completes.
    pub fn segment(&mut self, segment: &Segment<'_>, out: &mut Vec<BoxedRequestRecord>) {
        self.isolate(|this| this.read(segment, out));
    }

    /// Runs parsing code. If it panics, the rest of this connection is ignored and others are not affected.
    fn isolate(&mut self, parse: impl FnOnce(&mut Self)) {
        if catch_panic(|| parse(self)).is_none() {
            self.state = State::Stopped;
        }
    }

    fn read(&mut self, segment: &Segment<'_>, out: &mut Vec<BoxedRequestRecord>) {
        // Iterate instead of recursing: a payload may contain thousands of headers, and a stack overflow is
        // fatal.
        let mut segment = *segment;
        while let (State::Detecting(_), header @ 1..) = (&self.state, proxy_header(segment.payload)) {
            let rest = u64::from(segment.payload_length).saturating_sub(header as u64);
            let Some(rest) = segment_tail(&segment, rest) else { return };
            segment = rest;
        }
        let segment = &segment;
        match &mut self.state {
            State::Stopped => {}
            State::Parsing(_) => self.parsing(segment, out),
            State::Detecting(detector) => match detector.segment(self.transport, self.server_port, segment) {
                DetectionResult::Nothing => {}
                DetectionResult::GaveUp => {
                    self.losses.unrecognized = u32::from(!detector.is_retry());
                    // Later datagrams may belong to a known protocol, so keep checking some.
                    if self.transport != Transport::Udp {
                        self.state = State::Stopped;
                    }
                }
                DetectionResult::Protocol { protocol, from_client } => {
                    self.start(protocol, from_client, segment, out)
                }
            },
        }
    }

    /// Accepts an HTTP/2 stream's header fields as reported by the program's own library.
    pub fn on_reported_headers(
        &mut self,
        direction: Direction,
        stream: u32,
        fields: &[HeaderField<'_>],
        bytes_pending: bool,
    ) {
        let direction = if self.reversed { direction.opposite() } else { direction };
        self.isolate(|this| {
            if let State::Parsing(parsing) = &mut this.state {
                parsing.parser.on_reported_headers(direction, stream, fields, bytes_pending);
            }
        });
    }

    /// Appends the requests that have timed out. `now_us` is Unix time in microseconds.
    pub fn expire(&mut self, now_us: u64, out: &mut Vec<BoxedRequestRecord>) {
        self.isolate(|this| {
            if let State::Parsing(parsing) = &mut this.state {
                parsing.expire_unframed(now_us, out);
                let sees_end = parsing.sees_end_of_response();
                parsing.pending.expire(now_us, sees_end, out);
            }
        });
    }

    /// After each full minute, appends copies of the requests that are still pending.
    pub fn report_pending(&mut self, now_us: u64, out: &mut Vec<BoxedRequestRecord>) {
        self.isolate(|this| {
            if let State::Parsing(parsing) = &mut this.state {
                parsing.pending.report_pending(now_us, out);
            }
        });
    }

    /// Records that responses may have been lost, so it is unknown whether pending requests got one.
    pub fn mark_uncertain(&mut self) {
        if let State::Parsing(parsing) = &mut self.state {
            parsing.pending.mark_uncertain();
        }
    }

    /// Resumes after a capture gap: appends the pending requests and continues with the next one.
    pub fn resume_after_gap(&mut self, out: &mut Vec<BoxedRequestRecord>) {
        self.isolate(|this| {
            let ctx =
                Context { config: &this.config, transport: this.transport, server_port: this.server_port };
            if let State::Parsing(parsing) = &mut this.state {
                parsing.parser.finish(&ctx, &mut parsing.messages);
                parsing.pair(&this.config, out);
                parsing.pending.flush(out);
                match Registry::installed().get(this.protocol) {
                    _ if parsing.parser.resume_after_gap() => {}
                    Some(protocol) => parsing.parser = (protocol.parser)(&ctx),
                    // A plugin resynchronizes by itself.
                    None => {}
                }
            }
        });
    }

    /// Appends the requests without a response after one side has closed the connection and it has gone idle.
    pub fn hang_up(&mut self, ending: ConnectionClose, out: &mut Vec<BoxedRequestRecord>) {
        let ending = ending.swapped_if(self.reversed);
        self.isolate(|this| {
            if let State::Parsing(parsing) = &mut this.state {
                parsing.mark_truncated_responses(Some(ending));
                parsing.pending.end(Some(ending), out);
            }
        });
    }

    /// Appends everything still pending when the flow closes. `ending` identifies the side that closed it, if
    /// known.
    pub fn finish(&mut self, ending: Option<ConnectionClose>, out: &mut Vec<BoxedRequestRecord>) {
        let ending = ending.map(|ending| ending.swapped_if(self.reversed));
        self.isolate(|this| {
            let ctx =
                Context { config: &this.config, transport: this.transport, server_port: this.server_port };
            if let State::Parsing(parsing) = &mut this.state {
                parsing.mark_truncated_responses(ending);
                parsing.parser.finish(&ctx, &mut parsing.messages);
                parsing.pair(&this.config, out);
                parsing.pending.end(ending, out);
                parsing.count(&mut this.losses);
            }
        });
        self.state = State::Stopped;
    }

    fn start(
        &mut self,
        detected: Detected,
        from_client: bool,
        segment: &Segment<'_>,
        out: &mut Vec<BoxedRequestRecord>,
    ) {
        let ctx = Context { config: &self.config, transport: self.transport, server_port: self.server_port };
        let (number, (parser, pairing, timeout_us)) = match detected {
            Detected::Builtin(protocol) => {
                (protocol.number, ((protocol.parser)(&ctx), protocol.pairing, protocol.timeout_us))
            }
            Detected::Plugin(plugin) => (plugin.protocol(), plugin::parser(&plugin, self.transport)),
        };
        let parsing = ActiveParser {
            parser,
            pending: PendingRequests::new(number, pairing, timeout_us),
            messages: Vec::new(),
            is_confirmed: false,
            suspect_segments: 0,
            unframed: None,
        };
        self.protocol = number;
        self.losses.unrecognized = 0;
        self.reversed = from_client != (segment.direction == Direction::ToServer);
        let before = std::mem::replace(&mut self.state, State::Parsing(Box::new(parsing)));
        if let State::Detecting(detector) = before {
            let [to_server, to_client] = detector.into_buffered();
            let kept = [to_server.segment(Direction::ToServer), to_client.segment(Direction::ToClient)];
            // The start of the detected message may be in the other direction's previous segment.
            for segment in kept.iter().flatten().filter(|kept| kept.direction != segment.direction) {
                self.parsing(segment, out);
            }
            for segment in kept.iter().flatten().filter(|kept| kept.direction == segment.direction) {
                self.parsing(segment, out);
            }
        }
        self.parsing(segment, out);
    }

    fn parsing(&mut self, segment: &Segment<'_>, out: &mut Vec<BoxedRequestRecord>) {
        let State::Parsing(parsing) = &mut self.state else { return };
        let direction = if self.reversed { segment.direction.opposite() } else { segment.direction };
        let before = self.last_direction.replace(direction);
        self.is_two_way |= before.is_some_and(|before| before != direction);
        let is_turn = before != Some(direction) || !self.is_two_way;
        let ctx = Context { config: &self.config, transport: self.transport, server_port: self.server_port };
        let segment_of_parser = Segment { direction, is_turn, ..*segment };
        if direction == Direction::ToServer {
            parsing.end_unframed(out);
        }
        let progress = parsing.parser.parse(&ctx, &segment_of_parser, &mut parsing.messages);
        parsing.pair(&self.config, out);
        if direction == Direction::ToClient {
            parsing.pending.server_sent(segment.timestamp);
            parsing.follow_unframed(&self.config, segment, out);
        }
        let progress = match progress {
            Progress::SwitchProtocol { protocol, .. }
                if Registry::installed().get(protocol.number).is_none() =>
            {
                Progress::Done
            }
            progress => progress,
        };
        match progress {
            Progress::Continue if parsing.suspect_segments >= SUSPECT_SEGMENTS_MAX => {
                parsing.pending.flush(out);
                parsing.count(&mut self.losses);
                (self.protocol, self.reversed) = (L7Protocol::Unknown, false);
                self.state = State::Detecting(Box::new(Detector::for_retry()));
            }
            Progress::Continue => {}
            Progress::DetectAgain => {
                parsing.pending.flush(out);
                parsing.count(&mut self.losses);
                (self.protocol, self.reversed) = (L7Protocol::Unknown, false);
                self.state = State::Detecting(Box::default());
                self.read(segment, out);
            }
            Progress::Done => {
                parsing.pending.flush(out);
                parsing.count(&mut self.losses);
                self.state = State::Stopped;
            }
            Progress::SwitchProtocol { protocol, rest } => {
                parsing.pending.switch_protocol(protocol);
                parsing.parser = (protocol.parser)(&ctx);
                self.protocol = protocol.number;
                if let Some(segment) = segment_tail(segment, rest) {
                    self.parsing(&segment, out);
                }
            }
        }
    }
}

/// Returns the last `rest` bytes of a segment, measured on the wire.
fn segment_tail<'a>(segment: &Segment<'a>, rest: u64) -> Option<Segment<'a>> {
    let rest = u32::try_from(rest).ok().filter(|rest| (1..=segment.payload_length).contains(rest))?;
    let skipped = segment.payload_length - rest;
    let payload = segment.payload.get(skipped as usize..)?;
    let tcp_seq = segment.tcp_seq.wrapping_add(skipped);
    Some(Segment { payload, payload_length: rest, tcp_seq, gap: false, ..*segment })
}

impl ActiveParser {
    fn mark_truncated_responses(&mut self, ending: Option<ConnectionClose>) {
        let is_by_server =
            matches!(ending, Some(ConnectionClose { by: Direction::ToClient, is_all_seen: true, .. }));
        if is_by_server && self.sees_end_of_response() {
            self.pending.mark_truncated();
        }
    }

    fn count(&mut self, losses: &mut ParseLosses) {
        losses.excess_requests += std::mem::take(&mut self.pending.excess);
        losses.resyncs += std::mem::take(&mut self.pending.losses);
        for (sum, count) in losses.unpaired.iter_mut().zip(std::mem::take(&mut self.pending.unpaired)) {
            *sum += count;
        }
    }

    fn pair(&mut self, config: &Arc<Config>, out: &mut Vec<BoxedRequestRecord>) {
        let before = out.len();
        self.suspect_segments = self.suspect_segments.saturating_add(u8::from(self.suspect_segments > 0));
        for message in &mut self.messages {
            if matches!(message, Message::LostMidResponse) && self.pending.sole_response().is_some() {
                self.unframed = Some(Unframed::Unfinished);
                continue;
            }
            let is_loss =
                matches!(message, Message::Lost | Message::LostResponses | Message::LostMidResponse);
            if is_loss && !self.is_confirmed {
                self.suspect_segments = self.suspect_segments.max(1);
            }
            redact::message(config, message);
            if let Message::Request(request) = message {
                templates::apply(config, request);
            }
            self.pending.message(config, message, out);
        }
        let has_pair = || out[before..].iter().any(|record| record.l7_type == L7Type::Session);
        if !self.is_confirmed && (has_pair() || self.parser.is_confirmed()) {
            (self.is_confirmed, self.suspect_segments) = (true, 0);
        }
        if self.messages.capacity() > MESSAGES_RETAINED_CAPACITY {
            self.messages = Vec::new();
        } else {
            self.messages.clear();
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
