//! The MySQL client/server protocol: logins, commands, results and prepared statements, with or without
//! compression.
//!
//! Rows are skipped. What follows a switch to TLS is not read, nor are the changes that replicas get.

mod command;
mod packet;
mod reply;
mod value;

use metaflow_schema::enums::L7Protocol;

use self::command::Commands;
use self::packet::frame;
use self::reply::Reply;
use super::stream::{Step, Stream, View};
use super::{
    Context, Counting, Envelope, Message, Pairing, Parser, Probe, Progress, Protocol, Recognition,
    ResponseMore,
};
use crate::events::Rule;
use crate::session::{Direction, Segment, Transport};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::MySql,
    transports: &[Transport::Tcp],
    ports: &[3306, 3307, 6033, 33060],
    pairing: Pairing::Order,
    timeout_us: super::CONNECTION_TIMEOUT_US,
    has_brief_answers: false,
    counting: Some(Counting {
        // Queries (3) and prepared statements that run (23) change nothing for later commands.
        rule: Rule {
            header: 4,
            countable: 1 << 3 | 1 << 23,
            outcome: 0,
            error: [0xff; 2],
            interim: Rule::NONE,
        },
        status: |outcome| reply::status_of_error(&outcome[1..]),
        // Three bytes of length, and the packet number 0.
        header: |length| length.to_le_bytes().to_vec(),
        has_pipelines: false,
    }),
    recognise,
    parser: |_| Box::new(MySql::default()),
};

/// Most bytes that are looked at together: a statement and its header.
const VIEW_MAX: usize = super::sql::STATEMENT_MAX + 64;

#[derive(Default)]
struct MySql {
    requests: Side,
    responses: Side,
    commands: Commands,
    reply: Reply,
    /// Whether packets are in frames of the compressed protocol; none until the login or the first command
    /// tells.
    compressed: Option<bool>,
    opaque: bool,
    /// Captured bytes of the server up to what was reported of the current reply.
    told: u64,
}

#[derive(Default)]
struct Side {
    stream: Stream,
    /// While the rest of a command is being skipped: captured bytes up to what was reported.
    tail: Option<u64>,
}

impl Parser for MySql {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if self.opaque {
            return Progress::Done;
        }
        let MySql { requests, responses, commands, reply, compressed, opaque, told } = self;
        let received = responses.stream.progress().1;
        let mut work = Work { ctx, commands, reply, compressed, opaque, told, received, out };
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
        // The server still answers a command of which a part is missing. The client then waits for that.
        let is_known = segment.direction == Direction::ToServer && segment.is_cut();
        if lost && !is_known {
            reply.reset();
            out.push(Message::Lost);
        }
        if self.opaque { Progress::Done } else { Progress::Going }
    }

    fn is_compressed(&self) -> bool {
        self.compressed == Some(true)
    }

    /// Returns true, because prepared statements are needed later: clients refer to them by number.
    fn begin_anew(&mut self) -> bool {
        (self.requests, self.responses, self.told) = (Side::default(), Side::default(), 0);
        self.reply.reset();
        true
    }

    fn sees_end_of_response(&self) -> bool {
        !self.responses.stream.is_lost() && !self.reply.is_unclear()
    }

    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        if self.reply.is_open() {
            let received = self.responses.stream.progress().1;
            out.push(rest_of_reply(self.reply.last_time(), received.saturating_sub(self.told)));
        }
    }
}

/// The data of one step, for either direction.
struct Work<'a> {
    ctx: &'a Context<'a>,
    commands: &'a mut Commands,
    reply: &'a mut Reply,
    compressed: &'a mut Option<bool>,
    opaque: &'a mut bool,
    told: &'a mut u64,
    /// Captured bytes of the server so far; used while the client sends.
    received: u64,
    out: &'a mut Vec<Message>,
}

impl Work<'_> {
    fn request(&mut self, tail: &mut Option<u64>, view: View<'_>) -> Step {
        if let Some(told) = tail.take() {
            let captured = view.captured.saturating_sub(told);
            let envelope = Envelope { end_time: view.now, captured, ..Envelope::default() };
            self.out.push(Message::RequestMore { envelope, goes_on: self.reply.awaits_file() });
            return Step::Take(0);
        }
        if *self.opaque {
            return Step::Take(u64::MAX >> 1);
        }
        if self.compressed.is_none() {
            *self.compressed = match packet::is_compressed(view.bytes, view.last) {
                Some(answer) => Some(answer),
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
            // The file that the server asked for. An empty packet ends it.
            let goes_on = frame.body_length > 0;
            if !goes_on {
                self.reply.file_has_come();
            }
            self.out.push(Message::RequestMore { envelope: view.envelope(size, have), goes_on });
            if have < size {
                *tail = Some(view.captured + have);
            }
            return Step::Take(size);
        }
        let unsealed = if frame.sealed { packet::unseal(frame.body) } else { Vec::new() };
        let frame = packet::first_packet(&unsealed).unwrap_or(frame);
        let Some(mut request) = self.commands.request(self.ctx, &frame) else {
            // The client's part of a login, or the rest of a packet of more than 16 MiB.
            return if frame.sequence == 0 && frame.body_length > 0 { Step::Lost } else { Step::Take(size) };
        };
        request.envelope = view.envelope(size, have);
        request.goes_on = have < size;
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
        // If a reply is in compressed frames, only the first frame is read. Reading more would mean
        // decompressing every row.
        let sealed = frame.sealed && !self.reply.is_open();
        let unsealed = if sealed { packet::unseal(frame.body) } else { Vec::new() };
        let frame = packet::first_packet(&unsealed).unwrap_or(frame);
        // What was skipped of the packet before is reported with this one.
        let begin = if self.reply.is_open() { *self.told } else { view.captured };
        *self.told = view.captured + have;
        let envelope = view.envelope(size, self.told.saturating_sub(begin));
        // What follows the first packet of a replication stream are not answers.
        *self.opaque |= self.reply.in_replication();
        let answer = self.reply.packet(self.ctx.config, &frame, envelope, compressed);
        if answer.is_stray {
            return Step::Lost;
        }
        if let Some((number, parameters)) = answer.prepared {
            self.commands.prepared(number, parameters);
        }
        if self.reply.awaits_file() {
            // From now on the server waits for the client.
            self.out.push(Message::RequestMore { envelope: Envelope::default(), goes_on: true });
        }
        if let Some(message) = answer.message {
            if let Message::Response(response) = &message {
                self.commands.answered(response.outcome.status);
            }
            self.out.push(message);
        }
        Step::Take(size)
    }

    /// Ends a reply whose end could not be seen, because a new command begins.
    fn end_reply(&mut self, now: u64) {
        if self.reply.is_open() && self.reply.is_unclear() {
            let captured = self.received.saturating_sub(*self.told);
            self.out.push(rest_of_reply(self.reply.last_time().min(now), captured));
            self.reply.end();
        }
    }
}

/// The end of a reply that was not recognised in the bytes.
fn rest_of_reply(end_time: u64, captured: u64) -> Message {
    let envelope = Envelope { end_time, captured, ..Envelope::default() };
    ResponseMore::end(envelope)
}

/// Recognises a greeting, a login, a valid command, or a whole result.
fn recognise(probe: &Probe<'_>) -> Recognition {
    let view = View::of(probe);
    if packet::is_result(probe.bytes) {
        return Recognition::Response;
    }
    let Some(compressed) = packet::is_compressed(probe.bytes, probe.last) else {
        return if probe.usual_port { Recognition::More } else { packet::plausible_start(probe.bytes) };
    };
    match frame(view, compressed) {
        Ok((size, frame)) => {
            let whole = size >= probe.bytes.len() as u64;
            if packet::is_greeting(&frame) {
                Recognition::Response
            } else if command::is_certain(&frame, whole, probe.usual_port) {
                Recognition::Request
            } else if probe.usual_port && reply::is_likely(&frame) {
                Recognition::Response
            } else {
                Recognition::No
            }
        }
        Err(Step::More) if probe.usual_port => Recognition::More,
        Err(Step::More) => packet::plausible_start(probe.bytes),
        Err(_) => Recognition::No,
    }
}

#[cfg(test)]
mod tests;
