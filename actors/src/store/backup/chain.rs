//! Verifies the backups that an increment would be based on.
//!
//! ClickHouse takes the files that a base lists on trust, and checks a backup only by restoring it. So the
//! server reads a backup's files after it has written them, and again before each increment.

use std::time::Duration;

use metaflow_schema::ddl::{BACKUP_MACRO, SERVER_RECORDS};

use super::{BackupLocation, Stage};
use crate::store::{Error, quoted, topology::record};

/// Enough for some terabytes.
const READ_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

/// A full backup and its increments, each with the checksum of one shard's files.
pub type Chain = Vec<(String, u64)>;

impl BackupLocation {
    /// The chain that this server has last added to. Empty if there is none.
    pub async fn chain(&self) -> Result<Chain, Error> {
        let sql = format!("SELECT value FROM {SERVER_RECORDS} FINAL WHERE kind = 'chain'");
        let Some(text) = self.server.select::<String>(&sql).await?.pop() else { return Ok(Chain::new()) };
        serde_json::from_str(&text)
            .map_err(|error| Error::Unknown(format!("a server has an invalid chain: {error}")))
    }

    /// Fails unless all files of a chain are as they were written.
    pub async fn verify(&self, chain: &Chain) -> Result<(), Error> {
        for (name, written) in chain {
            if self.checksum(name).await? != Some(*written) {
                return Err(Error::Setup(format!("files of {name} are missing or have changed")));
            }
        }
        Ok(())
    }

    /// Records a backup that has just been added to a chain, as the base of the next.
    pub async fn extend_chain(&self, mut chain: Chain, name: &str) -> Result<(), Error> {
        match self.checksum(name).await? {
            Some(checksum) => chain.push((name.to_owned(), checksum)),
            None => {
                tracing::warn!("the next backup will be a full one: ClickHouse has no macro {BACKUP_MACRO}");
                chain.clear();
            }
        }
        self.server.write_records(&[record("chain", "", &chain, None)]).await
    }

    /// `None` if the server is not set up to read the files.
    async fn checksum(&self, name: &str) -> Result<Option<u64>, Error> {
        let sql = format!("SELECT substitution FROM system.macros WHERE macro = '{BACKUP_MACRO}'");
        let Some(root) = self.server.select::<String>(&sql).await?.pop() else { return Ok(None) };
        let (function, stages) =
            (if root.contains("://") { "s3" } else { "file" }, Stage::ALL.map(Stage::directory).join(","));
        let files =
            format!("{}/{name}/shard-{}/{{{stages}}}/**", root.trim_end_matches('/'), self.shard_number);
        // Any file can be read as lines, which need little memory.
        let sql = format!(
            "SELECT assumeNotNull(sum(cityHash64(_path, ifNull(_size, 0), line))) FROM {function}({}, \
             'LineAsString', 'line String', 'none') HAVING count() > 0",
            quoted(&files)
        );
        let settings = [("wait_end_of_query", "1".to_owned())];
        let sum: Option<u64> = self.server.select_within(&sql, &settings, READ_TIMEOUT).await?.pop();
        sum.ok_or_else(|| Error::Setup(format!("{root} has no files of {name}"))).map(Some)
    }
}
