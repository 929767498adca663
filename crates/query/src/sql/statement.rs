//! Parses the clauses of `SELECT` and `SHOW`.
//!
//! sqlparser handles tokens and expressions. The clause grammar is our own, so anything that it omits is
//! impossible to express: joins, subqueries, unions, table functions, `SETTINGS`, `FORMAT` and `INTO`. Names
//! are resolved later.

use sqlparser::{
    ast::Expr,
    keywords::Keyword,
    parser::{Parser, ParserError},
    tokenizer::{Location, Span, Token, TokenWithSpan, Word},
};

use super::tokens::{self, Language};
use crate::{Error, QUERY_BYTES_MAX, ROWS_MAX, error::clip, selection::Name};

/// Maximum nesting of parentheses, calls and operators. In debug builds the parser needs up to 90 KiB of
/// stack per level, and a thread has 2 MiB. This allows seven nested groups of conditions.
const DEPTH_MAX: usize = 16;
/// Maximum number of tokens other than commas and literals, so list entries do not count. Operators nest, and
/// the tree is dropped recursively.
const WORDS_MAX: usize = 1_500;
/// Maximum number of entries in a clause's list. Other lists are bounded by the query length.
const LIST_MAX: usize = 128;
/// `OFFSET` makes ClickHouse compute rows only to discard them.
const OFFSET_MAX: u64 = 10_000_000;

#[derive(Debug)]
pub(super) enum Statement {
    Select(Box<Select>),
    Show(Box<Show>),
}

#[derive(Debug)]
pub(super) struct Select {
    /// `SELECT DISTINCT`.
    pub(super) distinct: bool,
    pub(super) items: Vec<Item>,
    pub(super) table: Name,
    pub(super) filter: Option<Expr>,
    pub(super) group: Vec<Expr>,
    /// `GROUP BY ALL`: groups by every selected column that has no aggregate.
    pub(super) group_all: bool,
    pub(super) having: Option<Expr>,
    /// Each expression, and whether its order is descending.
    pub(super) order: Vec<(Expr, bool)>,
    pub(super) series_limit: Option<u64>,
    pub(super) limit: Option<u64>,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) expr: Expr,
    pub(super) alias: Option<String>,
}

#[derive(Debug)]
pub(super) struct Show {
    pub(super) what: ShowTarget,
    pub(super) filter: Option<Expr>,
    pub(super) limit: Option<u64>,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) enum ShowTarget {
    Databases,
    Tables,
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
    Functions,
}

/// Parses one statement.
pub(super) fn parse(text: &str) -> Result<Statement, Error> {
    clauses(text)?.statement()
}

/// Parses one expression.
pub(super) fn parse_expr(text: &str) -> Result<Expr, Error> {
    let mut clauses = clauses(text)?;
    let expr = clauses.expr()?;
    match clauses.parser.peek_token_ref().token {
        Token::EOF => Ok(expr),
        _ => Err(clauses.unexpected("the end of the condition")),
    }
}

/// Tokenizes `text` and applies the size limits.
fn clauses(text: &str) -> Result<Clauses<'static>, Error> {
    let start = Location::new(1, 1);
    if text.len() > QUERY_BYTES_MAX {
        let message = format!("the query is {} bytes long; the limit is {QUERY_BYTES_MAX}", text.len());
        return Err(Error::at(start, message));
    }
    let mut tokens = tokens::read(text)?;
    let mut words = 0;
    for token in &tokens {
        words += usize::from(is_word(&token.token));
        if words > WORDS_MAX {
            let message = format!("the query has more than {WORDS_MAX} names and operators");
            return Err(Error::at(token.span, message).hint("use IN with a list of values"));
        }
    }
    // Lets errors point at the end of the query.
    let end = tokens.last().map_or(start, |token| token.span.end);
    tokens.push(TokenWithSpan::new(Token::EOF, Span::new(end, end)));
    let parser = Parser::new(&Language).with_recursion_limit(DEPTH_MAX).with_tokens_with_locations(tokens);
    Ok(Clauses { parser })
}

fn is_word(token: &Token) -> bool {
    !matches!(
        token,
        Token::Whitespace(_)
            | Token::Comma
            | Token::Number(..)
            | Token::SingleQuotedString(_)
            | Token::Word(Word { quote_style: Some('"'), .. })
    )
}

struct Clauses<'a> {
    parser: Parser<'a>,
}

impl Clauses<'_> {
    fn statement(mut self) -> Result<Statement, Error> {
        let statement = if self.keyword(Keyword::SELECT) {
            Statement::Select(Box::new(self.select()?))
        } else if self.keyword(Keyword::SHOW) {
            Statement::Show(Box::new(self.show()?))
        } else {
            return Err(self
                .unexpected("SELECT or SHOW")
                .hint("SHOW TABLES lists the tables, SHOW TAGS and SHOW METRICS FROM table their columns"));
        };
        while self.parser.consume_token(&Token::SemiColon) {}
        match self.parser.peek_token_ref().token {
            Token::EOF => Ok(statement),
            _ => Err(self.unexpected("the end of the statement")),
        }
    }

    fn select(&mut self) -> Result<Select, Error> {
        let distinct = self.keyword(Keyword::DISTINCT);
        let items = self.list("selected columns", Self::item)?;
        let table = self.from()?;
        let filter = self.filter()?;
        let grouped = self.keyword(Keyword::GROUP);
        if grouped {
            self.expect(Keyword::BY, "BY")?;
        }
        let group_all = grouped && self.keyword(Keyword::ALL);
        let group = if grouped && !group_all { self.list("GROUP BY", Self::expr)? } else { vec![] };
        let having = if self.keyword(Keyword::HAVING) { Some(self.expr()?) } else { None };
        let order = if self.keyword(Keyword::ORDER) {
            self.expect(Keyword::BY, "BY")?;
            self.list("ORDER BY", Self::ordering)?
        } else {
            vec![]
        };
        let series_limit = if self.word("slimit") { Some(self.number("SLIMIT", ROWS_MAX)?) } else { None };
        let (limit, offset) = self.limit()?;
        Ok(Select {
            distinct,
            items,
            table,
            filter,
            group,
            group_all,
            having,
            order,
            series_limit,
            limit,
            offset,
        })
    }

    fn show(&mut self) -> Result<Show, Error> {
        let what = if self.keyword(Keyword::DATABASES) {
            ShowTarget::Databases
        } else if self.keyword(Keyword::TABLES) {
            ShowTarget::Tables
        } else if self.word("tags") {
            ShowTarget::Tags { table: self.table_to_show()? }
        } else if self.word("tag") {
            if self.parser.consume_token(&Token::Minus) {
                self.expect(Keyword::VALUES, "VALUES")?;
                ShowTarget::EnumValues
            } else {
                let tag = self.name("a tag name")?;
                self.expect(Keyword::VALUES, "VALUES")?;
                ShowTarget::TagValues { tag, table: self.table_to_show()? }
            }
        } else if self.word("metrics") {
            if self.word("functions") {
                ShowTarget::Functions
            } else if self.parser.peek_keyword(Keyword::FROM) {
                ShowTarget::Metrics { table: Some(self.from()?) }
            } else {
                ShowTarget::Metrics { table: None }
            }
        } else {
            return Err(
                self.unexpected("DATABASES, TABLES, TAGS, TAG x VALUES, METRICS or METRICS FUNCTIONS")
            );
        };
        let filter = self.filter()?;
        let (limit, offset) = self.limit()?;
        Ok(Show { what, filter, limit, offset })
    }

    fn item(&mut self) -> Result<Item, Error> {
        if matches!(self.parser.peek_token_ref().token, Token::Mul) {
            return Err(self
                .unexpected("column names")
                .hint("SHOW TAGS FROM table and SHOW METRICS FROM table list them"));
        }
        let expr = self.expr()?;
        let explicit = self.keyword(Keyword::AS);
        let implicit = matches!(&self.parser.peek_token_ref().token,
            Token::Word(word) if word.quote_style.is_some() || word.keyword == Keyword::NoKeyword);
        let alias = if explicit || implicit { Some(self.alias()?) } else { None };
        Ok(Item { expr, alias })
    }

    /// Parses an alias. It is not resolved against the catalog, so it may be any word, even a keyword.
    fn alias(&mut self) -> Result<String, Error> {
        let token = self.parser.next_token();
        match token.token {
            Token::Word(word) => Ok(word.value),
            Token::SingleQuotedString(text) => Ok(text),
            other => Err(Error::at(token.span, format!("expected an alias, found {other}"))),
        }
    }

    fn from(&mut self) -> Result<Name, Error> {
        self.expect(Keyword::FROM, "FROM")?;
        let table = self.name("a table name")?;
        match &self.parser.peek_token_ref().token {
            Token::LParen => Err(Error::at(table.position, format!("{} is not a table", table.text))
                .hint("table functions are not supported; SHOW TABLES lists the tables")),
            Token::Comma => Err(self.unexpected("a single table").hint("a query can only read one table")),
            _ => Ok(table),
        }
    }

    /// Without a table, `SHOW` defaults to the request log, which has almost all tags.
    fn table_to_show(&mut self) -> Result<Name, Error> {
        if self.parser.peek_keyword(Keyword::FROM) {
            return self.from();
        }
        Ok(Name {
            text: "flow_log.l7_flow_log".to_owned(),
            position: self.parser.peek_token_ref().span.into(),
        })
    }

    /// Parses a possibly qualified name: `a`, `a.b`, `` `a.b` ``, `application.1s`.
    fn name(&mut self, what: &str) -> Result<Name, Error> {
        let token = self.parser.next_token();
        let Token::Word(Word { value, .. }) = token.token else {
            return Err(expected(what, &token));
        };
        let mut name = Name { text: value, position: token.span.into() };
        loop {
            match self.parser.peek_token_ref().token.clone() {
                Token::Period => {
                    let _ = self.parser.next_token();
                    let token = self.parser.next_token();
                    let Token::Word(Word { value, .. }) = token.token else {
                        return Err(expected(what, &token));
                    };
                    name.text = format!("{}.{value}", name.text);
                }
                // `application.1s`: the tokenizer sees the number `.1` and the word `s`.
                Token::Number(digits, false) if digits.starts_with('.') => {
                    let _ = self.parser.next_token();
                    name.text.push_str(&digits);
                    if let Token::Word(Word { value, quote_style: None, .. }) =
                        self.parser.peek_token_ref().token.clone()
                    {
                        let _ = self.parser.next_token();
                        name.text.push_str(&value);
                    }
                }
                _ => return Ok(name),
            }
        }
    }

    fn filter(&mut self) -> Result<Option<Expr>, Error> {
        if self.keyword(Keyword::WHERE) { self.expr().map(Some) } else { Ok(None) }
    }

    fn ordering(&mut self) -> Result<(Expr, bool), Error> {
        let expr = self.expr()?;
        let descending = self.keyword(Keyword::DESC);
        let _ = !descending && self.keyword(Keyword::ASC);
        Ok((expr, descending))
    }

    /// `LIMIT n`, `LIMIT offset, n`, `LIMIT n OFFSET offset`.
    fn limit(&mut self) -> Result<(Option<u64>, u64), Error> {
        if !self.keyword(Keyword::LIMIT) {
            return Ok((None, 0));
        }
        let location = self.parser.peek_token_ref().span;
        let first = self.number("LIMIT", u64::MAX)?;
        let (limit, offset) = if self.parser.consume_token(&Token::Comma) {
            (self.number("LIMIT", u64::MAX)?, first)
        } else if self.keyword(Keyword::OFFSET) {
            (first, self.number("OFFSET", u64::MAX)?)
        } else {
            (first, 0)
        };
        if limit > ROWS_MAX || offset > OFFSET_MAX {
            let message = format!("LIMIT {limit} OFFSET {offset} is too large");
            let hint = format!("the maximum is LIMIT {ROWS_MAX} OFFSET {OFFSET_MAX}");
            return Err(Error::at(location, message).hint(hint));
        }
        Ok((Some(limit), offset))
    }

    fn number(&mut self, what: &str, max: u64) -> Result<u64, Error> {
        let token = self.parser.next_token();
        let number = match &token.token {
            Token::Number(digits, _) => digits.parse::<u64>().ok(),
            _ => None,
        };
        number
            .filter(|number| *number <= max)
            .ok_or_else(|| expected(&format!("an integer up to {max} after {what}"), &token))
    }

    fn list<T>(
        &mut self,
        what: &str,
        mut one: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut entries = vec![one(self)?];
        while self.parser.consume_token(&Token::Comma) {
            if entries.len() == LIST_MAX {
                let location = self.parser.peek_token_ref().span;
                return Err(Error::at(location, format!("more than {LIST_MAX} {what}")));
            }
            entries.push(one(self)?);
        }
        Ok(entries)
    }

    fn expr(&mut self) -> Result<Expr, Error> {
        let location = self.parser.peek_token_ref().span.start;
        self.parser.parse_expr().map_err(|error| parser_error(error, location))
    }

    fn keyword(&mut self, keyword: Keyword) -> bool {
        self.parser.parse_keyword(keyword)
    }

    fn expect(&mut self, keyword: Keyword, what: &str) -> Result<(), Error> {
        if self.keyword(keyword) { Ok(()) } else { Err(self.unexpected(what)) }
    }

    /// Consumes a word that is not a sqlparser keyword.
    fn word(&mut self, word: &str) -> bool {
        let found = matches!(&self.parser.peek_token_ref().token,
            Token::Word(Word { value, quote_style: None, .. }) if value.eq_ignore_ascii_case(word));
        if found {
            let _ = self.parser.next_token();
        }
        found
    }

    fn unexpected(&self, what: &str) -> Error {
        expected(what, self.parser.peek_token_ref())
    }
}

fn expected(what: &str, token: &TokenWithSpan) -> Error {
    let found = match &token.token {
        Token::EOF => "the end of the query".to_owned(),
        token => clip(&token.to_string()),
    };
    Error::at(token.span, format!("expected {what}, found {found}"))
}

/// Converts a parser error, extracting the position from its message.
fn parser_error(error: ParserError, location: Location) -> Error {
    let message = match error {
        ParserError::TokenizerError(message) | ParserError::ParserError(message) => message,
        ParserError::RecursionLimitExceeded => {
            return Error::at(location, format!("nested more than {DEPTH_MAX} levels deep"));
        }
    };
    let Some((text, at)) = message.rsplit_once(" at Line: ") else {
        return Error::at(location, clip(&message));
    };
    let location = at
        .split_once(", Column: ")
        .and_then(|(line, column)| Some(Location::new(line.parse().ok()?, column.parse().ok()?)))
        .unwrap_or(location);
    Error::at(location, clip(text))
}
