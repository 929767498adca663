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

use metaflow_schema::Type;

use crate::render::counting::{
    self, Seconds,
    clients::Clients,
    stand_ins::{Search, SpanSource, Wanted},
};
pub use crate::render::counting::{Side, open::continues_sides, spans::Spans, stand_ins::StandIns};
pub use add_up::{
    Servers, Sources, StoredSpans, add_up_minutes, add_up_period, copy_period, has_peers_to_name,
    sources_with_rows,
};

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
    /// Whether a recent minute has so many rows that queries rely on what the job has recorded of spans and
    /// sides. Otherwise they search for themselves, and late spans count at once.
    pub is_large: bool,
    /// The first closed minute for which a node has just inserted rows, which the job may not have seen.
    pub late_since: Option<u32>,
}

/// What a statement's counts are subject to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Freshness {
    /// From this Unix second on, the job has yet to see some rows: counts may be too low, but never too high.
    pub provisional_since: Option<u32>,
    /// A warning, if the rollups are behind in the statement's range.
    pub lag: Option<String>,
    /// What waiting will not change, such as dropped rows in the statement's range.
    pub warnings: BTreeSet<String>,
    /// A note, if rows from [`Progress::late_since`] on wait for the job.
    pub late: Option<String>,
    /// Whether the statement makes use of [`crate::StoreState::may_delay_one_sided`].
    pub delays_one_sided: bool,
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
        self.delays_one_sided |= other.delays_one_sided;
        self.seconds = hull(self.seconds.take(), other.seconds);
        self.retained.merge(other.retained);
    }

    /// A note for each kind of rows that wait for the job.
    pub fn delays(&self) -> Vec<String> {
        const ONE_SIDED: &str = "on a fleet this large, rare traffic that only one side observes appears \
                                 when its minute has closed";
        self.late.iter().cloned().chain(self.delays_one_sided.then(|| ONE_SIDED.to_owned())).collect()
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
pub fn start_of_minute(table: &metaflow_schema::Table) -> &'static str {
    match table.columns().iter().find(|it| it.name == "time").map(|it| it.cells) {
        // ClickHouse divides unsigned numbers twice as fast as the signed ones inside these types.
        Some(Type::Micros) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000) * 60)",
        Some(Type::Nanos) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000000) * 60)",
        _ => "toUInt32(toStartOfMinute(time))",
    }
}

/// A statement whose result is for [`Spans::parse`].
pub fn find_spans(table: &metaflow_schema::Table, range: &Range<u32>) -> String {
    Spans::preflight(table, &seconds(range), "1")
}

/// A statement whose result is for [`StandIns::parse`], given the result of [`find_spans`]. It
/// compares the spans of all tables with the agents' rows in `metrics`.
pub fn find_stand_ins(metrics: &'static metaflow_schema::Table, range: &Range<u32>, spans: Spans) -> String {
    let (wanted, source) = (Wanted::Unobserved, SpanSource::All);
    Search { wanted, source, metrics, range: &seconds(range), servers: "1", filter: "1", spans }.preflight()
}

/// A statement whose result is for [`StoredSpans::from`].
pub fn find_dropped_spans(table: &metaflow_schema::Table) -> String {
    StandIns::dropped_until(table)
}

/// A statement whose result is 1 if agents have clients that spans may name.
pub fn find_unnamed_clients(table: &'static metaflow_schema::Table, range: &Range<u32>) -> String {
    Clients { table, range: &seconds(range), servers: "1" }.preflight()
}

pub use counting::name as table_name;

fn seconds(range: &Range<u32>) -> Seconds {
    range.start.into()..range.end.into()
}
