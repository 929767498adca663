//! Repeats deletions on a server that has gone back to a time before them.
//!
//! Each server records the statements of a deletion once it has run them. Nothing is copied between two
//! servers until both have the same records, so deleted rows never spread.

use std::{collections::BTreeSet, time::Duration};

use metaflow_schema::ddl::{DELETED_KEYS, SERVER_RECORDS};
use serde::{Deserialize, Serialize};

use crate::store::{
    Error, Store, number, row,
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

impl Store {
    /// Records that this server has run the statements of a deletion, which must be idempotent and may
    /// depend only on its keys.
    pub(in crate::store) async fn record_deletion(
        &self,
        id: u64,
        statements: &[String],
    ) -> Result<(), Error> {
        self.write_deletion(id, statements, None).await?;
        self.shared.deletions.note_deletion();
        Ok(())
    }

    /// With the checkpoint, every node that has probed the server finds a disk from before.
    async fn write_deletion(
        &self,
        id: u64,
        statements: &[String],
        time_ms: Option<u64>,
    ) -> Result<(), Error> {
        let checkpoint = record("checkpoint", &DELETIONS_RUN.to_string(), &(), time_ms);
        self.write_records(&[record("deletion", &id.to_string(), &statements, time_ms), checkpoint]).await
    }

    /// Gives each of two servers of this node's shard the deletions that only the other has had.
    pub(super) async fn exchange_deletions(&self, one: &String, other: &String) -> Result<(), Error> {
        let (of_one, of_other) = (self.at(one).deletions().await?, self.at(other).deletions().await?);
        for (url, from, missed) in [(one, other, &of_other - &of_one), (other, one, &of_one - &of_other)] {
            for id in missed {
                self.repeat_deletion(url, from, id).await?;
            }
        }
        Ok(())
    }

    pub(in crate::store) async fn deletions(&self) -> Result<BTreeSet<u64>, Error> {
        let sql = format!("SELECT key FROM {SERVER_RECORDS} WHERE kind = 'deletion'");
        self.rows(&sql).await?.concat().iter().map(|id| number(id)).collect()
    }

    pub(in crate::store) async fn recorded_deletion(&self, id: u64) -> Result<RecordedDeletion, Error> {
        let sql = format!(
            "SELECT value, version, version > (toUInt64(now()) - {KEYS_SECONDS}) * 1000 \
             FROM {SERVER_RECORDS} WHERE kind = 'deletion' AND key = '{id}'"
        );
        let [value, version, has_keys] = row(self.rows(&sql).await?.pop().unwrap_or_default())?;
        let statements = serde_json::from_str(&value)
            .map_err(|error| Error::Unknown(format!("a server has an invalid deletion: {error}")))?;
        Ok(RecordedDeletion { statements, time_ms: number(&version)?, has_keys: has_keys == "1" })
    }

    /// Runs and records a deletion whose keys this server has been given.
    pub(in crate::store) async fn rerun_deletion(
        &self,
        id: u64,
        deletion: &RecordedDeletion,
    ) -> Result<(), Error> {
        for sql in &deletion.statements {
            self.execute_within(sql, &[("mutations_sync", "1".to_owned())], STATEMENT_TIMEOUT).await?;
        }
        self.write_deletion(id, &deletion.statements, Some(deletion.time_ms)).await
    }

    async fn repeat_deletion(&self, url: &String, from: &String, id: u64) -> Result<(), Error> {
        let deletion = self.at(from).recorded_deletion(id).await?;
        let (topology, target) = (self.topology(), self.at(url));
        if deletion.has_keys {
            let keys = self.theirs(from, DELETED_KEYS);
            let sql = format!("INSERT INTO {DELETED_KEYS} SELECT * FROM {keys} WHERE deletion = {id}");
            target.insert_copy(&sql, &[]).await?;
            return target.rerun_deletion(id, &deletion).await;
        }
        let state = topology.servers.get(url).and_then(|server| server.state.as_ref());
        // In its first epoch, it is new and has never had the rows.
        if state.is_some_and(|it| it.history.epoch > 0) {
            return Err(Error::Setup(format!(
                "{url} has rows that were deleted too long ago to be found again: empty its directory"
            )));
        }
        target.write_deletion(id, &deletion.statements, Some(deletion.time_ms)).await
    }
}
