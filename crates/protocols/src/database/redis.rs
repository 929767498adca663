//! The Redis protocol (RESP), versions 2 and 3, including inline commands and pipelines.
//!
//! Values of any size and nesting are skipped without buffering. Replication is not parsed beyond the
//! response to `PSYNC`. Streamed values (`$?`) are not supported.

mod command;
mod detect;
mod error;

use std::collections::VecDeque;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use self::command::{Command, ReplyMode};
use self::error::{classify_error, outcome};
use crate::parser::stream::{Step, Stream, View};
use crate::parser::{
    Context, Counting, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Request, Response,
    ResponseMore, text::text,
};
use crate::{Config, Direction, Rule, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Redis,
    ports: &[6379, 6380, 26379],
    is_captured_in_full: true,
    pairing: Pairing::Order,
    counting: Some(Counting {
        rule: Rule { header: 0, countable: Rule::ALL, outcome: 0, error: *b"--", interim: Rule::NONE },
        status: |outcome| classify_error(&outcome[1..]),
        header: |_| Vec::new(),
        supports_pipelining: true,
    }),
    signatures: &[|at, byte| at > 0 || byte == b'*'],
    recognize: &detect::recognize,
    parser: &|_| Box::new(Redis::default()),
    ..Protocol::TCP
};

/// Maximum number of bytes examined at once: the displayed part of an argument, or the line of a simple
/// value.
const VIEW_MAX: usize = 2 * 1024;
/// `*1048576\r\n` and `$536870912\r\n` are the longest that servers accept.
const SIZE_LINE_MAX: usize = 24;
/// Maximum nesting depth. Real replies stay below ten.
const DEPTH_MAX: usize = 32;

/// Replicas send this once a second. It identifies a connection that does not carry requests and responses.
const REPLICA: &[u8] = b"*3\r\n$8\r\nREPLCONF\r\n$3\r\nACK\r\n";

#[derive(Default)]
struct Redis {
    requests: Requests,
    responses: Responses,
    shared: SharedState,
}

/// The server confirms each channel with a message that starts with one of these words. The first
/// confirmation is the command's response.
const CONFIRMATIONS: [&[u8]; 6] = [
    b"$9\r\nsubscribe",
    b"$10\r\npsubscribe",
    b"$10\r\nssubscribe",
    b"$11\r\nunsubscribe",
    b"$12\r\npunsubscribe",
    b"$12\r\nsunsubscribe",
];
/// Bytes needed to distinguish confirmations and published messages from other values.
const WORD_SIZE: usize = 17;
/// Maximum number of tracked runs of subscription commands. Clients send all of theirs consecutively.
const SUBSCRIPTIONS_MAX: usize = 64;

/// State shared by both directions.
#[derive(Default)]
struct SharedState {
    /// Wrapping count of requests.
    sent: u32,
    /// Number of requests awaiting a response.
    outstanding: u32,
    /// Whether responses can be matched to requests.
    is_in_sync: bool,
    /// Runs of pending subscribe or unsubscribe commands: the number of the first, and their count.
    subscriptions: VecDeque<(u32, u32)>,
    /// The numbers of the latest requests that only try a feature; see [`Command::is_optional`].
    optional: VecDeque<u32>,
    /// Whether the client has subscribed, so that the server may send unsolicited messages.
    subscribed: bool,
    /// Whether the client is disconnecting, so that the server's response does not matter.
    is_quitting: bool,
    replication: Replication,
    reply_mode: ReplyMode,
}

/// Whether the client is a replica, to which the server streams all data changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Replication {
    #[default]
    No,
    /// The client has requested replication.
    Requested,
    Streaming,
}

#[derive(Default)]
struct Requests {
    stream: Stream,
    command: Option<Command>,
    /// While skipping the last argument: the captured byte count already reported.
    tail: Option<u64>,
}

#[derive(Default)]
struct Responses {
    stream: Stream,
    /// Number of remaining elements at each nesting level of the current value.
    levels: Vec<u64>,
    /// How much of the current value has been reported: bytes on the wire, and captured bytes.
    reported: Option<(u64, u64)>,
    /// Whether the value is not a response, as with push messages and attributes.
    is_unsolicited: bool,
}

impl Parser for Redis {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if segment.payload.starts_with(REPLICA) {
            return Progress::Done;
        }
        let Redis { requests, responses, shared } = self;
        let lost = match segment.direction {
            Direction::ToServer => {
                let Requests { stream, command, tail } = requests;
                if stream.gap(segment) {
                    (*command, *tail, *shared) = (None, None, SharedState::default());
                    out.push(Message::Lost);
                }
                // The server responds in order, so missed commands do not affect earlier ones.
                let is_known = segment.is_truncated() || stream.is_lost();
                let lost =
                    stream.feed(segment, VIEW_MAX, |view| request(ctx, command, tail, shared, view, out));
                if stream.is_desynchronized() {
                    (*command, *tail) = (None, None);
                }
                lost && !is_known
            }
            Direction::ToClient => {
                let Responses { stream, levels, reported, is_unsolicited } = responses;
                if stream.gap(segment) {
                    levels.clear();
                    (*reported, *shared) = (None, SharedState::default());
                    out.push(Message::Lost);
                }
                let misses_requests = requests.stream.is_lost();
                let mut walk = ReplyWalker { levels, reported, is_unsolicited, shared, misses_requests };
                let lost = stream.feed(segment, VIEW_MAX, |view| walk.step(ctx.config, view, out));
                if lost {
                    responses.levels.clear();
                    responses.reported = None;
                }
                lost
            }
        };
        if lost {
            (shared.outstanding, shared.is_in_sync) = (0, false);
            shared.subscriptions.clear();
            let is_mid_reply = segment.direction == Direction::ToClient && segment.is_truncated();
            out.push(if is_mid_reply { Message::LostMidResponse } else { Message::Lost });
        }
        if self.shared.replication == Replication::Streaming { Progress::Done } else { Progress::Continue }
    }

    fn skippable_bytes(&self, direction: Direction) -> u64 {
        match direction {
            Direction::ToServer => self.requests.stream.skippable_bytes(),
            Direction::ToClient => self.responses.stream.skippable_bytes(),
        }
    }

    fn is_mid_request(&self) -> bool {
        self.requests.command.is_some() || self.requests.stream.is_mid_message()
    }

    fn sees_end_of_response(&self) -> bool {
        !self.responses.stream.is_lost()
    }

    fn outcome_if_end(&self, _: &Config, last_bytes: &[u8]) -> Option<Outcome> {
        last_bytes.last().is_none_or(|byte| *byte == b'\n').then_some(Outcome::NORMAL)
    }

    fn finish(&mut self, _ctx: &Context<'_>, _out: &mut Vec<Message>) {}
}

/// Parses one item from the client: the start of a command, one argument, or an inline command.
fn request(
    ctx: &Context<'_>,
    current: &mut Option<Command>,
    tail: &mut Option<u64>,
    shared: &mut SharedState,
    view: View<'_>,
    out: &mut Vec<Message>,
) -> Step {
    if let Some(reported) = tail.take() {
        let captured = view.captured.saturating_sub(reported);
        let envelope = Envelope { end_time: view.now, captured, ..Envelope::default() };
        out.push(Message::RequestMore { envelope, has_more: false });
        return Step::Take(0);
    }
    let Some(first) = view.bytes.first() else { return Step::More };
    let Some(command) = current else {
        return match first {
            b'*' => match size_line(view) {
                Line::Whole(count @ 1.., size) => {
                    *current = Some(Command::new(count, view));
                    Step::Take(size as u64)
                }
                Line::Whole(_, size) => Step::Take(size as u64),
                Line::Incomplete => Step::More,
                Line::Bad => Step::Lost,
            },
            b'\r' | b'\n' => Step::Take(1),
            _ => inline(ctx, shared, view, out),
        };
    };
    if *first != b'$' {
        return Step::Lost;
    }
    let (length, header) = match size_line(view) {
        Line::Whole(length @ 0.., size) => (length as u64, size),
        Line::Whole(..) | Line::Bad => return Step::Lost,
        Line::Incomplete => return Step::More,
    };
    let rest = &view.bytes[header..];
    let shown = length.min(command::ARGUMENT_MAX as u64) as usize;
    if rest.len() < shown && !view.last {
        return Step::More;
    }
    let size = (header as u64).saturating_add(length).saturating_add(2);
    if command.argument(ctx.config, &rest[..shown.min(rest.len())], length) {
        return Step::Take(size);
    }
    let Some(command) = current.take() else { return Step::Lost };
    let have = size.min(view.bytes.len() as u64);
    if have < size {
        *tail = Some(view.captured + have);
    }
    shared.expect_refusal(&command);
    let (reply_mode, mut request) = (command.reply_mode, command.finish(view, size, have));
    request.has_more = have < size;
    shared.sent(&mut request, reply_mode);
    out.push(Message::Request(request));
    Step::Take(size)
}

/// Parses an inline command such as `PING\r\n`.
fn inline(ctx: &Context<'_>, shared: &mut SharedState, view: View<'_>, out: &mut Vec<Message>) -> Step {
    let Some(end) = memchr::memchr(b'\n', view.bytes) else {
        return if view.last || !view.bytes[0].is_ascii_alphabetic() { Step::Lost } else { Step::More };
    };
    let words = || view.bytes[..end].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    if !words().next().is_some_and(command::is_known) {
        return Step::Lost;
    }
    let mut command = Command::new(words().count() as i64, view);
    for word in words() {
        command.argument(ctx.config, &word[..word.len().min(command::ARGUMENT_MAX)], word.len() as u64);
    }
    let size = end as u64 + 1;
    shared.expect_refusal(&command);
    let (reply_mode, mut request) = (command.reply_mode, command.finish(view, size, size));
    shared.sent(&mut request, reply_mode);
    out.push(Message::Request(request));
    Step::Take(size)
}

impl SharedState {
    /// Call before [`Self::sent`].
    fn expect_refusal(&mut self, command: &Command) {
        /// More than any client's handshake has.
        const OPTIONAL_MAX: usize = 8;
        self.optional.retain(|number| *number != self.sent);
        if command.is_optional {
            self.optional.truncate(OPTIONAL_MAX - 1);
            self.optional.push_front(self.sent);
        }
    }

    fn sent(&mut self, request: &mut Request, reply_mode: Option<ReplyMode>) {
        let name = request.texts.request_type();
        // A disconnecting client need not wait for the response, and a server that shuts down sends none.
        if matches!(name, "QUIT" | "SHUTDOWN") {
            (self.is_quitting, request.one_way) = (true, true);
            return;
        }
        request.one_way = reply_mode.unwrap_or(self.reply_mode) != ReplyMode::On;
        self.reply_mode = match (self.reply_mode, reply_mode) {
            (ReplyMode::Off, None | Some(ReplyMode::Skip)) => ReplyMode::Off,
            (_, new) => new.unwrap_or_default(),
        };
        if request.one_way {
            return;
        }
        let is_subscription = name.ends_with("SUBSCRIBE");
        self.subscribed |= is_subscription || name == "MONITOR";
        if is_subscription {
            self.track_subscription();
        }
        self.sent = self.sent.wrapping_add(1);
        self.outstanding = self.outstanding.saturating_add(1);
        self.is_in_sync = true;
        if matches!(name, "PSYNC" | "SYNC") {
            self.replication = Replication::Requested;
        }
    }

    fn track_subscription(&mut self) {
        if let Some((first, count)) = self.subscriptions.back_mut()
            && first.wrapping_add(*count) == self.sent
        {
            *count += 1;
        } else if self.subscriptions.len() < SUBSCRIPTIONS_MAX {
            self.subscriptions.push_back((self.sent, 1));
        }
    }

    /// Handles a subscription confirmation. Returns whether it is the response to the next request.
    fn confirm(&mut self) -> bool {
        let next = self.sent.wrapping_sub(self.outstanding);
        let Some((first, count)) = self.subscriptions.front_mut().filter(|(first, _)| *first == next) else {
            return false;
        };
        (*first, *count) = (first.wrapping_add(1), *count - 1);
        if *count == 0 {
            self.subscriptions.pop_front();
        }
        true
    }
}

/// State of the server's direction while a value is being parsed.
struct ReplyWalker<'a> {
    levels: &'a mut Vec<u64>,
    reported: &'a mut Option<(u64, u64)>,
    is_unsolicited: &'a mut bool,
    shared: &'a mut SharedState,
    /// Whether the client has sent commands that were not captured.
    misses_requests: bool,
}

impl ReplyWalker<'_> {
    /// Parses one element: its line and, for strings, its bytes.
    fn step(&mut self, config: &Config, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if self.levels.is_empty() && self.reported.is_some() {
            self.end(view, 0, out);
            return Step::Take(0);
        }
        if view.bytes.is_empty() {
            return Step::More;
        }
        if self.shared.replication == Replication::Streaming {
            return Step::Take(u64::MAX >> 1);
        }
        let top = self.levels.is_empty();
        // While preparing a snapshot for a replica, the server sends empty lines until it responds.
        if top && self.shared.replication == Replication::Requested && view.bytes[0] == b'\n' {
            return Step::Take(1);
        }
        let element = match element(view) {
            Ok(element) => element,
            Err(step) => return step,
        };
        if top && self.reported.is_none() {
            match self.begin(config, &element, view, out) {
                Some(step) => return step,
                None => return self.walk(&element, view, out),
            }
        }
        self.walk(&element, view, out)
    }

    /// Parses the first element of a reply, which determines its outcome. Returns a step if the element was
    /// the entire reply or more bytes are needed.
    fn begin(
        &mut self,
        config: &Config,
        element: &Element,
        view: View<'_>,
        out: &mut Vec<Message>,
    ) -> Option<Step> {
        let rest = view.bytes.get(element.size as usize..).unwrap_or_default();
        let unsolicited = match view.bytes[0] {
            b'|' => true,
            b'>' | b'*' if self.shared.subscribed => {
                if rest.len() < WORD_SIZE && !view.last && element.children > 0 {
                    return Some(Step::More);
                }
                match CONFIRMATIONS.iter().any(|word| rest.starts_with(word)) {
                    true => !self.shared.confirm(),
                    false => view.bytes[0] == b'>' || self.shared.outstanding == 0 || is_published(rest),
                }
            }
            b'>' => true,
            _ => (self.shared.subscribed || self.shared.is_quitting) && self.shared.outstanding == 0,
        };
        *self.is_unsolicited = unsolicited;
        let have = element.size.min(view.bytes.len() as u64);
        let whole = element.children == 0 && have == element.size;
        if !unsolicited {
            let envelope = view.envelope(element.size, have);
            let mut response = Response::new(envelope);
            response.implies_request =
                self.misses_requests && self.shared.is_in_sync && self.shared.outstanding == 0;
            let number = self.shared.sent.wrapping_sub(self.shared.outstanding);
            self.shared.outstanding = self.shared.outstanding.saturating_sub(1);
            response.outcome = outcome(config, view.bytes, self.shared.optional.contains(&number));
            response.result = kind(view.bytes).into();
            response.complete = whole;
            if self.shared.replication == Replication::Requested && self.shared.outstanding == 0 {
                let is_refused = response.outcome.status != ResponseStatus::Normal;
                self.shared.replication = if is_refused { Replication::No } else { Replication::Streaming };
            }
            out.push(Message::Response(response));
        }
        if whole {
            return Some(Step::Take(element.size));
        }
        *self.reported = Some((view.offset + element.size, view.captured + have));
        None
    }

    fn walk(&mut self, element: &Element, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if element.children > 0 {
            if self.levels.len() >= DEPTH_MAX {
                return Step::Lost;
            }
            self.levels.push(element.children);
            return Step::Take(element.size);
        }
        while let Some(left) = self.levels.last_mut() {
            *left -= 1;
            if *left > 0 {
                return Step::Take(element.size);
            }
            self.levels.pop();
        }
        if element.size <= view.bytes.len() as u64 {
            self.end(view, element.size, out);
        }
        Step::Take(element.size)
    }

    /// Ends the value after `size` more bytes.
    fn end(&mut self, view: View<'_>, size: u64, out: &mut Vec<Message>) {
        let Some((offset, captured)) = self.reported.take() else { return };
        if !*self.is_unsolicited {
            let envelope = Envelope {
                end_time: view.now,
                length: (view.offset + size).saturating_sub(offset),
                captured: (view.captured + size).saturating_sub(captured),
                ..Envelope::default()
            };
            out.push(ResponseMore::end(envelope));
        }
    }
}

/// One line of a value, with its bytes if it is a string.
struct Element {
    size: u64,
    children: u64,
}

fn element(view: View<'_>) -> Result<Element, Step> {
    let scalar = |size: u64| Ok(Element { size, children: 0 });
    match view.bytes[0] {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => match memchr::memchr(b'\n', view.bytes) {
            Some(end) => scalar(end as u64 + 1),
            None if view.last => Err(Step::Lost),
            None => Err(Step::More),
        },
        kind @ (b'$' | b'!' | b'=' | b'*' | b'~' | b'>' | b'%' | b'|') => match size_line(view) {
            Line::Incomplete => Err(Step::More),
            Line::Bad => Err(Step::Lost),
            Line::Whole(..=-1, size) => scalar(size as u64),
            Line::Whole(count, size) => match kind {
                b'$' | b'!' | b'=' => scalar((size as u64).saturating_add(count as u64).saturating_add(2)),
                b'%' | b'|' => Ok(Element { size: size as u64, children: (count as u64).saturating_mul(2) }),
                _ => Ok(Element { size: size as u64, children: count as u64 }),
            },
        },
        _ => Err(Step::Lost),
    }
}

enum Line {
    /// The number and the size of the line.
    Whole(i64, usize),
    Incomplete,
    Bad,
}

/// Parses a line consisting of a type byte, a number and CRLF.
fn size_line(view: View<'_>) -> Line {
    let bytes = &view.bytes[..view.bytes.len().min(SIZE_LINE_MAX)];
    let Some(end) = memchr::memchr(b'\n', bytes) else {
        return if bytes.len() == SIZE_LINE_MAX || view.last { Line::Bad } else { Line::Incomplete };
    };
    let (digits, negative) = match &bytes[1..end] {
        [b'-', digits @ .., b'\r'] => (digits, true),
        [digits @ .., b'\r'] => (digits, false),
        _ => return Line::Bad,
    };
    if digits.is_empty() || digits.len() > 15 || !digits.iter().all(u8::is_ascii_digit) {
        return Line::Bad;
    }
    let number = digits.iter().fold(0i64, |sum, digit| sum * 10 + i64::from(digit - b'0'));
    Line::Whole(if negative { -number } else { number }, end + 1)
}

/// Whether an array is a published message rather than a reply.
fn is_published(bytes: &[u8]) -> bool {
    [&b"$7\r\nmessage\r\n"[..], b"$8\r\npmessage\r\n", b"$8\r\nsmessage\r\n"]
        .iter()
        .any(|start| bytes.starts_with(start))
}

fn kind(bytes: &[u8]) -> &'static str {
    match (bytes[0], bytes.get(1)) {
        (b'_', _) | (b'$' | b'*', Some(b'-')) => "Null",
        (b'+', _) => "SimpleString",
        (b'-' | b'!', _) => "Error",
        (b':', _) => "Integer",
        (b'$' | b'=', _) => "BulkString",
        (b'#', _) => "Boolean",
        (b',', _) => "Double",
        (b'(', _) => "BigNumber",
        (b'%', _) => "Map",
        (b'~', _) => "Set",
        _ => "Array",
    }
}

/// Converts a command's first words to an uppercase name of limited length.
fn name(bytes: &[u8]) -> String {
    let mut name = text(bytes, command::NAME_MAX);
    name.make_ascii_uppercase();
    name
}

#[cfg(test)]
mod tests;
