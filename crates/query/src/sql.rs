//! The SQL front end, and the only module that uses `sqlparser`.
//!
//! A query is tokenized ([`tokens`]), parsed by a small clause grammar ([`statement`]), checked for
//! unsupported syntax ([`syntax`]) and lowered to a selection ([`lower`]). Anything unknown is rejected with
//! its name and position.

mod calendar;
mod lower;
mod show;
mod statement;
mod syntax;
mod tokens;

use sqlparser::tokenizer::{Location, Span};

use crate::{
    Compiled, Error, Position, Request,
    clock::Clock,
    plan::{self, range},
    selection::Selection,
};
use statement::Statement;

/// Compiles one SQL statement.
pub fn compile(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    compile_statement(sql, request).map_err(|error| suggest_quoting(sql, error))
}

impl Selection {
    /// Adds a row filter that a user wrote in SQL, such as `host = 'web-1' AND pid = 17`.
    pub fn sql_filter(self, condition: &str, request: &Request<'_>) -> Result<Self, Error> {
        let (family, clock) = (range::source(&self.table, request)?.family, Clock::new(request)?);
        let predicate =
            statement::parse_expr(condition).and_then(|expr| lower::row_filter(&expr, family, &clock));
        Ok(self.filter(predicate?))
    }
}

fn compile_statement(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    let clock = Clock::new(request)?;
    let compiled = match statement::parse(sql)? {
        Statement::Select(select) => {
            let family = range::source(&select.table, request)?.family;
            Compiled::Select(plan::compile(&lower::select(&select, family, &clock)?, request, &clock)?)
        }
        Statement::Show(show) => show::compile(&show, request, &clock)?,
    };
    Ok(match compiled {
        Compiled::Select(statement) => Compiled::Select(statement.with_zone_note(&clock)),
        catalog @ Compiled::Catalog { .. } => catalog,
    })
}

fn suggest_quoting(sql: &str, error: Error) -> Error {
    match tokens::unquoted_name_at(sql, &error) {
        Some(name) => error.hint(format!("quote names that contain - with backticks: `{name}`")),
        None => error,
    }
}

impl From<Location> for Position {
    fn from(Location { line, column }: Location) -> Self {
        // The parser reports position 0 for nodes without a span, but positions are 1-based.
        Self { line: line.max(1), column: column.max(1) }
    }
}

impl From<Span> for Position {
    fn from(span: Span) -> Self {
        span.start.into()
    }
}
