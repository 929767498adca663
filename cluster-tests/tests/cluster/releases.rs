//! Starts a node of this release on the data of each earlier release. No rows or tag values may be lost.

mod in_flight;
mod whole_node;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::fixture::{self, BATCHES, MACHINE_ID, ROWS_PER_BATCH};
use metaflow_schema::retention::Signal;
use metaflow_testkit::{Node, wait_for};

/// The files that record a release, with their CRC-32.
const FROZEN: [(&str, u32); 6] = [
    ("0.1.0.schema", 0x32b8_eb14),
    ("0.1.0.tar.gz", 0x27b0_64e0),
    ("format-1/answers.json", 0x7f05_24f3),
    ("format-1/in-flight.tar.gz", 0x7f5e_f4eb),
    ("format-1/node.tar.gz", 0x1e38_41ec),
    ("format-1/schema", 0x8847_c9ca),
];
/// The schemas that stored data may have. `0.1.0.schema` is that of a build whose tables no release opens.
const RELEASED_SCHEMAS: [&str; 1] = ["format-1/schema"];

#[test]
fn fixtures_never_change() -> Result<()> {
    for (name, expected) in FROZEN {
        let mut checksum = flate2::Crc::new();
        checksum.update(&std::fs::read(fixture::directory().join(name))?);
        ensure!(checksum.sum() == expected, "{name} was edited: restore it, and add a migration instead");
    }
    Ok(())
}

#[tokio::test]
async fn data_of_earlier_releases_is_stored_and_labeled() -> Result<()> {
    for archive in fixture::all()? {
        check(&archive).await.with_context(|| format!("with the fixture {}", archive.display()))?;
    }
    Ok(())
}

#[test]
fn schema_of_earlier_releases_is_only_extended() -> Result<()> {
    let current = fixture::schema();
    for path in RELEASED_SCHEMAS.map(|name| fixture::directory().join(name)) {
        let released = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let changed: Vec<_> = released.lines().filter(|fact| !current.contains(*fact)).collect();
        ensure!(changed.is_empty(), "no longer true of {}: {changed:#?}", path.display());
    }
    Ok(())
}

/// Settings with which a fixture's rows do not expire.
fn longest_retention() -> String {
    Signal::ALL.map(|signal| format!("retention.{} = '3650d'\n", signal.name())).concat()
}

async fn check(archive: &std::path::Path) -> Result<()> {
    let dir = tempfile::tempdir()?;
    fixture::unpack(archive, &dir.path().join("data"))?;
    let mut node = Node::start_with(dir.path(), fixture::CONFIGURATION).await?;
    let rows = f64::from(BATCHES * ROWS_PER_BATCH);
    wait_for("the log to be stored", Duration::from_secs(60), async || {
        let waiting = node.metric("metaflow_wal_batches").await?;
        ensure!(waiting == 0.0, "{waiting} batches wait");
        Ok(())
    })
    .await?;
    ensure!(node.metric("metaflow_wal_damaged_total").await? == 0.0, "entries of the log cannot be read");
    let stored = node.number("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
    ensure!(stored == rows, "{stored} of {rows} rows are stored");
    let sql = "SELECT request_domain, endpoint FROM l7_flow_log GROUP BY request_domain, endpoint LIMIT 1000";
    let names = node.sql("flow_log", sql).await?;
    ensure!(names.len() > 20, "only {} names were seen", names.len());
    for row in names {
        let is_named = |at: usize, part: &str| row[at].as_str().is_some_and(|name| name.contains(part));
        ensure!(is_named(0, ".shop.example") && is_named(1, "/api/v1/resource-"), "{row:?}");
    }
    let sql = format!("SELECT Count(row) FROM l7_flow_log WHERE agent LIKE '{MACHINE_ID}~%'");
    ensure!(node.number("flow_log", &sql).await? == rows, "the rows lost their agent");
    node.terminate().await
}
