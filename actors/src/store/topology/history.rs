//! Decides whether a server has lost what it had: its disk is an older one, or a table's files are gone.
//!
//! After their writes, nodes record the time on the server, and remember the latest such [`Checkpoint`]. Each
//! run of the server has its own record, so a later checkpoint cannot hide that an earlier one is missing. A
//! loss starts a new *epoch*. That changes the server's ID and ends its origin, as if it had been emptied.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use super::State;

/// Stands for a run in the checkpoint that ends a deletion, so that later checkpoints do not replace it.
pub(in crate::store) const DELETIONS_RUN: u64 = 0;
/// A server's start is computed from two numbers that are rounded down.
const START_TOLERANCE_SECONDS: u64 = 1;
/// Enough for a server that starts several times without its mount.
const EARLIER_IDS_MAX: usize = 16;

/// How far a server had got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub(in crate::store) tables_id: String,
    pub(in crate::store) epoch: u64,
    /// When the server started, in Unix seconds.
    pub(in crate::store) run: u64,
    pub(in crate::store) time_ms: u64,
    /// The tables that the server had before it was emptied, the latest first.
    pub(in crate::store) earlier_ids: Vec<String>,
}

/// What a server has lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRange {
    /// Completes a sentence that starts with "the store".
    pub cause: String,
    /// In Unix seconds. Empty if only tag values are gone, which nodes write again.
    pub seconds: Range<u32>,
}

/// The tables that had rows at a server's last checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::store) struct Census {
    pub(in crate::store) run: u64,
    pub(in crate::store) tables: BTreeMap<String, Partitions>,
}

/// Times are Unix seconds, and 0 in a table without partitions or expiry.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::store) struct Partitions {
    pub(in crate::store) first: u32,
    pub(in crate::store) last: u32,
    /// The number of the latest insert into the last partition, which merges keep.
    pub(in crate::store) block: u64,
    /// When the first row of the last partition expires.
    pub(in crate::store) expiry: u32,
}

/// A server's records of its own past.
#[derive(Debug, Clone, Default)]
pub(in crate::store) struct History {
    /// ClickHouse picks it at random when the tables are created. Empty while they are incomplete.
    pub(in crate::store) tables_id: String,
    pub(in crate::store) epoch: u64,
    /// What the epoch began with.
    pub(in crate::store) loss: Option<LostRange>,
    /// The latest of each run, in Unix milliseconds.
    pub(in crate::store) checkpoints: BTreeMap<u64, u64>,
    pub(in crate::store) census: Census,
    pub(in crate::store) census_version: u64,
}

impl Checkpoint {
    /// What to remember instead of `seen`.
    #[must_use]
    pub fn after(self, seen: Option<&Self>) -> Self {
        let known = seen.into_iter().flat_map(|it| [&it.tables_id].into_iter().chain(&it.earlier_ids));
        let earlier_ids = known.filter(|id| **id != self.tables_id).take(EARLIER_IDS_MAX).cloned().collect();
        Self { earlier_ids, ..self }
    }
}

impl State {
    /// The latest checkpoint.
    pub fn checkpoint(&self) -> Checkpoint {
        let History { tables_id, epoch, checkpoints, .. } = &self.history;
        let latest = checkpoints.iter().max_by_key(|(run, time_ms)| (**time_ms, Reverse(**run)));
        let (run, time_ms) = latest.map_or((0, 0), |(run, time_ms)| (*run, *time_ms));
        Checkpoint { tables_id: tables_id.clone(), epoch: *epoch, run, time_ms, earlier_ids: vec![] }
    }

    /// The epoch that the server must begin and its loss, if it lacks a checkpoint that it had before this
    /// state was requested.
    pub fn rollback(&self, seen: &Checkpoint) -> Option<(u64, LostRange)> {
        let History { tables_id, epoch, checkpoints, loss, .. } = &self.history;
        let is_older = if *tables_id == seen.tables_id {
            (*epoch, checkpoints.get(&seen.run).copied().unwrap_or(0)) < (seen.epoch, seen.time_ms)
        } else {
            let is_known = loss.as_ref().is_some_and(|it| u64::from(it.seconds.end) * 1_000 > seen.time_ms);
            seen.earlier_ids.contains(tables_id) && !is_known
        };
        let last_ms = checkpoints.values().copied().filter(|it| *it < seen.time_ms).max().unwrap_or(0);
        let seconds = seconds(last_ms / 1_000)..seconds(self.now.max(seen.time_ms / 1_000) + 1);
        // The last epoch of earlier tables is unknown, but it is below the time.
        let next =
            if *tables_id == seen.tables_id { seen.epoch + 1 } else { (seen.time_ms / 1_000).max(epoch + 1) };
        is_older.then(|| (next, self.lost("returned with an older disk".to_owned(), seconds)))
    }

    /// A mirror that has not been seeded also still lacks what it lacked before.
    fn lost(&self, cause: String, range: Range<u32>) -> LostRange {
        if self.origin.is_some() || self.members.is_empty() {
            return LostRange { cause, seconds: range };
        }
        let start = self.history.loss.as_ref().map_or(0, |it| it.seconds.start).min(range.start);
        LostRange { cause, seconds: start..range.end.max(seconds(self.now + 1)) }
    }

    /// Identifies the server's current run.
    pub(in crate::store) fn run(&self) -> u64 {
        let (start, known) = (self.now.saturating_sub(self.uptime_seconds), self.history.census.run);
        if start.abs_diff(known) <= START_TOLERANCE_SECONDS { known } else { start }
    }

    /// Whether its tables have not been checked since it started.
    pub(in crate::store) fn has_restarted(&self) -> bool {
        self.run() != self.history.census.run
    }

    /// The tables that lack their latest insert of the last checkpoint, although it has not expired.
    pub(in crate::store) fn shrunk_tables(
        &self,
        found: &BTreeMap<String, Partitions>,
    ) -> BTreeMap<String, Partitions> {
        let has_shrunk = |(name, before): &(&String, &Partitions)| {
            let is_intact = |now: &Partitions| {
                (now.last, now.block) >= (before.last, before.block) && now.first <= before.last
            };
            (before.expiry == 0 || u64::from(before.expiry) > self.now)
                && !found.get(*name).is_some_and(is_intact)
        };
        self.history.census.tables.iter().filter(has_shrunk).map(|(name, it)| (name.clone(), *it)).collect()
    }

    /// The epoch that the server must begin and its loss, if it has lost these tables.
    pub(in crate::store) fn loss_of(
        &self,
        tables: &BTreeMap<String, Partitions>,
    ) -> Option<(u64, LostRange)> {
        let first = tables.values().map(|it| it.first).filter(|first| *first > 0).min();
        let names = Vec::from_iter(tables.keys().map(String::as_str)).join(", ");
        let range = first.map_or(0..0, |first| first..seconds(self.now + 1));
        let loss = self.lost(format!("has lost files of {names}"), range);
        (!tables.is_empty()).then_some((self.history.epoch + 1, loss))
    }
}

fn seconds(time: u64) -> u32 {
    u32::try_from(time).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At second 1,000, with checkpoints as (run, second).
    fn state(id: &str, epoch: u64, checkpoints: &[(u64, u64)]) -> State {
        let mut state = State::default();
        (state.now, state.history.tables_id, state.history.epoch) = (1_000, id.to_owned(), epoch);
        state.history.checkpoints = checkpoints.iter().map(|(run, time)| (*run, time * 1_000)).collect();
        state
    }

    #[test]
    fn a_missing_checkpoint_is_a_rollback_whatever_was_recorded_since() {
        let seen = state("a", 1, &[(10, 90), (100, 500)]).checkpoint();
        let check = |state: State| state.rollback(&seen).map(|(epoch, loss)| (epoch, loss.seconds));
        assert_eq!(check(state("a", 1, &[(10, 90), (100, 500), (900, 990)])), None);
        assert_eq!(check(state("a", 1, &[(10, 90), (100, 400), (900, 990)])), Some((2, 400..1_001)));
        assert_eq!(check(state("a", 0, &[(10, 80)])), Some((2, 80..1_001)));
        assert_eq!(check(state("a", 2, &[(10, 80)])), None, "another node has found it");
        assert_eq!(check(state("b", 0, &[])), None, "it was emptied");
        let emptied = state("b", 0, &[(600, 700)]).checkpoint().after(Some(&seen));
        let returned = state("a", 1, &[(100, 500)]).rollback(&emptied);
        assert_eq!(returned.map(|(epoch, loss)| (epoch, loss.seconds)), Some((700, 500..1_001)));
    }

    #[test]
    fn a_table_is_lost_if_its_latest_insert_is_gone_before_it_expires() {
        let table = |first, last, block, expiry| {
            BTreeMap::from([("t".to_owned(), Partitions { first, last, block, expiry })])
        };
        let check = |before, found| {
            let mut state = state("a", 0, &[]);
            state.history.census.tables = before;
            state.loss_of(&state.shrunk_tables(&found)).map(|(_, loss)| loss.seconds)
        };
        let before = || table(100, 200, 7, 2_000);
        assert_eq!(check(before(), table(200, 200, 7, 2_000)), None);
        assert_eq!(check(before(), table(100, 300, 9, 3_000)), None);
        assert_eq!(check(table(100, 200, 7, 999), BTreeMap::new()), None);
        for found in [BTreeMap::new(), table(200, 200, 1, 2_000), table(300, 300, 1, 3_000)] {
            assert_eq!(check(before(), found), Some(100..1_001));
        }
        assert_eq!(check(table(0, 0, 7, 0), BTreeMap::new()), Some(0..0));
    }
}
