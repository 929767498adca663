//! An in-memory disk for the simulation. Synced writes survive a crash; unsynced ones may not.
//!
//! As with RocksDB's own log, a sync makes all earlier writes durable. Clones refer to the same disk.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Changes, ColumnFamily, Durability, Error};

type Table = BTreeMap<(ColumnFamily, Vec<u8>), Vec<u8>>;

#[derive(Debug, Clone, Default)]
pub struct Memory {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Clone, Default)]
struct State {
    durable: Table,
    /// Copy-on-write, so that scans see a snapshot.
    current: Arc<Table>,
    /// Writes since the last sync, in order.
    unsynced: Vec<Changes>,
    is_full: bool,
}

impl Memory {
    /// Simulates power loss: only the first `kept` unsynced writes survive.
    pub fn crash(&self, kept: usize) {
        let mut state = self.lock();
        let unsynced = std::mem::take(&mut state.unsynced);
        for changes in unsynced.iter().take(kept) {
            apply(&mut state.durable, changes);
        }
        state.current = Arc::new(state.durable.clone());
    }

    /// Number of writes that a power loss could undo.
    pub fn unsynced(&self) -> usize {
        self.lock().unsynced.len()
    }

    /// Sets whether writes fail as if the disk were full.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// An independent disk with the same contents, like a backup or a disk restored from one.
    pub fn copy(&self) -> Self {
        let mut state = self.lock().clone();
        state.is_full = false;
        Self { state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn get(&self, family: ColumnFamily, key: &[u8]) -> Option<Vec<u8>> {
        self.lock().current.get(&(family, key.to_vec())).cloned()
    }

    pub(super) fn apply(&self, changes: &Changes, durability: Durability) -> Result<(), Error> {
        let mut state = self.lock();
        if state.is_full {
            let source = io::Error::from(io::ErrorKind::StorageFull).into();
            return Err(Error { action: "write", family: "a full disk", source });
        }
        apply(Arc::make_mut(&mut state.current), changes);
        state.unsynced.push(changes.clone());
        if durability == Durability::Synced {
            let State { durable, unsynced, .. } = &mut *state;
            unsynced.drain(..).for_each(|changes| apply(durable, &changes));
        }
        Ok(())
    }

    pub(super) fn scan(
        &self,
        family: ColumnFamily,
        start: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) {
        // Release the lock, since `visit` may write.
        let table = Arc::clone(&self.lock().current);
        for ((_, key), value) in
            table.range((family, start.to_vec())..).take_while(|((of, _), _)| *of == family)
        {
            if !visit(key, value) {
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn apply(table: &mut Table, changes: &Changes) {
    for (family, key, value) in &changes.changes {
        match value {
            Some(value) => table.insert((*family, key.clone()), value.clone()),
            None => table.remove(&(*family, key.clone())),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_state::Disk;

    fn put(disk: &Disk, key: &[u8], durability: Durability) -> Result<(), Error> {
        let mut changes = Changes::default();
        changes.put(ColumnFamily::Meta, key, *b"x");
        disk.write(changes, durability)
    }

    #[test]
    fn crash_keeps_synced_writes_and_a_prefix_of_the_rest() {
        let memory = Memory::default();
        let disk = Disk::in_memory(&memory);
        put(&disk, b"a", Durability::Written).unwrap();
        put(&disk, b"b", Durability::Synced).unwrap();
        put(&disk, b"c", Durability::Written).unwrap();
        put(&disk, b"d", Durability::Written).unwrap();
        let backup = Disk::in_memory(&memory.copy());
        memory.crash(1);
        let keys = |disk: &Disk| {
            let mut keys = Vec::new();
            disk.scan(ColumnFamily::Meta, b"b", |key, _| {
                keys.extend_from_slice(key);
                true
            })
            .unwrap();
            keys
        };
        assert_eq!((keys(&disk), keys(&backup)), (b"bc".to_vec(), b"bcd".to_vec()));
        assert_eq!(disk.get(ColumnFamily::Meta, b"a").unwrap(), Some(b"x".to_vec()));
        memory.set_full(true);
        assert!(put(&disk, b"e", Durability::Written).is_err());
    }
}
