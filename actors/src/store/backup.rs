//! Runs ClickHouse's `BACKUP` and `RESTORE` on one server.
//!
//! A backup of a shard is one ClickHouse backup for each [`Stage`]. They go to the server's disk
//! [`BACKUP_DISK`] if it has one, and otherwise to its `backups.allowed_path`.

mod chain;
mod marks;

use std::time::Duration;

use metaflow_counting::store::Row;
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, BACKUP_DATABASE, BACKUP_DISK, DROPPED, ID_RANGES, RESOURCES, SHARED_NAMES},
    retention::Retention,
    tables::{
        DICTIONARY,
        rollup::{MANIFEST, PROGRESS},
        summaries::DAYS,
    },
};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{
    Error, Store, client, qualified, quoted,
    regions::Shard,
    retention::{self, SYSTEM_NAME, expiring_tables},
};

pub use chain::Chain;

/// The ID ranges of each node that a restore skips: about 65,000 IDs of each kind, a 64th of all.
const SKIPPED_RANGES: u32 = 64;
/// The highest range of a node.
const RANGE_MAX: u32 = 4_095;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A statement is given up when its server has not reported on it for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// ClickHouse repeats a mutation that has failed, such as for lack of memory.
const MUTATION_FAILURE_TIMEOUT: Duration = Duration::from_secs(120);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// Far above the largest page of a node's state.
const PAGE_BYTES_MAX: usize = 64 << 20;
/// The name that a [`StateTable`] has in a backup.
const STATE_TABLE: &str = "node_state";
/// ClickHouse's error code.
const BACKUP_NOT_FOUND: u32 = 599;

/// The tables that are backed up together. ClickHouse takes no snapshot across tables, so whatever a stage
/// refers to is in a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The tables that publish rollups and summaries.
    Manifests,
    Rows,
    /// The tables that give meaning to IDs and to missing rows, and a [`StateTable`].
    Names,
}

/// The mutations that have not finished.
#[derive(Row, Deserialize)]
struct Mutations {
    parts: i64,
    failed_at: u32,
    reason: String,
}

/// A `BACKUP` or `RESTORE`.
#[derive(Row, Deserialize)]
struct Operation {
    state: String,
    error: String,
    total_size: u64,
    compressed_size: u64,
}

impl Stage {
    pub const ALL: [Self; 3] = [Self::Manifests, Self::Rows, Self::Names];

    fn of(table: &Table) -> Self {
        if [&MANIFEST, &PROGRESS, &DAYS].into_iter().any(|it| std::ptr::eq(it, table)) {
            Self::Manifests
        } else if table.database == DICTIONARY.database {
            Self::Names
        } else {
            Self::Rows
        }
    }

    /// Claims and retention settings only concern running nodes, and are in no stage.
    fn tables(self) -> impl Iterator<Item = String> {
        let internal =
            [RESOURCES, SHARED_NAMES, ID_RANGES, DROPPED].into_iter().filter(move |_| self == Self::Names);
        let catalog = TABLES.into_iter().filter(move |table| Self::of(table) == self);
        catalog.map(qualified).chain(internal.map(str::to_owned))
    }

    fn directory(self) -> &'static str {
        match self {
            Self::Manifests => "manifests",
            Self::Rows => "rows",
            Self::Names => "names",
        }
    }
}

/// The size of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupSize {
    /// Including what it shares with earlier ones.
    pub total_bytes: u64,
    pub written_bytes: u64,
}

/// Where one server has the backups of one shard.
#[derive(Debug, Clone)]
pub struct BackupLocation {
    server: Store,
    shard_number: u32,
    is_disk: bool,
}

/// A temporary table with the pages of a node's local state.
#[derive(Debug)]
pub struct StateTable {
    server: Store,
    name: String,
}

/// A complete server of each shard of this region. Mirrors merge their parts differently, so only the
/// same server shares files with the previous backup: this is the first by URL.
pub fn backup_servers(store: &Store) -> Result<Vec<(Shard, Store)>, Error> {
    let topology = store.topology();
    if topology.servers.len() <= 1 && topology.own.is_first() {
        return Ok(vec![(topology.own.clone(), store.clone())]);
    }
    let choose = |shard: Shard| {
        let complete = |url: &&String| topology.is_reachable(url) && topology.is_complete(url);
        let server = topology.members_of(&shard).map(|(url, _)| url).find(complete).map(|url| store.at(url));
        let name = shard.to_string();
        let error = || Error::Setup(format!("no complete server of shard {name:?} is reachable"));
        Ok((shard, server.ok_or_else(error)?))
    };
    topology.region_shards().into_iter().map(choose).collect()
}

/// The tables of a backup that have rows, with their number.
pub async fn used_tables(store: &Store) -> Result<Vec<(String, u64)>, Error> {
    let names = Stage::ALL.into_iter().flat_map(Stage::tables).map(|it| quoted(&it.replace('`', "")));
    let sql = format!(
        "SELECT concat(database, '.', table) AS full_name, sum(rows) FROM system.parts WHERE active AND \
         rows > 0 AND full_name IN ({}) GROUP BY 1 ORDER BY 1",
        Vec::from_iter(names).join(", ")
    );
    store.select(&sql).await
}

/// Keeps nodes from reusing the IDs that were assigned after a backup was made, because agents still have
/// theirs. A foreign claim closes the known ranges, and another one skips those that follow.
pub async fn skip_id_ranges(store: &Store) -> Result<(), Error> {
    let sql = format!(
        "INSERT INTO {ID_RANGES} (node, number, holder) \
         SELECT DISTINCT node, number, 0 FROM {ID_RANGES} UNION ALL \
         SELECT node, toUInt32(max(number) + least({SKIPPED_RANGES}, intDiv({RANGE_MAX} - max(number), \
         2))), 0 FROM {ID_RANGES} WHERE node > 0 GROUP BY node"
    );
    store.write(&sql).await
}

/// Gives restored tables this node's retention, and lets their rows expire again.
pub async fn resume_expiry(store: &Store, node_id: u16, retention: Retention) -> Result<(), Error> {
    // An older backup is still getting new indexes. A change of the TTL would time out behind those.
    wait_for_mutations(store, "build the new indexes").await?;
    retention::apply_retention(store, node_id, retention).await?;
    // Until then, each part has the time at which it would have expired under the old retention.
    wait_for_mutations(store, "apply the retention").await?;
    switch_expiry(store, "START").await
}

async fn wait_for_mutations(store: &Store, purpose: &str) -> Result<(), Error> {
    let names: Vec<_> = expiring_tables().map(|(name, _)| quoted(&name)).collect();
    let pending = format!(
        "SELECT toInt64(sum(parts_to_do)) AS parts, toUInt32(max(latest_fail_time)) AS failed_at, \
         argMax(latest_fail_reason, latest_fail_time) AS reason \
         FROM system.mutations WHERE NOT is_done AND {SYSTEM_NAME} IN ({}) HAVING count() > 0",
        names.join(", ")
    );
    let (started, mut last_progress, mut last_logged) = (Instant::now(), Instant::now(), Instant::now());
    let (mut known_parts, mut known_failure) = (-1, 0);
    loop {
        let failure = match store.select(&pending).await.map(|mut rows| rows.pop()) {
            Ok(None) => return Ok(()),
            Ok(Some(Mutations { parts, failed_at, reason })) => {
                if last_logged.elapsed() >= PROGRESS_INTERVAL {
                    tracing::info!(parts_left = %parts, "waiting for ClickHouse to {purpose}");
                    last_logged = Instant::now();
                }
                if reason.is_empty() || parts != known_parts {
                    last_progress = Instant::now();
                }
                // The reason also stays while another attempt is going well.
                let has_failed_again = !reason.is_empty() && failed_at != known_failure;
                (known_parts, known_failure) = (parts, failed_at);
                has_failed_again.then(|| Error::Setup(format!("failed to {purpose}: {reason}")))
            }
            Err(error) => Some(error),
        };
        if let Some(error) = failure.filter(|_| last_progress.elapsed() >= MUTATION_FAILURE_TIMEOUT) {
            return Err(error);
        }
        sleep(poll_interval(started)).await;
    }
}

async fn switch_expiry(store: &Store, action: &str) -> Result<(), Error> {
    for (table, _) in retention::definitions(store).await? {
        store.execute(&format!("SYSTEM {action} TTL MERGES {table}"), &[]).await?;
    }
    Ok(())
}

/// Runs a `BACKUP` or `RESTORE`, which may take hours, without a connection that lasts as long.
async fn run_async(store: &Store, statement: &str, settings: &[String]) -> Result<BackupSize, Error> {
    let id = quoted(&store.query_id());
    let settings = [settings, &[format!("id = {id}")]].concat().join(", ");
    store.execute(&format!("{statement} SETTINGS {settings} ASYNC"), &[]).await?;
    let status = format!(
        "SELECT toString(status) AS state, error, total_size, compressed_size FROM system.backups \
         WHERE id = {id}"
    );
    let (started, mut last_report) = (Instant::now(), Instant::now());
    loop {
        sleep(poll_interval(started)).await;
        let operation = match store.select::<Operation>(&status).await {
            Err(_) if last_report.elapsed() < SILENCE_TIMEOUT => continue,
            rows => rows?.pop().ok_or_else(|| Error::Setup("ClickHouse has restarted".to_owned()))?,
        };
        match operation.state.as_str() {
            "CREATING_BACKUP" | "RESTORING" => last_report = Instant::now(),
            "BACKUP_CREATED" | "RESTORED" => {
                return Ok(BackupSize {
                    total_bytes: operation.total_size,
                    written_bytes: operation.compressed_size,
                });
            }
            _ => return Err(client::classify_response(operation.error)),
        }
    }
}

/// Grows with the time that some work has already taken.
fn poll_interval(started: Instant) -> Duration {
    (started.elapsed() / 10).clamp(POLL_INTERVAL / 5, 20 * POLL_INTERVAL)
}

impl BackupLocation {
    pub async fn find(server: Store, shard: &Shard) -> Result<Self, Error> {
        let disks = server
            .select::<String>(&format!("SELECT name FROM system.disks WHERE name = '{BACKUP_DISK}'"))
            .await?;
        Ok(Self { server, shard_number: shard.number, is_disk: !disks.is_empty() })
    }

    pub fn server(&self) -> &Store {
        &self.server
    }

    fn path(&self, name: &str, stage: Stage) -> String {
        let path = quoted(&format!("{name}/shard-{}/{}", self.shard_number, stage.directory()));
        if self.is_disk { format!("Disk('{BACKUP_DISK}', {path})") } else { format!("File({path})") }
    }

    /// Writes one stage of the backup `name`, without the files that `base` has.
    pub async fn write(
        &self,
        (name, base): (&str, Option<&str>),
        stage: Stage,
        state: Option<&StateTable>,
    ) -> Result<BackupSize, Error> {
        let state = state.map(|table| format!("{} AS {BACKUP_DATABASE}.{STATE_TABLE}", table.name));
        let tables: Vec<_> = stage.tables().chain(state).map(|table| format!("TABLE {table}")).collect();
        let base = base.map(|base| format!("base_backup = {}", self.path(base, stage)));
        let statement = format!("BACKUP {} TO {}", tables.join(", "), self.path(name, stage));
        run_async(&self.server, &statement, base.as_slice()).await
    }

    /// Restores the node's state into a temporary table.
    pub async fn read_state(&self, name: &str) -> Result<StateTable, Error> {
        let table = StateTable::create(&self.server).await?;
        let source = self.path(name, Stage::Names);
        let statement =
            format!("RESTORE TABLE {BACKUP_DATABASE}.{STATE_TABLE} AS {} FROM {source}", table.name);
        match run_async(&self.server, &statement, &["allow_different_table_def = 1".to_owned()]).await {
            Ok(_) => Ok(table),
            Err(error) => table.remove().await.and(Err(error)),
        }
    }

    /// Restores the tables of these stages. Their rows do not expire until [`resume_expiry`].
    pub async fn restore(&self, name: &str, stages: &[Stage]) -> Result<(), Error> {
        for database in ddl::databases() {
            self.server.execute(&format!("CREATE DATABASE IF NOT EXISTS {database}"), &[]).await?;
        }
        for is_structure in [true, false] {
            for stage in stages {
                let source = self.path(name, *stage);
                let statement = format!("RESTORE ALL EXCEPT DATABASES {BACKUP_DATABASE} FROM {source}");
                let structure = format!("structure_only = {}", u8::from(is_structure));
                run_async(&self.server, &statement, &[structure, "allow_different_table_def = 1".to_owned()])
                    .await?;
            }
            if is_structure {
                switch_expiry(&self.server, "STOP").await?;
            }
        }
        Ok(())
    }
}

impl StateTable {
    pub async fn create(server: &Store) -> Result<Self, Error> {
        server.execute(&format!("CREATE DATABASE IF NOT EXISTS {BACKUP_DATABASE}"), &[]).await?;
        // Those of nodes that were killed.
        let abandoned = format!(
            "SELECT name FROM system.tables WHERE database = '{BACKUP_DATABASE}' AND \
             metadata_modification_time < now() - INTERVAL 1 DAY"
        );
        for name in server.select::<String>(&abandoned).await? {
            Self { server: server.clone(), name: format!("{BACKUP_DATABASE}.`{name}`") }.remove().await?;
        }
        let name = format!("{BACKUP_DATABASE}.`{}`", server.query_id());
        let sql = format!(
            "CREATE TABLE {name} (number UInt32, page String) ENGINE = MergeTree ORDER BY number \
             SETTINGS index_granularity = 1"
        );
        server.execute(&sql, &[]).await.map(|()| Self { server: server.clone(), name })
    }

    pub async fn write(&self, number: u32, page: Vec<u8>) -> Result<(), Error> {
        let sql = format!(
            "INSERT INTO {} SELECT {number}, page FROM input('page String') FORMAT RawBLOB",
            self.name
        );
        let mut upload =
            self.server.client().upload(sql, &[("async_insert", "0"), ("wait_end_of_query", "1")]);
        upload.send(page.into()).await?;
        upload.finish().await
    }

    /// Empty if there is no such page.
    pub async fn read(&self, number: u32) -> Result<Vec<u8>, Error> {
        let sql = format!("SELECT page FROM {} WHERE number = {number} FORMAT RawBLOB", self.name);
        client::concat(self.server.client().download(&sql, &[]), PAGE_BYTES_MAX).await
    }

    pub async fn remove(self) -> Result<(), Error> {
        // The files of a dropped table stay for minutes, and waiting for that fails while any disk does.
        self.server.execute(&format!("TRUNCATE TABLE IF EXISTS {}", self.name), &[]).await?;
        self.server.execute(&format!("DROP TABLE IF EXISTS {}", self.name), &[]).await
    }
}

impl Error {
    pub fn is_missing_backup(&self) -> bool {
        matches!(self, Self::Transient { code: BACKUP_NOT_FOUND, .. })
    }

    /// Whether the server has nowhere to put backups.
    pub fn lacks_backup_location(&self) -> bool {
        matches!(self, Self::Transient { message, .. } if message.contains("backups.allowed_"))
    }
}
