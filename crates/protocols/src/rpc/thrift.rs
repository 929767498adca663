//! Apache Thrift with the binary and compact protocols, framed or not. The header transport and the old
//! binary protocol without a version are not parsed.

mod value;

use metaflow_schema::enums::L7Protocol;

use self::value::{Encoding, Skipper};
use crate::parser::operation::{Operation, hashed_id};
use crate::parser::reader::Reader;
use crate::parser::stream::{Step, Stream, View};
use crate::parser::{
    Context, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Recognition,
    Request,
};
use crate::{Config, Direction, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Thrift,
    // Many clients never change their sequence ID.
    pairing: Pairing::ReusedId,
    signatures: &[may_begin, |at, byte| if at < 4 { at > 0 || byte <= 7 } else { may_begin(at - 4, byte) }],
    recognize: &recognize,
    parser: &|_| Box::new(Thrift::default()),
    ..Protocol::TCP
};

const BINARY: u8 = 0x80;
const COMPACT: u8 = 0x82;
/// Libraries reject frames of more than 16 to 100 MiB by default.
const FRAME_MAX: u32 = 128 << 20;
/// Enough for a header and an error message.
const HEAD_MAX: usize = 1024;
const NAME_MAX: u64 = 255;

const CALL: u8 = 1;
const REPLY: u8 = 2;
const EXCEPTION: u8 = 3;
const ONE_WAY: u8 = 4;

#[derive(Default)]
struct Thrift {
    /// The streams to the server and to the client.
    sides: [(Stream, Option<Body>); 2],
    /// Whether a whole message has been parsed.
    is_confirmed: bool,
}

/// A message whose end has not arrived yet.
struct Body {
    /// `None` if it has been reported already.
    message: Option<Message>,
    /// The stream's progress at the start of the message.
    start: (u64, u64),
    /// Finds the end of an unframed message.
    skipper: Skipper,
}

struct Header<'a> {
    /// Size of the frame, including its length.
    frame: Option<u64>,
    encoding: Encoding,
    kind: u8,
    name: &'a [u8],
    sequence: u32,
    body: Reader<'a>,
}

fn may_begin(at: usize, byte: u8) -> bool {
    matches!((at, byte), (0, BINARY | COMPACT) | (1, 0x01 | 0x21 | 0x41 | 0x61 | 0x81) | (2.., _))
}

impl<'a> Header<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, Step> {
        Self::try_read(Reader::new(bytes)).ok_or(Step::More)?.ok_or(Step::Lost)
    }

    /// The outer `None` means that more bytes are needed.
    fn try_read(mut reader: Reader<'a>) -> Option<Option<Self>> {
        let frame = if reader.rest().first()? & 0x80 == 0 { Some(reader.u32_be()?) } else { None };
        if frame.is_some_and(|length| !(6..=FRAME_MAX).contains(&length)) {
            return Some(None);
        }
        let (encoding, kind, sequence) = match reader.array()? {
            [BINARY, 1] => (Encoding::Binary, u8::try_from(reader.u16_be()?).unwrap_or(0), None),
            [COMPACT, both] if both & 0x1f == 1 => (Encoding::Compact, both >> 5, Some(reader.varint()?)),
            _ => return Some(None),
        };
        let length = encoding.length(&mut reader)?;
        if !(CALL..=ONE_WAY).contains(&kind) || !(1..=NAME_MAX).contains(&length) {
            return Some(None);
        }
        let name = reader.bytes(length as usize)?;
        let sequence = sequence.map(|sequence| sequence as u32).or_else(|| reader.u32_be())?;
        // The service of a multiplexed call is not an identifier.
        let punctuation: &[u8] = if name.contains(&b':') { b"_.:-/" } else { b"_." };
        let is_name = name.iter().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(byte));
        let frame = frame.map(|length| u64::from(length) + 4);
        Some(is_name.then_some(Self { frame, encoding, kind, name, sequence, body: reader }))
    }

    fn is_request(&self) -> bool {
        matches!(self.kind, CALL | ONE_WAY)
    }

    /// Checks the body of an unframed compact message, because a binary WebSocket frame can have the same
    /// header. Without `last`, the body must be complete.
    fn verified(self, last: bool) -> Result<Self, Step> {
        if self.frame.is_some() || self.encoding == Encoding::Binary {
            return Ok(self);
        }
        let mut skipper = Skipper::new(self.encoding, true);
        let size = skipper.advance(self.body.rest()).ok_or(Step::Lost)?;
        match self.body.rest().get(size as usize..).filter(|_| skipper.is_done()) {
            Some([] | [COMPACT, ..]) => Ok(self),
            Some(_) => Err(Step::Lost),
            None if last => Ok(self),
            None => Err(Step::More),
        }
    }

    /// Reads as much of a response as shows its outcome.
    fn outcome(&self, config: &Config) -> Option<Outcome> {
        let (mut body, encoding) = (self.body, self.encoding);
        if self.kind == REPLY {
            // Field 0 is the result; the others are the exceptions that the method declares.
            return Some(match encoding.field(&mut body, 0)? {
                None | Some((_, 0)) => Outcome::NORMAL,
                Some((_, field)) => Outcome::error(false, field, "declared exception"),
            });
        }
        let (mut message, mut kind, mut previous) = (&[][..], 0, 0);
        while let Some((_, field @ 1..=2)) = encoding.field(&mut body, previous)? {
            previous = field;
            if field == 1 {
                message = encoding.length(&mut body).and_then(|length| body.bytes(length as usize))?;
            } else {
                kind = encoding.i32(&mut body)?;
            }
        }
        // Unknown methods, invalid message types and protocol errors.
        let is_client_error = matches!(kind, 1 | 2 | 7..=10);
        Some(Outcome::error(is_client_error, kind, "TApplicationException").with_message(config, message))
    }

    fn message(&self, config: &Config, view: View<'_>) -> Option<Message> {
        // A multiplexed call has the service as a prefix, but its reply does not.
        let mut parts = self.name.rsplitn(2, |byte| *byte == b':');
        let (method, service) = (parts.next()?, parts.next().unwrap_or_default());
        let id = hashed_id((self.sequence, method));
        let envelope = Envelope { id, ..view.envelope(self.frame.unwrap_or(0), 0) };
        let mut operation = Operation::new(config, "");
        operation.call(service, method);
        if self.is_request() {
            let (one_way, number) = (self.kind == ONE_WAY, self.sequence.into());
            return Some(Message::Request(Request { one_way, number, ..operation.request(envelope) }));
        }
        let is_all = view.last || self.frame.is_some_and(|size| size <= view.bytes.len() as u64);
        let truncated = || match self.kind {
            EXCEPTION => Outcome::error(false, 0, "TApplicationException"),
            _ => Outcome::UNKNOWN,
        };
        Some(operation.response(envelope, self.outcome(config).or_else(|| is_all.then(truncated))?))
    }
}

impl Body {
    /// Takes the message, with its size up to this point of the stream.
    fn end(&mut self, (offset, captured): (u64, u64), time: u64) -> Option<Message> {
        let mut message = self.message.take()?;
        let envelope = match &mut message {
            Message::Request(request) => &mut request.envelope,
            Message::Response(response) => &mut response.envelope,
            _ => return None,
        };
        envelope.length = envelope.length.max(offset.saturating_sub(self.start.0));
        envelope.captured = captured.saturating_sub(self.start.1);
        envelope.end_time = envelope.end_time.max(time);
        Some(message)
    }
}

impl Parser for Thrift {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        let from_client = segment.direction == Direction::ToServer;
        // The end of the peer's message may have been lost, and the messages must stay in order.
        if segment.payload_length > 0
            && let (stream, Some(body)) = &mut self.sides[segment.direction.opposite() as usize]
        {
            out.extend(body.end(stream.progress(), 0));
        }
        let (stream, body) = &mut self.sides[segment.direction as usize];
        let lose_sync = |stream: &Stream, body: &mut Option<Body>, out: &mut Vec<Message>| {
            out.extend(body.take().and_then(|mut body| body.end(stream.progress(), 0)));
            out.push(if from_client { Message::Lost } else { Message::LostResponses });
        };
        let is_gap = stream.any_gap(segment);
        if is_gap {
            lose_sync(stream, body, out);
        }
        stream.resume();
        let mut is_new_loss = !is_gap && (!stream.is_lost() || segment.is_turn || stream.is_mid_message());
        stream.feed(segment, HEAD_MAX, |view| {
            let before = out.len();
            let step = step(ctx.config, from_client, body, view, out);
            self.is_confirmed |= out.len() > before;
            is_new_loss |= matches!(step, Step::Take(_));
            step
        });
        if is_new_loss && stream.is_desynchronized() {
            lose_sync(stream, body, out);
        } else if stream.skippable_bytes() == 0 {
            // A frame may have ended with the segment that has its head.
            let ended = body.take_if(|body| body.skipper.is_done());
            out.extend(ended.and_then(|mut body| body.end(stream.progress(), segment.timestamp)));
        }
        Progress::Continue
    }

    fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        for (stream, body) in &mut self.sides {
            out.extend(body.take().and_then(|mut body| body.end(stream.progress(), 0)));
        }
    }
}

fn step(
    config: &Config,
    from_client: bool,
    slot: &mut Option<Body>,
    view: View<'_>,
    out: &mut Vec<Message>,
) -> Step {
    let (mut body, header_size) = match slot.take() {
        Some(body) => (body, 0),
        None => {
            let header = match Header::read(view.bytes) {
                Ok(header) if header.is_request() == from_client => header,
                Ok(_) => return Step::Lost,
                Err(step) => return step,
            };
            let Some(message) = header.message(config, view) else { return Step::More };
            let skipper = Skipper::new(header.encoding, header.frame.is_none());
            let size = header.frame.unwrap_or_else(|| (view.bytes.len() - header.body.rest().len()) as u64);
            (Body { message: Some(message), start: (view.offset, view.captured), skipper }, size)
        }
    };
    let rest = view.bytes.get(header_size as usize..).unwrap_or_default();
    let Some(size) = body.skipper.advance(rest).map(|skipped| header_size + skipped) else {
        *slot = Some(body);
        return Step::Lost;
    };
    if body.skipper.is_done() && size <= view.bytes.len() as u64 {
        out.extend(body.end((view.offset + size, view.captured + size), view.now));
        return Step::Take(size);
    }
    *slot = Some(body);
    if size == 0 { Step::More } else { Step::Take(size) }
}

fn recognize(input: &DetectionInput<'_>) -> Recognition {
    match Header::read(input.bytes).and_then(|header| header.verified(input.last)) {
        Ok(header) if header.is_request() => Recognition::Request,
        Ok(_) => Recognition::Response,
        Err(Step::More) if !input.last => Recognition::More,
        Err(_) => Recognition::No,
    }
}
