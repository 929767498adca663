//! Parses messages: a type byte, a length and a body. The packets at the start of a connection have no type
//! byte.

use crate::database::sql::{self, STATEMENT_MAX};
use crate::parser::reader::Reader;
use crate::parser::stream::{Step, View};
use crate::parser::text::{NAME_MAX, text, truncated_text};

/// Length of a message header: type byte and length.
const HEADER: usize = 5;
/// Servers reject longer startup packets.
const START_MAX: usize = 10_000;
/// Servers reject longer messages.
const LENGTH_MAX: usize = 1 << 30;
/// Maximum length of a command tag: a word or two and a count.
const TAG_MAX: usize = 256;

/// Codes of the packets without a type byte.
pub(super) const CANCEL: u32 = 80_877_102;
pub(super) const SSL_REQUEST: u32 = 80_877_103;
pub(super) const GSSENC_REQUEST: u32 = 80_877_104;
/// Protocol major version 3, with any minor version.
const VERSION_3: u32 = 3;

/// A message, possibly only partially captured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frame<'a> {
    /// The type byte, or 0 for packets without one, whose body starts with their code.
    pub(super) kind: u8,
    /// The start of the body: as much as this message type needs.
    pub(super) body: &'a [u8],
    pub(super) body_length: usize,
    pub(super) size: u64,
}

impl Frame<'_> {
    /// Returns the NUL-terminated string, marked as truncated if the captured body ends first.
    pub(super) fn text(&self, bytes: &[u8], max: usize) -> String {
        let found = Reader::new(bytes).c_string();
        let is_cut = found.len() == bytes.len() && self.body.len() < self.body_length;
        if is_cut { truncated_text(found, max) } else { text(found, max) }
    }

    pub(super) fn code(&self) -> u32 {
        Reader::new(self.body).u32_be().unwrap_or_default()
    }
}

/// Parses the message at the start of a view.
pub(super) fn frame(view: View<'_>, from_client: bool) -> Result<Frame<'_>, Step> {
    let bytes = view.bytes;
    let more = || if view.last { Step::Lost } else { Step::More };
    let kind = *bytes.first().ok_or(Step::More)?;
    if kind == 0 && from_client {
        return start(view);
    }
    let wanted = wanted(kind, from_client).ok_or(Step::Lost)?;
    // The first byte of the length rules out most bytes that are not a message.
    if bytes.get(1).is_some_and(|byte| *byte > 0x40) {
        return Err(Step::Lost);
    }
    let length = Reader::at(bytes, 1).u32_be().ok_or_else(more)? as usize;
    if !(4..=LENGTH_MAX).contains(&length) || !is_valid_length(kind, length, from_client) {
        return Err(Step::Lost);
    }
    let body_length = length - 4;
    let wanted = body_length.min(wanted);
    let body = &bytes[HEADER..];
    if body.len() < wanted && !view.last {
        return Err(Step::More);
    }
    let body = &body[..body.len().min(wanted)];
    Ok(Frame { kind, body, body_length, size: (length + 1) as u64 })
}

fn start(view: View<'_>) -> Result<Frame<'_>, Step> {
    let bytes = view.bytes;
    let more = || if view.last { Step::Lost } else { Step::More };
    let length = Reader::new(bytes).u32_be().ok_or_else(more)? as usize;
    if !(8..=START_MAX).contains(&length) {
        return Err(Step::Lost);
    }
    let code = Reader::at(bytes, 4).u32_be().ok_or_else(more)?;
    let known = match code {
        CANCEL => length == 16,
        SSL_REQUEST | GSSENC_REQUEST => length == 8,
        _ => code >> 16 == VERSION_3 && code & 0xffff < 16 && length > 8,
    };
    if !known {
        return Err(Step::Lost);
    }
    if bytes.len() < length && !view.last {
        return Err(Step::More);
    }
    let body = &bytes[4..bytes.len().min(length)];
    // Other protocols have numbers at the same offsets, but every login names its user.
    let names_user = || body[4..].starts_with(b"user\0") || memchr::memmem::find(body, b"\0user\0").is_some();
    if code >> 16 == VERSION_3 && !names_user() {
        return Err(Step::Lost);
    }
    Ok(Frame { kind: 0, body, body_length: length - 4, size: length as u64 })
}

/// Returns how much of a body is needed, or `None` for a type that this side does not send.
fn wanted(kind: u8, from_client: bool) -> Option<usize> {
    Some(match (from_client, kind) {
        (true, b'Q' | b'P') => STATEMENT_MAX + NAME_MAX,
        (true, b'B') => 2 * NAME_MAX,
        (true, b'D' | b'C' | b'E') => NAME_MAX,
        (true, b'S' | b'H' | b'F' | b'p' | b'd' | b'c' | b'f' | b'X') => 0,
        // These messages may end a response, so they are read in full.
        (false, b'E' | b'T') => STATEMENT_MAX,
        (false, b'C') => TAG_MAX,
        (false, b'R') => 4,
        (false, b'Z') => 1,
        (
            false,
            b'D' | b'N' | b'S' | b'K' | b'1' | b'2' | b'3' | b't' | b'n' | b'I' | b's' | b'A' | b'G' | b'H'
            | b'W' | b'd' | b'c' | b'V' | b'v',
        ) => 0,
        _ => return None,
    })
}

/// Whether the length is valid for this message type.
fn is_valid_length(kind: u8, length: usize, from_client: bool) -> bool {
    match (from_client, kind) {
        (true, b'S' | b'H' | b'c' | b'X') | (false, b'1' | b'2' | b'3' | b'n' | b'I' | b's' | b'c') => {
            length == 4
        }
        (false, b'Z') => length == 5,
        (false, b'R') => (8..1 << 16).contains(&length),
        (false, b'C') => (6..=TAG_MAX).contains(&length),
        (false, b'E' | b'N') => length < 1 << 20,
        _ => true,
    }
}

/// Whether the first few bytes could start a statement or a startup packet, on any port.
pub(super) fn may_be_statement(bytes: &[u8]) -> bool {
    match bytes {
        [b'Q' | b'P', length @ ..] => {
            length.first().is_none_or(|byte| *byte == 0)
                && bytes.get(HEADER..).is_none_or(|body| body.len() < 16 || sql::begins_with_verb(body))
        }
        [0, rest @ ..] => rest.iter().zip([0]).all(|(byte, zero)| *byte == zero),
        _ => false,
    }
}

/// Whether the payload is a chain of several messages with consistent lengths that ends as this side's chains
/// do: with ReadyForQuery or Sync.
pub(super) fn is_chain(bytes: &[u8], from_client: bool) -> bool {
    let (mut rest, mut count, mut last) = (bytes, 0, 0);
    while let [kind, after @ ..] = rest {
        let Some(length) = Reader::new(after).u32_be().map(|length| length as usize) else { return false };
        let is_message = wanted(*kind, from_client).is_some()
            && length >= 4
            && is_valid_length(*kind, length, from_client);
        let Some(next) = after.get(length..).filter(|_| is_message) else { return false };
        (rest, count, last) = (next, count + 1, *kind);
    }
    count > 1 && last == if from_client { b'S' } else { b'Z' }
}

/// Whether the bytes may begin with a message that comes before a response's rows: ParseComplete,
/// BindComplete or RowDescription.
pub(super) fn may_begin_response(bytes: &[u8]) -> bool {
    let starts: [&[u8]; 3] = [b"1\0\0\0\x04", b"2\0\0\0\x04", b"T\0\0"];
    !bytes.is_empty() && starts.iter().any(|start| start.iter().zip(bytes).all(|(one, other)| one == other))
}

/// Finds where the final messages of a response start: the command tag or error, through ReadyForQuery.
/// Returns `None` if the bytes do not end that way.
pub(super) fn find_response_end(bytes: &[u8]) -> Option<usize> {
    let ready = bytes.len().checked_sub(HEADER + 1)?;
    if !matches!(bytes[ready..], [b'Z', 0, 0, 0, 5, b'I' | b'T' | b'E']) {
        return None;
    }
    let begins = |at: &usize| matches!(bytes[*at], b'C' | b'E') && is_chain(&bytes[*at..], false);
    Some((0..ready).find(begins).unwrap_or(ready))
}
