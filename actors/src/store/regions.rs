//! Queries across shards. Each region's store has one or more.
//!
//! A query names one server of each shard that is believed reachable, and fails if any of them does not
//! respond; it is then repeated with another server, or without that shard. So the shards that a result lacks
//! are always known, whatever the probes say. ClickHouse never chooses between servers, because it cannot
//! determine which of them are complete. During an upgrade, a query is likewise repeated without the shards
//! whose tables lack something that it reads.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use futures::{
    FutureExt as _, Stream, StreamExt as _, TryStreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use metaflow_query::{DISTRIBUTED_SETTINGS, distributed_by_table};
use metaflow_schema::ddl::{self, RESOURCES, SHARED_NAMES};
use metaflow_schema::tables::{
    rollup::MANIFEST,
    summaries::{DAYS, SUMMARIES},
};
use metaflow_schema::{TABLES, Table};
use tokio::time::{Instant, timeout};

use super::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, Store, client,
    probes::{PROBE_TIMEOUT, PROBE_TIMEOUT_MAX},
    topology::Route,
};

pub use super::topology::{
    Checkpoint, Condition, Debt, LostRange, Member, Origin, RepairProgress, Role, ServerStatus, State,
    Topology,
};
pub use metaflow_engine::regions::Shard;

/// The rollups' manifest counts missing shards in one byte.
pub const SHARDS_MAX: usize = 256;

/// Connections fail once and quickly, because this module retries.
const CONNECTION_SETTINGS: [(&str, &str); 3] = [
    ("connections_with_failover_max_tries", "1"),
    ("use_hedged_requests", "0"),
    ("handshake_timeout_ms", "5000"),
];

/// Collects the names of the shards that queries left out, or read incompletely. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct MissingShards(Arc<Mutex<BTreeSet<String>>>);

impl MissingShards {
    pub fn names(&self) -> BTreeSet<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn ensure_empty(&self) -> Result<(), Error> {
        let error = |shard| Error::Unknown(format!("no complete server of shard {shard:?} is reachable"));
        self.names().pop_first().map_or(Ok(()), |shard| Err(error(shard)))
    }

    pub(crate) fn extend(&self, names: impl IntoIterator<Item = String>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
    }
}

impl Topology {
    /// A function that makes a statement read the servers of a route. This node's shard has a current copy of
    /// the resources of those in `copied`.
    pub(super) fn rewriter(&self, route: &Route, copied: &[Shard]) -> impl Fn(&str) -> String + Sync + use<> {
        let remote = |servers: &[String]| {
            (!servers.is_empty() && servers != route.coordinator.as_slice()).then(|| self.remote(servers))
        };
        let servers_of = |is_wanted: &dyn Fn(&Shard) -> bool| {
            let shard = |url: &String| self.servers.get(url).map(|it| &it.member.shard);
            Vec::from_iter(route.servers.iter().filter(|url| shard(url).is_some_and(is_wanted)).cloned())
        };
        let first_shards = servers_of(&Shard::is_first);
        let has_copy = servers_of(&|it| *it == self.own).iter().any(|url| self.is_complete(url));
        let of_resources =
            remote(&if has_copy { servers_of(&|it| !copied.contains(it)) } else { route.servers.clone() });
        // Each `remote()` is analyzed on every server that it names, so a table that a region's first shard
        // has whole is read only there.
        let (all, of_regions) = (remote(&route.servers), remote(&first_shards));
        move |sql| {
            let Some(all) = &all else { return sql.to_owned() };
            distributed_by_table(sql, |database, name| {
                if RESOURCES.split_once('.') == Some((database, name)) {
                    return of_resources.as_ref();
                }
                // Every shard summarizes its own samples.
                let is_summary = [SUMMARIES.name, DAYS.name].contains(&name);
                let is_regional = database == MANIFEST.database && !is_summary
                    || SHARED_NAMES.split_once('.') == Some((database, name));
                if is_regional && !first_shards.is_empty() { of_regions.as_ref() } else { Some(all) }
            })
        }
    }
}

impl Store {
    /// Whether queries read several shards, each with its own part of the IDs.
    pub fn is_distributed(&self) -> bool {
        self.topology().shards().len() > 1
    }

    /// The servers that a query would read now.
    pub(crate) fn read_servers(&self) -> Vec<String> {
        let topology = self.topology();
        topology.route(&topology.shards(), self.pinned.as_ref()).servers
    }

    /// Like [`Self::query_stream`], but over all reachable shards, and adds the others to `missing`. The
    /// statement must come from `metaflow_query`, and must send no data before it has finished.
    pub fn query_shards<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, Error>> + Send + 'a {
        stream::once(self.start_query(sql, settings, Topology::shards, missing)).try_flatten()
    }

    /// Like [`Self::query_shards`], for the shards of this region, and for a small result.
    pub(super) async fn query_region(&self, sql: &str, missing: &MissingShards) -> Result<Vec<u8>, Error> {
        let settings = [("wait_end_of_query", "1".to_owned())];
        let body = self.start_query(sql, &settings, Topology::region_shards, missing).await?;
        client::concat(body, INTERNAL_RESPONSE_BYTES_MAX).await
    }

    /// A function that makes a subquery read all reachable shards. The others are added to `missing`. The
    /// statement needs [`distributed_settings`], and fails if one of its shards does not respond.
    pub(super) fn across_shards(&self, missing: &MissingShards) -> impl Fn(&str) -> String + Sync + use<> {
        self.across(&self.topology().shards(), missing)
    }

    /// Like [`Self::across_shards`], for the shards of this region.
    pub(super) fn across_own_region(&self, sql: &str, missing: &MissingShards) -> String {
        self.across(&self.topology().region_shards(), missing)(sql)
    }

    /// Makes a query read every shard of this region, which together have its dictionary.
    pub fn across_whole_region(&self, sql: &str) -> Result<String, Error> {
        let missing = MissingShards::default();
        let sql = self.across_own_region(sql, &missing);
        missing.ensure_empty().map(|()| sql)
    }

    /// For a statement that runs on this node's own shard.
    fn across(&self, shards: &[Shard], missing: &MissingShards) -> impl Fn(&str) -> String + Sync + use<> {
        let topology = self.topology();
        let route = topology.route(shards, self.pinned.as_ref().or_else(|| topology.choose(&topology.own)));
        missing.extend(route.missing.iter().cloned());
        topology.rewriter(&route, &[])
    }

    async fn start_query(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        shards: fn(&Topology) -> Vec<Shard>,
        missing: &MissingShards,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let mut updates = self.shared.topology.subscribe();
        let mut outdated: Vec<Shard> = vec![];
        self.wait_for_probes().await;
        let (mut detours, mut has_retried) = (self.topology().servers.len(), false);
        loop {
            let plan = |topology: &Topology| {
                let mut shards = shards(topology);
                shards.retain(|shard| !outdated.contains(shard));
                topology.route(&shards, self.pinned.as_ref())
            };
            let topology = self.topology();
            let route = plan(&topology);
            if let Some(url) = route.servers.iter().find(|url| topology.has_deleted_rows(url)) {
                return Err(Error::Unfinished(format!(
                    "{url} has returned with deleted rows, and no other server of its shard responds"
                )));
            }
            let runner = route.coordinator.as_ref().map_or_else(|| self.clone(), |url| self.at(url));
            if topology.servers.len() <= 1 {
                missing.extend(route.missing);
                return Ok(runner.query_stream(sql, settings).boxed());
            }
            let settings = [settings, &distributed_settings()].concat();
            let rewrite = topology.rewriter(&route, &self.shared.resource_copies.current(Instant::now()));
            let mut body = runner.query_stream(&rewrite(sql), &settings).boxed();
            let involved = || route.servers.iter().chain(&route.coordinator);
            let has_detour = |now: &Arc<Topology>| {
                let other = plan(now);
                let is_replaced =
                    |url: &String| !other.servers.iter().chain(&other.coordinator).any(|it| it == url);
                detours > 0 && involved().any(|url| !now.is_reachable(url) && is_replaced(url))
            };
            let first = tokio::select! {
                first = body.try_next() => Some(first),
                () = updates.wait_for(&has_detour).map(drop) => None,
            };
            match first {
                Some(Ok(first)) => {
                    missing
                        .extend(route.missing.iter().cloned().chain(outdated.iter().map(Shard::to_string)));
                    return Ok(stream::iter(first.map(Ok)).chain(body).boxed());
                }
                Some(Err(error)) => {
                    self.probe_route(&route).await;
                    if !has_detour(&self.topology()) {
                        let more = self.outdated_shards(&route, &error).await;
                        // The link may have recovered already.
                        if more.is_empty() && (has_retried || !is_connection_failure(&error)) {
                            return Err(error);
                        }
                        has_retried |= more.is_empty();
                        outdated.extend(more);
                        continue;
                    }
                }
                None => {}
            }
            detours -= 1;
        }
    }

    /// The other shards on a failed statement's route that no node of this release has migrated yet.
    async fn outdated_shards(&self, route: &Route, error: &Error) -> Vec<Shard> {
        // THERE_IS_NO_COLUMN, NOT_FOUND_COLUMN_IN_BLOCK, NO_SUCH_COLUMN_IN_TABLE, UNKNOWN_IDENTIFIER,
        // UNKNOWN_TABLE, ALL_CONNECTION_TRIES_FAILED, NO_REMOTE_SHARD_AVAILABLE.
        let (Error::Refused { code, .. } | Error::Transient { code, .. }) = error else { return vec![] };
        if !matches!(code, 8 | 10 | 16 | 47 | 60 | 279 | 519) {
            return vec![];
        }
        let topology = self.topology();
        let databases = ddl::databases().join("', '");
        let sql =
            format!("SELECT database, table, name FROM system.columns WHERE database IN ('{databases}')");
        let (topology, sql) = (&topology, &sql);
        let checks = route.servers.iter().map(|url| async move {
            let shard =
                Some(&topology.servers.get(url)?.member.shard).filter(|shard| **shard != topology.own)?;
            let rows = timeout(PROBE_TIMEOUT, self.rows_on(url, sql)).await.ok()?.ok()?;
            let stored = BTreeSet::from_iter(rows.iter().map(|cells| cells.join(".")));
            let is_current = |table: &&Table| {
                let has = |name: &str| stored.contains(&[table.database, table.name, name].join("."));
                table.columns().iter().all(|column| has(&column.name))
            };
            (!TABLES.iter().all(is_current)).then(|| shard.clone())
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Finds out which of a failed statement's servers is at fault.
    async fn probe_route(&self, route: &Route) {
        let Some(coordinator) = &route.coordinator else { return };
        self.probe(coordinator).await;
        if self.topology().is_reachable(coordinator) && self.topology().own_urls().contains(coordinator) {
            join_all(route.servers.iter().filter(|url| *url != coordinator).map(|url| self.probe(url))).await;
        } else {
            self.probe_other_shards().await;
        }
    }

    /// After this process has been paused, a server that was complete may have been emptied since.
    async fn wait_for_probes(&self) {
        let (now, mut updates) = (Instant::now(), self.shared.topology.subscribe());
        let is_current = |topology: &Arc<Topology>| {
            let route = topology.route(&topology.shards(), self.pinned.as_ref());
            route.servers.iter().filter_map(|url| topology.servers.get(url)).all(|server| {
                let is_alone = topology.members_of(&server.member.shard).count() == 1;
                is_alone || server.is_fresh(now) || !server.is_reachable()
            })
        };
        // The probes of other shards report nothing while the server in between fails.
        timeout(PROBE_TIMEOUT_MAX, updates.wait_for(is_current).map(drop)).await.ok();
    }
}

pub(super) fn distributed_settings() -> Vec<(&'static str, String)> {
    [owned(&DISTRIBUTED_SETTINGS), connection_settings()].concat()
}

pub(super) fn connection_settings() -> Vec<(&'static str, String)> {
    owned(&CONNECTION_SETTINGS)
}

pub(super) fn owned(settings: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    settings.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

fn is_connection_failure(error: &Error) -> bool {
    match error {
        // ATTEMPT_TO_READ_AFTER_EOF, CANNOT_READ_ALL_DATA, ALL_CONNECTION_TRIES_FAILED.
        Error::Refused { code, .. } | Error::Transient { code, .. } => matches!(code, 32 | 33 | 279),
        // SOCKET_TIMEOUT, NETWORK_ERROR.
        Error::Unknown(message) => ["Code: 209.", "Code: 210."].iter().any(|code| message.starts_with(code)),
        Error::Setup(_) | Error::Unfinished(_) | Error::Fenced(_) | Error::TooLarge(_) => false,
    }
}
