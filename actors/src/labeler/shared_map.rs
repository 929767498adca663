//! A sharded copy-on-write map. Clones share their shards, so a change copies only a thousandth of the map.

use std::{
    borrow::Borrow,
    hash::{BuildHasher as _, Hash},
    sync::Arc,
};

use foldhash::{HashMap, fast::FixedState};

/// At 100,000 entries, each shard holds about a hundred.
const SHARDS: usize = 1_024;

#[derive(Debug, Clone)]
pub(super) struct SharedMap<K, V> {
    /// Empty until the first change.
    shards: Vec<Arc<HashMap<K, V>>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { shards: Vec::new() }
    }
}

impl<K: Hash + Eq + Clone, V: Clone> SharedMap<K, V> {
    pub(super) fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.shards.get(part(key))?.get(key)
    }

    /// The shard that holds this key, for modifying its entry.
    pub(super) fn shard_mut(&mut self, key: &K) -> &mut HashMap<K, V> {
        self.shards.resize_with(SHARDS, Arc::default);
        Arc::make_mut(&mut self.shards[part(key)])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.shards.iter().flat_map(|part| part.iter())
    }
}

fn part<Q: Hash + ?Sized>(key: &Q) -> usize {
    // `Borrow` guarantees the same hash for every borrowed form of a key.
    let hash = FixedState::default().hash_one(key);
    (hash % SHARDS as u64) as usize
}
