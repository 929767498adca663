//! Garbage collection of tag values that no row references any more (see `metaflow_schema::epochs`).
//!
//! Once per epoch, each node marks the values that it uses in ClickHouse, so ClickHouse knows which are
//! unused. Nodes also check once per epoch which entries ClickHouse has dropped, and drop them too. IDs are
//! never reused, since counters only increase; a collected value that reappears gets a new ID.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
};

use metaflow_schema::{enums::Kind, epochs};

use super::{
    COUNTER_BITS, Canonical, Dictionary, Error, id_key, learn::unconfirmed_key, meta_key, name_key,
    pending::CONFIRMED_PREFIX,
};
use crate::local_state::{Changes, ColumnFamily, Durability};

/// Key of the last epoch in which this disk's entries were collected.
const LAST_GC_KEY: &[u8] = b"dictionary/forgot";

/// Entries collected in the last few minutes, which other nodes may still send.
#[derive(Default)]
pub(super) struct RecentlyCollected(Mutex<HashSet<(Kind, u32)>>);

impl RecentlyCollected {
    pub(super) fn contains(&self, kind: Kind, id: u32) -> bool {
        self.lock().contains(&(kind, id))
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<(Kind, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Dictionary {
    /// Sets the current epoch.
    pub fn set_epoch(&self, epoch: u32) {
        self.inner.epoch.store(epoch, Ordering::Release);
    }

    /// The current epoch; 0 until it is set.
    pub fn epoch(&self) -> u32 {
        self.inner.epoch.load(Ordering::Acquire)
    }

    /// The epoch with which entries are stored. Queries skip the IDs that seem older than their rows, so it
    /// allows for rows in the future, and for a store whose clock is behind.
    pub fn epoch_to_store(&self) -> u32 {
        let config = &self.inner.config;
        let latest = ((config.clock)() / 1_000).saturating_add(config.future_seconds_max);
        self.epoch().max(epochs::epoch_of(u32::try_from(latest).unwrap_or(u32::MAX)))
    }

    /// The last epoch in which garbage collection ran. Blocks on a disk read.
    pub fn last_gc_epoch(&self) -> Result<Option<u32>, Error> {
        let noted = self.inner.disk.get(ColumnFamily::Meta, LAST_GC_KEY)?;
        Ok(noted.and_then(|epoch| Some(u32::from_be_bytes(epoch.try_into().ok()?))))
    }

    /// Records that garbage collection ran in this epoch. Blocks on disk I/O.
    pub fn record_gc(&self, epoch: u32) -> Result<(), Error> {
        let mut changes = Changes::default();
        changes.put(ColumnFamily::Meta, LAST_GC_KEY, epoch.to_be_bytes());
        Ok(self.inner.disk.write(changes, Durability::Written)?)
    }

    /// Call once all nodes have finished collecting. Entries received afterward are treated as new.
    pub fn clear_recently_collected(&self) {
        *self.inner.recently_collected.lock() = HashSet::new();
    }

    /// Removes IDs that ClickHouse has dropped. Blocks on disk I/O.
    pub fn remove_dropped(&self, dropped: &[(Kind, u32)]) -> Result<(), Error> {
        // The allocator lock serializes dictionary writes.
        let _allocator = self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        let mut gone: Vec<(Kind, u32, Arc<str>)> = Vec::with_capacity(dropped.len());
        for (kind, id) in dropped.iter().filter(|(kind, _)| kind.is_collectable()) {
            let Some(name) = self.resolve(*kind, *id)? else { continue };
            if !self.inner.is_in_use(*kind, *id, &name) {
                gone.push((*kind, *id, name.into()));
            }
        }
        self.remove(&gone)
    }

    /// Removes entries from the disk and from memory. The caller holds the allocator's lock.
    pub(super) fn remove(&self, gone: &[(Kind, u32, Arc<str>)]) -> Result<(), Error> {
        let ids: HashSet<(Kind, u32)> = gone.iter().map(|(kind, id, _)| (*kind, *id)).collect();
        self.inner.recently_collected.lock().extend(&ids);
        // The remaining ID of a value that had several.
        let remaining = |kind: Kind, name: &Arc<str>| {
            let all = self.inner.digests.ids_of(kind, name).into_iter();
            all.filter(|id| !ids.contains(&(kind, *id))).min()
        };
        let remaining: Vec<Option<u32>> = gone.iter().map(|(kind, _, name)| remaining(*kind, name)).collect();
        let own = u32::from(self.inner.config.node_id.get());
        let mut changes = Changes::default();
        for ((kind, id, name), remaining) in gone.iter().zip(&remaining) {
            changes.delete(ColumnFamily::IdToName, id_key(*kind, *id));
            match remaining {
                Some(remaining) => {
                    changes.put(
                        ColumnFamily::NameToId,
                        name_key(*kind, name),
                        u64::from(*remaining).to_be_bytes(),
                    );
                }
                None => changes.delete(ColumnFamily::NameToId, name_key(*kind, name)),
            }
            changes.delete(ColumnFamily::Meta, unconfirmed_key(*kind, *id));
            if id >> COUNTER_BITS == own {
                // ClickHouse may no longer have an ID this high, which must not be mistaken for it having
                // been replaced.
                changes.delete(ColumnFamily::Meta, meta_key(CONFIRMED_PREFIX, *kind, own));
            }
        }
        self.inner.disk.write(changes, Durability::Written)?;
        for ((kind, id, name), remaining) in gone.iter().zip(remaining) {
            let mut ids = self.inner.shard(*kind).ids.write().unwrap_or_else(PoisonError::into_inner);
            match remaining {
                Some(remaining) => ids.insert(Arc::clone(name), Canonical::new(remaining, 0)),
                None => ids.remove(name),
            };
            self.inner.digests.remove(*kind, *id, name);
        }
        Ok(())
    }
}

impl super::Inner {
    /// Whether this node marked an ID as used too recently for ClickHouse to have dropped it. If so,
    /// ClickHouse has lost the entry or does not show it yet, and it is queued again.
    fn is_in_use(&self, kind: Kind, id: u32, name: &str) -> bool {
        let ids = self.shard(kind).ids.read().unwrap_or_else(PoisonError::into_inner);
        let Some((name, known)) = ids.get_key_value(name).filter(|(_, known)| known.id == id) else {
            return false;
        };
        let marked = known.epoch.load(Ordering::Acquire);
        let is_in_use = marked != 0 && !epochs::may_be_expired(marked, self.epoch.load(Ordering::Acquire));
        if is_in_use {
            self.pending.add(vec![(kind, id, Arc::clone(name))]);
        }
        is_in_use
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::{
        super::{Config, Entry, NodeId},
        *,
    };
    use crate::local_state::{Disk, Memory};

    fn open(memory: &Memory, number: u16) -> Dictionary {
        let config = Config::new(NodeId::new(number).unwrap());
        Dictionary::open(Disk::in_memory(memory), config, &HashMap::new()).unwrap()
    }

    /// Flushes and returns the values written.
    async fn marked(dictionary: &Dictionary) -> Vec<String> {
        let reported = Mutex::new(Vec::new());
        let insert = |names: Vec<super::super::Name>| {
            reported.lock().unwrap().extend(names.into_iter().map(|(_, _, name)| name.to_string()));
            std::future::ready(Ok::<_, &str>(()))
        };
        dictionary.flush(insert).await.unwrap();
        reported.into_inner().unwrap()
    }

    #[test]
    fn entries_are_stored_with_the_epoch_of_the_latest_acceptable_row() {
        const DAY: u64 = 86_400;
        for (stores_epoch, future_days, expected) in [(20, 1, 20), (3, 1, 20), (30, 1, 30), (20, 50, 25)] {
            let config = Config {
                clock: || 205 * DAY * 1_000,
                future_seconds_max: future_days * DAY,
                ..Config::new(NodeId::new(1).unwrap())
            };
            let dictionary =
                Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new()).unwrap();
            dictionary.set_epoch(stores_epoch);
            assert_eq!(dictionary.epoch_to_store(), expected);
        }
    }

    #[tokio::test]
    async fn used_values_are_marked_once_per_epoch() {
        let memory = Memory::default();
        let dictionary = open(&memory, 1);
        dictionary.set_epoch(20);
        let wanted = [(Kind::Endpoint, "/a"), (Kind::Endpoint, "/b"), (Kind::Host, "m1")];
        let ids = dictionary.ids(&wanted).unwrap();
        assert_eq!(marked(&dictionary).await, ["/a", "/b", "m1"]);
        assert_eq!(dictionary.ids(&wanted).unwrap(), ids);
        assert!(marked(&dictionary).await.is_empty());
        dictionary.set_epoch(21);
        for _ in 0..2 {
            assert_eq!(dictionary.ids(&[wanted[0], wanted[2]]).unwrap(), [ids[0], ids[2]]);
        }
        assert_eq!(marked(&dictionary).await, ["/a"], "hosts stay for ever");
        // A restarted node does not know what it has already marked in this epoch.
        drop(dictionary);
        let again = open(&memory, 1);
        again.set_epoch(21);
        marked(&again).await;
        assert_eq!(again.ids(&wanted).unwrap(), ids);
        assert_eq!(marked(&again).await, ["/a", "/b"]);
    }

    #[tokio::test]
    async fn dropped_entries_stay_removed_and_used_ones_remain() {
        let (memory, other) = (Memory::default(), open(&Memory::default(), 2));
        let dictionary = open(&memory, 1);
        dictionary.set_epoch(10);
        let wanted = [(Kind::Pod, "p1"), (Kind::Pod, "p2"), (Kind::Host, "m1")];
        let ids = dictionary.ids(&wanted).unwrap();
        let entries: Vec<Entry> = wanted
            .iter()
            .zip(&ids)
            .map(|((kind, name), id)| Entry { kind: *kind, id: *id, name: (*name).to_owned() })
            .collect();
        other.learn(&entries, true).unwrap();
        dictionary.set_epoch(16);
        dictionary.ids(&wanted[1..2]).unwrap();
        let dropped = [(Kind::Pod, ids[0]), (Kind::Pod, ids[1]), (Kind::Host, ids[2])];
        dictionary.remove_dropped(&dropped).unwrap();
        other.remove_dropped(&dropped[..1]).unwrap();
        let known = |dictionary: &Dictionary| wanted.map(|(kind, name)| dictionary.lookup(kind, name));
        assert_eq!(known(&dictionary), [None, Some(ids[1]), Some(ids[2])]);
        assert_eq!(dictionary.resolve(Kind::Pod, ids[0]).unwrap(), None);
        for (kind, name) in wanted {
            let partition = Dictionary::partition(kind, name);
            assert_eq!(dictionary.digest(partition), other.digest(partition), "{name}");
        }

        // A node that has not collected it yet cannot resurrect it.
        assert_eq!(dictionary.learn(&entries, true).unwrap().new, 0);
        dictionary.clear_recently_collected();
        drop(dictionary);
        let again = open(&memory, 1);
        assert_eq!(known(&again), [None, Some(ids[1]), Some(ids[2])]);
        let new = again.id(Kind::Pod, "p1").unwrap();
        assert!(new > ids[1], "no id is given again");
    }

    #[test]
    fn value_with_aliases_keeps_its_remaining_ids() {
        let memory = Memory::default();
        let dictionary = open(&memory, 2);
        let entry = |id| Entry { kind: Kind::Process, id, name: "app".to_owned() };
        let ids = [1, 3, 4].map(|node| node << COUNTER_BITS | 7);
        dictionary.learn(&ids.map(entry), true).unwrap();
        for (gone, remaining) in [(ids[0], Some(ids[1])), (ids[1], Some(ids[2])), (ids[2], None)] {
            dictionary.remove_dropped(&[(Kind::Process, gone)]).unwrap();
            assert_eq!(dictionary.lookup(Kind::Process, "app"), remaining);
            assert_eq!(dictionary.resolve(Kind::Process, gone).unwrap(), None);
        }
    }
}
