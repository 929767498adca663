//! Parses what servers send: results, command tags and errors. Finds out which request each of them answers.

use std::collections::VecDeque;

use metaflow_schema::enums::ResponseStatus;

use super::message::{Frame, until_zero};
use super::rows::{Rows, Statement};
use super::{Envelope, Message, ResponseMore, View};
use crate::protocol::text::{CUT, NAME_MAX, TEXT_MAX, shorten, text};
use crate::protocol::{Outcome, PIPELINE_KEPT, PIPELINE_MAX, Response};
use crate::session::{Config, Text, redact};

/// Most replies that are expected. A statement has up to four, and each takes two bytes.
const AWAITED_MAX: usize = 4 * PIPELINE_MAX;
/// Error text of requests that were not executed.
const ABORTED: &str = "not executed: an earlier statement of the pipeline failed";

/// The kind of reply that a request gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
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
    awaited: VecDeque<Awaited>,
    /// If the current response was reported but not its end: the server's bytes up to there, on the wire and
    /// captured.
    told: Option<(u64, u64)>,
    /// Command tags of the current response.
    tags: String,
    /// Its rows, and those of the current statement.
    rows: Rows,
    statement: Statement,
    /// The current request failed, so nothing more comes before ReadyForQuery.
    failed: bool,
    /// The client sends the data of a COPY.
    copies_in: bool,
    last_time: u64,
}

impl Replies {
    pub(super) fn expect(&mut self, awaited: Awaited) {
        if self.awaited.len() >= AWAITED_MAX {
            self.awaited.clear();
        }
        self.awaited.push_back(awaited);
    }

    /// Whether the client sends nothing but the data of a COPY.
    pub(super) fn copies_in(&self) -> bool {
        self.copies_in
    }

    /// Whether the current response has begun and is the only one that is expected, so that the next end of a
    /// response is its own.
    pub(super) fn is_amid_only_one(&self) -> bool {
        let [first, second] = [0, 1].map(|at| self.awaited.get(at));
        self.told.is_some()
            && self.awaited.len() <= 2
            && matches!(first, Some(Awaited::Ready | Awaited::Execute))
            && matches!(second, None | Some(Awaited::Sync))
    }

    /// The client goes on, but the end of the response was not seen.
    pub(super) fn end_unseen(&mut self, offset: u64, captured: u64) -> Option<Message> {
        let end = self.finish(offset, captured)?;
        *self = Self::default();
        Some(end)
    }

    /// The end of a response that was not recognised in the bytes.
    pub(super) fn finish(&mut self, offset: u64, captured: u64) -> Option<Message> {
        let (wire, seen) = self.told.take()?;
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
        let mut turn = Turn { envelope, end, out };
        self.statement.message(frame.kind);
        match frame.kind {
            // Messages that servers may send at any time.
            b'N' | b'A' | b'S' | b'K' | b'v' => {}
            b'Z' => self.ready(&mut turn),
            _ if self.failed => {}
            b'E' => self.fail(failure(config, frame.body), &mut turn),
            b'R' => {
                // The server may ask for a password first. Checks of its health leave then.
                match self.awaited.front() {
                    Some(Awaited::Login) if frame.code() != 0 => self.begin(&mut turn),
                    Some(Awaited::Login) => {
                        self.complete(None, &mut turn);
                        self.awaited.push_front(Awaited::Sync);
                    }
                    _ => {}
                }
            }
            b'C' => self.tag(&text(until_zero(frame.body).0, NAME_MAX), &mut turn),
            b'I' => self.tag("", &mut turn),
            b's' => self.tag("suspended", &mut turn),
            kind => self.step(kind, &mut turn),
        }
    }

    /// Handles a message that is part of a reply.
    fn step(&mut self, kind: u8, turn: &mut Turn<'_>) {
        // The client now sends the COPY data, and the response follows it.
        if kind == b'G' {
            self.copies_in = true;
            return;
        }
        let described = if kind == b'T' { b'n' } else { kind };
        match self.awaited.front() {
            Some(Awaited::Step { ends }) if *ends == described => self.complete(None, turn),
            Some(Awaited::Step { .. } | Awaited::Execute | Awaited::Ready) => self.begin(turn),
            Some(Awaited::Login | Awaited::Sync) | None => {}
        }
    }

    /// Handles a command tag, which ends a statement.
    fn tag(&mut self, tag: &str, turn: &mut Turn<'_>) {
        self.rows.add(&std::mem::take(&mut self.statement), tag);
        if !tag.is_empty() && !self.tags.ends_with(CUT) {
            if !self.tags.is_empty() {
                self.tags.push_str(", ");
            }
            self.tags.push_str(tag);
            shorten(&mut self.tags, NAME_MAX);
        }
        match self.awaited.front() {
            Some(Awaited::Ready) => self.begin(turn),
            Some(Awaited::Execute | Awaited::Step { .. }) => self.complete(None, turn),
            // The request came before the capture.
            None => {
                let mut response = Response::new(turn.envelope);
                response.result = std::mem::take(&mut self.tags).into();
                response.texts.set(Text::Attributes, &std::mem::take(&mut self.rows).attributes());
                turn.out.push(Message::Response(response));
            }
            Some(Awaited::Login | Awaited::Sync) => (self.tags, self.rows) = Default::default(),
        }
    }

    fn fail(&mut self, outcome: Outcome, turn: &mut Turn<'_>) {
        match self.awaited.front() {
            // A deferred check or the commit failed at the end of a pipeline, after its statements were
            // reported as successful.
            Some(Awaited::Sync) => {}
            Some(awaited) => {
                let by_ready = *awaited == Awaited::Ready;
                self.complete(Some(outcome), turn);
                if by_ready {
                    self.awaited.push_front(Awaited::Sync);
                }
                self.failed = true;
            }
            None => {
                let mut response = Response::new(turn.envelope);
                response.outcome = outcome;
                turn.out.push(Message::Response(response));
            }
        }
    }

    /// The server is ready for the next query or pipeline, so everything that was expected before is over.
    fn ready(&mut self, turn: &mut Turn<'_>) {
        let failed = std::mem::take(&mut self.failed);
        while let Some(awaited) = self.awaited.front().copied() {
            let outcome = match (awaited, failed) {
                (Awaited::Sync, _) => {
                    self.awaited.pop_front();
                    break;
                }
                (Awaited::Login, _) => break,
                (_, true) => Some(unknown(ABORTED)),
                (Awaited::Execute, false) if self.told.is_none() => Some(unknown("")),
                _ => None,
            };
            self.complete(outcome, turn);
            if awaited == Awaited::Ready {
                break;
            }
        }
        self.tags.clear();
        (self.rows, self.statement) = (Rows::default(), Statement::default());
        if self.awaited.is_empty() {
            self.awaited.shrink_to(PIPELINE_KEPT);
        }
    }

    /// Begins the current response, unless it has begun.
    fn begin(&mut self, turn: &mut Turn<'_>) {
        if self.told.is_none() {
            turn.out.push(Message::Response(Response { complete: false, ..Response::new(turn.envelope) }));
            self.told = Some(turn.end);
        }
    }

    /// Ends the current response with this message.
    fn complete(&mut self, failure: Option<Outcome>, turn: &mut Turn<'_>) {
        self.copies_in = false;
        let is_login = self.awaited.pop_front() == Some(Awaited::Login);
        let result = std::mem::take(&mut self.tags);
        let attributes = std::mem::take(&mut self.rows).attributes();
        turn.out.push(match self.told.take() {
            Some((wire, captured)) => {
                let envelope = Envelope {
                    length: turn.end.0.saturating_sub(wire),
                    captured: turn.end.1.saturating_sub(captured),
                    ..turn.envelope
                };
                Message::ResponseMore(ResponseMore {
                    envelope,
                    complete: true,
                    failure,
                    result,
                    attributes,
                    arrived: is_login.then_some(turn.envelope.start_time),
                })
            }
            None => {
                let mut response = Response { result: result.into(), ..Response::new(turn.envelope) };
                response.outcome = failure.unwrap_or(response.outcome);
                response.texts.set(Text::Attributes, &attributes);
                Message::Response(response)
            }
        });
    }
}

/// A message of the server, and the output for the answers in it.
struct Turn<'a> {
    envelope: Envelope,
    /// The server's bytes up to the end of the message, on the wire and captured, as far as they have come.
    end: (u64, u64),
    out: &'a mut Vec<Message>,
}

fn unknown(exception: &str) -> Outcome {
    Outcome { status: ResponseStatus::Unknown, code: 0, exception: exception.to_owned() }
}

/// Reads SQL state and text from an error's fields.
fn failure(config: &Config, mut fields: &[u8]) -> Outcome {
    let (mut state, mut message) = (&b""[..], &b""[..]);
    let mut is_raised = false;
    while let [field @ (b'A'..=b'z'), rest @ ..] = fields {
        let (value, rest) = until_zero(rest);
        fields = rest;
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
        message = redact::GONE.as_bytes();
    }
    let message = redact::database_error(config, message, TEXT_MAX);
    let exception = if state.is_empty() { message } else { format!("{state}: {message}") };
    Outcome { status: blame(&state), code: state.parse().unwrap_or(0), exception }
}

/// Which side is at fault, by the class of the SQL state.
fn blame(state: &str) -> ResponseStatus {
    match state.get(..2).unwrap_or_default() {
        // Cursors, features, values, constraints, transactions, rights, names, syntax.
        "03" | "07" | "09" | "0A" | "0B" | "0F" | "0L" | "0P" | "0Z" | "20" | "21" | "22" | "23" | "24"
        | "25" | "26" | "27" | "28" | "2B" | "2D" | "2F" | "34" | "38" | "39" | "3B" | "3D" | "3F" | "42"
        | "44" => ResponseStatus::ClientError,
        _ => ResponseStatus::ServerError,
    }
}

/// Whether a message certainly comes from a server. With `usual_port`, weaker evidence suffices.
pub(super) fn is_certain(frame: &Frame<'_>, usual_port: bool) -> bool {
    match frame.kind {
        b'E' => {
            [&b"SERROR\0"[..], b"SFATAL\0", b"SPANIC\0"].iter().any(|start| frame.body.starts_with(start))
        }
        b'Z' => usual_port && matches!(frame.body, [b'I' | b'T' | b'E']),
        b'C' => usual_port && frame.body.iter().take(4).all(u8::is_ascii_uppercase),
        b'R' | b'T' | b'1' | b'2' | b'n' | b's' => usual_port,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_blamed_on_who_made_them() {
        #[track_caller]
        fn check(state: &str, expected: ResponseStatus) {
            assert_eq!(blame(state), expected);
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
