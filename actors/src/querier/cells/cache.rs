//! Keeps what has been read, within a limit of bytes, and lets concurrent readers share one load.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    sync::{Arc, Mutex, Weak},
};

use lru::LruCache;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::querier::{Error, Querier, Workload, lock};

/// What an entry takes besides its content.
const ENTRY_BYTES: usize = 256;

/// A hash of all that an entry depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(pub(super) u64);

#[derive(Debug)]
pub(in crate::querier) struct Loaded<T> {
    pub(in crate::querier) content: T,
    /// The shards whose rows it lacks.
    pub(super) missing: BTreeSet<String>,
}

/// A key has one version at a time. The least recently used are evicted.
pub(super) struct Cache<K, T> {
    entries: Mutex<Entries<K, T>>,
    bytes_max: usize,
    pub(super) turns: Turns<K>,
}

struct Entries<K, T> {
    by_key: LruCache<K, Entry<T>>,
    bytes: usize,
}

struct Entry<T> {
    version: Version,
    loaded: Arc<Loaded<T>>,
    bytes: usize,
}

/// A lock for each key. A reader looks into the cache again when it has its turn, and loads only what is
/// still missing. So one that is canceled or fails leaves the load to the next. Rules have their own turns,
/// because an interactive reader may spend its turn in a queue.
pub(super) struct Turns<K>(Mutex<HashMap<(Workload, K), Weak<Turn>>>);

type Turn = AsyncMutex<()>;

impl<K: Hash + Eq, T> Cache<K, T> {
    pub(super) fn new(bytes_max: usize) -> Self {
        let entries = Mutex::new(Entries { by_key: LruCache::unbounded(), bytes: 0 });
        Self { entries, bytes_max, turns: Turns::new() }
    }

    pub(super) fn get(&self, key: &K, version: Version) -> Option<Arc<Loaded<T>>> {
        let mut entries = lock(&self.entries);
        let entry = entries.by_key.get(key).filter(|entry| entry.version == version)?;
        Some(Arc::clone(&entry.loaded))
    }

    pub(super) fn insert(&self, key: K, version: Version, loaded: Arc<Loaded<T>>, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        if bytes > self.bytes_max {
            return;
        }
        let mut entries = lock(&self.entries);
        let replaced = entries.by_key.put(key, Entry { version, loaded, bytes });
        entries.bytes = entries.bytes + bytes - replaced.map_or(0, |entry| entry.bytes);
        while entries.bytes > self.bytes_max
            && let Some((_, evicted)) = entries.by_key.pop_lru()
        {
            entries.bytes -= evicted.bytes;
        }
    }
}

impl<K: Hash + Eq> Turns<K> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(super) async fn take<S>(&self, querier: &Querier<S>, key: K) -> Result<OwnedMutexGuard<()>, Error> {
        querier.ticket.until_killed(self.turn((querier.workload, key)).lock_owned()).await
    }

    fn turn(&self, key: (Workload, K)) -> Arc<Turn> {
        let mut turns = lock(&self.0);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(key, Arc::downgrade(&turn));
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_replaced_by_their_next_version_and_evicted_by_use() {
        let cache = Cache::new(3 * (100 + ENTRY_BYTES));
        let insert = |key, version, bytes| {
            cache.insert(
                key,
                Version(version),
                Arc::new(Loaded { content: (), missing: BTreeSet::new() }),
                bytes,
            );
        };
        let has = |key, version| cache.get(&key, Version(version)).is_some();
        for (key, version) in [('a', 1), ('b', 1), ('b', 2), ('c', 1)] {
            insert(key, version, 100);
        }
        assert_eq!([has('b', 1), has('b', 2), has('c', 1), has('a', 1)], [false, true, true, true]);
        insert('d', 1, 100);
        insert('e', 1, 10_000);
        assert_eq!([has('a', 1), has('b', 2), has('d', 1), has('e', 1)], [true, false, true, false]);
    }
}
