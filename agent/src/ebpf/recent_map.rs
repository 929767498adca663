//! Bounded state for threads, coroutines and other things whose end is not always observed.

use rustc_hash::FxHashMap;

use crate::ebpf::events::Task;

/// At least this many recently used entries are kept, and at most twice as many. It is the capacity of a
/// table with 32,768 buckets; one more entry would double the table.
const GENERATION_MAX: usize = 28_672;

/// Identifies a coroutine within a process, or a thread on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Worker {
    Thread(u32),
    Coroutine { pid: u32, number: u64 },
}

impl Worker {
    pub(super) fn of(Task { pid, thread, coroutine }: Task) -> Self {
        match coroutine {
            0 => Self::Thread(thread),
            number => Self::Coroutine { pid, number },
        }
    }
}

/// A bounded map that evicts the least recently used half of its entries at a time.
#[derive(Debug)]
pub(super) struct RecentMap<K, V> {
    young: FxHashMap<K, V>,
    old: FxHashMap<K, V>,
}

impl<K, V> Default for RecentMap<K, V> {
    fn default() -> Self {
        Self { young: FxHashMap::default(), old: FxHashMap::default() }
    }
}

impl<K: Copy + Eq + std::hash::Hash, V: Default> RecentMap<K, V> {
    pub(super) fn at(&mut self, key: K) -> &mut V {
        if self.young.len() >= GENERATION_MAX && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        let Self { young, old } = self;
        young.entry(key).or_insert_with(|| old.remove(&key).unwrap_or_default())
    }

    /// Returns an entry and marks it as recently used.
    pub(super) fn touch(&mut self, key: &K) -> Option<&V> {
        if self.get(key).is_some() { Some(self.at(*key)) } else { None }
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    /// Evicts the entries that were not used since the last call, unless `keep` accepts them.
    pub(super) fn expire(&mut self, keep: impl Fn(&K, &V) -> bool) {
        let idle = std::mem::replace(&mut self.old, std::mem::take(&mut self.young));
        let capacity = GENERATION_MAX.saturating_sub(self.old.len());
        self.old.extend(idle.into_iter().filter(|(key, value)| keep(key, value)).take(capacity));
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_entry_is_not_evicted_by_short_lived_ones() {
        let mut map = RecentMap::<usize, usize>::default();
        *map.at(1) = 7;
        for key in 2..10 * GENERATION_MAX {
            *map.at(key) = key;
            assert!(key % 1_000 != 0 || *map.at(1) == 7);
        }
        assert!(map.young.len() + map.old.len() <= 2 * GENERATION_MAX);
    }
}
