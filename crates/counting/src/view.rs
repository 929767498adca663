//! All that the planner knows about the store, and the time at which counted figures end.
//!
//! A statement is a function of its query and a [`StoreView`]. [`crate::job::view`] reads the view.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use metaflow_schema::{
    Table,
    ddl::{DROPPED, dropped_key},
    retention::Retention,
    rollup::{Level, ROLLUPS, Rollup},
    rows::BUFFER_SECONDS,
    tables::{
        APPLICATION_MAP_1M, APPLICATION_MAP_1S, L4_FLOW_LOG, L7_FLOW_LOG, LOGS, SPANS, rollup::MANIFEST,
    },
};

use crate::{
    rules::{findings::Findings, stand_ins::StandIns},
    sql::{Seconds, table_name},
};

/// The end of counted figures advances in steps of this length.
pub const WINDOW_SECONDS: u32 = 10;
/// Rows reach the store this much later than their requests end.
const DELAY_SECONDS: u32 = BUFFER_SECONDS + 2;
/// The tables whose latest rows are searched from the end of the range.
pub static LISTED_TABLES: [&Table; 4] = [&L7_FLOW_LOG, &L4_FLOW_LOG, &SPANS, &LOGS];

/// The state of the store that a query is compiled for.
#[derive(Debug, Clone, Default)]
pub struct StoreView {
    pub retention: Retention,
    /// Whether all shards are known to be in one region. Each region has its own IDs for the same names.
    pub is_one_region: bool,
    /// `None` until the rollup job has run. Queries then read raw rows.
    pub rollups: Option<Progress>,
    pub contents: Arc<Contents>,
}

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

/// What the store holds.
#[derive(Debug, Default)]
pub struct Contents {
    /// The start of the latest published minute.
    pub last_minute: u32,
    /// The findings of the closed minutes, by hour or day. `None` if they are unknown.
    pub closed: Option<Vec<(Range<u32>, Arc<Findings>)>>,
    pub open: Findings,
    /// By [`Fact`] and the table's [`dropped_key`] or the period's start, as [`Fact::select`] returns them.
    pub facts: BTreeMap<(u8, u32), i64>,
}

/// A number that describes one table, or one period.
#[derive(Debug, Clone, Copy)]
pub enum Fact {
    /// The end of the last partition that was dropped to free disk space.
    DroppedUntil,
    /// For a rollup's minutes, the Unix second of its first traffic, if that is in the first window.
    FirstSecond,
    /// For raw request metrics, the Unix second before which their single spans may be gone.
    SpansLostUntil,
    Rows,
    /// For the manifest, the start of its first window, and for raw metrics, the time of their first row.
    Start,
    /// A number that changes whenever a window is published that starts in a minute. Older ones are only
    /// known by the hour or day.
    MinuteGenerations,
    HourGenerations,
    DayGenerations,
}

/// Counted figures of a range stay the same for as long as this does, apart from their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Version {
    generations: i64,
    dropped: i64,
    /// The counted end, if the range has open minutes.
    open_until: Option<i64>,
}

/// The facts on generations, with the length of their periods.
const GENERATIONS: [(Fact, u32); 3] =
    [(Fact::MinuteGenerations, 60), (Fact::HourGenerations, 3_600), (Fact::DayGenerations, 86_400)];

/// The end of the newest window whose rows have reached the store at a Unix second.
pub fn window_end(now_seconds: u32) -> u32 {
    now_seconds.saturating_sub(DELAY_SECONDS) / WINDOW_SECONDS * WINDOW_SECONDS
}

/// The seconds from a Unix second until [`window_end`] advances.
pub fn seconds_to_next_window(now_seconds: u32) -> u32 {
    window_end(now_seconds) + WINDOW_SECONDS + DELAY_SECONDS - now_seconds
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

impl StoreView {
    /// The Unix second at which counted figures end: with the newest window, or with the closed minutes.
    pub fn counted_until(&self, now_seconds: u32) -> i64 {
        self.closed_until().max(window_end(now_seconds).into())
    }

    /// The end of the minutes that have sums.
    pub fn summed_until(&self) -> u32 {
        self.rollups.map_or(0, |progress| progress.minutes_until)
    }

    /// The version of a range's figures at a time.
    pub fn version(&self, range: &Range<u32>, now_seconds: u32) -> Version {
        let sum = |fact: Fact, keys: Range<u32>| {
            let facts = self.contents.facts.range((fact as u8, keys.start)..(fact as u8, keys.end));
            facts.fold(0, |sum: i64, (_, value)| sum.wrapping_add(*value))
        };
        let generations =
            GENERATIONS.map(|(fact, length)| sum(fact, range.start / length * length..range.end));
        Version {
            generations: generations.into_iter().fold(0, i64::wrapping_add),
            dropped: sum(Fact::DroppedUntil, 0..u32::MAX),
            open_until: (range.end > self.summed_until()).then(|| self.counted_until(now_seconds)),
        }
    }

    /// When the store's data starts: with a rollup's own traffic if the first minute has any, and otherwise
    /// with the other's. Until that minute has closed, the raw rows tell.
    pub fn first_second(&self, own: &Rollup) -> Option<i64> {
        let known = |fact, table| self.fact(fact, table).filter(|second| *second > 0);
        let mut rollups = [own].into_iter().chain(&ROLLUPS);
        if let Some(start) = known(Fact::Start, &MANIFEST) {
            return rollups.find_map(|rollup| known(Fact::FirstSecond, rollup.minutes)).or(Some(start));
        }
        let start = raw_metrics().filter_map(|table| known(Fact::Start, table)).min()? / 60 * 60;
        let mut seconds = rollups.filter_map(|rollup| known(Fact::Start, rollup.raw_seconds));
        seconds.find(|second| *second < start + 60).or(Some(start))
    }

    /// The end of the minutes whose sides the job has compared. Their sums end earlier while it works off a
    /// backlog, and while regions disagree.
    pub fn closed_until(&self) -> i64 {
        self.rollups.map_or(0, |progress| progress.minutes_until.max(self.contents.last_minute)).into()
    }

    /// What the job has found in a range, and in the rest of its hours or days.
    pub fn findings(&self, range: &Seconds) -> Findings {
        let Some(closed) = &self.contents.closed else { return Findings::unknown() };
        let mut found = Findings::default();
        for (period, findings) in closed {
            if i64::from(period.start) < range.end && range.start < period.end.into() {
                found.merge(findings);
            }
        }
        if range.end > self.closed_until() {
            found.merge(&self.contents.open);
        }
        found
    }

    pub fn fact(&self, fact: Fact, table: &Table) -> Option<i64> {
        self.contents.facts.get(&(fact as u8, dropped_key(table))).copied()
    }
}

impl Fact {
    /// A statement for all facts, as rows of a fact, a table and a value. It reads little but metadata.
    /// [`Self::SpansLostUntil`] only matters if some findings need a join.
    pub fn select(needs_join: bool) -> String {
        let of_table = |fact: Self, table: &Table, query: String| {
            format!("SELECT toUInt8({}), toUInt32({}), * FROM ({query})", fact as u8, dropped_key(table))
        };
        let mut queries = vec![format!(
            "SELECT toUInt8({}), * FROM (SELECT table_number, toInt64(max(version)) FROM {DROPPED} GROUP BY \
             table_number)",
            Self::DroppedUntil as u8
        )];
        queries.push(generations());
        queries.push(of_table(
            Self::Start,
            &MANIFEST,
            format!("SELECT toInt64(assumeNotNull(({})))", first_window()),
        ));
        for rollup in &ROLLUPS {
            queries.push(of_table(Self::FirstSecond, rollup.minutes, first_second(rollup)));
        }
        for table in raw_metrics() {
            let query = format!("SELECT toInt64(toUInt32(min(time))) FROM {}", table_name(table));
            queries.push(of_table(Self::Start, table, query));
        }
        for table in [&APPLICATION_MAP_1S, &APPLICATION_MAP_1M].into_iter().filter(|_| needs_join) {
            queries.push(of_table(Self::SpansLostUntil, table, StandIns::dropped_until(table)));
        }
        for table in LISTED_TABLES {
            queries.push(of_table(
                Self::Rows,
                table,
                format!("SELECT toInt64(count()) FROM {}", table_name(table)),
            ));
        }
        queries.join(" UNION ALL ")
    }
}

fn raw_metrics() -> impl Iterator<Item = &'static Table> {
    ROLLUPS.iter().flat_map(|rollup| [rollup.raw_seconds, rollup.raw_minutes])
}

/// A query for the start of the first published window, or 0. Hours may outlive their minutes.
fn first_window() -> String {
    format!(
        "SELECT if(hour > 0 AND hour + 3600 <= minute, hour, minute) FROM (SELECT \
         toUInt32(minIf(time, width = 60)) AS minute, toUInt32(minIf(time, width = 3600)) AS hour FROM {})",
        table_name(&MANIFEST)
    )
}

/// A query for the Unix second of a rollup's first traffic in that window, or 0.
fn first_second(rollup: &Rollup) -> String {
    format!(
        "SELECT toInt64(toUInt32(min(first_time))) FROM {} WHERE level = {} AND time = \
         toDateTime(assumeNotNull(({})), 'UTC')",
        table_name(rollup.minutes),
        Level::Service as u8,
        first_window(),
    )
}

/// A query for the rows of the [`GENERATIONS`]: by minute for over two hours, and by hour for over a day.
/// They are sums, so a period's stays the same when it replaces those of its parts.
fn generations() -> String {
    let [minutes, hours, days] = GENERATIONS.map(|(fact, _)| fact as u8);
    format!(
        "SELECT multiIf(length = 60, {minutes}, length = 3600, {hours}, {days}), toUInt32(start), \
         digest FROM (WITH assumeNotNull((SELECT toUInt32(max(time)) FROM {0})) AS latest, \
         toUInt32(time) AS second SELECT multiIf(intDiv(second, 3600) + 2 >= intDiv(latest, 3600), 60, \
         intDiv(second, 86400) + 1 >= intDiv(latest, 86400), 3600, 86400) AS length, intDiv(second, length) \
         * length AS start, reinterpretAsInt64(sum(generation)) AS digest FROM {0} GROUP BY length, start)",
        table_name(&MANIFEST)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_window_ended_between_7_and_17_seconds_ago() {
        assert_eq!([1_006, 1_007, 1_016, 1_017].map(window_end), [990, 1_000, 1_000, 1_010]);
        assert_eq!([1_006, 1_007].map(seconds_to_next_window), [1, 10]);
    }

    #[test]
    fn a_version_changes_with_the_generations_of_its_range_and_while_that_is_open() {
        let version = |facts: &[(Fact, u32, i64)], range: Range<u32>, now| {
            let facts = facts.iter().map(|(fact, start, value)| ((*fact as u8, *start), *value)).collect();
            let rollups = Some(Progress { minutes_until: 7_200, ..Progress::default() });
            let contents = Contents { facts, ..Contents::default() }.into();
            StoreView { rollups, contents, ..StoreView::default() }.version(&range, now)
        };
        let minutes =
            |second| [(Fact::MinuteGenerations, 3_600, 5), (Fact::MinuteGenerations, 3_660, second)];
        for (range, is_changed) in [(3_600..3_660, false), (3_650..3_670, true), (3_670..3_680, true)] {
            let [before, after] =
                [6, 7].map(|generation| version(&minutes(generation), range.clone(), 7_300));
            assert_eq!(before != after, is_changed, "{range:?}");
        }
        let hour = [(Fact::HourGenerations, 3_600, 11)];
        assert_eq!(version(&hour, 3_600..7_200, 7_300), version(&minutes(6), 3_600..7_200, 9_000));
        assert_eq!(version(&hour, 7_200..7_210, 7_217), version(&hour, 7_200..7_210, 7_226));
        assert_ne!(version(&hour, 7_200..7_210, 7_226), version(&hour, 7_200..7_210, 7_227));
    }
}
