//! What no agent of the fleet has sent, and ClickHouse generates with `INSERT ... SELECT` instead.
//!
//! That is the `names` of months of pod churn, a month of `rollups`, and logs and samples (`telemetry`,
//! `usage`), which continue in real time. `wide` has the rollups of a far larger fleet.

pub(super) mod names;
pub(super) mod rollups;
pub(super) mod telemetry;
mod usage;
pub mod wide;

use std::{convert::Infallible, time::Duration};

use anyhow::{Result, ensure};

use super::{Client, Size, clock, sql::store_bytes};

const DAY: u32 = 86_400;
/// A node under load inserts about this often.
const INSERT_INTERVAL: Duration = Duration::from_secs(5);
const STORE_BYTES_MAX: u64 = 10_000_000_000;

/// Continues the logs and samples from a Unix second, until that fails or the store is full.
pub(super) async fn continue_telemetry(
    size: Size,
    shards: Vec<Client>,
    mut start: u32,
) -> Result<Infallible> {
    loop {
        let end = clock::seconds().max(start);
        for (shard, client) in (0..).zip(&shards) {
            for sql in telemetry::statements(size, shard, &(start..end)) {
                client.execute(&sql).await?;
            }
        }
        start = end;
        let bytes = store_bytes(&shards).await?;
        ensure!(bytes < STORE_BYTES_MAX, "the store has reached {} GB", bytes / 1_000_000_000);
        tokio::time::sleep(INSERT_INTERVAL).await;
    }
}
