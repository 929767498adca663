//! The store, which is either the embedded engine or external ClickHouse servers. Both use HTTP, so there is
//! one code path.
//!
//! [`Store`] is the client: it runs statements on a server that its `topology` chooses, by what `probes` have
//! found. Everything else is a function of a client. `regions` reads all shards, and `mirror` writes to the
//! servers of one. `gaps` record what a server has missed, and `repair` closes them. `checkpoints` find a
//! server that has lost what it had, and `members` maintains the list of servers.
//!
//! Not covered here: what to insert and when to retry (`writer`), and what to query (`querier`).

mod access;
pub mod backup;
pub mod canceled;
pub mod checkpoints;
mod client;
pub mod damage;
pub mod deletion;
mod deletion_journal;
pub mod duplicates;
pub mod erasure;
mod error;
pub mod fence;
mod gaps;
pub mod health;
pub mod lookup;
pub mod members;
mod migrate;
pub mod mirror;
pub mod privileges;
pub mod probes;
mod pushes;
pub mod ranges;
pub mod regions;
mod remote;
pub mod removals;
pub mod repair;
pub mod resources;
pub mod retention;
pub mod rollup;
pub mod space;
mod topology;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use metaflow_counting::{
    store::Decode,
    view::{Progress, StoreView},
};
use metaflow_engine::{regions::Shard, supervisor::Engine};
use metaflow_schema::{Rows, Table, ddl::SERVER_RECORDS};
use tokio::sync::watch;

use crate::runtime::remote_clock::RemoteClock;

use client::Client;
use gaps::Extent;
use topology::Topology;

pub use access::StoreAccess;
pub use backup::{BackupLocation, BackupSize, Chain, Stage, StateTable};
pub(crate) use canceled::MARK_SETTING;
pub use damage::BrokenParts;
pub use deletion_journal::DeletionJournal;
pub use erasure::Erasable;
pub use error::Error;
pub use fence::{FenceCondition, FencingToken, Insert};
pub use health::Fingerprint;
pub use lookup::{StoredSeries, TagValue};
pub use members::Upkeep;
pub use metaflow_counting::job::Round as RollupRound;
pub use metaflow_engine::{Credentials, Servers};
pub use migrate::Migration;
pub use pushes::Pushes;
pub use ranges::IdRanges;
pub use removals::removal_message;
pub use repair::{LostRows, Repairs};
pub use retention::{AppliedRetention, SETTING_DAYS};
pub use rollup::{RollupJob, TURN_SECONDS};
pub use space::{Allowances, Shortage, StoredPartition};
pub use topology::{REPLICAS_MAX, Removal, Removals};

/// How long [`Store::ping`] waits.
pub const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum response size for internal queries, which only return lists of IDs and columns.
const INTERNAL_RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Two estimates of a server's start time may differ by rounding; a server cannot restart within this time.
const START_TOLERANCE_SECONDS: i64 = 2;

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
    /// See `rollup::take_earliest_insert`.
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

    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.shared.topology.borrow())
    }

    fn update<T: Default>(&self, change: impl FnOnce(&mut Topology) -> T) -> T {
        let mut result = T::default();
        self.shared.topology.send_modify(|topology| result = change(Arc::make_mut(topology)));
        result
    }

    /// This node's client for each server of its shard that has its own tables and responds, or for the only
    /// one.
    pub fn replicas(&self) -> Vec<Self> {
        let topology = self.topology();
        if !topology.is_mirrored() || topology.internal_replication || self.pinned.is_some() {
            return vec![self.clone()];
        }
        let usable =
            topology.members_of(&topology.own).filter(|(_, it)| it.is_reachable() && it.is_migrated());
        let replicas: Vec<_> = usable.map(|(url, _)| self.at(url)).collect();
        if replicas.is_empty() { vec![self.clone()] } else { replicas }
    }

    fn avoid(&self, url: &str) {
        self.update(|topology| topology.avoid(url));
    }

    async fn write_records(&self, rows: &[String]) -> Result<(), Error> {
        self.write(&format!(
            "INSERT INTO {SERVER_RECORDS} (kind, key, value, version) VALUES {}",
            rows.join(",")
        ))
        .await
    }

    /// ClickHouse's current Unix time, in seconds.
    pub async fn seconds(&self) -> Result<u32, Error> {
        self.select_one("SELECT toUnixTimestamp(now())").await
    }

    /// Whether queries read several shards, each with its own part of the IDs.
    pub fn is_distributed(&self) -> bool {
        self.topology().shards().len() > 1
    }

    /// The servers that a query would read now.
    pub(crate) fn read_servers(&self) -> Vec<String> {
        let topology = self.topology();
        topology.route(&topology.shards(), self.pinned.as_ref()).servers
    }

    /// One server that has all rows of this node's shard, for statements that build on each other.
    pub fn complete_server(&self) -> Result<Self, Error> {
        let (topology, server) = (self.topology(), self.server());
        let missing = regions::MissingShards::default();
        missing.extend(topology.route(std::slice::from_ref(&topology.own), server.as_ref()).missing);
        missing.ensure_empty().map(|()| server.map_or_else(|| self.clone(), |url| self.at(&url)))
    }

    /// For how long every ping has failed; `None` if the last one succeeded.
    pub fn down_for(&self) -> Option<Duration> {
        self.shared.health.down_for()
    }

    /// ClickHouse's clock, according to the last ping that succeeded.
    pub fn clock(&self) -> &RemoteClock {
        &self.shared.health.clock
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
        self.watch_write(self.request(|client| async move {
            client.insert(fence::insert_sql(insert), &insert.block, &insert.token, &insert.query_id).await
        }))
        .await
    }

    /// Inserts tab-separated lines with all columns of a table.
    async fn insert_lines(&self, table: &Table, lines: &str) -> Result<(), Error> {
        if lines.is_empty() {
            return Ok(());
        }
        let columns: Vec<_> = table.columns().iter().map(|column| column.name.as_str()).collect();
        let sql = format!("INSERT INTO {} ({}) FORMAT TabSeparated", qualified(table), columns.join(", "));
        self.request(|client| async move {
            let mut upload = client.upload(sql, &client::COMPUTED_INSERT_SETTINGS);
            upload.send(Bytes::copy_from_slice(lines.as_bytes())).await?;
            upload.finish().await
        })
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

    /// Like [`Self::query_stream`], for rows that take up to `bytes_max`.
    fn query_rows<T: Decode>(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        bytes_max: usize,
    ) -> client::Body<T> {
        let rows = self
            .shared
            .deletions
            .ensure_readable()
            .map(|()| self.client().query_rows(sql, settings, bytes_max));
        futures::future::ready(rows).try_flatten_stream().boxed()
    }

    /// Runs an internal statement and returns its rows.
    pub async fn select<T: Decode>(&self, sql: &str) -> Result<Vec<T>, Error> {
        self.select_within(sql, &[], client::QUERY_TIMEOUT).await
    }

    /// Like [`Self::select`], for a result that always has one row.
    pub async fn select_one<T: Decode>(&self, sql: &str) -> Result<T, Error> {
        client::only(self.select(sql).await?)
    }

    async fn select_within<T: Decode>(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        timeout: Duration,
    ) -> Result<Vec<T>, Error> {
        self.request(|client| async move { client.select_within(sql, settings, timeout).await }).await
    }

    /// Runs a statement and returns its cells as text, for a caller that does not know its columns.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>, Error> {
        client::parse_rows(self.execute_within(sql, &[], client::QUERY_TIMEOUT).await?)
    }

    /// Like [`Store::query_stream`], but over all reachable shards, and adds the others to `missing`. The
    /// statement must come from `metaflow_query`, and must send no data before it has finished.
    pub fn query_shards<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a regions::MissingShards,
    ) -> impl futures::Stream<Item = Result<Bytes, Error>> + Send + 'a {
        regions::query_shards(self, sql, settings, missing)
    }

    /// Outdates the views and rollups that these rows belong to.
    fn record_insert(&self, rows: &Rows) {
        rollup::record_insert(self, rows);
    }

    /// The view as it was last read, without a request. It has the default retention.
    pub fn known_view(&self) -> StoreView {
        rollup::view::known_view(self)
    }

    /// The view for counting the rows before a Unix second. It needs no request unless something has changed.
    pub async fn current_view(&self, until: u32) -> StoreView {
        rollup::view::current_view(self, until).await
    }

    /// Reads the view now, whether or not a change has been noticed.
    pub async fn refresh_view(&self) -> StoreView {
        rollup::view::refresh_view(self).await
    }

    /// How far the rollups reach, or `None` if the job has never run in one of the regions. If the store does
    /// not respond, this is the last known value.
    pub async fn rollup_progress(&self) -> Option<Progress> {
        rollup::view::rollup_progress(self).await
    }

    /// Decides for the open minutes, up to a Unix second and for any rows after it. Without new rows, it only
    /// counts them.
    pub async fn decide_open_minutes(&self, until: u32) -> anyhow::Result<()> {
        rollup::open::decide_open_minutes(self, until).await
    }

    /// Returns once the canceled query with this mark has ended, or ClickHouse cannot be reached. If the
    /// query stays overdue in embedded ClickHouse, that is restarted, which loses no rows.
    pub(crate) async fn wait_for_canceled(&self, mark: &str, on_overdue: impl Fn()) {
        canceled::wait_for_canceled(self, mark, on_overdue).await
    }

    pub(crate) fn is_restarting(&self) -> bool {
        canceled::is_restarting(self)
    }

    /// Whether a server of this node's shard responds. Updates [`Store::down_for`] and [`Store::clock`].
    pub async fn ping(&self) -> bool {
        health::ping(self).await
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
        let start: i64 =
            self.select_one("SELECT toInt64(toUnixTimestamp(now())) - toInt64(uptime())").await?;
        let mut starts = self.shared.starts.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let known = starts.entry(self.pinned.clone()).or_insert(start);
        if (*known - start).abs() > START_TOLERANCE_SECONDS {
            *known = start;
        }
        Ok(known.to_string())
    }
}

/// A table's name with its database, quoted.
fn qualified(table: &Table) -> String {
    format!("{}.`{}`", table.database, table.name)
}

/// Quotes a string as a SQL literal.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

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
}
