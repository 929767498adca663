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
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future::join_all, stream};
use metaflow_counting::store::Decode;
use metaflow_query::distributed_by_table;
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, RESOURCES, SHARED_NAMES},
    tables::{
        rollup::MANIFEST,
        summaries::{DAYS, SUMMARIES},
    },
};
use tokio::time::{Instant, timeout};

use super::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, Store,
    client::Body,
    probes,
    remote::{self, PROBE_TIMEOUT, PROBE_TIMEOUT_MAX, distributed_settings},
    topology::Route,
};

pub use super::topology::{
    Checkpoint, Condition, Debt, LostRange, Member, Origin, RepairProgress, Role, ServerStatus, State,
    StateRow, Topology,
};
pub use metaflow_engine::regions::Shard;

/// The rollups' manifest counts missing shards in one byte.
pub const SHARDS_MAX: usize = 256;

/// Starts a statement with these settings on a server.
type Fetch<T> = fn(&Store, &str, &[(&'static str, String)]) -> Body<T>;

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
    pub(super) fn rewriter(
        &self,
        route: &Route,
        copied: &[Shard],
    ) -> impl Fn(&str) -> String + Send + Sync + use<> {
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

/// See [`Store::query_shards`].
pub(super) fn query_shards<'a>(
    store: &'a Store,
    sql: &'a str,
    settings: &'a [(&'static str, String)],
    missing: &'a MissingShards,
) -> impl Stream<Item = Result<Bytes, Error>> + Send + 'a {
    let fetch: Fetch<Bytes> = |server, sql, settings| server.query_stream(sql, settings).boxed();
    stream::once(start_query(store, sql, settings, Topology::shards, missing, fetch)).try_flatten()
}

/// Like [`query_shards`], for any number of rows.
pub(super) async fn rows_of_shards<T: Decode>(
    store: &Store,
    sql: &str,
    settings: &[(&'static str, String)],
    missing: &MissingShards,
) -> Result<Body<T>, Error> {
    let fetch: Fetch<T> = |server, sql, settings| server.query_rows(sql, settings, usize::MAX);
    start_query(store, sql, settings, Topology::shards, missing, fetch).await
}

/// Like [`query_shards`], for the shards of this region, and for a small result.
pub(super) async fn query_region<T: Decode>(
    store: &Store,
    sql: &str,
    missing: &MissingShards,
) -> Result<Vec<T>, Error> {
    let settings = [("wait_end_of_query", "1".to_owned())];
    let fetch: Fetch<T> =
        |server, sql, settings| server.query_rows(sql, settings, INTERNAL_RESPONSE_BYTES_MAX);
    start_query(store, sql, &settings, Topology::region_shards, missing, fetch).await?.try_collect().await
}

/// A function that makes a subquery read all reachable shards. The others are added to `missing`. The
/// statement needs [`distributed_settings`], and fails if one of its shards does not respond.
pub(super) fn across_shards(
    store: &Store,
    missing: &MissingShards,
) -> impl Fn(&str) -> String + Send + Sync + use<> {
    across(store, &store.topology().shards(), missing)
}

/// Like [`across_shards`], for the shards of this region.
pub(super) fn across_own_region(store: &Store, sql: &str, missing: &MissingShards) -> String {
    across(store, &store.topology().region_shards(), missing)(sql)
}

/// Makes a query read every shard of this region, which together have its dictionary.
pub fn across_whole_region(store: &Store, sql: &str) -> Result<String, Error> {
    let missing = MissingShards::default();
    let sql = across_own_region(store, sql, &missing);
    missing.ensure_empty().map(|()| sql)
}

/// For a statement that runs on this node's own shard.
pub(super) fn across(
    store: &Store,
    shards: &[Shard],
    missing: &MissingShards,
) -> impl Fn(&str) -> String + Send + Sync + use<> {
    let topology = store.topology();
    let route = topology.route(shards, store.pinned.as_ref().or_else(|| topology.choose(&topology.own)));
    missing.extend(route.missing.iter().cloned());
    topology.rewriter(&route, &[])
}

async fn start_query<T: Send + 'static>(
    store: &Store,
    sql: &str,
    settings: &[(&'static str, String)],
    shards: fn(&Topology) -> Vec<Shard>,
    missing: &MissingShards,
    fetch: Fetch<T>,
) -> Result<Body<T>, Error> {
    let mut updates = store.shared.topology.subscribe();
    let mut outdated: Vec<Shard> = vec![];
    wait_for_probes(store).await;
    let (mut detours, mut has_retried) = (store.topology().servers.len(), false);
    loop {
        let plan = |topology: &Topology| {
            let mut shards = shards(topology);
            shards.retain(|shard| !outdated.contains(shard));
            topology.route(&shards, store.pinned.as_ref())
        };
        let topology = store.topology();
        let route = plan(&topology);
        if let Some(url) = route.servers.iter().find(|url| topology.has_deleted_rows(url)) {
            return Err(Error::Unfinished(format!(
                "{url} has returned with deleted rows, and no other server of its shard responds"
            )));
        }
        let runner = route.coordinator.as_ref().map_or_else(|| store.clone(), |url| store.at(url));
        if topology.servers.len() <= 1 {
            missing.extend(route.missing);
            return Ok(fetch(&runner, sql, settings));
        }
        let settings = [settings, &distributed_settings()].concat();
        let rewrite = topology.rewriter(&route, &store.shared.resource_copies.current(Instant::now()));
        let mut body = fetch(&runner, &rewrite(sql), &settings);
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
                missing.extend(route.missing.iter().cloned().chain(outdated.iter().map(Shard::to_string)));
                return Ok(stream::iter(first.map(Ok)).chain(body).boxed());
            }
            Some(Err(error)) => {
                probe_route(store, &route).await;
                if !has_detour(&store.topology()) {
                    let more = outdated_shards(store, &route, &error).await;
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
async fn outdated_shards(store: &Store, route: &Route, error: &Error) -> Vec<Shard> {
    // THERE_IS_NO_COLUMN, NOT_FOUND_COLUMN_IN_BLOCK, NO_SUCH_COLUMN_IN_TABLE, UNKNOWN_IDENTIFIER,
    // UNKNOWN_TABLE, ALL_CONNECTION_TRIES_FAILED, NO_REMOTE_SHARD_AVAILABLE.
    let (Error::Refused { code, .. } | Error::Transient { code, .. }) = error else { return vec![] };
    if !matches!(code, 8 | 10 | 16 | 47 | 60 | 279 | 519) {
        return vec![];
    }
    let topology = store.topology();
    let databases = ddl::databases().join("', '");
    let sql = format!(
        "SELECT concat(database, '.', table, '.', name) FROM system.columns \
         WHERE database IN ('{databases}')"
    );
    let (topology, sql) = (&topology, &sql);
    let checks = route.servers.iter().map(|url| async move {
        let shard = Some(&topology.servers.get(url)?.member.shard).filter(|shard| **shard != topology.own)?;
        let rows = timeout(PROBE_TIMEOUT, remote::rows_on::<String>(store, url, sql)).await.ok()?.ok()?;
        let stored = BTreeSet::from_iter(rows);
        let is_current = |table: &&Table| {
            let has = |name: &str| stored.contains(&[table.database, table.name, name].join("."));
            table.columns().iter().all(|column| has(&column.name))
        };
        (!TABLES.iter().all(is_current)).then(|| shard.clone())
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Finds out which of a failed statement's servers is at fault.
async fn probe_route(store: &Store, route: &Route) {
    let Some(coordinator) = &route.coordinator else { return };
    probes::probe(store, coordinator).await;
    if store.topology().is_reachable(coordinator) && store.topology().own_urls().contains(coordinator) {
        join_all(route.servers.iter().filter(|url| *url != coordinator).map(|url| probes::probe(store, url)))
            .await;
    } else {
        probes::probe_other_shards(store).await;
    }
}

/// After this process has been paused, a server that was complete may have been emptied since. Its
/// mirrors may also have recorded gaps for it.
async fn wait_for_probes(store: &Store) {
    let (now, mut updates) = (Instant::now(), store.shared.topology.subscribe());
    let is_current = |topology: &Arc<Topology>| {
        let route = topology.route(&topology.shards(), store.pinned.as_ref());
        route.servers.iter().filter_map(|url| topology.servers.get(url)).all(|server| {
            let is_alone = topology.members_of(&server.member.shard).count() == 1;
            is_alone
                || topology
                    .members_of(&server.member.shard)
                    .all(|(_, mirror)| mirror.is_fresh(now) || !mirror.is_reachable())
        })
    };
    // The probes of other shards report nothing while the server in between fails.
    timeout(PROBE_TIMEOUT_MAX, updates.wait_for(is_current).map(drop)).await.ok();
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
