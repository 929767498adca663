//! Removes secrets and personal data from observed strings, before anything is stored or sent.
//!
//! Where a string has structure, only what is known to be harmless is kept: allowlisted query parameters,
//! and the prose at the start of a database error. Elsewhere, `shape` recognizes secrets by their form,
//! which is a heuristic. SQL literals are removed by `database::sql`. Authorization headers, cookies and
//! bodies are never kept at all.

mod logs;
mod shape;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, ops::Range};

use metaflow_agent_config::is_credential_name;

use super::{Config, Text, Texts};
use crate::parser::{
    Message, Outcome,
    text::{ELLIPSIS, MARK, NAME_MAX, TEXT_MAX, mark_truncated, shorten, text, truncated_text},
};
pub use logs::{log_attribute, log_text};
pub use shape::{Ids, is_secret};

/// Replaces a removed value. In paths it is [`MARK`], because `?` would start the query.
pub(crate) const REDACTED: &str = "?";

/// Phrases that follow the values in common database errors and describe the failure.
const ERROR_PHRASES: [&str; 10] = [
    " already exists",
    " cannot be null",
    " does not exist",
    " doesn't exist",
    " is ambiguous",
    " is out of range",
    " violates check constraint",
    " violates foreign key constraint",
    " violates not-null constraint",
    " (using password: NO)",
];

/// Applies the rules that are the same for all protocols to a parsed message.
pub(crate) fn message(config: &Config, message: &mut Message) {
    if !config.redact {
        return;
    }
    let (texts, outcome, result) = match message {
        Message::Request(request) => (Some(&mut request.texts), None, None),
        Message::Response(response) => {
            let result = (!config.redact_patterns.is_empty()).then(|| response.result.to_mut());
            (Some(&mut response.texts), Some(&mut response.outcome), result)
        }
        Message::ResponseMore(more) => (None, more.failure.as_mut(), Some(&mut more.result)),
        Message::Failed { outcome, .. } => (None, Some(outcome), None),
        Message::RequestMore { .. } | Message::Withdrawn | Message::Lost | Message::LostResponses => return,
        // Only plugins see it, and their output is redacted.
        Message::Content(_) => return,
    };
    if let Some(texts) = texts {
        fields(config, texts);
    }
    for value in outcome.map(|Outcome { exception, .. }| exception).into_iter().chain(result) {
        error_text(config, value);
    }
}

/// Masks matches of the operator's patterns in an error message or result.
pub(crate) fn error_text(config: &Config, value: &mut String) {
    if let Some(masked) = patterns(config, value.as_bytes()) {
        *value = text(&masked, TEXT_MAX);
    }
}

/// Redacts credentials, path tokens and parameter values in a request target or URL. The result is validated
/// as UTF-8 only if it was truncated.
pub(crate) fn url<'a>(config: &Config, bytes: &'a [u8], max: usize) -> Cow<'a, [u8]> {
    let mut url = Cow::Borrowed(&bytes[..bytes.len().min(max)]);
    if config.redact && !url.is_empty() {
        let mut edit = Edit::new(config, &bytes[..url.len()]);
        edit.url(0..url.len());
        url = edit.finish().map_or(url, Cow::Owned);
        // The endpoint is derived from the result, and may no longer match the patterns.
        url = patterns(config, &url).map_or(url, Cow::Owned);
    }
    if bytes.len() > max || url.len() > max { truncated_text(&url, max).into_bytes().into() } else { url }
}

/// Redacts an unstructured string, such as a header, key or status message, and returns valid UTF-8.
pub(crate) fn free_text(config: &Config, bytes: &[u8], ids: Ids, max: usize) -> String {
    let head = &bytes[..bytes.len().min(max)];
    match config.redact.then(|| masked(config, head, ids)).flatten() {
        Some(masked) if bytes.len() > max => truncated_text(&masked, max),
        Some(masked) => text(&masked, max),
        None => text(bytes, max),
    }
}

/// Redacts a hierarchical name, such as a topic. Where possible, only the parts that look secret are masked.
pub(crate) fn name(config: &Config, bytes: &[u8]) -> String {
    let mut edit = Edit::new(config, &bytes[..bytes.len().min(TEXT_MAX)]);
    // Addresses, URLs and quotations extend over several parts.
    if config.redact && !edit.bytes.iter().any(|byte| b"%@= \"'`".contains(byte)) {
        let mut at = 0;
        for part in edit.bytes.split(|byte| matches!(byte, b'.' | b'/')) {
            if is_secret(part, Ids::Mask) {
                edit.replace(at..at + part.len(), MARK);
            }
            at += part.len() + 1;
        }
    }
    free_text(config, edit.finish().as_deref().unwrap_or(bytes), Ids::Mask, NAME_MAX)
}

/// Truncates a database error at the first part that is not prose.
///
/// Servers echo values with any quoting or none, and do not escape quotes in them, so the end of a value
/// cannot be determined.
pub(crate) fn database_error(config: &Config, bytes: &[u8], max: usize) -> String {
    let message = text(bytes, max);
    if !config.redact {
        return message;
    }
    let is_prose = |(at, character): &(usize, char)| {
        character.is_alphabetic() || " ,-./;_".contains(*character) || is_contraction(message.as_bytes(), *at)
    };
    let end = message.char_indices().find(|next| !is_prose(next)).map_or(message.len(), |(at, _)| at);
    let (mut prose, rest) = message.split_at(end);
    if !rest.is_empty() && !rest.starts_with([':', '(']) {
        // The value may have started earlier in this word.
        prose = prose.trim_end_matches(|character: char| character.is_ascii_graphic());
    }
    let mut out = free_text(config, prose.as_bytes(), Ids::Mask, max);
    if !rest.is_empty() {
        out.push_str(if rest.starts_with(':') { ": ?" } else { REDACTED });
        out.extend(ERROR_PHRASES.into_iter().find(|phrase| rest.contains(phrase)));
    }
    shorten(&mut out, max);
    if rest.ends_with(ELLIPSIS) {
        mark_truncated(&mut out, max);
    }
    out
}

/// The value of a pod's environment variable, if it is allowlisted.
pub fn variable(allowlist: &[String], name: &str, value: &str) -> String {
    if value.is_empty() || allowlist.iter().any(|allowed| allowed == name) {
        free_text(&Config::default(), value.as_bytes(), Ids::Keep, usize::MAX)
    } else {
        REDACTED.to_owned()
    }
}

fn fields(config: &Config, texts: &mut Texts) {
    if let Some(masked) = masked(config, texts.user_agent().as_bytes(), Ids::Mask) {
        texts.set_bytes(Text::UserAgent, &masked, TEXT_MAX);
    }
    if shape::has_password(texts.request_domain().as_bytes()) {
        let host = texts.request_domain().rsplit('@').next().unwrap_or_default().to_owned();
        texts.set(Text::RequestDomain, &host);
    }
    let client = texts.http_proxy_client();
    if !client.is_empty() && !shape::is_addresses(client.as_bytes()) {
        texts.set(Text::ProxyClient, REDACTED);
    }
    for field in [Text::RequestIdOfRequest, Text::RequestIdOfResponse] {
        let id = texts.get(field).as_bytes();
        if !id.is_empty() && (masked(config, id, Ids::Keep).is_some() || patterns(config, id).is_some()) {
            // Request IDs link spans, so a mask would link unrelated ones. A hash keeps them apart.
            let digest = ring::digest::digest(&ring::digest::SHA256, id);
            let hex: String = digest.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
            texts.set(field, &format!("redacted-{hex}"));
        }
    }
    if config.redact_patterns.is_empty() {
        return;
    }
    use Text::{Endpoint, ProxyClient, Referer, RequestDomain, RequestResource, UserAgent};
    for field in [RequestDomain, RequestResource, Endpoint, UserAgent, Referer, ProxyClient] {
        if let Some(masked) = patterns(config, texts.get(field).as_bytes()) {
            texts.set(field, &String::from_utf8_lossy(&masked));
        }
    }
}

/// Masks matches of the operator's patterns. Returns `None` if there are no matches.
pub(crate) fn patterns(config: &Config, bytes: &[u8]) -> Option<Vec<u8>> {
    if !config.redact || config.redact_patterns.is_empty() {
        return None;
    }
    let mut edit = Edit::new(config, bytes);
    for range in config.redact_patterns.find(bytes) {
        edit.replace(range, MARK);
    }
    edit.finish()
}

fn masked(config: &Config, bytes: &[u8], ids: Ids) -> Option<Vec<u8>> {
    let mut edit = Edit::new(config, bytes);
    edit.free_text(ids);
    edit.finish()
}

/// Whether the byte at this position is the apostrophe in a word such as `doesn't`.
fn is_contraction(bytes: &[u8], at: usize) -> bool {
    at > 1 && bytes[at - 2].is_ascii_alphabetic() && bytes[at - 1..].starts_with(b"n't ")
}

/// Replaces parts of a string from left to right, and allocates only if there are any.
struct Edit<'a> {
    config: &'a Config,
    bytes: &'a [u8],
    out: Vec<u8>,
    /// End of the last replaced part.
    done: usize,
    /// Judges a segment of a path, given what precedes it in the URL.
    is_secret_segment: fn(&[u8], &[u8]) -> bool,
}

impl<'a> Edit<'a> {
    fn new(config: &'a Config, bytes: &'a [u8]) -> Self {
        Self {
            config,
            bytes,
            out: Vec::new(),
            done: 0,
            is_secret_segment: |_, segment| is_secret(segment, Ids::Mask),
        }
    }

    fn replace(&mut self, range: Range<usize>, mark: &str) {
        if range.is_empty() {
            return;
        }
        if range.start >= self.done {
            self.out.reserve(self.bytes.len() - self.done);
            self.out.extend_from_slice(&self.bytes[self.done..range.start]);
            self.out.extend_from_slice(mark.as_bytes());
        }
        self.done = self.done.max(range.end);
    }

    fn finish(mut self) -> Option<Vec<u8>> {
        (self.done > 0).then(|| {
            self.out.extend_from_slice(&self.bytes[self.done..]);
            self.out
        })
    }

    /// Position of the first byte in the range that `is_end` accepts, or the end of the range.
    fn find(&self, range: Range<usize>, is_end: impl Fn(u8) -> bool) -> usize {
        self.bytes[range.clone()]
            .iter()
            .position(|byte| is_end(*byte))
            .map_or(range.end, |at| range.start + at)
    }

    fn url(&mut self, Range { start, end }: Range<usize>) {
        let bytes = self.bytes;
        let path_end = memchr::memchr2(b'?', b'#', &bytes[start..end]).map_or(end, |at| start + at);
        let mut at = start;
        let slash = self.find(start..path_end, |byte| byte == b'/');
        if bytes[slash..path_end].starts_with(b"//") && bytes[start..slash].ends_with(b":") {
            let host = self.user_info(slash + 2..path_end);
            at = self.find(host..path_end, |byte| byte == b'/');
        }
        while at < path_end {
            if bytes[start..at].ends_with(b"//") {
                at = self.user_info(at..path_end);
            }
            let segment_end = self.find(at..path_end, |byte| byte == b'/');
            // Parameters can be part of the path: `/cart;jsessionid=1`, `/token=1`.
            let name_end = self.find(at..segment_end, |byte| byte == b';' || byte == b'=');
            if shape::has_password(&bytes[at..segment_end]) {
                self.replace(at..segment_end, MARK);
            } else if bytes[name_end..segment_end].starts_with(b"=") {
                self.parameters(at..segment_end, b';', MARK);
            } else {
                if (self.is_secret_segment)(&bytes[start..at], &bytes[at..name_end]) {
                    self.replace(at..name_end, MARK);
                }
                self.parameters(name_end + 1..segment_end, b';', MARK);
            }
            at = segment_end + 1;
        }
        let fragment = self.find(path_end..end, |byte| byte == b'#');
        self.parameters(path_end + 1..fragment, b'&', REDACTED);
        self.replace(fragment + 1..end, REDACTED);
    }

    /// Masks the user information at the start of the range, and returns its end.
    fn user_info(&mut self, range: Range<usize>) -> usize {
        let end = range.start + shape::user_info_length(&self.bytes[range.clone()]).unwrap_or(0);
        self.replace(range.start..end, MARK);
        end
    }

    fn parameters(&mut self, Range { start: mut at, end }: Range<usize>, separator: u8, mark: &str) {
        while at < end {
            let pair_end = self.find(at..end, |byte| byte == separator);
            let equals = self.find(at..pair_end, |byte| byte == b'=');
            let (name, value) = (&self.bytes[at..equals], (equals + 1).min(pair_end)..pair_end);
            if self.config.is_allowed_parameter(name) {
                if !shape::is_plain_value(&self.bytes[value.clone()]) {
                    self.replace(value, mark);
                }
            } else if equals < pair_end && shape::is_name(name) {
                self.replace(value, mark);
            } else {
                self.replace(at..pair_end, mark);
            }
            at = pair_end + 1;
        }
    }

    fn free_text(&mut self, ids: Ids) {
        let (bytes, mut at) = (self.bytes, 0);
        let is_blank = |byte: u8| byte.is_ascii_whitespace();
        while at < bytes.len() {
            let end = self.find(at..bytes.len(), |byte| !shape::is_word(byte));
            let (word, rest) = (&bytes[at..end], &bytes[end..]);
            let next = rest.first().copied().unwrap_or_default();
            let is_path = next == b'/' && word.is_empty() && (at == 0 || is_blank(bytes[at - 1]));
            if is_path || rest.starts_with(b"://") {
                let url_end = self.find(end..bytes.len(), is_blank);
                self.url(at..url_end);
                at = url_end;
                continue;
            }
            if let Some(length) = shape::card_length(&bytes[at..]).filter(|length| *length > word.len()) {
                self.replace(at..at + length, REDACTED);
            } else if is_secret(word, ids) {
                self.replace(at..end, REDACTED);
            }
            if matches!(next, b'"' | b'\'' | b'`') && !is_contraction(bytes, end) {
                return self.replace(end..bytes.len(), REDACTED);
            }
            let has_secret_value = match next {
                b'=' => !self.config.is_allowed_parameter(word),
                b':' => is_credential_name(word),
                b' ' => shape::is_auth_scheme(&bytes[..at], word),
                _ => false,
            };
            if has_secret_value && end >= self.done {
                let start = self.find(end + 1..bytes.len(), |byte| next == b'=' || !is_blank(byte));
                self.replace(start..self.find(start..bytes.len(), is_blank), REDACTED);
            } else if next == b':' {
                let host = self.find(end + 1..bytes.len(), |byte| is_blank(byte) || b":@".contains(&byte));
                if bytes.get(host) == Some(&b'@') {
                    self.replace(end + 1..host, REDACTED);
                }
            }
            at = end + 1;
        }
    }
}
