//! Redacts the text of log records and spans. Unlike a header or key, a log line is useless without its
//! quotations, fields and identifiers, so only what looks secret is masked: the values of `fields` named like
//! credentials, URLs, `statements`, and what `shape` finds that is not an identifier.
//!
//! The text is read once, word by word. A word's length, its classes of bytes and the byte after it rule out
//! almost all checks, and nothing is allocated unless something is masked.

mod fields;
mod statements;

use std::ops::Range;

use crate::REDACTED;
use crate::edit::{Edit, Mode};
use crate::names::{Field, Hint};
use crate::numbers::{self, COMMON_CARD_DIGITS};
use crate::shape::{self, DividedBase64};

/// How to read a text.
#[derive(Clone, Copy)]
pub(crate) struct Scan<'a> {
    pub(crate) allowlist: &'a [String],
    pub(crate) mode: Mode,
    /// Shorter random words are IDs.
    pub(crate) token_min: usize,
    /// Whether SQL may be in it.
    pub(crate) has_statements: bool,
    /// Whether it describes a request for Sentry, with the body in `data`.
    pub(crate) is_request: bool,
}

pub(crate) fn masked(text: &str, scan: Scan<'_>) -> Option<String> {
    let mut edit = Edit::new(text.as_bytes(), scan.mode, scan.allowlist);
    let may_have_statement = edit.log(scan) && scan.has_statements;
    let masked = edit.finish_text();
    if may_have_statement {
        statements::masked(masked.as_deref().unwrap_or(text), 0).or(masked)
    } else {
        masked
    }
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'"' | b'\'')
}

fn ends_value(byte: u8) -> bool {
    byte.is_ascii_whitespace() || is_quote(byte) || byte == b'\\'
}

impl Edit<'_> {
    /// Returns whether a word could start a statement.
    fn log(&mut self, scan: Scan<'_>) -> bool {
        let (bytes, mut at, mut is_colored, mut has_verb) = (self.bytes, 0, false, false);
        let (mut base64, mut previous) = (DividedBase64::new(scan.token_min), 0..0);
        let has_sign = memchr::memchr(b'@', bytes).is_some();
        while at < bytes.len() {
            if !shape::is_word(bytes[at]) && !matches!(bytes[at], b'/' | b':' | b'\\' | b'\x1b') {
                (at, is_colored) = (at + 1, false);
                continue;
            }
            let (length, classes) = shape::word(&bytes[at..]);
            let end = at + length;
            if let Some(url_end) = self.url_at(at..end, is_colored) {
                self.url(at..url_end);
                let secret = self.secret_after_path(at..url_end);
                at = secret.as_ref().map_or(url_end, |secret| secret.end);
                secret.into_iter().for_each(|secret| self.mask(secret));
                continue;
            }
            let mut value = end..end;
            if length > 0 {
                let start = self.after_escape(at..end);
                has_verb = has_verb || statements::is_start(&bytes[start..end]);
                if let Some(number) = self.grouped_number(start..end) {
                    self.mask(number);
                } else if shape::may_be_secret(length, classes)
                    && shape::is_secret_among_ids(&bytes[start..end], scan.mode, scan.token_min)
                    && !self.is_id(previous, start..end)
                {
                    self.mask(start..end);
                }
                if let Some(range) = base64.at(bytes, at..end) {
                    self.mask(range);
                }
                value = self.credential(start..end, scan.is_request, has_sign).unwrap_or(value);
                previous = at..end;
            }
            // A color code would otherwise become the start of the next word.
            let next = self.skip(value.end, |_| false);
            (at, is_colored) = (next.max(end + 1), next > value.end);
            if !value.is_empty() {
                self.mask(value);
            }
        }
        has_verb
    }

    /// The end of the URL or path that starts with this word, or that starts here if the word is empty.
    fn url_at(&self, Range { start, end }: Range<usize>, is_colored: bool) -> Option<usize> {
        let (before, word) = (&self.bytes[..start], &self.bytes[start..end]);
        let is_path = match self.bytes[end..] {
            [b':', b'/', b'/', ..] => return Some(self.end_of_url(end, false)),
            [b'/', ..] if word.is_empty() => {
                is_colored
                    || before.last().is_none_or(|byte| ends_value(*byte) || b"=:,([{}>|".contains(byte))
            }
            [b'/', ..] => Hint::of(word) == Hint::Strong && !shape::may_be_secret(word.len(), 0),
            [b'?', ref rest @ ..] if !word.is_empty() && !shape::may_be_secret(word.len(), u8::MAX) => {
                matches!(rest[shape::word(rest).0..], [b'=', ..])
            }
            _ => false,
        };
        is_path.then(|| self.end_of_url(end, true))
    }

    /// A space ends a path, although a file's name may have one: `/var/log/Bearer x.log`. In a sentence,
    /// other names announce nothing: `/etc/passwd: permission denied`.
    fn secret_after_path(&mut self, Range { start, end }: Range<usize>) -> Option<Range<usize>> {
        let path = &self.bytes[start..end];
        if self.bytes.get(end) != Some(&b' ') || self.mode != Mode::Label && !path.ends_with(b"/Bearer") {
            return None;
        }
        let name = start + memchr::memrchr(b'/', path)? + 1;
        let word = name..name + shape::word(&self.bytes[name..end]).0;
        let is_last = !word.is_empty() && matches!(self.bytes[word.end..end], [] | [b':']);
        is_last
            .then(|| self.credential(word, false, false))?
            .filter(|secret| secret.start > end && !secret.is_empty())
    }

    /// Where a word starts if its first letters belong to an escape sequence, as in JSON's `\nword`.
    fn after_escape(&self, Range { start, end }: Range<usize>) -> usize {
        if !self.bytes[..start].ends_with(b"\\") || self.bytes[..start].ends_with(br"\\") {
            return start;
        }
        match self.bytes[start..end] {
            [b'n' | b'r' | b't', ..]
                if !crate::is_credential_name(&self.bytes[start..end.min(start + 5)]) =>
            {
                start + 1
            }
            [b'u', b'0'..=b'9', _, _, _, ..] => start + 5,
            _ => start,
        }
    }

    /// The card or phone number that starts with this word, if it is written in groups or with a `+`.
    fn grouped_number(&self, word: Range<usize>) -> Option<Range<usize>> {
        let rest = &self.bytes[word.start..];
        let length = match rest {
            // A date and a time would pass a card's checksum one time in ten.
            [b'2'..=b'6', _, _, _, b' ', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9', ..] => {
                numbers::card_length(rest, &COMMON_CARD_DIGITS)?
            }
            [b'+' | b'0'..=b'9', ..] if self.mode == Mode::Text => numbers::phone_length(rest)?,
            _ => return None,
        };
        let number = word.start..word.start + length;
        numbers::stands_alone(self.bytes, number.clone()).then_some(number)
    }

    /// Whether a word is only random, and is the value of a field such as `user_id`.
    fn is_id(&self, name: Range<usize>, word: Range<usize>) -> bool {
        self.bytes[name.end..word.start].iter().any(|byte| matches!(byte, b'=' | b':'))
            && Field::of(&self.bytes[name]) == Field::Id
            && !shape::is_secret_among_ids(&self.bytes[word], self.mode, usize::MAX)
    }

    /// Replaces a value, with quotes if it is one of JSON that has none.
    fn mask(&mut self, value: Range<usize>) {
        let is_last = matches!(self.bytes[value.end..].trim_ascii_start(), [b',' | b'}', ..]);
        let mark = match self.bytes[..value.start].trim_ascii_end() {
            [.., b'\\', b'"', b':'] if is_last => r#"\"?\""#,
            [.., b'"', b':'] if is_last => r#""?""#,
            _ => REDACTED,
        };
        self.replace(value, mark);
    }
}
