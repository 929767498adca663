//! The PostgreSQL protocol, version 3: start-up, simple and extended queries, prepared statements, COPY, and
//! errors.
//!
//! A request is a simple query, or all messages up to an Execute. Preparing a statement without executing it
//! is also a request. Rows and COPY data are skipped; where a long answer was not captured whole, its end is
//! still found if the last bytes are there. What follows a switch to TLS or GSSAPI encryption is
//! not read, nor are replication streams.

mod command;
mod message;
mod reply;
mod rows;

use metaflow_schema::enums::L7Protocol;

use self::command::{Commands, Said};
use self::message::{Frame, frame};
use self::reply::Replies;
use super::stream::{Step, Stream, View};
use super::{
    Context, Envelope, Message, Pairing, Parser, Probe, Progress, Protocol, Recognition, ResponseMore,
};
use crate::session::{Direction, Segment, Transport};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::PostgreSql,
    transports: &[Transport::Tcp],
    ports: &[5432, 5433, 6432, 26257],
    pairing: Pairing::Order,
    timeout_us: super::CONNECTION_TIMEOUT_US,
    has_brief_answers: false,
    counting: None,
    recognise,
    parser: |_| Box::new(PostgreSql::default()),
};

/// Most bytes that are looked at together: a statement with its names and header.
const VIEW_MAX: usize = super::sql::STATEMENT_MAX + 1024;

#[derive(Default)]
struct PostgreSql {
    requests: Stream,
    responses: Stream,
    shared: Shared,
}

/// State that both directions share.
#[derive(Default)]
struct Shared {
    commands: Commands,
    replies: Replies,
    /// While the rest of a message is being skipped: captured bytes of the client up to what was reported.
    tail: Option<u64>,
    /// The client sends the data of a COPY.
    is_copying: bool,
    /// The client asked for encryption and has no answer yet.
    asked_encryption: bool,
    opaque: bool,
}

impl Parser for PostgreSql {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        let PostgreSql { requests, responses, shared } = self;
        let to_server = segment.direction == Direction::ToServer;
        if to_server && segment.is_turn && responses.is_deaf() {
            let (offset, captured) = responses.progress();
            out.extend(shared.replies.end_unseen(offset, captured));
        }
        let stream = if to_server { requests } else { responses };
        if stream.gap(segment) {
            shared.lose(out);
        }
        let mut segment = *segment;
        if !to_server
            && stream.is_deaf()
            && !segment.is_cut()
            && shared.replies.is_amid_only_one()
            && let Some(end) = message::end_of_answer(segment.payload)
        {
            let [rows, rest] = segment.split_at(end);
            stream.feed(&rows, VIEW_MAX, |_| Step::More);
            stream.resume();
            segment = rest;
        }
        let lost = stream.feed(&segment, VIEW_MAX, |view| {
            if to_server { shared.request(ctx, view, out) } else { shared.response(ctx, view, out) }
        });
        // Rows, and what a COPY brings, are not needed.
        let is_known = segment.is_cut()
            && if to_server { shared.replies.copies_in() } else { shared.replies.is_amid_only_one() };
        if lost && !is_known {
            shared.lose(out);
        } else if to_server && stream.is_deaf() {
            shared.commands.forget_group();
            shared.tail = None;
        }
        if shared.opaque { Progress::Done } else { Progress::Going }
    }

    fn sees_end_of_response(&self) -> bool {
        !self.responses.is_lost()
    }

    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        if let Some(request) = self.shared.commands.flush() {
            out.push(Message::Request(request.request));
        }
        let (offset, captured) = self.responses.progress();
        out.extend(self.shared.replies.finish(offset, captured));
    }
}

impl Shared {
    fn lose(&mut self, out: &mut Vec<Message>) {
        self.commands.forget_group();
        self.replies = Replies::default();
        (self.tail, self.is_copying, self.asked_encryption) = (None, false, false);
        out.push(Message::Lost);
    }

    fn request(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if let Some(told) = self.tail.take() {
            let captured = view.captured.saturating_sub(told);
            let more = Envelope { end_time: view.now, captured, ..Envelope::default() };
            self.more_of_request(more, out);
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
        let said = self.commands.message(ctx, &frame, envelope);
        let counts = !matches!(said, Said::Nothing | Said::AskedEncryption | Said::OneWay(_));
        match said {
            Said::Nothing | Said::Group => {}
            Said::Part => {
                self.is_copying &= frame.kind == b'd';
                self.more_of_request(envelope, out);
            }
            Said::AskedEncryption => self.asked_encryption = true,
            Said::Requests(mut requests) => {
                if let [_, Some(said)] = &mut requests {
                    said.request.goes_on = have < frame.size;
                }
                for said in requests.into_iter().flatten() {
                    self.replies.expect(said.awaited);
                    out.push(Message::Request(said.request));
                }
            }
            Said::Sync(request) => {
                if let Some(said) = request {
                    self.replies.expect(said.awaited);
                    out.push(Message::Request(said.request));
                }
                self.replies.expect(reply::Awaited::Sync);
            }
            Said::OneWay(request) => out.push(Message::Request(request)),
        }
        if counts && have < frame.size {
            self.tail = Some(view.captured + have);
        }
        Step::Take(frame.size)
    }

    /// Adds to the request that is being assembled, or to the one that was reported last.
    fn more_of_request(&mut self, more: Envelope, out: &mut Vec<Message>) {
        if !self.commands.extend(more) {
            out.push(Message::RequestMore { envelope: more, goes_on: self.is_copying });
        }
    }

    fn response(&mut self, ctx: &Context<'_>, view: View<'_>, out: &mut Vec<Message>) -> Step {
        let Some(first) = view.bytes.first() else { return Step::More };
        if self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        if self.asked_encryption {
            self.asked_encryption = false;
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
                out.push(Message::RequestMore { envelope: Envelope::default(), goes_on: true });
            }
            b'E' | b'Z' => self.is_copying = false,
            _ => {}
        }
        // What follows are not answers, but the changes that a replica gets, without end.
        self.opaque = frame.kind == b'W';
        Step::Take(frame.size)
    }
}

/// Recognises a start-up packet, a statement, or several messages at once; on a usual port also every message
/// that only one side can send.
fn recognise(probe: &Probe<'_>) -> Recognition {
    let view = View::of(probe);
    if message::is_chain(probe.bytes, true) {
        return Recognition::Request;
    }
    if message::is_chain(probe.bytes, false) {
        return Recognition::Response;
    }
    match frame(view, true) {
        Ok(Frame { kind: 0, .. }) => return Recognition::Request,
        Ok(frame) if command::is_certain(&frame, probe.usual_port) => return Recognition::Request,
        Err(Step::More) if probe.usual_port || message::may_be_statement(probe.bytes) => {
            return Recognition::More;
        }
        _ => {}
    }
    match frame(view, false) {
        Ok(frame) if reply::is_certain(&frame, probe.usual_port) => Recognition::Response,
        Err(Step::More) if probe.usual_port => Recognition::More,
        _ => Recognition::No,
    }
}

#[cfg(test)]
mod tests;
