//! Erases tag values and span names from the store. See [`metaflow_query::deletion::Erasure`].

use metaflow_query::deletion::{ERASED, Erasure, SPAN_METRICS, SPAN_NAME_KEY};
use metaflow_schema::{
    ddl::{RESOURCES, SHARED_NAMES},
    enums::Kind,
    names::DICTIONARY,
};
use tokio::sync::watch;

use super::{
    Error, Store, client,
    deletion::STATEMENT_TIMEOUT,
    number, qualified,
    regions::{MissingShards, distributed_settings},
    row,
};
use crate::metadata::placement::string_hash;

/// Two statements with this many values fit into a third, which may have 256 KiB.
const STATEMENT_VALUES: usize = 5_000;

/// What an [`Erasure`] has found.
#[derive(Debug, Clone, Default)]
pub struct Erasable {
    pub ids: Vec<(Kind, u32)>,
    pub span_names: Vec<u64>,
    pub quotes: Vec<String>,
}

impl Erasable {
    pub fn count(&self) -> usize {
        self.ids.len() + self.span_names.len() + self.quotes.len()
    }
}

impl Store {
    /// Runs the queries of an erasure on all shards.
    pub async fn find_erasable(&self, erasure: &Erasure) -> Result<Erasable, Error> {
        let Erasure { ids, span_names, quotes } = erasure;
        let read = async |sql: Option<&String>| {
            let Some(sql) = sql else { return Ok(vec![]) };
            let missing = MissingShards::default();
            let sql = self.across_shards(&missing)(sql);
            missing.ensure_empty()?;
            client::parse_rows(self.execute_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await?)
        };
        let mut found = Erasable::default();
        for cells in read(ids.as_ref()).await? {
            let [kind, id] = row(cells)?;
            let (kind, id) = (Kind::from_number(number(&kind)?), number(&id)?);
            found.ids.extend(kind.map(|kind| (kind, id)));
        }
        for cells in read(span_names.as_ref()).await? {
            found.span_names.push(number(&cells.concat())?);
        }
        for sql in quotes {
            found.quotes.extend(read(Some(sql)).await?.concat());
        }
        Ok(found)
    }

    /// The values that these IDs have now.
    pub async fn values_of(&self, ids: &[(Kind, u32)]) -> Result<Vec<String>, Error> {
        let mut values = vec![];
        for ids in ids.chunks(STATEMENT_VALUES) {
            let missing = MissingShards::default();
            let keys = format!("SELECT kind, name FROM {DICTIONARY} WHERE {}", not_erased(ids));
            let sql = format!(
                "WITH entries AS ({keys}) SELECT name FROM entries UNION DISTINCT \
                 SELECT name FROM {RESOURCES} WHERE (kind, key) IN (SELECT * FROM entries) AND name != ''"
            );
            let sql = self.across_shards(&missing)(&sql);
            missing.ensure_empty()?;
            let body = self.execute_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await?;
            values.extend(client::parse_rows(body)?.concat());
        }
        Ok(values)
    }

    /// Erases values from every server of every shard. The metrics of a span name are deleted with it.
    pub async fn erase(&self, Erasable { ids, span_names, quotes: _ }: &Erasable) -> Result<(), Error> {
        let topology = self.topology();
        let servers = match topology.servers.len() {
            0 | 1 => vec![self.clone()],
            _ => topology.serving().map(|(url, _)| self.at(url)).collect(),
        };
        let mut statements = vec![];
        for keys in span_names.chunks(STATEMENT_VALUES) {
            let keys = Vec::from_iter(keys.iter().map(u64::to_string)).join(",");
            let delete =
                |table| format!("ALTER TABLE {} DELETE WHERE {SPAN_NAME_KEY} IN ({keys})", qualified(table));
            statements.push((string_hash(0, self.query_id()), SPAN_METRICS.map(delete)));
        }
        for server in servers {
            server.rename_entries(ids).await?;
            for (id, statements) in &statements {
                for sql in statements {
                    server.mutate(sql).await?;
                }
                server.record_deletion(*id, statements).await?;
            }
        }
        Ok(())
    }

    /// Erases these IDs' values from this shard again, if a node or an older disk has brought them back.
    pub async fn keep_erased(&self, ids: &[(Kind, u32)]) -> Result<(), Error> {
        for replica in self.replicas() {
            replica.rename_entries(ids).await?;
        }
        Ok(())
    }

    /// Notifies when erased values may be back, because the shard's only server has lost what it had.
    pub fn watch_deletions(&self) -> watch::Receiver<(String, u64)> {
        self.shared.deletions.subscribe()
    }

    /// The IDs stay, because metrics still refer to them.
    async fn rename_entries(&self, ids: &[(Kind, u32)]) -> Result<(), Error> {
        for ids in ids.chunks(STATEMENT_VALUES) {
            let named = not_erased(ids);
            if !self.rows(&format!("SELECT 1 FROM {DICTIONARY} WHERE {named} LIMIT 1")).await?.is_empty() {
                if ids.iter().any(|(kind, _)| *kind == Kind::AppService || kind.has_keys()) {
                    let keys = format!("SELECT kind, name FROM {DICTIONARY} WHERE {named}");
                    self.mutate(&format!("ALTER TABLE {RESOURCES} DELETE WHERE (kind, key) IN ({keys})"))
                        .await?;
                    let names = format!("SELECT name FROM {RESOURCES}");
                    self.mutate(&format!("ALTER TABLE {SHARED_NAMES} DELETE WHERE name NOT IN ({names})"))
                        .await?;
                }
                self.mutate(&format!("ALTER TABLE {DICTIONARY} UPDATE name = '{ERASED}' WHERE {named}"))
                    .await?;
            }
        }
        Ok(())
    }

    async fn mutate(&self, sql: &str) -> Result<(), Error> {
        let settings = [("mutations_sync", "1".to_owned())];
        self.client().execute_within(sql, &settings, STATEMENT_TIMEOUT).await.map(drop)
    }
}

/// The condition for the dictionary entries with these IDs that still have their values.
fn not_erased(ids: &[(Kind, u32)]) -> String {
    let pairs = Vec::from_iter(ids.iter().map(|(kind, id)| format!("({},{id})", *kind as u8)));
    format!("(kind, id) IN ({}) AND name != '{ERASED}'", pairs.join(","))
}
