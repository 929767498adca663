//! The PostgreSQL protocol, version 3: startup, simple and extended queries, prepared statements, COPY and
//! errors.
//!
//! A request is a simple query, or all messages up to an Execute. Preparing a statement without executing it
//! is also a request. Rows and COPY data are skipped; the end of a partially captured response is still found
//! if its last bytes are present. Traffic after a switch to TLS or GSSAPI encryption is not parsed, nor are
//! replication streams.

mod command;
mod message;
mod reply;
mod rows;

use metaflow_schema::enums::L7Protocol;

use self::command::{ClientMessage, Commands};
use self::message::{Frame, frame};
use self::reply::Replies;
use crate::parser::stream::{Step, Stream, View};
use crate::parser::{
    Context, DetectionInput, Envelope, Message, Pairing, Parser, Progress, Protocol, Recognition,
    ResponseMore,
};
use crate::{Direction, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::PostgreSql,
    ports: &[5432, 5433, 6432, 26257],
    is_captured_in_full: true,
    pairing: Pairing::Order,
    recognize: &recognize,
    parser: &|_| Box::new(PostgreSql::default()),
    ..Protocol::TCP
};

/// Maximum number of bytes examined at once: a statement with its names and header.
const VIEW_MAX: usize = super::sql::STATEMENT_MAX + 1024;
/// The size of ReadyForQuery, which ends every response.
const READY_BYTES: usize = 6;

#[derive(Default)]
struct PostgreSql {
    requests: Stream,
    responses: Stream,
    shared: SharedState,
    /// Whether enough of the server's latest bytes were captured to show the end of a response.
    has_last_bytes: bool,
}

/// State shared by both directions.
#[derive(Default)]
struct SharedState {
    commands: Commands,
    replies: Replies,
    /// How many captured client bytes have been reported. Set only while skipping the rest of a message.
    tail: Option<u64>,
    /// Whether the client is sending COPY data.
    is_copying: bool,
    /// Whether the client has requested encryption and is awaiting the response.
    encryption_requested: bool,
    opaque: bool,
}

impl Parser for PostgreSql {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        let PostgreSql { requests, responses, shared, has_last_bytes } = self;
        let to_server = segment.direction == Direction::ToServer;
        *has_last_bytes = !to_server && !segment.is_truncated() && segment.payload.len() >= READY_BYTES;
        if to_server && segment.is_turn && responses.is_desynchronized() {
            let (offset, captured) = responses.progress();
            out.extend(shared.replies.end_unseen(offset, captured));
        }
        // Rows that were not captured may hide the end of one response and the start of the next. That
        // matters if a request was missed, of which there may be no other sign than the next response.
        let has_all_requests =
            !requests.is_lost() && !requests.is_mid_message() && !shared.commands.has_group();
        if !to_server
            && responses.is_desynchronized()
            && shared.replies.is_mid_sole_response()
            && (!has_all_requests || message::may_begin_response(segment.payload))
        {
            let (offset, captured) = responses.progress();
            out.extend(shared.replies.end_unseen(offset, captured));
            shared.lose_sync(out);
        }
        let stream = if to_server { requests } else { responses };
        if stream.gap(segment) {
            shared.lose_sync(out);
        }
        let mut segment = *segment;
        if !to_server
            && stream.is_desynchronized()
            && !segment.is_truncated()
            && shared.replies.is_mid_sole_response()
            && let Some(end) = message::find_response_end(segment.payload)
        {
            let [rows, rest] = segment.split_at(end);
            stream.feed(&rows, VIEW_MAX, |_| Step::More);
            stream.resume();
            segment = rest;
        }
        let lost = stream.feed(&segment, VIEW_MAX, |view| {
            if to_server { shared.request(ctx, view, out) } else { shared.response(ctx, view, out) }
        });
        // Rows and COPY data are not needed.
        let is_known = segment.is_truncated()
            && if to_server { shared.replies.copies_in() } else { shared.replies.is_mid_sole_response() };
        if lost && !is_known {
            shared.lose_sync(out);
        } else if to_server && stream.is_desynchronized() {
            shared.commands.discard_group();
            shared.tail = None;
        }
        if shared.opaque { Progress::Done } else { Progress::Continue }
    }

    fn sees_end_of_response(&self) -> bool {
        !self.responses.is_lost() || self.has_last_bytes && self.shared.replies.is_mid_sole_response()
    }

    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        if let Some(request) = self.shared.commands.flush() {
            out.push(Message::Request(request.request));
        }
        let (offset, captured) = self.responses.progress();
        out.extend(self.shared.replies.finish(offset, captured));
    }
}

impl SharedState {
    fn lose_sync(&mut self, out: &mut Vec<Message>) {
        self.commands.discard_group();
        self.replies = Replies::default();
        (self.tail, self.is_copying, self.encryption_requested) = (None, false, false);
        out.push(Message::Lost);
    }

    fn request(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if let Some(reported) = self.tail.take() {
            let captured = view.captured.saturating_sub(reported);
            let more = Envelope { end_time: view.now, captured, ..Envelope::default() };
            self.extend_request(more, out);
            return Step::Take(0);
        }
        if self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        let frame = match frame(view, true) {
            Ok(frame) => frame,
            Err(step) => return step,
        };
        let have = frame.size.min(view.bytes.len() as u64);
        let envelope = view.envelope(frame.size, have);
        let parsed = self.commands.message(ctx, &frame, envelope);
        let counts = !matches!(
            parsed,
            ClientMessage::Ignored | ClientMessage::EncryptionRequest | ClientMessage::OneWay(_)
        );
        match parsed {
            ClientMessage::Ignored | ClientMessage::Group => {}
            ClientMessage::Continuation => {
                self.is_copying &= frame.kind == b'd';
                self.extend_request(envelope, out);
            }
            ClientMessage::EncryptionRequest => self.encryption_requested = true,
            ClientMessage::Requests(mut requests) => {
                if let [_, Some(parsed)] = &mut requests {
                    parsed.request.has_more = have < frame.size;
                }
                for parsed in requests.into_iter().flatten() {
                    self.replies.expect(parsed.awaited);
                    out.push(Message::Request(parsed.request));
                }
            }
            ClientMessage::Sync(request) => {
                if let Some(parsed) = request {
                    self.replies.expect(parsed.awaited);
                    out.push(Message::Request(parsed.request));
                }
                self.replies.expect(reply::ExpectedReply::Sync);
            }
            ClientMessage::OneWay(request) => out.push(Message::Request(request)),
        }
        if counts && have < frame.size {
            self.tail = Some(view.captured + have);
        }
        Step::Take(frame.size)
    }

    /// Extends the request being assembled, or else the last one reported.
    fn extend_request(&mut self, more: Envelope, out: &mut Vec<Message>) {
        if !self.commands.extend(more) {
            out.push(Message::RequestMore { envelope: more, has_more: self.is_copying });
        }
    }

    fn response(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        let Some(first) = view.bytes.first() else { return Step::More };
        if self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        if self.encryption_requested {
            self.encryption_requested = false;
            match first {
                b'S' | b'G' => {
                    self.opaque = true;
                    return Step::Take(1);
                }
                b'N' => return Step::Take(1),
                _ => {}
            }
        }
        let frame = match frame(view, false) {
            Ok(frame) => frame,
            Err(step) => return step,
        };
        let have = frame.size.min(view.bytes.len() as u64);
        self.replies.message(ctx.config, &frame, view.envelope(frame.size, have), view, out);
        match frame.kind {
            // From now on the server waits for the client.
            b'G' => {
                self.is_copying = true;
                out.push(Message::RequestMore { envelope: Envelope::default(), has_more: true });
            }
            b'E' | b'Z' => self.is_copying = false,
            _ => {}
        }
        // What follows is an endless replication stream, not responses.
        self.opaque = frame.kind == b'W';
        Step::Take(frame.size)
    }
}

/// Recognizes a startup packet, a statement or a chain of messages. On a well-known port, also recognizes any
/// message that only one side can send.
fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    let view = View::of(probe);
    if message::is_chain(probe.bytes, true) {
        return Recognition::Request;
    }
    if message::is_chain(probe.bytes, false) {
        return Recognition::Response;
    }
    match frame(view, true) {
        Ok(Frame { kind: 0, .. }) => return Recognition::Request,
        Ok(frame) if command::is_client_message(&frame, probe.well_known_port) => {
            return Recognition::Request;
        }
        Err(Step::More) if probe.well_known_port || message::may_be_statement(probe.bytes) => {
            return Recognition::More;
        }
        _ => {}
    }
    match frame(view, false) {
        Ok(frame) if reply::is_server_message(&frame, probe.well_known_port) => Recognition::Response,
        Err(Step::More) if probe.well_known_port => Recognition::More,
        _ => Recognition::No,
    }
}

#[cfg(test)]
mod tests;
