//! Evicts entries from the per-connection caches. A hash table never shrinks on its own, so each would keep
//! the size of its busiest minute, which is 8 to 20 MB at the limits.

use std::hash::Hash;

use rustc_hash::FxHashMap;

/// Keeps the matching entries, with capacity for twice as many so that a steady load causes no resizing.
pub(super) fn retain<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>, keep: impl FnMut(&K, &mut V) -> bool) {
    map.retain(keep);
    map.shrink_to(2 * map.len());
}

/// Makes room in a map of `limit` entries by evicting the half that was used least recently. New connections
/// matter most, because the copies of their first request have yet to arrive.
pub(super) fn make_room<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>, limit: usize, used: impl Fn(&V) -> u64) {
    if map.len() >= limit.max(1) {
        let mut times = Vec::from_iter(map.values().map(&used));
        let median = *times.select_nth_unstable(map.len() / 2).1;
        map.retain(|_, entry| used(entry) > median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_follows_the_remaining_entries() {
        let mut map: FxHashMap<u32, u32> = (0..100_000).map(|key| (key, key)).collect();
        retain(&mut map, |key, _| *key < 100);
        assert_eq!(map.len(), 100);
        assert!((200..1_000).contains(&map.capacity()));
    }
}
