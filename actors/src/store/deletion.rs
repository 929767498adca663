//! Deletes rows from every server of every shard.
//!
//! It needs all of them, because a repair would copy the rows back from one that was left out. For the same
//! reason, a deletion that failed half way must be repeated.

use std::time::Duration;

use metaflow_query::{deletion::Deletion, distributed};
use metaflow_schema::ddl::DELETED_KEYS;

use super::{
    Error, Store, client, number, qualified,
    regions::{MissingShards, distributed_settings},
};

/// A mutation rewrites every part that has one of the rows.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3_600);

impl Store {
    /// The number of keys that a deletion would remove.
    pub async fn count_matches(&self, deletion: &Deletion) -> Result<u64, Error> {
        let missing = MissingShards::default();
        let sql = self.across_shards(&missing)(&format!("SELECT count() FROM ({})", deletion.keys));
        missing.ensure_empty()?;
        let body = self.execute_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await?;
        number(&client::parse_rows(body)?.concat().concat())
    }

    /// Fails with [`Error::Setup`] if [`Self::delete_rows`] would refuse now.
    pub fn check_deletion(&self, deletion: &Deletion) -> Result<(), Error> {
        self.all_servers(&deletion.keys).map(drop)
    }

    /// After [`Error::Setup`], nothing has been deleted.
    pub async fn delete_rows(&self, deletion: &Deletion) -> Result<(), Error> {
        let (servers, id) =
            (self.all_servers(&deletion.keys)?, crate::metadata::placement::string_hash(0, self.query_id()));
        // Each server has its keys before any has lost the rows that they are read from.
        for (server, keys) in &servers {
            let sql = format!("INSERT INTO {DELETED_KEYS} (deletion, key) SELECT {id}, * FROM ({keys})");
            let found =
                server.client().execute_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await;
            found.map_err(|error| Error::Setup(format!("failed to find the rows: {error}")))?;
        }
        for (server, _) in &servers {
            for target in &deletion.targets {
                let sql = format!(
                    "ALTER TABLE {} DELETE WHERE {} AND {} IN (SELECT key FROM {DELETED_KEYS} WHERE \
                     deletion = {id})",
                    qualified(target.table),
                    target.condition,
                    target.key
                );
                server
                    .client()
                    .execute_within(&sql, &[("mutations_sync", "1".to_owned())], STATEMENT_TIMEOUT)
                    .await?;
            }
        }
        Ok(())
    }

    /// Every server, with a form of the query that reads that one and the other shards.
    fn all_servers(&self, sql: &str) -> Result<Vec<(Self, String)>, Error> {
        let topology = self.topology();
        if topology.internal_replication {
            return Err(Error::Setup("deleting is not supported with store.internal_replication".to_owned()));
        }
        if topology.servers.len() <= 1 {
            return Ok(vec![(self.clone(), sql.to_owned())]);
        }
        let mut servers = Vec::new();
        for (url, server) in topology.serving() {
            if !server.is_reachable() || !topology.is_complete(url) {
                return Err(Error::Setup(format!(
                    "{url} is unreachable or behind, and would bring the rows back: see metaflow ctl store \
                     list"
                )));
            }
            let others = topology.shards().into_iter().filter(|shard| *shard != server.member.shard);
            let others: Vec<_> = others.filter_map(|shard| topology.choose(&shard).cloned()).collect();
            let remote = topology.remote(others.iter().chain([url]));
            servers.push((
                self.at(url),
                if others.is_empty() { sql.to_owned() } else { distributed(sql, &remote) },
            ));
        }
        Ok(servers)
    }
}
