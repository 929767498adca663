//! Data directories from earlier releases, kept to check that later releases can read them.
//!
//! `cargo run -p metaflow-cluster-tests --example release_fixture -- NAME` creates one, from a node that was
//! killed with unstored batches in its WAL. Each release has one small archive in `fixtures/`, and its
//! [`schema`] beside it. Never regenerate them, or they would describe a different release.

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use metaflow_schema::{Role, TABLES, Table, enums::Kind};

/// Machine ID of the agent whose batches are in a fixture.
pub const MACHINE_ID: &str = "fixture-machine";
/// Number of batches in the WAL, and rows per batch.
pub const BATCHES: u32 = 3;
pub const ROWS_PER_BATCH: u32 = 40;
/// Node settings that accept the rows of fixtures, which lie in the future.
pub const CONFIGURATION: &str = "[ingest]\nfuture_max = \"100y\"\n";
/// 2100-01-01, so that rows never exceed a table's TTL.
pub const SECOND: u64 = 4_102_444_800;

/// Where the fixtures are.
pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// The paths of all fixtures, sorted by name. There are none before the first release.
pub fn all() -> Result<Vec<PathBuf>> {
    if !directory().exists() {
        return Ok(Vec::new());
    }
    let mut archives: Vec<PathBuf> =
        std::fs::read_dir(directory())?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    archives.retain(|path| path.extension().is_some_and(|ending| ending == "gz"));
    archives.sort();
    Ok(archives)
}

/// What stored rows and batches depend on, one fact per line. A later release may only add lines.
pub fn schema() -> BTreeSet<String> {
    let mut facts: BTreeSet<_> =
        Kind::ALL.iter().map(|it| format!("kind {} = {}", it.name(), *it as u8)).collect();
    for table in TABLES {
        let Table { database, name, number, engine, partition, order_by, .. } = table;
        let order_by = order_by.join(", ");
        facts.insert(format!("table {database}.{name} = {number}: {engine:?} by {partition:?} ({order_by})"));
        for column in table.columns() {
            let field = column.field.map(|field| format!(" = {field}")).unwrap_or_default();
            let kind = if let Role::Dictionary(kind) = column.role { kind.name() } else { "-" };
            let cells = column.cells.clickhouse();
            facts.insert(format!("column {database}.{name}.{}{field}: {cells} {kind}", column.name));
            if let Role::Enum(values) = column.role {
                facts.extend(
                    values.iter().map(|it| format!("enum {} {} = {}", column.name, it.name, it.value)),
                );
            }
        }
    }
    facts
}

/// The file with the [`schema`] of an archive's release.
fn schema_path(archive: &Path) -> PathBuf {
    archive.with_extension("").with_extension("schema")
}

/// Unpacks a fixture into a node's data directory.
pub fn unpack(archive: &Path, data: &Path) -> Result<()> {
    let file = File::open(archive).with_context(|| format!("failed to open {}", archive.display()))?;
    tar::Archive::new(GzDecoder::new(file)).unpack(data)?;
    Ok(())
}

/// Packs the node's local state from a data directory, excluding ClickHouse's files, and records the schema.
pub fn pack(data: &Path, name: &str) -> Result<PathBuf> {
    let path = directory().join(format!("{name}.tar.gz"));
    ensure!(!path.exists(), "{} already exists: a fixture must never be regenerated", path.display());
    std::fs::create_dir_all(directory())?;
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
    std::fs::write(schema_path(&path), schema().into_iter().map(|fact| fact + "\n").collect::<String>())?;
    Ok(path)
}
