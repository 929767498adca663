//! Finds the minutes to compute, by comparing the tables' row counts with those in the manifest.
//!
//! Only more rows make a minute due. Fewer mean that some have expired, or that a shard is unreachable,
//! which must not change its result. The exception are the duplicates that a shard reports to have deleted.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use metaflow_schema::{rollup::INPUT_TABLES, tables::rollup::MANIFEST};
use serde::{Deserialize, Deserializer};
use tokio::time::Instant;

use super::{Inputs, MINUTE, PARTIAL_AGE_SECONDS_MAX, RANDOM_BITS, RECENCY};
use crate::{
    choice::sides::{APART_SECONDS, LATE_SECONDS},
    sql::{start_of_minute, table_name, within},
    store::{Deduplicated, Reach, Row, Store, rows},
};

/// Most late rows are at most this old.
const RECENT_SECONDS: u32 = 300;
/// The periods that the tables' sort keys start with, and their seconds.
const KEY_PERIODS: [(&str, u32); 3] = [
    ("toStartOfMinute(time)", 60),
    ("toStartOfFiveMinutes(time)", 300),
    ("toStartOfFifteenMinutes(time)", 900),
];
/// A batch spans at most this long.
pub(super) const BATCH_SECONDS_MAX: u32 = 2_700;
/// It takes more minutes only while it has fewer rows, which take ClickHouse some seconds.
const BATCH_ROWS_MAX: u64 = 20_000_000;
/// Over a shorter distance, the rows that two batches compare would overlap.
const BATCH_GAP_SECONDS_MAX: u32 = 600;
/// How far the clocks of two store servers may differ.
const SKEW_SECONDS_MAX: u32 = 5;

/// Which minutes are searched.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    All,
    /// Those from shortly before this second.
    Since(u32),
}

/// The latest manifest row of a minute.
#[derive(Debug, Clone, Copy, Row, Deserialize)]
pub(super) struct Published {
    minute: u32,
    generation: u64,
    #[serde(deserialize_with = "inputs")]
    pub(super) inputs: Inputs,
    pub(super) digest: u64,
    pub(super) missing_regions: u8,
    /// Whether it may include rows that have been deleted as duplicates.
    #[serde(skip)]
    pub(super) has_duplicates: bool,
}

/// The rows that were computed in an hour or a minute.
#[derive(Row, Deserialize)]
struct Computed {
    start: u32,
    #[serde(deserialize_with = "inputs")]
    rows: Inputs,
}

/// The minutes to compute, each with its number of rows.
#[derive(Debug, Default)]
pub(super) struct DueMinutes {
    /// Never computed. They go first, because queries read raw rows from the earliest of them on.
    missing: BTreeMap<u32, u64>,
    /// Computed before some of their rows arrived.
    stale: BTreeMap<u32, u64>,
    /// The generations of the stale minutes that were computed without a shard that now responds.
    partial: BTreeMap<u32, u64>,
}

/// Limits the batches of one round.
pub(super) struct Allowance {
    deadline: Instant,
    has_taken_stale: bool,
}

impl Allowance {
    pub(super) fn new(deadline: Instant) -> Self {
        Self { deadline, has_taken_stale: false }
    }

    /// Late rows get one batch even after the deadline. Otherwise they would never have their turn in a store
    /// that is so slow that each round finds a new minute.
    pub(super) fn next_batch(&mut self, due: &mut DueMinutes, now: Instant) -> Option<Range<u32>> {
        let is_first_stale = due.missing.is_empty() && !std::mem::replace(&mut self.has_taken_stale, true);
        (now < self.deadline || is_first_stale).then(|| due.take_batch()).flatten()
    }
}

impl DueMinutes {
    pub(super) fn is_empty(&self) -> bool {
        self.missing.is_empty() && self.stale.is_empty()
    }

    pub(super) fn first_missing(&self) -> Option<u32> {
        self.missing.keys().next().copied()
    }

    pub(super) fn stale(&self) -> (u32, u32) {
        let ends = self.stale.keys().next().zip(self.stale.keys().next_back());
        ends.map_or((0, 0), |(first, last)| (*first, last + MINUTE))
    }

    /// The minutes whose sides the rows of a batch can change, as far as no later batch covers them.
    pub(super) fn revised_by(&self, batch: &Range<u32>, until: u32) -> Range<u32> {
        // A client's timeout also decides the side of the minutes in which the server may yet respond.
        let end = batch.end.saturating_add(LATE_SECONDS).min(until);
        let next = self.missing.range(batch.end..).next().map_or(end, |(minute, _)| *minute);
        batch.start.saturating_sub(APART_SECONDS)..end.min(next)
    }

    /// Removes the most urgent minute and those that follow it closely, and returns their range.
    fn take_batch(&mut self) -> Option<Range<u32>> {
        let first = self.first_missing().or_else(|| self.stale.keys().next().copied())?;
        // The minutes before it are compared anyway.
        let start =
            self.stale.range(first.saturating_sub(2 * MINUTE)..first).next().map_or(first, |(it, _)| *it);
        let (mut end, mut rows) = (start, 0);
        let mut candidates: BTreeMap<u32, u64> = BTreeMap::new();
        for minutes in [&self.missing, &self.stale] {
            candidates.extend(minutes.range(start..start.saturating_add(BATCH_SECONDS_MAX)));
        }
        for (minute, more) in candidates {
            if minute > first && (minute > end + BATCH_GAP_SECONDS_MAX || rows + more > BATCH_ROWS_MAX) {
                break;
            }
            (end, rows) = (minute + MINUTE, rows + more);
            self.missing.remove(&minute);
            self.stale.remove(&minute);
        }
        Some(start..end)
    }
}

pub(super) async fn due_minutes(store: &impl Store, until: u32, scope: Scope) -> Result<DueMinutes> {
    let ranges = match scope {
        Scope::All => grown_partitions(store, until).await?,
        Scope::Since(second) => {
            let recent = second.min(until).saturating_sub(RECENT_SECONDS)..until;
            INPUT_TABLES.map(|_| vec![recent.clone()])
        }
    };
    let mut due = DueMinutes::default();
    if store.shards().is_distributed() {
        for (minute, rows, generation) in partial_minutes(store, until).await? {
            due.stale.insert(minute, rows);
            due.partial.insert(minute, generation);
        }
    }
    for Deduplicated { seconds, .. } in store.deduplicated() {
        let minutes = published(store, &(seconds.start / MINUTE * MINUTE..seconds.end)).await?;
        let outdated = minutes.into_values().filter(|known| known.has_duplicates);
        due.stale.extend(outdated.map(|known| (known.minute, known.inputs.iter().sum())));
    }
    let stored = rows_by_minute(store, &ranges).await?;
    let Some((first, _)) = stored.first_key_value() else { return Ok(due) };
    let published = published(store, &(*first..until)).await?;
    for (minute, inputs) in stored {
        let minutes = match published.get(&minute) {
            None => &mut due.missing,
            Some(known) if inputs.iter().zip(known.inputs).any(|(now, then)| *now > then) => &mut due.stale,
            Some(_) => continue,
        };
        minutes.insert(minute, inputs.iter().sum());
    }
    Ok(due)
}

/// The rows of each minute, given some ranges for each of [`INPUT_TABLES`].
pub(super) async fn rows_by_minute(
    store: &impl Store,
    ranges: &[Vec<Range<u32>>; INPUT_TABLES.len()],
) -> Result<BTreeMap<u32, Inputs>> {
    let counts = INPUT_TABLES.iter().zip(ranges).enumerate();
    let counts: Vec<_> = counts
        .map(|(at, (table, ranges))| {
            let ranges: Vec<_> = ranges.iter().map(within).collect();
            format!(
                "SELECT {at} AS source, {} AS minute, count() FROM {} WHERE {} GROUP BY minute",
                start_of_minute(table),
                table_name(table),
                ranges.join(" OR "),
            )
        })
        .collect();
    counted_rows(store, &counts.join(" UNION ALL ")).await
}

/// Accepts the partial minutes of a batch that has just been computed, if their raw rows are gone. Otherwise
/// they would stay due, and keep queries from reading the rollups of all later minutes.
pub(super) async fn settle(store: &impl Store, due: &DueMinutes, batch: &Range<u32>) -> Result<()> {
    if due.partial.range(batch.clone()).next().is_none() {
        return Ok(());
    }
    let (missing, mut lines) = (store.shards().missed, String::new());
    for (minute, Published { generation, inputs, digest, missing_regions, .. }) in
        published(store, batch).await?
    {
        if due.partial.get(&minute) == Some(&generation) && usize::from(missing_regions) > missing {
            tracing::warn!(minute, "keeping rollups that were computed without a shard: raw rows are gone");
            lines += &format!("{minute}\t{MINUTE}\t{generation}\t{inputs:?}\t{digest}\t{missing}\t\t\t[]\n");
        }
    }
    store.insert(&MANIFEST, &lines).await
}

/// The minutes that were computed without a shard that now responds, with their rows and generation.
async fn partial_minutes(store: &impl Store, until: u32) -> Result<Vec<(u32, u64, u64)>> {
    let sql = format!(
        "SELECT toUInt32(time), arraySum(argMax(inputs, generation)), max(generation) FROM {} \
         WHERE width = {MINUTE} AND {} GROUP BY time HAVING argMax(missing_regions, {RECENCY}) > {}",
        table_name(&MANIFEST),
        within(&(until.saturating_sub(PARTIAL_AGE_SECONDS_MAX)..until)),
        store.shards().unreachable,
    );
    rows(store, Reach::Server, &sql).await
}

/// This region's latest generation of each minute in a range.
pub(super) async fn published(store: &impl Store, range: &Range<u32>) -> Result<BTreeMap<u32, Published>> {
    let sql = format!(
        "SELECT toUInt32(time) AS minute, generation, inputs, digest, missing_regions FROM {} \
         WHERE width = {MINUTE} AND {} ORDER BY time, {RECENCY} DESC LIMIT 1 BY time",
        table_name(&MANIFEST),
        within(range),
    );
    let latest: Vec<Published> = rows(store, Reach::Server, &sql).await?;
    let deduplicated = store.deduplicated();
    let entry = |known: Published| {
        let is_outdated_by = |Deduplicated { seconds, time }: &Deduplicated| {
            (seconds.start / MINUTE * MINUTE..seconds.end).contains(&known.minute)
                && (known.generation >> RANDOM_BITS) / 1_000 < u64::from(time + SKEW_SECONDS_MAX)
        };
        (known.minute, Published { has_duplicates: deduplicated.iter().any(is_outdated_by), ..known })
    };
    Ok(latest.into_iter().map(entry).collect())
}

/// For each table, the recent minutes, and the partitions with more earlier rows than were computed.
///
/// Their totals come from metadata and the primary index. The latest partition always has new rows, so it is
/// compared without its recent minutes.
async fn grown_partitions(store: &impl Store, until: u32) -> Result<[Vec<Range<u32>>; INPUT_TABLES.len()]> {
    let periods = INPUT_TABLES.map(|table| {
        let period = KEY_PERIODS.into_iter().find(|(key, _)| table.order_by.contains(key));
        period.expect("raw rows are sorted by a period")
    });
    let recents = periods.map(|(_, seconds)| until.saturating_sub(APART_SECONDS) / seconds * seconds);
    let partitions = INPUT_TABLES.map(|table| {
        table.partition.key().zip(table.partition.seconds()).expect("raw rows are partitioned by time")
    });
    let counts = INPUT_TABLES.iter().zip(partitions).enumerate().map(|(at, (table, (start, length)))| {
        let (period, recent) = (periods[at].0, recents[at]);
        let (name, latest) = (table_name(table), recent / length * length);
        format!(
            "SELECT {at} AS source, toUInt32({start}), count() FROM {name} WHERE {start} < \
             toDateTime({latest}) GROUP BY {start} UNION ALL SELECT {at}, toUInt32({latest}), count() FROM \
             {name} WHERE {period} >= toDateTime({latest}) AND {period} < toDateTime({recent})"
        )
    });
    let stored = counted_rows(store, &counts.collect::<Vec<_>>().join(" UNION ALL ")).await?;
    // By hour, and by minute where that is recent for some of the tables.
    let earliest = recents.into_iter().fold(until, u32::min);
    let sql = format!(
        "SELECT toUInt32(if(time < {earliest}, toStartOfHour(time), time)) AS start, sumForEach(latest) AS \
         rows FROM (SELECT time, argMax(inputs, generation) AS latest FROM {} WHERE width = {MINUTE} AND {} \
         GROUP BY time) GROUP BY start",
        table_name(&MANIFEST),
        within(&(stored.keys().copied().fold(earliest, u32::min)..until)),
    );
    let computed: Vec<Computed> = rows(store, Reach::Server, &sql).await?;
    let computed = BTreeMap::from_iter(computed.into_iter().map(|period| (period.start, period.rows)));
    Ok(std::array::from_fn(|at| {
        let recent = recents[at];
        let grown = stored.iter().filter(|(_, rows)| rows[at] > 0).filter_map(|(&start, rows)| {
            let partition = start..start.saturating_add(partitions[at].1).min(recent);
            let known: u64 = computed.range(partition.clone()).map(|(_, inputs)| inputs[at]).sum();
            // Lost rows could hide late ones, of which the last minutes get most.
            (rows[at] > known || rows[at] < known && partition.end >= earliest).then_some(partition)
        });
        let mut ranges = Vec::<Range<u32>>::new();
        for range in grown.chain(std::iter::once(recent..until)) {
            match ranges.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => ranges.push(range),
            }
        }
        ranges
    }))
}

/// Runs a query for rows of a table's index, a time and a count, over all shards.
async fn counted_rows(store: &impl Store, sql: &str) -> Result<BTreeMap<u32, Inputs>> {
    let mut counts = BTreeMap::<u32, Inputs>::new();
    for (table, time, count) in rows::<(u8, u32, u64)>(store, Reach::Shards, sql).await? {
        counts.entry(time).or_default()[usize::from(table)] += count;
    }
    Ok(counts)
}

/// Another release may have recorded fewer or more tables.
fn inputs<'de, D: Deserializer<'de>>(array: D) -> Result<Inputs, D::Error> {
    let recorded = Vec::<u64>::deserialize(array)?;
    Ok(std::array::from_fn(|at| recorded.get(at).copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The batches for these minutes, each of which has `rows` rows.
    fn batches(missing: &[u32], stale: &[u32], rows: u64) -> Vec<Range<u32>> {
        let minutes = |all: &[u32]| all.iter().map(|minute| (minute * MINUTE, rows)).collect();
        let mut due =
            DueMinutes { missing: minutes(missing), stale: minutes(stale), ..DueMinutes::default() };
        std::iter::from_fn(|| due.take_batch()).map(|it| it.start / MINUTE..it.end / MINUTE).collect()
    }

    #[test]
    fn new_minutes_go_before_late_rows_and_batches_are_bounded() {
        assert_eq!(batches(&[100], &[5, 7, 99], 1), [99..101, 5..8]);
        assert_eq!(batches(&(0..70).collect::<Vec<_>>(), &[], 1), [0..45, 45..70]);
        assert_eq!(batches(&[0, 1, 2], &[], BATCH_ROWS_MAX / 2), [0..2, 2..3]);
        assert_eq!(batches(&[0, 1], &[], BATCH_ROWS_MAX * 2), [0..1, 1..2]);
    }

    #[test]
    fn a_batch_leaves_the_rest_of_a_backlog_to_the_next_one() {
        let missing = (10..14).map(|minute| (minute * MINUTE, BATCH_ROWS_MAX / 2)).collect();
        let mut due = DueMinutes { missing, ..DueMinutes::default() };
        let revised = std::iter::from_fn(|| due.take_batch().map(|it| due.revised_by(&it, 100 * MINUTE)));
        assert_eq!(Vec::from_iter(revised.map(|it| it.start / MINUTE..it.end / MINUTE)), [8..12, 10..24]);
    }

    #[test]
    fn late_rows_get_a_batch_although_the_new_minute_has_used_up_the_round() {
        let minutes = |all: &[u32]| all.iter().map(|minute| (minute * MINUTE, 1)).collect();
        let mut due =
            DueMinutes { missing: minutes(&[100]), stale: minutes(&[5, 70]), ..DueMinutes::default() };
        let (start, second) = (Instant::now(), std::time::Duration::from_secs(1));
        let mut allowance = Allowance::new(start + second);
        let first_minutes =
            [0, 2, 3].map(|at| Some(allowance.next_batch(&mut due, start + second * at)?.start / MINUTE));
        assert_eq!(first_minutes, [Some(100), Some(5), None]);
    }
}
