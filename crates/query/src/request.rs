//! What a query is compiled with, apart from its text and the state of the store.

use crate::look::Look;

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
    /// Whether the statement may be [`crate::distributed`] over shards.
    pub is_distributed: bool,
}

impl Request<'_> {
    /// For any database, in UTC, on one shard.
    pub const fn at(now_seconds: u32) -> Self {
        Self { database: None, now_seconds, timezone: None, is_distributed: false }
    }
}

/// How the ranges of an SQL query are read.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Whether a range that only has a start ends at `now()`, as counted figures then do. A rule is evaluated
    /// for a time in the past, and must not count the rows that have been stored since.
    pub ends_ranges_now: bool,
    /// How far back a query for the latest rows may be [`crate::Narrowed`]. `None` reads its whole range.
    pub look: Option<Look>,
}
