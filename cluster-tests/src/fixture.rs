//! Data directories from earlier releases, kept to check that later releases can read them.
//!
//! `cargo run -p metaflow-cluster-tests --example release_fixture -- NAME` creates one, from a node that was
//! killed with unstored batches in its WAL. There is one small archive per release in `fixtures/`. Never
//! regenerate an archive, or it would hold the data of a different release.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};

/// Machine ID of the agent whose batches are in a fixture.
pub const MACHINE_ID: &str = "fixture-machine";
/// Number of batches in the WAL, and rows per batch.
pub const BATCHES: u32 = 3;
pub const ROWS_PER_BATCH: u32 = 40;
/// Node settings that accept the rows of fixtures, which lie in the future.
pub const CONFIGURATION: &str = "[ingest]\nfuture_max = \"100y\"\n";
/// 2100-01-01, so that rows never exceed a table's TTL.
pub const SECOND: u64 = 4_102_444_800;

fn fixtures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// The paths of all fixtures, sorted by name. There are none before the first release.
pub fn all() -> Result<Vec<PathBuf>> {
    if !fixtures_dir().exists() {
        return Ok(Vec::new());
    }
    let mut archives: Vec<PathBuf> =
        std::fs::read_dir(fixtures_dir())?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    archives.retain(|path| path.extension().is_some_and(|ending| ending == "gz"));
    archives.sort();
    Ok(archives)
}

/// Unpacks a fixture into a node's data directory.
pub fn unpack(archive: &Path, data: &Path) -> Result<()> {
    let file = File::open(archive).with_context(|| format!("failed to open {}", archive.display()))?;
    tar::Archive::new(GzDecoder::new(file)).unpack(data)?;
    Ok(())
}

/// Packs the node's local state from a data directory, excluding ClickHouse's files.
pub fn pack(data: &Path, name: &str) -> Result<PathBuf> {
    let path = fixtures_dir().join(format!("{name}.tar.gz"));
    ensure!(!path.exists(), "{} already exists: a fixture must never be regenerated", path.display());
    std::fs::create_dir_all(fixtures_dir())?;
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(&path)?, Compression::best()));
    archive.mode(tar::HeaderMode::Deterministic);
    for entry in std::fs::read_dir(data.join("state"))? {
        let entry = entry?;
        let name = entry.file_name();
        // Skip RocksDB's log files and lock.
        if name != "LOCK" && !name.to_string_lossy().starts_with("LOG") {
            archive.append_path_with_name(entry.path(), Path::new("state").join(name))?;
        }
    }
    archive.into_inner()?.finish()?;
    Ok(path)
}
