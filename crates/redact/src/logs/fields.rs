//! Finds the values of credential fields in the notations that programs log: `name=value`, JSON, XML,
//! command lines, and the debug output of their languages.

use std::ops::Range;

use super::{ends_value, is_quote};
use crate::edit::Edit;
use crate::names::{Field, ends_with};
use crate::{REDACTED, shape};

/// Bounds each search ahead, which keeps the time for a line linear.
const LOOKAHEAD_BYTES: usize = 128;
/// Programs, and their short option for a password.
const PASSWORD_OPTIONS: [(&str, u8); 7] = [
    ("curl", b'u'),
    ("login", b'p'),
    ("mariadb", b'p'),
    ("mongo", b'p'),
    ("mysql", b'p'),
    ("redis-cli", b'a'),
    ("sshpass", b'p'),
];
/// What follows `Bearer` in messages about the scheme, such as `Bearer token is missing`.
const BEARER_PROSE: [&str; 7] =
    ["auth", "authentication", "authorization", "header", "scheme", "token", "tokens"];

/// Whether the word after `Bearer` continues a sentence. Before a colon, it is the name of what follows.
fn is_bearer_prose(word: &[u8]) -> bool {
    let word = word.strip_suffix(b".").unwrap_or(word);
    matches!(word, b"token:" | b"Token:")
        || BEARER_PROSE.iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
}

fn names_credential(name: &[u8]) -> bool {
    Field::of(name).is_sensitive()
}

impl Edit<'_> {
    /// The secret that follows the word in this range, if the word announces one. `has_sign` is whether
    /// the text has an `@`.
    pub(super) fn credential(
        &mut self,
        word: Range<usize>,
        is_request: bool,
        has_sign: bool,
    ) -> Option<Range<usize>> {
        let (bytes, Range { start, end }) = (self.bytes, word);
        let name = &bytes[start..end];
        if name.starts_with(b"-")
            && let Some(secret) = self.private_key(start..end).or_else(|| self.short_option(start..end))
        {
            return Some(secret);
        }
        // A name may be in brackets or in quotes, which may be escaped.
        let separator = self.skip(end, |byte| ends_value(byte) || byte == b']');
        let is_spaced = bytes.get(self.skip(end, |_| false)) == Some(&b' ');
        let field = || {
            let is_api_key = name.eq_ignore_ascii_case(b"key") && ends_with(&bytes[..start], "api ");
            if is_api_key || is_request && name == b"data" { Field::Secret } else { Field::of(name) }
        };
        let is_flag = || name.starts_with(b"-") && names_credential(name);
        let value = match *bytes.get(separator)? {
            _ if is_spaced && name.eq_ignore_ascii_case(b"bearer") => {
                return Some(self.value(name, end)).filter(|value| !is_bearer_prose(&bytes[value.clone()]));
            }
            _ if is_spaced && name == b"Basic" => {
                let value =
                    separator..self.find(separator..bytes.len(), |byte| ends_value(byte) || byte == b',');
                return shape::is_base64(&bytes[value.clone()]).then_some(value);
            }
            // The verdict of a test.
            b':' if name == b"PASS" => return None,
            b'=' | b':' if field().is_sensitive() && !self.is_in_arn(start) => {
                self.with_spaces(start, self.value(name, separator + 1))
            }
            b':' if has_sign => return self.password_of_dsn(separator + 1),
            b':' | b'=' => return None,
            _ if self.is_start_tag(start) && names_credential(name) => self.element_text(end)?,
            // The next element of a list of quoted arguments.
            b',' if !is_spaced && separator > end && is_flag() => self.value(name, separator + 1),
            b',' if !is_spaced && separator > end => self
                .value(name, self.second_of_pair(start, separator + 1).filter(|_| names_credential(name))?),
            b'-' => return None,
            _ if is_spaced && is_flag() => self.value(name, end),
            _ => return None,
        };
        if field() == Field::Query && is_quote(bytes[value.start - 1]) {
            self.parameters(
                value.start + usize::from(bytes[value.clone()].starts_with(b"?"))..value.end,
                b'&',
                REDACTED,
            );
            return Some(value.end..value.end);
        }
        // A long value is never harmless, and would be searched again for each name in it.
        (value.len() > LOOKAHEAD_BYTES || field().hides(name, &bytes[value.clone()]))
            .then(|| self.with_announced(value))
    }

    /// In a connection string, a value extends to the next semicolon: `Server=db;Password=a b;`.
    fn with_spaces(&self, name_start: usize, value: Range<usize>) -> Range<usize> {
        if !self.bytes[..name_start].ends_with(b";") || !self.bytes[value.end..].starts_with(b" ") {
            return value;
        }
        let limit = self.bytes.len().min(value.end + LOOKAHEAD_BYTES);
        let end = self.find(value.end..limit, |byte| is_quote(byte) || matches!(byte, b';' | b'\n'));
        if self.bytes.get(end) == Some(&b';') { value.start..end } else { value }
    }

    /// What follows `-----BEGIN RSA PRIVATE KEY-----`, given its first word.
    fn private_key(&self, Range { start, end }: Range<usize>) -> Option<Range<usize>> {
        const LABEL_END: &[u8] = b"PRIVATE KEY-----";
        let head = self.bytes[start..end].ends_with(b"--BEGIN").then(|| &self.bytes[end..])?;
        let from = end
            + memchr::memmem::find(&head[..head.len().min(2 * LABEL_END.len())], LABEL_END)?
            + LABEL_END.len();
        let is_end = |at: &usize| is_quote(self.bytes[*at]) || self.bytes[*at..].starts_with(b"-----END");
        Some(from..(from..self.bytes.len()).find(is_end).unwrap_or(self.bytes.len()))
    }

    /// The password in `mysql -pS` or `curl -u joe:S`.
    fn short_option(&self, Range { start, end }: Range<usize>) -> Option<Range<usize>> {
        let (letter, before) =
            (self.bytes[start..end].get(1)?, &self.bytes[start.saturating_sub(LOOKAHEAD_BYTES)..start]);
        let is_used = |(program, option): &(&str, u8)| {
            option == letter && memchr::memmem::find(before, program.as_bytes()).is_some()
        };
        // The value may be the next element of a list.
        let from = start + 2 + if self.bytes[start + 2..].starts_with(b"\",") { 2 } else { 0 };
        let has_value = !self.bytes[self.skip(from, ends_value)..].starts_with(b"-");
        (has_value && PASSWORD_OPTIONS.iter().any(is_used)).then(|| self.value(b"", from))
    }

    /// Whether the name is a part of an AWS resource name, as in `arn:aws:secretsmanager:...:secret:shop`.
    fn is_in_arn(&self, start: usize) -> bool {
        let before = &self.bytes[start.saturating_sub(LOOKAHEAD_BYTES)..start];
        let chain = before.rsplit(|byte| !shape::is_word(*byte) && *byte != b':').next();
        chain.is_some_and(|chain| chain.starts_with(b"arn:"))
    }

    /// Where the value starts in `('name', 'x')`, `[["name", "x"]]` or `{"name": "name", "value": "x"}`.
    /// A list of names has none.
    fn second_of_pair(&self, name_start: usize, from: usize) -> Option<usize> {
        let is_first = match &self.bytes[..name_start] {
            [.., b'(', _] | [.., b'(', b'b', _] => true,
            [before @ .., b'[', _] => matches!(before.trim_ascii_end(), [.., b'['] | [.., b']', b',']),
            _ => false,
        };
        if is_first {
            return Some(from);
        }
        let key = self.skip(from, ends_value);
        self.bytes.get(key..key + "value".len()).filter(|word| word.eq_ignore_ascii_case(b"value"))?;
        let colon = self.skip(key + "value".len(), ends_value);
        (self.bytes.get(colon) == Some(&b':')).then_some(colon + 1)
    }

    /// The end of a URL, or the start of a credential among its properties, as in JDBC's `;password=x`.
    /// A path without a query also ends where a list continues.
    pub(super) fn end_of_url(&self, mut at: usize, is_path: bool) -> usize {
        let limit = self.find(at..self.bytes.len(), |byte| ends_value(byte) || b"?,<|\x1b;".contains(&byte));
        if is_path && !matches!(self.bytes.get(limit), Some(b'?' | b';')) {
            return limit;
        }
        // A quote in a password does not end the URL.
        if !is_path && let Some(colon) = memchr::memchr(b':', &self.bytes[at + 1..limit]) {
            let password = at + colon + 2;
            let blank = self.find(password..self.bytes.len().min(password + LOOKAHEAD_BYTES), |byte| {
                byte.is_ascii_whitespace() || matches!(byte, b'/' | b',' | b'@')
            });
            at = if self.bytes.get(blank) == Some(&b'@') { blank } else { at };
        }
        loop {
            at = self.find(at..self.bytes.len(), |byte| ends_value(byte) || byte == b';');
            if self.bytes.get(at) != Some(&b';') {
                return at;
            }
            let end = self.find(at + 1..self.bytes.len(), |byte| !byte.is_ascii_alphabetic());
            if self.bytes.get(end) == Some(&b'=') && names_credential(&self.bytes[at + 1..end]) {
                return at;
            }
            at = end;
        }
    }

    /// The end of a header's line, or of the string that it is in. A quote after `=` opens a value instead.
    fn end_of_header(&self, from: usize) -> usize {
        let (bytes, mut at) = (self.bytes, from);
        loop {
            at = self.find(at..bytes.len(), |byte| byte == b'\n' || is_quote(byte));
            // Base64 may end with `=` too.
            let opens =
                matches!(bytes[at..], [b'"', next, ..] if !ends_value(next) && !b",)]}".contains(&next));
            if !(opens && matches!(bytes[..at], [.., b'='] | [.., b'=', b'\\'])) {
                return at - usize::from(at < bytes.len() && bytes[from..at].ends_with(b"\\"));
            }
            at = self.closing_quote(at).end;
        }
    }

    /// Extends a value that itself announces a secret, as in `token: Bearer x` or `--no-password token: x`.
    fn with_announced(&self, value: Range<usize>) -> Range<usize> {
        let word = &self.bytes[value.clone()];
        let is_scheme = ["bearer", "basic"].iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()));
        let is_name = matches!(word, [name @ .., b':' | b'='] if names_credential(name));
        let continues = is_name || is_scheme && self.bytes.get(value.end) == Some(&b' ');
        if continues { value.start..self.value(word, value.end).end } else { value }
    }

    /// The text of the XML element whose name ends at `from`.
    fn element_text(&self, from: usize) -> Option<Range<usize>> {
        let bytes = self.bytes;
        let start = 1 + self.find(from..bytes.len().min(from + 2 * LOOKAHEAD_BYTES), |byte| byte == b'>');
        if bytes.get(start - 1) != Some(&b'>') || bytes[start - 2] == b'/' {
            return None;
        }
        Some(start..(start..bytes.len()).find(|at| bytes[*at..].starts_with(b"</")).unwrap_or(bytes.len()))
    }

    /// The position after the color codes and the bytes that `is_skipped` accepts.
    pub(super) fn skip(&self, mut at: usize, is_skipped: impl Fn(u8) -> bool) -> usize {
        loop {
            let rest = &self.bytes[at..];
            match rest.first() {
                Some(b'\x1b' | b'\\') => {}
                Some(byte) if is_skipped(*byte) => {
                    at += 1;
                    continue;
                }
                _ => return at,
            }
            // JSON escapes the control character.
            let code = [&b"\x1b["[..], br"\u001b["].iter().find_map(|start| {
                let end = self
                    .find(at + rest.starts_with(start).then_some(start.len())?..self.bytes.len(), |byte| {
                        !byte.is_ascii_digit() && byte != b';'
                    });
                (self.bytes.get(end) == Some(&b'm')).then_some(end + 1)
            });
            match code {
                Some(end) => at = end,
                None if rest.first().is_some_and(|byte| is_skipped(*byte)) => at += 1,
                None => return at,
            }
        }
    }

    /// Whether the name at `start` opens an XML element, possibly after a namespace.
    fn is_start_tag(&self, start: usize) -> bool {
        let mut before = self.bytes[..start].iter().rev().take(LOOKAHEAD_BYTES);
        before.find(|byte| !byte.is_ascii_alphanumeric() && **byte != b':') == Some(&b'<')
    }

    /// The password in `user:password@host`, which has no scheme to mark it as a URL.
    fn password_of_dsn(&self, start: usize) -> Option<Range<usize>> {
        let ahead = &self.bytes[start..self.bytes.len().min(start + LOOKAHEAD_BYTES)];
        let end = self.find(start..start + ahead.len(), ends_value);
        let sign = start + shape::host_sign(&self.bytes[start..end])?;
        // A URL is masked as such, and a digest may be just beyond the search.
        let is_password = !self.bytes[start..sign].windows(3).any(|it| it == b"://")
            && !self.bytes[sign..].starts_with(b"@sha256");
        is_password.then_some(start..sign)
    }

    fn value(&self, name: &[u8], from: usize) -> Range<usize> {
        let (bytes, start) = (self.bytes, self.skip(from, |byte| b" \t\\>".contains(&byte)));
        // Formatted JSON may have the value on the next line.
        let next_line = self.skip(start, |byte| byte.is_ascii_whitespace());
        let start = if bytes.get(next_line).is_some_and(|byte| is_quote(*byte)) { next_line } else { start };
        // The name of a type may come first: `b'x'`, `Some("x")`.
        let opening = self.find(start..bytes.len(), |byte| !byte.is_ascii_alphabetic());
        let end = match (&bytes[start..opening], bytes.get(opening)) {
            (b"" | b"b" | b"u", Some(&quote)) if is_quote(quote) => {
                return opening + 1..self.closing_quote(opening).start;
            }
            // It has been masked already.
            (b"", Some(b'?')) if bytes.get(opening + 1) == Some(&b' ') => opening + 1,
            (b"", Some(b'[' | b'{')) => self.end_of_word(self.closing_bracket(opening)),
            // These headers have several words: `Authorization: Basic ...`.
            _ if ends_with(name, "authorization") || ends_with(name, "cookie") => {
                let from =
                    if bytes.get(opening) == Some(&b'(') { self.closing_bracket(opening) } else { start };
                self.end_of_header(from)
            }
            (_, Some(b'(' | b'[' | b'{')) => self.end_of_word(self.closing_bracket(opening)),
            _ => self.end_of_word(start),
        };
        start..end
    }

    /// The end of an unquoted value, without the punctuation of a list or of JSON.
    fn end_of_word(&self, from: usize) -> usize {
        let is_end = |byte: u8| byte.is_ascii_whitespace() || is_quote(byte) || byte == 0x1b;
        let end = self.find(from..self.bytes.len(), is_end);
        // The quote may be escaped.
        let end = end - usize::from(end < self.bytes.len() && self.bytes[from..end].ends_with(b"\\"));
        end - self.bytes[from..end].iter().rev().take_while(|byte| b",;})]".contains(byte)).count()
    }

    /// The quote that matches the one at `opening`, with its backslash if they are escaped.
    fn closing_quote(&self, opening: usize) -> Range<usize> {
        let bytes = self.bytes;
        let is_escaped = |at: usize| bytes[at - 1] == b'\\';
        let is_end = |at: &usize| bytes[*at] == bytes[opening] && is_escaped(*at) == is_escaped(opening);
        let found = (opening + 1..bytes.len()).find(is_end);
        found.map_or(bytes.len()..bytes.len(), |at| at - usize::from(is_escaped(at))..at + 1)
    }

    /// The position after the bracket that matches the one at `at`.
    fn closing_bracket(&self, mut at: usize) -> usize {
        let mut depth = 0_usize;
        while let Some(&byte) = self.bytes.get(at) {
            at = if is_quote(byte) { self.closing_quote(at).end } else { at + 1 };
            depth = depth + usize::from(b"([{".contains(&byte)) - usize::from(b")]}".contains(&byte));
            if depth == 0 {
                break;
            }
        }
        at
    }
}
