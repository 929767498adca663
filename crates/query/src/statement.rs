//! What compiling a query yields.

use crate::{
    clock::Clock,
    column::{ResultColumn, Value},
    look::Narrowed,
    render::Regexes,
    rollup::Freshness,
};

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
#[derive(Debug, Clone, Default, PartialEq)]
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
    /// Its warnings are also among the `notes`.
    pub freshness: Freshness,
    /// Set if it lists the latest rows from only a part of its range; see [`crate::Options::look`].
    pub narrowed: Option<Narrowed>,
    /// That of the table that was planned last, if its range has a start.
    pub coverage: Option<Coverage>,
}

/// What the planner has made of a query's range, for a reader that computes the same figures from parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    /// The Unix seconds whose rows count: the range after rounding, up to the counted end.
    pub seconds: std::ops::Range<u32>,
    /// Rates are per second from here on. It is later than the start if the data is.
    pub since: u32,
    /// The width of the buckets after rounding, in seconds.
    pub step: Option<u32>,
    /// The interval of the finest rows that the whole range still has.
    pub resolution: u32,
    /// Whether the clients' observations are preferred.
    pub is_client_side: bool,
    /// Whether a level of the rollups has all tags of the query.
    pub has_level: bool,
}

/// Limits that ClickHouse must enforce on a statement. Those on time and memory are the caller's settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of result rows. The statement's own `LIMIT` never exceeds it.
    pub rows: u64,
}

impl Limits {
    /// The limits as ClickHouse settings.
    pub fn settings(&self) -> [(&'static str, String); 3] {
        [
            // With `readonly = 1`, ClickHouse would reject the other settings in this list.
            ("readonly", "2".to_owned()),
            ("max_result_rows", self.rows.to_string()),
            // Leaves room for the copies in a distributed statement.
            ("max_query_size", (4 << 20).to_string()),
        ]
    }
}

impl Coverage {
    /// What a rate over the whole range is divided by.
    pub fn rate_seconds(&self) -> u32 {
        (self.seconds.end - self.since).max(1)
    }

    /// The same for the bucket that starts at a Unix second.
    pub fn bucket_seconds(&self, start: u32) -> u32 {
        let width = self.step.unwrap_or(1);
        // In a narrow bucket, the store's first request would be a spike.
        let first = if width > 60 { self.since } else { self.seconds.start };
        start.saturating_add(width).min(self.seconds.end).saturating_sub(start.max(first)).max(1)
    }

    /// The start of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = u32> + use<> {
        let width = self.step.unwrap_or(u32::MAX);
        let first = if self.seconds.is_empty() { u32::MAX } else { self.seconds.start / width * width };
        (first..self.seconds.end).step_by(width as usize)
    }
}

impl Statement {
    pub(crate) fn new(sql: String, columns: Vec<ResultColumn>, rows: u64) -> Self {
        Self { sql, columns, limits: Limits { rows }, ..Self::default() }
    }

    /// Adds its warnings, and the time zone if it depends on that.
    pub(crate) fn with_final_notes(mut self, clock: &Clock) -> Self {
        self.notes.extend(self.freshness.warnings.iter().cloned());
        let note = |zone| format!("dates without an offset are interpreted in time zone {zone}");
        self.notes.extend(clock.used_zone().map(note));
        self
    }
}
