//! Finds the pushed rows that are stored already, by the keys that intake derives from their content.
//!
//! Unlike an agent, a sender does not mark a request as a retry, so every block with pushed rows is looked
//! up. Two nodes may do that at once and both find nothing, typically when a stalled store has caused the
//! retry. Claims would cost each block three more statements. Instead, an insert names its keys in its text,
//! and fails if another running insert names one of them, or else if one is stored. ClickHouse lists a
//! statement as running before it checks that, so at most one of the two succeeds.

use std::{
    collections::{BTreeSet, HashSet},
    ops::Range,
    time::Duration,
};

use metaflow_counting::sql::within;
use metaflow_schema::{ColumnData, Rows, Table, tables::telemetry::PUSH_KEY};
use tokio::time::timeout;

use super::{
    Error, Store, qualified, quoted,
    regions::{self, MissingShards},
};

/// Rows that were pushed together have consecutive keys, so keys are looked up without these low bits.
pub(super) const POSITION_BITS: u32 = 16;
/// At 16 bytes each, these stay below ClickHouse's limit of 256 KiB for a statement.
const LOOKUP_KEYS_MAX: usize = 10_000;
/// An insert's statement is part of a URL. Of two blocks that overlap, one common key is enough.
const NAMED_KEYS_MAX: usize = 256;
/// A retry's times may differ a little, if an agent has corrected them or the receiver has supplied them.
pub(super) const MARGIN_SECONDS: u32 = 5;
/// Beyond this many separate ranges, the time between them is searched too.
const RANGES_MAX: usize = 32;
/// Longer than probes take to find that a server is down, after which its mirror is read, or none.
const OTHER_SHARDS_TIMEOUT: Duration = Duration::from_secs(20);

/// The pushed rows of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushes {
    /// The lowest of the keys that differ only in their [`POSITION_BITS`], in ascending order.
    keys: Vec<u64>,
    seconds: Vec<Range<u32>>,
}

impl Pushes {
    /// `None` if there are none.
    pub fn of(rows: &Rows) -> Option<Self> {
        let all = Self::keys_of(rows);
        let mut keys = Vec::from_iter(all.iter().copied().filter(|key| *key != 0));
        if keys.is_empty() {
            return None;
        }
        keys.sort_unstable();
        keys.dedup_by_key(|key| *key >> POSITION_BITS);
        let pushed = rows.seconds().zip(all).filter(|(_, key)| **key != 0);
        let mut seconds = Vec::<Range<u32>>::new();
        for second in BTreeSet::from_iter(pushed.map(|(second, _)| u32::try_from(second).unwrap_or(0))) {
            let near = second.saturating_sub(MARGIN_SECONDS)..second.saturating_add(MARGIN_SECONDS + 1);
            let is_full = seconds.len() >= RANGES_MAX;
            match seconds.last_mut() {
                Some(last) if is_full || last.end >= near.start => last.end = near.end,
                _ => seconds.push(near),
            }
        }
        Some(Self { keys, seconds })
    }

    /// The key of each row, which is 0 unless it was pushed. Empty if the table has no pushed rows.
    pub fn keys_of(rows: &Rows) -> &[u64] {
        if let Some(ColumnData::U64(keys)) = rows.column(PUSH_KEY) { keys } else { &[] }
    }

    /// The condition that an insert with these rows must fail. Its subqueries are computed in this order.
    pub(super) fn conflict(&self, table: &Table, query_id: &str) -> String {
        let keys = list(self.keys.iter().take(NAMED_KEYS_MAX).copied());
        format!(
            "(SELECT count() FROM system.processes WHERE query_kind = 'Insert' AND query_id != {} AND \
             startsWith(query, {}) AND hasAny(arrayMap(x -> toUInt64OrZero(x), extractAll(query, \
             '[0-9]{{12,}}')), [{keys}])) > 0 OR (SELECT count() {} AND {PUSH_KEY} IN ({keys})) > 0",
            quoted(query_id),
            quoted(&format!("INSERT INTO {}", qualified(table))),
            self.nearby_rows(table),
        )
    }

    /// The `FROM` and `WHERE` clauses for the rows that may have these keys.
    fn nearby_rows(&self, table: &Table) -> String {
        let ranges = Vec::from_iter(self.seconds.iter().map(within));
        format!("FROM {} WHERE ({})", qualified(table), ranges.join(" OR "))
    }
}

/// At least those keys of `pushes` that this server has, or another shard of its region that responds.
pub(super) async fn stored_pushes(
    store: &Store,
    table: &Table,
    pushes: &Pushes,
) -> Result<HashSet<u64>, Error> {
    let mut stored = HashSet::new();
    for keys in pushes.keys.chunks(LOOKUP_KEYS_MAX) {
        let sql = format!(
            "SELECT DISTINCT {PUSH_KEY} {} AND {PUSH_KEY} != 0 AND bitShiftRight({PUSH_KEY}, \
             {POSITION_BITS}) IN ({})",
            pushes.nearby_rows(table),
            list(keys.iter().map(|key| key >> POSITION_BITS)),
        );
        let rows = match rows_of_region(store, &sql).await {
            Some(rows) => rows,
            None => store.select(&sql).await?,
        };
        stored.extend(rows);
    }
    Ok(stored)
}

/// `None` if no other shard can be read. A shard that fails must not stop the writes to the others, so what
/// it has is left to `duplicates`.
async fn rows_of_region(store: &Store, sql: &str) -> Option<Vec<u64>> {
    if store.topology().region_shards().len() == 1 {
        return None;
    }
    let body =
        timeout(OTHER_SHARDS_TIMEOUT, regions::query_region(store, sql, &MissingShards::default())).await;
    let rows = body.unwrap_or_else(|_| Err(Error::Unknown("timed out".to_owned())));
    rows.inspect_err(|error| tracing::warn!(%error, "failed to search other shards for retried rows")).ok()
}

fn list(keys: impl Iterator<Item = u64>) -> String {
    Vec::from_iter(keys.map(|key| key.to_string())).join(",")
}
