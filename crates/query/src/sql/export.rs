//! Compiles statements for other tools, whose results ClickHouse encodes.
//!
//! The language is the same, with what ClickHouse's clients expect beside it: `FORMAT`, query parameters,
//! `system` tables, and ClickHouse's forms of `SHOW TABLES`, `EXISTS` and `DESCRIBE`.

mod format;
mod parameters;

use sqlparser::tokenizer::{Token, TokenWithSpan};

use super::{
    explained,
    lower::Context,
    rewrite::is_word,
    show,
    statement::{self, Explain, Show, ShowTarget, Statement as Parsed},
    system::{self, DEFAULT_DATABASE},
};
use crate::{
    StoreView,
    clock::Clock,
    column::{ColumnKind, Value},
    error::Error,
    plan::{query::Composer, range},
    render::{SQL_BYTES_MAX, derived::set_operation, export::presented},
    request::{ROWS_MAX, Request},
    selection::{Column, call::Callee},
    statement::{Compiled, Statement},
};
pub use format::Format;

/// A statement whose result is a file.
#[derive(Debug, Clone)]
pub struct Export {
    pub sql: String,
    pub database: Option<String>,
    pub timezone: Option<String>,
    /// Applies unless the statement ends in `FORMAT`.
    pub format: Format,
    /// The values of placeholders such as `{name:String}`.
    pub parameters: Vec<(String, String)>,
}

impl Export {
    /// The arguments are as in [`Request`].
    pub fn compile(
        &self,
        now_seconds: u32,
        is_distributed: bool,
        store: StoreView,
    ) -> Result<(Statement, Format), Error> {
        let database = self.database.as_deref().filter(|name| *name != DEFAULT_DATABASE);
        let request = Request { database, now_seconds, timezone: self.timezone.as_deref(), is_distributed };
        let mut tokens = statement::tokenize(&self.sql)?;
        tokens.retain(|token| !matches!(token.token, Token::Whitespace(_)));
        let format = take_format(&mut tokens)?.unwrap_or(self.format);
        let mut tokens = without_default_database(parameters::bind(&tokens, &self.parameters)?);
        arrays_to_lists(&mut tokens);
        let tokens = as_select(&tokens).map_or(Ok(tokens), |sql| statement::tokenize(&sql))?;
        let clock = Clock::new(&request)?.with_store(store);
        let parsed = statement::parse_tokens(tokens)?;
        // A plan cannot be a subquery, and its column has a name.
        let is_plan = matches!(parsed, Parsed::Query { explain: Some(Explain::Plan), .. });
        let (mut statement, first_alias) = compile(parsed, &request, &clock)?;
        let planned_bytes = statement.sql.len();
        if !is_plan {
            statement.sql = presented(&statement.sql, &statement.columns, first_alias, clock.zone());
        }
        if statement.sql.len() > planned_bytes + SQL_BYTES_MAX {
            return Err(
                Error::new("the query is too complex").hint("select fewer columns, or shorten their names")
            );
        }
        Ok((statement, format))
    }
}

/// Also returns the number in the first column's alias.
fn compile(parsed: Parsed, request: &Request<'_>, clock: &Clock) -> Result<(Statement, usize), Error> {
    let constant = |query| Composer::new(request, clock, false).aliased_statement(query, ROWS_MAX);
    let (compiled, first_alias) = match parsed {
        Parsed::Query { query, explain, series_limits } => {
            let composer = Composer::new(request, clock, matches!(explain, Some(Explain::Plan)));
            let context = Context::new(request, clock).for_export();
            let (query, rows) = context.statement(&query, &composer, &series_limits)?;
            let are_numbers: Vec<bool> = query.columns().iter().map(is_unix_time).collect();
            let (mut statement, first_alias) = composer.aliased_statement(query, rows)?;
            for (column, _) in
                statement.columns.iter_mut().zip(are_numbers).filter(|(_, is_number)| *is_number)
            {
                (column.kind, column.unit) = (ColumnKind::Tag, String::new());
            }
            (explained(statement, explain), first_alias)
        }
        Parsed::Show(show) => match &*show {
            Show { what: ShowTarget::Columns { table }, .. } => {
                return constant(system::describe(range::source(table, request)?.family));
            }
            show => (show::compile(show, request, clock)?, 0),
        },
    };
    match compiled {
        Compiled::Select(statement) => Ok((statement, first_alias)),
        Compiled::Catalog { columns, rows, more } => {
            let names: Vec<_> = columns.iter().map(|column| column.name.as_str()).collect();
            let rows = rows.iter().map(|row| row.iter().map(Value::to_json).collect());
            let (mut statement, first_alias) = constant(system::rows(&names, rows.collect()))?;
            if let Some(more) = more {
                statement.sql = set_operation(&statement.sql, "UNION ALL", &more.sql);
            }
            Ok((statement, first_alias))
        }
    }
}

/// Whether a column is a timestamp that is wanted as a number.
fn is_unix_time(column: &Column) -> bool {
    matches!(column.value.callee(), Some(Callee::Scalar(function)) if function.name == "toUnixTimestamp")
}

/// Removes a final `FORMAT name`, and the semicolons around it.
fn take_format(tokens: &mut Vec<TokenWithSpan>) -> Result<Option<Format>, Error> {
    let trim =
        |tokens: &mut Vec<TokenWithSpan>| while tokens.pop_if(|it| it.token == Token::SemiColon).is_some() {};
    trim(tokens);
    let format = match tokens.as_slice() {
        // `ORDER BY format DESC` names a column.
        [.., word, name] if is_word(word, "format") && !is_word(name, "asc") && !is_word(name, "desc") => {
            let Token::Word(word) = &name.token else { return Ok(None) };
            Format::named(&word.value).map_err(|error| Error { position: name.span.into(), ..error })?
        }
        _ => return Ok(None),
    };
    tokens.truncate(tokens.len() - 2);
    trim(tokens);
    Ok(Some(format))
}

/// Turns `IN [1, 2]`, which is how drivers write a list, into `IN (1, 2)`.
fn arrays_to_lists(tokens: &mut [TokenWithSpan]) {
    let (mut are_lists, mut follows_in) = (vec![], false);
    for token in tokens {
        if token.token == Token::LBracket {
            are_lists.push(follows_in);
            if follows_in {
                token.token = Token::LParen;
            }
        } else if token.token == Token::RBracket && are_lists.pop() == Some(true) {
            token.token = Token::RParen;
        }
        follows_in = is_word(token, "in");
    }
}

/// Turns `default.logs` into `logs`.
fn without_default_database(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    let mut kept: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    for token in tokens {
        if let (Token::Period, [.., before, last]) = (&token.token, kept.as_slice())
            && before.token != Token::Period
            && matches!(&last.token, Token::Word(word) if word.value == DEFAULT_DATABASE)
        {
            kept.pop();
        } else {
            kept.push(token);
        }
    }
    kept
}

/// The meaning of `SHOW DATABASES`, `SHOW TABLES` or `EXISTS`, as SQL that is then compiled like any other.
fn as_select(tokens: &[TokenWithSpan]) -> Option<String> {
    let literal = |token: &TokenWithSpan| match &token.token {
        Token::Word(sqlparser::tokenizer::Word { value, .. }) | Token::SingleQuotedString(value) => {
            Some(format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'")))
        }
        _ => None,
    };
    let tables = |database: Option<&TokenWithSpan>| {
        let database = database.map_or_else(|| Some("currentDatabase()".to_owned()), literal)?;
        Some(format!("system.tables WHERE database = {database}"))
    };
    let databases = || "system.databases WHERE name != ''".to_owned();
    let [verb, noun, rest @ ..] = tokens else { return None };
    if is_word(verb, "exists") {
        let (source, name) = match if is_word(noun, "table") { rest } else { &tokens[1..] } {
            [_, name] if is_word(noun, "database") => (databases(), name),
            [database, dot, name] if dot.token == Token::Period => (tables(Some(database))?, name),
            [name] => (tables(None)?, name),
            _ => return None,
        };
        return Some(format!(
            "SELECT toUInt8(count()) AS result FROM {source} AND name = {}",
            literal(name)?
        ));
    }
    let (source, rest) = match rest {
        _ if !is_word(verb, "show") => return None,
        _ if is_word(noun, "databases") => (databases(), rest),
        _ if !is_word(noun, "tables") => return None,
        [from, name, rest @ ..] if is_word(from, "from") || is_word(from, "in") => {
            (tables(Some(name))?, rest)
        }
        _ => (tables(None)?, rest),
    };
    let condition = match rest {
        [] => String::new(),
        [like, pattern] if is_word(like, "like") || is_word(like, "ilike") => {
            format!("AND name {} {}", like.token, literal(pattern)?)
        }
        _ => return None,
    };
    Some(format!("SELECT name FROM {source} {condition} ORDER BY name"))
}
