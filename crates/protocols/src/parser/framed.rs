//! A parser for protocols whose frames declare their length. It reassembles the head of each frame, skips the
//! rest, and resynchronizes after lost bytes, so that a protocol only has to implement [`Codec`].

use std::collections::VecDeque;
use std::mem::replace;

use metaflow_schema::enums::L7Protocol;

use super::stream::{Step, Stream, View};
use super::{
    Context, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Recognition,
    ResponseMore,
};
use crate::network::tls;
use crate::{Config, Direction, Segment};

/// This many frames in a row confirm the protocol, even if no request has a response.
const CONFIRMING_FRAMES: u8 = 8;
/// Maximum number of requests that a codec remembers; as many as are matched with responses.
const OUTSTANDING_MAX: usize = 4_096;

/// The protocol-specific part of a [`Framed`] parser.
pub(crate) trait Codec: Send + 'static {
    /// Maximum number of bytes examined per frame.
    const HEAD_MAX: usize = 4 * 1024;
    const PAIRING: Pairing = Pairing::Id;

    /// Plugins override this and [`Self::pairing`], because theirs are known only at run time.
    fn head_max(&self) -> usize {
        Self::HEAD_MAX
    }

    fn pairing(&self) -> Pairing {
        Self::PAIRING
    }

    /// Returns [`Step::Take`] with the size of the frame at the start of the bytes, [`Step::Lost`] if there
    /// is no frame, or `None` if more bytes are needed.
    fn measure(&self, probe: Probe<'_>) -> Option<Step>;

    /// Announces a segment, before any of its frames.
    fn start_segment(&mut self, _segment: &Segment<'_>) {}

    /// Parses a frame. Returns `None` if it ends too early, in which case nothing more is read from it.
    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()>;

    /// Looks for a failure beyond the head of the server's latest frame. Gets each segment that has a part of
    /// that, along with whatever else the segment has.
    fn read_beyond_head(&mut self, _segment: &Segment<'_>) -> Option<Outcome> {
        None
    }

    /// Discards the state that lost bytes invalidate.
    fn lose_sync(&mut self, _from_client: bool, _out: &mut Vec<Message>) {}

    /// Flushes incomplete messages.
    fn finish(&mut self, _config: &Config, _out: &mut Vec<Message>) {}

    /// Whether the rest of the connection is encrypted.
    fn is_opaque(&self) -> bool {
        false
    }

    /// Whether the codec is a plugin that has stopped.
    fn is_withdrawn(&self) -> bool {
        false
    }
}

/// Bytes that may start a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Probe<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) from_client: bool,
    pub(crate) scrutiny: Scrutiny,
}

/// How much evidence a frame needs. Each level accepts a subset of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scrutiny {
    /// The previous frame ended here.
    InSync,
    /// The protocol is known, but the bytes may be in the middle of a frame.
    Resync,
    /// Detection on a well-known or pinned port.
    KnownPort,
    /// Detection by content alone.
    AnyPort,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame<'a> {
    /// The head of the frame: at most [`Codec::HEAD_MAX`] bytes, and fewer if the capture is truncated.
    pub(crate) bytes: &'a [u8],
    pub(crate) from_client: bool,
    pub(crate) envelope: Envelope,
}

impl Frame<'_> {
    pub(crate) fn is_whole(&self) -> bool {
        self.bytes.len() as u64 == self.envelope.length
    }

    pub(crate) fn with_id(&self, id: impl Into<u64>) -> Envelope {
        Envelope { id: id.into(), ..self.envelope }
    }
}

/// What a codec must remember about requests to read their responses. The oldest entry is evicted first.
#[derive(Debug)]
pub(crate) struct Outstanding<T>(VecDeque<(u64, T)>);

impl<T> Default for Outstanding<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Outstanding<T> {
    pub(crate) fn insert(&mut self, id: impl Into<u64>, value: T) {
        if self.0.len() >= OUTSTANDING_MAX {
            self.0.pop_front();
        }
        self.0.push_back((id.into(), value));
    }

    pub(crate) fn contains(&self, id: impl Into<u64>) -> bool {
        let id = id.into();
        self.0.iter().any(|(known, _)| *known == id)
    }

    pub(crate) fn remove(&mut self, id: impl Into<u64>) -> Option<T> {
        let id = id.into();
        let (_, value) = self.0.remove(self.0.iter().position(|(known, _)| *known == id)?)?;
        if self.0.is_empty() {
            self.0.shrink_to(super::PIPELINE_RETAINED_CAPACITY);
        }
        Some(value)
    }

    /// For a server that responds in order. The responses to earlier requests were lost, and other data
    /// could be mistaken for them.
    pub(crate) fn remove_with_earlier(&mut self, id: impl Into<u64>) -> Option<T> {
        let id = id.into();
        self.0.drain(..self.0.iter().position(|(known, _)| *known == id)?);
        self.remove(id)
    }
}

impl Protocol {
    /// The registry entry of a TCP protocol with this codec.
    pub(crate) const fn framed<C: Codec + Default>(number: L7Protocol, ports: &'static [u16]) -> Self {
        Self {
            number,
            ports,
            pairing: C::PAIRING,
            recognize: &recognize::<C>,
            parser: &parser::<C>,
            ..Self::TCP
        }
    }
}

/// The result of [`Codec::measure`] for a frame of this size.
pub(crate) fn frame_if(is_valid: bool, size: impl Into<u64>) -> Option<Step> {
    Some(if is_valid { Step::Take(size.into()) } else { Step::Lost })
}

/// Recognizes a frame from either side. If more bytes follow it, they must start another frame.
pub(crate) fn recognize<C: Codec + Default>(input: &DetectionInput<'_>) -> Recognition {
    recognize_with(&C::default(), input)
}

pub(crate) fn recognize_with(codec: &impl Codec, input: &DetectionInput<'_>) -> Recognition {
    let scrutiny = if input.well_known_port { Scrutiny::KnownPort } else { Scrutiny::AnyPort };
    let is_sender = |from_client| {
        let probe = Probe { bytes: input.bytes, from_client, scrutiny };
        let Step::Take(size) = codec.measure(probe)? else { return Some(false) };
        let bytes = input.bytes.get(size as usize..).unwrap_or_default();
        Some(codec.measure(Probe { bytes, from_client, scrutiny: Scrutiny::InSync }) != Some(Step::Lost))
    };
    match [true, false].map(is_sender) {
        [Some(true), Some(true)] => Recognition::Either,
        [Some(true), _] => Recognition::Request,
        [_, Some(true)] => Recognition::Response,
        [None, _] | [_, None] if !input.last => Recognition::More,
        _ => Recognition::No,
    }
}

fn parser<C: Codec + Default>(_: &Context<'_>) -> Box<dyn Parser> {
    Box::new(Framed::new(C::default()))
}

pub(crate) struct Framed<C> {
    codec: C,
    /// The streams to the server and to the client.
    sides: [(Stream, Position); 2],
    /// Number of frames since sync was last lost, up to [`CONFIRMING_FRAMES`], where it stays.
    frames: u8,
}

#[derive(Default)]
struct Position {
    is_in_sync: bool,
    tail: Option<Tail>,
}

/// The skipped rest of a frame, which is reported as a continuation of its message.
struct Tail {
    id: u64,
    /// The stream's captured bytes up to the end of the head.
    captured: u64,
    /// Whether the message ends with this frame.
    is_last: bool,
    failure: Option<Outcome>,
}

impl<C: Codec> Parser for Framed<C> {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if self.codec.is_withdrawn() {
            return Progress::DetectAgain;
        }
        self.codec.start_segment(segment);
        let from_client = segment.direction == Direction::ToServer;
        let side = segment.direction as usize;
        let is_gap = self.sides[side].0.any_gap(segment);
        if is_gap {
            self.lose_sync(segment, out);
        }
        let Self { codec, sides, frames } = self;
        let (stream, position) = &mut sides[side];
        if from_client && !stream.is_mid_message() && !stream.is_lost() && tls::is_hello(segment.payload) {
            return Progress::Done;
        }
        position.read_beyond_head(codec, segment);
        // Without IDs, only the peer's turn shows where the next exchange starts.
        if codec.pairing() != Pairing::Order {
            stream.resume();
        }
        // The rest of a long frame is one loss, not one per segment. Requests since then may be affected too.
        let may_be_new = !stream.is_lost() || segment.is_turn || stream.is_mid_message();
        let mut is_new_loss = may_be_new && !is_gap && !stream.is_desynchronized();
        stream.feed(segment, codec.head_max(), |view| {
            let step = position.step(codec, ctx.config, segment, view, out);
            if matches!(step, Step::Take(_)) {
                (is_new_loss, *frames) = (true, CONFIRMING_FRAMES.min(*frames + 1));
            }
            step
        });
        if is_new_loss && stream.is_desynchronized() {
            self.lose_sync(segment, out);
        } else if stream.skippable_bytes() == 0 {
            // The frame may have ended with the segment that has its head.
            position.end_tail(from_client, stream.progress().1, segment.timestamp, out);
        }
        if self.codec.is_opaque() { Progress::Done } else { Progress::Continue }
    }

    fn is_confirmed(&self) -> bool {
        self.frames == CONFIRMING_FRAMES
    }

    fn is_mid_request(&self) -> bool {
        self.sides[Direction::ToServer as usize].0.is_mid_message()
    }

    fn sees_end_of_response(&self) -> bool {
        self.sides[Direction::ToClient as usize].1.tail.is_some()
    }

    fn finish(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>) {
        self.codec.finish(ctx.config, out);
    }
}

impl<C: Codec> Framed<C> {
    pub(crate) fn new(codec: C) -> Self {
        Self { codec, sides: Default::default(), frames: 0 }
    }

    fn lose_sync(&mut self, segment: &Segment<'_>, out: &mut Vec<Message>) {
        let from_client = segment.direction == Direction::ToServer;
        let (stream, position) = &mut self.sides[segment.direction as usize];
        position.is_in_sync = false;
        // The time of the frame's end is unknown.
        position.end_tail(from_client, stream.progress().1, 0, out);
        if self.frames < CONFIRMING_FRAMES {
            self.frames = 0;
        }
        self.codec.lose_sync(from_client, out);
        out.push(if from_client { Message::Lost } else { Message::LostResponses });
    }
}

impl Position {
    fn step<C: Codec>(
        &mut self,
        codec: &mut C,
        config: &Config,
        segment: &Segment<'_>,
        view: View<'_>,
        out: &mut Vec<Message>,
    ) -> Step {
        let from_client = segment.direction == Direction::ToServer;
        self.end_tail(from_client, view.captured, view.now, out);
        let scrutiny = if self.is_in_sync { Scrutiny::InSync } else { Scrutiny::Resync };
        let size = match codec.measure(Probe { bytes: view.bytes, from_client, scrutiny }) {
            Some(Step::Take(size)) => size,
            other => return other.unwrap_or(Step::More),
        };
        let have = size.min(view.bytes.len() as u64);
        if have < size && !view.last {
            return Step::More;
        }
        self.is_in_sync = true;
        let before = out.len();
        let bytes = &view.bytes[..have as usize];
        codec.frame(config, &Frame { bytes, from_client, envelope: view.envelope(size, have) }, out);
        if have < size {
            let continued = out[before..].last_mut().and_then(leave_open);
            let captured = view.captured + have;
            self.tail = continued.map(|(id, is_last)| Tail { id, captured, is_last, failure: None });
            self.read_beyond_head(codec, segment);
        }
        Step::Take(size)
    }

    fn read_beyond_head(&mut self, codec: &mut impl Codec, segment: &Segment<'_>) {
        if let Some(Tail { failure: failure @ None, .. }) = &mut self.tail
            && segment.direction == Direction::ToClient
        {
            *failure = codec.read_beyond_head(segment);
        }
    }

    fn end_tail(&mut self, from_client: bool, captured: u64, end_time: u64, out: &mut Vec<Message>) {
        let Some(Tail { id, captured: head, is_last, failure }) = self.tail.take() else { return };
        let envelope =
            Envelope { id, end_time, captured: captured.saturating_sub(head), ..Envelope::default() };
        out.push(if from_client {
            Message::RequestMore { envelope, has_more: !is_last }
        } else {
            Message::ResponseMore(ResponseMore {
                envelope,
                complete: is_last,
                failure,
                ..ResponseMore::default()
            })
        });
    }
}

/// Marks a message as incomplete. Returns its ID and whether it was complete, unless it is reported at once.
fn leave_open(message: &mut Message) -> Option<(u64, bool)> {
    match message {
        Message::Request(request) if !request.one_way => {
            Some((request.envelope.id, !replace(&mut request.has_more, true)))
        }
        Message::RequestMore { envelope, has_more } => Some((envelope.id, !replace(has_more, true))),
        Message::Response(response) if !response.one_way => {
            Some((response.envelope.id, replace(&mut response.complete, false)))
        }
        Message::ResponseMore(more) => Some((more.envelope.id, replace(&mut more.complete, false))),
        _ => None,
    }
}
