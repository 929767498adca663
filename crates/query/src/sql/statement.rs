//! Parses a statement. Queries go to `sqlparser` as a whole; `SHOW` and `DESCRIBE` are read here, because
//! they have DeepFlow's syntax.

use sqlparser::{
    ast::{Expr, Query},
    keywords::Keyword,
    parser::{Parser, ParserError},
    tokenizer::{Location, Span, Token, TokenWithSpan, Word},
};

use super::{
    rewrite::{Rewritten, is_word, keyword, rewrite},
    syntax::too_deep,
    tokens::{self, Language},
};
use crate::{
    error::{Error, Position, clip},
    request::{ROWS_DEFAULT, ROWS_MAX},
    selection::Name,
    sql::QUERY_BYTES_MAX,
};

/// Maximum nesting of parentheses, calls and operators; a subquery in `FROM` counts twice. In debug builds
/// the parser needs up to 90 KiB of stack per level, and a thread has 2 MiB.
const DEPTH_MAX: usize = 20;
/// Maximum number of tokens other than commas and literals, so list entries do not count. Operators nest, and
/// the tree is dropped recursively.
const WORDS_MAX: usize = 1_500;
/// Maximum number of all tokens. Parsing takes about 400 bytes for each.
const TOKENS_MAX: usize = 256 << 10;
/// `OFFSET` makes ClickHouse compute rows only to discard them.
pub(super) const OFFSET_MAX: u64 = 10_000_000;

/// What to write instead, by the word at which parsing fails or the one before it.
const SUGGESTIONS: &[(&[&str], &str)] = &[
    (&["ANY"], "ANY JOIN is not supported; join a subquery with LIMIT 1 BY key"),
    (&["FINAL", "SAMPLE"], "FINAL and SAMPLE are not supported; remove the word"),
    (&["INTERPOLATE"], "INTERPOLATE is not supported; use the window function last_value"),
    (&["SETS"], "GROUPING SETS is not supported; combine the groupings with UNION ALL"),
];

#[derive(Debug)]
pub(super) enum Statement {
    Query { query: Box<Query>, explain: Option<Explain>, series_limits: Vec<(Location, u64)> },
    Show(Box<Show>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Explain {
    /// ClickHouse's plan for the generated statement.
    Plan,
    /// The generated statement.
    Syntax,
}

#[derive(Debug)]
pub(super) struct Show {
    pub(super) what: ShowTarget,
    pub(super) filter: Option<Expr>,
    pub(super) limit: u64,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) enum ShowTarget {
    Databases,
    Tables,
    /// `DESCRIBE`.
    Columns {
        table: Name,
    },
    Tags {
        table: Name,
    },
    TagValues {
        tag: Name,
        table: Name,
    },
    /// The values of all enums.
    EnumValues,
    Metrics {
        table: Option<Name>,
    },
    MetricFunctions,
    /// ClickHouse's functions.
    Functions,
    /// DeepFlow's Grafana plugin requests this first.
    Language,
}

/// Parses one statement.
pub(super) fn parse(text: &str) -> Result<Statement, Error> {
    parse_tokens(tokenize(text)?)
}

pub(super) fn parse_tokens(tokens: Vec<TokenWithSpan>) -> Result<Statement, Error> {
    let Rewritten { tokens, series_limits } = prepare(tokens)?;
    let mut reader = Reader::new(&tokens);
    let statement = if reader.word("show") {
        Statement::Show(Box::new(reader.show()?))
    } else if reader.word("describe") || reader.word("desc") {
        reader.word("table");
        let what = ShowTarget::Columns { table: reader.name("a table name")? };
        Statement::Show(Box::new(Show { what, filter: None, limit: ROWS_DEFAULT, offset: 0 }))
    } else {
        let explain = reader.explain();
        Statement::Query { query: reader.query()?, explain, series_limits }
    };
    while reader.parser.consume_token(&Token::SemiColon) {}
    reader.end("the end of the statement").map(|()| statement)
}

/// Parses one expression.
pub(super) fn parse_expr(text: &str) -> Result<Expr, Error> {
    let tokens = prepare(tokenize(text)?)?.tokens;
    let mut reader = Reader::new(&tokens);
    let expr = reader.expr()?;
    reader.end("the end of the condition").map(|()| expr)
}

pub(super) fn tokenize(text: &str) -> Result<Vec<TokenWithSpan>, Error> {
    if text.len() > QUERY_BYTES_MAX {
        let message = format!("the query is {} bytes long; the limit is {QUERY_BYTES_MAX}", text.len());
        return Err(Error::at(Location::new(1, 1), message));
    }
    tokens::read(text)
}

/// Limits the number of tokens, and adapts them to the parser.
fn prepare(tokens: Vec<TokenWithSpan>) -> Result<Rewritten, Error> {
    let start = Location::new(1, 1);
    if let Some(token) = tokens.get(TOKENS_MAX) {
        let message = format!("the query has more than {TOKENS_MAX} words, values, signs and spaces");
        return Err(Error::at(token.span, message));
    }
    if let Some(token) = tokens.iter().filter(|token| is_counted(&token.token)).nth(WORDS_MAX) {
        let message = format!("the query has more than {WORDS_MAX} names and operators");
        return Err(Error::at(token.span, message).hint("use IN with a list of values"));
    }
    // Lets errors point at the end of the query.
    let end = tokens.last().map_or(start, |token| token.span.end);
    let mut rewritten = rewrite(tokens)?;
    rewritten.tokens.push(TokenWithSpan::new(Token::EOF, Span::new(end, end)));
    Ok(rewritten)
}

fn is_counted(token: &Token) -> bool {
    !matches!(
        token,
        Token::Whitespace(_)
            | Token::Comma
            | Token::Number(..)
            | Token::SingleQuotedString(_)
            | Token::Word(Word { quote_style: Some('"'), .. })
    )
}

struct Reader<'a> {
    parser: Parser<'static>,
    tokens: &'a [TokenWithSpan],
}

impl<'a> Reader<'a> {
    fn new(tokens: &'a [TokenWithSpan]) -> Self {
        let parser = Parser::new(&Language).with_recursion_limit(DEPTH_MAX);
        Self { parser: parser.with_tokens_with_locations(tokens.to_vec()), tokens }
    }

    fn explain(&mut self) -> Option<Explain> {
        if !self.word("explain") {
            return None;
        }
        if self.word("syntax") {
            return Some(Explain::Syntax);
        }
        self.word("plan");
        if self.word("indexes") && self.parser.consume_token(&Token::Eq) {
            self.parser.advance_token();
        }
        Some(Explain::Plan)
    }

    fn query(&mut self) -> Result<Box<Query>, Error> {
        let first = self.parser.peek_token();
        if !starts_query(&first) && first.token != Token::LParen {
            return Err(expected("SELECT, SHOW, DESCRIBE or EXPLAIN", &first)
                .hint("queries are read-only; SHOW TABLES lists the tables, and DESCRIBE their columns"));
        }
        self.parser.parse_query().map_err(|error| match error {
            ParserError::RecursionLimitExceeded => self.error(error, first.span),
            _ => self.subquery_error().unwrap_or_else(|| self.error(error, first.span)),
        })
    }

    /// The first error in an innermost subquery. The parser would report the failure of its second guess,
    /// which is that the parentheses hold something else.
    fn subquery_error(&self) -> Option<Error> {
        let mut open = vec![];
        self.tokens.iter().enumerate().find_map(|(at, token)| {
            open.extend((token.token == Token::LParen).then_some(at + 1));
            let start = open.pop_if(|_| token.token == Token::RParen)?;
            let mut inner = Reader::new(Some(&self.tokens[start..=at]).filter(|it| starts_query(&it[0]))?);
            match inner.parser.parse_query() {
                Ok(_) if inner.parser.consume_token(&Token::RParen) => None,
                Ok(_) => Some(inner.unexpected("the end of the subquery")),
                Err(error) => Some(inner.error(error, token.span)),
            }
        })
    }

    fn show(&mut self) -> Result<Show, Error> {
        let what = if self.word("databases") {
            ShowTarget::Databases
        } else if self.word("tables") {
            ShowTarget::Tables
        } else if self.word("functions") {
            ShowTarget::Functions
        } else if self.word("language") {
            ShowTarget::Language
        } else if self.word("tags") {
            ShowTarget::Tags { table: self.table_to_show()? }
        } else if self.word("tag") {
            let is_all = self.parser.consume_token(&Token::Minus);
            let tag = if is_all { None } else { Some(self.name("a tag name")?) };
            if !self.word("values") {
                return Err(self.unexpected("VALUES"));
            }
            match tag {
                Some(tag) => ShowTarget::TagValues { tag, table: self.table_to_show()? },
                None => ShowTarget::EnumValues,
            }
        } else if self.word("metrics") {
            if self.word("functions") {
                ShowTarget::MetricFunctions
            } else {
                ShowTarget::Metrics {
                    table: self.word("from").then(|| self.name("a table name")).transpose()?,
                }
            }
        } else {
            return Err(self.unexpected("DATABASES, TABLES, TAGS, TAG x VALUES, METRICS or FUNCTIONS"));
        };
        let filter = self.word("where").then(|| self.expr()).transpose()?;
        let (limit, offset) = self.limit()?;
        Ok(Show { what, filter, limit: limit.min(ROWS_MAX), offset })
    }

    /// Without a table, `SHOW` defaults to the request log, which has almost all tags.
    fn table_to_show(&mut self) -> Result<Name, Error> {
        if self.word("from") {
            return self.name("a table name");
        }
        let position = self.parser.peek_token_ref().span.into();
        Ok(Name { text: "flow_log.l7_flow_log".to_owned(), position })
    }

    /// Parses a possibly qualified name: `a`, `a.b`, `` `a.b` ``.
    fn name(&mut self, what: &str) -> Result<Name, Error> {
        let (position, mut parts) = (self.parser.peek_token_ref().span.into(), vec![]);
        while parts.is_empty() || self.parser.consume_token(&Token::Period) {
            let token = self.parser.next_token();
            let Token::Word(Word { value, .. }) = token.token else { return Err(expected(what, &token)) };
            parts.push(value);
        }
        Ok(Name { text: parts.join("."), position })
    }

    /// `LIMIT n`, `LIMIT offset, n`, `LIMIT n OFFSET offset`.
    fn limit(&mut self) -> Result<(u64, u64), Error> {
        if !self.word("limit") {
            return Ok((ROWS_DEFAULT, 0));
        }
        if self.parser.peek_nth_token_ref(1).token == Token::Comma {
            let offset = self.number(OFFSET_MAX)?;
            self.parser.advance_token();
            return Ok((self.number(u64::MAX)?, offset));
        }
        Ok((self.number(u64::MAX)?, if self.word("offset") { self.number(OFFSET_MAX)? } else { 0 }))
    }

    fn number(&mut self, max: u64) -> Result<u64, Error> {
        let token = self.parser.next_token();
        let number = match &token.token {
            Token::Number(digits, _) => digits.parse::<u64>().ok(),
            _ => None,
        };
        number
            .filter(|number| *number <= max)
            .ok_or_else(|| expected(&format!("an integer up to {max}"), &token))
    }

    fn expr(&mut self) -> Result<Expr, Error> {
        let start = self.parser.peek_token_ref().span;
        self.parser.parse_expr().map_err(|error| self.error(error, start))
    }

    /// Consumes the next token if it is this word.
    fn word(&mut self, word: &str) -> bool {
        let found = is_word(self.parser.peek_token_ref(), word);
        if found {
            self.parser.advance_token();
        }
        found
    }

    fn end(&self, what: &str) -> Result<(), Error> {
        if self.parser.peek_token_ref().token == Token::EOF { Ok(()) } else { Err(self.unexpected(what)) }
    }

    fn unexpected(&self, what: &str) -> Error {
        self.with_suggestion(expected(what, self.parser.peek_token_ref()))
    }

    /// Converts a parser error, extracting the position from its message.
    fn error(&self, error: ParserError, start: Span) -> Error {
        let message = match error {
            ParserError::TokenizerError(message) | ParserError::ParserError(message) => message,
            ParserError::RecursionLimitExceeded => return too_deep(start.into()),
        };
        let located = message.rsplit_once(" at Line: ").and_then(|(text, at)| {
            let (line, column) = at.split_once(", Column: ")?;
            Some((text, Location::new(line.parse().ok()?, column.parse().ok()?)))
        });
        let (text, location) = located.unwrap_or((&message, start.start));
        let text =
            text.replacen("Expected:", "expected", 1).replacen("found: EOF", "found the end of the query", 1);
        self.with_suggestion(Error::at(location, clip(&text.replacen("found:", "found", 1))))
    }

    fn with_suggestion(&self, error: Error) -> Error {
        let at = self.tokens.iter().position(|token| Position::from(token.span) == error.position);
        let near = at.map_or(&[][..], |at| &self.tokens[at.saturating_sub(1)..self.tokens.len().min(at + 2)]);
        let mentions =
            |words: &[&str]| near.iter().any(|token| words.iter().any(|word| is_word(token, word)));
        error.hint(SUGGESTIONS.iter().find(|(words, _)| mentions(words)).map_or(
            "check for a missing comma, parenthesis or keyword; quote names with backticks",
            |(_, suggestion)| suggestion,
        ))
    }
}

fn starts_query(token: &TokenWithSpan) -> bool {
    matches!(keyword(token), Keyword::SELECT | Keyword::WITH)
}

fn expected(what: &str, token: &TokenWithSpan) -> Error {
    let found = match &token.token {
        Token::EOF => "the end of the query".to_owned(),
        token => clip(&token.to_string()),
    };
    Error::at(token.span, format!("expected {what}, found {found}"))
}
