//! Finds the strings in a Transact-SQL procedure call that look like identifiers: `EXEC login joe, [secret]`.

use super::{Token, VERBS};

/// Other than [`VERBS`]. Statements need no separator, so each of these ends a call.
const KEYWORDS: [&[u8]; 20] = [
    b"AS",
    b"BACKUP",
    b"BREAK",
    b"BULK",
    b"CONTINUE",
    b"DBCC",
    b"DENY",
    b"ELSE",
    b"GOTO",
    b"IF",
    b"ON",
    b"OPEN",
    b"PRINT",
    b"RAISERROR",
    b"RESTORE",
    b"RETURN",
    b"SAVE",
    b"TO",
    b"WAITFOR",
    b"WHILE",
];

/// A position in `EXEC [@status =] schema.name [@parameter =] value [OUTPUT], ...`.
#[derive(Clone, Copy)]
pub(super) enum CallState {
    /// The first statement of a batch may omit `EXEC`.
    BatchStart,
    Outside,
    BeforeName,
    AfterName,
    BeforeArgument,
    AfterArgument,
}

impl CallState {
    /// Moves past a token, and returns whether it is such a string.
    pub(super) fn advance(&mut self, token: Token, text: &[u8]) -> bool {
        use CallState::{AfterArgument, AfterName, BatchStart, BeforeArgument, BeforeName, Outside};
        let is_any = |words: &[&[u8]]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
        *self = match (*self, token) {
            (_, Token::Blank | Token::Comment) => *self,
            _ if is_any(&[b"EXEC", b"EXECUTE"]) => BeforeName,
            (BatchStart | BeforeName | AfterName, Token::Word) if is_any(&VERBS) || is_any(&KEYWORDS) => {
                Outside
            }
            (BatchStart | BeforeName, Token::Word | Token::Quoted | Token::Text) => AfterName,
            (BeforeName | AfterName, _) if is_any(&[b".", b"="]) => BeforeName,
            // Signs, currency and the prefix of Unicode strings.
            (AfterName | BeforeArgument, _) if is_any(&[b"-", b"+", b"$", b"N"]) => BeforeArgument,
            (AfterName | BeforeArgument, Token::Text | Token::Number) => AfterArgument,
            (AfterName | BeforeArgument, Token::Word | Token::Quoted) => {
                *self = AfterArgument;
                return !text.starts_with(b"@") && !is_any(&[b"NULL", b"DEFAULT"]);
            }
            (BeforeArgument | AfterArgument, _) if is_any(&[b",", b"="]) => BeforeArgument,
            (AfterArgument, _) if is_any(&[b"OUT", b"OUTPUT"]) => AfterArgument,
            _ => Outside,
        };
        false
    }
}
