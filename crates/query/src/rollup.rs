//! The pure parts of the rollup job: its statements, and its choice of the side that counts.
//!
//! `docs/design/counting.md` describes the whole, and `actors::store::rollup` runs it.

mod add_up;
pub mod aliases;
pub mod matches;
pub mod observations;
pub mod sidecars;
pub mod sides;
pub mod unreachable;

use std::collections::BTreeSet;
use std::ops::Range;

use metaflow_schema::{Table, Type};

pub use crate::render::counting::{
    Side, findings::Findings, open::choice as open_sides, spans::Spans, stand_ins::StandIns,
};
use crate::render::{
    counting::{self, Generations, Links, Seconds, clients::Clients, open},
    peers,
};
pub use add_up::{Servers, Sources, add_up_minutes, add_up_period, copy_period, sources_with_rows};

/// How far the rollups reach, in Unix seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// All minutes before this are computed.
    pub minutes_until: u32,
    /// All hours and whole days before this are computed.
    pub hours_until: u32,
    /// The start and the end of the minutes whose late rows the job has not caught up with. Both are 0 if
    /// there are none.
    pub stale: (u32, u32),
    /// The first closed minute for which a node has just inserted rows, which the job may not have seen.
    pub late_since: Option<u32>,
}

/// What a statement's counts are subject to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The Unix second at which the figures end, if their range ends later.
    pub counted_until: Option<u32>,
    /// From this Unix second on, the job has yet to see some rows: counts may be too low, but never too high.
    pub provisional_since: Option<u32>,
    /// A warning, if the rollups are behind in the statement's range.
    pub lag: Option<String>,
    /// What waiting will not change, such as dropped rows in the statement's range.
    pub warnings: BTreeSet<String>,
    /// A note, if rows from [`Progress::late_since`] on wait for the job.
    pub late: Option<String>,
    /// See [`crate::Statement::seconds`].
    pub seconds: Option<Range<i64>>,
    pub retained: Retained,
}

/// The shortest ranges of Unix seconds with the rows that a statement reads, within their retention.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retained {
    pub raw: Option<Range<i64>>,
    pub rollups: Option<Range<i64>>,
}

impl Retained {
    pub(crate) fn merge(&mut self, other: Self) {
        self.raw = hull(self.raw.take(), other.raw);
        self.rollups = hull(self.rollups.take(), other.rollups);
    }
}

impl Progress {
    /// A minute is normally computed within 20 seconds of its end. This leaves time for another node to take
    /// over.
    pub const LAG_SECONDS_MAX: u32 = 300;

    /// How far behind the rollups are at `now`, if that is more than normal.
    pub fn lag_seconds(&self, now: u32) -> Option<u32> {
        Some(now.saturating_sub(self.minutes_until)).filter(|lag| *lag > Self::LAG_SECONDS_MAX)
    }
}

impl Freshness {
    /// Adds what another statement for the same response is subject to.
    pub fn merge(&mut self, other: Self) {
        self.provisional_since = self.provisional_since.into_iter().chain(other.provisional_since).min();
        self.lag = self.lag.take().or(other.lag);
        self.warnings.extend(other.warnings);
        self.late = self.late.take().or(other.late);
        self.counted_until = self.counted_until.into_iter().chain(other.counted_until).min();
        self.seconds = hull(self.seconds.take(), other.seconds);
        self.retained.merge(other.retained);
    }
}

/// The shortest range that contains both.
pub(crate) fn hull(one: Option<Seconds>, other: Option<Seconds>) -> Option<Seconds> {
    one.into_iter().chain(other).reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
}

/// The condition that `time` is in a range of Unix seconds.
pub fn within(range: &Range<u32>) -> String {
    counting::within(&seconds(range))
}

/// An expression for the Unix second at which a row's minute starts.
pub fn start_of_minute(table: &Table) -> &'static str {
    match table.columns().iter().find(|it| it.name == "time").map(|it| it.cells) {
        // ClickHouse divides unsigned numbers twice as fast as the signed ones inside these types.
        Some(Type::Micros) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000) * 60)",
        Some(Type::Nanos) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000000) * 60)",
        _ => "toUInt32(toStartOfMinute(time))",
    }
}

/// A statement whose result is for [`Spans::parse`].
pub fn find_spans(table: &Table, range: &Range<u32>) -> String {
    Spans::select(table, &seconds(range))
}

/// A statement whose result is for [`StandIns::parse`], given the result of [`find_spans`]. It
/// compares the spans of all tables with the agents' rows in `metrics`.
pub fn find_stand_ins(metrics: &'static Table, range: &Range<u32>, spans: Spans) -> String {
    StandIns::select(metrics, &seconds(range), spans)
}

/// A statement whose result is for [`Sources::spans_from`].
pub fn find_dropped_spans(table: &Table) -> String {
    StandIns::dropped_until(table)
}

/// A statement whose result is 1 if agents have clients that spans may name.
pub fn find_unnamed_clients(table: &'static Table, range: &Range<u32>) -> String {
    Clients { table, range: &seconds(range), servers: "1" }.select_any()
}

/// A statement whose result is for [`Findings::nameable_links`].
pub fn count_nameable_links(tables: &[&'static Table], range: &Range<u32>) -> String {
    peers::count_nameable(tables, &seconds(range))
}

/// A statement for the [`open_sides::Link`]s of the open minutes in a range.
pub fn select_open_links(table: &'static Table, range: &Range<u32>, is_distributed: bool) -> String {
    open::select_links(Links(table), &seconds(range), Generations::Published { is_distributed })
}

pub use counting::name as table_name;

fn seconds(range: &Range<u32>) -> Seconds {
    range.start.into()..range.end.into()
}
