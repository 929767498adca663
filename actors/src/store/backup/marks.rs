//! Marks in the backup location: facts that must outlive the store and all nodes, such as a revocation.
//!
//! Only ClickHouse reaches that location, and it cannot list it. So a mark is the backup of an empty table,
//! and its name is all that it says.

use metaflow_schema::ddl::{BACKUP_DATABASE, BACKUP_DISK};

use super::{BackupLocation, STATE_TABLE, StateTable};
use crate::store::{Error, backup, quoted};

impl BackupLocation {
    /// Sets a mark, unless it exists.
    pub async fn set_mark(&self, name: &str) -> Result<(), Error> {
        let table = StateTable::create(&self.server).await?;
        let target = self.mark_path(name);
        let statement = format!("BACKUP TABLE {} AS {BACKUP_DATABASE}.{STATE_TABLE} TO {target}", table.name);
        let result = match backup::run_async(&self.server, &statement, &[]).await {
            // ClickHouse never overwrites a backup.
            Err(error) if !self.has_mark(name, &table).await.unwrap_or(false) => Err(error),
            _ => Ok(()),
        };
        result.and(table.remove().await)
    }

    /// Whether each of these marks exists.
    pub async fn has_marks(&self, names: &[String]) -> Result<Vec<bool>, Error> {
        let scratch = StateTable::create(&self.server).await?;
        let lookups = async {
            let mut found = Vec::new();
            for name in names {
                found.push(self.has_mark(name, &scratch).await?);
            }
            Ok::<_, Error>(found)
        };
        let found = lookups.await;
        scratch.remove().await.and(found)
    }

    async fn has_mark(&self, name: &str, scratch: &StateTable) -> Result<bool, Error> {
        let source = self.mark_path(name);
        let statement =
            format!("RESTORE TABLE {BACKUP_DATABASE}.{STATE_TABLE} AS {} FROM {source}", scratch.name);
        let settings = ["structure_only = 1", "allow_different_table_def = 1"].map(str::to_owned);
        match backup::run_async(&self.server, &statement, &settings).await {
            Err(error) if error.is_missing_backup() => Ok(false),
            result => result.map(|_| true),
        }
    }

    fn mark_path(&self, name: &str) -> String {
        let path = quoted(name);
        if self.is_disk { format!("Disk('{BACKUP_DISK}', {path})") } else { format!("File({path})") }
    }
}
