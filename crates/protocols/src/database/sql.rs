//! Redacts and summarizes SQL statements: replaces literals and extracts the operation and table.
//!
//! This is a single pass over the bytes without a grammar, because statements can be hostile, truncated and
//! in many dialects.

mod procedure_call;

use std::{borrow::Cow, ops::Range};

use self::procedure_call::CallState;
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

/// Dialects that differ in quoting and comments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Double quotes delimit strings and backticks delimit identifiers. `#` starts a comment.
    MySql,
    /// Double quotes delimit identifiers. Strings may also be dollar-quoted (`$tag$`). Only `E''` has
    /// backslash escapes. Comments can be nested.
    PostgreSql,
    /// Like PostgreSQL without escapes or nested comments. `//` starts a comment, and UUIDs are literals.
    Cql,
    /// Like PostgreSQL without escapes or dollar quotes. Brackets delimit identifiers, and `$1` is money.
    TransactSql,
}

/// The keywords that start statements, used to distinguish SQL from other bytes.
const VERBS: [&[u8]; 50] = [
    b"SELECT",
    b"INSERT",
    b"UPDATE",
    b"DELETE",
    b"REPLACE",
    b"SET",
    b"SHOW",
    b"BEGIN",
    b"START",
    b"COMMIT",
    b"ROLLBACK",
    b"USE",
    b"CREATE",
    b"ALTER",
    b"DROP",
    b"TRUNCATE",
    b"DESC",
    b"EXPLAIN",
    b"WITH",
    b"CALL",
    b"LOCK",
    b"UNLOCK",
    b"KILL",
    b"GRANT",
    b"REVOKE",
    b"LOAD",
    b"ANALYZE",
    b"FLUSH",
    b"PREPARE",
    b"EXECUTE",
    b"SAVEPOINT",
    b"XA",
    b"COPY",
    b"VACUUM",
    b"LISTEN",
    b"NOTIFY",
    b"DISCARD",
    b"RESET",
    b"DECLARE",
    b"FETCH",
    b"CLOSE",
    b"DO",
    b"VALUES",
    b"TABLE",
    b"END",
    b"ABORT",
    b"MERGE",
    b"RELEASE",
    b"DEALLOCATE",
    b"REFRESH",
];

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

/// Replaces every literal with `?` and strips comments.
pub(crate) fn redact(statement: &str, dialect: Dialect) -> String {
    let bytes = statement.as_bytes();
    let mut out = String::with_capacity(statement.len());
    // Unchanged text is copied in one run, from `kept` up to the next replaced token.
    let (mut kept, mut at) = (0, 0);
    // The last word or literal before the current token.
    let mut previous = (Token::Blank, &bytes[..0]);
    // Length of the output after the first string that has a backslash before a quote.
    let mut certain = None;
    let mut call = CallState::BatchStart;
    while at < bytes.len() {
        let (mut token, mut end) = token(bytes, at, dialect);
        if let Some(certain) = certain
            && is_inside_out(bytes, at..end, dialect, token, previous.0)
        {
            out.truncate(certain);
            return out;
        }
        match token {
            Token::Text if has_unclear_end(bytes, at..end, dialect, previous.0) => end = bytes.len(),
            // A password in the wrong quotes is a syntax error, but still a password.
            Token::Quoted if previous.1.eq_ignore_ascii_case(b"PASSWORD") => token = Token::Text,
            _ => {}
        }
        if dialect == Dialect::TransactSql && call.advance(token, &bytes[at..end]) {
            token = Token::Text;
        }
        if !matches!(token, Token::Blank | Token::Comment) && bytes[at] != b'=' {
            previous = (token, &bytes[at..end]);
        }
        match token {
            Token::Text | Token::Number => {
                out.push_str(&statement[kept..at]);
                out.push('?');
                kept = end;
                if certain.is_none() && bytes[at..end].windows(2).any(|pair| pair == [b'\\', bytes[at]]) {
                    certain = Some(out.len());
                }
            }
            Token::Comment => {
                out.push_str(&statement[kept..at]);
                if !out.is_empty() && !out.ends_with(' ') {
                    out.push(' ');
                }
                end += bytes[end..].iter().take_while(|byte| byte.is_ascii_whitespace()).count();
                kept = end;
            }
            Token::Word | Token::Quoted | Token::Blank | Token::Other => {}
        }
        at = end;
    }
    out.push_str(&statement[kept..]);
    out
}

/// Whether this token suggests that the end of an earlier string was guessed wrong, so that the contents of
/// strings have been taken for code since.
fn is_inside_out(bytes: &[u8], range: Range<usize>, dialect: Dialect, token: Token, previous: Token) -> bool {
    match (token, bytes[range.start]) {
        (Token::Other, b'\\') => true,
        (Token::Text, b'\'' | b'"') => {
            text_end(bytes, range.start, dialect).is_none()
                || has_unclear_end(bytes, range, dialect, previous)
        }
        _ => false,
    }
}

/// Whether the server may disagree with [`text_end`] about where this string ends. That depends on settings
/// such as `NO_BACKSLASH_ESCAPES` and `standard_conforming_strings`, and a wrong guess would expose later
/// string literals as SQL.
fn has_unclear_end(bytes: &[u8], string: Range<usize>, dialect: Dialect, previous: Token) -> bool {
    let quote = bytes[string.start];
    let mut at = string.start;
    while let Some(found) = bytes.get(at..string.end).and_then(|rest| memchr::memchr(b'\\', rest)) {
        at += found + 2;
        if bytes.get(at - 1) != Some(&quote) || quote == b'$' {
            continue;
        }
        let after = bytes.get(at).copied().unwrap_or_default();
        let is_unclear = match dialect {
            // `O\'Brien` is an escape under any sensible reading.
            Dialect::MySql => !after.is_ascii_alphanumeric(),
            // A string that continues an `E''` string inherits its escapes.
            Dialect::PostgreSql => at == string.end && (previous == Token::Text || !b",);".contains(&after)),
            Dialect::Cql | Dialect::TransactSql => false,
        };
        if is_unclear && &bytes[string.clone()] != br"'\'" {
            return true;
        }
    }
    false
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Word,
    /// A quoted identifier.
    Quoted,
    Text,
    Number,
    Comment,
    Blank,
    Other,
}

impl Token {
    /// Classifies the token that starts at a position.
    fn of(bytes: &[u8], at: usize, dialect: Dialect) -> Token {
        let next = bytes.get(at + 1);
        let standard = dialect != Dialect::MySql;
        match bytes[at] {
            b'[' if dialect == Dialect::TransactSql => Token::Quoted,
            b'$' if dialect == Dialect::TransactSql => Token::Other,
            b'/' if dialect == Dialect::Cql && next == Some(&b'/') => Token::Comment,
            _ if dialect == Dialect::Cql && is_uuid(&bytes[at..]) => Token::Number,
            b'"' if dialect == Dialect::TransactSql && !is_certainly_name(bytes, at) => Token::Text,
            b'"' if standard => Token::Quoted,
            b'\'' | b'"' => Token::Text,
            b'$' if standard && dollar_tag(bytes, at).is_some() => Token::Text,
            b'`' if !standard => Token::Quoted,
            b'#' if !standard => Token::Comment,
            b'-' if next == Some(&b'-')
                && (standard
                    || bytes.get(at + 2).is_none_or(|byte| *byte == b' ' || byte.is_ascii_control())) =>
            {
                Token::Comment
            }
            b'/' if next == Some(&b'*') => Token::Comment,
            b'0'..=b'9' => Token::Number,
            b'.' if next.is_some_and(u8::is_ascii_digit) && (at == 0 || !is_word(bytes[at - 1], dialect)) => {
                Token::Number
            }
            byte if is_word(byte, dialect) => Token::Word,
            byte if byte.is_ascii_whitespace() => Token::Blank,
            _ => Token::Other,
        }
    }
}

/// Whether the double quote at this position opens an identifier in Transact-SQL. Elsewhere it may open a
/// string: in a procedure's arguments, or with `QUOTED_IDENTIFIER` off.
fn is_certainly_name(bytes: &[u8], at: usize) -> bool {
    const KEYWORDS: [&[u8]; 7] = [b"FROM", b"JOIN", b"INTO", b"UPDATE", b"TABLE", b"EXEC", b"EXECUTE"];
    let mut words = bytes[..at].trim_ascii_end().rsplit(|byte| !is_word(*byte, Dialect::TransactSql));
    bytes[..at].ends_with(b".")
        || text_end(bytes, at, Dialect::TransactSql).is_some_and(|end| bytes.get(end) == Some(&b'.'))
        || words.next().is_some_and(|word| KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword)))
}

/// Length of a UUID with its hyphens.
const UUID: usize = 36;

fn is_uuid(bytes: &[u8]) -> bool {
    let fits = |(at, byte): (usize, &u8)| match at {
        8 | 13 | 18 | 23 => *byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    // The statement may be truncated inside it.
    bytes.len() > 8 && bytes.iter().take(UUID).enumerate().all(fits)
}

/// `@` starts a variable in MySQL and Transact-SQL, and is an operator in PostgreSQL.
fn is_word(byte: u8, dialect: Dialect) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(byte, b'_' | b'$' | 0x80..)
        || (byte == b'@' && matches!(dialect, Dialect::MySql | Dialect::TransactSql))
        || (byte == b'#' && dialect == Dialect::TransactSql)
}

/// Returns the token that starts at `at`, and its end. A truncated token ends with the statement.
fn token(bytes: &[u8], at: usize, dialect: Dialect) -> (Token, usize) {
    let rest = bytes[at + 1..].iter();
    let find = |from: usize, byte: u8| {
        memchr::memchr(byte, &bytes[from..]).map_or(bytes.len(), |end| from + end + 1)
    };
    let token = Token::of(bytes, at, dialect);
    let end = match token {
        // A parameter, such as `$1`.
        Token::Word if bytes[at] == b'$' && dialect == Dialect::PostgreSql => {
            at + 1 + rest.take_while(|byte| byte.is_ascii_digit()).count()
        }
        Token::Word => at + 1 + rest.take_while(|byte| is_word(**byte, dialect)).count(),
        Token::Blank => at + 1 + rest.take_while(|byte| byte.is_ascii_whitespace()).count(),
        Token::Number if dialect == Dialect::Cql && is_uuid(&bytes[at..]) => bytes.len().min(at + UUID),
        Token::Number => number_end(bytes, at),
        Token::Quoted if bytes[at] == b'[' => {
            let mut end = find(at + 1, b']');
            while bytes.get(end) == Some(&b']') {
                end = find(end + 1, b']');
            }
            end
        }
        Token::Quoted => find(at + 1, bytes[at]),
        Token::Text if bytes[at] == b'$' => {
            let tag = dollar_tag(bytes, at).unwrap_or_default();
            let from = at + tag.len();
            memchr::memmem::find(&bytes[from..], tag).map_or(bytes.len(), |end| from + end + tag.len())
        }
        Token::Text => text_end(bytes, at, dialect).unwrap_or(bytes.len()),
        Token::Comment if bytes[at..].starts_with(b"/*") => match dialect {
            Dialect::PostgreSql | Dialect::TransactSql => nested_end(bytes, at),
            Dialect::MySql | Dialect::Cql => mysql_comment_end(bytes, at),
        },
        Token::Comment if matches!(dialect, Dialect::PostgreSql | Dialect::Cql) => {
            memchr::memchr2(b'\n', b'\r', &bytes[at..]).map_or(bytes.len(), |end| at + end + 1)
        }
        Token::Comment => find(at, b'\n'),
        Token::Other => at + 1,
    };
    (token, end)
}

/// Finds the end of a number: decimal or hexadecimal digits, a fraction and a signed exponent.
fn number_end(bytes: &[u8], at: usize) -> usize {
    let mut end = at;
    while let Some(byte) = bytes.get(end) {
        let sign =
            matches!(byte, b'+' | b'-') && matches!(bytes[end - 1], b'e' | b'E') && bytes[at + 1] != b'x';
        if !(byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_') || (sign && end > at)) {
            break;
        }
        end += 1;
    }
    end
}

/// Returns the `$$` or `$tag$` that opens a string. `$1` is a parameter.
fn dollar_tag(bytes: &[u8], at: usize) -> Option<&[u8]> {
    let rest = &bytes[at + 1..];
    let length =
        rest.iter().take_while(|byte| is_word(**byte, Dialect::PostgreSql) && **byte != b'$').count();
    let named = rest.first().is_none_or(|byte| !byte.is_ascii_digit());
    (named && rest.get(length) == Some(&b'$')).then(|| &bytes[at..at + length + 2])
}

/// Finds the end of a `/* */` comment. `/*!` and `/*M!` hold code that runs depending on the server's
/// version, so a string or comment in them can hide the end.
fn mysql_comment_end(bytes: &[u8], at: usize) -> usize {
    let rest = &bytes[at + 2..];
    let Some(length) = memchr::memmem::find(rest, b"*/") else { return bytes.len() };
    let is_code = rest.starts_with(b"!") || rest.starts_with(b"M!");
    if is_code && rest[..length].iter().any(|byte| b"'\"`#-/".contains(byte)) {
        return bytes.len();
    }
    at + length + 4
}

/// Finds the end of a comment that may contain nested comments.
fn nested_end(bytes: &[u8], at: usize) -> usize {
    let (mut end, mut depth) = (at + 2, 1);
    while depth > 0 {
        match (bytes.get(end), bytes.get(end + 1)) {
            (Some(b'/'), Some(b'*')) => (end, depth) = (end + 2, depth + 1),
            (Some(b'*'), Some(b'/')) => (end, depth) = (end + 2, depth - 1),
            (Some(_), _) => end += 1,
            (None, _) => return bytes.len(),
        }
    }
    end
}

/// Finds the end of a string, which may contain doubled quotes and, in some dialects, backslash escapes.
fn text_end(bytes: &[u8], at: usize, dialect: Dialect) -> Option<usize> {
    let quote = bytes[at];
    let prefixed =
        || at > 0 && matches!(bytes[at - 1], b'e' | b'E') && (at == 1 || !is_word(bytes[at - 2], dialect));
    let escapes = dialect == Dialect::MySql || (dialect == Dialect::PostgreSql && prefixed());
    let mut end = at + 1;
    while let Some(byte) = bytes.get(end) {
        match byte {
            b'\\' if escapes => end += 2,
            byte if *byte == quote && bytes.get(end + 1) == Some(&quote) => end += 2,
            byte if *byte == quote => return Some(end + 1),
            _ => end += 1,
        }
    }
    None
}

#[cfg(test)]
mod tests;
