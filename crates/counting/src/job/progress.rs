//! How far the rollups of all reachable regions can be trusted.
//!
//! Each region adds up its own rows, by sides that it chooses from the rows of all regions. Two regions that
//! saw different rows, as during a partition, may both have counted a request. Until they have computed such
//! a minute again, queries read raw rows from it on. They do the same for a minute that was computed without
//! a shard that they reach.

use std::hash::{BuildHasher as _, RandomState};

use anyhow::Result;
use metaflow_schema::tables::rollup::{MANIFEST, OPEN_MINUTES, PROGRESS};
use serde::Deserialize;

use super::{HOUR, MINUTE, PARTIAL_AGE_SECONDS_MAX, RANDOM_BITS, RECENCY};
use crate::{
    sql::table_name,
    store::{Reach, Row, Store, row, rows},
    view::Progress,
};

/// The column [`Latest::fields`].
const LATEST: &str = "argMax((minutes_until, hours_until, stale_from, stale_until), version) AS fields";
/// Regions notice each other's late rows well within this time. Later differences come from their retention.
const CATCH_UP_SECONDS: u32 = 900;

/// A region's latest progress.
#[derive(Row, Deserialize)]
struct Latest {
    fields: (u32, u32, u32, u32),
}

/// The same, with what the next generation must exceed.
#[derive(Row, Deserialize)]
struct Versions {
    fields: (u32, u32, u32, u32),
    now_ms: u64,
    of_progress: u64,
    of_open_minutes: u64,
}

/// How far the rollups reach, or `None` if the job has never run in one of the regions. The handle must be
/// new.
pub async fn read(store: &impl Store) -> Result<Option<Progress>> {
    let by_region = if store.shards().is_distributed() { "shardNum()" } else { "id" };
    let sql = format!("SELECT {LATEST} FROM {} GROUP BY {by_region}", table_name(&PROGRESS));
    let latest: Vec<Latest> = rows(store, Reach::Shards, &sql).await?;
    let all = Vec::from_iter(latest.into_iter().map(|latest| progress(latest.fields)));
    let shards = store.shards();
    // Without any, the raw rows of the other shards are all there is to read.
    let regions = shards.regions_read.max(1);
    if all.len() < regions {
        return Ok(None);
    }
    let least = |of: fn(&Progress) -> u32| all.iter().map(of).min().unwrap_or(0);
    let mut minutes_until = least(|it| it.minutes_until);
    if shards.missed + 1 < shards.total {
        let first = first_disagreement(store, regions, shards.missed).await?;
        minutes_until = first.map_or(minutes_until, |it| it.min(minutes_until));
    }
    Ok(Some(Progress {
        minutes_until,
        hours_until: least(|it| it.hours_until).min(minutes_until / HOUR * HOUR),
        stale: hull(all.iter().map(|it| it.stale)),
        late_since: None,
    }))
}

/// A generation above those of all earlier runs, even if the store's clock went back, and this region's
/// progress.
pub(super) async fn next_generation(store: &impl Store) -> Result<(u64, Option<Progress>)> {
    let sql = format!(
        "SELECT {LATEST}, toUInt64(toUnixTimestamp64Milli(now64())) AS now_ms, max(version) AS of_progress, \
         assumeNotNull((SELECT max(version) FROM {})) AS of_open_minutes FROM {}",
        table_name(&OPEN_MINUTES),
        table_name(&PROGRESS)
    );
    let Versions { fields, now_ms, of_progress, of_open_minutes } = row(store, Reach::Server, &sql).await?;
    let millis = now_ms.max((of_progress.max(of_open_minutes) >> RANDOM_BITS) + 1);
    let random = RandomState::new().hash_one(millis) >> (64 - RANDOM_BITS);
    Ok((millis << RANDOM_BITS | random, (of_progress > 0).then(|| progress(fields))))
}

pub(super) async fn record(store: &impl Store, version: u64, progress: &Progress) -> Result<()> {
    let Progress { minutes_until, hours_until, stale: (from, until), .. } = *progress;
    let line = format!("0\t{version}\t{minutes_until}\t{hours_until}\t{from}\t{until}\n");
    store.insert_mirrored(&PROGRESS, &line).await
}

/// The first minute that will be computed again, because the regions saw different rows or more than
/// `missing` shards did not respond.
async fn first_disagreement(store: &impl Store, regions: usize, missing: usize) -> Result<Option<u32>> {
    let manifest = format!("FROM {} WHERE width = {MINUTE}", table_name(&MANIFEST));
    let is_recent =
        format!("bitShiftRight(generation, {RANDOM_BITS}) > (toUInt64(now()) - {CATCH_UP_SECONDS}) * 1000");
    let is_partial = format!("(missing_regions > {missing} AND time > now() - {PARTIAL_AGE_SECONDS_MAX})");
    let sql = format!(
        "SELECT toUInt32(time) FROM (SELECT time, argMax(inputs, generation) AS latest, \
         argMax({is_partial}, {RECENCY}) AS is_partial, max({is_recent}) AS is_recent {manifest} \
         AND time IN (SELECT time {manifest} AND \
         ({is_recent} OR {is_partial})) GROUP BY time, shardNum()) GROUP BY time \
         HAVING max(is_partial) OR max(is_recent) AND (uniqExact(latest) > 1 OR count() < {regions}) \
         ORDER BY time LIMIT 1"
    );
    Ok(rows(store, Reach::Shards, &sql).await?.pop())
}

/// The shortest range that contains these. Two zeros are an empty one.
fn hull(ranges: impl IntoIterator<Item = (u32, u32)>) -> (u32, u32) {
    let ranges = ranges.into_iter().filter(|it| *it != (0, 0));
    ranges.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1))).unwrap_or_default()
}

fn progress((minutes_until, hours_until, from, until): (u32, u32, u32, u32)) -> Progress {
    Progress { minutes_until, hours_until, stale: (from, until), late_since: None }
}
