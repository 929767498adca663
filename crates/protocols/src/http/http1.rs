//! HTTP/1.0 and HTTP/1.1 (RFC 9112). Parses message heads and skips bodies, except for the start of a GraphQL
//! request, and responses that may report [errors](super::body_errors).
//!
//! Traffic after CONNECT or an upgrade is not parsed, except for an upgrade to HTTP/2.

mod head;

use std::collections::VecDeque;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use self::head::{Framing, Headers};
use super::body_errors::{Api, BodyCheck, correction};
use super::captured_headers;
use crate::parser::stream::{Step, Stream, View};
use crate::parser::{
    Context, Counting, DetectionInput, Envelope, Message, Outcome, PIPELINE_MAX, PIPELINE_RETAINED_CAPACITY,
    Pairing, Parser, Progress, Protocol, Recognition, ResponseMore,
};
use crate::plugin::{BodyTap, Content};
use crate::{Config, Direction, Rule, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Http1,
    ports: &[80, 8080, 8000],
    is_captured_in_full: true,
    pairing: Pairing::Order,
    is_sequential: true,
    skips_response_bodies: true,
    counting: Some(Counting {
        // The status code follows `HTTP/1.1 `; `100 Continue` is only an interim response.
        rule: Rule { header: 0, countable: Rule::ALL, outcome: 9, error: *b"45", interim: *b"11" },
        status: |outcome| {
            if outcome[0] == b'4' { ResponseStatus::ClientError } else { ResponseStatus::ServerError }
        },
        header: |_| Vec::new(),
        supports_pipelining: false,
    }),
    signatures: &[|at, byte| at > 0 || byte.is_ascii_graphic()],
    recognize: &|probe: &DetectionInput<'_>| head::begins(probe.bytes, probe.last),
    parser: &|_| Box::new(Http1::default()),
    ..Protocol::TCP
};

/// Longer heads are parsed only up to this length. Common servers reject more than 8 to 32 KiB.
const HEAD_MAX: usize = 32 * 1024;
/// Maximum length of a chunk size line, including extensions, or of a trailer line.
const LINE_MAX: usize = 4 * 1024;

#[derive(Default)]
struct Http1 {
    requests: Side,
    responses: Side,
    /// Kinds of the requests still awaiting a response.
    outstanding: VecDeque<Kind>,
    /// Whether a response's head has arrived but none of its body.
    awaits_body: bool,
    /// Offset in the server's stream at which HTTP/2 starts.
    upgraded: Option<u64>,
}

/// How a request affects the parsing of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Head,
    Connect,
    /// Its body may report errors.
    Checked(Api),
}

/// Parser state for one direction.
#[derive(Default)]
struct Side {
    stream: Stream,
    body: Body,
    /// How much of the current message has been reported: bytes on the wire, and captured bytes.
    reported: (u64, u64),
    last_time: u64,
    /// Whether the body length was declared and therefore already counted with the head.
    has_declared_length: bool,
    /// Whether the rest of the stream is another protocol.
    opaque: bool,
    tap: BodyTap,
    check: Option<Box<BodyCheck>>,
}

/// A direction's position within a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Body {
    /// Before the next head.
    #[default]
    None,
    /// The stream is skipping the body, which will have ended by the next step.
    Skipped,
    ChunkSize,
    Trailer,
    UntilClose,
}

impl Parser for Http1 {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if segment.direction == Direction::ToClient {
            if self.requests.stream.is_desynchronized() {
                self.requests.end_body(true, out);
            }
            match self.responses.body {
                Body::None => self.end_truncated_request(ctx, out),
                Body::UntilClose if segment.payload.starts_with(b"HTTP/1.") => self.end_undelimited_body(out),
                _ => {}
            }
            if std::mem::take(&mut self.awaits_body) && self.responses.body != Body::None {
                let arrived = Some(segment.timestamp);
                out.push(Message::ResponseMore(ResponseMore { arrived, ..ResponseMore::default() }));
            }
        } else if segment.gap {
            self.stop_waiting_for_body(ctx, out);
        }
        let segment = &Segment { is_turn: segment.is_turn && !self.is_mid_upload(segment), ..*segment };
        let Http1 { requests, responses, outstanding, awaits_body, upgraded } = self;
        let side = match segment.direction {
            Direction::ToServer => &mut *requests,
            Direction::ToClient => &mut *responses,
        };
        side.last_time = segment.timestamp;
        if side.stream.gap(segment) {
            side.body = Body::None;
            outstanding.clear();
            out.push(Message::Lost);
        }
        side.tap_body(segment, out);
        let Side { stream, body, reported, has_declared_length, opaque, tap, check, .. } = side;
        let mut state = State {
            body,
            reported,
            has_declared_length,
            opaque,
            tap,
            check,
            outstanding,
            awaits_body,
            upgraded,
        };
        let mut has_unmatched_response = false;
        let lost = stream.feed(segment, HEAD_MAX, |view| match segment.direction {
            Direction::ToServer => state.request(ctx, view, out),
            Direction::ToClient => {
                has_unmatched_response |= state.is_unmatched(view);
                state.response(ctx, view, out)
            }
        });
        // If parts of an upload were not captured, the request is still valid. It ends when the server
        // responds.
        let is_upload = segment.direction == Direction::ToServer
            && side.body != Body::None
            && (segment.is_truncated() || !lost);
        let is_mid_chunks = segment.is_truncated() && side.body == Body::ChunkSize;
        if side.stream.is_desynchronized() && !is_upload {
            side.body = Body::None;
        }
        if lost && !is_upload {
            outstanding.clear();
            out.push(if is_mid_chunks { Message::LostMidResponse } else { Message::Lost });
        }
        // A request whose head is still incomplete has missed its response, and must not get the next one.
        if has_unmatched_response && requests.body == Body::None && requests.stream.carry().is_some() {
            requests.stream.abandon();
        }
        if let Some(begin) = self.upgraded {
            let rest = self.responses.stream.progress().0.saturating_sub(begin);
            return Progress::SwitchProtocol { protocol: &super::http2::PROTOCOL, rest };
        }
        if self.requests.opaque || self.responses.opaque { Progress::Done } else { Progress::Continue }
    }

    fn skippable_bytes(&self, direction: Direction) -> u64 {
        let side = match direction {
            Direction::ToServer => &self.requests,
            Direction::ToClient => &self.responses,
        };
        // The end of a body without a declared length must be found in its bytes, so they cannot be skipped.
        match side.body {
            _ if side.tap.is_open() || side.check.as_ref().is_some_and(|check| check.is_open()) => 0,
            Body::Skipped | Body::ChunkSize => side.stream.skippable_bytes(),
            Body::None | Body::Trailer | Body::UntilClose => 0,
        }
    }

    fn sees_end_of_response(&self) -> bool {
        matches!(self.responses.body, Body::Skipped | Body::ChunkSize)
    }

    /// A chunked body ends with an empty line.
    fn outcome_if_end(&self, _: &Config, last_bytes: &[u8]) -> Option<Outcome> {
        b"\r\n\r\n".ends_with(&last_bytes[last_bytes.len().saturating_sub(4)..]).then_some(Outcome::NORMAL)
    }

    fn finish(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>) {
        let Http1 { requests, responses, outstanding, awaits_body, upgraded } = self;
        for (side, is_request) in [(requests, true), (responses, false)] {
            let Side { stream, body, reported, has_declared_length, opaque, tap, check, .. } = side;
            let mut state = State {
                body,
                reported,
                has_declared_length,
                opaque,
                tap,
                check,
                outstanding,
                awaits_body,
                upgraded,
            };
            match stream.carry() {
                Some(view) if *state.body == Body::None && is_request => state.request(ctx, view, out),
                Some(view) if *state.body == Body::None => state.response(ctx, view, out),
                _ => Step::More,
            };
            // For a response without its body, the outcome depends on which side closed the connection.
            if is_request || !*awaits_body {
                side.end_body(is_request, out);
            }
        }
    }
}

impl Http1 {
    /// Whether this segment belongs to a partially captured upload, which lasts until the server responds or
    /// the next request starts.
    fn is_mid_upload(&self, segment: &Segment<'_>) -> bool {
        segment.direction == Direction::ToServer
            && self.requests.stream.is_desynchronized()
            && self.requests.body != Body::None
            && head::request_line(segment.payload).is_none()
    }

    /// Reports a GraphQL request whose head is complete, and skips the rest of its body like any other.
    fn stop_waiting_for_body(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>) {
        let Http1 { requests, outstanding, awaits_body, upgraded, .. } = self;
        let Side { stream, body, reported, has_declared_length, opaque, tap, check, .. } = requests;
        let mut state = State {
            body,
            reported,
            has_declared_length,
            opaque,
            tap,
            check,
            outstanding,
            awaits_body,
            upgraded,
        };
        if *state.body == Body::None
            && let Some(view) = stream.carry()
            && let Some(line) = head::request_line(view.bytes)
            && Headers::default().read(&view.bytes[line.size..], false).is_some()
            && let Step::Take(count) = state.request(ctx, view, out)
        {
            stream.take_carry(count);
        }
    }

    /// Reports a partially captured request head when its response arrives.
    fn end_truncated_request(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>) {
        if self.outstanding.is_empty() {
            self.stop_waiting_for_body(ctx, out);
        }
        let Http1 { requests, outstanding, awaits_body, upgraded, .. } = self;
        let Side { stream, body, reported, has_declared_length, opaque, tap, check, .. } = requests;
        if !outstanding.is_empty() || *body != Body::None {
            return;
        }
        if let Some(view) = stream.carry() {
            State {
                body,
                reported,
                has_declared_length,
                opaque,
                tap,
                check,
                outstanding,
                awaits_body,
                upgraded,
            }
            .request(ctx, view, out);
            requests.stream.abandon();
            requests.body = Body::None;
        }
    }

    /// Ends a response without a declared length because the response to another pending request is starting.
    fn end_undelimited_body(&mut self, out: &mut Vec<Message>) {
        if !self.outstanding.is_empty() {
            self.responses.end_body(false, out);
            self.responses.stream.abandon();
        }
    }
}

impl Side {
    fn tap_body(&mut self, segment: &Segment<'_>, out: &mut Vec<Message>) {
        if self.tap.is_open() && self.body != Body::None {
            Content::body(0, segment.direction == Direction::ToServer, self.tap.resume(segment), out);
        }
        if let Some(check) = self.check.as_mut().filter(|_| self.body != Body::None) {
            out.extend(check.resume(segment).map(|outcome| correction(0, outcome)));
        }
    }

    /// Ends the body here because its real end is unknown.
    fn end_body(&mut self, is_request: bool, out: &mut Vec<Message>) {
        if self.body == Body::None {
            return;
        }
        self.body = Body::None;
        let (offset, captured) = self.stream.progress();
        let envelope = Envelope {
            end_time: self.last_time,
            length: if self.has_declared_length { 0 } else { offset.saturating_sub(self.reported.0) },
            captured: captured.saturating_sub(self.reported.1),
            ..Envelope::default()
        };
        out.push(more(envelope, is_request, true));
    }
}

/// State for one parsing step: one direction without its stream, plus the state that both directions share.
struct State<'a> {
    body: &'a mut Body,
    reported: &'a mut (u64, u64),
    has_declared_length: &'a mut bool,
    opaque: &'a mut bool,
    tap: &'a mut BodyTap,
    check: &'a mut Option<Box<BodyCheck>>,
    outstanding: &'a mut VecDeque<Kind>,
    awaits_body: &'a mut bool,
    upgraded: &'a mut Option<u64>,
}

impl State<'_> {
    fn request(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if *self.body != Body::None {
            return self.body_step(view, true, out);
        }
        let bytes = head::without_blank_lines(view.bytes);
        let blank = view.bytes.len() - bytes.len();
        if blank > 0 || bytes.is_empty() {
            return if bytes.is_empty() && blank == 0 { Step::More } else { Step::Take(blank as u64) };
        }
        let Some(line) = head::request_line(bytes) else { return no_head(bytes, view.last) };
        let mut headers = Headers::default();
        let Some(size) = headers.read(&bytes[line.size..], view.last) else {
            return incomplete(bytes, view.last);
        };
        let (graphql_bytes, body) = (line.graphql_bytes(&headers), &bytes[line.size + size..]);
        if !view.last && graphql_bytes.is_some_and(|needed| body.len() < needed) {
            return Step::More;
        }
        let graphql_body = graphql_bytes.map(|needed| &body[..needed.min(body.len())]);
        headers.read_configured(ctx.config, &bytes[line.size..][..size], captured_headers::HTTP_REQUEST);
        let (kind, framing) = match line.method {
            "CONNECT" => (Kind::Connect, Framing::Length(0)),
            "HEAD" => (Kind::Head, headers.framing(Framing::Length(0))),
            _ => {
                (Api::of(line.target).map_or(Kind::Plain, Kind::Checked), headers.framing(Framing::Length(0)))
            }
        };
        if self.outstanding.len() < PIPELINE_MAX {
            self.outstanding.push_back(kind);
        }
        let (envelope, step) = self.begin(view, line.size + size, framing);
        out.push(head::request(ctx, &line, &headers, envelope, *self.body != Body::None, graphql_body));
        let body = self.tap_body(view, line.size + size, framing);
        Content::head(true, &bytes[line.size..][..size], body, out);
        step
    }

    /// Whether a response starts here although no request is waiting for one.
    fn is_unmatched(&self, view: View<'_>) -> bool {
        self.outstanding.is_empty() && *self.body == Body::None && !view.bytes.is_empty()
    }

    fn response(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if *self.body != Body::None {
            return self.body_step(view, false, out);
        }
        if *self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        if view.bytes.is_empty() {
            return Step::More;
        }
        let Some(line) = head::status_line(view.bytes) else { return no_head(view.bytes, view.last) };
        let mut headers = Headers::default();
        let read = |size: usize| Some(size + headers.read(&view.bytes[size..], view.last)?);
        let Some(size) = line.size.and_then(read) else { return incomplete(view.bytes, view.last) };
        let code = line.code;
        if (100..200).contains(&code) && code != 101 {
            return Step::Take(size as u64);
        }
        if code == 101 && headers.upgrades_to_http2() {
            // The response to this request arrives on the first HTTP/2 stream.
            *self.upgraded = Some(view.offset + size as u64);
            *self.opaque = true;
            return Step::Take(size as u64);
        }
        headers.read_configured(ctx.config, &view.bytes[..size], captured_headers::HTTP_RESPONSE);
        let kind = self.outstanding.pop_front().unwrap_or(Kind::Plain);
        if self.outstanding.is_empty() {
            self.outstanding.shrink_to(PIPELINE_RETAINED_CAPACITY);
        }
        let framing = match (kind, code) {
            (_, 101) | (Kind::Connect, 200..=299) => {
                *self.opaque = true;
                Framing::Length(0)
            }
            (Kind::Head, _) | (_, 204 | 304) => Framing::Length(0),
            _ => headers.framing(Framing::UntilClose),
        };
        let (envelope, step) = self.begin(view, size, framing);
        let complete = *self.body == Body::None;
        *self.awaits_body = !complete && size == view.bytes.len() && !view.last;
        let body = self.tap_body(view, size, framing);
        Content::head(false, &view.bytes[line.size.unwrap_or(size)..size], body, out);
        let mut response = head::response(ctx.config, &line, &headers, envelope, complete, *self.awaits_body);
        *self.check =
            if let (Kind::Checked(api), 200) = (kind, code) { Some(BodyCheck::new(api)) } else { None };
        if let Some(outcome) =
            self.check.as_mut().and_then(|check| check.begin(view, size, first_piece(framing)))
        {
            response.outcome = outcome;
        }
        out.push(Message::Response(response));
        step
    }

    /// Starts skipping a message's body and returns what is known about the message so far.
    fn begin(&mut self, view: View<'_>, head: usize, framing: Framing) -> (Envelope, Step) {
        let head = head as u64;
        let (length, step) = match framing {
            Framing::Length(body) => (head.saturating_add(body), Step::Take(head.saturating_add(body))),
            Framing::Chunked | Framing::UntilClose => (head, Step::Take(head)),
        };
        *self.has_declared_length = matches!(framing, Framing::Length(_));
        *self.body = match framing {
            Framing::Length(_) if length <= view.bytes.len() as u64 => Body::None,
            Framing::Length(_) => Body::Skipped,
            Framing::Chunked => Body::ChunkSize,
            Framing::UntilClose => Body::UntilClose,
        };
        let captured = length.min(view.bytes.len() as u64);
        *self.reported = (view.offset + head, view.captured + captured);
        (view.envelope(length, captured), step)
    }

    /// The bytes for plugins that follow a head.
    fn tap_body<'v>(&mut self, view: View<'v>, head: usize, framing: Framing) -> &'v [u8] {
        *self.tap = BodyTap::new();
        self.tap.begin(view, head, first_piece(framing))
    }

    fn body_step(&mut self, view: View<'_>, is_request: bool, out: &mut Vec<Message>) -> Step {
        match *self.body {
            Body::None => Step::More,
            Body::Skipped => self.end(view, 0, is_request, out),
            Body::UntilClose => Step::Take(u64::MAX >> 1),
            Body::ChunkSize => match head::line(view.bytes, LINE_MAX) {
                Some((line, size)) => match head::chunk_size(line) {
                    Some(0) => {
                        *self.body = Body::Trailer;
                        Step::Take(size as u64)
                    }
                    Some(chunk) => {
                        Content::body(0, is_request, self.tap.begin(view, size, chunk), out);
                        let outcome = self.check.as_mut().and_then(|check| check.begin(view, size, chunk));
                        out.extend(outcome.map(|outcome| correction(0, outcome)));
                        Step::Take((size as u64).saturating_add(chunk).saturating_add(2))
                    }
                    None => self.abort_body(view, is_request, out),
                },
                None if view.bytes.len() >= LINE_MAX || view.last && is_request => {
                    self.abort_body(view, is_request, out)
                }
                None => Step::More,
            },
            Body::Trailer => match head::line(view.bytes, LINE_MAX) {
                Some((b"", size)) => self.end(view, size, is_request, out),
                Some((_, size)) => Step::Take(size as u64),
                None if view.bytes.len() >= LINE_MAX || view.last => self.abort_body(view, is_request, out),
                None => Step::More,
            },
        }
    }

    /// Ends the message after `size` more bytes.
    fn end(&mut self, view: View<'_>, size: usize, is_request: bool, out: &mut Vec<Message>) -> Step {
        *self.body = Body::None;
        let size = size as u64;
        let length =
            if *self.has_declared_length { 0 } else { (view.offset + size).saturating_sub(self.reported.0) };
        let captured = (view.captured + size).saturating_sub(self.reported.1);
        let envelope = Envelope { end_time: view.now, length, captured, ..Envelope::default() };
        out.push(more(envelope, is_request, true));
        Step::Take(size)
    }

    /// Ends a malformed body here, so the parser must resynchronize on the next message.
    fn abort_body(&mut self, view: View<'_>, is_request: bool, out: &mut Vec<Message>) -> Step {
        self.end(view, 0, is_request, out);
        Step::Lost
    }
}

/// The number of body bytes that directly follow a head.
fn first_piece(framing: Framing) -> u64 {
    match framing {
        Framing::Length(length) => length,
        Framing::Chunked => 0,
        Framing::UntilClose => u64::MAX,
    }
}

/// Handles bytes that do not begin with a start line: skips them unless the line may be incomplete.
fn no_head(bytes: &[u8], last: bool) -> Step {
    if Headers::default().read(bytes, last).is_some() { Step::Lost } else { incomplete(bytes, last) }
}

/// Waits for the rest of a head, unless these bytes cannot be one.
fn incomplete(bytes: &[u8], last: bool) -> Step {
    if head::begins(bytes, last) == Recognition::No { Step::Lost } else { Step::More }
}

fn more(envelope: Envelope, is_request: bool, complete: bool) -> Message {
    if is_request {
        Message::RequestMore { envelope, has_more: false }
    } else {
        Message::ResponseMore(ResponseMore { envelope, complete, ..ResponseMore::default() })
    }
}

#[cfg(test)]
mod tests;
