//! Parses server messages (results, command tags and errors) and matches each to its request.

use std::collections::VecDeque;

use metaflow_schema::enums::ResponseStatus;

use super::message::Frame;
use super::rows::{Rows, Statement};
use super::{Envelope, Message, ResponseMore, View};
use crate::parser::reader::Reader;
use crate::parser::text::{ELLIPSIS, NAME_MAX, TEXT_MAX, shorten, text};
use crate::parser::{Outcome, PIPELINE_MAX, PIPELINE_RETAINED_CAPACITY, Response};
use crate::{Config, Text, redact};

/// Maximum number of expected replies. A statement has up to four, and each takes two bytes.
const EXPECTED_REPLIES_MAX: usize = 4 * PIPELINE_MAX;
/// Error message for requests that were not executed.
const ABORTED: &str = "not executed: an earlier statement of the pipeline failed";

/// The kind of reply that a request expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpectedReply {
    Login,
    /// Everything up to ReadyForQuery: a simple query, a function call.
    Ready,
    /// Everything up to the end of one statement.
    Execute,
    /// Everything up to this message.
    Step {
        ends: u8,
    },
    /// The ReadyForQuery that ends a pipeline; it belongs to no request.
    Sync,
}

#[derive(Debug, Default)]
pub(super) struct Replies {
    /// The expected replies, the current one first.
    awaited: VecDeque<ExpectedReply>,
    /// Set if the current response has been reported but its end has not: the server's byte counts up to that
    /// point, on the wire and captured.
    reported: Option<(u64, u64)>,
    /// Command tags of the current response.
    tags: String,
    /// Row counts of the current response and the current statement.
    rows: Rows,
    statement: Statement,
    /// Whether the current request failed, so that nothing follows before ReadyForQuery.
    failed: bool,
    /// Whether the client is sending COPY data.
    copies_in: bool,
    last_time: u64,
}

impl Replies {
    pub(super) fn expect(&mut self, awaited: ExpectedReply) {
        if self.awaited.len() >= EXPECTED_REPLIES_MAX {
            self.awaited.clear();
        }
        self.awaited.push_back(awaited);
    }

    /// Whether the client is sending COPY data.
    pub(super) fn copies_in(&self) -> bool {
        self.copies_in
    }

    /// Whether the current response has started and is the only one expected, so that the next response end
    /// belongs to it.
    pub(super) fn is_mid_sole_response(&self) -> bool {
        let [first, second] = [0, 1].map(|at| self.awaited.get(at));
        self.reported.is_some()
            && self.awaited.len() <= 2
            && matches!(first, Some(ExpectedReply::Ready | ExpectedReply::Execute))
            && matches!(second, None | Some(ExpectedReply::Sync))
    }

    /// Ends a response whose end was not captured, because the client has moved on.
    pub(super) fn end_unseen(&mut self, offset: u64, captured: u64) -> Option<Message> {
        let end = self.finish(offset, captured)?;
        *self = Self::default();
        Some(end)
    }

    /// Builds the end of a response whose end was not detected in its bytes.
    pub(super) fn finish(&mut self, offset: u64, captured: u64) -> Option<Message> {
        let (wire, seen) = self.reported.take()?;
        let envelope = Envelope {
            end_time: self.last_time,
            length: offset.saturating_sub(wire),
            captured: captured.saturating_sub(seen),
            ..Envelope::default()
        };
        let result = std::mem::take(&mut self.tags);
        Some(Message::ResponseMore(ResponseMore {
            envelope,
            complete: true,
            result,
            ..ResponseMore::default()
        }))
    }

    pub(super) fn message(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        envelope: Envelope,
        view: View<'_>,
        out: &mut Vec<Message>,
    ) {
        self.last_time = envelope.end_time;
        let end = (view.offset + envelope.length, view.captured + envelope.captured);
        let mut current = MessageContext { envelope, end, out };
        self.statement.message(frame.kind);
        match frame.kind {
            // Messages that servers may send at any time.
            b'N' | b'A' | b'S' | b'K' | b'v' => {}
            b'Z' => self.ready(&mut current),
            _ if self.failed => {}
            b'E' => self.fail(failure(config, frame.body), &mut current),
            // Health checks disconnect when asked for a password. A login ends only at ReadyForQuery, because
            // the server checks its connection limits and the database after authentication.
            b'R' if self.awaited.front() == Some(&ExpectedReply::Login) => self.begin(&mut current),
            b'R' => {}
            b'C' => self.tag(&text(Reader::new(frame.body).c_string(), NAME_MAX), &mut current),
            b'I' => self.tag("", &mut current),
            b's' => self.tag("suspended", &mut current),
            kind => self.step(kind, &mut current),
        }
    }

    /// Handles a message that is part of a reply.
    fn step(&mut self, kind: u8, current: &mut MessageContext<'_>) {
        // The client now sends the COPY data, and the response follows it.
        if kind == b'G' {
            self.copies_in = true;
            return;
        }
        let described = if kind == b'T' { b'n' } else { kind };
        match self.awaited.front() {
            Some(ExpectedReply::Step { ends }) if *ends == described => self.complete(None, current),
            Some(ExpectedReply::Step { .. } | ExpectedReply::Execute | ExpectedReply::Ready) => {
                self.begin(current)
            }
            Some(ExpectedReply::Login | ExpectedReply::Sync) | None => {}
        }
    }

    /// Handles a command tag, which ends a statement.
    fn tag(&mut self, tag: &str, current: &mut MessageContext<'_>) {
        self.rows.add(&std::mem::take(&mut self.statement), tag);
        if !tag.is_empty() && !self.tags.ends_with(ELLIPSIS) {
            if !self.tags.is_empty() {
                self.tags.push_str(", ");
            }
            self.tags.push_str(tag);
            shorten(&mut self.tags, NAME_MAX);
        }
        match self.awaited.front() {
            Some(ExpectedReply::Ready) => self.begin(current),
            Some(ExpectedReply::Execute | ExpectedReply::Step { .. }) => self.complete(None, current),
            // The request predates the capture.
            None => {
                let mut response = Response::new(current.envelope);
                response.result = std::mem::take(&mut self.tags).into();
                response.texts.set(Text::Attributes, &std::mem::take(&mut self.rows).attributes());
                current.out.push(Message::Response(response));
            }
            Some(ExpectedReply::Login | ExpectedReply::Sync) => (self.tags, self.rows) = Default::default(),
        }
    }

    fn fail(&mut self, outcome: Outcome, current: &mut MessageContext<'_>) {
        match self.awaited.front() {
            // A deferred check or the commit failed at the end of a pipeline, after its statements were
            // reported as successful.
            Some(ExpectedReply::Sync) => {}
            Some(awaited) => {
                let by_ready = *awaited == ExpectedReply::Ready;
                self.complete(Some(outcome), current);
                if by_ready {
                    self.awaited.push_front(ExpectedReply::Sync);
                }
                self.failed = true;
            }
            None => {
                let mut response = Response::new(current.envelope);
                response.outcome = outcome;
                current.out.push(Message::Response(response));
            }
        }
    }

    /// Handles ReadyForQuery, which ends everything expected for the preceding query or pipeline.
    fn ready(&mut self, current: &mut MessageContext<'_>) {
        let failed = std::mem::take(&mut self.failed);
        while let Some(awaited) = self.awaited.front().copied() {
            let outcome = match (awaited, failed) {
                (ExpectedReply::Sync, _) => {
                    self.awaited.pop_front();
                    break;
                }
                (_, true) => Some(unknown(ABORTED)),
                (ExpectedReply::Execute, false) if self.reported.is_none() => Some(unknown("")),
                _ => None,
            };
            self.complete(outcome, current);
            if matches!(awaited, ExpectedReply::Ready | ExpectedReply::Login) {
                break;
            }
        }
        self.tags.clear();
        (self.rows, self.statement) = (Rows::default(), Statement::default());
        if self.awaited.is_empty() {
            self.awaited.shrink_to(PIPELINE_RETAINED_CAPACITY);
        }
    }

    /// Starts the current response if it has not started yet.
    fn begin(&mut self, current: &mut MessageContext<'_>) {
        if self.reported.is_none() {
            current
                .out
                .push(Message::Response(Response { complete: false, ..Response::new(current.envelope) }));
            self.reported = Some(current.end);
        }
    }

    /// Ends the current response with this message.
    fn complete(&mut self, failure: Option<Outcome>, current: &mut MessageContext<'_>) {
        self.copies_in = false;
        let is_login = self.awaited.pop_front() == Some(ExpectedReply::Login);
        let result = std::mem::take(&mut self.tags);
        let attributes = std::mem::take(&mut self.rows).attributes();
        current.out.push(match self.reported.take() {
            Some((wire, captured)) => {
                let envelope = Envelope {
                    length: current.end.0.saturating_sub(wire),
                    captured: current.end.1.saturating_sub(captured),
                    ..current.envelope
                };
                Message::ResponseMore(ResponseMore {
                    envelope,
                    complete: true,
                    failure,
                    result,
                    attributes,
                    arrived: is_login.then_some(current.envelope.start_time),
                })
            }
            None => {
                let mut response = Response { result: result.into(), ..Response::new(current.envelope) };
                response.outcome = failure.unwrap_or(response.outcome);
                response.texts.set(Text::Attributes, &attributes);
                Message::Response(response)
            }
        });
    }
}

/// A server message and the output for the responses that it yields.
struct MessageContext<'a> {
    envelope: Envelope,
    /// The server's byte counts up to the end of the message, on the wire and captured, as far as received.
    end: (u64, u64),
    out: &'a mut Vec<Message>,
}

fn unknown(exception: &str) -> Outcome {
    Outcome { status: ResponseStatus::Unknown, code: 0, exception: exception.to_owned() }
}

/// Parses the SQL state and message from an error's fields.
fn failure(config: &Config, fields: &[u8]) -> Outcome {
    let (mut state, mut message) = (&b""[..], &b""[..]);
    let mut is_raised = false;
    let mut reader = Reader::new(fields);
    while let Some(field @ b'A'..=b'z') = reader.u8() {
        let value = reader.c_string();
        match field {
            b'C' => state = value,
            b'M' => message = value,
            b'R' => is_raised = value == b"exec_stmt_raise",
            _ => {}
        }
    }
    let state = text(state, 5);
    // RAISE takes any text, which applications build from data.
    if config.redact && (is_raised || state.starts_with("P0")) {
        message = redact::REDACTED.as_bytes();
    }
    let message = redact::database_error(config, message, TEXT_MAX);
    let exception = if state.is_empty() { message } else { format!("{state}: {message}") };
    Outcome { status: classify_error(&state), code: state.parse().unwrap_or(0), exception }
}

/// Classifies an error as a client or server error by its SQL state class.
fn classify_error(state: &str) -> ResponseStatus {
    match state.get(..2).unwrap_or_default() {
        // Cursors, features, values, constraints, transactions, permissions, names, syntax.
        "03" | "07" | "09" | "0A" | "0B" | "0F" | "0L" | "0P" | "0Z" | "20" | "21" | "22" | "23" | "24"
        | "25" | "26" | "27" | "28" | "2B" | "2D" | "2F" | "34" | "38" | "39" | "3B" | "3D" | "3F" | "42"
        | "44" => ResponseStatus::ClientError,
        _ => ResponseStatus::ServerError,
    }
}

/// Whether a message is definitely from a server. With `well_known_port`, weaker evidence is enough.
pub(super) fn is_server_message(frame: &Frame<'_>, well_known_port: bool) -> bool {
    match frame.kind {
        b'E' => {
            [&b"SERROR\0"[..], b"SFATAL\0", b"SPANIC\0"].iter().any(|start| frame.body.starts_with(start))
        }
        b'Z' => well_known_port && matches!(frame.body, [b'I' | b'T' | b'E']),
        b'C' => well_known_port && frame.body.iter().take(4).all(u8::is_ascii_uppercase),
        b'R' | b'T' | b'1' | b'2' | b'n' | b's' => well_known_port,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_as_client_or_server() {
        #[track_caller]
        fn check(state: &str, expected: ResponseStatus) {
            assert_eq!(classify_error(state), expected);
        }
        check("42601", ResponseStatus::ClientError);
        check("23505", ResponseStatus::ClientError);
        check("28P01", ResponseStatus::ClientError);
        check("40001", ResponseStatus::ServerError);
        check("53300", ResponseStatus::ServerError);
        check("57014", ResponseStatus::ServerError);
        check("XX000", ResponseStatus::ServerError);
        check("", ResponseStatus::ServerError);
    }
}
