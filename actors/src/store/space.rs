//! Frees disk space in ClickHouse by dropping partitions before they expire.
//!
//! Partitions go in the order of their age relative to their retention, so all signals get shorter by the
//! same factor. By age alone, a year of small hourly rollups would go before the first hour of large logs.
//! Nodes that share a store choose the same partitions, so they need no coordination.
//!
//! History is dropped only if the store's own growth has caused the shortage, and only if that ends it.

use std::collections::HashMap;

use metaflow_counting::store::Row;
use metaflow_schema::{
    Table,
    ddl::{DROPPED, dropped_key},
    retention::{KEPT_SECONDS, Retention},
};
use serde::Deserialize;

use super::{
    Error, Store,
    gaps::{Part, partition_around},
    mirror, qualified,
    retention::{SYSTEM_NAME, expiring_tables},
};

/// The reserve is at most this fraction of a disk. The WAL stops at half of that.
const RESERVE_DIVISOR: u64 = 8;

/// A partition of a table.
#[derive(Debug, Clone)]
pub struct StoredPartition {
    pub table: &'static Table,
    /// Its first Unix second.
    pub start: u32,
    pub rows: u64,
    pub bytes: u64,
}

/// What to do about a disk that is short of space.
#[derive(Debug, Default)]
pub struct Shortage {
    /// The partitions to drop, in order.
    pub partitions: Vec<StoredPartition>,
    /// The bytes that are missing on the disks from which nothing is dropped.
    pub missing_bytes: u64,
    /// Whether other programs account for most of that. Otherwise there is too little history.
    pub is_foreign: bool,
}

/// How many bytes the store could have had on each server's disks, when they last had room.
#[derive(Debug, Default)]
pub struct Allowances(HashMap<(Option<String>, String), u64>);

/// A disk's space, in bytes.
#[derive(Debug, Clone, Copy)]
struct Usage {
    total: u64,
    free: u64,
    reserve: u64,
    stored: u64,
}

/// A row of `system.disks`, with the server's time.
#[derive(Row, Deserialize)]
struct Disk {
    name: String,
    total_space: u64,
    free_space: u64,
    second: u32,
}

/// The parts of a partition on one disk.
#[derive(Row, Deserialize)]
struct Parts {
    disk_name: String,
    full_name: String,
    start: u32,
    active_rows: u64,
    size: u64,
}

impl Allowances {
    /// Whether a disk is short of space, and the store's growth accounts for at least half of that.
    fn is_exceeded(&mut self, disk: (Option<String>, String), usage: Usage) -> bool {
        let Usage { total, free, reserve, stored } = usage;
        if free >= reserve {
            // Object storage reports unlimited space.
            self.0.insert(disk, stored.saturating_add(free - reserve));
            return false;
        }
        let missing = reserve - free;
        // If the node has started during the shortage, the disk's largest user is taken for its cause.
        let is_largest = 2 * stored > total.saturating_sub(free);
        let assumed = stored.saturating_sub(if is_largest { missing } else { 0 });
        let allowance = *self.0.entry(disk).or_insert(assumed);
        2 * stored.saturating_sub(allowance) >= missing
    }
}

/// Finds out what it takes to have `keep_free` bytes free on every disk of one server of the shard. While
/// another one has room, a full server only falls behind, and nothing is dropped. `wal_bytes` is what the
/// node itself has on an embedded store's disk.
pub async fn shortage(
    store: &Store,
    keep_free: u64,
    wal_bytes: u64,
    retention: Retention,
    allowances: &mut Allowances,
) -> Result<Shortage, Error> {
    let mut shortages = Vec::new();
    for replica in store.replicas() {
        shortages.push(own_shortage(&replica, keep_free, wal_bytes, retention, allowances).await?);
    }
    Ok(shortages.into_iter().min_by_key(|it| (it.missing_bytes, it.partitions.len())).unwrap_or_default())
}

/// The most that [`shortage`] keeps free on the largest disk of a server, in bytes.
pub async fn keep_free_max(store: &Store) -> Result<u64, Error> {
    let sql = format!("SELECT intDiv(max(total_space), {RESERVE_DIVISOR}) FROM system.disks");
    store.select_one(&sql).await
}

async fn own_shortage(
    store: &Store,
    keep_free: u64,
    wal_bytes: u64,
    retention: Retention,
    allowances: &mut Allowances,
) -> Result<Shortage, Error> {
    // Listed before the space is measured: if another node drops one in between, it is chosen here too,
    // instead of a further one.
    let partitions = partitions(store).await?;
    let disks = "SELECT name, total_space, free_space, toUInt32(now()) AS second FROM system.disks";
    let mut all = Shortage::default();
    for Disk { name, total_space: total, free_space: free, second: now } in
        store.select::<Disk>(disks).await?
    {
        let on_disk: Vec<_> =
            partitions.iter().filter(|(disk, _)| *disk == name).map(|(_, it)| it.clone()).collect();
        // Other users of the server may have disks of their own.
        if on_disk.is_empty() {
            continue;
        }

        let reserve = keep_free.min(total / RESERVE_DIVISOR);
        let stored = on_disk.iter().map(|partition| partition.bytes).sum::<u64>() + wal_bytes;
        let needed = reserve.saturating_sub(free);
        if allowances.is_exceeded((store.server(), name), Usage { total, free, reserve, stored }) {
            let Shortage { partitions, missing_bytes, .. } = choose(on_disk, needed, now, retention);
            all.partitions.extend(partitions);
            all.missing_bytes += missing_bytes;
        } else {
            all.missing_bytes += needed;
            all.is_foreign |= needed > 0;
        }
    }
    Ok(all)
}

/// Deletes a partition from this shard, and records that its table is no longer complete there.
pub async fn drop_partition(store: &Store, partition: &StoredPartition) -> Result<(), Error> {
    let StoredPartition { table, start, .. } = *partition;
    let until = partition_around(table, start).end;
    let record = format!("INSERT INTO {DROPPED} VALUES ({}, {until})", dropped_key(table));
    let is_recorded = mirror::write_everywhere(store, Part::Retention, &record).await.is_ok();
    let sql = format!("ALTER TABLE {} DROP PARTITION ID '{start}'", qualified(table));
    for replica in store.replicas() {
        replica.execute(&sql, &[("max_partition_size_to_drop", "0".to_owned())]).await?;
    }
    // The disk may have had no room for the record.
    if !is_recorded && let Err(error) = mirror::write_everywhere(store, Part::Retention, &record).await {
        tracing::warn!(%error, table = table.name, start, "cannot record that a partition was dropped");
    }
    store.refresh_view().await;
    Ok(())
}

/// All partitions with their disks. One without rows has been dropped, but its files still exist.
pub(super) async fn partitions(store: &Store) -> Result<Vec<(String, StoredPartition)>, Error> {
    let tables: Vec<_> = expiring_tables().collect();
    let names: Vec<_> = tables.iter().map(|(name, _)| super::quoted(name)).collect();
    // The ID of a time partition is its first second.
    let sql = format!(
        "SELECT disk_name, {SYSTEM_NAME} AS full_name, toUInt32OrZero(partition_id) AS start, \
         sumIf(rows, active) AS active_rows, sum(bytes_on_disk) AS size FROM system.parts \
         WHERE full_name IN ({}) GROUP BY 1, 2, 3",
        names.join(", ")
    );
    let mut partitions = Vec::new();
    for Parts { disk_name: disk, full_name: name, start, active_rows: rows, size: bytes } in
        store.select::<Parts>(&sql).await?
    {
        let Some(&(_, table)) = tables.iter().find(|(known, _)| *known == name) else { continue };

        partitions.push((disk, StoredPartition { table, start, rows, bytes }));
    }
    Ok(partitions)
}

fn choose(mut partitions: Vec<StoredPartition>, needed: u64, now: u32, retention: Retention) -> Shortage {
    let age = |it: &StoredPartition| now.saturating_sub(partition_around(it.table, it.start).end);
    let deleting: u64 = partitions.iter().filter(|it| it.rows == 0).map(|it| it.bytes).sum();
    partitions.retain(|it| it.rows > 0 && age(it) >= KEPT_SECONDS);
    partitions.sort_by_key(|it| {
        let days = retention.table_days(it.table).unwrap_or(1).max(1);
        // Of two resolutions that expire together, the coarser one is smaller and answers more queries.
        let stem = it.table.name.split('.').next();
        (std::cmp::Reverse((u64::from(age(it)) << 16) / u64::from(days)), stem, it.table.interval)
    });
    let mut missing_bytes = needed.saturating_sub(deleting);
    partitions.retain(|it| {
        let is_needed = missing_bytes > 0;
        missing_bytes = missing_bytes.saturating_sub(it.bytes);
        is_needed
    });
    match missing_bytes {
        0 => Shortage { partitions, ..Shortage::default() },
        _ => Shortage { missing_bytes: needed, ..Shortage::default() },
    }
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{L7_FLOW_LOG, LOGS, SAMPLES, SERIES, rollup::APPLICATION_1H};

    use super::*;

    #[test]
    fn partitions_closest_to_expiry_go_first_and_recent_ones_never() {
        const NOW: u32 = 1_000 * 86_400;
        let partition =
            |table, hours: u32, rows| StoredPartition { table, start: NOW - hours * 3_600, rows, bytes: 10 };
        let all = vec![
            partition(&APPLICATION_1H, 100 * 24, 1),
            partition(&SERIES, 7 * 24, 1),
            partition(&SAMPLES, 7 * 24, 1),
            partition(&L7_FLOW_LOG, 48, 1),
            partition(&L7_FLOW_LOG, 49, 0),
            partition(&LOGS, 1, 1),
        ];
        let order = ["l7_flow_log", "samples", "series", "application.1h"];
        for (needed, dropped, missing) in [(10, 0, 0), (11, 1, 0), (40, 3, 0), (50, 4, 0), (51, 0, 51)] {
            let shortage = choose(all.clone(), needed, NOW, Retention::default());
            let names: Vec<_> = shortage.partitions.iter().map(|it| it.table.name).collect();
            assert_eq!((&names[..], shortage.missing_bytes), (&order[..dropped], missing), "{needed}");
        }
    }

    #[test]
    fn only_the_stores_own_growth_exceeds_its_allowance() {
        let exceeded = |checks: &[(u64, u64)]| {
            let mut allowances = Allowances::default();
            let check = |&(stored, others): &(u64, u64)| {
                let usage = Usage { total: 1_000, free: 1_000 - stored - others, reserve: 100, stored };
                allowances.is_exceeded((None, "default".to_owned()), usage)
            };
            Vec::from_iter(checks.iter().map(check))
        };
        assert_eq!(exceeded(&[(800, 50), (860, 50), (840, 50)]), [false, true, false]);
        assert_eq!(exceeded(&[(600, 50), (601, 390), (605, 390), (605, 50)]), [false; 4]);
        assert_eq!(exceeded(&[(849, 50), (852, 140)]), [false; 2], "a store at its limit, and a neighbor");
        assert_eq!(exceeded(&[(800, 50), (860, 50), (700, 290)]), [false, true, false]);
        assert_eq!(exceeded(&[(900, 50)]), [true]);
        assert_eq!(exceeded(&[(50, 900)]), [false]);
    }
}
