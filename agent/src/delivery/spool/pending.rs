//! Records for each segment how many rows wait in it, so that the loss can be counted if the segment is
//! truncated, overwritten or deleted.
//!
//! The records are in a directory beside the spool, and are not synced. They are only consulted when a
//! segment is damaged, so a stale one can make a count inexact, but never reports an intact segment.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use super::record;

pub(super) const DIRECTORY: &str = "spool-pending";

/// What a segment should hold.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pending {
    /// Durable size of the segment.
    pub bytes: u64,
    /// Rows that are not committed yet.
    pub rows: u32,
}

fn path(spool: &Path, ordinal: u32) -> PathBuf {
    spool.with_file_name(DIRECTORY).join(format!("{ordinal:010}"))
}

/// Overwrites the record in place, which also works on a full disk once the record exists.
pub(super) fn write(spool: &Path, ordinal: u32, Pending { bytes, rows }: Pending) {
    let file =
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path(spool, ordinal));
    // A mark has the same layout, with a checksum.
    if let Err(error) = file.and_then(|file| file.write_all_at(&record::encode_mark(bytes, rows), 0)) {
        tracing::debug!(ordinal, %error, "failed to record the pending rows of a spool segment");
    }
}

pub(super) fn remove(spool: &Path, ordinal: u32) -> io::Result<()> {
    match fs::remove_file(path(spool, ordinal)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// All valid records, by ordinal.
pub(super) fn read_all(spool: &Path) -> io::Result<BTreeMap<u32, Pending>> {
    let read = |path: PathBuf| {
        let ordinal = path.file_name()?.to_str()?.parse().ok()?;
        let (bytes, rows) = record::decode_marks(&fs::read(path).ok()?).next()?;
        Some((ordinal, Pending { bytes, rows }))
    };
    let entries = fs::read_dir(spool.with_file_name(DIRECTORY))?;
    Ok(entries.filter_map(|entry| read(entry.ok()?.path())).collect())
}
