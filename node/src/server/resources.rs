//! Background tasks for resources such as hosts and pods: copying their names and attributes to ClickHouse
//! for queries, and loading changed records into the controller.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::FutureExt as _;
use metaflow_actors::controller::{Assignee, Controller};
use metaflow_actors::local_state::{self, Disk};
use metaflow_actors::metadata::overrides::{self, Overrides};
use metaflow_actors::metadata::records::settings::SettingsMap;
use metaflow_actors::metadata::resources::{Resources, Unstored};
use metaflow_actors::store::{self, Store, regions::Shard, resources};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::clock;

/// Time to collect further updates for an insert. Rows need the names a second later.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Many small inserts would keep ClickHouse busy with merges.
const INSERT_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Finding shared names scans all resources, so a node pauses for this multiple of the time that it took.
const SHARED_NAMES_PAUSE_FACTOR: u32 = 20;
/// A search that only waited for another region must not delay the next one for long.
const SHARED_NAMES_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The least time between two comparisons with the region's other shards.
const COPY_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// Each one overlaps the last by this much, for slow inserts and the clocks of other nodes.
const COPY_OVERLAP_MS: u64 = 60_000;
/// Once in this time, it covers resources of any age.
const FULL_COPY_INTERVAL_MS: u64 = 3_600_000;

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const REFRESHES_PER_MINUTE: u32 = 120;

/// The version of the oldest rows that have not been checked for shared names.
type Unchecked = watch::Sender<Option<u64>>;

/// The task that writes resource updates to ClickHouse until aborted, also those of an earlier process.
pub(super) fn copy_to_store(
    resources: Resources,
    disk: Disk,
    store: Store,
) -> Result<impl Future<Output = ()>, local_state::Error> {
    Ok(Box::pin(copy(resources.clone(), Unstored::load(disk, resources)?, store)))
}

async fn copy(resources: Resources, unstored: Unstored, store: Store) {
    let unstored = Arc::new(Mutex::new(unstored));
    let unchecked = watch::Sender::new(None);
    let storing = async {
        let mut next_insert = Instant::now();
        loop {
            resources.updated().await;
            sleep_until(next_insert.max(Instant::now() + BATCH_DELAY)).await;
            next_insert = Instant::now() + INSERT_INTERVAL;
            let version = clock::milliseconds();
            while let Err(error) = store_or_save(&resources, &unstored, &store).await {
                tracing::warn!(%error, "failed to store resource names, retrying");
                update(&unstored, Unstored::save).await;
                sleep(RETRY_INTERVAL).await;
            }
            mark_unchecked(&unchecked, version);
            update(&unstored, Unstored::clear).await;
        }
    };
    // The search waits for other regions, which must not delay this one's names.
    tokio::join!(storing, find_shared_names(&store, &unchecked));
}

fn mark_unchecked(unchecked: &Unchecked, version: u64) {
    unchecked.send_modify(|oldest| *oldest = Some(oldest.unwrap_or(version).min(version)));
}

async fn find_shared_names(store: &Store, unchecked: &Unchecked) {
    let started = clock::milliseconds();
    let mut changes = unchecked.subscribe();
    let mut known_shards = 1;
    loop {
        timeout(RETRY_INTERVAL, changes.wait_for(Option::is_some).map(drop)).await.ok();
        // The first resources may be stored before the other regions are known.
        let shards = store.topology().shards().len();
        if std::mem::replace(&mut known_shards, shards) < shards {
            mark_unchecked(unchecked, started);
        }
        let Some(version) = unchecked.send_replace(None) else { continue };
        let start = Instant::now();
        if !update_shared_names(store, version).await {
            mark_unchecked(unchecked, version);
        }
        sleep(RETRY_INTERVAL + shared_names_pause(start)).await;
    }
}

fn shared_names_pause(start: Instant) -> Duration {
    (start.elapsed() * SHARED_NAMES_PAUSE_FACTOR).min(SHARED_NAMES_PAUSE_MAX)
}

/// Returns whether it is complete, and need not be repeated.
async fn update_shared_names(store: &Store, version: u64) -> bool {
    resources::update_shared_names(store, version).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to record shared names, retrying");
        false
    })
}

/// Saves what arrives while a store that hangs keeps it waiting.
async fn store_or_save(
    resources: &Resources,
    unstored: &Arc<Mutex<Unstored>>,
    store: &Store,
) -> Result<(), store::Error> {
    let mut storing = pin!(store_all(resources, store));
    loop {
        match timeout(SAVE_INTERVAL, &mut storing).await {
            Ok(result) => return result,
            Err(_) => update(unstored, Unstored::save).await,
        }
    }
}

async fn update(
    unstored: &Arc<Mutex<Unstored>>,
    change: fn(&mut Unstored) -> Result<(), local_state::Error>,
) {
    let unstored = Arc::clone(unstored);
    let work = move || change(&mut unstored.lock().unwrap_or_else(PoisonError::into_inner));
    if let Ok(Err(error)) = spawn_blocking(work).await {
        tracing::warn!(%error, "failed to keep the names of containers on disk");
    }
}

async fn store_all(resources: &Resources, store: &Store) -> Result<(), store::Error> {
    loop {
        let some = resources.take();
        if some.is_empty() {
            break;
        }
        if let Err(error) = resources::put_resources(store, &some, clock::milliseconds()).await {
            resources.requeue(some);
            return Err(error);
        }
    }
    // These come last, because ending a resource copies its stored row.
    loop {
        let ended = resources.take_ended();
        if ended.is_empty() {
            return Ok(());
        }
        if let Err(error) = resources::end_resources(store, &ended, clock::milliseconds()).await {
            resources.requeue_ended(ended);
            return Err(error);
        }
    }
}

/// Gives this node's shard the resources of the whole region, until aborted. Filters on attributes and the
/// search for shared names run within each shard, so each needs the latest version of every resource.
pub(super) async fn copy_from_shards(store: Store) {
    // When the last successful comparison with each shard began.
    let mut compared = BTreeMap::<Shard, u64>::new();
    let mut unchecked: Option<u64> = None;
    loop {
        let (topology, missing) = (store.topology(), store.topology().missing_shards());
        for shard in topology.region_shards().iter().skip(1).filter(|it| !missing.contains(&it.to_string())) {
            let now = clock::milliseconds();
            // Epochs begin on the hour, and a full copy during their garbage collection would undo it.
            let period = |ms: u64| (ms + FULL_COPY_INTERVAL_MS / 4) / FULL_COPY_INTERVAL_MS;
            let last = compared.get(shard).filter(|last| period(**last) == period(now));
            match resources::copy_resources(
                &store,
                shard,
                last.map_or(0, |it| it.saturating_sub(COPY_OVERLAP_MS)),
            )
            .await
            {
                Ok(lowest) => {
                    compared.insert(shard.clone(), now);
                    unchecked = unchecked.into_iter().chain(lowest).min();
                }
                Err(error) => tracing::warn!(%shard, %error, "failed to copy resource names, retrying"),
            }
        }
        let start = Instant::now();
        if let Some(version) = unchecked
            && update_shared_names(&store, version).await
        {
            unchecked = None;
        }
        sleep(COPY_INTERVAL_MIN.max(shared_names_pause(start))).await;
    }
}

/// Applies changed host tags to the stored hosts, until aborted. The controller reports only connected ones.
pub(super) async fn retag_hosts(store: Store, mut settings: watch::Receiver<SettingsMap>) {
    // A node that has yet to learn the cluster's settings must remove no tags.
    let mut applied = Overrides::default();
    loop {
        let all = overrides::from_settings(&settings.borrow_and_update());
        let mut changed: Vec<&str> =
            all.hosts.keys().chain(applied.hosts.keys()).map(String::as_str).collect();
        changed.retain(|host| all.hosts.get(*host) != applied.hosts.get(*host));
        if let Err(error) = resources::retag_hosts(&store, &changed, &all, clock::milliseconds()).await {
            tracing::warn!(%error, "failed to store host tags, retrying");
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        applied = all;
        if settings.changed().await.is_err() {
            return;
        }
    }
}

/// Loads changed records into the controller. A failure is retried by the next call.
pub(super) async fn refresh(controller: &Controller, reconcile: bool) {
    if let Err(error) = controller.refresh(reconcile).await {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "failed to load discovered resources, retrying"
        );
    }
}

/// Keeps the controller's resources current until aborted. Reconciles every minute.
pub(super) async fn follow(controller: Controller, store: Store) {
    let refreshing = async {
        for round in (1..=REFRESHES_PER_MINUTE).cycle() {
            sleep(REFRESH_INTERVAL).await;
            refresh(&controller, round == REFRESHES_PER_MINUTE).await;
        }
    };
    let expiring = async {
        for minute in (0..60).cycle() {
            sleep(REFRESH_INTERVAL * REFRESHES_PER_MINUTE).await;
            if let Err(error) = expire(&controller, &store, minute).await {
                tracing::warn!(error = format!("{error:#}"), "failed to expire old resources");
            }
        }
    };
    tokio::join!(refreshing, expiring);
}

/// Deletes expired records every ten minutes, and ends those of abandoned providers in ClickHouse every hour.
async fn expire(controller: &Controller, store: &Store, minute: u32) -> anyhow::Result<()> {
    if minute.is_multiple_of(10) {
        let records = controller.hosts().dictionary.records().clone();
        tokio::task::spawn_blocking(move || records.expire()).await??;
    }
    if minute == 0 {
        let sources = controller.sources().await?.into_iter();
        let active = sources.filter(|source| source.assignee != Assignee::Nobody).map(|source| source.name);
        // The node's clock may be wrong by months.
        let now = u64::from(store.seconds().await?) * 1_000;
        resources::mark_providers_active(store, &active.collect::<Vec<_>>(), now).await?;
    }
    Ok(())
}
