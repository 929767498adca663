//! All that the planner knows about the store, and the time at which counted figures end.
//!
//! A statement is a function of its query and a [`StoreView`]. `actors::store::rollup::view` reads the view.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use metaflow_schema::{
    Table, catalog,
    ddl::{DROPPED, dropped_key},
    retention::Retention,
    rollup::{Level, ROLLUPS, Rollup},
    rows::BUFFER_SECONDS,
    tables::{
        APPLICATION_MAP_1M, APPLICATION_MAP_1S, L4_FLOW_LOG, L7_FLOW_LOG, LOGS, SPANS, rollup::MANIFEST,
    },
};

use crate::{
    render::counting::{Seconds, findings::Findings, name, stand_ins::StandIns},
    rollup::Progress,
};

/// The end of counted figures advances in steps of this length.
pub const WINDOW_SECONDS: u32 = 10;
/// Rows reach the store this much later than their requests end.
const DELAY_SECONDS: u32 = BUFFER_SECONDS + 2;
/// The tables whose latest rows are searched from the end of the range.
pub(crate) static LISTED_TABLES: [&Table; 4] = [&L7_FLOW_LOG, &L4_FLOW_LOG, &SPANS, &LOGS];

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

/// What the store holds.
#[derive(Debug, Default)]
pub struct Contents {
    /// The start of the latest published minute.
    pub last_minute: u32,
    /// The findings of the closed minutes, by hour or day. `None` if they are unknown.
    pub closed: Option<Vec<(Range<u32>, Arc<Findings>)>>,
    pub open: Findings,
    /// By [`Fact`] and the table's [`dropped_key`], as [`Fact::select`] returns them.
    pub facts: BTreeMap<(u8, u32), i64>,
}

/// A number that describes one table.
#[derive(Debug, Clone, Copy)]
pub enum Fact {
    /// The end of the last partition that was dropped to free disk space.
    DroppedUntil,
    /// For a rollup's minutes, the Unix second of its first traffic.
    FirstSecond,
    /// For raw request metrics, the Unix second before which their single spans may be gone.
    SpansLostUntil,
    Rows,
}

/// The end of the newest window whose rows have reached the store at a Unix second.
pub fn window_end(now_seconds: u32) -> u32 {
    now_seconds.saturating_sub(DELAY_SECONDS) / WINDOW_SECONDS * WINDOW_SECONDS
}

/// The seconds from a Unix second until [`window_end`] advances.
pub fn seconds_to_next_window(now_seconds: u32) -> u32 {
    window_end(now_seconds) + WINDOW_SECONDS + DELAY_SECONDS - now_seconds
}

/// The numbers of the tables of requests and flows that a query's text may name. A reader of those needs the
/// job's latest decisions before it compiles the query.
pub fn link_tables(text: &str) -> Vec<u32> {
    let words = Vec::from_iter(text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_'));
    let mut numbers = vec![];
    for (at, word) in words.iter().enumerate() {
        let tables = catalog::family(word).into_iter().flat_map(|family| family.tables.iter());
        // Per-second rows are never completed from others, and storing those early costs an idle node.
        let is_by_second = words.get(at + 1) == Some(&"1s");
        let read = tables.filter(|table| !is_by_second || table.interval == Some(1));
        numbers.extend(read.filter(|table| table.field("server_key").is_some()).map(|table| table.number));
    }
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

impl StoreView {
    /// The Unix second at which counted figures end: with the newest window, or with the closed minutes.
    pub fn counted_until(&self, now_seconds: u32) -> i64 {
        self.closed_until().max(window_end(now_seconds).into())
    }

    /// The end of the minutes whose sides the job has compared. Their sums end earlier while it works off a
    /// backlog, and while regions disagree.
    pub(crate) fn closed_until(&self) -> i64 {
        self.rollups.map_or(0, |progress| progress.minutes_until.max(self.contents.last_minute)).into()
    }

    /// What the job has found in a range, and in the rest of its hours or days.
    pub(crate) fn findings(&self, range: &Seconds) -> Findings {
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

    pub(crate) fn fact(&self, fact: Fact, table: &Table) -> Option<i64> {
        self.contents.facts.get(&(fact as u8, dropped_key(table))).copied()
    }
}

impl Fact {
    /// A statement for all facts, as rows of a fact, a table and a value. It reads little but metadata.
    /// [`Self::SpansLostUntil`] only matters if some findings need a join.
    pub fn select(needs_join: bool) -> String {
        let of_table = |fact: Self, table: &Table, query: String| {
            format!("SELECT {}, {}, * FROM ({query})", fact as u8, dropped_key(table))
        };
        let mut queries = vec![format!(
            "SELECT {}, * FROM (SELECT table_number, toString(max(version)) FROM {DROPPED} GROUP BY \
             table_number)",
            Self::DroppedUntil as u8
        )];
        for rollup in &ROLLUPS {
            queries.push(of_table(Self::FirstSecond, rollup.minutes, first_second(rollup)));
        }
        for table in [&APPLICATION_MAP_1S, &APPLICATION_MAP_1M].into_iter().filter(|_| needs_join) {
            queries.push(of_table(Self::SpansLostUntil, table, StandIns::dropped_until(table)));
        }
        for table in LISTED_TABLES {
            queries.push(of_table(
                Self::Rows,
                table,
                format!("SELECT toString(count()) FROM {}", name(table)),
            ));
        }
        queries.join(" UNION ALL ")
    }
}

/// A query for the Unix second of a rollup's first traffic, or else the start of the first window that has
/// rows of any kind. It is 0 without one. Hours may outlive their minutes.
fn first_second(rollup: &Rollup) -> String {
    format!(
        "WITH assumeNotNull((SELECT if(hour > 0 AND hour + 3600 <= minute, hour, minute) FROM (SELECT \
         toUInt32(minIf(time, width = 60)) AS minute, toUInt32(minIf(time, width = 3600)) AS hour FROM {}))) \
         AS start SELECT toString(greatest(start, toUInt32(min(first_time)))) FROM {} WHERE level = {} AND \
         time = toDateTime(start, 'UTC')",
        name(&MANIFEST),
        name(rollup.minutes),
        Level::Service as u8,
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
    fn only_queries_of_requests_and_flows_wait_for_the_job() {
        assert_eq!(link_tables("SELECT 1 FROM flow_log.requests, `l7_flow_log`"), [L7_FLOW_LOG.number]);
        assert!(link_tables("SELECT 1 FROM `vtap_app_port.1m`").contains(&APPLICATION_MAP_1S.number));
        assert_eq!(link_tables("application_map.1s"), [APPLICATION_MAP_1S.number]);
        assert!(link_tables("SELECT requests_total FROM logs, samples").is_empty());
    }
}
