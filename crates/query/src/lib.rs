//! The query core: compiles a typed [`Selection`] to a ClickHouse statement.
//!
//! ```text
//! SQL text --sql--> Query of Selections --plan--> Plan --render--> Statement
//!                                ^
//! traces, profiles, top ---------'
//! ```
//!
//! The crate is pure: no clock and no I/O. User input never reaches ClickHouse verbatim: names are resolved
//! against the catalog and the allowlist of functions, and the statement is rendered from our own AST, in
//! which all identifiers are ours and user input appears only in escaped literals. The one exception is the
//! column names of an [`Export`], of which every byte is escaped.
//!
//! Execution and result decoding are in `actors::querier`.

mod clock;
pub mod deletion;
mod error;
mod functions;
pub mod language;
pub mod names;
pub mod patterns;
mod plan;
mod re2;
mod relation;
mod render;
pub mod rollup;
pub mod selection;
mod sql;
pub mod summaries;
pub mod tail;
pub mod view;

use clock::Clock;
pub use error::{Error, Position};
pub use plan::latest::{Look, Narrowed};
pub use render::Regexes;
pub use render::distributed::{DISTRIBUTED_SETTINGS, Remote, distributed, distributed_by_table};
pub use selection::Selection;
pub use sql::export::{Export, Format};
pub use sql::{compile, compile_for, compile_list, compile_with};
pub use view::StoreView;

/// Maximum length of SQL, as of the other languages. A list of 25,000 pods fits.
pub const QUERY_BYTES_MAX: usize = language::TEXT_BYTES_MAX;
/// Row limit for queries without `LIMIT`.
pub const ROWS_DEFAULT: u64 = 10_000;
/// Maximum `LIMIT`.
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
    /// Whether the statement may be [`distributed`] over shards.
    pub is_distributed: bool,
}

/// How the ranges of an SQL query are read.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Whether a range that only has a start ends at `now()`, as counted figures then do. A rule is evaluated
    /// for a time in the past, and must not count the rows that have been stored since.
    pub ends_ranges_now: bool,
    /// How far back a query for the latest rows may be [`Narrowed`]. `None` reads its whole range.
    pub look: Option<Look>,
}

/// A compiled SQL query.
#[derive(Debug, Clone, PartialEq)]
pub enum Compiled {
    Select(Statement),
    /// A `SHOW` or `DESCRIBE` result served from the catalog. The rows of `more` are appended.
    Catalog {
        columns: Vec<ResultColumn>,
        rows: Vec<Vec<Value>>,
        more: Option<Statement>,
    },
}

/// A ClickHouse statement that is ready to run.
#[derive(Debug, Clone, PartialEq)]
pub struct Statement {
    pub sql: String,
    /// The result columns, by position.
    pub columns: Vec<ResultColumn>,
    pub limits: Limits,
    /// Notes that the client needs to interpret the result, such as an adjusted bucket width or the time zone
    /// used.
    pub notes: Vec<String>,
    /// To be validated before the statement runs.
    pub regexes: Regexes,
    /// Which rollups and raw tables counted rows come from, for `EXPLAIN`.
    pub reads: Vec<String>,
    /// Set if the statement depends on [`StoreView::rollups`].
    pub freshness: Option<rollup::Freshness>,
    /// The shortest range of Unix seconds that has all rows that it reads. `None` if it only reads names.
    pub seconds: Option<std::ops::Range<i64>>,
    /// The part of that in which a loss of rows affects it.
    pub retained: rollup::Retained,
    /// A warning if it lacks rows that were dropped to free disk space. It is also among the `notes`.
    pub dropped: Option<String>,
    /// Set if it lists the latest rows from only a part of its range; see [`Options::look`].
    pub narrowed: Option<Narrowed>,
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

/// Limits that ClickHouse must enforce on a statement. Those on time and memory are the caller's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of result rows. The statement's own `LIMIT` never exceeds it.
    pub rows: u64,
    /// Whether the statement is read-only.
    pub readonly: bool,
}

impl Value {
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Integer(number) => (*number).into(),
            Self::Text(text) => text.as_str().into(),
        }
    }
}

impl Limits {
    /// The limits as ClickHouse settings.
    pub fn settings(&self) -> [(&'static str, String); 3] {
        [
            // With `readonly = 1`, ClickHouse would reject the other settings in this list.
            ("readonly", if self.readonly { "2" } else { "0" }.to_owned()),
            ("max_result_rows", self.rows.to_string()),
            // Leaves room for the copies in a distributed statement.
            ("max_query_size", (4 << 20).to_string()),
        ]
    }
}

impl Statement {
    fn new(sql: String, columns: Vec<ResultColumn>, rows: u64) -> Self {
        let limits = Limits { rows, readonly: true };
        Self {
            sql,
            columns,
            limits,
            notes: vec![],
            regexes: Regexes::default(),
            reads: vec![],
            freshness: None,
            seconds: None,
            retained: rollup::Retained::default(),
            dropped: None,
            narrowed: None,
        }
    }

    /// Reports the time zone if the statement depends on it, and requests that may count twice.
    fn with_final_notes(mut self, clock: &Clock) -> Self {
        self.notes.extend(self.freshness.iter().flat_map(|it| it.warnings.iter().cloned()));
        self.notes.extend(self.dropped.clone());
        let note = |zone| format!("dates without an offset are interpreted in time zone {zone}");
        self.notes.extend(clock.used_zone().map(note));
        self
    }
}

impl ResultColumn {
    /// The unit of a timestamp in seconds whose kind is not [`ColumnKind::Time`], such as `max(time)`.
    pub const UNIX_SECONDS: &str = "unix_s";
    /// The unit of a timestamp in microseconds, such as `start_time`.
    pub const UNIX_MICROS: &str = "unix_us";

    fn tags(names: &[&str]) -> Vec<Self> {
        let column =
            |name: &&str| Self { name: (*name).to_owned(), unit: String::new(), kind: ColumnKind::Tag };
        names.iter().map(column).collect()
    }
}

/// Whether `name` is valid for [`Request::timezone`].
pub fn is_timezone(name: &str) -> bool {
    !name.is_empty()
        && Clock::new(&Request {
            database: None,
            now_seconds: 0,
            timezone: Some(name),
            is_distributed: false,
        })
        .is_ok()
}

/// Parses a date, a time or a Unix timestamp as SQL does, into microseconds since the Unix epoch. The zone
/// applies unless the text has an offset.
pub fn parse_time(text: &str, timezone: Option<&str>) -> Option<i64> {
    let request = Request { database: None, now_seconds: 0, timezone, is_distributed: false };
    Clock::new(&request).ok()?.read(text.trim())
}

/// Formats microseconds since the Unix epoch as the date and time in a zone, with a fraction if there is one.
/// Returns `None` if the zone is unknown or the time out of range.
pub fn format_time(micros: i64, timezone: Option<&str>) -> Option<String> {
    let clock =
        Clock::new(&Request { database: None, now_seconds: 0, timezone, is_distributed: false }).ok()?;
    let format = if micros % 1_000_000 == 0 { "%F %T" } else { "%F %T%.6f" };
    Some(clock.zoned(micros)?.strftime(format).to_string())
}
