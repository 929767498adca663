//! What a result is subject to, because it follows the records of the rollup job.

use std::{collections::BTreeSet, ops::Range};

use metaflow_counting::sql::Seconds;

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
    /// A note, if rows from `Progress::late_since` on wait for the job.
    pub late: Option<String>,
    /// The shortest range of Unix seconds that has all rows that it reads. `None` if it only reads names.
    pub seconds: Option<Range<i64>>,
    /// The part of that in which a loss of rows affects it.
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
fn hull(one: Option<Seconds>, other: Option<Seconds>) -> Option<Seconds> {
    one.into_iter().chain(other).reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
}
