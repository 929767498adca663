//! Caches what is looked up before a statement runs, so that the queries of all pages and dashboards share
//! it: the IDs of the names in filters, and the results of preflights.
//!
//! Entries expire instead of being invalidated, because any node may add or rename a resource. A filter that
//! matches no ID is not cached, so a new name works at once unless it is in a list with known ones.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// How long a filter can miss a rename.
pub(super) const ID_TTL: Duration = Duration::from_secs(2);
const KEY_BYTES_MAX: usize = 8_192;

/// When a lookup started, and its result.
type Entries<T> = HashMap<String, (Instant, Arc<OnceLock<Option<T>>>)>;

#[derive(Debug)]
pub(super) struct LookupCache<T, const ENTRIES_MAX: usize> {
    entries: Mutex<Entries<T>>,
    ttl: Duration,
}

impl<T: Clone, const ENTRIES_MAX: usize> LookupCache<T, ENTRIES_MAX> {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { entries: Mutex::default(), ttl }
    }

    /// The cached result of a query, or else that of `look_up`. `None` if the statement has to look it up
    /// itself.
    pub(super) async fn get<E>(
        &self,
        sql: &str,
        now: Instant,
        look_up: impl Future<Output = Result<Option<T>, E>>,
    ) -> Result<Option<T>, E> {
        let Some(cell) = self.entry(sql, now) else { return Ok(None) };
        // Another caller's lookup may be stuck in that caller's queue. Once it runs, the two share it.
        let result = match cell.get() {
            Some(result) => result.clone(),
            None => look_up.await.map(|result| cell.get_or_init(|| result).clone())?,
        };
        if result.is_none() {
            self.remove(sql);
        }
        Ok(result)
    }

    pub(super) fn remove(&self, sql: &str) {
        self.entries().remove(sql);
    }

    fn entry(&self, sql: &str, now: Instant) -> Option<Arc<OnceLock<Option<T>>>> {
        let mut entries = self.entries();
        entries.retain(|_, (started, _)| now < *started + self.ttl);
        if sql.len() > KEY_BYTES_MAX || entries.len() >= ENTRIES_MAX && !entries.contains_key(sql) {
            return None;
        }
        Some(Arc::clone(&entries.entry(sql.to_owned()).or_insert_with(|| (now, Arc::default())).1))
    }

    fn entries(&self) -> MutexGuard<'_, Entries<T>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use metaflow_query::Ids;
    use metaflow_query::selection::{Selection, field};

    use super::*;

    const ENTRIES_MAX: usize = 8;

    /// The result for the name `number`, if a lookup would return `text`.
    async fn get(
        cache: &LookupCache<Ids, ENTRIES_MAX>,
        number: usize,
        now: Instant,
        text: &str,
    ) -> Option<Ids> {
        let filter = field("pod_1").equals(number.to_string().as_str());
        let selection = Selection::new("l7_flow_log").filter(filter).select([field("time")]).stored_tags();
        let sets = selection.compile(&crate::querier::request_at(0)).unwrap().id_sets;
        cache.get(sets[0].sql(), now, async { Ok::<_, ()>(ids(text)) }).await.unwrap()
    }

    fn ids(text: &str) -> Option<Ids> {
        Ids::parse(text.to_owned())
    }

    #[tokio::test]
    async fn new_names_show_at_once_and_changes_after_the_ttl() {
        let (cache, start) = (LookupCache::new(ID_TTL), Instant::now());
        assert_eq!(get(&cache, 0, start, "[]").await, None);
        assert_eq!(get(&cache, 0, start, "[1]").await, ids("[1]"));
        assert_eq!(get(&cache, 0, start + ID_TTL / 2, "[1,2]").await, ids("[1]"));
        assert_eq!(get(&cache, 0, start + ID_TTL, "[1,2]").await, ids("[1,2]"));
    }

    #[tokio::test]
    async fn a_full_cache_leaves_lookups_to_the_statement() {
        let (cache, start) = (LookupCache::new(ID_TTL), Instant::now());
        for number in 0..=ENTRIES_MAX {
            assert_eq!(get(&cache, number, start, "[1]").await.is_some(), number < ENTRIES_MAX);
        }
        assert!(get(&cache, ENTRIES_MAX, start + ID_TTL, "[1]").await.is_some());
    }
}
