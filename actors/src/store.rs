//! The ClickHouse client, for both the embedded engine and external servers.
//!
//! Creates tables, inserts column blocks, looks up which batches are stored, and runs compiled queries. Both
//! kinds of ClickHouse use HTTP, so there is one code path. Not covered here: what to insert and when to
//! retry (`writer`), and what to query (`querier`).
//!
//! A store has shards, and a shard has servers. `topology` chooses among them by what `probes` have found,
//! `regions` reads them, and `mirror` writes to them. `gaps` record what a server has missed, and `repair`
//! closes them. `checkpoints` find a server that has lost what it had. `members` maintains the list of
//! servers.

mod access;
mod backup;
mod canceled;
mod checkpoints;
mod client;
mod damage;
mod deletion;
mod deletion_journal;
mod erasure;
mod fence;
mod gaps;
mod health;
mod lookup;
mod members;
mod migrate;
mod mirror;
mod privileges;
mod probes;
mod pushes;
mod ranges;
pub mod regions;
mod removals;
mod repair;
mod resources;
mod retention;
mod rollup;
mod space;
mod topology;

use std::{
    collections::{HashMap, HashSet},
    fmt::Write,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use metaflow_engine::{regions::Shard, supervisor::Engine};
use metaflow_schema::Table;
use tokio::sync::watch;

use crate::runtime::rows::BatchId;
use client::Client;
use gaps::Extent;
use topology::Topology;

pub use access::StoreAccess;
pub use backup::{BackupLocation, BackupSize, Chain, Stage, StateTable};
pub(crate) use canceled::MARK_SETTING;
pub use damage::BrokenParts;
pub use deletion_journal::DeletionJournal;
pub use erasure::Erasable;
pub use fence::{FenceCondition, FencingToken};
pub use health::Fingerprint;
pub use lookup::{StoredSeries, TagValue};
pub use members::{REPLICAS_MAX, Upkeep};
pub use metaflow_engine::{Credentials, Servers};
pub use migrate::Migration;
pub use pushes::Pushes;
pub use ranges::IdRanges;
pub use removals::{Removal, Removals, removal_message};
pub use repair::{LostRows, Repairs};
pub use retention::{AppliedRetention, SETTING_DAYS};
pub use rollup::{RollupJob, RollupRound, TURN_SECONDS};
pub use space::{Allowances, Shortage, StoredPartition};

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
    /// Work that takes several requests cannot be finished in the store's present state, and can be repeated.
    #[error("{0}")]
    Unfinished(String),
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
    fn is_missing_table(&self) -> bool {
        // UNKNOWN_TABLE, UNKNOWN_DATABASE.
        matches!(self, Self::Transient { code: 60 | 81, .. })
    }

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
    /// A fenced insert also fails if these rows are stored, or another insert has them.
    pub pushes: Option<Pushes>,
    /// Unique per attempt, and starts with this node's prefix; see [`Store::query_id`].
    pub query_id: String,
}

/// The ClickHouse client. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Store {
    shared: Arc<Shared>,
    /// The only server of this node's shard that this clone uses. Otherwise, each request chooses one.
    pinned: Option<String>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    node_id: u32,
    /// Prefix of this node's query IDs: `metaflow-<node>-`.
    prefix: String,
    /// Distinguishes this process's queries from those of the node's other incarnations.
    incarnation: u64,
    queries: AtomicU64,
    /// How often this process has recorded gaps.
    gaps: AtomicU64,
    /// When a canceled query was last found to be overdue.
    last_overdue: watch::Sender<Option<tokio::time::Instant>>,
    /// See [`Store::take_earliest_insert`].
    earliest_insert: AtomicU32,
    /// The embedded engine's PID.
    process: Option<watch::Receiver<Option<u32>>>,
    /// When each server started, in Unix seconds.
    starts: std::sync::Mutex<HashMap<Option<String>, i64>>,
    topology: watch::Sender<Arc<Topology>>,
    rollups: rollup::State,
    resource_copies: resources::Copies,
    health: health::Health,
    checkpoints: checkpoints::Checkpoints,
    deletions: deletion_journal::DeletionStatus,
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
            pinned: None,
            shared: Arc::new(Shared {
                client,
                node_id,
                gaps: AtomicU64::new(0),
                prefix: format!("metaflow-{node_id}-"),
                // Tables remember deduplication tokens across restarts, so reusing one would lose a block's
                // rows.
                incarnation: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), node_id),
                queries: AtomicU64::new(0),
                last_overdue: watch::Sender::default(),
                earliest_insert: AtomicU32::new(u32::MAX),
                process,
                starts: std::sync::Mutex::default(),
                topology: watch::Sender::default(),
                rollups: rollup::State::default(),
                resource_copies: resources::Copies::default(),
                health: health::Health::default(),
                checkpoints: checkpoints::Checkpoints::default(),
                deletions: deletion_journal::DeletionStatus::default(),
            }),
        }
    }

    /// Whether this is the embedded engine, which has no other clients and never gets a second server.
    pub fn is_embedded(&self) -> bool {
        self.shared.process.is_some()
    }

    pub fn node_id(&self) -> u32 {
        self.shared.node_id
    }

    /// A clone that uses only this server.
    fn at(&self, url: &str) -> Self {
        Self { shared: Arc::clone(&self.shared), pinned: Some(url.to_owned()) }
    }

    /// The server that the next request goes to, unless the store has only the one that it was given.
    fn server(&self) -> Option<String> {
        let topology = self.topology();
        self.pinned.as_ref().or_else(|| topology.choose(&topology.own)).cloned()
    }

    fn client(&self) -> Client {
        let Some(url) = self.server() else { return self.shared.client.clone() };
        let topology = self.topology();
        let endpoint = topology.servers.get(&url).and_then(|server| server.link.endpoint.as_ref());
        self.shared.client.at(endpoint.unwrap_or(&url))
    }

    /// Makes a request of one server, and gives up as soon as probes find that only others respond.
    async fn request<T, F>(&self, send: impl FnOnce(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Some(url) = self.server() else { return send(self.client()).await };
        let mut updates = self.shared.topology.subscribe();
        // A server without tables fails its probes too, but must be given them.
        let is_empty =
            |topology: &Topology| topology.servers.get(&url).is_some_and(|it| it.link.empty_since.is_some());
        let is_gone = |topology: &Arc<Topology>| topology.is_abandoned(&url) && !is_empty(topology);
        tokio::select! {
            biased;
            () = updates.wait_for(is_gone).map(drop) => {
                Err(Error::Unknown(format!("{url} has stopped responding")))
            }
            result = send(self.at(&url).client()) => result,
        }
    }

    async fn execute_within(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        timeout: Duration,
    ) -> Result<Vec<u8>, Error> {
        self.request(|client| async move { client.execute_within(sql, settings, timeout).await }).await
    }

    async fn execute(&self, sql: &str, settings: &[(&'static str, String)]) -> Result<(), Error> {
        self.execute_within(sql, settings, client::QUERY_TIMEOUT).await.map(drop)
    }

    /// Runs an `INSERT` on one server.
    async fn write(&self, sql: &str) -> Result<(), Error> {
        self.watch_write(self.execute(sql, &[("async_insert", "0".to_owned())])).await
    }

    /// Where ClickHouse replicates, a server that fails a write is left for another one.
    async fn watch_write(&self, write: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        let server = self.server().filter(|_| self.topology().internal_replication);
        let result = write.await;
        if let (Some(url), Err(Error::Transient { .. } | Error::Unknown(_))) = (server, &result) {
            self.avoid(&url);
        }
        result
    }

    /// Creates any missing databases, tables, columns and the dictionary, on one server.
    pub async fn migrate(&self) -> Result<Migration, Error> {
        let topology = self.topology();
        let Shard { region, number } = &topology.own;
        let replicated =
            self.shared.client.servers().internal_replication.then(|| format!("{region}.{number}"));
        self.request(|client| async move { migrate::migrate(&client, replicated.as_deref()).await }).await
    }

    /// Inserts one block into one server.
    pub async fn insert(&self, insert: &Insert) -> Result<(), Error> {
        self.watch_write(self.request(|client| async move { client.insert(insert).await })).await
    }

    /// Inserts one block of the dictionary into every server.
    pub async fn insert_tag_values(&self, insert: &Insert) -> Result<(), Error> {
        self.mirrored(gaps::Part::Dictionary.into(), |server| async move { server.insert(insert).await })
            .await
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
    ) -> impl futures::Stream<Item = Result<bytes::Bytes, Error>> + use<> {
        let chunks = self.shared.deletions.ensure_readable().map(|()| self.client().query(sql, settings));
        futures::future::ready(chunks).try_flatten_stream()
    }

    /// Runs an internal statement and returns its rows as strings.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>, Error> {
        client::parse_rows(self.execute_within(sql, &[], client::QUERY_TIMEOUT).await?)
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
        if self.topology().internal_replication {
            // An earlier attempt may have gone to another replica.
            self.execute(&format!("SYSTEM SYNC REPLICA {} LIGHTWEIGHT", qualified(table)), &[]).await?;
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
        let sql = format!("KILL QUERY WHERE startsWith(query_id, '{}') SYNC", self.shared.prefix);
        // On a server that is away, the fence covers them.
        for replica in self.replicas() {
            replica.execute(&sql, &[]).await?;
        }
        Ok(())
    }

    /// Kills one query and waits for it to end.
    pub async fn kill(&self, query_id: &str) -> Result<(), Error> {
        if !query_id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(Error::Refused {
                code: 0,
                message: "a query ID may only contain letters, digits and -".to_owned(),
            });
        }
        self.execute(&format!("KILL QUERY WHERE query_id = '{query_id}' SYNC"), &[]).await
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
        if self.topology().internal_replication {
            // Keeper records a token together with its block, and for all replicas.
            return Ok(String::new());
        }
        let rows = self.rows("SELECT toInt64(toUnixTimestamp(now())) - toInt64(uptime())").await?;
        let start = rows
            .first()
            .and_then(|row| row.first())
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or_else(|| Error::Unknown("ClickHouse did not return its start time".to_owned()))?;
        let mut starts = self.shared.starts.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let known = starts.entry(self.pinned.clone()).or_insert(start);
        if (*known - start).abs() > START_TOLERANCE_SECONDS {
            *known = start;
        }
        Ok(known.to_string())
    }
}

fn stored_batches_sql(table: &Table, partition: u32, ids: &[BatchId]) -> String {
    let Table { database, name, .. } = table;
    let mut sql = format!(
        "SELECT DISTINCT agent_id, batch_seq FROM {database}.`{name}` WHERE (agent_id, batch_seq) IN ({})",
        tuples(ids)
    );
    if let Some(seconds) = table.partition.seconds().map(u64::from) {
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

/// A table's name with its database, quoted.
fn qualified(table: &Table) -> String {
    format!("{}.`{}`", table.database, table.name)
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
                Servers {
                    urls: vec![],
                    user,
                    password,
                    reader: None,
                    internal_replication: false,
                    compress: false,
                },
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
