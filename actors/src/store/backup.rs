//! Copies whole tables out of and into ClickHouse, in its Native format, for backups.

use bytes::Bytes;
use futures::Stream;
use metaflow_schema::{
    TABLES, Table,
    ddl::{ID_RANGES, RESOURCES, SHARED_NAMES},
    tables::DICTIONARY,
};

use super::{Error, Store, client::Upload, number, qualified, quoted, row};

/// The ID ranges of each node that a restore skips: about 65,000 IDs of each kind, a 64th of all.
const SKIPPED_RANGES: u32 = 64;
/// The highest range of a node.
const RANGE_MAX: u32 = 4_095;

/// A table that a backup includes.
#[derive(Debug, Clone, Copy)]
pub enum BackupTable {
    Catalog(&'static Table),
    /// One of [`ddl`](metaflow_schema::ddl)'s own tables, by its full name.
    Internal(&'static str),
}

impl BackupTable {
    /// The tables with telemetry.
    pub fn rows() -> impl Iterator<Item = Self> {
        TABLES.into_iter().filter(|table| table.database != DICTIONARY.database).map(Self::Catalog)
    }

    /// The tables that give meaning to IDs. Claims and retention settings only concern running nodes.
    pub fn metadata() -> impl Iterator<Item = Self> {
        let catalog = TABLES.into_iter().filter(|table| table.database == DICTIONARY.database);
        catalog.map(Self::Catalog).chain([RESOURCES, SHARED_NAMES, ID_RANGES].map(Self::Internal))
    }

    pub fn all() -> impl Iterator<Item = Self> {
        Self::rows().chain(Self::metadata())
    }

    /// The name with its database.
    pub fn name(self) -> String {
        match self {
            Self::Catalog(table) => format!("{}.{}", table.database, table.name),
            Self::Internal(name) => name.to_owned(),
        }
    }

    fn quoted(self) -> String {
        match self {
            Self::Catalog(table) => qualified(table),
            Self::Internal(name) => name.to_owned(),
        }
    }
}

/// A running insert of an exported table. Dropping it aborts the insert, but some rows may be stored.
pub struct Import {
    upload: Upload,
}

impl Store {
    /// The rows that a table had when the statement began.
    pub fn export(&self, table: BackupTable) -> impl Stream<Item = Result<Bytes, Error>> + use<> {
        // Migrations keep the columns that a release no longer has, but a new store lacks them.
        let columns = match table {
            BackupTable::Catalog(table) => {
                table.columns().iter().map(|it| format!("`{}`", it.name)).collect::<Vec<_>>().join(", ")
            }
            BackupTable::Internal(_) => "*".to_owned(),
        };
        // With one thread, partitions arrive one after another, and ingestion keeps the other cores.
        let settings = [("max_threads", "1"), ("max_block_size", "8192"), ("max_execution_time", "0")];
        self.client().download(
            &format!("SELECT {columns} FROM {} FORMAT Native", table.quoted()),
            &settings.map(|(name, value)| (name, value.to_owned())),
        )
    }

    /// Begins to insert what [`Self::export`] returned. Columns that were added since get their defaults.
    pub fn import(&self, table: BackupTable) -> Import {
        let sql = format!("INSERT INTO {} FORMAT Native", table.quoted());
        let settings = [
            ("async_insert", "0"),
            ("insert_deduplication_token", &self.query_id()),
            ("input_format_skip_unknown_fields", "0"),
            ("max_partitions_per_insert_block", "0"),
            ("min_insert_block_size_bytes", "67108864"),
            ("wait_end_of_query", "1"),
        ];
        Import { upload: self.client().upload(sql, &settings) }
    }

    /// The number of rows, which is 0 if the table has not been created.
    pub async fn count(&self, table: BackupTable) -> Result<u64, Error> {
        let name = quoted(&table.name());
        let sql = format!("SELECT name FROM system.tables WHERE concat(database, '.', name) = {name}");
        if self.rows(&sql).await?.is_empty() {
            return Ok(0);
        }
        let sql = format!("SELECT count() FROM {}", table.quoted());
        let [rows] = row(self.rows(&sql).await?.pop().unwrap_or_default())?;
        number(&rows)
    }

    /// Keeps nodes from reusing the IDs that were assigned after a backup was made, because agents still have
    /// theirs. A foreign claim closes the known ranges, and another one skips those that follow.
    pub async fn skip_id_ranges(&self) -> Result<(), Error> {
        let sql = format!(
            "INSERT INTO {ID_RANGES} (node, number, holder) \
             SELECT DISTINCT node, number, 0 FROM {ID_RANGES} UNION ALL \
             SELECT node, toUInt32(max(number) + least({SKIPPED_RANGES}, intDiv({RANGE_MAX} - max(number), \
             2))), 0 FROM {ID_RANGES} GROUP BY node"
        );
        self.write(&sql).await
    }
}

impl Import {
    pub async fn send(&mut self, data: Vec<u8>) -> Result<(), Error> {
        self.upload.send(data.into()).await
    }

    pub async fn finish(self) -> Result<(), Error> {
        self.upload.finish().await
    }
}
