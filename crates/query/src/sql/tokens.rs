//! Tokenizes a query with ClickHouse's quoting and escaping rules.

use std::any::TypeId;

use sqlparser::{
    dialect::{ClickHouseDialect, Dialect},
    keywords::{Keyword, RESERVED_FOR_TABLE_ALIAS},
    parser::Parser,
    tokenizer::{Location, Token, TokenWithSpan, Tokenizer, Word},
};

use crate::error::Error;

/// Implements methods of [`Dialect`] that enable a feature.
macro_rules! enable {
    ($($feature:ident)+) => {$(
        fn $feature(&self) -> bool {
            true
        }
    )+};
}

/// The part of ClickHouse's syntax that is supported, with Unicode identifiers.
#[derive(Debug)]
pub(super) struct Language;

impl Dialect for Language {
    fn dialect(&self) -> TypeId {
        TypeId::of::<ClickHouseDialect>()
    }

    fn is_identifier_start(&self, letter: char) -> bool {
        letter.is_ascii_alphabetic() || letter == '_' || !letter.is_ascii()
    }

    fn is_identifier_part(&self, letter: char) -> bool {
        self.is_identifier_start(letter) || letter.is_ascii_digit()
    }

    fn is_table_alias(&self, word: &Keyword, _: &mut Parser<'_>) -> bool {
        !RESERVED_FOR_TABLE_ALIAS.contains(word)
            && !matches!(word, Keyword::ANY | Keyword::ALL | Keyword::FINAL | Keyword::INTO)
    }

    fn is_column_alias(&self, word: &Keyword, parser: &mut Parser<'_>) -> bool {
        self.is_table_alias(word, parser)
    }

    enable! {
        require_interval_qualifier supports_array_join_syntax supports_filter_during_aggregation
        supports_group_by_with_modifier supports_lambda_functions supports_limit_by supports_limit_comma
        supports_prewhere supports_select_format supports_select_wildcard_except supports_settings
        supports_string_literal_backslash_escape supports_with_fill
    }
}

/// Tokenizes a query. Strings and identifiers are unquoted and unescaped.
pub(super) fn read(text: &str) -> Result<Vec<TokenWithSpan>, Error> {
    let mut tokens = Tokenizer::new(&Language, text)
        // The tokenizer would drop the backslash of `'\d+'`, which ClickHouse keeps.
        .with_unescape(false)
        .tokenize_with_location()
        .map_err(|error| Error::at(error.location, error.message))?;
    for token in &mut tokens {
        match &mut token.token {
            Token::SingleQuotedString(text) => *text = unescaped(text, true),
            Token::Word(Word { value, quote_style: Some(quote), .. }) => {
                *value = value.replace(&format!("{quote}{quote}"), &quote.to_string());
            }
            _ => {}
        }
    }
    Ok(tokens)
}

/// Finds the unquoted name at an error's position, such as `k8s.label.my-app`, whose `-` was parsed as a
/// minus.
pub(super) fn unquoted_name_at(text: &str, error: &Error) -> Option<String> {
    let tokens = read(text).ok()?;
    let is_part = |token: &TokenWithSpan| {
        matches!(token.token, Token::Word(Word { quote_style: None, .. }) | Token::Period | Token::Minus)
    };
    let location = Location { line: error.position.line, column: error.position.column };
    let name = tokens.split(|token| !is_part(token)).find(|name| match name {
        [first, .., last] => (first.span.start..=last.span.end).contains(&location),
        _ => false,
    })?;
    let minus = name.iter().position(|token| token.token == Token::Minus)?;
    let is_name = name[..minus].iter().any(|token| token.token == Token::Period);
    is_name.then(|| name.iter().map(|token| token.token.to_string()).collect())
}

/// Unescapes a string or parameter. As in ClickHouse, the backslash of an unknown escape is kept, so
/// patterns need no doubling: `'100\%'`, `'\d+'`.
pub(super) fn unescaped(text: &str, is_quoted: bool) -> String {
    let mut out = String::with_capacity(text.len());
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => match letters.next() {
                Some('a') => out.push('\u{7}'),
                Some('b') => out.push('\u{8}'),
                Some('e') => out.push('\u{1b}'),
                Some('f') => out.push('\u{c}'),
                Some('n') => out.push('\n'),
                Some('r') => out.push('\r'),
                Some('t') => out.push('\t'),
                Some('v') => out.push('\u{b}'),
                Some('0') => out.push('\0'),
                Some(plain @ ('\\' | '\'' | '"' | '`' | '/' | '\t' | '\n')) => out.push(plain),
                Some(other) => out.extend(['\\', other]),
                None => out.push('\\'),
            },
            // A quote inside a string is doubled.
            '\'' if is_quoted => {
                let _ = letters.next();
                out.push('\'');
            }
            letter => out.push(letter),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_those_of_clickhouse() {
        for (text, expected) in [
            (r"'it''s'", "it's"),
            (r"'it\'s'", "it's"),
            (r"'a\\b'", r"a\b"),
            (r"'a\tb\n'", "a\tb\n"),
            (r"'100\%'", r"100\%"),
            (r"'^\d+\.x$'", r"^\d+\.x$"),
        ] {
            let tokens = read(text).unwrap();
            let [TokenWithSpan { token: Token::SingleQuotedString(found), .. }] = tokens.as_slice() else {
                panic!("{text}: {tokens:?}")
            };
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn double_quotes_and_backticks_quote_identifiers() {
        for text in [r#""a ""b""#, r#"`a "b`"#] {
            let tokens = read(text).unwrap();
            let [TokenWithSpan { token: Token::Word(word), .. }] = tokens.as_slice() else {
                panic!("{text}: {tokens:?}")
            };
            assert_eq!(word.value, r#"a "b"#, "{text}");
        }
    }
}
