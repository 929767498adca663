//! Records checkpoints on the servers, and checks every state that is read against the last one.
//!
//! No state of a server that has lost rows leaves this module before the server has begun a new epoch; see
//! `topology::history`. A mirror is then seeded again, and the loss of a shard's only server is reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use metaflow_counting::store::Row;
use metaflow_schema::{
    TABLES,
    ddl::{DROPPED, ID_RANGES, RESOURCES, SERVER_RECORDS, SERVER_STATE},
};
use serde::Deserialize;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Error, Store,
    client::{Client, QUERY_TIMEOUT, only},
    gaps::Part,
    quoted,
    remote::{self, PROBE_TIMEOUT_MAX},
    topology::{Census, Checkpoint, LostRange, Partitions, State, record},
};

/// A disk that has lost only what was written in this time may go unnoticed.
const INTERVAL: Duration = Duration::from_secs(2);
/// An idle single node must cost little. The first write to a table still gets a checkpoint at once.
const EMBEDDED_PAUSE: Duration = Duration::from_secs(28);
/// Within this time after a server's start, the nodes of its own shard have found its loss, or never will.
const FOREIGN_UPTIME_SECONDS_MAX: u64 = 30;

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// By URL, which is empty for a store that has only the server that it was given.
    seen: Mutex<BTreeMap<String, Checkpoint>>,
    /// What this process has written to. Every write notifies.
    written: watch::Sender<BTreeSet<Part>>,
}

/// The [`Partitions`] of a table.
#[derive(Row, Deserialize)]
struct CountedTable {
    full_name: String,
    first: u32,
    last: u32,
    last_block: u64,
    last_expiry: u32,
}

impl Checkpoints {
    pub(super) fn note_write(&self, part: Part) {
        self.written.send_modify(|parts| parts.extend([part]));
    }

    fn seen(&self) -> MutexGuard<'_, BTreeMap<String, Checkpoint>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Takes the text that [`keep_checkpoints`] saved in an earlier run. Must precede the first probe.
pub fn load_checkpoints(store: &Store, saved: &str) -> Result<(), serde_json::Error> {
    *store.shared.checkpoints.seen() = serde_json::from_str(saved)?;
    Ok(())
}

/// Records checkpoints after this node's writes until aborted, and has `save` keep them.
pub async fn keep_checkpoints<F: Future<Output = ()>>(store: &Store, save: impl Fn(String) -> F) {
    let (mut writes, mut was_failing) = (store.shared.checkpoints.written.subscribe(), false);
    writes.mark_changed();
    while writes.changed().await.is_ok() {
        let known = writes.borrow_and_update().len();
        let error = record_checkpoints(store).await.err();
        if let Some(error) = error.as_ref().filter(|_| !was_failing) {
            tracing::warn!(%error, "failed to record a checkpoint in the store");
        }
        was_failing = error.is_some();
        let text = serde_json::to_string(&*store.shared.checkpoints.seen());
        save(text.expect("checkpoints have only strings as keys")).await;
        sleep(INTERVAL).await;
        if store.is_embedded() {
            let mut later = writes.clone();
            let has_grown = async { later.wait_for(|parts| parts.len() > known).await.is_ok() };
            timeout(EMBEDDED_PAUSE, has_grown).await.ok();
        }
    }
}

/// Records a checkpoint on each server of this node's shard that responds.
pub async fn record_checkpoints(store: &Store) -> Result<(), Error> {
    if store.topology().internal_replication {
        return Ok(());
    }
    let urls = Vec::from_iter(store.replicas().iter().map(|it| it.server().unwrap_or_default()));
    let attempts = urls.iter().map(|url| timeout(PROBE_TIMEOUT_MAX, read_state(store, url, true)));
    let late = |_| Error::Unknown("timed out".to_owned());
    join_all(attempts).await.into_iter().try_for_each(|result| result.map_err(late)?.map(drop))
}

/// Records on a server whose tables were restored that it lacks the rows of these Unix seconds.
pub async fn record_restore(store: &Store, seconds: Range<u32>) -> Result<(), Error> {
    let loss = LostRange { cause: "was restored from a backup".to_owned(), seconds };
    store.write_records(&[record("loss", "", &loss, Some(1))]).await
}

/// Reads the state of a server of any shard.
pub(super) async fn read_state(store: &Store, url: &String, adds_checkpoint: bool) -> Result<State, Error> {
    // Taken first: a request that starts later may return a later checkpoint sooner.
    let seen = store.shared.checkpoints.seen().get(url).cloned();
    let (mut state, topology) = (request_state(store, url).await?, store.topology());
    if topology.internal_replication || state.history.tables_id.is_empty() {
        return Ok(state);
    }
    let (rollback, mut latest) = (seen.as_ref().and_then(|seen| state.rollback(seen)), state.checkpoint());
    if topology.servers.get(url).is_some_and(|it| it.member.shard != topology.own) {
        if rollback.is_some() && state.uptime_seconds < FOREIGN_UPTIME_SECONDS_MAX {
            return Err(Error::Unfinished("it has returned with an older disk".to_owned()));
        }
    } else if rollback.is_some() || adds_checkpoint || state.has_restarted() {
        // Not `Store::request`, which gives up on a server until a probe has succeeded.
        let client = if url.is_empty() { store.client() } else { store.at(url).client() };
        let tables = count_tables(&client).await;
        let loss = match &tables {
            Ok(tables) if rollback.is_none() && state.has_restarted() => {
                lost_tables(&client, &state, tables).await?
            }
            _ => rollback,
        };
        let written = async { write_checkpoint(&client, &state, tables?, loss.as_ref()).await }.await;
        match written {
            Ok(checkpoint) => latest = checkpoint,
            Err(error) if loss.is_some() || adds_checkpoint => return Err(error),
            // A full disk must not keep it from being read. The next probe checks it again.
            Err(error) => tracing::debug!(url, %error, "failed to record a checkpoint"),
        }
        if let Some((_, LostRange { cause, .. })) = loss {
            tracing::warn!(url, "a store server {cause}");
            state = request_state(store, url).await?;
        }
    }
    store.shared.checkpoints.seen().insert(url.clone(), latest.after(seen.as_ref()));
    if !topology.is_mirrored() && store.server().unwrap_or_default() == *url {
        store.shared.deletions.observe(&state);
    }
    Ok(state)
}

async fn request_state(store: &Store, url: &String) -> Result<State, Error> {
    let sql = format!("SELECT kind, key, value, version FROM {SERVER_STATE}");
    let rows =
        if url.is_empty() { store.select(&sql).await? } else { remote::rows_on(store, url, &sql).await? };
    State::parse(url, rows)
}

async fn count_tables(client: &Client) -> Result<BTreeMap<String, Partitions>, Error> {
    let names = TABLES.iter().map(|table| format!("{}.{}", table.database, table.name));
    let names = Vec::from_iter(names.chain([RESOURCES, ID_RANGES].map(str::to_owned)).map(|it| quoted(&it)));
    // The ID of a time partition is its first second.
    let sql = format!(
        "SELECT full_name, min(start) AS first, max(start) AS last, toUInt64(argMax(block, start)) AS \
         last_block, argMax(expiry, start) AS last_expiry FROM (SELECT \
         concat(database, '.', table) AS full_name, toUInt32OrZero(partition_id) AS start, \
         max(max_block_number) AS block, toUInt32(min(delete_ttl_info_min)) AS expiry FROM system.parts \
         WHERE active AND rows > 0 AND full_name IN ({}) GROUP BY full_name, start) GROUP BY full_name",
        names.join(", ")
    );
    let entry = |CountedTable { full_name, first, last, last_block, last_expiry }| {
        (full_name, Partitions { first, last, block: last_block, expiry: last_expiry })
    };
    Ok(client.select::<CountedTable>(&sql).await?.into_iter().map(entry).collect())
}

async fn lost_tables(
    client: &Client,
    state: &State,
    found: &BTreeMap<String, Partitions>,
) -> Result<Option<(u64, LostRange)>, Error> {
    let mut tables = state.shrunk_tables(found);
    if tables.is_empty() {
        return Ok(None);
    }
    // Rows may have been deleted or dropped since the checkpoint. A table's mutations are in its directory.
    let mutated: Vec<String> =
        client.select("SELECT DISTINCT concat(database, '.', table) FROM system.mutations").await?;
    let dropped_until: u32 = only(client.select(&format!("SELECT max(version) FROM {DROPPED}")).await?)?;
    tables.retain(|name, it| !mutated.contains(name) && !(1..dropped_until).contains(&it.last));
    Ok(state.loss_of(&tables))
}

/// One insert, so that a loss is recorded together with the census that no longer shows it.
async fn write_checkpoint(
    client: &Client,
    state: &State,
    tables: BTreeMap<String, Partitions>,
    loss: Option<&(u64, LostRange)>,
) -> Result<Checkpoint, Error> {
    let (last, run) = (state.checkpoint(), state.run());
    let time_ms = (state.now * 1_000).max(last.time_ms + 1);
    let mut rows = vec![
        record("checkpoint", &run.to_string(), &(), Some(time_ms)),
        record("census", "", &Census { run, tables }, Some(state.history.census_version + 1)),
    ];
    rows.extend(loss.map(|(epoch, loss)| record("loss", "", loss, Some(*epoch))));
    let sql = format!("INSERT INTO {SERVER_RECORDS} (kind, key, value, version) VALUES {}", rows.join(","));
    client.execute_within(&sql, &[("async_insert", "0".to_owned())], QUERY_TIMEOUT).await?;
    let epoch = loss.map_or(last.epoch, |(epoch, _)| *epoch);
    Ok(Checkpoint { epoch, run, time_ms, ..last })
}
