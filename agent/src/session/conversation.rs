//! The conversation of one flow: recognises its protocol, feeds the parser, and pairs requests with
//! responses.

use std::sync::Arc;

use metaflow_schema::enums::{L7Protocol, L7Type};

use super::detect::{Detector, Found, Looks, proxy_header};
use super::pending::Pending;
use super::{Config, Direction, Ending, Segment, SessionBox, Transport, redact};
use crate::events::HeaderField;
use crate::metrics::{Unread, unread};
use crate::protocol::{Context, Message, PROTOCOLS, Parser, Progress, Protocol};
use crate::watchdog::catch_panic;

/// Counters of what a conversation could not use, since the last call of [`Conversation::take_losses`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    /// Requests that were reported without waiting for their response, because too many were open.
    pub excess_requests: u32,
    /// How often a parser lost its place in the stream: bytes were missing, or violated the protocol.
    pub resynchronisations: u32,
    /// 1 when no known protocol was recognised and the flow was given up.
    pub unrecognised: u32,
    /// Requests whose response was not seen, and responses whose request was not.
    pub unpaired: [u32; 2],
}

impl Losses {
    /// Adds them to what is not read. Protocols without a name are those that nobody recognised.
    pub(crate) fn add_to(&self, unread: &mut Unread, protocol: L7Protocol) {
        let Self { excess_requests, resynchronisations, unrecognised, unpaired: [requests, responses] } =
            *self;
        let counts = [
            (unread::EXCESS_REQUESTS, excess_requests),
            (unread::LOST_PLACE, resynchronisations),
            (unread::NO_RESPONSE, requests),
            (unread::NO_REQUEST, responses),
        ];
        for (reason, count) in counts {
            unread.add(protocol.name(), reason, "", count.into());
        }
        unread.add("", unread::UNKNOWN_PROTOCOL, "", unrecognised.into());
    }
}

/// Reads the payload of one flow.
///
/// Directions stay as in the first segment. When they turn out to be wrong ([`Self::reversed`]), the caller
/// keeps passing them unchanged and swaps client and server in what it reports.
pub struct Conversation {
    config: Arc<Config>,
    transport: Transport,
    server_port: u16,
    protocol: L7Protocol,
    reversed: bool,
    /// Who spoke last.
    spoke: Option<Direction>,
    /// Both sides were heard. Networks may send the two directions along different ways.
    is_two_way: bool,
    losses: Losses,
    state: State,
}

enum State {
    Detecting(Box<Detector>),
    Talking(Box<Talk>),
    /// The payload is ignored from now on.
    Deaf,
}

struct Talk {
    parser: Box<dyn Parser>,
    pending: Pending,
    messages: Vec<Message>,
    /// Whether a request had its response, so that the protocol is the right one.
    is_proven: bool,
    /// Before that: segments since the parser lost its place for the first time.
    doubts: u8,
}

/// A parser that has lost its place, and finds no request with its response in so many segments, reads
/// another protocol than that of the connection.
const DOUBTS_MAX: u8 = 32;

/// Message buffers larger than this are released between segments.
const MESSAGES_KEPT: usize = 8;

impl Conversation {
    pub fn new(transport: Transport, server_port: u16, config: &Arc<Config>) -> Self {
        Conversation {
            config: Arc::clone(config),
            transport,
            server_port,
            protocol: L7Protocol::Unknown,
            reversed: false,
            spoke: None,
            is_two_way: false,
            losses: Losses::default(),
            state: State::Detecting(Box::default()),
        }
    }

    /// Sets the configuration. Names of HTTP/2 headers only apply to connections that begin later.
    pub(crate) fn set_config(&mut self, config: &Arc<Config>) {
        self.config = Arc::clone(config);
    }

    /// The recognised protocol; `Unknown` before that, and if none was recognised.
    pub fn protocol(&self) -> L7Protocol {
        self.protocol
    }

    /// Whether the supposed server is really the client, because capturing began in the middle of the
    /// connection.
    pub fn reversed(&self) -> bool {
        self.reversed
    }

    /// Whether further segments would be ignored.
    pub fn is_over(&self) -> bool {
        matches!(self.state, State::Deaf)
    }

    /// Number of the next bytes in a direction that the parser does not need, such as the rest of a body.
    pub fn passes_over(&self, direction: Direction) -> u64 {
        match &self.state {
            State::Talking(talk) if self.reversed => talk.parser.passes_over(direction.opposite()),
            State::Talking(talk) => talk.parser.passes_over(direction),
            State::Detecting(_) | State::Deaf => 0,
        }
    }

    /// Whether everything on the connection is compressed, not only bodies.
    pub(crate) fn is_compressed(&self) -> bool {
        matches!(&self.state, State::Talking(talk) if talk.parser.is_compressed())
    }

    /// Whether a request is incomplete or waits for its response.
    pub(crate) fn is_open(&self) -> bool {
        matches!(&self.state, State::Talking(talk) if talk.pending.is_open() || talk.parser.is_amid_request())
    }

    /// Returns the losses since the last call.
    pub fn take_losses(&mut self) -> Losses {
        if let State::Talking(talk) = &mut self.state {
            talk.count(&mut self.losses);
        }
        std::mem::take(&mut self.losses)
    }

    /// The same for a connection whose protocol was not recognised before, if `looks` says so. Then only
    /// certain evidence counts.
    pub(crate) fn anew(looks: Looks, transport: Transport, server_port: u16, config: &Arc<Config>) -> Self {
        let mut conversation = Self::new(transport, server_port, config);
        if looks.is_again() {
            conversation.state = State::Detecting(Box::new(Detector::again()));
        }
        conversation
    }

    /// Reads new payload and appends the sessions that it completes.
    pub fn segment(&mut self, segment: &Segment<'_>, out: &mut Vec<SessionBox>) {
        self.isolate(|this| this.read(segment, out));
    }

    /// Runs parsing code. If it panics, the rest of this connection is ignored and others are not affected.
    fn isolate(&mut self, parse: impl FnOnce(&mut Self)) {
        if catch_panic(|| parse(self)).is_none() {
            self.state = State::Deaf;
        }
    }

    fn read(&mut self, segment: &Segment<'_>, out: &mut Vec<SessionBox>) {
        // Not a recursion: a payload may consist of thousands of headers, and a stack overflow is fatal.
        let mut segment = *segment;
        while let (State::Detecting(_), header @ 1..) = (&self.state, proxy_header(segment.payload)) {
            let rest = u64::from(segment.payload_length).saturating_sub(header as u64);
            let Some(rest) = last_of(&segment, rest) else { return };
            segment = rest;
        }
        let segment = &segment;
        match &mut self.state {
            State::Deaf => {}
            State::Talking(_) => self.talk(segment, out),
            State::Detecting(detector) => match detector.segment(self.transport, self.server_port, segment) {
                Found::Nothing => {}
                Found::GaveUp => {
                    self.losses.unrecognised = u32::from(!detector.is_again());
                    // Later datagrams may belong to a known protocol, so some are still checked.
                    if self.transport != Transport::Udp {
                        self.state = State::Deaf;
                    }
                }
                Found::Protocol { protocol, from_client } => self.start(protocol, from_client, segment, out),
            },
        }
    }

    /// Takes header fields of an HTTP/2 stream as the program's own library reports them.
    pub(crate) fn told(
        &mut self,
        direction: Direction,
        stream: u32,
        fields: &[HeaderField<'_>],
        is_to_come: bool,
    ) {
        let direction = if self.reversed { direction.opposite() } else { direction };
        self.isolate(|this| {
            if let State::Talking(talk) = &mut this.state {
                talk.parser.told(direction, stream, fields, is_to_come);
            }
        });
    }

    /// Appends requests that have waited too long for their response (`now_us` is microseconds since 1970).
    pub fn expire(&mut self, now_us: u64, out: &mut Vec<SessionBox>) {
        self.isolate(|this| {
            if let State::Talking(talk) = &mut this.state {
                talk.pending.expire(now_us, out);
            }
        });
    }

    /// After each full minute, appends copies of the requests that were waiting for their response.
    pub(crate) fn tell_pending(&mut self, now_us: u64, out: &mut Vec<SessionBox>) {
        self.isolate(|this| {
            if let State::Talking(talk) = &mut this.state {
                talk.pending.tell_pending(now_us, out);
            }
        });
    }

    /// Responses may have been lost: nobody knows any more whether open requests have one.
    pub(crate) fn doubt(&mut self) {
        if let State::Talking(talk) = &mut self.state {
            talk.pending.doubt();
        }
    }

    /// Packets were not captured for a while: appends the open requests, and continues with the next one.
    pub(crate) fn begin_anew(&mut self, out: &mut Vec<SessionBox>) {
        self.isolate(|this| {
            let ctx =
                Context { config: &this.config, transport: this.transport, server_port: this.server_port };
            if let State::Talking(talk) = &mut this.state
                && let Some(protocol) = PROTOCOLS.iter().find(|protocol| protocol.number == this.protocol)
            {
                talk.parser.finish(&ctx, &mut talk.messages);
                talk.pair(&this.config, out);
                talk.pending.flush(out);
                if !talk.parser.begin_anew() {
                    talk.parser = (protocol.parser)(&ctx);
                }
            }
        });
    }

    /// Appends the requests without a response, because one side has closed the connection and nothing more
    /// came.
    pub(crate) fn hang_up(&mut self, ending: Ending, out: &mut Vec<SessionBox>) {
        let ending = ending.turned(self.reversed);
        self.isolate(|this| {
            if let State::Talking(talk) = &mut this.state {
                talk.note_broken_responses(Some(ending));
                talk.pending.end(Some(ending), out);
            }
        });
    }

    /// Appends everything that is still open, because the flow is over. `ending`: who ended it, if that is
    /// known.
    pub fn finish(&mut self, ending: Option<Ending>, out: &mut Vec<SessionBox>) {
        let ending = ending.map(|ending| ending.turned(self.reversed));
        self.isolate(|this| {
            let ctx =
                Context { config: &this.config, transport: this.transport, server_port: this.server_port };
            if let State::Talking(talk) = &mut this.state {
                talk.note_broken_responses(ending);
                talk.parser.finish(&ctx, &mut talk.messages);
                talk.pair(&this.config, out);
                talk.pending.end(ending, out);
                talk.count(&mut this.losses);
            }
        });
        self.state = State::Deaf;
    }

    fn start(
        &mut self,
        protocol: &'static Protocol,
        from_client: bool,
        segment: &Segment<'_>,
        out: &mut Vec<SessionBox>,
    ) {
        let ctx = Context { config: &self.config, transport: self.transport, server_port: self.server_port };
        let talk = Talk {
            parser: (protocol.parser)(&ctx),
            pending: Pending::new(protocol.number, protocol.pairing, protocol.timeout_us),
            messages: Vec::new(),
            is_proven: false,
            doubts: 0,
        };
        self.protocol = protocol.number;
        self.losses.unrecognised = 0;
        self.reversed = from_client != (segment.direction == Direction::ToServer);
        let before = std::mem::replace(&mut self.state, State::Talking(Box::new(talk)));
        if let State::Detecting(detector) = before {
            let [to_server, to_client] = detector.into_kept();
            let kept = [to_server.segment(Direction::ToServer), to_client.segment(Direction::ToClient)];
            // The start of the recognised message may be in the previous segment of the other direction.
            for segment in kept.iter().flatten().filter(|kept| kept.direction != segment.direction) {
                self.talk(segment, out);
            }
            for segment in kept.iter().flatten().filter(|kept| kept.direction == segment.direction) {
                self.talk(segment, out);
            }
        }
        self.talk(segment, out);
    }

    fn talk(&mut self, segment: &Segment<'_>, out: &mut Vec<SessionBox>) {
        let State::Talking(talk) = &mut self.state else { return };
        let direction = if self.reversed { segment.direction.opposite() } else { segment.direction };
        let before = self.spoke.replace(direction);
        self.is_two_way |= before.is_some_and(|before| before != direction);
        let is_turn = before != Some(direction) || !self.is_two_way;
        let ctx = Context { config: &self.config, transport: self.transport, server_port: self.server_port };
        let segment_of_parser = Segment { direction, is_turn, ..*segment };
        let progress = talk.parser.parse(&ctx, &segment_of_parser, &mut talk.messages);
        talk.pair(&self.config, out);
        match progress {
            Progress::Going if talk.doubts >= DOUBTS_MAX => {
                talk.pending.flush(out);
                talk.count(&mut self.losses);
                (self.protocol, self.reversed) = (L7Protocol::Unknown, false);
                self.state = State::Detecting(Box::new(Detector::again()));
            }
            Progress::Going => {}
            Progress::Done => {
                talk.pending.flush(out);
                talk.count(&mut self.losses);
                self.state = State::Deaf;
            }
            Progress::Becomes { protocol, rest } => {
                talk.pending.becomes(protocol);
                talk.parser = (protocol.parser)(&ctx);
                self.protocol = protocol.number;
                if let Some(segment) = last_of(segment, rest) {
                    self.talk(&segment, out);
                }
            }
        }
    }
}

/// The last `rest` bytes of a segment, counted on the wire.
fn last_of<'a>(segment: &Segment<'a>, rest: u64) -> Option<Segment<'a>> {
    let rest = u32::try_from(rest).ok().filter(|rest| (1..=segment.payload_length).contains(rest))?;
    let skipped = segment.payload_length - rest;
    let payload = segment.payload.get(skipped as usize..)?;
    let tcp_seq = segment.tcp_seq.wrapping_add(skipped);
    Some(Segment { payload, payload_length: rest, tcp_seq, gap: false, ..*segment })
}

impl Talk {
    fn note_broken_responses(&mut self, ending: Option<Ending>) {
        let is_by_server = matches!(ending, Some(Ending { by: Direction::ToClient, is_all_seen: true, .. }));
        if is_by_server && self.parser.sees_end_of_response() {
            self.pending.break_off();
        }
    }

    fn count(&mut self, losses: &mut Losses) {
        losses.excess_requests += std::mem::take(&mut self.pending.excess);
        losses.resynchronisations += std::mem::take(&mut self.pending.losses);
        for (sum, count) in losses.unpaired.iter_mut().zip(std::mem::take(&mut self.pending.unpaired)) {
            *sum += count;
        }
    }

    fn pair(&mut self, config: &Config, out: &mut Vec<SessionBox>) {
        let before = out.len();
        self.doubts = self.doubts.saturating_add(u8::from(self.doubts > 0));
        for message in &mut self.messages {
            if matches!(message, Message::Lost) && !self.is_proven {
                self.doubts = self.doubts.max(1);
            }
            redact::message(config, message);
            self.pending.message(message, out);
        }
        if !self.is_proven && out[before..].iter().any(|session| session.l7_type == L7Type::Session) {
            (self.is_proven, self.doubts) = (true, 0);
        }
        if self.messages.capacity() > MESSAGES_KEPT {
            self.messages = Vec::new();
        } else {
            self.messages.clear();
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
