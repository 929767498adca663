//! Keeps a copy of each deletion on the nodes, and repeats it if a shard's only server returns with an older
//! disk. Mirrors get the deletions that they have missed from each other (`repair::deletions`).
//!
//! A copy has the deletion's statements and keys, which are hashes, but not its filter, which may hold the
//! very value that was to go. It belongs to one set of tables, so a restored backup keeps its rows.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use futures::TryStreamExt as _;
use metaflow_files::Replacement;
use metaflow_schema::ddl::DELETED_KEYS;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    sync::watch,
    task::spawn_blocking,
    time::sleep,
};

use super::{Error, Store, checkpoints, repair::RecordedDeletion, topology::State};
use crate::store::repair::deletions;

/// What fits into the directory.
const KEYS_MAX: u64 = 50_000_000;
/// A copy is read in pieces of this size.
const PIECE_BYTES: usize = 1 << 20;
/// Beyond this, the oldest copies are removed.
const DIRECTORY_BYTES_MAX: u64 = 1 << 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What a store's clones know about the deletions of their shard.
#[derive(Debug, Default)]
pub(super) struct DeletionStatus {
    /// The server's ID, and the time of its last deletion in Unix milliseconds.
    latest: watch::Sender<(String, u64)>,
    is_repeating: AtomicBool,
}

/// One node's copies.
#[derive(Debug)]
pub struct DeletionJournal {
    store: Store,
    directory: PathBuf,
    changes: watch::Receiver<(String, u64)>,
}

impl DeletionStatus {
    /// Takes in the state of the shard's only server.
    pub(super) fn observe(&self, state: &State) {
        let now = (state.id.clone(), state.deleted_ms);
        self.latest.send_if_modified(|latest| std::mem::replace(latest, now.clone()) != now);
    }

    /// The embedded engine is not probed, so the node that deletes must say so.
    pub(super) fn note_deletion(&self) {
        self.latest.send_modify(|_| {});
    }

    /// Notifies after a deletion, and when the server has lost rows or was replaced.
    pub(super) fn subscribe(&self) -> watch::Receiver<(String, u64)> {
        self.latest.subscribe()
    }

    /// Fails while the server has rows that were deleted.
    pub(super) fn ensure_readable(&self) -> Result<(), Error> {
        if self.is_repeating.load(Ordering::Relaxed) {
            let reason = "the store has returned with an older disk, and is deleting rows again";
            return Err(Error::Unfinished(reason.to_owned()));
        }
        Ok(())
    }
}

impl DeletionJournal {
    pub fn new(store: Store, directory: PathBuf) -> Self {
        Self { changes: store.shared.deletions.subscribe(), store, directory }
    }

    /// Synchronizes once, which must precede the first query, and returns the work that goes on doing so.
    pub async fn start(mut self) -> impl Future<Output = ()> {
        let mut is_current = self.try_sync().await;
        async move {
            loop {
                if !is_current {
                    sleep(RETRY_INTERVAL).await;
                } else if self.changes.changed().await.is_err() {
                    return;
                }
                is_current = self.try_sync().await;
            }
        }
    }

    async fn try_sync(&self) -> bool {
        let Err(error) = Box::pin(self.sync()).await else { return true };
        tracing::warn!(error = format!("{error:#}"), "failed to compare the store's deletions, retrying");
        false
    }

    /// Gives the server and the directory the deletions that only the other has.
    async fn sync(&self) -> anyhow::Result<()> {
        let topology = self.store.topology();
        let is_repeating = &self.store.shared.deletions.is_repeating;
        if topology.is_mirrored() || topology.internal_replication {
            is_repeating.store(false, Ordering::Relaxed);
            return Ok(());
        }
        // This also records a rollback, which the checkpoints of repeated deletions could hide.
        let state =
            checkpoints::read_state(&self.store, &self.store.server().unwrap_or_default(), false).await?;
        let prefix = format!("{}.", state.history.tables_id);
        let path = |id: u64| self.directory.join(format!("{prefix}{id}"));
        let stored = deletions::deletions(&self.store).await?;
        let directory = self.directory.clone();
        let names = spawn_blocking(move || prune(&directory)).await??;
        let copied: BTreeSet<u64> =
            names.iter().filter_map(|name| name.strip_prefix(&prefix)?.parse().ok()).collect();
        for &id in copied.difference(&stored) {
            is_repeating.store(true, Ordering::Relaxed);
            tracing::warn!(id, "repeating a deletion that the store has lost");
            self.repeat(id, &path(id)).await?;
        }
        is_repeating.store(false, Ordering::Relaxed);
        for &id in stored.difference(&copied) {
            self.copy(id, path(id)).await?;
        }
        Ok(())
    }

    /// A copy is one line of JSON, followed by one key per line.
    async fn copy(&self, id: u64, path: PathBuf) -> anyhow::Result<()> {
        let deletion = deletions::recorded_deletion(&self.store, id).await?;
        if !deletion.has_keys {
            return Ok(());
        }
        let mut file = Replacement::begin(&path, metaflow_files::PRIVATE)?;
        file.write(&[serde_json::to_vec(&deletion)?, b"\n".to_vec()].concat())?;
        let sql = format!("SELECT key FROM {DELETED_KEYS} WHERE deletion = {id} LIMIT {KEYS_MAX}");
        let mut pieces = pin!(self.store.client().download(&sql, &[]));
        while let Some(piece) = pieces.try_next().await? {
            file = spawn_blocking(move || file.write(&piece).map(|()| file)).await??;
        }
        Ok(spawn_blocking(move || file.finish()).await??)
    }

    async fn repeat(&self, id: u64, path: &Path) -> anyhow::Result<()> {
        let damaged = || format!("{} is damaged: delete it, and repeat its deletion", path.display());
        let file = tokio::fs::File::open(path).await.with_context(damaged)?;
        let (mut file, mut header) = (BufReader::with_capacity(PIECE_BYTES, file), String::new());
        file.read_line(&mut header).await.with_context(damaged)?;
        let deletion: RecordedDeletion = serde_json::from_str(&header).with_context(damaged)?;
        let sql = format!(
            "INSERT INTO {DELETED_KEYS} (deletion, key) SELECT {id}, key FROM input('key UInt64') \
             FORMAT TabSeparated"
        );
        let mut upload = self.store.client().upload(sql, &[("async_insert", "0")]);
        while let piece @ [_, ..] = file.fill_buf().await.with_context(damaged)? {
            let piece = Bytes::copy_from_slice(piece);
            file.consume(piece.len());
            upload.send(piece).await?;
        }
        upload.finish().await?;
        Ok(deletions::rerun_deletion(&self.store, id, &deletion).await?)
    }
}

/// Removes the oldest files beyond the limit, and returns the names of the others.
fn prune(directory: &Path) -> io::Result<Vec<String>> {
    fs::create_dir_all(directory)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        files.push((Reverse(metadata.modified()?), metadata.len(), entry.file_name()));
    }
    files.sort();
    let mut names = Vec::new();
    let mut total_bytes = 0;
    for (_, bytes, name) in files {
        total_bytes += bytes;
        if total_bytes > DIRECTORY_BYTES_MAX {
            fs::remove_file(directory.join(name))?;
        } else {
            names.push(name.to_string_lossy().into_owned());
        }
    }
    Ok(names)
}
