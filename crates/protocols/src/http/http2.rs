//! HTTP/2 (RFC 9113), gRPC and Dubbo's Triple. Parses header blocks and skips data, except for the sizes of
//! gRPC messages.
//!
//! If capture starts mid-connection, header fields that refer to earlier ones are unknown until the program's
//! own library reports them (`hpack/header_table.rs`). Lost bytes do not have this effect if the next header
//! block proves that they contained no other header block. Pushed responses are parsed only to keep the
//! header table in sync. Trailers in plain HTTP/2 are ignored.

mod call;
mod field;
mod frame;
mod hpack;
mod side;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use self::call::OpenStreams;
use self::field::Fields;
use self::frame::{Frame, PREFACE};
use self::hpack::Decoder;
use self::side::Side;
use crate::parser::{
    Context, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Recognition,
    Request, Response,
};
use crate::{Direction, HeaderField, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Http2,
    variants: &[L7Protocol::Grpc, L7Protocol::Triple],
    pairing: Pairing::Id,
    is_multiplexed: true,
    signatures: &[|at, byte| at > 0 || byte <= 0x10 || byte == PREFACE[0]],
    recognize: &recognize,
    parser: &|ctx: &Context<'_>| {
        let [requests, responses] = [true, false].map(|from_client| Side::new(ctx.config, from_client));
        Box::new(Http2 { requests, responses, shared: SharedState::default() })
    },
    ..Protocol::TCP
};

struct Http2 {
    requests: Side,
    responses: Side,
    shared: SharedState,
}

/// State shared by both directions.
#[derive(Default)]
struct SharedState {
    calls: OpenStreams,
    /// Whether the connection appears to carry gRPC.
    grpc: bool,
    /// Whether the gRPC calls are Dubbo's.
    is_triple: bool,
    /// Whether some requests were missed, so the set of expected responses is unknown.
    has_missed_requests: bool,
}

impl Parser for Http2 {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        let from_client = segment.direction == Direction::ToServer;
        let side = if from_client { &mut self.requests } else { &mut self.responses };
        let before = out.len();
        side.segment(ctx, from_client, segment, &mut self.shared, out);
        if self.shared.is_triple {
            for message in &mut out[before..] {
                if let Message::Request(Request { protocol, .. })
                | Message::Response(Response { protocol, .. }) = message
                    && *protocol == Some(L7Protocol::Grpc)
                {
                    *protocol = Some(L7Protocol::Triple);
                }
            }
        }
        Progress::Continue
    }

    fn on_reported_headers(
        &mut self,
        direction: Direction,
        stream: u32,
        fields: &[HeaderField<'_>],
        is_to_come: bool,
    ) {
        let side = if direction == Direction::ToServer { &mut self.requests } else { &mut self.responses };
        side.reported(stream, fields, is_to_come);
    }

    fn sees_end_of_response(&self) -> bool {
        true
    }

    /// Calls whose client is still streaming are not awaiting a response.
    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        let outcome = Outcome { status: ResponseStatus::Unknown, code: 0, exception: String::new() };
        let ends = |stream: u32| Message::Failed {
            envelope: Envelope { id: stream.into(), ..Envelope::default() },
            outcome: outcome.clone(),
        };
        out.extend(self.shared.calls.client_streaming().map(ends));
    }
}

/// Recognizes the connection preface, or a frame sequence that includes a valid header block.
fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    let bytes = probe.bytes;
    let preface = bytes.len().min(PREFACE.len());
    if bytes[..preface] == PREFACE[..preface] {
        return match preface {
            0..3 if probe.last => Recognition::No,
            0..16 if !probe.last => Recognition::More,
            _ => Recognition::Request,
        };
    }
    let mut rest = bytes;
    let mut settings = false;
    if bytes.len() < frame::HEADER {
        // Frames are shorter than 16 KiB, and there are few types.
        let may_be = bytes.first().is_none_or(|high| *high == 0)
            && bytes.get(1).is_none_or(|middle| *middle <= 0x40)
            && bytes.get(3).is_none_or(|kind| *kind <= frame::CONTINUATION);
        return if may_be && !probe.last { Recognition::More } else { Recognition::No };
    }
    while let Some(frame) = Frame::read(rest) {
        if !frame.is_allowed(false, true) {
            return Recognition::No;
        }
        let payload = &rest[frame::HEADER..];
        if frame.kind == frame::HEADERS {
            return headers(frame, payload, probe.last);
        }
        // A server starts with its SETTINGS, whereas a client sends the preface first.
        settings |=
            frame.kind == frame::SETTINGS && frame.length > 0 && known_settings(payload, frame.length);
        let Some(after) = payload.get(frame.length as usize..) else {
            let data = frame.kind == frame::DATA || probe.last;
            return if settings || data { found(settings) } else { Recognition::More };
        };
        rest = after;
    }
    if settings || probe.last { found(settings) } else { Recognition::More }
}

fn found(settings: bool) -> Recognition {
    if settings { Recognition::Response } else { Recognition::No }
}

fn headers(frame: Frame, payload: &[u8], last: bool) -> Recognition {
    let whole = payload.len() >= frame.length as usize;
    if !whole && !last {
        return Recognition::More;
    }
    let payload = &payload[..payload.len().min(frame.length as usize)];
    let Some(fragment) = frame.fragment(payload) else { return Recognition::No };
    let (fields, read) = Fields::read(None, &mut Decoder::default(), fragment);
    let cut = !whole || !frame.ends_headers();
    match () {
        () if !read && !cut => Recognition::No,
        () if fields.is_response() => Recognition::Response,
        () if fields.is_request() => Recognition::Request,
        () => Recognition::No,
    }
}

/// Whether all settings are defined by the standard or by a widely used extension.
fn known_settings(payload: &[u8], length: u32) -> bool {
    let payload = &payload[..payload.len().min(length as usize)];
    payload.as_chunks::<6>().0.iter().all(|setting| setting[0] == 0 && (1..=16).contains(&setting[1]))
        && payload.len() >= 6
}

#[cfg(test)]
mod tests;
