//! Queries across shards. Each region's store has one or more.
//!
//! A node talks only to its own shard, which lists the others and connects to them. The node probes them
//! through it. A query names exactly the shards that are believed reachable, and fails if any of them does
//! not respond; it is then repeated without that shard. So the shards that a result lacks are always known,
//! whatever the probes say.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _, Stream, StreamExt as _, TryStreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use metaflow_engine::regions::{PEERS_MACRO, SHARD_MACRO, servers};
use metaflow_query::{DISTRIBUTED_SETTINGS, distributed};
use metaflow_schema::{Table, ddl::ID_RANGES, tables::L7_FLOW_LOG};

use super::{Error, INTERNAL_RESPONSE_BYTES_MAX, PING_TIMEOUT, Store};

pub use metaflow_engine::regions::Shard;

/// The rollups' manifest counts missing shards in one byte.
pub const SHARDS_MAX: usize = 256;

/// Allows for a new connection, which takes five round trips. Queries wait this long for a broken link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delays only the first start of a node, so it can allow for a slow link.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections fail once and quickly, because this module retries.
const CONNECTION_SETTINGS: [(&str, &str); 3] = [
    ("connections_with_failover_max_tries", "1"),
    ("use_hedged_requests", "0"),
    ("handshake_timeout_ms", "5000"),
];

/// What a node knows about its shard and the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// Identifies the data in this node's store. Empty until it has been read.
    pub id: String,
    /// The shard that this node writes to, unless its store stands alone.
    pub own: Option<Shard>,
    /// The other shards of all regions, each with its store's ID or the reason why it is unreachable.
    pub peers: BTreeMap<Shard, Result<String, String>>,
    /// This node's own store rejects the query user's credentials, so queries fail and `peers` is stale.
    pub is_reader_rejected: bool,
}

/// Collects the names of the shards that queries left out. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct MissingShards(Arc<Mutex<BTreeSet<String>>>);

impl MissingShards {
    pub fn names(&self) -> BTreeSet<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn ensure_empty(&self) -> Result<(), Error> {
        self.names().first().map_or(Ok(()), |it| Err(Error::Unknown(format!("shard {it} is unreachable"))))
    }

    pub(crate) fn extend(&self, names: impl IntoIterator<Item = String>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
    }
}

impl Topology {
    /// All shards, starting with this node's.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.own.iter().chain(self.peers.keys())
    }

    /// The number of this node's shard in its region.
    pub fn shard_number(&self) -> u32 {
        self.own.as_ref().map_or(0, |own| own.number)
    }

    /// The other shards of this node's region.
    pub fn siblings(&self) -> impl Iterator<Item = &Shard> {
        self.peers.keys().filter(|shard| self.own.as_ref().is_some_and(|own| own.region == shard.region))
    }

    /// The names of the other shards that respond.
    pub(crate) fn reachable(&self) -> Vec<String> {
        self.peers.keys().filter(|shard| self.is_reachable(shard)).map(Shard::to_string).collect()
    }

    /// Those of these shards that respond. The others are added to `missing`.
    pub(super) fn choose<'a>(
        &self,
        shards: impl IntoIterator<Item = &'a Shard>,
        missing: &MissingShards,
    ) -> Vec<&'a Shard> {
        let (chosen, others): (Vec<_>, Vec<_>) = shards.into_iter().partition(|it| self.is_reachable(it));
        missing.extend(others.into_iter().map(Shard::to_string));
        chosen
    }

    pub fn is_reachable(&self, shard: &Shard) -> bool {
        self.peers.get(shard).is_some_and(Result::is_ok)
    }

    /// A function that makes a statement read these shards in addition to this node's.
    fn rewriter(&self, others: &[&Shard]) -> impl Fn(&str) -> String + Sync + use<> {
        let servers = (!others.is_empty()).then(|| servers(self.own.iter().chain(others.iter().copied())));
        move |sql| servers.as_ref().map_or_else(|| sql.to_owned(), |servers| distributed(sql, servers))
    }
}

fn parse_shards(names: &str) -> impl Iterator<Item = Shard> {
    names.split_whitespace().filter_map(|name| name.parse().ok())
}

/// A table function that runs a query on another shard.
fn on_shard(shard: &Shard, sql: &str) -> String {
    format!("remote({}, database = view({sql}))", servers([shard]))
}

/// The `FROM` clause for a table's `uuid`, which ClickHouse picks at random and which identifies a store.
pub(super) fn identity_source() -> String {
    let Table { database, name, .. } = L7_FLOW_LOG;
    format!("FROM system.tables WHERE database = '{database}' AND name = '{name}'")
}

impl Store {
    pub fn topology(&self) -> Topology {
        self.shared.topology.borrow().clone()
    }

    /// Whether queries read several shards, each with its own part of the IDs.
    pub fn is_distributed(&self) -> bool {
        !self.shared.topology.borrow().peers.is_empty()
    }

    /// Reads the store's ID and shards, and checks the query user's credentials. The tables must exist.
    pub async fn read_topology(&self) -> Result<(), Error> {
        // The replicas of a table have the same UUID, but not the same rows at the same time.
        let id = if self.shared.client.cluster().is_some() { "serverUUID()" } else { "uuid" };
        let sql = format!(
            "SELECT macro, substitution FROM system.macros WHERE macro IN ('{SHARD_MACRO}', \
             '{PEERS_MACRO}') UNION ALL SELECT 'id', toString({id}) {}",
            identity_source()
        );
        let rows = self.rows(&sql).await?;
        let is_reader_rejected = self.ping_as_reader().await.is_err_and(|error| is_login_failure(&error));
        let value =
            |key: &str| rows.iter().find(|row| row.first().is_some_and(|it| it == key))?.get(1).cloned();
        self.shared.topology.send_modify(|topology| {
            let mut known = std::mem::take(&mut topology.peers);
            for shard in parse_shards(&value(PEERS_MACRO).unwrap_or_default()) {
                let state =
                    known.remove(&shard).unwrap_or_else(|| Err("it has not responded yet".to_owned()));
                topology.peers.insert(shard, state);
            }
            topology.is_reader_rejected = is_reader_rejected;
            topology.id = value("id").unwrap_or_default();
            topology.own = value(SHARD_MACRO).and_then(|name| name.parse().ok());
        });
        Ok(())
    }

    /// Runs a trivial query on this node's own store, as the user that queries and probes run as.
    async fn ping_as_reader(&self) -> Result<(), Error> {
        let query = self.query("SELECT 1", &[], INTERNAL_RESPONSE_BYTES_MAX);
        let response = tokio::time::timeout(PING_TIMEOUT, query).await;
        response.map_err(|_| Error::Unknown("timed out".to_owned()))?.map(drop)
    }

    /// Checks which of the other shards are reachable.
    pub async fn probe_shards(&self) {
        join_all(self.topology().peers.keys().map(|shard| self.probe(shard))).await;
    }

    async fn probe(&self, shard: &Shard) {
        let state = tokio::time::timeout(PROBE_TIMEOUT, self.peer_id(shard)).await;
        let state = state.unwrap_or_else(|_| Err(format!("no response within {PROBE_TIMEOUT:?}")));
        // The failure of this node's own store says nothing about the others.
        if state.is_err() && self.ping_as_reader().await.is_err() {
            return;
        }
        self.shared.topology.send_modify(|topology| {
            let Some(known) = topology.peers.get_mut(shard) else { return };
            match (&*known, &state) {
                (Ok(_), Err(reason)) => tracing::warn!(%shard, reason, "a shard is unreachable"),
                (Err(_), Ok(_)) => tracing::info!(%shard, "a shard is reachable"),
                _ => {}
            }
            *known = state;
        });
    }

    async fn peer_id(&self, shard: &Shard) -> Result<String, String> {
        let identity = format!(
            "SELECT getMacro('{SHARD_MACRO}') AS name, uuid, getMacro('{PEERS_MACRO}') AS peers \
             FROM (SELECT uuid {})",
            identity_source()
        );
        let sql = format!("SELECT name, uuid, peers FROM {}", on_shard(shard, &identity));
        let mut settings = owned(&CONNECTION_SETTINGS);
        settings.push(("receive_timeout", PROBE_TIMEOUT.as_secs().to_string()));
        let body = self.query(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX).await;
        let body = String::from_utf8_lossy(&body.map_err(|error| cause(&error))?).into_owned();
        let [name, id, peers] = body.split('\t').collect::<Vec<_>>()[..] else {
            return Err("its store has no tables yet, because no node has connected to it".to_owned());
        };
        if name != shard.to_string() {
            return Err(format!("its URL leads to the store of {name}"));
        }
        // Its rollups would lack that shard's rows without being marked as partial.
        let (topology, listed) = (self.topology(), BTreeSet::from_iter(parse_shards(peers)));
        let is_unknown = |it: &&Shard| it.region == shard.region && *it != shard && !listed.contains(it);
        let unknown = topology.shards().find(is_unknown);
        unknown.map_or_else(|| Ok(id.to_owned()), |it| Err(format!("its --shard list lacks {it}")))
    }

    /// Another shard that has ID ranges of this node ID, if this node's own has none. Nodes claim ranges in
    /// their own shards, so a new node with that ID would allocate the same IDs again. Fails if none was
    /// found and a shard did not respond.
    pub async fn shard_using(&self, node_id: u16) -> Result<Option<Shard>, Error> {
        let claims = format!("SELECT node FROM {ID_RANGES} WHERE node = {node_id} LIMIT 1");
        if !self.is_distributed() || !self.rows(&claims).await?.is_empty() {
            return Ok(None);
        }
        let settings = owned(&CONNECTION_SETTINGS);
        let (claims, settings) = (&claims, &settings);
        let lookups = self.topology().peers.into_keys().map(|shard| async move {
            let sql = format!("SELECT node FROM {}", on_shard(&shard, claims));
            let query = self.query(&sql, settings, INTERNAL_RESPONSE_BYTES_MAX);
            let rows = tokio::time::timeout(CLAIMS_TIMEOUT, query).await;
            let rows = rows.map_err(|_| Error::Unknown(format!("shard {shard} timed out")))??;
            Ok((!rows.is_empty()).then_some(shard))
        });
        let results: Vec<Result<Option<Shard>, Error>> = join_all(lookups).await;
        match results.iter().flatten().flatten().next() {
            Some(shard) => Ok(Some(shard.clone())),
            None => results.into_iter().find(Result::is_err).unwrap_or(Ok(None)),
        }
    }

    /// Like [`Self::query_stream`], but over all reachable shards, and adds the others to `missing`. The
    /// statement must come from `metaflow_query`, and must send no data before it has finished.
    pub fn query_shards<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, Error>> + Send + 'a {
        stream::once(self.start_query(sql, settings, missing)).try_flatten()
    }

    /// A function that makes a subquery read all reachable shards. The others are added to `missing`. The
    /// statement needs [`distributed_settings`], and fails if one of its shards does not respond.
    pub(super) fn across_shards(&self, missing: &MissingShards) -> impl Fn(&str) -> String + Sync + use<> {
        let topology = self.topology();
        topology.rewriter(&topology.choose(topology.peers.keys(), missing))
    }

    /// Like [`Self::across_shards`], for the shards of this region.
    pub(super) fn across_own_region(&self, sql: &str, missing: &MissingShards) -> String {
        let topology = self.topology();
        topology.rewriter(&topology.choose(topology.siblings(), missing))(sql)
    }

    /// Makes a query read every shard of this region, which together have its dictionary.
    pub fn across_whole_region(&self, sql: &str) -> Result<String, Error> {
        let missing = MissingShards::default();
        let sql = self.across_own_region(sql, &missing);
        missing.ensure_empty().map(|()| sql)
    }

    async fn start_query(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        missing: &MissingShards,
    ) -> Result<BoxStream<'_, Result<Bytes, Error>>, Error> {
        let mut updates = self.shared.topology.subscribe();
        let topology = self.topology();
        let mut included: Vec<&Shard> = topology.peers.keys().collect();
        let mut has_retried = false;
        loop {
            included = updates.borrow().choose(included, missing);
            if included.is_empty() {
                return Ok(self.query_stream(sql, settings).boxed());
            }
            let sql = topology.rewriter(&included)(sql);
            let settings = [settings, &distributed_settings()].concat();
            let mut body = self.query_stream(&sql, &settings).boxed();
            let has_lost = |topology: &Topology| !included.iter().all(|shard| topology.is_reachable(shard));
            let first = tokio::select! {
                first = body.try_next() => first,
                () = updates.wait_for(has_lost).map(drop) => continue,
            };
            let error = match first {
                Ok(first) => return Ok(stream::iter(first.map(Ok)).chain(body).boxed()),
                Err(error) => error,
            };
            join_all(included.iter().map(|shard| self.probe(shard))).await;
            if !has_lost(&updates.borrow()) {
                // The link may have recovered already.
                if has_retried || !is_connection_failure(&error) {
                    return Err(error);
                }
                has_retried = true;
            }
        }
    }
}

pub(super) fn distributed_settings() -> Vec<(&'static str, String)> {
    [owned(&DISTRIBUTED_SETTINGS), owned(&CONNECTION_SETTINGS)].concat()
}

fn owned(settings: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    settings.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

fn is_login_failure(error: &Error) -> bool {
    // UNKNOWN_USER, WRONG_PASSWORD, REQUIRED_PASSWORD, AUTHENTICATION_FAILED.
    matches!(error, Error::Transient { code: 192..=194 | 516, .. })
}

fn is_connection_failure(error: &Error) -> bool {
    match error {
        // ATTEMPT_TO_READ_AFTER_EOF, CANNOT_READ_ALL_DATA, ALL_CONNECTION_TRIES_FAILED.
        Error::Refused { code, .. } | Error::Transient { code, .. } => matches!(code, 32 | 33 | 279),
        // SOCKET_TIMEOUT, NETWORK_ERROR.
        Error::Unknown(message) => ["Code: 209.", "Code: 210."].iter().any(|code| message.starts_with(code)),
        Error::Setup(_) | Error::Fenced(_) | Error::TooLarge(_) => false,
    }
}

/// The innermost of the exceptions that ClickHouse wraps around each other, without its code and version.
fn cause(error: &Error) -> String {
    let text = error.to_string();
    let innermost = text.rsplit("Exception: ").next().unwrap_or_default();
    // The address is that of the tunnel.
    let relayed = innermost.strip_prefix("Received from ").and_then(|rest| rest.split_once(". "));
    relayed
        .map_or(innermost, |(_, message)| message)
        .split(". (")
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned()
}
