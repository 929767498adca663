//! Refuses rows that are older than their table's retention or too far in the future, and counts them by
//! agent.
//!
//! Expired rows would be inserted only to be deleted. Future rows would outlive the retention, and give one
//! agent an unlimited number of partitions.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_schema::retention::Retention;

use crate::runtime::rows::Rows;

/// Agents whose counts are kept. Beyond this, the one with the oldest refusal is forgotten.
const AGENTS_MAX: usize = 4_096;

/// Rows that were refused for their timestamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct OutOfRange {
    /// Older than their table's retention.
    pub expired: u64,
    /// Too far ahead of the node's clock.
    pub future: u64,
    /// When the last one was refused, in seconds since 1970.
    pub last_seconds: u32,
}

impl OutOfRange {
    pub fn rows(&self) -> u64 {
        self.expired + self.future
    }
}

impl std::fmt::Display for OutOfRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { expired, future, last_seconds: _ } = self;
        write!(f, "{expired} rows older than their table's retention, {future} ahead of the node's clock")
    }
}

/// Counts since the node started.
#[derive(Debug, Default)]
pub struct Counts {
    pub expired: AtomicU64,
    pub future: AtomicU64,
    agents: Mutex<BTreeMap<u32, OutOfRange>>,
}

impl Counts {
    /// The counts of each agent that had rows refused, by agent ID.
    pub fn by_agent(&self) -> BTreeMap<u32, OutOfRange> {
        self.agents.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn add(&self, agent_id: u32, refused: OutOfRange) {
        if refused.rows() == 0 {
            return;
        }
        self.expired.fetch_add(refused.expired, Relaxed);
        self.future.fetch_add(refused.future, Relaxed);
        let mut agents = self.agents.lock().unwrap_or_else(PoisonError::into_inner);
        if agents.len() >= AGENTS_MAX
            && !agents.contains_key(&agent_id)
            && let Some((&oldest, _)) = agents.iter().min_by_key(|(_, counts)| counts.last_seconds)
        {
            agents.remove(&oldest);
        }
        let counts = agents.entry(agent_id).or_default();
        counts.expired += refused.expired;
        counts.future += refused.future;
        counts.last_seconds = refused.last_seconds;
    }
}

/// Returns the rows that are in range by either clock or between them, and the count of the others.
pub(super) fn in_range(
    rows: Rows,
    now_seconds: u32,
    store_seconds: Option<u32>,
    retention: &Retention,
    future_max: Duration,
) -> (Rows, OutOfRange) {
    let (own, other) = (i64::from(now_seconds), i64::from(store_seconds.unwrap_or(now_seconds)));
    let first = retention.first_second(rows.table(), own.min(other));
    let last = own.max(other).saturating_add_unsigned(future_max.as_secs());
    let mut refused = OutOfRange { last_seconds: now_seconds, ..OutOfRange::default() };
    for second in rows.seconds() {
        refused.expired += u64::from(second < first);
        refused.future += u64::from(second > last);
    }
    if refused.rows() == 0 {
        return (rows, refused);
    }
    let kept = (0..).zip(rows.seconds()).filter(|(_, second)| (first..=last).contains(second));
    let kept: Vec<u32> = kept.map(|(row, _)| row).collect();
    (rows.select(&kept), refused)
}

#[cfg(test)]
mod tests {
    use metaflow_schema::{
        ColumnData,
        tables::{NETWORK_MAP_1M, NETWORK_MAP_1S},
    };

    use super::*;

    #[test]
    fn each_table_keeps_the_rows_between_its_retention_and_the_future_limit() {
        const NOW: u32 = 1_800_000_000;
        let times = [0, NOW - 86_401, NOW - 86_400, NOW, NOW + 600, NOW + 601, u32::MAX];
        for (table, expired) in [(&NETWORK_MAP_1S, 2), (&NETWORK_MAP_1M, 1)] {
            let rows = Rows::with_columns(table, times.len(), [("time", ColumnData::U32(times.to_vec()))]);
            let (kept, refused) =
                in_range(rows.unwrap(), NOW, None, &Retention::default(), Duration::from_secs(600));
            assert_eq!(kept.column("time"), Some(&ColumnData::U32(times[expired..5].to_vec())));
            assert_eq!((refused.expired, refused.future), (expired as u64, 2));
        }
    }

    #[test]
    fn one_wrong_clock_refuses_no_current_row() {
        const NOW: u32 = 1_800_000_000;
        for wrong in [NOW - 4 * 86_400, NOW + 4 * 86_400] {
            for (own, store) in [(wrong, NOW), (NOW, wrong)] {
                let times = ColumnData::U32(vec![0, NOW, u32::MAX]);
                let rows = Rows::with_columns(&NETWORK_MAP_1S, 3, [("time", times)]).unwrap();
                let (kept, _) = in_range(rows, own, Some(store), &Retention::default(), Duration::ZERO);
                assert_eq!(kept.column("time"), Some(&ColumnData::U32(vec![NOW])));
            }
        }
    }
}
