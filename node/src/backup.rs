//! Backs up the node's local state and all shards of its region, while they are in use.
//!
//! There is no snapshot of all parts, so their order keeps them consistent. IDs are created locally, then
//! stored in ClickHouse's dictionary, and then used in rows. Whatever is read later therefore knows the IDs
//! in what was read earlier: first the rows, then the local state, then ClickHouse's dictionary, which has
//! every entry that the local state marks as stored.
//!
//! The WAL is left out, because agents keep their batches until they are committed. Restoring is in
//! `server::restore`.

mod name;
pub(crate) mod revocations;
pub(crate) mod state;

use std::sync::Arc;

use anyhow::Context as _;
use futures::future::{join_all, try_join_all};
use metaflow_actors::local_state::Disk;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::store::{
    self, BackupLocation, BackupSize, Chain, Stage, StateTable, Store, backup, regions::Shard, retention,
};
use metaflow_api::admin::{Backup, BackupRequest, BackupState};
use metaflow_schema::retention::Signal;
use tokio::sync::{Semaphore, watch};

use crate::{clock, config::Config};
pub(crate) use name::Name;
use state::Manifest;

/// A chain gets no more increments after this long, so that old chains can be deleted.
const CHAIN_SECONDS_MAX: u32 = 7 * 86_400;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("another backup is running")]
    Running,
    #[error("failed to start the backup: {}", explain(.0))]
    Store(#[from] store::Error),
}

/// The backups that this node makes. Clones share the limit of one at a time.
#[derive(Clone)]
pub(crate) struct Backups {
    disk: Disk,
    store: Store,
    demand: Demand,
    own: Shard,
    manifest: Manifest,
    running: Arc<Semaphore>,
    latest: watch::Sender<Option<Backup>>,
}

/// One backup.
struct Job {
    name: String,
    base: Option<String>,
    /// For each shard, the backups that end with the base.
    chains: Vec<Chain>,
    manifest: Manifest,
    shards: Vec<(Shard, BackupLocation)>,
}

impl Backups {
    pub(crate) fn new(config: &Config, disk: Disk, store: Store, demand: Demand) -> Self {
        let days = Signal::ALL.map(|signal| (signal.name().to_owned(), config.retention.days.days(signal)));
        let manifest = Manifest {
            format: state::FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: config.node_id,
            retention_days: days.into(),
            ..Manifest::default()
        };
        let (running, latest) = (Arc::new(Semaphore::new(1)), watch::Sender::default());
        Self { disk, store, demand, own: config.shard(), manifest, running, latest }
    }

    pub(crate) fn latest(&self) -> Option<Backup> {
        self.latest.borrow().clone()
    }

    /// Starts a backup, which goes on without the caller.
    pub(crate) async fn start(&self, request: &BackupRequest) -> Result<Backup, StartError> {
        let permit = Arc::clone(&self.running).try_acquire_owned().map_err(|_| StartError::Running)?;
        let mut job = self.plan(request).await?;
        let (name, base, state) = (job.name.clone(), job.base.clone(), BackupState::Running);
        let backup = Backup { name, base, state, total_bytes: 0, written_bytes: 0, error: None };
        self.latest.send_replace(Some(backup.clone()));
        let backups = self.clone();
        tokio::spawn(async move {
            backups.verify_base(&mut job).await;
            let error = backups.run(&job).await.err().map(|error| format!("{error:#}"));
            match &error {
                Some(error) => tracing::error!(name = job.name, error, "the backup failed"),
                None => tracing::info!(name = job.name, "the backup is complete"),
            }
            // A client may start the next backup as soon as it sees the state.
            drop(permit);
            backups.update(&job, |backup| {
                backup.state = if error.is_some() { BackupState::Failed } else { BackupState::Complete };
                backup.error = error;
            });
        });
        Ok(backup)
    }

    async fn plan(&self, &BackupRequest { without_rows, full }: &BackupRequest) -> Result<Job, store::Error> {
        let mut shards = Vec::new();
        for (shard, server) in backup::backup_servers(&self.store)? {
            let location = BackupLocation::find(server, &shard).await?;
            shards.push((shard, location));
        }
        let chains = try_join_all(shards.iter().map(|(_, it)| it.chain())).await?;
        let recorded = Vec::from_iter(chains.iter().map(|chain| Some(chain.last()?.0.clone())));
        let names = || recorded.iter().flatten().cloned().chain(self.latest().map(|it| it.name));
        // Names have a resolution of one second.
        let times = names().filter_map(|name| name.parse().ok()).map(|name: Name| name.time + 1);
        let time = times.fold(clock::seconds(), u32::max);
        let base = recorded[0].as_ref().filter(|_| recorded.iter().all(|it| *it == recorded[0]));
        let base = base.and_then(|name| name.parse::<Name>().ok());
        let base = base.filter(|base| !full && !without_rows && time < base.chain + CHAIN_SECONDS_MAX);
        let name =
            Name { region: self.own.region.clone(), chain: base.as_ref().map_or(time, |it| it.chain), time };
        let numbers = shards.iter().map(|(shard, _)| shard.number).collect();
        let mut manifest =
            Manifest { created: time, has_rows: !without_rows, shards: numbers, ..self.manifest.clone() };
        // The store follows the node with the longest setting.
        for (_, location) in &shards {
            for (signal, days, _) in retention::recorded_retention(location.server()).await? {
                manifest
                    .retention_days
                    .entry(signal.name().to_owned())
                    .and_modify(|own| *own = days.max(*own));
            }
        }
        Ok(Job { name: name.to_string(), base: base.map(|it| it.to_string()), chains, manifest, shards })
    }

    /// Makes the job a full backup unless its chain is intact. That may take hours, so it keeps its name.
    async fn verify_base(&self, job: &mut Job) {
        let shards = job.shards.iter().zip(&job.chains).filter(|_| job.base.is_some());
        let verified = try_join_all(Vec::from_iter(shards.map(|((_, it), chain)| it.verify(chain)))).await;
        if let Err(error) = verified {
            tracing::warn!(
                error = explain(&error),
                "an earlier backup is damaged or missing: making a full one"
            );
            job.base = None;
            self.update(job, |backup| backup.base = None);
        }
    }

    async fn run(&self, job: &Job) -> anyhow::Result<()> {
        self.demand.catch_up(|_| true).await;
        for stage in job.manifest.stages() {
            for size in join_all(job.shards.iter().map(|shard| self.write(job, shard, *stage))).await {
                let BackupSize { total_bytes, written_bytes } = size?;
                self.update(job, |backup| {
                    backup.total_bytes += total_bytes;
                    backup.written_bytes += written_bytes;
                });
            }
        }
        for (_, location) in &job.shards {
            let marked = location.set_mark(&revocations::mark(&job.name)).await;
            marked.map_err(|error| anyhow::anyhow!(explain(&error)))?;
        }
        for ((_, location), chain) in job.shards.iter().zip(&job.chains) {
            if job.manifest.has_rows {
                let chain = if job.base.is_some() { chain.clone() } else { Chain::new() };
                let recorded = location.extend_chain(chain, &job.name).await;
                recorded.map_err(|error| anyhow::anyhow!("failed to read it back: {}", explain(&error)))?;
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        job: &Job,
        (shard, location): &(Shard, BackupLocation),
        stage: Stage,
    ) -> anyhow::Result<BackupSize> {
        let names = (job.name.as_str(), job.base.as_deref());
        let explained = |error| anyhow::anyhow!(explain(&error));
        let result = if stage == Stage::Names {
            let table = StateTable::create(location.server()).await?;
            let disk = (*shard == self.own).then_some(&self.disk);
            let result = match state::write(&table, job.manifest.clone(), disk).await {
                Ok(()) => location.write(names, stage, Some(&table)).await.map_err(explained),
                Err(error) => Err(error),
            };
            let removed = table.remove().await;
            result.and_then(|size| Ok(removed.map(|()| size)?))
        } else {
            location.write(names, stage, None).await.map_err(explained)
        };
        if job.shards.len() == 1 { result } else { result.with_context(|| format!("shard {shard}")) }
    }

    fn update(&self, job: &Job, change: impl FnOnce(&mut Backup)) {
        self.latest.send_modify(|latest| latest.as_mut().filter(|it| it.name == job.name).map_or((), change));
    }
}

impl Manifest {
    pub(crate) fn stages(&self) -> &'static [Stage] {
        if self.has_rows { &Stage::ALL } else { &[Stage::Names] }
    }
}

/// An error of ClickHouse's `BACKUP` or `RESTORE`, with the remedy if it is known.
pub(crate) fn explain(error: &store::Error) -> String {
    if error.lacks_backup_location() {
        return "the store has no backup location: set store.backups on a single node, or start every \
                `metaflow store` with --backups"
            .to_owned();
    }
    let message = match error {
        store::Error::Transient { message, .. } => message,
        // A failure of the file system has no code of ClickHouse's.
        store::Error::Unknown(message) if message.contains("Code: ") => message,
        _ => return error.to_string(),
    };
    let message =
        message.split(", Stack trace").next().unwrap_or_default().lines().next().unwrap_or_default();
    let advice = if message.contains("BACKUP_ALREADY_EXISTS") {
        "; another node has begun a backup at the same time"
    } else if message.contains("Permission denied") || message.contains("Read-only file system") {
        "; the backup directory must exist and be writable, and the server must have been started after that"
    } else {
        ""
    };
    format!("ClickHouse reported: {message}{advice}")
}
