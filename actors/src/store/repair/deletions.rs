//! Repeats deletions on a server that has gone back to a time before them.
//!
//! Each server records the statements of a deletion once it has run them. Nothing is copied between two
//! servers until both have the same records, so deleted rows never spread.

use std::{collections::BTreeSet, time::Duration};

use metaflow_schema::{
    Table,
    ddl::{DELETED_KEYS, SERVER_RECORDS},
};
use serde::{Deserialize, Serialize};

use super::copy;
use crate::store::{
    Error, Store, qualified, quoted,
    retention::SYSTEM_NAME,
    topology::{DELETIONS_RUN, record},
};

/// A mutation rewrites every part that has one of the rows.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// A day less than [`DELETED_KEYS`] keeps its rows.
const KEYS_SECONDS: u32 = 6 * 86_400;

/// A deletion that a server has run.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::store) struct RecordedDeletion {
    statements: Vec<String>,
    time_ms: u64,
    /// Whether its keys had not expired when it was read.
    pub(in crate::store) has_keys: bool,
}

/// Records that this server has run the statements of a deletion, which must be idempotent and may
/// depend only on its keys.
pub(in crate::store) async fn record_deletion(
    store: &Store,
    id: u64,
    statements: &[String],
) -> Result<(), Error> {
    write_deletion(store, id, statements, None).await?;
    store.shared.deletions.note_deletion();
    Ok(())
}

/// With the checkpoint, every node that has probed the server finds a disk from before.
async fn write_deletion(
    store: &Store,
    id: u64,
    statements: &[String],
    time_ms: Option<u64>,
) -> Result<(), Error> {
    let checkpoint = record("checkpoint", &DELETIONS_RUN.to_string(), &(), time_ms);
    store.write_records(&[record("deletion", &id.to_string(), &statements, time_ms), checkpoint]).await
}

/// Whether this server has deleted rows of a table so recently that the others may still have them.
pub(super) async fn is_deleting(store: &Store, table: &Table) -> Result<bool, Error> {
    let sql = format!(
        "SELECT 1 FROM system.mutations WHERE {SYSTEM_NAME} = {} AND \
         position(command, '{DELETED_KEYS}') > 0 AND (NOT is_done OR create_time > now() - {}) LIMIT 1",
        quoted(&qualified(table)),
        2 * STATEMENT_TIMEOUT.as_secs()
    );
    Ok(!store.select::<u8>(&sql).await?.is_empty())
}

/// Gives each of two servers of this node's shard the deletions that only the other has had.
pub(super) async fn exchange_deletions(store: &Store, one: &String, other: &String) -> Result<(), Error> {
    let (of_one, of_other) = (deletions(&store.at(one)).await?, deletions(&store.at(other)).await?);
    for (url, from, missed) in [(one, other, &of_other - &of_one), (other, one, &of_one - &of_other)] {
        for id in missed {
            repeat_deletion(store, url, from, id).await?;
        }
    }
    Ok(())
}

pub(in crate::store) async fn deletions(store: &Store) -> Result<BTreeSet<u64>, Error> {
    let sql = format!("SELECT toUInt64(key) FROM {SERVER_RECORDS} WHERE kind = 'deletion'");
    Ok(store.select::<u64>(&sql).await?.into_iter().collect())
}

pub(in crate::store) async fn recorded_deletion(store: &Store, id: u64) -> Result<RecordedDeletion, Error> {
    let sql = format!(
        "SELECT value, version, version > (toUInt64(now()) - {KEYS_SECONDS}) * 1000 \
         FROM {SERVER_RECORDS} WHERE kind = 'deletion' AND key = '{id}'"
    );
    let (value, time_ms, has_keys): (String, u64, bool) = store.select_one(&sql).await?;
    let statements = serde_json::from_str(&value)
        .map_err(|error| Error::Unknown(format!("a server has an invalid deletion: {error}")))?;
    Ok(RecordedDeletion { statements, time_ms, has_keys })
}

/// Runs and records a deletion whose keys this server has been given.
pub(in crate::store) async fn rerun_deletion(
    store: &Store,
    id: u64,
    deletion: &RecordedDeletion,
) -> Result<(), Error> {
    for sql in &deletion.statements {
        store.execute_within(sql, &[("mutations_sync", "1".to_owned())], STATEMENT_TIMEOUT).await?;
    }
    write_deletion(store, id, &deletion.statements, Some(deletion.time_ms)).await
}

async fn repeat_deletion(store: &Store, url: &String, from: &String, id: u64) -> Result<(), Error> {
    let deletion = recorded_deletion(&store.at(from), id).await?;
    let (topology, target) = (store.topology(), store.at(url));
    if deletion.has_keys {
        let keys = copy::theirs(store, from, DELETED_KEYS);
        let sql = format!("INSERT INTO {DELETED_KEYS} SELECT * FROM {keys} WHERE deletion = {id}");
        copy::insert_copy(&target, &sql, &[]).await?;
        return rerun_deletion(&target, id, &deletion).await;
    }
    let state = topology.servers.get(url).and_then(|server| server.state.as_ref());
    // In its first epoch, it is new and has never had the rows.
    if state.is_some_and(|it| it.history.epoch > 0) {
        return Err(Error::Setup(format!(
            "{url} has rows that were deleted too long ago to be found again: empty its directory"
        )));
    }
    write_deletion(&target, id, &deletion.statements, Some(deletion.time_ms)).await
}
