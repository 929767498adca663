//! The MySQL client/server protocol: logins, commands, results and prepared statements, with or without
//! compression.
//!
//! Rows are skipped. Traffic after a switch to TLS is not parsed, nor are replication streams.

mod command;
mod packet;
mod reply;
mod value;

use metaflow_schema::enums::L7Protocol;

use self::command::Commands;
use self::packet::frame;
use self::reply::Reply;
use crate::parser::stream::{Step, Stream, View};
use crate::parser::{
    Context, Counting, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol,
    Recognition, ResponseMore,
};
use crate::{Config, Direction, Rule, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::MySql,
    ports: &[3306, 3307, 6033, 33060],
    is_captured_in_full: true,
    pairing: Pairing::Order,
    counting: Some(Counting {
        // Queries (3) and prepared statement executions (23) do not affect later commands.
        rule: Rule {
            header: 4,
            countable: 1 << 3 | 1 << 23,
            outcome: 0,
            error: [0xff; 2],
            interim: Rule::NONE,
        },
        status: |outcome| reply::status_of_error(&outcome[1..]),
        // A three-byte length and sequence number 0.
        header: |length| length.to_le_bytes().to_vec(),
        supports_pipelining: false,
    }),
    recognize: &recognize,
    parser: &|_| Box::new(MySql::default()),
    ..Protocol::TCP
};

/// Maximum number of bytes examined at once: a statement and its header.
const VIEW_MAX: usize = super::sql::STATEMENT_MAX + 64;

#[derive(Default)]
struct MySql {
    requests: Side,
    responses: Side,
    commands: Commands,
    reply: Reply,
    /// Whether the compressed protocol is in use. `None` until the login or the first command reveals it.
    compressed: Option<bool>,
    opaque: bool,
    /// The server's captured byte count up to the reported part of the current reply.
    reported: u64,
}

#[derive(Default)]
struct Side {
    stream: Stream,
    /// While skipping the rest of a command: the captured byte count already reported.
    tail: Option<u64>,
}

impl Parser for MySql {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if self.opaque {
            return Progress::Done;
        }
        let MySql { requests, responses, commands, reply, compressed, opaque, reported } = self;
        let received = responses.stream.progress().1;
        let mut work = StepContext { ctx, commands, reply, compressed, opaque, reported, received, out };
        let lost = match segment.direction {
            Direction::ToServer => {
                let Side { stream, tail, .. } = requests;
                if stream.gap(segment) {
                    *tail = None;
                    work.reply.reset();
                    work.out.push(Message::Lost);
                }
                stream.feed(segment, VIEW_MAX, |view| work.request(tail, view))
            }
            Direction::ToClient => {
                let Side { stream, .. } = responses;
                if stream.gap(segment) {
                    work.reply.reset();
                    work.out.push(Message::Lost);
                }
                stream.feed(segment, VIEW_MAX, |view| work.response(view))
            }
        };
        // The server still responds to a partially captured command, and the client waits for that.
        let is_known = segment.direction == Direction::ToServer && segment.is_truncated();
        if lost && !is_known {
            let is_mid_reply = segment.is_truncated() && reply.is_open() && !reply.is_end_unknown();
            reply.reset();
            out.push(if is_mid_reply { Message::LostMidResponse } else { Message::Lost });
        }
        if self.opaque { Progress::Done } else { Progress::Continue }
    }

    fn is_compressed(&self) -> bool {
        self.compressed == Some(true)
    }

    /// Returns true because clients will later refer to prepared statements by ID.
    fn resume_after_gap(&mut self) -> bool {
        (self.requests, self.responses, self.reported) = (Side::default(), Side::default(), 0);
        self.reply.reset();
        true
    }

    fn sees_end_of_response(&self) -> bool {
        !self.responses.stream.is_lost() && !self.reply.is_end_unknown()
    }

    fn outcome_if_end(&self, config: &Config, last_bytes: &[u8]) -> Option<Outcome> {
        reply::outcome_if_end(config, last_bytes)
    }

    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        if self.reply.is_open() {
            let received = self.responses.stream.progress().1;
            out.push(rest_of_reply(self.reply.last_time(), received.saturating_sub(self.reported)));
        }
    }
}

/// Context for one parsing step in either direction.
struct StepContext<'a> {
    ctx: &'a Context<'a>,
    commands: &'a mut Commands,
    reply: &'a mut Reply,
    compressed: &'a mut Option<bool>,
    opaque: &'a mut bool,
    reported: &'a mut u64,
    /// The server's captured byte count so far; used while the client is sending.
    received: u64,
    out: &'a mut Vec<Message>,
}

impl StepContext<'_> {
    fn request(&mut self, tail: &mut Option<u64>, view: View<'_>) -> Step {
        if let Some(reported) = tail.take() {
            let captured = view.captured.saturating_sub(reported);
            let envelope = Envelope { end_time: view.now, captured, ..Envelope::default() };
            self.out.push(Message::RequestMore { envelope, has_more: self.reply.awaits_file() });
            return Step::Take(0);
        }
        if *self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        if self.compressed.is_none() {
            *self.compressed = match packet::is_compressed(view.bytes, view.last) {
                Some(response) => Some(response),
                None => return Step::More,
            };
        }
        let compressed = *self.compressed == Some(true) && !self.reply.in_login();
        let (size, frame) = match frame(view, compressed) {
            Ok(found) => found,
            Err(step) => return step,
        };
        let have = size.min(view.bytes.len() as u64);
        if self.reply.awaits_file() {
            // The file that the server requested. An empty packet ends it.
            let has_more = frame.body_length > 0;
            if !has_more {
                self.reply.file_received();
            }
            self.out.push(Message::RequestMore { envelope: view.envelope(size, have), has_more });
            if have < size {
                *tail = Some(view.captured + have);
            }
            return Step::Take(size);
        }
        let decompressed = if frame.is_deflated { packet::decompress_prefix(frame.body) } else { Vec::new() };
        let frame = packet::first_packet(&decompressed).unwrap_or(frame);
        let Some(mut request) = self.commands.request(self.ctx, &frame) else {
            // The client's part of a login, or the rest of a packet of more than 16 MiB.
            return if frame.sequence == 0 && frame.body_length > 0 { Step::Lost } else { Step::Take(size) };
        };
        request.envelope = view.envelope(size, have);
        request.has_more = have < size;
        self.end_reply(view.now);
        if self.commands.switches_to_tls() {
            *self.opaque = true;
            return Step::Take(size);
        }
        if let Some(compressed) = self.commands.compression() {
            *self.compressed = Some(compressed);
            self.reply.without_markers = self.commands.without_markers();
        }
        if !request.one_way {
            self.reply.expect(self.commands.awaited());
        }
        self.out.push(Message::Request(request));
        if have < size {
            *tail = Some(view.captured + have);
        }
        Step::Take(size)
    }

    fn response(&mut self, view: View<'_>) -> Step {
        if view.bytes.is_empty() {
            return Step::More;
        }
        if *self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        let compressed = match *self.compressed {
            Some(compressed) => compressed && !self.reply.in_login(),
            None => packet::is_compressed_reply(view.bytes),
        };
        let (size, frame) = match frame(view, compressed) {
            Ok(found) => found,
            Err(step) => return step,
        };
        if self.commands.greeting(&frame) {
            return Step::Take(size);
        }
        let have = size.min(view.bytes.len() as u64);
        // Only the first frame of a compressed reply is parsed. Parsing more would mean decompressing every
        // row.
        let sealed = frame.is_deflated && !self.reply.is_open();
        let decompressed = if sealed { packet::decompress_prefix(frame.body) } else { Vec::new() };
        let frame = packet::first_packet(&decompressed).unwrap_or(frame);
        // Bytes skipped in the previous packet are reported with this one.
        let begin = if self.reply.is_open() { *self.reported } else { view.captured };
        *self.reported = view.captured + have;
        let envelope = view.envelope(size, self.reported.saturating_sub(begin));
        // Packets after the first in a replication stream are not responses.
        *self.opaque |= self.reply.in_replication();
        let reply = self.reply.packet(self.ctx.config, &frame, envelope, compressed);
        if reply.is_stray {
            return Step::Lost;
        }
        if let Some((number, parameters)) = reply.prepared {
            self.commands.prepared(number, parameters);
        }
        if self.reply.awaits_file() {
            // From now on the server waits for the client.
            self.out.push(Message::RequestMore { envelope: Envelope::default(), has_more: true });
        }
        if let Some(message) = reply.message {
            if let Message::Response(response) = &message {
                self.commands.on_response(response.outcome.status);
            }
            self.out.push(message);
        }
        Step::Take(size)
    }

    /// Ends a reply whose end could not be detected, because a new command is starting.
    fn end_reply(&mut self, now: u64) {
        if self.reply.is_open() && self.reply.is_end_unknown() {
            let captured = self.received.saturating_sub(*self.reported);
            self.out.push(rest_of_reply(self.reply.last_time().min(now), captured));
            self.reply.end();
        }
    }
}

/// Builds the end of a reply whose end was not detected in its bytes.
fn rest_of_reply(end_time: u64, captured: u64) -> Message {
    let envelope = Envelope { end_time, captured, ..Envelope::default() };
    ResponseMore::end(envelope)
}

/// Recognizes a greeting, a login, a valid command or a complete result set.
fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    let view = View::of(probe);
    if packet::is_result(probe.bytes) {
        return Recognition::Response;
    }
    let Some(compressed) = packet::is_compressed(probe.bytes, probe.last) else {
        return if probe.well_known_port { Recognition::More } else { packet::plausible_start(probe.bytes) };
    };
    match frame(view, compressed) {
        Ok((size, frame)) => {
            let whole = size >= probe.bytes.len() as u64;
            if packet::is_greeting(&frame) {
                Recognition::Response
            } else if command::is_client_packet(&frame, whole, probe.well_known_port) {
                Recognition::Request
            } else if probe.well_known_port && reply::looks_like_reply(&frame) {
                Recognition::Response
            } else {
                Recognition::No
            }
        }
        Err(Step::More) if probe.well_known_port => Recognition::More,
        Err(Step::More) => packet::plausible_start(probe.bytes),
        Err(_) => Recognition::No,
    }
}

#[cfg(test)]
mod tests;
