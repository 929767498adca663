//! Parses what servers send: OK, errors, result sets and prepared statements. Finds where each reply ends.

use std::collections::VecDeque;

use metaflow_schema::{attributes, enums::ResponseStatus};

use super::packet::{Frame, double_word, integer, word};
use crate::protocol::sql::{AFFECTED_ROWS, RETURNED_ROWS};
use crate::protocol::text::TEXT_MAX;
use crate::protocol::{Envelope, Message, Outcome, PIPELINE_KEPT, PIPELINE_MAX, Response, ResponseMore};
use crate::session::{Config, Text, redact};

/// Status bits of a server.
const MORE_RESULTS: u16 = 0x0008;
const CURSOR: u16 = 0x0040;
/// Length of the old end-of-rows packet: marker, warnings, status.
const EOF_SIZE: usize = 5;

/// The kind of reply that a command gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Awaited {
    #[default]
    Result,
    Prepared,
    Fields,
    /// More rows of a statement that ran before.
    Rows,
    /// One packet with text.
    Text,
    Login,
    /// Changes of data without end, for a replica.
    Replication,
}

/// Position of the server within a reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    First,
    /// Column definitions, and how many are left.
    Columns(u64),
    /// The packet after the columns: the first row, or the old marker before the rows.
    Marker,
    Rows,
    /// Definitions of a prepared statement's parameters and columns, and how many are left.
    Definitions(u32),
    /// After definitions, where older servers send a marker.
    Trailer,
    /// The server has asked for a file, and the client is sending it. The answer comes afterwards.
    File,
}

#[derive(Debug, Default)]
pub(super) struct Reply {
    /// The kinds of replies that are expected, the current one first.
    awaited: VecDeque<Awaited>,
    place: Place,
    /// The response was reported, but not its end.
    open: bool,
    /// Packets are inside compressed frames, so only the next command shows where the reply ends.
    unclear: bool,
    next_sequence: u8,
    last_time: u64,
    /// Rows of the current reply so far; none if it has no rows, or if not all of them are seen.
    returned: Option<u64>,
    /// Rows that its statements have changed so far.
    affected: u64,
    /// The login switched off the markers between definitions and rows.
    pub(super) without_markers: bool,
}

/// What a packet of the server means for the conversation.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) message: Option<Message>,
    /// Number and parameter count of a prepared statement.
    pub(super) prepared: Option<(u32, u16)>,
    /// It is from the middle of a reply whose beginning was not seen, or not a packet at all. Its length must
    /// not be trusted.
    pub(super) is_stray: bool,
}

/// What a packet means for the current reply.
enum Meaning {
    /// The reply begins, and may continue in further packets.
    Begin {
        response: Response,
        complete: bool,
    },
    More {
        complete: bool,
        failure: Option<Outcome>,
    },
    /// The packet is not part of a reply.
    Nothing,
}

impl Reply {
    /// Notes that a command with this kind of reply was sent.
    pub(super) fn expect(&mut self, awaited: Awaited) {
        if self.awaited.len() >= PIPELINE_MAX {
            self.awaited.clear();
        }
        self.awaited.push_back(awaited);
    }

    /// Forgets everything except the settings of the login.
    pub(super) fn reset(&mut self) {
        *self = Reply { without_markers: self.without_markers, ..Reply::default() };
    }

    pub(super) fn in_login(&self) -> bool {
        self.awaited.front() == Some(&Awaited::Login)
    }

    pub(super) fn in_replication(&self) -> bool {
        self.awaited.front() == Some(&Awaited::Replication)
    }

    /// Ends the current reply. Expected replies of other commands are kept.
    pub(super) fn end(&mut self) {
        self.awaited.pop_front();
        if self.awaited.is_empty() {
            self.awaited.shrink_to(PIPELINE_KEPT);
        }
        (self.place, self.open, self.unclear) = (Place::First, false, false);
        (self.returned, self.affected) = (None, 0);
    }

    pub(super) fn is_open(&self) -> bool {
        self.open
    }

    /// Whether the client sends nothing but a file.
    pub(super) fn awaits_file(&self) -> bool {
        self.place == Place::File
    }

    pub(super) fn is_unclear(&self) -> bool {
        self.unclear || self.place == Place::Trailer
    }

    pub(super) fn file_has_come(&mut self) {
        self.place = Place::First;
    }

    pub(super) fn last_time(&self) -> u64 {
        self.last_time
    }

    /// Reads a packet of the server.
    pub(super) fn packet(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        envelope: Envelope,
        compressed: bool,
    ) -> Answer {
        self.last_time = envelope.end_time;
        let mut answer = Answer::default();
        if compressed {
            self.unclear = true;
        }
        // A reply begins although another one is open, so the end of that one was missed.
        if self.open && !compressed && frame.sequence == 1 && self.next_sequence != 1 {
            self.end();
        }
        self.next_sequence = frame.sequence.wrapping_add(1);
        if self.place == Place::File {
            self.place = Place::First;
        }
        let meaning = if self.open && self.unclear {
            Meaning::More { complete: false, failure: None }
        } else if self.open || self.place != Place::First {
            self.further(config, frame)
        } else {
            self.first(config, frame, envelope, &mut answer)
        };
        let begun = !matches!(meaning, Meaning::Nothing);
        answer.message = match meaning {
            Meaning::Begin { mut response, complete } => {
                response.complete = complete && !self.unclear;
                self.open = !response.complete;
                if response.complete {
                    response.texts.set(Text::Attributes, &self.rows());
                }
                Some(Message::Response(response))
            }
            Meaning::More { complete, failure } => {
                self.open = !complete;
                let attributes = if complete && failure.is_none() { self.rows() } else { String::new() };
                Some(Message::ResponseMore(ResponseMore {
                    envelope,
                    complete,
                    failure,
                    attributes,
                    ..ResponseMore::default()
                }))
            }
            Meaning::Nothing => None,
        };
        if begun && !self.open {
            self.end();
        }
        answer
    }

    /// The numbers of rows of the current reply, as attributes.
    fn rows(&self) -> String {
        let mut attributes = String::new();
        if let Some(rows) = self.returned {
            attributes::add(&mut attributes, RETURNED_ROWS, &rows.to_string());
        }
        // Commands without rows, such as COMMIT, affect none, too.
        if self.affected > 0 {
            attributes::add(&mut attributes, AFFECTED_ROWS, &self.affected.to_string());
        }
        attributes
    }

    fn first(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        envelope: Envelope,
        answer: &mut Answer,
    ) -> Meaning {
        let mut response = Response::new(envelope);
        let Some((marker, rest)) = frame.body.split_first().filter(|_| !frame.sealed) else {
            // It is compressed in a way that cannot be read here, so it may be an error or not.
            response.outcome.status = ResponseStatus::Unknown;
            return Meaning::Begin { response, complete: !frame.sealed };
        };
        let short = frame.body_length < 9;
        match (self.awaited.front().copied().unwrap_or_default(), marker) {
            (_, 0xff) => {
                response.outcome = failure(config, rest);
                Meaning::Begin { response, complete: true }
            }
            // Authentication plug-ins exchange packets until OK or ERR.
            (Awaited::Login, 1..=0xfe) => Meaning::Nothing,
            (Awaited::Replication, 0) => Meaning::Begin { response, complete: true },
            (Awaited::Prepared, 0) if frame.body_length >= 12 => {
                let number = double_word(frame.body, 1).unwrap_or_default();
                let columns = word(frame.body, 5).unwrap_or_default();
                let parameters = word(frame.body, 7).unwrap_or_default();
                answer.prepared = Some((number, parameters));
                response.number = u64::from(number);
                let left = u32::from(columns) + u32::from(parameters);
                self.place = Place::Definitions(left);
                Meaning::Begin { response, complete: left == 0 }
            }
            (Awaited::Rows, _) => {
                let is_end = *marker == 0xfe && short;
                self.place = Place::Rows;
                self.returned = Some(u64::from(!is_end));
                Meaning::Begin { response, complete: is_end }
            }
            (_, 0) => {
                let (affected, status) = ok(frame.body);
                self.affected = self.affected.saturating_add(affected);
                if affected > 0 {
                    response.result = format!("affected rows: {affected}").into();
                }
                Meaning::Begin { response, complete: status & MORE_RESULTS == 0 }
            }
            // The old marker after definitions, which were all counted already.
            (_, 0xfe) if short && frame.sequence != 1 => Meaning::Nothing,
            (_, 0xfe) if short => Meaning::Begin { response, complete: true },
            (Awaited::Text | Awaited::Replication, _) => Meaning::Begin { response, complete: true },
            (Awaited::Fields, _) => {
                self.place = Place::Rows;
                Meaning::Begin { response, complete: false }
            }
            (_, 0xfb) => {
                self.place = Place::File;
                Meaning::Nothing
            }
            // Further results of a command go on with the numbers of the first.
            _ if frame.sequence != 1 && !self.open => {
                answer.is_stray = true;
                Meaning::Nothing
            }
            _ => match integer(frame.body) {
                // Clients that cache definitions are told whether these follow.
                Some((columns, rest @ ([] | [0 | 1]))) if columns > 0 => {
                    self.place = if rest == [0] { Place::Marker } else { Place::Columns(columns) };
                    self.returned = self.returned.or(Some(0));
                    Meaning::Begin { response, complete: false }
                }
                _ => Meaning::Begin { response, complete: true },
            },
        }
    }

    fn further(&mut self, config: &Config, frame: &Frame<'_>) -> Meaning {
        let going = Meaning::More { complete: false, failure: None };
        let Some((marker, rest)) = frame.body.split_first() else { return going };
        if *marker == 0xff && !matches!(self.place, Place::Columns(_) | Place::Definitions(_)) {
            return Meaning::More { complete: true, failure: Some(failure(config, rest)) };
        }
        let old_marker = *marker == 0xfe && frame.body_length == EOF_SIZE;
        match &mut self.place {
            Place::First | Place::File => {
                // Another result of the same command.
                let mut ignored = Answer::default();
                self.place = Place::First;
                match self.first(config, frame, Envelope::default(), &mut ignored) {
                    Meaning::Begin { response, complete } => {
                        let failed = response.outcome.status != ResponseStatus::Normal;
                        Meaning::More { complete, failure: failed.then_some(response.outcome) }
                    }
                    other => other,
                }
            }
            Place::Columns(left) => {
                *left -= 1;
                if *left == 0 {
                    self.place = Place::Marker;
                }
                going
            }
            Place::Marker if old_marker => {
                self.place = Place::Rows;
                let is_cursor = status(frame.body) & CURSOR != 0;
                // The client fetches the rows by further commands.
                self.returned = self.returned.filter(|_| !is_cursor);
                Meaning::More { complete: is_cursor, failure: None }
            }
            Place::Marker | Place::Rows => {
                self.place = Place::Rows;
                if *marker != 0xfe || frame.body_length >= 0xff_ffff {
                    self.returned = self.returned.map(|rows| rows + 1);
                    return going;
                }
                let more = status(frame.body) & MORE_RESULTS != 0;
                if more {
                    self.place = Place::First;
                }
                Meaning::More { complete: !more, failure: None }
            }
            Place::Definitions(_) if old_marker => going,
            Place::Definitions(left) => {
                *left = left.saturating_sub(1);
                let complete = *left == 0 && self.without_markers;
                if *left == 0 {
                    self.place = Place::Trailer;
                }
                Meaning::More { complete, failure: None }
            }
            Place::Trailer => Meaning::More { complete: true, failure: None },
        }
    }
}

/// Affected rows and status of an OK packet.
fn ok(body: &[u8]) -> (u64, u16) {
    let read = || {
        let (affected, rest) = integer(body.get(1..)?)?;
        let (_, rest) = integer(rest)?;
        Some((affected, word(rest, 0).unwrap_or_default()))
    };
    read().unwrap_or_default()
}

/// Status of the packet that ends the rows: the old marker, or an OK packet with another first byte.
fn status(body: &[u8]) -> u16 {
    if body.len() == EOF_SIZE { word(body, 3).unwrap_or_default() } else { ok(body).1 }
}

/// Number, SQL state and text of an error packet, without its first byte.
fn failure(config: &Config, rest: &[u8]) -> Outcome {
    let code = word(rest, 0).unwrap_or_default();
    let rest = rest.get(2..).unwrap_or_default();
    let (state, message) = match rest {
        [b'#', state @ ..] if state.len() >= 5 => state.split_at(5),
        _ => (&[][..], rest),
    };
    // SIGNAL takes any text, which applications build from data.
    let is_signal = matches!(code, 1642..=1644) || state.starts_with(b"45");
    let message = if is_signal && config.redact { redact::GONE.as_bytes() } else { message };
    let exception = redact::database_error(config, message, TEXT_MAX);
    Outcome { status: blame(code, state), code: i32::from(code), exception }
}

/// The status that the beginning of an error packet tells, without its first byte.
pub(super) fn status_of_error(rest: &[u8]) -> ResponseStatus {
    let state = rest.get(2..).and_then(|rest| rest.strip_prefix(b"#"));
    blame(word(rest, 0).unwrap_or_default(), state.unwrap_or_default())
}

/// Which side is at fault: by the error's number if it says more than the SQL state, otherwise by the class
/// of the state.
fn blame(code: u16, state: &[u8]) -> ResponseStatus {
    match code {
        // Too many connections, resource limits, shutdown, deadlock, lock wait, interrupted, read-only, out
        // of memory and the like.
        1021
        | 1037..=1041
        | 1053
        | 1105
        | 1114
        | 1129
        | 1135
        | 1152
        | 1158..=1161
        | 1203
        | 1205
        | 1206
        | 1213
        | 1226
        | 1290
        | 1317
        | 1792
        | 1836
        | 3024 => ResponseStatus::ServerError,
        // Database and table that exist or do not, rights, values that do not fit.
        1006..=1008 | 1044..=1052 | 1130 | 1142..=1149 | 1227 | 1364 | 1366 | 1396 | 1451 | 1452 => {
            ResponseStatus::ClientError
        }
        _ => match state.get(..2).unwrap_or_default() {
            b"07" | b"0A" | b"20" | b"21" | b"22" | b"23" | b"24" | b"25" | b"28" | b"2A" | b"34" | b"3D"
            | b"42" | b"44" => ResponseStatus::ClientError,
            _ => ResponseStatus::ServerError,
        },
    }
}

/// Whether a packet looks like the start of a reply. Used on usual ports only.
pub(super) fn is_likely(frame: &Frame<'_>) -> bool {
    match (frame.body.first(), frame.sequence) {
        (Some(0), 1 | 2) => frame.body_length >= 7,
        (Some(0xff), 0..=2) => frame.body.get(3) == Some(&b'#') || frame.sequence == 0,
        (Some(1..=0xfa), 1) => frame.body_length == 1,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_blamed_on_who_made_them() {
        #[track_caller]
        fn check(code: u16, state: &str, expected: ResponseStatus) {
            assert_eq!(blame(code, state.as_bytes()), expected);
        }
        check(1064, "42000", ResponseStatus::ClientError);
        check(1146, "42S02", ResponseStatus::ClientError);
        check(1062, "23000", ResponseStatus::ClientError);
        check(1045, "28000", ResponseStatus::ClientError);
        check(1040, "08004", ResponseStatus::ServerError);
        check(1213, "40001", ResponseStatus::ServerError);
        check(1205, "HY000", ResponseStatus::ServerError);
        check(1364, "HY000", ResponseStatus::ClientError);
        check(9999, "", ResponseStatus::ServerError);
    }
}
