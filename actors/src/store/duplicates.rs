//! Removes the pushed rows that two shards of a region have both stored.
//!
//! A writer cannot find a retry's original while its shard is down, or while its insert is still running
//! (`pushes`). So each shard later compares its keys with those of the shards before it, and deletes the rows
//! that one of those has. Only the later of two shards deletes, so one copy always remains.

use std::ops::Range;

use metaflow_counting::{sql::within, store::Deduplicated};
use metaflow_query::{deletion::Target, distributed};
use metaflow_schema::{TABLES, Table, rollup::COUNTED_TABLES, tables::telemetry::PUSH_KEY};

use super::{
    Error, Store, client,
    deletion::{STATEMENT_TIMEOUT, delete_on},
    probes,
    pushes::{MARGIN_SECONDS, POSITION_BITS},
    qualified,
    remote::distributed_settings,
    topology::{Comparison, Topology, record},
};

/// Rows are compared again until they are this old. Collectors and SDKs retry for five minutes.
const RETRY_SECONDS_MAX: u32 = 600;
/// Limits the keys that a statement sends to the other shards, after an outage.
const STEP_SECONDS: u32 = 1_200;
/// A comparison is due after this long, whichever node of the shard made the last one.
const INTERVAL_SECONDS: u32 = 60;
/// By then, the rollup job has computed the minutes again.
const REPORT_SECONDS: u32 = 3_600;

/// Compares this node's shard with the earlier ones, if that is due. Returns the number of deleted rows.
pub async fn remove_duplicates(store: &Store) -> Result<u64, Error> {
    let topology = store.topology();
    if topology.own.is_first() || topology.internal_replication {
        return Ok(0);
    }
    let Some(now) = store.clock().seconds() else { return Ok(0) };
    let states = topology.members_of(&topology.own).flat_map(|(_, server)| &server.state);
    let known = states.flat_map(|state| &state.comparison).max_by_key(|it| it.time).cloned();
    let settled = now.saturating_sub(RETRY_SECONDS_MAX);
    let Some(mut comparison) = known else {
        // Before it has a record, an outage would leave no trace of where to begin.
        let first = Comparison { time: 0, settled_until: settled, deduplicated: vec![] };
        return save(store, &first).await.map(|()| 0);
    };
    let is_due = now.abs_diff(comparison.time) >= INTERVAL_SECONDS;
    let Some(earlier) = earlier_servers(&topology).filter(|_| is_due) else { return Ok(0) };
    comparison.deduplicated.retain(|it| now < it.time.saturating_add(REPORT_SECONDS));
    let start = comparison.settled_until.min(settled);
    let seconds = start..start.saturating_add(STEP_SECONDS);
    let mut deleted = 0;
    for table in TABLES.into_iter().filter(|table| table.has_ledger() && table.has_push_key()) {
        let Some((rows, found)) = remove_from(store, table, &earlier, &seconds).await? else { continue };
        deleted += rows;
        if COUNTED_TABLES.iter().any(|it| it.number == table.number) {
            comparison.deduplicated.push(Deduplicated { seconds: found, time: store.seconds().await? });
            save(store, &comparison).await?;
        }
    }
    comparison.settled_until = seconds.end.min(settled);
    if seconds.end > now {
        comparison.time = now;
    }
    save(store, &comparison).await.map(|()| deleted)
}

/// A complete server of each earlier shard of the region. `None` if one has none, or if a server of this
/// node's shard would miss a deletion.
fn earlier_servers(topology: &Topology) -> Option<Vec<String>> {
    let is_ready = |url: &String| topology.is_reachable(url) && topology.is_complete(url);
    let earlier = topology.region_shards().into_iter().filter(|shard| shard.number < topology.own.number);
    let servers = earlier.map(|shard| topology.choose(&shard).filter(|url| is_ready(url)).cloned());
    servers.collect::<Option<_>>().filter(|_| topology.own_urls().iter().all(is_ready))
}

/// Returns how many rows it has deleted, and their seconds.
async fn remove_from(
    store: &Store,
    table: &'static Table,
    earlier: &[String],
    seconds: &Range<u32>,
) -> Result<Option<(u64, Range<u32>)>, Error> {
    let topology = store.topology();
    let theirs = distributed(&qualified(table), &topology.remote(earlier));
    let sql = format!(
        "SELECT count(), toUInt32(min(time)), toUInt32(max(time)) FROM ({})",
        duplicates(table, &theirs, seconds)
    );
    let (rows, first, last): (u64, u32, u32) =
        client::only(store.select_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await?)?;
    if rows == 0 {
        return Ok(None);
    }
    let found = first..last + 1;
    let keys = format!("SELECT {PUSH_KEY} FROM ({})", duplicates(table, &theirs, &found));
    let servers = Vec::from_iter(topology.own_urls().iter().map(|url| (store.at(url), keys.clone())));
    let target = Target { table, key: PUSH_KEY.to_owned(), condition: within(&found), kept_by: vec![] };
    delete_on(store, &servers, &[target]).await?;
    Ok(Some((rows, found)))
}

/// A query for this server's rows that `theirs` has from another batch. The same batch would mean that both
/// are one table.
fn duplicates(table: &Table, theirs: &str, seconds: &Range<u32>) -> String {
    let own = format!("FROM {} WHERE {} AND {PUSH_KEY} != 0", qualified(table), within(seconds));
    let near = seconds.start.saturating_sub(MARGIN_SECONDS)..seconds.end.saturating_add(MARGIN_SECONDS);
    let request = format!("bitShiftRight({PUSH_KEY}, {POSITION_BITS})");
    format!(
        "SELECT {PUSH_KEY}, time FROM (SELECT {PUSH_KEY}, time, (agent_id, batch_seq) AS own_batch {own}) AS \
         own INNER JOIN (SELECT {PUSH_KEY}, (agent_id, batch_seq) AS their_batch FROM {theirs} WHERE {} AND \
         {PUSH_KEY} != 0 AND {request} GLOBAL IN (SELECT DISTINCT {request} {own})) AS theirs \
         USING ({PUSH_KEY}) WHERE own_batch != their_batch",
        within(&near),
    )
}

async fn save(store: &Store, comparison: &Comparison) -> Result<(), Error> {
    for replica in store.replicas() {
        replica.write_records(&[record("comparison", "", comparison, None)]).await?;
    }
    probes::probe_own_shard(store).await;
    Ok(())
}
