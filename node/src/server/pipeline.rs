//! Assembles the ingestion pipeline: ingester, labeler and writer, plus the dictionary and controller.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use metaflow_actors::controller::groups::Registry;
use metaflow_actors::controller::{self, Controller};
use metaflow_actors::ingester::{self, Ingester};
use metaflow_actors::labeler::tap::Tap;
use metaflow_actors::labeler::{self, Labeler};
use metaflow_actors::local_state::Disk;
use metaflow_actors::metadata::dictionary::{self, ClaimStore as _, Dictionary, IdSource, Name, NodeId};
use metaflow_actors::metadata::overrides::{self, Overrides};
use metaflow_actors::metadata::records::settings::SettingsMap;
use metaflow_actors::querier::{self, Querier};
use metaflow_actors::runtime::demand::{Demand, UNREAD_AGE_MAX};
use metaflow_actors::runtime::memory::Memory;
use metaflow_actors::runtime::rows::Accepted;
use metaflow_actors::runtime::supervisor::{Mailbox, Supervisor};
use metaflow_actors::store::{
    self, FenceCondition, Insert, Store, mirror,
    ranges::id_ranges,
    resources::{delete_expired, dropped_ids},
};
use metaflow_actors::writer::{self, BeforeInsert, Writer};
use metaflow_exporters::Exporters;
use metaflow_schema::{enums::Kind, epochs, tables::DICTIONARY};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::resources;
use crate::{
    clock,
    config::{self, Config},
    maintenance::{Maintenance, erasures},
};

/// Retry interval for claiming an ID range.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Retry interval for garbage collection. All nodes collect the same entries within this time, since they
/// compare their dictionaries.
const GC_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for all nodes to finish garbage collection; some have large dictionaries to scan.
const GC_SETTLE_TIME: Duration = Duration::from_secs(600);
/// Dictionary entries looked up in ClickHouse per statement (100 KiB of SQL).
const GC_BATCH_SIZE: usize = 5_000;
/// A container's metadata arrives before its dictionary entry, so metadata without an entry is kept for one
/// day.
const METADATA_GRACE_MS: u64 = 86_400_000;
/// Retry interval for sending overrides to the controller.
const OVERRIDES_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The running ingestion pipeline.
pub(super) struct Pipeline {
    /// Supervises all of the node's actors.
    pub(super) supervisor: Supervisor,
    pub(super) controller: Controller,
    pub(super) dictionary: Dictionary,
    pub(super) labeler: Arc<labeler::Counters>,
    pub(super) tap: Arc<Tap>,
    pub(super) registry: Registry,
    pub(super) writer: Arc<writer::Metrics>,
    pub(super) demand: Demand,
    flush_names: BeforeInsert,
    pub(super) ingester: Ingester,
    pub(super) maintenance: Maintenance,
    pub(super) exporters: Exporters,
    /// Whether an earlier run of this node had another data directory.
    pub(super) has_lost_wal: bool,
    to_labeler: Mailbox<Accepted>,
    writer_tasks: Writer,
    /// Claims new ID ranges before the current ones run out.
    _ranges: AbortOnDropHandle<()>,
    /// Background tasks: write resource metadata, load changed records, send overrides to the controller,
    /// and garbage-collect the dictionary.
    _background_tasks: [AbortOnDropHandle<()>; 5],
    /// Starts after the writer, which kills this node's running statements.
    _maintaining: AbortOnDropHandle<()>,
}

impl Pipeline {
    /// Starts the pipeline. By the time this returns, batches left in the WAL are being replayed. Unless the
    /// store is intact, tag values that it lacks are not taken for garbage.
    pub(super) async fn start(
        config: &Config,
        disk: Disk,
        store: Store,
        memory: Memory,
        is_store_intact: bool,
    ) -> anyhow::Result<Self> {
        let node_id = NodeId::new(config.node_id).context("node_id is out of range")?;
        let maintenance = Maintenance::new(store.clone(), disk.clone(), config).await;
        let dictionary = open_dictionary(node_id, disk.clone(), &store, config).await?;
        enter_epoch(&dictionary, &store, is_store_intact).await;
        let id_ranges = id_ranges(&store, node_id);
        let has_lost_wal = claim_first_range(&dictionary, &store, &id_ranges, config).await?;
        let is_shared = config.cluster.is_multi_node();
        let supervisor = Supervisor::start().await?;
        let controller =
            Controller::start(&supervisor, controller_config(is_shared), disk.clone(), dictionary.clone())
                .await
                .context("failed to start the controller")?;
        let to_labeler = Mailbox::default();
        let writer = writer_config(config);
        let demand = writer.demand.clone();
        let ingester = new_ingester(config, disk.clone(), memory, to_labeler.clone(), &writer);
        let again = ingester.replay_callback();
        let flush_names = before_insert(dictionary.clone(), store.clone());
        let (exporters, routes) = start_exporters(config, &store, &demand, &flush_names).await?;
        let resources = resources::copy_to_store(controller.resources().clone(), disk, store.clone())?;
        // Must run before any row is labeled.
        resources::refresh(&controller, false).await;
        let background_tasks = [
            tokio::spawn(apply_overrides(&controller, &dictionary, &store).await?),
            tokio::spawn(resources),
            tokio::spawn(resources::follow(controller.clone(), store.clone())),
            tokio::spawn(run_gc_loop(dictionary.clone(), store.clone())),
            tokio::spawn(erasures::follow(dictionary.clone(), controller.clone(), store.clone())),
        ];
        let labeler = labeler_config(config, &store);
        let writer = writer::Config { routes: routes.into(), ..writer };
        let writer_tasks =
            Writer::start(store, writer, Arc::clone(&flush_names), ingester.report(), again.clone()).await;
        let mut labeler = Labeler::new(
            labeler,
            dictionary.clone(),
            controller.hosts().resources.clone(),
            controller.snapshot(),
            writer_tasks.handle(),
            ingester.report(),
        );
        if is_shared {
            labeler = labeler.with_hosts(Arc::new(controller.hosts().clone()));
        }
        labeler.start(&supervisor, &to_labeler, again).await.context("failed to start the labeler")?;
        // Start this last, since it replays the WAL immediately.
        ingester.start(&supervisor).await.context("failed to open the WAL")?;
        let ranges = AbortOnDropHandle::new(tokio::spawn(replenish_id_ranges(dictionary.clone(), id_ranges)));
        Ok(Self {
            _maintaining: AbortOnDropHandle::new(tokio::spawn(maintenance.clone().run())),
            supervisor,
            controller,
            registry: Registry::new(dictionary.records().clone()),
            dictionary,
            labeler: labeler.counters(),
            tap: labeler.tap(),
            writer: Arc::clone(writer_tasks.handle().metrics()),
            demand,
            flush_names,
            ingester,
            maintenance,
            exporters,
            has_lost_wal,
            to_labeler,
            writer_tasks,
            _ranges: ranges,
            _background_tasks: background_tasks.map(AbortOnDropHandle::new),
        })
    }

    /// Starts the querier, which must see the rows and names that this pipeline buffers.
    pub(super) async fn start_querier(
        &self,
        store: Store,
        config: querier::Config,
    ) -> anyhow::Result<Querier<Store>> {
        let (demand, flush_names) = (self.demand.clone(), Arc::clone(&self.flush_names));
        // The first query must already know what was dropped.
        Box::pin(store.refresh_view()).await;
        let querier = Querier::start_with_demand(&self.supervisor, store, config, demand, flush_names);
        querier.await.context("failed to start the querier")
    }

    /// Waits up to `timeout` for accepted batches to be stored; any others stay in the WAL. No batches may be
    /// submitted after this call. Returns whether the WAL is empty.
    pub(super) async fn flush(&self, timeout: Duration) -> bool {
        let is_empty = tokio::time::timeout(timeout, self.ingester.wal().emptied()).await.is_ok();
        if !is_empty {
            tracing::warn!("flush timed out: the remaining batches stay in the WAL");
        }
        is_empty
    }

    /// Stops all actors in pipeline order.
    pub(super) async fn stop(self, timeout: Duration) {
        let Self { supervisor, controller, ingester, to_labeler, writer_tasks, exporters, .. } = self;
        let ended = async {
            controller.mailbox().close().await;
            ingester.stop().await;
            to_labeler.close().await;
            writer_tasks.stop().await;
        };
        if tokio::time::timeout(timeout, ended).await.is_err() {
            tracing::warn!("the pipeline did not stop in time, aborting: its batches stay in the WAL");
        }
        supervisor.stop().await;
        exporters.stop(timeout).await;
    }
}

async fn start_exporters(
    config: &Config,
    store: &Store,
    demand: &Demand,
    flush_names: &BeforeInsert,
) -> anyhow::Result<(Exporters, Vec<writer::sinks::Route>)> {
    Exporters::start(&config.exporters, &config.sinks, &config.data_dir, store, demand, flush_names).await
}

fn controller_config(is_shared: bool) -> controller::Config {
    controller::Config { clock: clock::seconds, publishes_hosts: is_shared, ..controller::Config::default() }
}

fn new_ingester(
    config: &Config,
    disk: Disk,
    memory: Memory,
    labeler: Mailbox<Accepted>,
    writer: &writer::Config,
) -> Ingester {
    let log = ingester::Config { wal_bytes_max: config.wal.size_max.0, keep_free: config.wal.keep_free.0 };
    let ingester = Ingester::new(disk, &log, memory, labeler);
    // A shorter buffering holds little memory, and a slow store needs no further small inserts.
    if writer.age_unread.is_some() { ingester.with_demand(writer.demand.clone()) } else { ingester }
}

fn writer_config(config: &Config) -> writer::Config {
    // Repairs insert too, and a second server may be added at any time.
    let is_shared = is_server(&config.store);
    // Only this node reads an embedded engine.
    let age_unread = (!is_shared).then_some(UNREAD_AGE_MAX);
    writer::Config {
        is_shared,
        age_unread,
        clock_ms: clock::cluster_milliseconds,
        ..writer::Config::default()
    }
}

fn labeler_config(config: &Config, store: &Store) -> labeler::Config {
    let defaults = labeler::Config::new(clock::seconds, config.ingest.future_max);
    labeler::Config { retention: config.retention.days, store_clock: store.clock().clone(), ..defaults }
}

/// Whether ClickHouse is an external server, which may be temporarily unavailable.
fn is_server(store: &config::Store) -> bool {
    matches!(store, config::Store::Server { .. })
}

async fn open_dictionary(
    node_id: NodeId,
    disk: Disk,
    store: &Store,
    config: &Config,
) -> anyhow::Result<Dictionary> {
    // A previous incarnation may still be inserting dictionary entries. IDs inserted after the maxima are
    // read would be assigned twice.
    let is_server = is_server(&config.store);
    let maxima = loop {
        match recover_maxima(node_id, store).await {
            Ok(maxima) => break maxima,
            Err(error) if is_retryable(is_server, &error) => {
                tracing::warn!(error = format!("{error:#}"), "ClickHouse is unavailable, retrying");
                tokio::time::sleep(super::start::STORE_RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error),
        }
    };
    let config = dictionary::Config {
        ids: IdSource::Claimed,
        clock: clock::milliseconds,
        future_seconds_max: config.ingest.future_max.as_secs(),
        ..dictionary::Config::new(node_id)
    };
    let opened = tokio::task::spawn_blocking(move || Dictionary::open(disk, config, &maxima));
    opened.await?.context("failed to open the dictionary")
}

/// Collects garbage first, because the local state may be stale and is about to be synced to other nodes.
async fn enter_epoch(dictionary: &Dictionary, store: &Store, is_store_intact: bool) {
    if is_store_intact {
        collect_garbage(dictionary, store, false).await;
    } else {
        dictionary.set_epoch(estimated_epoch(store));
    }
}

fn estimated_epoch(store: &Store) -> u32 {
    epochs::epoch_of(store.clock().seconds().unwrap_or_else(clock::seconds))
}

/// Returns whether this node's ID has held ranges that its disk knows nothing of.
async fn claim_first_range(
    dictionary: &Dictionary,
    store: &Store,
    register: &store::IdRanges,
    config: &Config,
) -> anyhow::Result<bool> {
    let (is_server, is_new_disk) = (is_server(&config.store), dictionary.last_range().is_none());
    // Read only once, because a failed attempt can leave a claim behind.
    let mut had_claims = None;
    loop {
        let claiming = async {
            if is_new_disk {
                // A server that is behind may not know the ranges that this ID's last disk has used.
                store.complete_server()?;
            }
            if had_claims.is_none() {
                had_claims = Some(register.highest().await?.is_some());
            }
            dictionary.claim(register, random).await
        };
        match claiming.await.context("failed to claim an ID range in ClickHouse") {
            Ok(true) => return Ok(is_new_disk && had_claims == Some(true)),
            Ok(false) => {
                tracing::warn!(
                    node_id = config.node_id,
                    "another node is claiming ID ranges with the same node_id"
                );
            }
            Err(error) if is_retryable(is_server, &error) => {
                tracing::warn!(error = format!("{error:#}"), "ClickHouse is unavailable, retrying");
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(CLAIM_RETRY_INTERVAL).await;
    }
}

/// Kills any inserts from a previous incarnation and reads the highest IDs that it stored.
async fn recover_maxima(node_id: NodeId, store: &Store) -> anyhow::Result<HashMap<Kind, u64>> {
    store.kill_own_inserts().await.context("failed to kill inserts from a previous run")?;
    maxima(node_id, store).await.context("failed to read the dictionary from ClickHouse")
}

/// Timeouts and transient errors from an external server are retried rather than fatal, as during table
/// creation.
fn is_retryable(is_server: bool, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref();
    is_server && matches!(error, Some(store::Error::Unknown(_) | store::Error::Transient { .. }))
}

/// Claims a new ID range whenever IDs run low. Runs until aborted.
async fn replenish_id_ranges(dictionary: Dictionary, register: store::IdRanges) {
    loop {
        dictionary.wait_until_range_needed().await;
        loop {
            match dictionary.claim(&register, random).await {
                Ok(true) => break,
                Ok(false) => tracing::warn!("another node is claiming ID ranges with the same node_id"),
                Err(error) => tracing::warn!(%error, "failed to claim an ID range, retrying"),
            }
            tokio::time::sleep(CLAIM_RETRY_INTERVAL).await;
        }
    }
}

/// Garbage-collects unreferenced dictionary entries, locally and in ClickHouse. Runs until aborted.
async fn run_gc_loop(dictionary: Dictionary, store: Store) {
    loop {
        // Startup may have collected some entries too.
        tokio::time::sleep(GC_SETTLE_TIME).await;
        dictionary.clear_recently_collected();
        while !collect_garbage(&dictionary, &store, true).await {
            tokio::time::sleep(GC_RETRY_INTERVAL).await;
        }
    }
}

/// Runs garbage collection once and returns whether it was due in this epoch. With `in_store`, ClickHouse is
/// cleaned first, which can take minutes.
async fn collect_garbage(dictionary: &Dictionary, store: &Store, in_store: bool) -> bool {
    // Use ClickHouse's clock, which also drives retention; the node's clock may be wrong.
    let epoch = match store.seconds().await {
        Ok(seconds) => epochs::epoch_of(seconds),
        Err(error) => {
            tracing::warn!(%error, "skipping dictionary GC: failed to read ClickHouse's clock");
            dictionary.set_epoch(estimated_epoch(store));
            return false;
        }
    };
    dictionary.set_epoch(epoch);
    match try_collect_garbage(dictionary, store, epoch, in_store).await {
        Ok(None) => false,
        Ok(Some(forgotten)) => {
            if forgotten > 0 {
                tracing::info!(forgotten, "garbage-collected unreferenced dictionary entries");
            }
            true
        }
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "dictionary garbage collection failed");
            false
        }
    }
}

async fn try_collect_garbage(
    dictionary: &Dictionary,
    store: &Store,
    epoch: u32,
    in_store: bool,
) -> anyhow::Result<Option<usize>> {
    let before = dictionary.last_gc_epoch()?;
    if before == Some(epoch) {
        return Ok(None);
    }
    // After a clock jump, entries that are in use would look expired.
    if in_store && before.is_some_and(|before| before + 1 == epoch) {
        delete_expired(store, epoch, clock::milliseconds().saturating_sub(METADATA_GRACE_MS)).await?;
    }
    let (mut after, mut forgotten) = ((0, 0), 0);
    loop {
        let names = dictionary.clone();
        let some = tokio::task::spawn_blocking(move || names.entries_after(after, GC_BATCH_SIZE)).await??;
        let Some((last, _)) = some.last() else { break };
        after = (last.kind as u8, last.id);
        // Entries that are not stored yet are still in flight.
        let stored = some.iter().filter(|(entry, is_stored)| *is_stored && entry.kind.is_collectable());
        let stored: Vec<(Kind, u32)> = stored.map(|(entry, _)| (entry.kind, entry.id)).collect();
        let dropped = dropped_ids(store, &stored).await?;
        forgotten += dropped.len();
        let names = dictionary.clone();
        tokio::task::spawn_blocking(move || names.remove_dropped(&dropped)).await??;
    }
    if in_store {
        dictionary.record_gc(epoch)?;
    }
    Ok(Some(forgotten))
}

/// Gives the controller the current overrides, and returns the task that applies later ones until aborted.
async fn apply_overrides(
    controller: &Controller,
    dictionary: &Dictionary,
    store: &Store,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let mut settings = dictionary.records().settings();
    let overrides = overrides::from_settings(&settings.borrow_and_update());
    controller.set_overrides(overrides.clone()).await.context("failed to apply service overrides")?;
    let retagging = resources::retag_hosts(store.clone(), settings.clone());
    let watching = watch_overrides(controller.clone(), settings, overrides);
    Ok(async move {
        tokio::join!(retagging, watching);
    })
}

/// Forwards changes to the overrides to the controller. Runs until aborted.
async fn watch_overrides(
    controller: Controller,
    mut settings: watch::Receiver<SettingsMap>,
    mut overrides: Overrides,
) {
    while settings.changed().await.is_ok() {
        let all = overrides::from_settings(&settings.borrow_and_update());
        if overrides == all {
            continue;
        }
        while let Err(error) = controller.set_overrides(all.clone()).await {
            tracing::warn!(%error, "failed to send overrides to the controller, retrying");
            tokio::time::sleep(OVERRIDES_RETRY_INTERVAL).await;
        }
        overrides = all;
    }
}

pub(super) fn random() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ())
}

/// The highest stored ID in this node's range, by kind.
async fn maxima(node_id: NodeId, store: &Store) -> anyhow::Result<HashMap<Kind, u64>> {
    let own = node_id.ids();
    let sql = format!(
        "SELECT kind, max(id) FROM {}.`{}` WHERE id BETWEEN {} AND {} GROUP BY kind",
        DICTIONARY.database,
        DICTIONARY.name,
        own.start(),
        own.end()
    );
    let mut maxima = HashMap::new();
    for row in store.rows(&sql).await? {
        let (kind, id) = match row.as_slice() {
            [kind, id] => (kind.parse::<u8>()?, id.parse::<u64>()?),
            _ => anyhow::bail!("unexpected result with {} columns", row.len()),
        };
        // This release assigns no IDs to kinds that only a newer release knows.
        if let Some(kind) = Kind::from_number(kind) {
            maxima.insert(kind, id);
        }
    }
    Ok(maxima)
}

/// Returns a hook that stores new dictionary entries before the rows that reference them.
fn before_insert(dictionary: Dictionary, store: Store) -> BeforeInsert {
    // Query IDs repeat after a restart. Including the start time keeps deduplication tokens unique, so no
    // insert is mistaken for another.
    let start = clock::seconds();
    Arc::new(move || {
        let (dictionary, store) = (dictionary.clone(), store.clone());
        Box::pin(async move {
            let insert = |names| insert_names(store.clone(), names, dictionary.epoch_to_store(), start);
            let flushed = dictionary.flush(insert).await;
            flushed.map_err(|error| format!("{:#}", anyhow::Error::new(error)))
        })
    })
}

pub(super) async fn insert_names(
    store: Store,
    names: Vec<Name>,
    epoch: u32,
    start: u32,
) -> Result<(), store::Error> {
    // The dictionary's epoch may still be that of a node clock that is behind.
    let rows = dictionary::rows(&names, epoch.max(estimated_epoch(&store)));
    let rows = rows.map_err(|error| store::Error::Refused { code: 0, message: error.to_string() })?;
    let block = rows.encode_native();
    let query_id = store.query_id();
    let token = format!("{query_id}-{start}");
    let fence = FenceCondition::Unfenced;
    let insert = Insert { table: &DICTIONARY, block: block.into(), token, fence, pushes: None, query_id };
    mirror::insert_tag_values(&store, &insert).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_server_errors_are_retried() {
        let error = |error: store::Error| anyhow::Error::new(error).context("failed").context("to start");
        let unknown = error(store::Error::Unknown("cut off".to_owned()));
        assert!(is_retryable(true, &unknown) && !is_retryable(false, &unknown));
        let refused = store::Error::Refused { code: 60, message: "no such table".to_owned() };
        assert!(!is_retryable(true, &error(refused)));
    }
}
