//! Background work on the store: applies the retention, computes the rollups, and drops partitions
//! when the disk is nearly full.
//!
//! Every node does all of it. The steps are idempotent (see `metaflow_actors::store`), so there is no leader.

mod duplicates;
pub(crate) mod erasures;
mod rollups;
mod summaries;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metaflow_actors::{
    local_state::{ColumnFamily, Disk},
    store::{Allowances, AppliedRetention, Error, Store, StoredPartition, retention, space},
};
use metaflow_schema::retention::{Retention, Signal};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{clock, config, monitoring::metrics::Reading};

/// Interval between checks of the free space. The default reserve lasts that long at 200 MB/s.
const SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of the other nodes' retention.
const TABLES_INTERVAL: Duration = Duration::from_secs(300);
const TABLES_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Uptime after which a node that has not started is taken to be absent, rather than late.
const ABSENCE_UPTIME: Duration = Duration::from_secs(3_600);

/// Clones share the status.
#[derive(Clone)]
pub(crate) struct Maintenance {
    pub(crate) store: Store,
    disk: Disk,
    node_id: u16,
    config: config::Retention,
    status: Arc<Mutex<Status>>,
}

/// What this node has done since it started.
#[derive(Debug, Clone, Default)]
pub(crate) struct Status {
    pub(crate) retention: AppliedRetention,
    /// The signals without a setting that are kept for longer than by default, with their days.
    pub(crate) inherited: Vec<(Signal, u32)>,
    /// By table.
    pub(crate) dropped: BTreeMap<&'static str, Dropped>,
    /// The space that is short, and for which no partitions are dropped.
    pub(crate) missing_bytes: u64,
    /// Whether other programs account for most of it.
    pub(crate) is_foreign_shortage: bool,
    minutes_computed: u64,
    hours_computed: u64,
    /// The steps whose last attempt failed.
    pub(crate) errors: BTreeMap<Step, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Retention,
    Rollup,
    OpenMinutes,
    Space,
    Summaries,
    Duplicates,
}

/// The partitions of a table that were dropped before they expired.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Dropped {
    pub(crate) partitions: u64,
    pub(crate) rows: u64,
    /// When the last one was dropped, in Unix seconds.
    pub(crate) last_seconds: u32,
}

impl Maintenance {
    /// Applies the retention, so that it is in effect before rows arrive. A failure is retried by `run`.
    pub(crate) async fn new(store: Store, disk: Disk, config: &config::Config) -> Self {
        let (node_id, config) = (config.node_id, config.retention.clone());
        let this = Self { store, disk, node_id, config, status: Arc::default() };
        this.apply_retention(false).await;
        this
    }

    /// Applies the retention, frees space and removes duplicates until aborted.
    pub(crate) async fn run(self) {
        let space = async {
            if self.config.keep_free.0 == 0 {
                return;
            }
            let mut allowances = Allowances::default();
            loop {
                self.record(Step::Space, self.free_space(&mut allowances).await);
                sleep(SPACE_INTERVAL).await;
            }
        };
        let tables = async {
            let started = Instant::now();
            loop {
                let has_failed = self.lock().errors.contains_key(&Step::Retention);
                sleep(if has_failed { TABLES_RETRY_INTERVAL } else { TABLES_INTERVAL }).await;
                self.apply_retention(started.elapsed() >= ABSENCE_UPTIME).await;
            }
        };
        tokio::join!(space, tables, self.remove_duplicates());
    }

    pub(crate) fn status(&self) -> Status {
        self.lock().clone()
    }

    pub(crate) fn readings(&self, out: &mut Vec<Reading>) {
        let status = self.status();
        for (table, dropped) in &status.dropped {
            let help = "Partitions dropped before they expired, because the disk was nearly full";
            let reading = Reading::counter("retention_dropped_partitions", help, dropped.partitions);
            out.push(reading.label("table", *table));
        }
        for (table, dropped) in &status.dropped {
            let help = "Rows dropped before they expired, because the disk was nearly full";
            out.push(Reading::counter("retention_dropped_rows", help, dropped.rows).label("table", *table));
        }
        out.push(Reading::counter("rollup_minutes", "Minutes of metrics rolled up", status.minutes_computed));
        out.push(Reading::counter("rollup_hours", "Hours of metrics rolled up", status.hours_computed));
    }

    async fn apply_retention(&self, forgets_absent: bool) {
        let applied = async {
            let config::Retention { days, unset, keep_free: _ } = &self.config;
            // First, because the setting may be that of an absent node.
            let days = retention::inherit_retention(&self.store, *days, unset).await?;
            if forgets_absent {
                retention::forget_absent_nodes(&self.store).await?;
            }
            let applied = retention::apply_retention(&self.store, self.node_id, days).await?;
            let inherited = unset.iter().map(|&signal| (signal, days.days(signal)));
            let mut status = self.lock();
            status.inherited =
                inherited.filter(|&(signal, days)| days > Retention::default().days(signal)).collect();
            status.retention = applied;
            Ok::<_, Error>(())
        };
        self.record(Step::Retention, applied.await);
    }

    /// Rewrites the node's files, which still have the committed batches and the replaced records.
    pub(crate) async fn purge_deleted(&self) -> anyhow::Result<()> {
        let (disk, families) = (self.disk.clone(), [ColumnFamily::Wal, ColumnFamily::Records]);
        Ok(spawn_blocking(move || families.into_iter().try_for_each(|family| disk.reclaim(family))).await??)
    }

    async fn free_space(&self, allowances: &mut Allowances) -> Result<(), Error> {
        let overridden = self.lock().retention.overridden.clone();
        let days =
            overridden.iter().fold(self.config.days, |all, (signal, days, _)| all.with(*signal, *days));
        // The WAL grows as soon as the store lacks room, and must not pass for another program.
        let disk = self.store.is_embedded().then(|| self.disk.clone());
        let wal_bytes = spawn_blocking(move || disk.map_or(0, |disk| disk.used_bytes())).await.unwrap_or(0);
        let shortage =
            space::shortage(&self.store, self.config.keep_free.0, wal_bytes, days, allowances).await?;
        self.lock().missing_bytes = shortage.missing_bytes;
        self.lock().is_foreign_shortage = shortage.is_foreign;
        for partition in &shortage.partitions {
            space::drop_partition(&self.store, partition).await?;
            let &StoredPartition { table, start, rows, bytes } = partition;
            tracing::warn!(
                table = table.name,
                start,
                rows,
                bytes,
                "rows lost: dropped a partition because the disk is nearly full"
            );
            let mut status = self.lock();
            let dropped = status.dropped.entry(table.name).or_default();
            dropped.partitions += 1;
            dropped.rows += rows;
            dropped.last_seconds = clock::seconds();
        }
        Ok(())
    }

    /// Logs only the first of a step's consecutive failures.
    fn record(&self, step: Step, result: Result<(), impl std::fmt::Display>) {
        let mut status = self.lock();
        match result {
            Ok(()) => drop(status.errors.remove(&step)),
            Err(error) => {
                if status.errors.insert(step, error.to_string()).is_none() {
                    tracing::warn!(?step, %error, "maintenance of the store failed, retrying");
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
