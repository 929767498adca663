//! Keeps a restore from bringing back the tokens that were revoked after its backup.
//!
//! Only the backup location is sure to survive until a restore, so each revocation leaves a mark there. Each
//! backup leaves one too. If that is missing, the backup was moved or made without marks, and nothing shows
//! which of its tokens are still valid.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use metaflow_actors::metadata::records::{Records, Topic, settings};
use metaflow_actors::store::{self, BackupLocation, Store, backup};
use tokio::task::spawn_blocking;

use super::explain;
use crate::auth::{sessions, tokens::cluster as tokens};
use crate::clock;

/// The directory of the marks.
const DIRECTORY: &str = "revoked-tokens";
/// For revocations in other regions, and those that could not be saved at once.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An operator waits for this, while the location's mount may hang.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The tokens of a backup that a restore has left out, by name.
#[derive(Debug, Default)]
pub(crate) struct Withheld {
    pub(crate) revoked: Vec<String>,
    /// Those that may have been revoked.
    pub(crate) unverified: Vec<String>,
}

/// The mark of a backup, or of a revoked token's digest.
pub(super) fn mark(name: &str) -> String {
    format!("{DIRECTORY}/{name}")
}

/// Saves the revocations that this region's backup location lacks, until aborted.
pub(crate) async fn keep_saved(store: Store, records: Records) {
    let mut was_failing = false;
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let error = save(&store, &records).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = error.as_ref().filter(|_| !was_failing) {
            tracing::error!(error, "failed to save a token's revocation in the backup location, retrying");
        }
        was_failing = error.is_some();
    }
}

/// Saves the revocations that this region's backup location lacks.
pub(crate) async fn save(store: &Store, records: &Records) -> anyhow::Result<()> {
    let region = store.topology().own.region.clone();
    let (digests, confirmations) = tokens::unsaved_revocations(&records.settings().borrow(), &region);
    if confirmations.is_empty() {
        return Ok(());
    }
    for digest in digests {
        let saved = tokio::time::timeout(SAVE_TIMEOUT, set_mark(store, &mark(&digest))).await;
        match saved.context("the backup location did not respond")? {
            // Such a store has no backups.
            Err(error) if error.lacks_backup_location() || error.is_access_denied() => break,
            result => result.map_err(|error| anyhow!(explain(&error)))?,
        }
    }
    let records = records.clone();
    spawn_blocking(move || records.update_access_settings::<settings::Error>(|_| Ok(confirmations)))
        .await??;
    Ok(())
}

/// Uses the servers that a backup would use.
async fn set_mark(store: &Store, name: &str) -> Result<(), store::Error> {
    for (shard, server) in backup::backup_servers(store)? {
        BackupLocation::find(server, &shard).await?.set_mark(name).await?;
    }
    Ok(())
}

/// Takes out of restored `records` the tokens that were revoked after `backup`, and those that may have been
/// unless `trusts_unverified`. Also ends all sessions, because logouts leave no marks.
pub(crate) async fn withhold(
    location: &BackupLocation,
    backup: &str,
    records: Records,
    trusts_unverified: bool,
) -> anyhow::Result<Withheld> {
    let restored = tokens::digests(&records.settings().borrow());
    let marks = Vec::from_iter(restored.iter().map(|(_, digest)| digest.as_str()).chain([backup]).map(mark));
    let mut found = location.has_marks(&marks).await.map_err(|error| anyhow!(explain(&error)))?;
    let is_trusted = found.pop() == Some(true) || trusts_unverified;
    let mut withheld = Withheld::default();
    for ((name, _), is_revoked) in restored.into_iter().zip(found) {
        if is_revoked {
            withheld.revoked.push(name);
        } else if !is_trusted {
            withheld.unverified.push(name);
        }
    }
    spawn_blocking(move || -> anyhow::Result<Withheld> {
        // Without tombstones, because a node that has survived knows better.
        for name in withheld.revoked.iter().chain(&withheld.unverified) {
            records.release(records.read(&Topic::Setting.named(tokens::key(name).as_bytes()))?)?;
        }
        let logout = sessions::plan_logout_of_all(clock::milliseconds());
        records.update_access_settings::<settings::Error>(|_| Ok(vec![logout]))?;
        Ok(withheld)
    })
    .await?
}
