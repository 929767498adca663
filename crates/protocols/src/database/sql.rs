//! Redacts and summarizes SQL statements: replaces literals and extracts the operation and table.
//!
//! This is a single pass over the bytes without a grammar, because statements can be hostile, truncated and
//! in many dialects.

use std::borrow::Cow;

pub(crate) use metaflow_redact::sql::Dialect;
use metaflow_redact::sql::{Token, VERBS, redact, token};

use crate::parser::text::{ELLIPSIS, normalized, percent_decoded};
use crate::parser::trace::Trace;
use crate::{Config, Text, Texts};

/// Maximum number of bytes kept per statement. Even generated statements are rarely longer.
pub(crate) const STATEMENT_MAX: usize = 4 * 1024;
/// Number of words to search for a statement's table.
const WORDS_MAX: usize = 1_024;

/// Response attributes for the rows that a statement returned and affected.
pub(crate) const RETURNED_ROWS: &str = "db.response.returned_rows";
pub(crate) const AFFECTED_ROWS: &str = "db.response.affected_rows";

/// Whether the bytes start with a SQL statement keyword.
pub(crate) fn begins_with_verb(bytes: &[u8]) -> bool {
    let skipped = bytes.iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == b'(').count();
    let bytes = &bytes[skipped..];
    bytes.starts_with(b"/*")
        || VERBS.iter().any(|verb| {
            bytes.get(..verb.len()).is_some_and(|start| start.eq_ignore_ascii_case(verb))
                && bytes.get(verb.len()).is_none_or(|byte| !byte.is_ascii_alphanumeric())
        })
}

/// Sets the strings that describe a request with this statement, which ends with [`ELLIPSIS`] if it was
/// truncated.
pub(crate) fn describe(config: &Config, statement: &str, dialect: Dialect, texts: &mut Texts) {
    texts.set(Text::Endpoint, &endpoint(statement, dialect));
    trace(statement, dialect, texts);
    if config.redact {
        // Truncation usually hits a literal, and redacting that must not remove the truncation mark.
        let mut redacted = redact(statement.trim_end_matches(ELLIPSIS), dialect);
        redacted.extend(statement.ends_with(ELLIPSIS).then_some(ELLIPSIS));
        texts.set(Text::RequestResource, &redacted);
    } else {
        texts.set(Text::RequestResource, statement);
    }
}

/// Returns the operation and first table, such as `SELECT orders`, or just the operation if there is no
/// table.
pub(crate) fn endpoint(statement: &str, dialect: Dialect) -> String {
    let bytes = statement.as_bytes();
    let mut words = Words { bytes, at: 0, left: WORDS_MAX, dialect };
    let Some(verb) = words.next() else { return String::new() };
    let verb = verb.to_ascii_uppercase();
    let table = match verb.as_str() {
        "SELECT" | "DELETE" | "WITH" => words.after(&["FROM"]),
        "INSERT" | "REPLACE" | "MERGE" => words.after(&["INTO"]),
        "UPDATE" => words.skipping(&["LOW_PRIORITY", "IGNORE", "ONLY"]),
        "CREATE" | "ALTER" | "DROP" | "RENAME" | "LOCK" | "ANALYZE" | "OPTIMIZE" | "REPAIR" => {
            words.after(&["TABLE", "TABLES", "VIEW"])
        }
        "LOAD" => words.after(&["TABLE"]),
        "TRUNCATE" => words.skipping(&FILLERS),
        "EXEC" | "EXECUTE" if dialect == Dialect::TransactSql => words.skipping(&[]),
        "CALL" | "DESC" | "DESCRIBE" | "COPY" => words.skipping(&[]),
        _ => None,
    };
    match table {
        Some(table) => format!("{verb} {}", normalized(&table)),
        None if begins_with_verb(verb.as_bytes()) => verb,
        None => String::new(),
    }
}

/// Extracts the database from `USE x`.
pub(crate) fn used_database(statement: &str) -> Option<String> {
    let dialect = Dialect::MySql;
    let mut words = Words { bytes: statement.as_bytes(), at: 0, left: WORDS_MAX, dialect };
    words.next().filter(|verb| verb.eq_ignore_ascii_case("USE"))?;
    words.skipping(&[]).map(Cow::into_owned)
}

/// Extracts the trace context from a statement's comments, in SQLCommenter format:
/// `/*traceparent='00-...-01',tracestate='a%3Db'*/`.
pub(crate) fn trace(statement: &str, dialect: Dialect, texts: &mut Texts) {
    let bytes = statement.as_bytes();
    let mut trace = Trace::default();
    // Most statements have no comment and need no parsing.
    if !memchr::memchr_iter(b'/', bytes).any(|slash| bytes.get(slash + 1) == Some(&b'*')) {
        return;
    }
    let mut at = 0;
    while at < bytes.len() {
        let (_, end) = token(bytes, at, dialect);
        let comment = bytes[at..end].strip_prefix(b"/*").and_then(|comment| comment.strip_suffix(b"*/"));
        for pair in comment.into_iter().flat_map(|comment| comment.split(|byte| *byte == b',')) {
            if let Some(equals) = memchr::memchr(b'=', pair) {
                let value = pair[equals + 1..].trim_ascii();
                let value =
                    value.strip_prefix(b"'").and_then(|value| value.strip_suffix(b"'")).unwrap_or(value);
                trace.header(texts, pair[..equals].trim_ascii(), &percent_decoded(value));
            }
        }
        at = end;
    }
}

/// Words that may appear between a keyword and its identifier.
const FILLERS: [&str; 6] = ["IF", "NOT", "EXISTS", "ONLY", "LATERAL", "TABLE"];

/// Iterates over a statement's words and identifiers. An opening parenthesis ends the search for an
/// identifier; everything else is skipped.
struct Words<'a> {
    bytes: &'a [u8],
    at: usize,
    left: usize,
    dialect: Dialect,
}

impl<'a> Words<'a> {
    fn next(&mut self) -> Option<Cow<'a, str>> {
        self.step(true)
    }

    /// Returns the next word or identifier, or `None` at the end. Unless `through_brackets` is set, also
    /// returns `None` at an opening parenthesis.
    fn step(&mut self, through_brackets: bool) -> Option<Cow<'a, str>> {
        while self.left > 0 && self.at < self.bytes.len() {
            let start = self.at;
            let (token, end) = token(self.bytes, start, self.dialect);
            self.at = end;
            match token {
                Token::Word | Token::Quoted => {
                    self.left -= 1;
                    return Some(self.name(start));
                }
                Token::Other if self.bytes[start] == b'(' && !through_brackets => return None,
                _ => {}
            }
        }
        None
    }

    /// Reads a qualified identifier: `` `a`.`b` `` becomes `a.b`.
    fn name(&mut self, start: usize) -> Cow<'a, str> {
        let mut name = unquoted(&self.bytes[start..self.at]);
        while self.bytes.get(self.at) == Some(&b'.') {
            let next = self.at + 1;
            if next >= self.bytes.len() {
                break;
            }
            let (Token::Word | Token::Quoted, end) = token(self.bytes, next, self.dialect) else { break };
            self.at = end;
            let name = name.to_mut();
            name.push('.');
            name.push_str(&unquoted(&self.bytes[next..end]));
        }
        name
    }

    /// Returns the identifier after the first of these keywords. If a parenthesis follows the keyword, tries
    /// the next occurrence.
    fn after(&mut self, keywords: &[&str]) -> Option<Cow<'a, str>> {
        while let Some(word) = self.next() {
            if keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword))
                && let Some(name) = self.skipping(&FILLERS)
            {
                return Some(name);
            }
        }
        None
    }

    fn skipping(&mut self, fillers: &[&str]) -> Option<Cow<'a, str>> {
        loop {
            let word = self.step(false)?;
            if !fillers.iter().any(|filler| word.eq_ignore_ascii_case(filler)) {
                return Some(word);
            }
        }
    }
}

fn unquoted(bytes: &[u8]) -> Cow<'_, str> {
    let quoted = matches!(bytes.first(), Some(b'`' | b'"' | b'['));
    let bytes = if quoted { &bytes[1..] } else { bytes };
    let closed = quoted && matches!(bytes.last(), Some(b'`' | b'"' | b']'));
    String::from_utf8_lossy(&bytes[..bytes.len() - usize::from(closed)])
}

#[cfg(test)]
mod tests;
