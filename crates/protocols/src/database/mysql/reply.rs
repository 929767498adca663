//! Parses server messages (OK, errors, result sets and prepared statements) and finds where each reply ends.

use std::collections::VecDeque;

use metaflow_schema::{attributes, enums::ResponseStatus};

use super::packet::{Frame, integer};
use crate::database::sql::{AFFECTED_ROWS, RETURNED_ROWS};
use crate::parser::reader::Reader;
use crate::parser::text::TEXT_MAX;
use crate::parser::{
    Envelope, Message, Outcome, PIPELINE_MAX, PIPELINE_RETAINED_CAPACITY, Response, ResponseMore,
};
use crate::{Config, Text, redact};

/// Server status flags.
const MORE_RESULTS: u16 = 0x0008;
const CURSOR: u16 = 0x0040;
/// Length of the legacy EOF packet: marker, warnings, status.
const EOF_SIZE: usize = 5;

/// The kind of reply that a command expects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ExpectedReply {
    #[default]
    Result,
    Prepared,
    Fields,
    /// More rows from a previously executed statement.
    Rows,
    /// A single packet with a string.
    Text,
    Login,
    /// An endless stream of changes for a replica.
    Replication,
}

/// The parser's position within a reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ReplyPosition {
    #[default]
    First,
    /// Column definitions, with the number remaining.
    Columns(u64),
    /// The packet after the columns: the first row, or the legacy EOF marker before the rows.
    Marker,
    Rows,
    /// A prepared statement's parameter and column definitions, with the number remaining.
    Definitions(u32),
    /// After the definitions, where older servers send an EOF marker.
    Trailer,
    /// The server has requested a file and the client is sending it. The response follows.
    File,
}

#[derive(Debug, Default)]
pub(super) struct Reply {
    /// The expected reply kinds, the current one first.
    awaited: VecDeque<ExpectedReply>,
    position: ReplyPosition,
    /// Whether the response has been reported but its end has not.
    open: bool,
    /// Whether packets are inside compressed frames, so that only the next command reveals where the reply
    /// ends.
    end_unknown: bool,
    next_sequence: u8,
    last_time: u64,
    /// Rows in the current reply so far. `None` if it has no rows or not all of them are captured.
    returned: Option<u64>,
    /// Rows affected by its statements so far.
    affected: u64,
    /// Whether the login disabled the EOF markers between definitions and rows.
    pub(super) without_markers: bool,
}

/// The effect of a server packet on the connection.
#[derive(Default)]
pub(super) struct PacketResult {
    pub(super) message: Option<Message>,
    /// ID and parameter count of a prepared statement.
    pub(super) prepared: Option<(u32, u16)>,
    /// Whether the packet is from the middle of a reply whose start was missed, or is not a packet at all.
    /// Its length must not be trusted.
    pub(super) is_stray: bool,
}

/// The effect of a packet on the current reply.
enum PacketRole {
    /// The reply starts and may continue in further packets.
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
    /// Records that a command expecting this kind of reply was sent.
    pub(super) fn expect(&mut self, awaited: ExpectedReply) {
        if self.awaited.len() >= PIPELINE_MAX {
            self.awaited.clear();
        }
        self.awaited.push_back(awaited);
    }

    /// Clears all state except the login's settings.
    pub(super) fn reset(&mut self) {
        *self = Reply { without_markers: self.without_markers, ..Reply::default() };
    }

    pub(super) fn in_login(&self) -> bool {
        self.awaited.front() == Some(&ExpectedReply::Login)
    }

    pub(super) fn in_replication(&self) -> bool {
        self.awaited.front() == Some(&ExpectedReply::Replication)
    }

    /// Ends the current reply. Expected replies of other commands are kept.
    pub(super) fn end(&mut self) {
        self.awaited.pop_front();
        if self.awaited.is_empty() {
            self.awaited.shrink_to(PIPELINE_RETAINED_CAPACITY);
        }
        (self.position, self.open, self.end_unknown) = (ReplyPosition::First, false, false);
        (self.returned, self.affected) = (None, 0);
    }

    pub(super) fn is_open(&self) -> bool {
        self.open
    }

    /// Whether the client is sending a file.
    pub(super) fn awaits_file(&self) -> bool {
        self.position == ReplyPosition::File
    }

    pub(super) fn is_end_unknown(&self) -> bool {
        self.end_unknown || self.position == ReplyPosition::Trailer
    }

    pub(super) fn file_received(&mut self) {
        self.position = ReplyPosition::First;
    }

    pub(super) fn last_time(&self) -> u64 {
        self.last_time
    }

    /// Handles a server packet.
    pub(super) fn packet(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        envelope: Envelope,
        compressed: bool,
    ) -> PacketResult {
        self.last_time = envelope.end_time;
        let mut reply = PacketResult::default();
        if compressed {
            self.end_unknown = true;
        }
        // A reply starts while another is open, so the end of that one was missed.
        if self.open && !compressed && frame.sequence == 1 && self.next_sequence != 1 {
            self.end();
        }
        self.next_sequence = frame.sequence.wrapping_add(1);
        if self.position == ReplyPosition::File {
            self.position = ReplyPosition::First;
        }
        let meaning = if self.open && self.end_unknown {
            PacketRole::More { complete: false, failure: None }
        } else if self.open || self.position != ReplyPosition::First {
            self.further(config, frame)
        } else {
            self.first(config, frame, envelope, &mut reply)
        };
        let begun = !matches!(meaning, PacketRole::Nothing);
        reply.message = match meaning {
            PacketRole::Begin { mut response, complete } => {
                response.complete = complete && !self.end_unknown;
                self.open = !response.complete;
                if response.complete {
                    response.texts.set(Text::Attributes, &self.rows());
                }
                Some(Message::Response(response))
            }
            PacketRole::More { complete, failure } => {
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
            PacketRole::Nothing => None,
        };
        if begun && !self.open {
            self.end();
        }
        reply
    }

    /// Formats the current reply's row counts as attributes.
    fn rows(&self) -> String {
        let mut attributes = String::new();
        if let Some(rows) = self.returned {
            attributes::add(&mut attributes, RETURNED_ROWS, &rows.to_string());
        }
        // Omit zero, which commands such as COMMIT report too.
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
        reply: &mut PacketResult,
    ) -> PacketRole {
        let mut response = Response::new(envelope);
        let Some((marker, rest)) = frame.body.split_first().filter(|_| !frame.is_deflated) else {
            // The compression format cannot be decoded here, so this may or may not be an error.
            response.outcome.status = ResponseStatus::Unknown;
            return PacketRole::Begin { response, complete: !frame.is_deflated };
        };
        let short = frame.body_length < 9;
        match (self.awaited.front().copied().unwrap_or_default(), marker) {
            (_, 0xff) => {
                response.outcome = failure(config, rest);
                PacketRole::Begin { response, complete: true }
            }
            // Authentication plugins exchange packets until OK or ERR.
            (ExpectedReply::Login, 1..=0xfe) => PacketRole::Nothing,
            (ExpectedReply::Replication, 0) => PacketRole::Begin { response, complete: true },
            (ExpectedReply::Prepared, 0) if frame.body_length >= 12 => {
                let number = Reader::at(frame.body, 1).u32_le().unwrap_or_default();
                let columns = Reader::at(frame.body, 5).u16_le().unwrap_or_default();
                let parameters = Reader::at(frame.body, 7).u16_le().unwrap_or_default();
                reply.prepared = Some((number, parameters));
                response.number = u64::from(number);
                let left = u32::from(columns) + u32::from(parameters);
                self.position = ReplyPosition::Definitions(left);
                PacketRole::Begin { response, complete: left == 0 }
            }
            (ExpectedReply::Rows, _) => {
                let is_end = *marker == 0xfe && short;
                self.position = ReplyPosition::Rows;
                self.returned = Some(u64::from(!is_end));
                PacketRole::Begin { response, complete: is_end }
            }
            (_, 0) => {
                let (affected, status) = ok(frame.body);
                self.affected = self.affected.saturating_add(affected);
                if affected > 0 {
                    response.result = format!("affected rows: {affected}").into();
                }
                PacketRole::Begin { response, complete: status & MORE_RESULTS == 0 }
            }
            // The legacy EOF marker after definitions that have all been counted.
            (_, 0xfe) if short && frame.sequence != 1 => PacketRole::Nothing,
            (_, 0xfe) if short => PacketRole::Begin { response, complete: true },
            (ExpectedReply::Text | ExpectedReply::Replication, _) => {
                PacketRole::Begin { response, complete: true }
            }
            (ExpectedReply::Fields, _) => {
                self.position = ReplyPosition::Rows;
                PacketRole::Begin { response, complete: false }
            }
            (_, 0xfb) => {
                self.position = ReplyPosition::File;
                PacketRole::Nothing
            }
            // Further results of a command continue the first one's sequence numbers.
            _ if frame.sequence != 1 && !self.open => {
                reply.is_stray = true;
                PacketRole::Nothing
            }
            _ => match column_count(frame.body) {
                // For clients that cache definitions, a flag indicates whether they follow.
                Some((columns, rest @ ([] | [0 | 1]))) if columns > 0 => {
                    self.position =
                        if rest == [0] { ReplyPosition::Marker } else { ReplyPosition::Columns(columns) };
                    self.returned = self.returned.or(Some(0));
                    PacketRole::Begin { response, complete: false }
                }
                _ => PacketRole::Begin { response, complete: true },
            },
        }
    }

    fn further(&mut self, config: &Config, frame: &Frame<'_>) -> PacketRole {
        let going = PacketRole::More { complete: false, failure: None };
        let Some((marker, rest)) = frame.body.split_first() else { return going };
        if *marker == 0xff
            && !matches!(self.position, ReplyPosition::Columns(_) | ReplyPosition::Definitions(_))
        {
            return PacketRole::More { complete: true, failure: Some(failure(config, rest)) };
        }
        let old_marker = *marker == 0xfe && frame.body_length == EOF_SIZE;
        match &mut self.position {
            ReplyPosition::First | ReplyPosition::File => {
                // Another result of the same command.
                let mut ignored = PacketResult::default();
                self.position = ReplyPosition::First;
                match self.first(config, frame, Envelope::default(), &mut ignored) {
                    PacketRole::Begin { response, complete } => {
                        let failed = response.outcome.status != ResponseStatus::Normal;
                        PacketRole::More { complete, failure: failed.then_some(response.outcome) }
                    }
                    other => other,
                }
            }
            ReplyPosition::Columns(left) => {
                *left -= 1;
                if *left == 0 {
                    self.position = ReplyPosition::Marker;
                }
                going
            }
            ReplyPosition::Marker if old_marker => {
                self.position = ReplyPosition::Rows;
                let is_cursor = status(frame.body) & CURSOR != 0;
                // The client fetches the rows with further commands.
                self.returned = self.returned.filter(|_| !is_cursor);
                PacketRole::More { complete: is_cursor, failure: None }
            }
            ReplyPosition::Marker | ReplyPosition::Rows => {
                self.position = ReplyPosition::Rows;
                if *marker != 0xfe || frame.body_length >= 0xff_ffff {
                    self.returned = self.returned.map(|rows| rows + 1);
                    return going;
                }
                let more = status(frame.body) & MORE_RESULTS != 0;
                if more {
                    self.position = ReplyPosition::First;
                }
                PacketRole::More { complete: !more, failure: None }
            }
            ReplyPosition::Definitions(_) if old_marker => going,
            ReplyPosition::Definitions(left) => {
                *left = left.saturating_sub(1);
                let complete = *left == 0 && self.without_markers;
                if *left == 0 {
                    self.position = ReplyPosition::Trailer;
                }
                PacketRole::More { complete, failure: None }
            }
            ReplyPosition::Trailer => PacketRole::More { complete: true, failure: None },
        }
    }
}

/// The outcome of a reply, if these bytes end with a packet that can be its last.
pub(super) fn outcome_if_end(config: &Config, bytes: &[u8]) -> Option<Outcome> {
    /// Fewer bytes may be only a part of that packet.
    const BYTES_MIN: usize = 64;
    /// An error message has up to 512 bytes.
    const PACKET_BYTES_MAX: usize = 1_024;
    let mut starts = bytes.len().saturating_sub(PACKET_BYTES_MAX)..bytes.len();
    let found = starts.find_map(|start| {
        let mut reader = Reader::at(bytes, start);
        let (length, sequence) = (reader.u24_le()?, reader.u8()?);
        match Some(reader.rest()).filter(|body| body.len() == length as usize)? {
            // Unless the numbers have just wrapped, this is the reply to a command that was not captured.
            [0xff, _, _, b'#', ..] | [0, _, _, _, _, ..] if sequence == 1 => Some(Outcome::UNKNOWN),
            [0xff, rest @ ..] if rest.get(2) == Some(&b'#') => Some(failure(config, rest)),
            [0 | 0xfe, _, _, _, _, ..] => Some(Outcome::NORMAL),
            _ => None,
        }
    });
    found.or_else(|| (bytes.len() < BYTES_MIN).then_some(Outcome::NORMAL))
}

/// Parses the first packet of a result set. Returns the number of columns and the bytes after it.
fn column_count(body: &[u8]) -> Option<(u64, &[u8])> {
    let mut reader = Reader::new(body);
    Some((integer(&mut reader)?, reader.rest()))
}

/// Parses the affected rows and status from an OK packet.
fn ok(body: &[u8]) -> (u64, u16) {
    let mut reader = Reader::at(body, 1);
    let (Some(affected), Some(_last_insert_id)) = (integer(&mut reader), integer(&mut reader)) else {
        return (0, 0);
    };
    (affected, reader.u16_le().unwrap_or_default())
}

/// Parses the status from the packet that ends the rows: the legacy EOF marker, or an OK packet with a
/// different first byte.
fn status(body: &[u8]) -> u16 {
    if body.len() == EOF_SIZE { Reader::at(body, 3).u16_le().unwrap_or_default() } else { ok(body).1 }
}

/// Parses the error code, SQL state and message from an error packet without its first byte.
fn failure(config: &Config, rest: &[u8]) -> Outcome {
    let code = Reader::new(rest).u16_le().unwrap_or_default();
    let rest = rest.get(2..).unwrap_or_default();
    let (state, message) = match rest {
        [b'#', state @ ..] if state.len() >= 5 => state.split_at(5),
        _ => (&[][..], rest),
    };
    // SIGNAL takes any text, which applications build from data. It can also set a code of its own.
    let is_server_code = matches!(code, 1000..=1641 | 1645..=4999 | 6000..=6999);
    let is_signal = !is_server_code || state.starts_with(b"45");
    let message = if is_signal && config.redact { redact::REDACTED.as_bytes() } else { message };
    let exception = redact::database_error(config, message, TEXT_MAX);
    Outcome { status: classify_error(code, state), code: i32::from(code), exception }
}

/// Classifies an error packet from its start, without its first byte.
pub(super) fn status_of_error(rest: &[u8]) -> ResponseStatus {
    let state = rest.get(2..).and_then(|rest| rest.strip_prefix(b"#"));
    classify_error(Reader::new(rest).u16_le().unwrap_or_default(), state.unwrap_or_default())
}

/// Classifies an error as a client or server error: by its code if that is more specific than the SQL state,
/// otherwise by the state's class.
fn classify_error(code: u16, state: &[u8]) -> ResponseStatus {
    match code {
        // Too many connections, resource limits, shutdown, deadlock, lock wait, interrupted, read-only, out
        // of memory and similar.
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
        // Missing or already existing databases and tables, permissions, invalid values.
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

/// Whether a packet looks like the start of a reply. Used only on well-known ports.
pub(super) fn looks_like_reply(frame: &Frame<'_>) -> bool {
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
    fn errors_are_classified_as_client_or_server() {
        #[track_caller]
        fn check(code: u16, state: &str, expected: ResponseStatus) {
            assert_eq!(classify_error(code, state.as_bytes()), expected);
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
