//! Finds the values of credential fields in the notations that programs log: `name=value`, JSON, XML,
//! command lines, and the debug output of their languages.

use std::ops::Range;

use metaflow_agent_config::is_credential_name;

use super::{Edit, ends_value, is_quote};

/// Too short or too common to count anywhere in a name: `DB_PASS` is a credential, and `bypass` is not.
const LAST_WORDS: [&str; 4] = ["pass", "pw", "cvv", "cvc"];
/// What makes a name that ends in `key` a credential's.
const KEY_KINDS: [&str; 8] =
    ["access", "account", "auth", "encryption", "license", "master", "private", "signing"];
/// Bounds each search ahead, which keeps the time for a line linear.
const LOOKAHEAD_BYTES: usize = 128;
/// The digits of a 64-bit number, which is too short to be a session's secret.
const NUMBER_DIGITS_MAX: usize = 20;

/// Whether a field's value must be masked.
pub(super) fn is_credential(name: &[u8], value: &[u8]) -> bool {
    let is_counted = ["session", "sessionid", "session_id", "tokens", "_count", ".count"]
        .iter()
        .any(|it| ends_with(name, it));
    names_credential(name) && !(is_counted && is_number(value))
}

fn names_credential(name: &[u8]) -> bool {
    let is_last_word = |word: &&str| {
        without_suffix(name, word).is_some_and(|start| {
            let is_camel_case =
                |last: &u8| last.is_ascii_lowercase() && name[start.len()].is_ascii_uppercase();
            start.last().is_none_or(|last| !last.is_ascii_alphabetic() || is_camel_case(last))
        })
    };
    let is_key = without_suffix(name, "key").is_some_and(|start| {
        let kind = match start {
            [kind @ .., b'_' | b'-' | b'.'] | kind => kind,
        };
        KEY_KINDS.iter().any(|it| ends_with(kind, it))
    });
    is_credential_name(name) || is_key || LAST_WORDS.iter().any(is_last_word)
}

fn is_number(value: &[u8]) -> bool {
    let is_digits = match value.strip_prefix(b"0x") {
        Some(digits) => digits.iter().all(u8::is_ascii_hexdigit),
        None => value.iter().all(|byte| byte.is_ascii_digit() || *byte == b'_'),
    };
    is_digits && value.len() <= NUMBER_DIGITS_MAX
}

fn without_suffix<'a>(word: &'a [u8], suffix: &str) -> Option<&'a [u8]> {
    let (start, end) = word.split_at(word.len().checked_sub(suffix.len())?);
    end.eq_ignore_ascii_case(suffix.as_bytes()).then_some(start)
}

fn ends_with(word: &[u8], suffix: &str) -> bool {
    without_suffix(word, suffix).is_some()
}

impl Edit<'_> {
    /// The secret that follows the word in this range, if the word announces one.
    pub(super) fn credential(&self, Range { start, end }: Range<usize>) -> Option<Range<usize>> {
        let (bytes, name) = (self.bytes, &self.bytes[start..end]);
        // A name may be in brackets or in quotes, which may be escaped.
        let separator = self.skip(end, |byte| ends_value(byte) || byte == b']');
        let is_spaced = bytes.get(self.skip(end, |_| false)) == Some(&b' ');
        let is_flag = || name.starts_with(b"-") && names_credential(name);
        let value = match *bytes.get(separator)? {
            _ if is_spaced && name.eq_ignore_ascii_case(b"bearer") => return Some(self.value(name, end)),
            // The verdict of a test.
            b':' if name == b"PASS" => return None,
            b'=' | b':' if names_credential(name) => self.value(name, separator + 1),
            b':' => return self.password_of_dsn(separator + 1),
            _ if self.is_start_tag(start) && names_credential(name) => self.element_text(end)?,
            // The next element of a list of quoted arguments.
            b',' if !is_spaced && separator > end && is_flag() => self.value(name, separator + 1),
            b',' if !is_spaced && separator > end && names_credential(name) => {
                self.value(name, self.second_of_pair(start, separator + 1)?)
            }
            b'-' => return None,
            _ if is_spaced && is_flag() => self.value(name, end),
            _ => return None,
        };
        is_credential(name, &bytes[value.clone()]).then(|| self.with_announced(value))
    }

    /// Where the value starts in `('name', 'x')` or `{"name": "name", "value": "x"}`.
    /// A list of names has none.
    fn second_of_pair(&self, name_start: usize, from: usize) -> Option<usize> {
        if matches!(self.bytes[..name_start], [.., b'(', _] | [.., b'(', b'b', _]) {
            return Some(from);
        }
        let key = self.skip(from, ends_value);
        self.bytes.get(key..key + "value".len()).filter(|word| word.eq_ignore_ascii_case(b"value"))?;
        let colon = self.skip(key + "value".len(), ends_value);
        (self.bytes.get(colon) == Some(&b':')).then_some(colon + 1)
    }

    /// The end of a URL, or the start of a credential among its properties, as in JDBC's `;password=x`.
    pub(super) fn end_of_url(&self, mut at: usize) -> usize {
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
    fn end_of_header(&self, mut at: usize) -> usize {
        let bytes = self.bytes;
        loop {
            at = self.find(at..bytes.len(), |byte| byte == b'\n' || is_quote(byte));
            // Base64 may end with `=` too.
            let opens =
                matches!(bytes[at..], [b'"', next, ..] if !ends_value(next) && !b",)]}".contains(&next));
            if !(opens && matches!(bytes[..at], [.., b'='] | [.., b'=', b'\\'])) {
                return at;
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

    /// The password in `user:password@tcp(host)/database`, which has no scheme to mark it as a URL.
    fn password_of_dsn(&self, start: usize) -> Option<Range<usize>> {
        let end = self.find(start..self.bytes.len().min(start + LOOKAHEAD_BYTES), ends_value);
        let is_end = |at: &usize| {
            [&b"@tcp("[..], b"@unix(", b"@(", b"@/"].iter().any(|it| self.bytes[*at..].starts_with(it))
        };
        Some(start..(start..end).filter(|at| self.bytes[*at] == b'@').find(is_end)?)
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
