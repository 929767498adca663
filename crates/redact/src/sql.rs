//! Splits SQL into tokens, and replaces its literals.
//!
//! This is a single pass over the bytes without a grammar, because statements can be hostile, truncated and
//! in many dialects.

mod procedure_call;

use std::ops::Range;

use self::procedure_call::CallState;
use crate::names::Field;

/// Dialects that differ in quoting and comments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Double quotes delimit strings and backticks delimit identifiers. `#` starts a comment.
    MySql,
    /// Double quotes delimit identifiers. Strings may also be dollar-quoted (`$tag$`). Only `E''` has
    /// backslash escapes. Comments can be nested.
    PostgreSql,
    /// Like PostgreSQL without escapes or nested comments. `//` starts a comment, and UUIDs are literals.
    Cql,
    /// Like PostgreSQL without escapes or dollar quotes. Brackets delimit identifiers, and `$1` is money.
    TransactSql,
    /// Any of these, or a query in JSON. What is a literal in one of them counts as one.
    Unknown,
}

/// The keywords that start statements, used to distinguish SQL from other bytes.
pub const VERBS: [&[u8]; 50] = [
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

/// Replaces every literal with `?` and strips comments.
pub fn redact(statement: &str, dialect: Dialect) -> String {
    let bytes = statement.as_bytes();
    let mut out = String::with_capacity(statement.len());
    // Unchanged text is copied in one run, from `kept` up to the next replaced token.
    let (mut kept, mut at) = (0, 0);
    // The last two tokens before the current one, other than blanks and comments.
    let mut previous = [&bytes[..0]; 2];
    let mut call = CallState::BatchStart;
    while at < bytes.len() {
        let (mut token, mut end) = token(bytes, at, dialect);
        match token {
            Token::Text if has_unclear_end(bytes, at..end, dialect, previous[1]) => end = bytes.len(),
            Token::Word | Token::Quoted if is_misquoted_secret(bytes, at..end, token, previous) => {
                token = Token::Text;
            }
            _ => {}
        }
        if dialect == Dialect::TransactSql && call.advance(token, &bytes[at..end]) {
            token = Token::Text;
        }
        if !matches!(token, Token::Blank | Token::Comment) {
            previous = [previous[1], &bytes[at..end]];
        }
        match token {
            Token::Text | Token::Number => {
                out.push_str(&statement[kept..at]);
                out.push('?');
                kept = end;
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

/// Whether an identifier is where a credential belongs. A password in the wrong quotes, or in none, is
/// usually a syntax error, but still a password.
fn is_misquoted_secret(bytes: &[u8], range: Range<usize>, token: Token, previous: [&[u8]; 2]) -> bool {
    let is = |word: &[u8], keyword: &str| word.eq_ignore_ascii_case(keyword.as_bytes());
    let is_secret = |name: &[u8]| Field::of(name.strip_suffix(b"\"").unwrap_or(name)) == Field::Secret;
    let is_announced = match previous {
        [name, b"="] => is_secret(name),
        [first, second] => {
            is(second, "BY") && is(first, "IDENTIFIED") || token == Token::Quoted && is(second, "PASSWORD")
        }
    };
    let text = &bytes[range.clone()];
    // Not a function, another table's column, a string's prefix, a parameter or a keyword.
    is_announced
        && !matches!(bytes.get(range.end), Some(b'(' | b'.' | b'\''))
        && !matches!(text[0], b'$' | b'@')
        && !["NULL", "DEFAULT", "TRUE", "FALSE", "CASE", "PASSWORD"].iter().any(|keyword| is(text, keyword))
}

/// Whether the server may disagree with [`text_end`] about where this string ends. With a backslash before a
/// quote, that depends on `NO_BACKSLASH_ESCAPES` or `standard_conforming_strings`, and a wrong guess would
/// expose later strings as SQL.
fn has_unclear_end(bytes: &[u8], string: Range<usize>, dialect: Dialect, previous: &[u8]) -> bool {
    let quote = bytes[string.start];
    let is_certain = match dialect {
        Dialect::MySql | Dialect::Unknown => false,
        Dialect::PostgreSql => {
            has_escape_prefix(bytes, string.start)
                || previous.eq_ignore_ascii_case(b"ESCAPE") && &bytes[string.clone()] == br"'\'"
        }
        Dialect::Cql | Dialect::TransactSql => true,
    };
    let mut at = string.start;
    while !is_certain
        && quote != b'$'
        && let Some(found) = bytes.get(at..string.end).and_then(|rest| memchr::memchr(b'\\', rest))
    {
        at += found + 2;
        if bytes.get(at - 1) == Some(&quote) {
            return true;
        }
    }
    false
}

/// Whether this quote opens one of PostgreSQL's `E''` strings.
fn has_escape_prefix(bytes: &[u8], at: usize) -> bool {
    at > 0
        && matches!(bytes[at - 1], b'e' | b'E')
        && (at == 1 || !is_word(bytes[at - 2], Dialect::PostgreSql))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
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
            b'"' if dialect == Dialect::Unknown && !is_certainly_name(bytes, at) && !is_key(bytes, at) => {
                Token::Text
            }
            b'"' if standard => Token::Quoted,
            b'\'' | b'"' => Token::Text,
            b'$' if standard && dollar_tag(bytes, at).is_some() => Token::Text,
            b'`' if matches!(dialect, Dialect::MySql | Dialect::Unknown) => Token::Quoted,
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

/// Whether the double quote at this position opens a key in JSON, or the left side of a comparison.
fn is_key(bytes: &[u8], at: usize) -> bool {
    let end = memchr::memchr2(b'"', b'\\', &bytes[at + 1..]).map_or(bytes.len(), |length| at + 1 + length);
    bytes[end..].strip_prefix(b"\"").is_some_and(|rest| matches!(rest.trim_ascii_start(), [b':' | b'=', ..]))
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
pub fn token(bytes: &[u8], at: usize, dialect: Dialect) -> (Token, usize) {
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
            Dialect::MySql | Dialect::Cql | Dialect::Unknown => mysql_comment_end(bytes, at),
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
    let escapes = match dialect {
        Dialect::MySql | Dialect::Unknown => true,
        Dialect::PostgreSql => has_escape_prefix(bytes, at),
        Dialect::Cql | Dialect::TransactSql => false,
    };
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
