//! The SQL compiler: from a user's text to a statement of the store, or to an answer out of the catalogue.
//!
//! Pure: no clock, no IO. A user's text never reaches the engine. It is cut into tokens, read by a small
//! grammar of clauses ([`statement`]), resolved against the catalogue, and rendered anew from our own tree
//! ([`sql`]), in which every name is ours and text of the user can only stand in an escaped literal. What is
//! not known is refused by name and position.
//!
//! Leaves out: running the statement, and the formats of answers (`actors::querier`).

mod attribute;
mod budget;
mod clock;
mod condition;
mod error;
mod expr;
mod filter;
mod metric;
mod range;
mod regexes;
mod select;
mod show;
mod sql;
mod statement;
mod tag;
mod tokens;

use budget::Budget;
use clock::Clock;
pub use error::Error;
pub use regexes::Regexes;

/// A text longer than this is refused; the longest statement of a real dashboard is a tenth of it.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;
/// Rows of an answer when the text sets no `LIMIT`.
pub const ROWS_DEFAULT: u64 = 10_000;
/// The highest `LIMIT` that is accepted: an answer is held in memory.
pub const ROWS_MAX: u64 = 1_000_000;

/// What a compilation depends on beside the text.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// `flow_metrics`, `flow_log` or `flow_tag`; none is any.
    pub database: Option<&'a str>,
    /// The time that `now()` and an open end of a range mean, in seconds since 1970.
    pub now_seconds: u32,
    /// Time zone of dates in the text that name none, as IANA calls it (`Europe/Berlin`); none is UTC.
    pub timezone: Option<&'a str>,
}

/// What a text compiles to.
#[derive(Debug, Clone, PartialEq)]
pub enum Compiled {
    /// A statement for the store; its result's columns are `columns`, by position.
    Select {
        sql: String,
        columns: Vec<ResultColumn>,
        limits: Limits,
        /// What the asker must know to read the answer, in sentences: a width of buckets that was changed, a
        /// time zone that counted.
        notes: Vec<String>,
        /// To be validated before the statement runs.
        regexes: Regexes,
    },
    /// The answer itself: what `SHOW` lists stands in the catalogue. `more` is a statement for the store,
    /// whose rows belong behind these.
    Answer { columns: Vec<ResultColumn>, rows: Vec<Vec<Value>>, more: Option<(String, Limits)> },
}

/// A column of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultColumn {
    /// As the user named it, else as the user wrote it.
    pub name: String,
    pub unit: String,
    pub kind: ColumnKind,
}

/// What a column of an answer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnKind {
    Tag,
    Metric,
    /// Seconds since 1970.
    Time,
}

/// A cell of an answer out of the catalogue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Integer(i64),
    Text(String),
}

/// What the store must hold a statement to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Rows of the result; the statement's own `LIMIT` is never above it.
    pub rows: u64,
    pub execution_seconds: u32,
    pub memory_bytes: u64,
    /// The statement reads only.
    pub readonly: bool,
}

impl Limits {
    /// The same as settings of the engine.
    pub fn settings(&self) -> [(&'static str, String); 5] {
        [
            // 2 and not 1: with 1 the engine refuses the other settings of this list.
            ("readonly", if self.readonly { "2" } else { "0" }.to_owned()),
            ("max_result_rows", self.rows.to_string()),
            ("result_overflow_mode", "throw".to_owned()),
            ("max_execution_time", self.execution_seconds.to_string()),
            ("max_memory_usage", self.memory_bytes.to_string()),
        ]
    }
}

/// Compiles one statement.
pub fn compile(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    compiled(sql, request).map_err(|error| match tokens::name_without_quotes(sql, &error) {
        Some(name) => error.hint(format!("write names with - in backticks: `{name}`")),
        None => error,
    })
}

fn compiled(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    let clock = Clock::new(request)?;
    let budget = Budget::default();
    let mut compiled = match statement::parse(sql)? {
        statement::Statement::Select(statement) => select::compile(&statement, request, &clock, &budget),
        statement::Statement::Show(statement) => show::compile(&statement, request, &clock, &budget),
    }?;
    if let Compiled::Select { sql, regexes, .. } = &mut compiled {
        budget::check_length(sql)?;
        *regexes = budget.into_regexes();
    }
    if let (Compiled::Select { notes, .. }, Some(zone)) = (&mut compiled, clock.counted_zone()) {
        notes.push(format!("dates without an offset are in the time zone {zone}"));
    }
    Ok(compiled)
}

/// Whether a name is one that [`Request::timezone`] takes.
pub fn is_timezone(name: &str) -> bool {
    !name.is_empty() && Clock::new(&Request { database: None, now_seconds: 0, timezone: Some(name) }).is_ok()
}

/// The statement that gives kind, id and name of ids, for whoever names many columns: each name that a
/// statement joins by itself costs the engine as much as this.
pub fn compile_names(ids: &[(u8, u64)]) -> Compiled {
    let names = ["kind", "id", "name"];
    let column =
        |name: &str| ResultColumn { name: name.to_owned(), unit: String::new(), kind: ColumnKind::Tag };
    // A name may be there twice until parts are merged.
    let limits = limits(ROWS_MAX);
    let columns = names.map(column).to_vec();
    Compiled::Select { sql: sql::names(ids), columns, limits, notes: vec![], regexes: Regexes::default() }
}

fn limits(rows: u64) -> Limits {
    Limits { rows, execution_seconds: 30, memory_bytes: 4 << 30, readonly: true }
}
