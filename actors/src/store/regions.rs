//! Queries across regions, each of which has its own store.
//!
//! A node talks only to its region's store, which lists the other regions and connects to them. The node
//! probes them through it. A query reads exactly the regions that are believed reachable, and fails if any of
//! them does not respond; it is then repeated without that region. So the regions that a result lacks are
//! always known, whatever the probes say.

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
use metaflow_engine::regions::{PEERS_MACRO, REGION_MACRO, cluster_name};
use metaflow_query::{DISTRIBUTED_SETTINGS, distributed};
use metaflow_schema::{Table, ddl::ID_RANGES, tables::L7_FLOW_LOG};

use super::{Error, INTERNAL_RESPONSE_BYTES_MAX, PING_TIMEOUT, Store};

/// A store defines a ClickHouse cluster for every set of the other regions, so their number is limited.
pub const REGIONS_MAX: usize = 10;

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

/// What a node knows about its store and those of the other regions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// Identifies the data in this node's store. Empty until it has been read.
    pub id: String,
    /// The store's region, if it is the shard of one.
    pub region: Option<String>,
    /// The other regions, each with its store's ID or the reason why it is unreachable.
    pub peers: BTreeMap<String, Result<String, String>>,
    /// This node's own store rejects the query user's credentials, so queries fail and `peers` is stale.
    pub is_reader_rejected: bool,
}

/// Collects the regions that queries left out. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct MissingRegions(Arc<Mutex<BTreeSet<String>>>);

impl MissingRegions {
    pub fn names(&self) -> BTreeSet<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn extend(&self, names: impl IntoIterator<Item = String>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
    }
}

impl Topology {
    /// The other regions that respond.
    pub(crate) fn reachable(&self) -> Vec<String> {
        self.peers.keys().filter(|region| self.is_reachable(region)).cloned().collect()
    }

    fn is_reachable(&self, region: &str) -> bool {
        self.peers.get(region).is_some_and(Result::is_ok)
    }
}

/// Whether a region's name can be part of a [`cluster_name`].
pub fn is_name(name: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    name.split('-').all(is_word)
}

/// The `FROM` clause for a table's `uuid`, which ClickHouse picks at random and which identifies a store.
fn identity_source() -> String {
    let Table { database, name, .. } = L7_FLOW_LOG;
    format!("FROM system.tables WHERE database = '{database}' AND name = '{name}'")
}

impl Store {
    pub fn topology(&self) -> Topology {
        self.shared.topology.borrow().clone()
    }

    /// Whether queries read several regions, each with its own IDs.
    pub fn is_multi_region(&self) -> bool {
        !self.shared.topology.borrow().peers.is_empty()
    }

    /// Reads the store's ID and regions, and checks the query user's credentials. The tables must exist.
    pub async fn read_topology(&self) -> Result<(), Error> {
        let sql = format!(
            "SELECT macro, substitution FROM system.macros WHERE macro IN ('{REGION_MACRO}', \
             '{PEERS_MACRO}') UNION ALL SELECT 'id', toString(uuid) {}",
            identity_source()
        );
        let rows = self.rows(&sql).await?;
        let is_reader_rejected = self.ping_as_reader().await.is_err_and(|error| is_login_failure(&error));
        let value =
            |key: &str| rows.iter().find(|row| row.first().is_some_and(|it| it == key))?.get(1).cloned();
        // A server that joins a ClickHouse cluster later creates its tables with other UUIDs.
        let cluster = self.shared.client.cluster().map(|name| format!("cluster:{name}"));
        self.shared.topology.send_modify(|topology| {
            let mut known = std::mem::take(&mut topology.peers);
            for name in value(PEERS_MACRO).unwrap_or_default().split_whitespace().filter(|it| is_name(it)) {
                let state = known.remove(name).unwrap_or_else(|| Err("it has not responded yet".to_owned()));
                topology.peers.insert(name.to_owned(), state);
            }
            topology.is_reader_rejected = is_reader_rejected;
            topology.id = cluster.or_else(|| value("id")).unwrap_or_default();
            topology.region = value(REGION_MACRO).filter(|name| is_name(name));
        });
        Ok(())
    }

    /// Runs a trivial query on this node's own store, as the user that queries and probes run as.
    async fn ping_as_reader(&self) -> Result<(), Error> {
        let query = self.query("SELECT 1", &[], INTERNAL_RESPONSE_BYTES_MAX);
        let response = tokio::time::timeout(PING_TIMEOUT, query).await;
        response.map_err(|_| Error::Unknown("timed out".to_owned()))?.map(drop)
    }

    /// Checks which of the other regions are reachable.
    pub async fn probe_regions(&self) {
        join_all(self.topology().peers.keys().map(|region| self.probe(region))).await;
    }

    async fn probe(&self, region: &str) {
        let state = tokio::time::timeout(PROBE_TIMEOUT, self.peer_id(region)).await;
        let state = state.unwrap_or_else(|_| Err(format!("no response within {PROBE_TIMEOUT:?}")));
        // The failure of this node's own store says nothing about the others.
        if state.is_err() && self.ping_as_reader().await.is_err() {
            return;
        }
        self.shared.topology.send_modify(|topology| {
            let Some(known) = topology.peers.get_mut(region) else { return };
            match (&*known, &state) {
                (Ok(_), Err(reason)) => tracing::warn!(region, reason, "a region is unreachable"),
                (Err(_), Ok(_)) => tracing::info!(region, "a region is reachable"),
                _ => {}
            }
            *known = state;
        });
    }

    async fn peer_id(&self, region: &str) -> Result<String, String> {
        let sql = format!(
            "SELECT name, uuid FROM cluster('{}', view(SELECT getMacro('{REGION_MACRO}') AS name, uuid \
             FROM (SELECT uuid {})))",
            cluster_name([region]),
            identity_source()
        );
        let mut settings = owned(&CONNECTION_SETTINGS);
        settings.push(("receive_timeout", PROBE_TIMEOUT.as_secs().to_string()));
        let body = self.query(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX).await;
        match String::from_utf8_lossy(&body.map_err(|error| cause(&error))?).trim_end().split_once('\t') {
            Some((name, id)) if name == region => Ok(id.to_owned()),
            Some((name, _)) => Err(format!("its URL leads to the store of region {name}")),
            None => Err("its store has no tables yet, because no node has connected to it".to_owned()),
        }
    }

    /// Another region whose store has ID ranges of this node ID, if this node's own store has none. Regions
    /// claim ranges in their own stores, so a new node with that ID would allocate the same IDs again. Fails
    /// if none was found and a region did not respond.
    pub async fn region_using(&self, node_id: u16) -> Result<Option<String>, Error> {
        let claims = format!("SELECT node FROM {ID_RANGES} WHERE node = {node_id} LIMIT 1");
        if !self.is_multi_region() || !self.rows(&claims).await?.is_empty() {
            return Ok(None);
        }
        let settings = owned(&CONNECTION_SETTINGS);
        let (claims, settings) = (&claims, &settings);
        let lookups = self.topology().peers.into_keys().map(|region| async move {
            let sql = format!("SELECT node FROM cluster('{}', view({claims}))", cluster_name([&*region]));
            let query = self.query(&sql, settings, INTERNAL_RESPONSE_BYTES_MAX);
            let rows = tokio::time::timeout(CLAIMS_TIMEOUT, query).await;
            let rows = rows.map_err(|_| Error::Unknown(format!("region {region} timed out")))??;
            Ok((!rows.is_empty()).then_some(region))
        });
        let results: Vec<Result<Option<String>, Error>> = join_all(lookups).await;
        match results.iter().flatten().flatten().next() {
            Some(region) => Ok(Some(region.clone())),
            None => results.into_iter().find(Result::is_err).unwrap_or(Ok(None)),
        }
    }

    /// Like [`Self::query_stream`], but over all reachable regions, and adds the others to `missing`. The
    /// statement must come from `metaflow_query`, and must send no data before it has finished.
    pub fn query_regions<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingRegions,
    ) -> impl Stream<Item = Result<Bytes, Error>> + Send + 'a {
        stream::once(self.start_query(sql, settings, missing)).try_flatten()
    }

    /// A function that makes a subquery read the reachable regions. The others are added to `missing`. The
    /// statement needs [`distributed_settings`], and fails if one of its regions does not respond.
    pub(super) fn across_regions(&self, missing: &MissingRegions) -> impl Fn(&str) -> String + Sync + use<> {
        let topology = self.topology();
        missing.extend(topology.peers.keys().filter(|region| !topology.is_reachable(region)).cloned());
        let others = topology.reachable();
        let regions = others.iter().map(String::as_str).chain(topology.region.as_deref());
        let cluster = (!others.is_empty()).then(|| cluster_name(regions));
        move |sql| cluster.as_ref().map_or_else(|| sql.to_owned(), |cluster| distributed(sql, cluster))
    }

    async fn start_query(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        missing: &MissingRegions,
    ) -> Result<BoxStream<'_, Result<Bytes, Error>>, Error> {
        let mut updates = self.shared.topology.subscribe();
        let Topology { id: _, region: own, peers, is_reader_rejected: _ } = self.topology();
        let mut included: Vec<&str> = peers.keys().map(String::as_str).collect();
        let mut has_retried = false;
        loop {
            included.retain(|region| updates.borrow().is_reachable(region));
            let left_out = peers.keys().filter(|region| !included.contains(&region.as_str())).cloned();
            missing.extend(left_out);
            if included.is_empty() {
                return Ok(self.query_stream(sql, settings).boxed());
            }
            let sql = distributed(sql, &cluster_name(included.iter().copied().chain(own.as_deref())));
            let settings = [settings, &distributed_settings()].concat();
            let mut body = self.query_stream(&sql, &settings).boxed();
            let has_lost = |topology: &Topology| !included.iter().all(|region| topology.is_reachable(region));
            let first = tokio::select! {
                first = body.try_next() => first,
                () = updates.wait_for(has_lost).map(drop) => continue,
            };
            let error = match first {
                Ok(first) => return Ok(stream::iter(first.map(Ok)).chain(body).boxed()),
                Err(error) => error,
            };
            join_all(included.iter().map(|region| self.probe(region))).await;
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
