//! The error for a damaged local database, which explains the impact and the remedy.

use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
#[error(
    "{} is damaged: check the disk, then stop the node and restore the directory from a backup, or move the \
     directory away. That loses up to {kibibytes} KiB of local state: batches in the write-ahead log (agents \
     resend those still in their spools) and, unless other nodes have them, agent groups and tag overrides. \
     Stored rows are not affected",
    path.display()
)]
pub(super) struct Damaged {
    path: PathBuf,
    kibibytes: u64,
    #[source]
    source: Box<dyn std::error::Error + Send + Sync>,
}

impl Damaged {
    pub(super) fn new(path: &Path, source: Box<dyn std::error::Error + Send + Sync>) -> Self {
        let files = std::fs::read_dir(path).into_iter().flatten().flatten();
        let data = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst" || it == "log"));
        let bytes: u64 = data.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        Self { path: path.to_owned(), kibibytes: bytes.div_ceil(1024), source }
    }
}
