//! The SQL front end, and the only module that uses `sqlparser`.
//!
//! A query is tokenized ([`tokens`]), adapted to the parser ([`rewrite`]), parsed ([`statement`]) and lowered
//! to selections and the queries around them ([`lower`]). Anything unknown is rejected with its position.

mod calendar;
mod constant;
pub(crate) mod deepflow;
pub(crate) mod export;
mod lower;
mod rewrite;
mod show;
mod statement;
mod syntax;
mod system;
mod tokens;

use sqlparser::tokenizer::{Location, Span};

use crate::{
    StoreView,
    clock::Clock,
    column::{ResultColumn, Value},
    error::{Error, Position},
    plan::{latest, query::Composer, range},
    relation::Query,
    render::derived,
    request::{Options, ROWS_DEFAULT, Request},
    selection::Selection,
    statement::{Compiled, Limits},
};
use lower::Context;
use statement::{Explain, Statement};

/// Maximum length of SQL, as of the other languages. A list of 25,000 pods fits.
pub const QUERY_BYTES_MAX: usize = crate::language::TEXT_BYTES_MAX;

/// Compiles one SQL statement, for a store with the default retention and no rollups.
pub fn compile(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    compile_with(sql, request, StoreView::default())
}

/// Like [`compile`], for a store in this state.
pub fn compile_with(sql: &str, request: &Request<'_>, store: StoreView) -> Result<Compiled, Error> {
    compile_for(sql, request, store, Options::default())
}

/// Like [`compile_with`], with these options.
pub fn compile_for(
    sql: &str,
    request: &Request<'_>,
    store: StoreView,
    options: Options,
) -> Result<Compiled, Error> {
    let clock = Clock::new(request)?.with_store(store).with_options(options);
    compile_statement(sql, request, &clock).map_err(|error| suggest_quoting(sql, error))
}

/// Compiles a `SELECT` that lists rows of the logical table `family`, after `change` has been applied to it.
pub fn compile_list(
    sql: &str,
    family: &str,
    request: &Request<'_>,
    store: StoreView,
    change: impl FnOnce(Selection) -> Selection,
) -> Result<crate::statement::Statement, Error> {
    let no_list = || Error::new(format!("expected a SELECT from {family} without aggregates or joins"));
    let Statement::Query { query, explain: None, series_limits } = statement::parse(sql)? else {
        return Err(no_list());
    };
    let clock = Clock::new(request)?.with_store(store);
    let composer = Composer::new(request, &clock, false);
    let (query, _) = Context::new(request, &clock).statement(&query, &composer, &series_limits)?;
    let Query::Table(list) = query else { return Err(no_list()) };
    if list.is_grouped() || list.distinct || range::source(&list.table, request)?.family.name != family {
        return Err(no_list());
    }
    let selection = change(*list);
    let rows = selection.limit;
    composer.statement(Query::Table(Box::new(selection)), rows)
}

impl Selection {
    /// Adds a row filter that a user wrote in SQL, such as `host = 'web-1' AND pid = 17`.
    pub fn sql_filter(self, condition: &str, request: &Request<'_>) -> Result<Self, Error> {
        let (family, clock) = (range::source(&self.table, request)?.family, Clock::new(request)?);
        let predicate =
            Context::new(request, &clock).row_filter(&statement::parse_expr(condition)?, family)?;
        Ok(self.filter(predicate))
    }
}

fn compile_statement(sql: &str, request: &Request<'_>, clock: &Clock) -> Result<Compiled, Error> {
    let compiled = match statement::parse(sql)? {
        Statement::Query { query, explain, series_limits } => {
            let composer = Composer::new(request, clock, matches!(explain, Some(Explain::Plan)));
            let (mut query, rows) =
                Context::new(request, clock).statement(&query, &composer, &series_limits)?;
            let narrowed = match &mut query {
                Query::Table(selection) if explain.is_none() => latest::narrow(selection, request, clock),
                _ => None,
            };
            explained(crate::statement::Statement { narrowed, ..composer.statement(query, rows)? }, explain)
        }
        Statement::Show(show) => show::compile(&show, request, clock)?,
    };
    Ok(match compiled {
        Compiled::Select(statement) => Compiled::Select(statement.with_final_notes(clock)),
        catalog @ Compiled::Catalog { .. } => catalog,
    })
}

fn explained(statement: crate::statement::Statement, explain: Option<Explain>) -> Compiled {
    let columns = ResultColumn::tags(&["explain"]);
    match explain {
        None => Compiled::Select(statement),
        Some(Explain::Syntax) => {
            Compiled::Catalog { columns, rows: vec![vec![Value::Text(statement.sql)]], more: None }
        }
        Some(Explain::Plan) => {
            let (sql, limits) = (derived::explain(&statement.sql), Limits { rows: ROWS_DEFAULT });
            let notes = [&statement.reads[..], &statement.notes].concat();
            Compiled::Select(crate::statement::Statement { sql, columns, limits, notes, ..statement })
        }
    }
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
