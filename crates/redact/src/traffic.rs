//! Redacts the parts of observed requests.
//!
//! Where a string has structure, only what is known to be harmless is kept: allowlisted query parameters,
//! and the known words at the start of a server's error. Elsewhere, secrets are recognized by their form and
//! by the word before them.

use crate::edit::{Edit, Mode};
use crate::names::Hint;
use crate::numbers::{CARD_DIGITS, card_length};
use crate::shape::{self, TOKEN_MIN};
use crate::url::{Segments, secret_suffix};
use crate::{Ids, MARK, REDACTED, is_credential_name, is_secret, words};

/// Bounds the search for the end of a password, which keeps the time linear.
const PASSWORD_BYTES_MAX: usize = 128;

/// Masks credentials, path tokens and parameter values in a request target or URL.
pub fn url(allowlist: &[String], bytes: &[u8]) -> Option<Vec<u8>> {
    let mut edit = Edit::new(bytes, Mode::Traffic, allowlist);
    edit.url(0..bytes.len());
    edit.finish()
}

/// Redacts an unstructured string, such as a header, key or status message.
pub fn free_text(allowlist: &[String], bytes: &[u8], ids: Ids) -> Option<Vec<u8>> {
    let mut edit = Edit::new(bytes, Mode::Traffic, allowlist);
    edit.free_text(ids);
    edit.finish()
}

/// Masks the parts of a hierarchical name, such as a topic, that look secret.
pub fn name_parts(bytes: &[u8]) -> Option<Vec<u8>> {
    // Addresses, URLs and quotations extend over several parts.
    if bytes.iter().any(|byte| b"%@= \"'`".contains(byte)) {
        return None;
    }
    let (mut edit, mut segments, mut at) = (Edit::new(bytes, Mode::Traffic, &[]), Segments::default(), 0);
    for part in bytes.split(|byte| matches!(byte, b'.' | b'/')) {
        if let Some(start) = segments.secret_start(part, Mode::Traffic) {
            edit.replace(at + start..at + part.len(), MARK);
        }
        at += part.len() + 1;
    }
    edit.finish()
}

/// Masks the words of a server's message that are not known to be prose, since they may be unquoted values.
pub fn unknown_words(prose: &str) -> Option<String> {
    let (mut edit, mut at) = (Edit::new(prose.as_bytes(), Mode::Traffic, &[]), 0);
    for piece in prose.split(' ') {
        let word = piece.trim_end_matches([',', '.', ';']);
        if !words::is_vocabulary(word.trim_end_matches("'t").as_bytes()) {
            // Adjacent words become one mark.
            let follows = edit.done > 0 && edit.done + 1 == at;
            edit.replace(if follows { edit.done - 1 } else { at }..at + word.len(), REDACTED);
        }
        at += piece.len() + 1;
    }
    edit.finish_text()
}

/// Whether even the first argument of a Redis command, given in upper case, is a value and not a key.
pub fn hides_first_argument(command: &str) -> bool {
    #[rustfmt::skip]
    const COMMANDS: [&str; 13] = [
        "ACL", "AUTH", "CONFIG", "ECHO", "EVAL", "EVAL_RO", "FUNCTION", "HELLO", "MIGRATE", "PING", "PUBLISH",
        "SCRIPT", "SPUBLISH",
    ];
    COMMANDS.contains(&command)
}

/// Whether it has the form `user:password@host`.
pub fn has_password(bytes: &[u8]) -> bool {
    shape::has_password(bytes)
}

/// Whether the byte at this position is the apostrophe in a word such as `doesn't`.
pub fn is_contraction(bytes: &[u8], at: usize) -> bool {
    at > 1 && bytes[at - 2].is_ascii_alphabetic() && bytes[at - 1..].starts_with(b"n't ")
}

impl Edit<'_> {
    fn free_text(&mut self, ids: Ids) {
        let (bytes, mut at, mut hint) = (self.bytes, 0, Hint::None);
        let is_blank = |byte: u8| byte.is_ascii_whitespace();
        let mut base64 =
            shape::DividedBase64::new(if ids == Ids::Mask { TOKEN_MIN } else { shape::CREDENTIAL_MIN });
        while at < bytes.len() {
            let end = at + shape::word(&bytes[at..]).0;
            let (word, rest) = (&bytes[at..end], &bytes[end..]);
            let next = rest.first().copied().unwrap_or_default();
            let is_path = next == b'/' && word.is_empty() && (at == 0 || is_blank(bytes[at - 1]));
            if is_path || rest.starts_with(b"://") {
                let url_end = self.find(end..bytes.len(), is_blank);
                self.url(at..url_end);
                at = url_end;
                continue;
            }
            if let Some(length) =
                card_length(&bytes[at..], &CARD_DIGITS).filter(|length| *length > word.len())
            {
                self.replace(at..at + length, REDACTED);
            } else if let Some(range) = base64.at(bytes, at..end) {
                self.replace(range, REDACTED);
            } else if hint.hides(word) || is_secret(word, ids) {
                self.replace(at..end, REDACTED);
            } else if ids == Ids::Mask
                && let Some(start) = secret_suffix(word, self.mode, true)
            {
                self.replace(at + start..end, REDACTED);
            }
            hint = if matches!(next, b':' | b'/') { Hint::of(word) } else { Hint::None };
            if matches!(next, b'"' | b'\'' | b'`') && !is_contraction(bytes, end) {
                return self.replace(end..bytes.len(), REDACTED);
            }
            let has_secret_value = match next {
                b'=' => !self.is_allowed_parameter(word),
                b':' => is_credential_name(word),
                b' ' => is_auth_scheme(&bytes[..at], word),
                _ => false,
            };
            if has_secret_value && end >= self.done {
                let start = self.find(end + 1..bytes.len(), |byte| next == b'=' || !is_blank(byte));
                self.replace(start..self.find(start..bytes.len(), is_blank), REDACTED);
            } else if next == b':' {
                let limit = self.find(end + 1..bytes.len().min(end + PASSWORD_BYTES_MAX), is_blank);
                if let Some(length) = shape::host_sign(&bytes[end + 1..limit]) {
                    self.replace(end + 1..end + 1 + length, REDACTED);
                }
            }
            at = end + 1;
        }
    }
}

/// Whether credentials follow this word, as in an `Authorization` header. `before` is the preceding text.
fn is_auth_scheme(before: &[u8], word: &[u8]) -> bool {
    let header = before.strip_suffix(b" ").unwrap_or(before).last_chunk::<14>();
    header.is_some_and(|header| header.eq_ignore_ascii_case(b"authorization:"))
        || word.eq_ignore_ascii_case(b"basic")
        || word.eq_ignore_ascii_case(b"bearer")
}
