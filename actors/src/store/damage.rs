//! Damaged files of the store: what is lost, and what the operator can do.

use metaflow_counting::store::Row;
use metaflow_schema::TABLES;
use serde::Deserialize;

use super::{Error, Store};

/// The parts of one table that ClickHouse found damaged and moved aside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokenParts {
    /// The table, and how much of it is missing.
    pub loss: String,
    pub advice: String,
}

/// A table's broken parts, with the times of their first and last partition.
#[derive(Row, Deserialize)]
struct Detached {
    source: String,
    parts: u64,
    size: String,
    first: String,
    last: String,
    directory: String,
}

/// Lists the tables that have detached broken parts on the server that responds.
pub async fn broken_parts(store: &Store) -> Result<Vec<BrokenParts>, Error> {
    let databases: Vec<_> = TABLES.iter().map(|table| format!("'{}'", table.database)).collect();
    // The ID of a time partition is its first second.
    let sql = format!(
        "SELECT concat(database, '.', table) AS source, count() AS parts, \
         formatReadableSize(sum(bytes_on_disk)) AS size, \
         toString(toDateTime(min(toUInt32OrZero(ifNull(partition_id, ''))), 'UTC')) AS first, \
         toString(toDateTime(max(toUInt32OrZero(ifNull(partition_id, ''))), 'UTC')) AS last, \
         any(replaceRegexpOne(path, '[^/]+/?$', '')) AS directory FROM system.detached_parts \
         WHERE startsWith(name, 'broken') AND database IN ({}) GROUP BY source ORDER BY source",
        databases.join(", ")
    );
    let describe = |Detached { source: table, parts, size, first, last, directory }| {
        let partitions = if last.starts_with("1970") {
            String::new()
        } else {
            format!(" in the partitions from {first} to {last} UTC")
        };
        BrokenParts {
            loss: format!(
                "{table} has {parts} damaged part(s){partitions}, of which {size} remain on disk; their \
                 rows may be missing from query results"
            ),
            advice: format!(
                "check the disk; then restore the store from a backup, or accept the loss and delete \
                 {directory}broken*"
            ),
        }
    };
    Ok(store.select::<Detached>(&sql).await?.into_iter().map(describe).collect())
}
