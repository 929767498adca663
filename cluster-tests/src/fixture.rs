//! Data folders of earlier releases, kept to check that later releases can read them.
//!
//! `cargo run -p metaflow-cluster-tests --example release_fixture -- NAME` makes one, from a node that was
//! killed with batches in its log that were not in the store. There is one small archive per release in
//! `fixtures/`. Never regenerate it: it would then be the data of another release.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};

/// Machine id of the agent whose batches are in a fixture.
pub const MACHINE_ID: &str = "fixture-machine";
/// Number of batches in the log, and rows in each.
pub const BATCHES: u32 = 3;
pub const ROWS_A_BATCH: u32 = 40;
/// Node settings that accept the rows of fixtures, which lie in the future.
pub const CONFIGURATION: &str = "[ingest]\nfuture_max = \"100y\"\n";
/// 2100-01-01. With this time, rows are never too old for a table.
pub const SECOND: u64 = 4_102_444_800;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// The paths of all fixtures, sorted by name.
pub fn all() -> Result<Vec<PathBuf>> {
    let mut archives: Vec<PathBuf> =
        std::fs::read_dir(folder())?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    archives.retain(|path| path.extension().is_some_and(|ending| ending == "gz"));
    archives.sort();
    ensure!(!archives.is_empty(), "no fixture is in {}", folder().display());
    Ok(archives)
}

/// Unpacks a fixture into the data folder of a node.
pub fn unpack(archive: &Path, data: &Path) -> Result<()> {
    let file = File::open(archive).with_context(|| format!("failed to open {}", archive.display()))?;
    tar::Archive::new(GzDecoder::new(file)).unpack(data)?;
    Ok(())
}

/// Packs the node's own state from a data folder. The store's files are left out.
pub fn pack(data: &Path, name: &str) -> Result<PathBuf> {
    let path = folder().join(format!("{name}.tar.gz"));
    ensure!(!path.exists(), "{} exists already: a fixture must never be regenerated", path.display());
    std::fs::create_dir_all(folder())?;
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(&path)?, Compression::best()));
    archive.mode(tar::HeaderMode::Deterministic);
    for entry in std::fs::read_dir(data.join("state"))? {
        let entry = entry?;
        let name = entry.file_name();
        // Left out: log files and the lock of RocksDB.
        if name != "LOCK" && !name.to_string_lossy().starts_with("LOG") {
            archive.append_path_with_name(entry.path(), Path::new("state").join(name))?;
        }
    }
    archive.into_inner()?.finish()?;
    Ok(path)
}
