//! Caches the IDs of the names in filters, so that the queries of one page or dashboard share a lookup.
//!
//! Entries expire instead of being invalidated, because any node may add or rename a resource. A filter that
//! matches no ID is not cached, so a new name works at once unless it is in a list with known ones.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metaflow_query::IdSet;
use tokio::{sync::OnceCell, time::Instant};

/// How long a filter can miss a rename, or another resource with the same name.
pub(super) const TTL: Duration = Duration::from_secs(2);
/// With the limits on keys and on [`metaflow_query::Ids`], the cache takes at most 12 MiB.
const ENTRIES_MAX: usize = 1_024;
const KEY_BYTES_MAX: usize = 8_192;

/// When a lookup started, and its result.
type Entries<T> = HashMap<IdSet, (Instant, Arc<OnceCell<Option<T>>>)>;

#[derive(Debug)]
pub(super) struct IdCache<T>(Mutex<Entries<T>>);

impl<T> Default for IdCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> IdCache<T> {
    /// The cached IDs, or else the result of `look_up`, which concurrent callers share. `None` if the
    /// statement has to look them up itself.
    pub(super) async fn get<E>(
        &self,
        set: &IdSet,
        now: Instant,
        look_up: impl Future<Output = Result<Option<T>, E>>,
    ) -> Result<Option<T>, E> {
        let Some(cell) = self.entry(set, now) else { return Ok(None) };
        let ids = cell.get_or_try_init(|| look_up).await?.clone();
        if ids.is_none() {
            self.entries().remove(set);
        }
        Ok(ids)
    }

    fn entry(&self, set: &IdSet, now: Instant) -> Option<Arc<OnceCell<Option<T>>>> {
        let mut entries = self.entries();
        entries.retain(|_, (started, _)| now < *started + TTL);
        if set.bytes() > KEY_BYTES_MAX || entries.len() >= ENTRIES_MAX && !entries.contains_key(set) {
            return None;
        }
        Some(Arc::clone(&entries.entry(set.clone()).or_insert_with(|| (now, Arc::default())).1))
    }

    fn entries(&self) -> MutexGuard<'_, Entries<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use metaflow_query::Ids;
    use metaflow_query::selection::{Selection, field};

    use super::*;

    /// The result for the name `number`, if a lookup would return `text`.
    async fn get(cache: &IdCache<Ids>, number: usize, now: Instant, text: &str) -> Option<Ids> {
        let filter = field("pod_1").equals(number.to_string().as_str());
        let selection = Selection::new("l7_flow_log").filter(filter).select([field("time")]).stored_tags();
        let sets = selection.compile(&crate::querier::request_at(0)).unwrap().id_sets;
        cache.get(&sets[0], now, async { Ok::<_, ()>(ids(text)) }).await.unwrap()
    }

    fn ids(text: &str) -> Option<Ids> {
        Ids::parse(text.to_owned())
    }

    #[tokio::test]
    async fn new_names_show_at_once_and_changes_after_the_ttl() {
        let (cache, start) = (IdCache::default(), Instant::now());
        assert_eq!(get(&cache, 0, start, "[]").await, None);
        assert_eq!(get(&cache, 0, start, "[1]").await, ids("[1]"));
        assert_eq!(get(&cache, 0, start + TTL / 2, "[1,2]").await, ids("[1]"));
        assert_eq!(get(&cache, 0, start + TTL, "[1,2]").await, ids("[1,2]"));
    }

    #[tokio::test]
    async fn a_full_cache_leaves_lookups_to_the_statement() {
        let (cache, start) = (IdCache::default(), Instant::now());
        for number in 0..=ENTRIES_MAX {
            assert_eq!(get(&cache, number, start, "[1]").await.is_some(), number < ENTRIES_MAX);
        }
        assert!(get(&cache, ENTRIES_MAX, start + TTL, "[1]").await.is_some());
    }
}
