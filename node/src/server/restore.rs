//! Restores a backup into an empty data directory and store, while no node runs on them.
//!
//! The archive is verified before anything is written. Until the restore is complete, a marker in the data
//! directory keeps a node from starting on half of it.

use std::{
    fs::File,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use metaflow_actors::local_state::{Changes, ColumnFamily, Disk, Durability};
use metaflow_actors::metadata::records::Reach;
use metaflow_actors::store::{BackupTable, Import, Store, Upkeep};
use metaflow_schema::retention::Signal;
use tokio::{runtime::Handle, task::spawn_blocking};

use super::{DataDir, shards, start::open_store};
use crate::backup::FAMILIES;
use crate::backup::archive::{self, Entry, Manifest, Page};
use crate::config::{self, Config};

/// What was restored.
pub(crate) struct Restored {
    pub(crate) manifest: Manifest,
    /// The tables that have rows, with their number.
    pub(crate) tables: Vec<(String, u64)>,
}

/// With `is_settings_only`, restores only what all nodes share, and leaves the store alone.
pub(crate) async fn restore(
    config: &Config,
    file: &Path,
    is_settings_only: bool,
) -> anyhow::Result<Restored> {
    let manifest = verify(file.to_owned()).await?;
    check_release(&manifest.version)?;
    if manifest.has_rows && !is_settings_only {
        check_retention(config, &manifest)?;
    }
    check_owner(&config.data_dir)?;
    let dir = DataDir::acquire(&config.data_dir)?;
    ensure!(
        !dir.database().exists(),
        "data_dir {} already has a node's state: move the directory away, or choose another one",
        config.data_dir.display()
    );
    if is_settings_only {
        load(&dir, file, None).await?;
        dir.set_restoring(false)?;
        return Ok(Restored { manifest, tables: Vec::new() });
    }
    let (engine, store) = open_store(config, &dir).await?;
    let tables = restore_all(config, &dir, file, &store).await;
    if let Some(engine) = engine {
        engine.stop().await;
    }
    let tables = tables?;
    dir.set_restoring(false)?;
    Ok(Restored { manifest, tables })
}

async fn restore_all(
    config: &Config,
    dir: &DataDir,
    file: &Path,
    store: &Store,
) -> anyhow::Result<Vec<(String, u64)>> {
    // A migration would alter the tables of a store that is in use, so it comes after this check.
    for server in store.configured_servers() {
        if let Some((table, _)) = used_tables(&server).await?.first() {
            bail!(
                "the store is not empty ({table} has rows): restore into a new store that no node has \
                 connected to, or pass --settings-only"
            );
        }
    }
    if let config::Store::Server { .. } = config.store {
        shards::join(&mut Upkeep::new(store, config.shard(), None)?, store, || {}).await?;
    } else {
        store.migrate().await.context("failed to create ClickHouse tables")?;
    }
    // Nodes seed the shard's other servers from this one.
    let store = &store.complete_server()?;
    // Under the default retention, ClickHouse would discard older rows as they arrive.
    store.apply_retention(config.node_id, config.retention.days).await?;
    load(dir, file, Some(store.clone())).await?;
    store.skip_id_ranges().await.context("failed to reserve ID ranges")?;
    used_tables(store).await
}

async fn used_tables(store: &Store) -> anyhow::Result<Vec<(String, u64)>> {
    let mut tables = Vec::new();
    for table in BackupTable::all() {
        let rows = store.count(table).await.with_context(|| format!("failed to count {}", table.name()))?;
        tables.extend((rows > 0).then(|| (table.name(), rows)));
    }
    Ok(tables)
}

/// Writes the archive's contents. Without a store, only the cluster-wide records are written.
async fn load(dir: &DataDir, file: &Path, store: Option<Store>) -> anyhow::Result<()> {
    dir.set_restoring(true)?;
    let (database, file, runtime) = (dir.database(), file.to_owned(), Handle::current());
    let work = move || {
        let disk = Disk::open(&database)?;
        let mut importer = store.map(|store| Importer { store, current: None });
        archive::read(File::open(file)?, |entry| match (entry, &mut importer) {
            (Entry::Rows { table, data }, Some(importer)) => runtime.block_on(importer.send(table, data)),
            (Entry::State { family, page }, importer) => {
                // ClickHouse does not wait long for more of an insert.
                importer.as_mut().map_or(Ok(()), |importer| runtime.block_on(importer.finish()))?;
                write_page(&disk, &family, page, importer.is_none())
            }
            _ => Ok(()),
        })?;
        importer.map_or(Ok(()), |mut importer| runtime.block_on(importer.finish()))
    };
    spawn_blocking(work).await?.context("the restore is incomplete: empty data_dir and the store, and retry")
}

fn write_page(disk: &Disk, name: &str, page: Page, is_settings_only: bool) -> anyhow::Result<()> {
    let family = FAMILIES.into_iter().find(|family| family.name() == name);
    let family = family.with_context(|| format!("this release has no column family {name:?}"))?;
    let mut changes = Changes::default();
    for pair in page.pairs {
        let is_setting = family == ColumnFamily::Records && pair.key.starts_with(&[Reach::Cluster as u8]);
        if is_setting || !is_settings_only {
            changes.put(family, pair.key, pair.value);
        }
    }
    Ok(disk.write(changes, Durability::Synced)?)
}

/// Turns consecutive parts of a table into one insert.
struct Importer {
    store: Store,
    current: Option<(String, Import)>,
}

impl Importer {
    async fn send(&mut self, name: String, data: Vec<u8>) -> anyhow::Result<()> {
        if self.current.as_ref().is_some_and(|(current, _)| *current != name) {
            self.finish().await?;
        }
        let table = BackupTable::all().find(|table| table.name() == name);
        let table = table.with_context(|| format!("this release has no table {name:?}"))?;
        let (name, import) = self.current.get_or_insert_with(|| (name, self.store.import(table)));
        import.send(data).await.with_context(|| format!("failed to restore {name}"))
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        let Some((name, import)) = self.current.take() else { return Ok(()) };
        import.finish().await.with_context(|| format!("failed to restore {name}"))
    }
}

async fn verify(file: PathBuf) -> anyhow::Result<Manifest> {
    let context = format!("failed to read the backup {}", file.display());
    spawn_blocking(move || archive::read(File::open(file)?, |_| Ok(()))).await?.context(context)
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
        let before = manifest.retention_days.get(name).copied().unwrap_or(0);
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
