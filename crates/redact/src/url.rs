//! Masks the user information of a URL, the secrets in its path, and the values of its parameters.

use std::ops::Range;

use crate::edit::{Edit, Mode};
use crate::names::{Field, Hint, is_placeholder};
use crate::shape::{self, CREDENTIAL_MIN, Ids, TOKEN_MIN, is_secret, is_secret_among_ids};
use crate::{MARK, REDACTED, numbers};

/// How much of a URL before a segment is searched for the sign of a webhook.
const CONTEXT_BYTES: usize = 64;

/// Judges the segments of a path or of a hierarchical name, in order.
#[derive(Default)]
pub(crate) struct Segments {
    /// Of the previous segment.
    hint: Hint,
    /// Whether an ID is what grants access here.
    is_capability: bool,
}

/// Positions of `@` in a URL.
#[derive(Clone, Copy)]
struct Signs {
    last: Option<usize>,
    /// The last one that may end any password, unlike one in a parameter's value or before an npm scope.
    before_host: Option<usize>,
}

/// Decodes percent encoding: `%2C` is a comma.
pub fn percent_decoded(bytes: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    loop {
        rest = match rest {
            [b'%', high, low, rest @ ..] if digit(high).is_some() && digit(low).is_some() => {
                out.extend(digit(high).zip(digit(low)).map(|(high, low)| (high * 16 + low) as u8));
                rest
            }
            [byte, rest @ ..] => {
                out.push(*byte);
                rest
            }
            [] => return out,
        };
    }
}

impl Segments {
    /// Where the secret in the next segment starts. It extends to the segment's end.
    pub(crate) fn secret_start(&mut self, segment: &[u8], mode: Mode) -> Option<usize> {
        if segment.is_empty() {
            return None;
        }
        let hint = self.hint;
        let start = match mode {
            Mode::Traffic if hint.hides(segment) || is_secret(segment, Ids::Mask) => Some(0),
            Mode::Traffic => secret_suffix(segment, mode, true),
            _ if shape::is_pod_name(segment) => None,
            _ if hint.hides(segment) || self.is_secret_among_ids(segment, mode) => Some(0),
            _ => secret_suffix(segment, mode, hint >= Hint::Person),
        };
        // A user's ID may come before the secret: `/reset/42/x7k2p9`.
        let is_skipped =
            hint == Hint::Strong && (start.is_some() || segment.len() <= 3 || is_placeholder(segment));
        self.hint = if start == Some(0) { Hint::None } else { Hint::of(segment) };
        self.hint = self.hint.max(if is_skipped { Hint::Weak } else { Hint::None });
        self.is_capability |= self.hint == Hint::Strong;
        start
    }

    fn is_secret_among_ids(&self, segment: &[u8], mode: Mode) -> bool {
        let (length, classes) = shape::word(segment);
        (length < segment.len() || shape::may_be_secret(length, classes) || length >= TOKEN_MIN)
            && (is_secret_among_ids(segment, mode, TOKEN_MIN)
                || self.is_capability && shape::is_hexadecimal_id(segment))
    }
}

/// Where a phone number starts in a word, or a secret that the word itself announces: `otp-483920`.
pub(crate) fn secret_suffix(word: &[u8], mode: Mode, is_bare_phone: bool) -> Option<usize> {
    // Most words are a single part, and too short for a phone number.
    if word.len() < numbers::PHONE_BYTES_MIN && word.iter().all(u8::is_ascii_alphanumeric) {
        return None;
    }
    let phone = numbers::phone_start(word, is_bare_phone);
    let (mut at, mut previous) = (0, &word[..0]);
    for part in word[..phone.unwrap_or(word.len())].split(|byte| matches!(byte, b'_' | b'-' | b'.')) {
        // Generated names have random parts, too: `auth-7d9f8b6c5d-0`.
        let needed = match mode {
            Mode::Traffic => Some(Hint::Weak),
            Mode::Text | Mode::Label => (at + part.len() == word.len()).then_some(Hint::Strong),
        };
        if at > 0 && needed.is_some_and(|needed| Hint::of(previous) >= needed) && Hint::Weak.hides(part) {
            return Some(at);
        }
        (at, previous) = (at + part.len() + 1, part);
    }
    phone
}

impl Edit<'_> {
    pub(crate) fn url(&mut self, Range { start, end }: Range<usize>) {
        let (bytes, mut at, mut segments) = (self.bytes, start, Segments::default());
        let path_end_from =
            |at: usize| memchr::memchr2(b'?', b'#', &bytes[at..end]).map_or(end, |it| at + it);
        let (mut path_end, signs) = (path_end_from(start), Signs::of(bytes, start..end));
        let mut base64 = shape::divided_base64(bytes, start..path_end, TOKEN_MIN);
        while at < path_end {
            let mut segment_end = self.find(at..path_end, |byte| byte == b'/');
            let is_authority = bytes[start..at].ends_with(b"//");
            let is_scheme =
                bytes[at..segment_end].ends_with(b":") && bytes[segment_end..end].starts_with(b"//");
            if base64.as_ref().is_some_and(|found| found.end <= at) {
                base64 = shape::divided_base64(bytes, at..path_end, TOKEN_MIN);
            }
            if is_scheme && !bytes[at..segment_end].contains(&b'=') {
                segment_end += 1;
            } else if let Some(after) = self.password(at..segment_end, is_authority, signs, end) {
                // The password may have had what seemed to end the path.
                path_end = if after > path_end { path_end_from(after) } else { path_end };
                segment_end = self.find(after..path_end, |byte| byte == b'/');
            } else if base64.as_ref().is_some_and(|found| found.contains(&at)) {
                self.replace(at..segment_end, MARK);
            } else if !(is_authority && bytes[start..at].ends_with(b"://")) {
                let before = &bytes[start.max(at.saturating_sub(CONTEXT_BYTES))..at];
                segments.is_capability |= self.mode != Mode::Traffic
                    && segment_end - at >= TOKEN_MIN
                    && before.windows(4).any(|it| it.eq_ignore_ascii_case(b"hook"));
                self.segment(at..segment_end, &mut segments);
            }
            at = segment_end + 1;
        }
        let fragment = self.find(path_end..end, |byte| byte == b'#');
        self.parameters(path_end + 1..fragment, b'&', REDACTED);
        if self.mode == Mode::Label {
            self.parameters(fragment + 1..end, b'&', REDACTED);
        } else {
            self.replace(fragment + 1..end, REDACTED);
        }
    }

    pub(crate) fn parameters(
        &mut self,
        Range { start: mut at, end }: Range<usize>,
        separator: u8,
        mark: &str,
    ) {
        while at < end {
            let pair_end = self.find(at..end, |byte| byte == separator);
            let equals = self.find(at..pair_end, |byte| byte == b'=');
            let (name, range) = (&self.bytes[at..equals], (equals + 1).min(pair_end)..pair_end);
            let value = &self.bytes[range.clone()];
            // What looks like an empty value may be the padding of base64.
            let is_name = shape::is_name(name) && !(matches!(value, b"" | b"=") && shape::is_base64(name));
            if self.is_allowed_parameter(name) || is_name && self.is_harmless_in_label(name, value) {
                if !shape::is_plain_value(value) {
                    self.replace(range, mark);
                }
            } else if equals < pair_end && is_name {
                // Base64 that is too short to be told from a name has no value either: `/Q==`.
                if value != b"=" {
                    self.replace(range, mark);
                }
            } else {
                self.replace(at..pair_end, mark);
            }
            at = pair_end + 1;
        }
    }

    /// The parameters of a probe's target are what tells its series apart.
    fn is_harmless_in_label(&self, name: &[u8], value: &[u8]) -> bool {
        self.mode == Mode::Label
            && !Field::of(name).is_sensitive()
            && Hint::of(name) < Hint::Weak
            && !is_secret_among_ids(value, self.mode, CREDENTIAL_MIN)
    }

    fn segment(&mut self, Range { start, end }: Range<usize>, segments: &mut Segments) {
        // Parameters can be part of the path: `/cart;jsessionid=1`, `/token=1`.
        let name_end = self.find(start..end, |byte| byte == b';' || byte == b'=');
        let secret = segments.secret_start(&self.bytes[start..name_end], self.mode);
        if !self.bytes[name_end..end].starts_with(b"=") {
            self.replace(secret.map_or(name_end, |at| start + at)..name_end, MARK);
            self.parameters(name_end + 1..end, b';', MARK);
        } else if secret.is_some() {
            self.replace(start..end, MARK);
        } else {
            self.parameters(start..end, b';', MARK);
        }
    }

    /// Masks the user information that starts in this segment, and returns its end. A password can have any
    /// delimiter, so it may extend to a later `@` in the URL, which ends at `url_end`.
    fn password(
        &mut self,
        Range { start, end }: Range<usize>,
        is_authority: bool,
        Signs { last, before_host: sign }: Signs,
        url_end: usize,
    ) -> Option<usize> {
        if sign.is_none() && !is_authority {
            return None;
        }
        let segment = &self.bytes[start..end];
        let own = if is_authority { memchr::memrchr(b'@', segment) } else { shape::host_sign(segment) };
        let colon = memchr::memchr(b':', &segment[..own.unwrap_or(segment.len())]);
        let port = colon.filter(|_| !is_placeholder(segment)).map(|colon| &segment[colon + 1..]);
        let is_port = port.is_some_and(|port| port.iter().all(u8::is_ascii_digit));
        let end_of_host = |sign: usize| self.find(sign..url_end, |byte| matches!(byte, b'/' | b'?' | b'#'));
        let masked = match (port, own, sign.filter(|sign| *sign >= end)) {
            (Some(_), None, Some(later)) if is_authority && !is_port => start..later,
            // Either a password, or a port and later an email address.
            (Some(port), None, Some(later)) if is_authority => end - port.len()..end_of_host(later),
            (Some(_), _, Some(later)) => start..end_of_host(later),
            (None, Some(own), _) if segment[..own] == *shape::GIT_USER => return None,
            (_, Some(own), _) if is_authority => start..start + own,
            (Some(_), Some(_), None) => start..end,
            // What is not a port is the start of a password.
            (Some(port @ [first, ..]), None, None)
                if is_authority && !first.is_ascii_digit() && !is_placeholder(port) =>
            {
                start..last.map_or(end, |last| last.max(end))
            }
            _ => return None,
        };
        self.replace(masked.clone(), MARK);
        Some(masked.end)
    }
}

impl Signs {
    fn of(bytes: &[u8], Range { start, end }: Range<usize>) -> Self {
        let url = &bytes[start..end];
        let last = memchr::memrchr(b'@', url).map(|at| start + at);
        let before_host = last.and_then(|_| {
            let query = memchr::memchr(b'?', url).unwrap_or(url.len());
            let mut at = memchr::memchr(b'=', &url[query..]).map_or(url.len(), |equals| query + equals);
            loop {
                at = shape::host_sign(&url[..at])?;
                if !url[..at].ends_with(b"/") {
                    return Some(start + at);
                }
            }
        });
        Self { last, before_host }
    }
}
