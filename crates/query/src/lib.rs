//! The SQL compiler: translates a user's query to a ClickHouse statement, or to a result served from the
//! catalog.
//!
//! The crate is pure: no clock and no I/O. User input never reaches ClickHouse verbatim. It is tokenized,
//! parsed by a small clause grammar ([`statement`]), resolved against the catalog, and rendered from our own
//! AST ([`sql`]), in which all identifiers are ours and user input appears only in escaped literals. Anything
//! unknown is rejected with its name and position.
//!
//! Execution and result formats are in `actors::querier`.

mod clock;
mod error;
mod plan;
mod render;
mod sql;

use clock::Clock;
pub use error::Error;
use plan::budget::Budget;
pub use render::regexes::Regexes;

/// Maximum query length. The longest query in a real dashboard is a tenth of this.
pub const QUERY_BYTES_MAX: usize = 64 * 1024;
/// Row limit for queries without `LIMIT`.
pub const ROWS_DEFAULT: u64 = 10_000;
/// Maximum `LIMIT`. Results are held in memory.
pub const ROWS_MAX: u64 = 1_000_000;

/// Inputs to compilation other than the query itself.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// `flow_metrics`, `flow_log` or `flow_tag`. `None` means any database.
    pub database: Option<&'a str>,
    /// The current Unix time, used for `now()` and for open-ended ranges.
    pub now_seconds: u32,
    /// IANA time zone (e.g. `Europe/Berlin`) for dates without an offset. `None` means UTC.
    pub timezone: Option<&'a str>,
}

/// A compiled query.
#[derive(Debug, Clone, PartialEq)]
pub enum Compiled {
    /// A ClickHouse statement. `columns` describes its result columns by position.
    Select {
        sql: String,
        columns: Vec<ResultColumn>,
        limits: Limits,
        /// Notes that the client needs to interpret the result, such as an adjusted bucket width or the time
        /// zone used.
        notes: Vec<String>,
        /// To be validated before the statement runs.
        regexes: Regexes,
    },
    /// A `SHOW` result served from the catalog. `more` is a ClickHouse statement whose rows are appended.
    Catalog { columns: Vec<ResultColumn>, rows: Vec<Vec<Value>>, more: Option<(String, Limits)> },
}

/// A column of a query result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultColumn {
    /// The alias if there is one, otherwise the expression as written.
    pub name: String,
    pub unit: String,
    pub kind: ColumnKind,
}

/// The role of a result column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnKind {
    Tag,
    Metric,
    /// Unix time in seconds.
    Time,
}

/// A cell in a result served from the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Integer(i64),
    Text(String),
}

/// Limits that ClickHouse must enforce on a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of result rows. The statement's own `LIMIT` never exceeds it.
    pub rows: u64,
    pub execution_seconds: u32,
    pub memory_bytes: u64,
    /// Whether the statement is read-only.
    pub readonly: bool,
}

impl Limits {
    /// The limits as ClickHouse settings.
    pub fn settings(&self) -> [(&'static str, String); 5] {
        [
            // With `readonly = 1`, ClickHouse would reject the other settings in this list.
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
    compiled(sql, request).map_err(|error| match sql::tokens::unquoted_name_at(sql, &error) {
        Some(name) => error.hint(format!("quote names that contain - with backticks: `{name}`")),
        None => error,
    })
}

fn compiled(sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
    let clock = Clock::new(request)?;
    let budget = Budget::default();
    let mut compiled = match sql::statement::parse(sql)? {
        sql::statement::Statement::Select(statement) => plan::compile(&statement, request, &clock, &budget),
        sql::statement::Statement::Show(statement) => {
            sql::show::compile(&statement, request, &clock, &budget)
        }
    }?;
    if let Compiled::Select { sql, regexes, .. } = &mut compiled {
        plan::budget::check_length(sql)?;
        *regexes = budget.into_regexes();
    }
    if let (Compiled::Select { notes, .. }, Some(zone)) = (&mut compiled, clock.used_zone()) {
        notes.push(format!("dates without an offset are interpreted in time zone {zone}"));
    }
    Ok(compiled)
}

/// Whether `name` is valid for [`Request::timezone`].
pub fn is_timezone(name: &str) -> bool {
    !name.is_empty() && Clock::new(&Request { database: None, now_seconds: 0, timezone: Some(name) }).is_ok()
}

/// Builds a statement that returns the kind, ID and name for each of `ids`. Useful for resolving many columns
/// at once, since each name that a statement joins itself costs ClickHouse as much as this whole lookup.
pub fn compile_names(ids: &[(u8, u64)]) -> Compiled {
    let names = ["kind", "id", "name"];
    let column =
        |name: &str| ResultColumn { name: name.to_owned(), unit: String::new(), kind: ColumnKind::Tag };
    // A name may appear twice until parts are merged.
    let limits = limits(ROWS_MAX);
    let columns = names.map(column).to_vec();
    Compiled::Select { sql: render::names(ids), columns, limits, notes: vec![], regexes: Regexes::default() }
}

fn limits(rows: u64) -> Limits {
    Limits { rows, execution_seconds: 30, memory_bytes: 4 << 30, readonly: true }
}
