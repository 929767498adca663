//! Removes secrets and personal data from observed strings, before anything is stored or sent.
//!
//! The rules are in `metaflow_redact`. This module applies them to the fields of a request, within their size
//! limits. Authorization headers, cookies and bodies are never kept at all.

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use metaflow_redact::traffic::{self, is_contraction};

use super::{Config, Text, Texts};
use crate::parser::{
    Message, Outcome,
    text::{ELLIPSIS, NAME_MAX, TEXT_MAX, mark_truncated, shorten, text, truncated_text},
};
pub(crate) use metaflow_redact::REDACTED;
pub use metaflow_redact::{Ids, is_secret};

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
        Message::RequestMore { .. }
        | Message::Withdrawn
        | Message::Lost
        | Message::LostResponses
        | Message::LostMidResponse => return,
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
        url = traffic::url(&config.query_allowlist, &url).map_or(url, Cow::Owned);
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
    let masked = config.redact.then(|| traffic::name_parts(&bytes[..bytes.len().min(TEXT_MAX)])).flatten();
    free_text(config, masked.as_deref().unwrap_or(bytes), Ids::Mask, NAME_MAX)
}

/// Truncates a database error at the first part that is not prose, and masks the unknown words before it.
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
    let mut out = traffic::unknown_words(prose).unwrap_or_else(|| prose.to_owned());
    if !rest.is_empty() {
        match out.trim_end().strip_suffix(REDACTED) {
            Some(start) => out.truncate(start.len() + REDACTED.len()),
            None => out.push_str(if rest.starts_with(':') { ": ?" } else { REDACTED }),
        }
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
    if traffic::has_password(texts.request_domain().as_bytes()) {
        let host = texts.request_domain().rsplit('@').next().unwrap_or_default().to_owned();
        texts.set(Text::RequestDomain, &host);
    }
    let client = texts.http_proxy_client();
    if !client.is_empty() && !is_addresses(client.as_bytes()) {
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
    config.redact.then(|| config.redact_patterns.mask(bytes)).flatten()
}

fn masked(config: &Config, bytes: &[u8], ids: Ids) -> Option<Vec<u8>> {
    traffic::free_text(&config.query_allowlist, bytes, ids)
}

/// Whether it looks like a list of IP addresses, with or without ports.
fn is_addresses(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| byte.is_ascii_hexdigit() || b".:[], ".contains(byte))
        && memchr::memchr2(b'.', b':', bytes).is_some()
}
