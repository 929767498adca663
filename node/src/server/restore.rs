//! Restores one shard of a backup into an empty store, while no node runs on it.
//!
//! A node that still has its local state keeps it, with its WAL. It then finds a store that has been
//! replaced, and reconciles it (`reconcile`). Until the restore is complete, a marker in the data directory
//! keeps the node from starting on half of it.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use anyhow::{Context as _, anyhow, bail, ensure};
use metaflow_actors::{
    local_state::Disk,
    metadata::{dictionary::NodeId, records::Records},
    store::{
        BackupLocation, StateTable, Store, Upkeep,
        backup::{resume_expiry, skip_id_ranges, used_tables},
        checkpoints, members,
    },
};
use metaflow_schema::retention::Signal;
use tokio::task::spawn_blocking;

use super::{DataDir, shards, start::open_store};
use crate::{
    backup::{
        Name, explain,
        revocations::{self, Withheld},
        state::{self, Manifest},
    },
    clock,
    config::{self, Config},
};

/// What was restored.
pub(crate) struct Restored {
    pub(crate) manifest: Manifest,
    /// The tables that have rows, with their number.
    pub(crate) tables: Vec<(String, u64)>,
    /// Whether the node had its own state, which was left as it is.
    pub(crate) has_kept_state: bool,
    pub(crate) withheld: Withheld,
}

/// With `is_settings_only`, restores only what all nodes share, and leaves the store's tables alone. With
/// `keeps_tokens`, also restores the tokens of which the location cannot show that they are still valid.
pub(crate) async fn restore(
    config: &Config,
    name: &Name,
    is_settings_only: bool,
    keeps_tokens: bool,
) -> anyhow::Result<Restored> {
    check_owner(&config.data_dir)?;
    let dir = DataDir::acquire_for_restore(&config.data_dir)?;
    ensure!(
        !is_settings_only || !dir.database().exists(),
        "data_dir {} already has a node's state: move the directory away, or choose another one",
        config.data_dir.display()
    );
    let (engine, store) = open_store(config, &dir).await?;
    let restore =
        Restore { config, dir: &dir, store: &store, name: name.to_string(), is_settings_only, keeps_tokens };
    let restored = restore.run().await;
    if let Some(engine) = engine {
        engine.stop().await;
    }
    restored
}

struct Restore<'a> {
    config: &'a Config,
    dir: &'a DataDir,
    store: &'a Store,
    name: String,
    is_settings_only: bool,
    keeps_tokens: bool,
}

impl Restore<'_> {
    async fn run(&self) -> anyhow::Result<Restored> {
        let (location, table) = self.open().await?;
        let restored = self.restore(&location, &table).await;
        let removed = table.remove().await;
        restored.and_then(|restored| Ok(removed.map(|()| restored)?))
    }

    /// Finds a server that has the backup. Its directory may be on only one of them.
    async fn open(&self) -> anyhow::Result<(BackupLocation, StateTable)> {
        let (shard, mut reasons) = (self.config.shard(), Vec::new());
        let mut locations = Vec::new();
        for (at, server) in members::configured_servers(self.store).into_iter().enumerate() {
            let location = BackupLocation::find(server, &shard).await;
            locations.push(match &self.config.store {
                config::Store::Server { urls, .. } => location.with_context(|| {
                    format!("failed to reach {}: start it, or remove it from store.urls", urls[at])
                })?,
                config::Store::Embedded { .. } => location?,
            });
        }
        for location in locations {
            match location.read_state(&self.name).await {
                Ok(table) => return Ok((location, table)),
                Err(error) if error.is_missing_backup() => reasons.push(format!(
                    "it is missing, was not completed, lacks a backup that it is based on, or has no shard \
                     {}",
                    shard.number
                )),
                Err(error) => reasons.push(explain(&error)),
            }
        }
        reasons.dedup();
        bail!("failed to read the backup {}: {}", self.name, reasons.join("; "))
    }

    async fn restore(&self, location: &BackupLocation, table: &StateTable) -> anyhow::Result<Restored> {
        let (manifest, has_kept_state) = (state::read_manifest(table).await?, self.dir.database().exists());
        check_release(&manifest.version)?;
        let mut tables = Vec::new();
        if self.is_settings_only {
            ensure!(manifest.pages > 0, "the settings are in the shard of node {}", manifest.node_id);
        } else {
            self.check_store(&manifest).await?;
            self.dir.set_restoring(true)?;
            let restored = self.restore_tables(location, &manifest).await;
            tables = restored.context(
                "the restore is incomplete: empty the store, and retry with this or another backup",
            )?;
        }
        let mut withheld = Withheld::default();
        if !has_kept_state {
            let restored = self.restore_state(location, table, &manifest).await;
            withheld = restored.context("failed to restore the node's state")?;
        }
        if !self.is_settings_only {
            self.dir.set_restoring(false)?;
        }
        Ok(Restored { manifest, tables, has_kept_state, withheld })
    }

    async fn check_store(&self, manifest: &Manifest) -> anyhow::Result<()> {
        for server in members::configured_servers(self.store) {
            if let Some((table, _)) = used_tables(&server).await?.first() {
                bail!(
                    "the store is not empty ({table} has rows): restore into a new store that no node has \
                     connected to, or pass --settings-only"
                );
            }
        }
        if manifest.has_rows { check_retention(self.config, manifest) } else { Ok(()) }
    }

    async fn restore_tables(
        &self,
        location: &BackupLocation,
        manifest: &Manifest,
    ) -> anyhow::Result<Vec<(String, u64)>> {
        let (Self { config, store, .. }, server) = (self, location.server());
        location.restore(&self.name, manifest.stages()).await.map_err(|error| anyhow!(explain(&error)))?;
        let is_external = matches!(config.store, config::Store::Server { .. });
        let mut upkeep = is_external.then(|| Upkeep::new(store, config.shard(), None)).transpose()?;
        if let Some(upkeep) = &mut upkeep {
            // Once it is migrated, a server with rows that lists no members passes for a first shard.
            upkeep.resolve().await.context("failed to set up the store")?;
        }
        server.migrate().await.context("failed to create ClickHouse tables")?;
        let start = if manifest.has_rows { manifest.created } else { 0 };
        let end = clock::seconds().max(start) + 1;
        checkpoints::record_restore(server, start..end)
            .await
            .context("failed to record the time that is lost")?;
        if let Some(mut upkeep) = upkeep {
            // The server with data gets the shard's origin, and nodes seed the others from it.
            shards::join(&mut upkeep, store, || {}).await?;
        }
        resume_expiry(server, config.node_id, config.retention.days).await?;
        skip_id_ranges(server).await.context("failed to reserve ID ranges")?;
        Ok(used_tables(server).await?)
    }

    /// The state appears whole or not at all, so that a later attempt does not keep half of it.
    async fn restore_state(
        &self,
        location: &BackupLocation,
        table: &StateTable,
        manifest: &Manifest,
    ) -> anyhow::Result<Withheld> {
        let partial = self.dir.database().with_extension("partial");
        match fs::remove_dir_all(&partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let path = partial.clone();
        let disk = spawn_blocking(move || Disk::open(&path)).await??;
        state::load(table, manifest, &disk, self.is_settings_only).await?;
        let own = NodeId::new(self.config.node_id).context("node_id is out of range")?;
        let records = spawn_blocking(move || Records::open(disk, own, clock::milliseconds)).await??;
        // This also closes the database.
        let withheld = revocations::withhold(location, &self.name, records, self.keeps_tokens).await?;
        fs::rename(partial, self.dir.database())?;
        fs::File::open(&self.dir.path)?.sync_all()?;
        Ok(withheld)
    }
}

fn check_release(version: &str) -> anyhow::Result<()> {
    let series = |version: &str| -> Vec<u32> {
        version.split('.').take(2).map_while(|number| number.parse().ok()).collect()
    };
    ensure!(
        series(version) <= series(env!("CARGO_PKG_VERSION")),
        "the backup is from release {version}: restore it with that release or a later one"
    );
    Ok(())
}

fn check_retention(config: &Config, manifest: &Manifest) -> anyhow::Result<()> {
    for signal in Signal::ALL {
        let (name, days) = (signal.name(), config.retention.days.days(signal));
        let before = manifest.days(signal);
        ensure!(
            days >= before,
            "retention.{name} is {days}d, which would delete rows that the backup has: set it to \
             \"{before}d\" for the restore"
        );
    }
    Ok(())
}

/// The node could not open files that another user, such as root, has restored.
fn check_owner(data_dir: &Path) -> anyhow::Result<()> {
    let Ok(owner) = data_dir.metadata().map(|metadata| metadata.uid()) else { return Ok(()) };
    ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "data_dir {} belongs to another user: run the restore as that user (sudo -u '#{owner}')",
        data_dir.display()
    );
    Ok(())
}
