//! The rollup job's handle on the store.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _, TryFutureExt as _, TryStreamExt as _,
    future::{BoxFuture, try_join_all},
};
use metaflow_counting::store::{Decode, Deduplicated, LinkQuery, Reach, Rewrite, Shards};
use metaflow_schema::Table;
use tokio::time::timeout;

use super::{
    merges::{self, Merges},
    open, view,
};
use crate::store::{
    Error, Store, Topology,
    client::{COMPUTED_INSERT_SETTINGS, timed_out},
    gaps::Part,
    mirror, probes,
    regions::{self, MissingShards, Shard},
    remote::distributed_settings,
    repair::copy,
    topology::Route,
};

/// Limit on one statement.
pub(super) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// Beyond this much memory, ClickHouse aggregates and sorts on disk.
const MEMORY_BYTES: u64 = 256 << 20;
/// Statements list links and services.
const QUERY_BYTES_MAX: usize = 4 << 20;
/// After this many, other tasks get a turn.
const ROWS_PER_YIELD: usize = 1_024;

pub(super) struct Session {
    store: Store,
    /// Runs the statements.
    server: Store,
    missing: MissingShards,
    /// Whether a statement has failed that other servers were to merge.
    has_failed_elsewhere: AtomicBool,
}

impl Session {
    /// Each statement chooses its server.
    pub(super) fn reading(store: &Store) -> Self {
        Self {
            store: store.clone(),
            server: store.clone(),
            missing: MissingShards::default(),
            has_failed_elsewhere: AtomicBool::new(false),
        }
    }

    /// All statements go to one complete server.
    pub(super) fn writing(store: &Store) -> Result<Self, Error> {
        let session = Self { server: store.complete_server()?, ..Self::reading(store) };
        let topology = store.topology();
        session
            .missing
            .extend(topology.route(&topology.region_shards(), session.server.pinned.as_ref()).missing);
        Ok(session)
    }

    async fn visit_shards<T: Decode>(
        &self,
        sql: &str,
        visit: &mut (dyn FnMut(T) + Send),
    ) -> Result<(), Error> {
        let mut rows = regions::rows_of_shards::<T>(&self.server, sql, &limits(), &self.missing).await?;
        let mut count = 0_usize;
        while let Some(row) = rows.try_next().await? {
            visit(row);
            count += 1;
            if count.is_multiple_of(ROWS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Other servers may be out of this node's reach or each other's, or lack a column during an upgrade. The
    /// rest of the run is then merged on the job's server, whose statements can leave out a shard.
    async fn merge_links<K: Decode, T: Decode>(&self, query: &LinkQuery<'_, K>) -> Result<Vec<T>, Error> {
        let topology = self.store.topology();
        let route = topology.route(&topology.shards(), self.server.pinned.as_ref());
        let turn = self.store.shared.rollups.merges.fetch_add(1, Ordering::Relaxed);
        if !self.has_failed_elsewhere.load(Ordering::Relaxed)
            && let Some(merges) = merges::divide(&topology, route, turn)
        {
            match self.merge_on(&merges, query).await {
                Ok(rows) => {
                    self.missing.extend(merges.merged.missing);
                    return Ok(rows);
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to divide the rollup job, merging on one server")
                }
            }
            self.has_failed_elsewhere.store(true, Ordering::Relaxed);
        }
        let mut rows = vec![];
        self.visit_shards(&(query.merged)(None), &mut |row| rows.push(row)).await?;
        Ok(rows)
    }

    async fn merge_on<K: Decode, T: Decode>(
        &self,
        merges: &Merges,
        query: &LinkQuery<'_, K>,
    ) -> Result<Vec<T>, Error> {
        let mut found = None;
        if !merges.regional.is_empty() {
            let mut searches = vec![];
            for route in &merges.regional {
                searches.push(rows_by::<K>(&self.store, route, &query.regional));
            }
            let rows = Vec::from_iter(try_join_all(searches).await?.into_iter().flatten());
            if rows.is_empty() {
                return Ok(vec![]);
            }
            found = Some(rows);
        }
        let sql = (query.merged)(found);
        rows_by(&self.store, &merges.merged, &sql).await
    }
}

impl metaflow_counting::store::Store for Session {
    fn shards(&self) -> Shards {
        let topology = self.store.topology();
        let all = topology.shards();
        let missed = self.missing.names();
        let is_missed = |shard: &Shard| missed.contains(&shard.to_string());
        Shards {
            total: all.len(),
            unreachable: topology.missing_shards().len(),
            missed: missed.len(),
            has_missed_own: topology.region_shards().iter().any(is_missed),
            regions_read: all.iter().filter(|shard| shard.is_first() && !is_missed(shard)).count(),
        }
    }

    fn deduplicated(&self) -> Vec<Deduplicated> {
        let topology = self.store.topology();
        // A server that is away could not withdraw its report.
        let servers = topology.serving().map(|(_, server)| server).filter(|server| server.is_reachable());
        let comparisons = servers.flat_map(|server| &server.state).flat_map(|state| &state.comparison);
        comparisons.flat_map(|comparison| comparison.deduplicated.clone()).collect()
    }

    fn read<'a, T: Decode>(
        &'a self,
        reach: Reach,
        sql: &'a str,
        visit: &'a mut (dyn FnMut(T) + Send),
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            match reach {
                Reach::Server => self.server.select::<T>(sql).await?.into_iter().for_each(visit),
                Reach::Shards => {
                    let visited = timeout(STATEMENT_TIMEOUT, self.visit_shards(sql, visit)).await;
                    visited.map_err(|_| timed_out(STATEMENT_TIMEOUT))??;
                }
            }
            Ok(())
        })
    }

    fn read_links<'a, K: Decode, T: Decode>(
        &'a self,
        query: LinkQuery<'a, K>,
    ) -> BoxFuture<'a, anyhow::Result<Vec<T>>> {
        Box::pin(async move {
            let rows = timeout(STATEMENT_TIMEOUT, self.merge_links(&query)).await;
            Ok(rows.map_err(|_| timed_out(STATEMENT_TIMEOUT))??)
        })
    }

    fn execute<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        insert_selected(&self.server, sql).err_into().boxed()
    }

    fn across_shards(&self) -> Rewrite {
        Box::new(regions::across_shards(&self.server, &self.missing))
    }

    fn across_region(&self) -> Rewrite {
        Box::new(regions::across(&self.server, &self.server.topology().region_shards(), &self.missing))
    }

    fn insert<'a>(&'a self, table: &'static Table, lines: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        self.server.insert_lines(table, lines).err_into().boxed()
    }

    fn insert_mirrored<'a>(
        &'a self,
        table: &'static Table,
        lines: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        let insert = move |server: Store| async move { server.insert_lines(table, lines).await };
        mirror::mirrored(&self.store, Part::Rollups.into(), insert).err_into().boxed()
    }

    fn share_generations(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let is_replicated = self.store.topology().internal_replication;
            let Some(from) = self.server.pinned.as_ref().filter(|_| !is_replicated) else { return Ok(()) };
            let copy = |server: Store| async move { copy::copy_rollups(&server, from, false).await };
            Ok(mirror::mirrored_from(&self.store, from, Part::Rollups.into(), copy).await?)
        })
    }

    fn replicas(&self) -> Vec<Self> {
        self.store.replicas().iter().map(Self::reading).collect()
    }

    fn outdate_view(&self) {
        view::outdate_view(&self.store);
    }

    fn outdate_open_minutes(&self) {
        open::outdate_open_minutes(&self.store);
    }
}

/// Runs a long statement that changes rows, such as an `INSERT` that selects them.
pub(super) async fn insert_selected(store: &Store, sql: &str) -> Result<(), Error> {
    let mut settings = limits();
    settings.extend(COMPUTED_INSERT_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    settings.push(("query_id", store.query_id()));
    if store.is_distributed() {
        settings.extend(distributed_settings());
    }
    let topology = store.topology();
    let route = topology.route(&topology.shards(), store.pinned.as_ref());
    tokio::select! {
        result = store.execute_within(sql, &settings, STATEMENT_TIMEOUT) => result.map(drop),
        error = lost_server(store, &route) => Err(error),
    }
}

/// Runs a query on exactly this route.
async fn rows_by<T: Decode>(store: &Store, route: &Route, sql: &str) -> Result<Vec<T>, Error> {
    let server = route.coordinator.as_ref().map_or_else(|| store.clone(), |url| store.at(url));
    let topology = store.topology();
    if route.coordinator.as_ref().is_some_and(|url| !topology.own_urls().contains(url)) {
        // Probes reach that server only through this node's own, and a firewall may drop its packets.
        probes::ping_as_reader(&server).await?;
    }
    let sql = topology.rewriter(route, &[])(sql);
    // It lists any number of links, which ClickHouse passes on to the shards as a table.
    let size = ("max_query_size", (QUERY_BYTES_MAX + sql.len()).to_string());
    let settings = [limits(), distributed_settings(), vec![size]].concat();
    tokio::select! {
        rows = server.query_rows::<T>(&sql, &settings, usize::MAX).try_collect() => rows,
        error = lost_server(store, route) => Err(error),
    }
}

/// Waits until a route's server of another shard stops responding. ClickHouse would wait minutes for it.
async fn lost_server(store: &Store, route: &Route) -> Error {
    let own = store.topology().own_urls();
    let has_lost =
        |now: &Arc<Topology>| route.servers.iter().any(|url| !own.contains(url) && !now.is_reachable(url));
    store.shared.topology.subscribe().wait_for(has_lost).map(drop).await;
    Error::Unknown("a server of another shard has stopped responding".to_owned())
}

pub(super) fn limits() -> Vec<(&'static str, String)> {
    vec![
        ("max_execution_time", STATEMENT_TIMEOUT.as_secs().to_string()),
        ("max_query_size", QUERY_BYTES_MAX.to_string()),
        ("max_bytes_before_external_group_by", MEMORY_BYTES.to_string()),
        ("max_bytes_before_external_sort", MEMORY_BYTES.to_string()),
        ("wait_end_of_query", "1".to_owned()),
        // Otherwise ClickHouse buffers every result in a file.
        ("buffer_size", (1 << 20).to_string()),
        ("output_format_parallel_formatting", "0".to_owned()),
    ]
}
