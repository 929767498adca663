//! The data directory. Created if missing, and locked so that only one node can use it.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{Read as _, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};

/// A file that exists while a backup is being restored.
const RESTORE_MARKER: &str = "restore-incomplete";

/// A locked data directory. The lock is released on drop.
#[derive(Debug)]
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    /// The kernel releases this lock however the process exits.
    _lock: File,
}

impl DataDir {
    /// Creates and locks the directory. Only the owner may read it, since it reveals which hosts talk to each
    /// other.
    pub(super) fn acquire(path: &Path) -> anyhow::Result<Self> {
        let dir = Self::acquire_for_restore(path)?;
        ensure!(
            !path.join(RESTORE_MARKER).exists(),
            "data_dir {} has an incomplete restore: empty the store, and restore again",
            path.display()
        );
        Ok(dir)
    }

    /// Like [`Self::acquire`], also after a restore that was interrupted.
    pub(super) fn acquire_for_restore(path: &Path) -> anyhow::Result<Self> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .with_context(|| format!("failed to create data_dir {}", path.display()))?;
        let lock_path = path.join("node.lock");
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .with_context(|| format!("failed to open {}", lock_path.display()))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                // The file contains the PID of the lock holder. It is informational, so read errors are
                // ignored.
                let holder = match lock.read_to_string(&mut holder) {
                    Ok(_) if !holder.trim().is_empty() => format!("process {}", holder.trim()),
                    _ => "another process".to_owned(),
                };
                bail!("data_dir {} is in use by {holder}: only one node may use it", path.display());
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("failed to lock {}", lock_path.display()));
            }
        }
        lock.set_len(0)
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .with_context(|| format!("failed to write {}", lock_path.display()))?;
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// While this is set, no node starts on the directory.
    pub(super) fn set_restoring(&self, is_restoring: bool) -> anyhow::Result<()> {
        let marker = self.path.join(RESTORE_MARKER);
        let changed = if is_restoring { fs::write(&marker, "") } else { fs::remove_file(&marker) };
        let synced = changed.and_then(|()| metaflow_files::sync_directory(&marker));
        synced.with_context(|| format!("failed to update {}", marker.display()))
    }

    /// Directory of the node's local database.
    pub(super) fn database(&self) -> PathBuf {
        self.path.join("state")
    }

    /// File that stores this node's latest gossip generation.
    pub(super) fn gossip_generation(&self) -> PathBuf {
        self.path.join("gossip-generation")
    }

    /// File that identifies the store that has this node's rows.
    pub(super) fn store_fingerprint(&self) -> PathBuf {
        self.path.join("store-fingerprint")
    }

    /// File that says how far each server of the store had got.
    pub(super) fn store_checkpoints(&self) -> PathBuf {
        self.path.join("store-checkpoints")
    }

    /// Directory with copies of the store's deletions.
    pub(super) fn store_deletions(&self) -> PathBuf {
        self.path.join("store-deletions")
    }

    /// File with the store's servers, and what they lacked when they last responded.
    pub(super) fn store_topology(&self) -> PathBuf {
        self.path.join("store-topology")
    }

    /// Directory of the embedded engine.
    pub(super) fn engine(&self) -> PathBuf {
        self.path.join("store")
    }
}

/// The number of the shard that a node's directory belongs to. The first call records `number`.
pub(super) fn pin_shard(directory: &Path, number: u32) -> anyhow::Result<u32> {
    let path = directory.join("shard-number");
    let pin = || {
        if !path.try_exists()? {
            metaflow_files::replace(&path, number.to_string(), metaflow_files::PRIVATE)?;
        }
        anyhow::Ok(fs::read_to_string(&path)?.trim().parse()?)
    };
    pin().with_context(|| format!("failed to access {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_error_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/data");
        let first = DataDir::acquire(&path).unwrap();
        let error = DataDir::acquire(&path).unwrap_err().to_string();
        assert!(error.contains(&format!("in use by process {}", std::process::id())), "{error}");
        drop(first);
        DataDir::acquire(&path).unwrap();
    }

    #[test]
    fn interrupted_restore_blocks_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::acquire(dir.path()).unwrap().set_restoring(true).unwrap();
        assert!(DataDir::acquire(dir.path()).unwrap_err().to_string().contains("incomplete restore"));
    }

    #[test]
    fn creation_error_names_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = DataDir::acquire(&file.join("data")).unwrap_err().to_string();
        assert!(error.contains(&file.display().to_string()), "{error}");
    }
}
