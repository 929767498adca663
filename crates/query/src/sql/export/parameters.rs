//! Replaces placeholders such as `{name:String}` with literals. A value can never add syntax to a statement.

use sqlparser::tokenizer::{Token, TokenWithSpan};

use crate::{
    error::{Error, clip},
    sql::{QUERY_BYTES_MAX, tokens},
};

/// `rest` must have no whitespace.
pub(super) fn bind(
    mut rest: &[TokenWithSpan],
    values: &[(String, String)],
) -> Result<Vec<TokenWithSpan>, Error> {
    let (mut bound, mut bytes) = (vec![], 0);
    while let Some(start) = rest.iter().position(|token| token.token == Token::LBrace) {
        bound.extend_from_slice(&rest[..start]);
        let (span, after) = (rest[start].span, &rest[start + 1..]);
        let end = after.iter().position(|token| token.token == Token::RBrace).unwrap_or(0);
        let [name, TokenWithSpan { token: Token::Colon, .. }, kind @ ..] = &after[..end] else {
            return Err(Error::at(span, "expected a parameter such as {name:String}"));
        };
        let name = name.token.to_string();
        let fail = |problem| Error::at(span, format!("the parameter {} {problem}", clip(&name)));
        let (_, value) = values.iter().find(|(own, _)| *own == name).ok_or_else(|| fail("has no value"))?;
        bytes += value.len();
        if bytes > QUERY_BYTES_MAX {
            return Err(fail("makes the query too long"));
        }
        let literal = literal(kind, value).ok_or_else(|| {
            fail("does not have its type")
                .hint("use a string, number, date, Bool, Identifier, Array or Tuple")
        })?;
        bound.extend(literal.into_iter().map(|token| TokenWithSpan::new(token, span)));
        rest = &after[end + 1..];
    }
    bound.extend_from_slice(rest);
    Ok(bound)
}

fn literal(kind: &[TokenWithSpan], value: &str) -> Option<Vec<Token>> {
    let mut words = kind.iter().map(|token| token.token.to_string());
    let name = words.find(|word| !["Nullable", "LowCardinality", "("].contains(&word.as_str()))?;
    let text = || Token::SingleQuotedString(tokens::unescaped(value, false));
    Some(match name.trim_end_matches(|letter: char| letter.is_ascii_digit()) {
        _ if value == r"\N" => vec![Token::make_keyword("NULL")],
        "Identifier" => vec![Token::make_word(value, Some('`'))],
        "Bool" => match value.to_ascii_lowercase().as_str() {
            "true" | "1" => vec![Token::make_keyword("TRUE")],
            "false" | "0" => vec![Token::make_keyword("FALSE")],
            _ => return None,
        },
        "Int" | "UInt" | "Float" | "Decimal" | "DateTime" if value.parse::<f64>().is_ok() => {
            constants(value)?
        }
        "DateTime" => {
            let zone = kind.iter().find(|it| matches!(it.token, Token::SingleQuotedString(_)));
            let zone = zone.into_iter().flat_map(|zone| [Token::Comma, zone.token.clone()]);
            let start = [Token::make_word("toDateTime", None), Token::LParen, text()];
            start.into_iter().chain(zone).chain([Token::RParen]).collect()
        }
        "String" | "FixedString" | "UUID" | "IPv" | "Date" => vec![text()],
        "Array" | "Tuple" if value.starts_with(['[', '(']) => constants(value)?,
        _ => return None,
    })
}

/// The tokens of a number, or of one pair of brackets with literals in it.
fn constants(value: &str) -> Option<Vec<Token>> {
    let (mut found, mut depth, mut is_complete) = (vec![], 0_usize, false);
    for TokenWithSpan { token, .. } in tokens::read(value).ok()? {
        match token {
            Token::Whitespace(_) => continue,
            _ if is_complete => return None,
            Token::LBracket | Token::LParen => depth += 1,
            Token::RBracket | Token::RParen => depth = depth.checked_sub(1)?,
            Token::Number(..) | Token::SingleQuotedString(_) | Token::Comma | Token::Minus => {}
            _ => return None,
        }
        is_complete = depth == 0 && token != Token::Minus;
        found.push(token);
    }
    is_complete.then_some(found)
}
