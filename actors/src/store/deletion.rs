//! Deletes rows from every server of every shard.
//!
//! It needs all of them, because a repair would copy the rows back from one that was left out. For the same
//! reason, a deletion that failed half way must be repeated. A repair can also copy them from a server whose
//! turn is still to come, so a deletion ends only when none has any. Each server then records its statements,
//! for one that later returns with an older disk (`repair::deletions`, `deletion_journal`).

use std::time::Duration;

use futures::FutureExt as _;
use metaflow_counting::sql::within;
use metaflow_query::{
    deletion::{Deletion, Target},
    distributed,
};
use metaflow_schema::{Table, ddl::DELETED_KEYS};
use tokio::time::timeout;

use super::{
    Error, Store, client, qualified,
    regions::{self, MissingShards},
    remote::distributed_settings,
};
use crate::store::repair::deletions;

/// A mutation rewrites every part that has one of the rows.
pub(super) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a server that fell behind during the mutations has to catch up.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);
/// Later passes only delete what has come back during the one before.
const PASSES_MAX: usize = 4;

/// The number of keys that a deletion would remove.
pub async fn count_matches(store: &Store, deletion: &Deletion) -> Result<u64, Error> {
    let missing = MissingShards::default();
    let sql = regions::across_shards(store, &missing)(&format!("SELECT count() FROM ({})", deletion.keys));
    missing.ensure_empty()?;
    client::only(store.select_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await?)
}

/// Fails with [`Error::Setup`] if [`delete_rows`] would refuse now.
pub fn check_deletion(store: &Store, deletion: &Deletion) -> Result<(), Error> {
    all_servers(store, &deletion.keys).map(drop)
}

/// After [`Error::Setup`], nothing has been deleted.
pub async fn delete_rows(store: &Store, deletion: &Deletion) -> Result<(), Error> {
    delete_on(store, &all_servers(store, &deletion.keys)?, &deletion.targets).await
}

/// Deletes from all servers of some shards, each of which comes with its query for the keys.
pub(super) async fn delete_on(
    store: &Store,
    servers: &[(Store, String)],
    targets: &[Target],
) -> Result<(), Error> {
    let id = crate::metadata::placement::string_hash(0, store.query_id());
    // A live series has the key of its deleted samples, and would never stay empty.
    let is_old = within(&(0..store.seconds().await? + 1));
    // Each server has its keys before any has lost the rows that they are read from.
    for (server, keys) in servers {
        let sql = format!("INSERT INTO {DELETED_KEYS} (deletion, key) SELECT {id}, * FROM ({keys})");
        let found = server.client().execute_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await;
        found.map_err(|error| Error::Setup(format!("failed to find the rows: {error}")))?;
    }
    let rows: Vec<_> = targets.iter().map(|target| (qualified(target.table), keyed(target, id))).collect();
    let mut pending: Vec<_> =
        servers.iter().flat_map(|(server, _)| rows.iter().map(move |rows| (server, rows))).collect();
    let all = pending.clone();
    let statement =
        |(table, condition): &(String, String)| format!("ALTER TABLE {table} DELETE WHERE {condition}");
    let statements = Vec::from_iter(rows.iter().map(statement));
    for _ in 0..PASSES_MAX {
        for (server, rows) in pending.drain(..) {
            let sql = statement(rows);
            let settings = [("mutations_sync", "1".to_owned())];
            server.client().execute_within(&sql, &settings, STATEMENT_TIMEOUT).await?;
        }
        if servers.len() == 1 {
            return record(servers, id, &statements).await;
        }
        wait_for_repairs(store, servers).await?;
        for &(server, rows @ (table, condition)) in &all {
            let sql = format!("SELECT 1 FROM {table} WHERE {condition} AND {is_old} LIMIT 1");
            let found = server.client().select_within::<u8>(&sql, &[], STATEMENT_TIMEOUT).await?;
            pending.extend((!found.is_empty()).then_some((server, rows)));
        }
        if pending.is_empty() {
            return record(servers, id, &statements).await;
        }
    }
    Err(Error::Unfinished("matching rows keep arriving".to_owned()))
}

/// A running repair may have read rows before they were deleted.
async fn wait_for_repairs(store: &Store, servers: &[(Store, String)]) -> Result<(), Error> {
    let mut updates = store.shared.topology.subscribe();
    let urls = Vec::from_iter(servers.iter().filter_map(|(server, _)| server.pinned.clone()));
    let complete = updates.wait_for(|now| urls.iter().all(|url| now.is_complete(url)));
    let waited = timeout(REPAIR_TIMEOUT, complete.map(drop)).await;
    waited.map_err(|_| Error::Unfinished("a server is behind".to_owned()))
}

/// Every server, with a form of the query that reads that one and the other shards.
fn all_servers(store: &Store, sql: &str) -> Result<Vec<(Store, String)>, Error> {
    let topology = store.topology();
    if topology.internal_replication {
        return Err(Error::Setup("deleting is not supported with store.internal_replication".to_owned()));
    }
    if topology.servers.len() <= 1 {
        return Ok(vec![(store.clone(), sql.to_owned())]);
    }
    let mut servers = Vec::new();
    for (url, server) in topology.serving() {
        if !server.is_reachable() || !topology.is_complete(url) {
            return Err(Error::Setup(format!(
                "{url} is unreachable or behind, and would bring the rows back: see metaflow ctl store \
                 list"
            )));
        }
        let others = topology.shards().into_iter().filter(|shard| *shard != server.member.shard);
        let others: Vec<_> = others.filter_map(|shard| topology.choose(&shard).cloned()).collect();
        let remote = topology.remote(others.iter().chain([url]));
        servers.push((
            store.at(url),
            if others.is_empty() { sql.to_owned() } else { distributed(sql, &remote) },
        ));
    }
    Ok(servers)
}

async fn record(servers: &[(Store, String)], id: u64, statements: &[String]) -> Result<(), Error> {
    for (server, _) in servers {
        deletions::record_deletion(server, id, statements).await?;
    }
    Ok(())
}

/// The condition for the rows of a target that a deletion has found.
fn keyed(Target { condition, key, kept_by, table: _ }: &Target, deletion: u64) -> String {
    let found =
        format!("{condition} AND {key} IN (SELECT key FROM {DELETED_KEYS} WHERE deletion = {deletion})");
    let day = format!("{key}, intDiv(toUInt32(time), 86400)");
    let unused = |table: &&Table| {
        format!(" AND ({day}) NOT IN (SELECT {day} FROM {} WHERE {found})", qualified(table))
    };
    format!("{found}{}", String::from_iter(kept_by.iter().map(unused)))
}
