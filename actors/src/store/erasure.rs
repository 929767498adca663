//! Erases tag values and span names from the store. See [`metaflow_query::deletion::Erasure`].

use metaflow_counting::store::Decode;
use metaflow_query::deletion::{ERASED, Erasure, SPAN_METRICS, SPAN_NAME_KEY};
use metaflow_schema::{
    ddl::{RESOURCES, SHARED_NAMES},
    enums::Kind,
    names::DICTIONARY,
};
use tokio::sync::watch;

use super::{
    Error, Store,
    deletion::STATEMENT_TIMEOUT,
    qualified,
    regions::{self, MissingShards},
    remote::distributed_settings,
};
use crate::{metadata::placement::string_hash, store::repair::deletions};

/// Two statements with this many values fit into a third, which may have 256 KiB.
const STATEMENT_VALUES: usize = 5_000;

/// What an [`Erasure`] has found.
#[derive(Debug, Clone, Default)]
pub struct Erasable {
    pub ids: Vec<(Kind, u32)>,
    pub span_names: Vec<u64>,
    pub quotes: Vec<String>,
    /// See [`Erasure::kept`].
    pub kept: u64,
}

impl Erasable {
    pub fn count(&self) -> usize {
        self.ids.len() + self.span_names.len() + self.quotes.len()
    }
}

/// Runs the queries of an erasure on all shards.
pub async fn find_erasable(store: &Store, erasure: &Erasure) -> Result<Erasable, Error> {
    let Erasure { ids, span_names, quotes, kept } = erasure;
    let mut found = Erasable::default();
    if let Some(sql) = ids {
        let sql = format!("SELECT * APPLY toUInt64 FROM ({sql})");
        for (kind, id) in select_from_all::<(u64, u64)>(store, &sql).await? {
            found.ids.extend(Kind::from_number(kind as u8).map(|kind| (kind, id as u32)));
        }
    }
    if let Some(sql) = span_names {
        found.span_names = select_from_all(store, sql).await?;
    }
    for sql in quotes {
        found.quotes.extend(select_from_all::<String>(store, sql).await?);
    }
    if let Some(sql) = kept {
        found.kept = select_from_all::<u64>(store, sql).await?.into_iter().sum();
    }
    Ok(found)
}

/// The values that these IDs have now.
pub async fn values_of(store: &Store, ids: &[(Kind, u32)]) -> Result<Vec<String>, Error> {
    let mut values = vec![];
    for ids in ids.chunks(STATEMENT_VALUES) {
        let keys = format!("SELECT kind, name FROM {DICTIONARY} WHERE {}", not_erased(ids));
        let sql = format!(
            "WITH entries AS ({keys}) SELECT name FROM entries UNION DISTINCT \
             SELECT name FROM {RESOURCES} WHERE (kind, key) IN (SELECT * FROM entries) AND name != ''"
        );
        values.extend(select_from_all::<String>(store, &sql).await?);
    }
    Ok(values)
}

/// Fails unless all shards respond.
async fn select_from_all<T: Decode>(store: &Store, sql: &str) -> Result<Vec<T>, Error> {
    let missing = MissingShards::default();
    let sql = regions::across_shards(store, &missing)(sql);
    missing.ensure_empty()?;
    store.select_within(&sql, &distributed_settings(), STATEMENT_TIMEOUT).await
}

/// Erases values from every server of every shard. The metrics of a span name are deleted with it.
pub async fn erase(
    store: &Store,
    Erasable { ids, span_names, quotes: _, kept: _ }: &Erasable,
) -> Result<(), Error> {
    let topology = store.topology();
    let servers = match topology.servers.len() {
        0 | 1 => vec![store.clone()],
        _ => topology.serving().map(|(url, _)| store.at(url)).collect(),
    };
    let mut statements = vec![];
    for keys in span_names.chunks(STATEMENT_VALUES) {
        let keys = Vec::from_iter(keys.iter().map(u64::to_string)).join(",");
        let delete =
            |table| format!("ALTER TABLE {} DELETE WHERE {SPAN_NAME_KEY} IN ({keys})", qualified(table));
        statements.push((string_hash(0, store.query_id()), SPAN_METRICS.map(delete)));
    }
    for server in servers {
        rename_entries(&server, ids).await?;
        for (id, statements) in &statements {
            for sql in statements {
                mutate(&server, sql).await?;
            }
            deletions::record_deletion(&server, *id, statements).await?;
        }
    }
    Ok(())
}

/// Erases these IDs' values from this shard again, if a node or an older disk has brought them back.
pub async fn keep_erased(store: &Store, ids: &[(Kind, u32)]) -> Result<(), Error> {
    for replica in store.replicas() {
        rename_entries(&replica, ids).await?;
    }
    Ok(())
}

/// Notifies when erased values may be back, because the shard's only server has lost what it had.
pub fn watch_deletions(store: &Store) -> watch::Receiver<(String, u64)> {
    store.shared.deletions.subscribe()
}

/// The IDs stay, because metrics still refer to them.
async fn rename_entries(store: &Store, ids: &[(Kind, u32)]) -> Result<(), Error> {
    for ids in ids.chunks(STATEMENT_VALUES) {
        let named = not_erased(ids);
        if !store.select::<u8>(&format!("SELECT 1 FROM {DICTIONARY} WHERE {named} LIMIT 1")).await?.is_empty()
        {
            if ids.iter().any(|(kind, _)| *kind == Kind::AppService || kind.has_keys()) {
                let keys = format!("SELECT kind, name FROM {DICTIONARY} WHERE {named}");
                mutate(store, &format!("ALTER TABLE {RESOURCES} DELETE WHERE (kind, key) IN ({keys})"))
                    .await?;
                let names = format!("SELECT name FROM {RESOURCES}");
                mutate(store, &format!("ALTER TABLE {SHARED_NAMES} DELETE WHERE name NOT IN ({names})"))
                    .await?;
            }
            mutate(store, &format!("ALTER TABLE {DICTIONARY} UPDATE name = '{ERASED}' WHERE {named}"))
                .await?;
        }
    }
    Ok(())
}

async fn mutate(store: &Store, sql: &str) -> Result<(), Error> {
    let settings = [("mutations_sync", "1".to_owned())];
    store.client().execute_within(sql, &settings, STATEMENT_TIMEOUT).await.map(drop)
}

/// The condition for the dictionary entries with these IDs that still have their values.
fn not_erased(ids: &[(Kind, u32)]) -> String {
    let pairs = Vec::from_iter(ids.iter().map(|(kind, id)| format!("({},{id})", *kind as u8)));
    format!("(kind, id) IN ({}) AND name != '{ERASED}'", pairs.join(","))
}
