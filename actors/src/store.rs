//! The ClickHouse client, for both the embedded engine and external servers.
//!
//! Creates tables, inserts column blocks, looks up which batches are stored, and runs compiled queries. Both
//! kinds of ClickHouse use HTTP, so there is one code path. Not covered here: what to insert and when to
//! retry (`writer`), and what to query (`querier`).

mod backup;
mod canceled;
mod client;
mod damage;
mod fence;
mod health;
mod lookup;
mod migrate;
mod ranges;
pub mod regions;
mod resources;
mod retention;
mod rollup;
mod space;

use std::{
    collections::HashSet,
    fmt::Write,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use metaflow_engine::supervisor::Engine;
use metaflow_schema::{Partition, Table};
use tokio::sync::watch;

use crate::runtime::rows::BatchId;
use client::Client;

pub use backup::{BackupTable, Import};
pub(crate) use canceled::MARK_SETTING;
pub use damage::BrokenParts;
pub use fence::{FenceCondition, FencingToken};
pub use health::Fingerprint;
pub use lookup::{StoredSeries, TagValue};
pub use metaflow_engine::{Credentials, Servers};
pub use migrate::Migration;
pub use ranges::IdRanges;
pub use retention::{AppliedRetention, SETTING_DAYS};
pub use rollup::{RollupJob, RollupRound};
pub use space::{Shortage, StoredPartition};

/// How long [`Store::ping`] waits.
pub const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Batch IDs per lookup query. At 30 bytes each, this stays far below ClickHouse's 256 KiB query size limit.
const LOOKUP_IDS_MAX: usize = 4_000;
/// Maximum response size for internal queries, which only return lists of IDs and columns.
const INTERNAL_RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Two estimates of a server's start time may differ by rounding; a server cannot restart within this time.
const START_TOLERANCE_SECONDS: i64 = 2;

/// Why a ClickHouse request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A configuration problem that needs operator action.
    #[error("{0}")]
    Setup(String),
    /// A server-side failure (overload, out of memory or disk space, missing table). The request had no
    /// effect and can be retried.
    #[error("ClickHouse is temporarily unable to handle the request: {message}")]
    Transient { code: u32, message: String },
    /// There was no response, so the request may or may not have taken effect.
    #[error("no response from ClickHouse: {0}")]
    Unknown(String),
    /// The request itself is invalid and will never succeed.
    #[error("ClickHouse rejected the request: {message}")]
    Refused { code: u32, message: String },
    /// The insert's fencing condition failed. The request had no effect.
    #[error("the insert from this node was fenced: {0}")]
    Fenced(String),
    /// The response exceeds the size limit.
    #[error("the response exceeds {0} bytes")]
    TooLarge(usize),
}

impl Error {
    /// Whether the user lacks a grant.
    pub fn is_access_denied(&self) -> bool {
        const ACCESS_DENIED: u32 = 497;
        matches!(self, Self::Transient { code: ACCESS_DENIED, .. })
    }
}

/// One `INSERT`.
#[derive(Debug, Clone)]
pub struct Insert {
    pub table: &'static Table,
    /// One Native block from a single partition, which is stored atomically.
    pub block: Bytes,
    /// Deduplication token: inserts with the same token are stored once.
    pub token: String,
    pub fence: FenceCondition,
    /// Unique per attempt, and starts with this node's prefix; see [`Store::query_id`].
    pub query_id: String,
}

/// The ClickHouse client. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    /// Prefix of this node's query IDs: `metaflow-<node>-`.
    prefix: String,
    /// Distinguishes this process's queries from those of the node's other incarnations.
    incarnation: u64,
    queries: AtomicU64,
    /// When a canceled query was last found to be overdue.
    last_overdue: watch::Sender<Option<tokio::time::Instant>>,
    /// The embedded engine's PID.
    process: Option<watch::Receiver<Option<u32>>>,
    start: std::sync::Mutex<Option<i64>>,
    topology: watch::Sender<regions::Topology>,
    rollups: rollup::CachedProgress,
    health: health::Health,
}

impl Store {
    /// Creates a client for ClickHouse servers. Does not connect yet.
    pub fn servers(servers: Servers, node_id: u32) -> Self {
        Self::servers_with_tls(None, servers, node_id)
    }

    /// Creates a client for ClickHouse servers, using TLS if `tls` is given.
    pub fn servers_with_tls(tls: Option<&metaflow_tls::Client>, servers: Servers, node_id: u32) -> Self {
        // Drop the sender, since the addresses never change.
        Self::new(Client::new(watch::channel(servers).1, tls), node_id, None)
    }

    /// Creates a client for the embedded engine, which follows it across restarts.
    pub fn embedded(engine: &Engine, node_id: u32) -> Self {
        Self::new(Client::new(engine.servers(), None), node_id, Some(engine.process()))
    }

    fn new(client: Client, node_id: u32, process: Option<watch::Receiver<Option<u32>>>) -> Self {
        Self {
            shared: Arc::new(Shared {
                client,
                prefix: format!("metaflow-{node_id}-"),
                // Tables remember deduplication tokens across restarts, so reusing one would lose a block's
                // rows.
                incarnation: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), node_id),
                queries: AtomicU64::new(0),
                last_overdue: watch::Sender::default(),
                process,
                start: std::sync::Mutex::new(None),
                topology: watch::Sender::default(),
                rollups: rollup::CachedProgress::default(),
                health: health::Health::default(),
            }),
        }
    }

    /// Creates any missing databases, tables, columns and the dictionary.
    pub async fn migrate(&self) -> Result<Migration, Error> {
        migrate::migrate(&self.shared.client).await
    }

    /// Inserts one block.
    pub async fn insert(&self, insert: &Insert) -> Result<(), Error> {
        self.shared.client.insert(insert).await
    }

    /// Runs a read-only statement and returns the response body, up to `bytes_max`. Dropping the future
    /// cancels the query.
    pub async fn query(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        bytes_max: usize,
    ) -> Result<Vec<u8>, Error> {
        client::concat(self.query_stream(sql, settings), bytes_max).await
    }

    /// Like [`Self::query`], but returns the body in chunks as it arrives.
    pub fn query_stream(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
    ) -> impl futures::Stream<Item = Result<bytes::Bytes, Error>> + use<'_> {
        self.shared.client.query(sql, settings)
    }

    /// Runs an internal statement and returns its rows as strings.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>, Error> {
        self.shared.client.rows(sql, INTERNAL_RESPONSE_BYTES_MAX).await
    }

    /// Which of these batches have rows in this partition of the table. Only reliable while no insert of them
    /// is running.
    pub async fn stored_batches(
        &self,
        table: &Table,
        partition: u32,
        ids: &[BatchId],
    ) -> Result<HashSet<BatchId>, Error> {
        let mut found = HashSet::new();
        if !table.has_ledger() {
            // Inserting the rows again is harmless.
            return Ok(found);
        }
        for ids in ids.chunks(LOOKUP_IDS_MAX) {
            for row in self.rows(&stored_batches_sql(table, partition, ids)).await? {
                let [agent_id, seq] = row.as_slice() else {
                    return Err(Error::Unknown("unexpected columns in the batch lookup result".to_owned()));
                };
                let (Ok(agent_id), Ok(seq)) = (agent_id.parse(), seq.parse()) else {
                    return Err(Error::Unknown("unexpected types in the batch lookup result".to_owned()));
                };
                found.insert(BatchId { agent_id, seq });
            }
        }
        Ok(found)
    }

    /// Kills all of this node's running queries and waits for them to end. Call this before the first lookup
    /// after startup.
    pub async fn kill_own_inserts(&self) -> Result<(), Error> {
        let prefix = &self.shared.prefix;
        self.shared
            .client
            .execute(&format!("KILL QUERY WHERE startsWith(query_id, '{prefix}') SYNC"), &[])
            .await
    }

    /// Kills one query and waits for it to end.
    pub async fn kill(&self, query_id: &str) -> Result<(), Error> {
        if !query_id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(Error::Refused {
                code: 0,
                message: "a query ID may only contain letters, digits and -".to_owned(),
            });
        }
        self.shared.client.execute(&format!("KILL QUERY WHERE query_id = '{query_id}' SYNC"), &[]).await
    }

    /// A new query ID, unique across all incarnations of this node.
    pub fn query_id(&self) -> String {
        let number = self.shared.queries.fetch_add(1, Ordering::Relaxed);
        let Shared { prefix, incarnation, .. } = &*self.shared;
        format!("{prefix}{incarnation:016x}-{number}")
    }

    /// Identifies the current ClickHouse run, which changes with every restart. A crash can leave a token
    /// without its block, so tokens are scoped to one run.
    pub async fn run_id(&self) -> Result<String, Error> {
        if let Some(process) = &self.shared.process {
            return Ok(process.borrow().unwrap_or(0).to_string());
        }
        let rows = self.rows("SELECT toInt64(toUnixTimestamp(now())) - toInt64(uptime())").await?;
        let start = rows
            .first()
            .and_then(|row| row.first())
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or_else(|| Error::Unknown("ClickHouse did not return its start time".to_owned()))?;
        let mut known = self.shared.start.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let start = match *known {
            Some(known) if (known - start).abs() <= START_TOLERANCE_SECONDS => known,
            _ => start,
        };
        *known = Some(start);
        Ok(start.to_string())
    }
}

fn stored_batches_sql(table: &Table, partition: u32, ids: &[BatchId]) -> String {
    let Table { database, name, .. } = table;
    let mut sql = format!(
        "SELECT DISTINCT agent_id, batch_seq FROM {database}.`{name}` WHERE (agent_id, batch_seq) IN ({})",
        tuples(ids)
    );
    let seconds = match table.partition {
        Partition::Hour => Some(3_600_u64),
        Partition::Day => Some(86_400),
        Partition::None => None,
    };
    if let Some(seconds) = seconds {
        let from = u64::from(partition) * seconds;
        // Writing to a `String` cannot fail.
        let _infallible = write!(
            sql,
            " AND time >= toDateTime({from}, 'UTC') AND time < toDateTime64({}, 0, 'UTC')",
            from + seconds
        );
    }
    sql
}

/// The cells of a row that an internal statement returned.
fn row<const CELLS: usize>(cells: Vec<String>) -> Result<[String; CELLS], Error> {
    cells.try_into().map_err(|_| Error::Unknown(format!("a result does not have {CELLS} columns")))
}

fn number<T: std::str::FromStr>(cell: &str) -> Result<T, Error> {
    cell.parse().map_err(|_| Error::Unknown(format!("a result has {cell:?} instead of a number")))
}

/// Quotes a string as a SQL literal.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// Formats batch IDs as a list of SQL tuples.
fn tuples(ids: &[BatchId]) -> String {
    let tuples: Vec<_> = ids.iter().map(|id| format!("({},{})", id.agent_id, id.seq)).collect();
    tuples.join(",")
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{L7_FLOW_LOG, NETWORK_MAP_1M};

    use super::*;

    #[test]
    fn query_ids_are_unique_across_incarnations() {
        let store = || {
            let (user, password) = (String::new(), String::new());
            Store::servers(
                Servers { urls: vec![], user, password, reader: None, cluster: None, compress: false },
                1,
            )
        };
        let (one, other) = (store(), store());
        let names: HashSet<_> = (0..50).flat_map(|_| [one.query_id(), other.query_id()]).collect();
        assert_eq!(names.len(), 100);
        assert!(
            names.iter().all(|name| name.starts_with("metaflow-1-")),
            "the prefix is needed to kill them"
        );
    }

    #[test]
    fn batch_lookup_is_limited_to_one_partition() {
        let ids = [BatchId { agent_id: 1, seq: 2 }, BatchId { agent_id: 3, seq: 4 }];
        assert_eq!(
            stored_batches_sql(&L7_FLOW_LOG, 2, &ids),
            "SELECT DISTINCT agent_id, batch_seq FROM flow_log.`l7_flow_log` WHERE (agent_id, batch_seq) IN \
             ((1,2),(3,4)) \
             AND time >= toDateTime(7200, 'UTC') AND time < toDateTime64(10800, 0, 'UTC')"
        );
        assert!(
            stored_batches_sql(&NETWORK_MAP_1M, 1, &ids).contains("time < toDateTime64(172800, 0, 'UTC')")
        );
    }
}
