//! Merges the entries allocated by other nodes into this node's dictionary.
//!
//! Merging needs no ordering or consensus: IDs are unique by construction, and a value's canonical ID is the
//! smallest one known. Nodes that have received the same entries, in any order, thus return the same IDs.

use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, atomic::Ordering},
};

use metaflow_schema::enums::Kind;
use metaflow_wire::{NameIdsRequest, NameIdsResponse};
use tracing::error;

use super::{
    COUNTER_BITS, COUNTER_MAX, Dictionary, Error, Inner, NAME_BYTES_MAX, OTHER, id_key, name_key,
    outbox::Audience, truncated,
};
use crate::local_state::{Changes, ColumnFamily, Durability};

/// Key prefix of the entries that may be missing from ClickHouse.
pub(super) const UNCONFIRMED_PREFIX: &[u8] = b"dictionary/unconfirmed/";

/// An ID and its tag value.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Entry {
    pub kind: Kind,
    pub id: u32,
    pub name: String,
}

/// Maximum values per request; a batch has fewer.
pub const NAMES_MAX: usize = 20_000;

/// Why another node's request for IDs failed.
#[derive(Debug, thiserror::Error)]
pub enum NameIdsError {
    #[error("more than {NAMES_MAX} names")]
    TooMany,
    #[error("a kind of name is not known in this release")]
    UnknownKind,
    #[error(transparent)]
    Dictionary(#[from] Error),
}

/// The outcome of merging another node's entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Learned {
    /// Previously unknown entries.
    pub new: usize,
    /// IDs that map to a different value on this node. They are ignored.
    pub conflicts: usize,
    /// Entries that no node could have allocated.
    pub malformed: usize,
}

impl Dictionary {
    /// Merges entries from other nodes. `is_stored` means that they are already in ClickHouse; otherwise they
    /// are written there ahead of any row that uses them, like this node's own.
    ///
    /// Blocks on disk I/O, with an fsync only if a new entry has this node's prefix.
    pub fn learn(&self, entries: &[Entry], is_stored: bool) -> Result<Learned, Error> {
        // The allocator lock serializes dictionary writes, and an entry may advance the allocator's counters.
        let mut allocator = self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        let mut learned = Learned::default();
        let mut new: HashMap<(Kind, u32), &str> = HashMap::new();
        for Entry { kind, id, name } in entries {
            // The sender is about to garbage-collect it too.
            if is_stored && self.inner.recently_collected.contains(*kind, *id) {
                continue;
            }
            if self.inner.erased.lock().unwrap_or_else(PoisonError::into_inner).contains(&(*kind, *id)) {
                continue;
            }
            if !is_well_formed(*id, name) {
                learned.malformed += 1;
                continue;
            }
            let known = match new.get(&(*kind, *id)) {
                Some(known) => Some((*known).to_owned()),
                None => self.resolve(*kind, *id)?,
            };
            match known {
                None => {
                    new.insert((*kind, *id), name);
                }
                Some(known) if known == *name => {}
                Some(known) => {
                    learned.conflicts += 1;
                    error!(kind = kind.name(), id, known, announced = name, "an id has two names");
                }
            }
        }
        self.inner.conflicts.fetch_add(learned.conflicts as u64, Ordering::Relaxed);
        learned.new = new.len();
        if new.is_empty() {
            return Ok(learned);
        }
        let mut new: Vec<(Kind, u32, Arc<str>)> =
            new.into_iter().map(|((kind, id), name)| (kind, id, Arc::from(name))).collect();
        new.sort_unstable();
        self.persist_learned(&new, is_stored)?;
        let own = u32::from(self.inner.config.node_id.get());
        if !is_stored {
            self.inner.pending.add(new.clone());
        }
        for (kind, id, name) in new {
            if id >> COUNTER_BITS == own {
                // Allocated by an incarnation that this node has no record of, so it must not be reused.
                allocator.skip(kind, id & COUNTER_MAX);
            }
            self.inner.insert_entry(kind, id, name, 0);
        }
        Ok(learned)
    }

    /// Serves another node's request for IDs, first merging any that it allocated while the owner was
    /// unreachable. IDs are returned in request order; 0 means none.
    ///
    /// Blocks on disk I/O.
    pub fn name(&self, request: &NameIdsRequest) -> Result<NameIdsResponse, NameIdsError> {
        let names = &request.names;
        if names.len() > NAMES_MAX {
            return Err(NameIdsError::TooMany);
        }
        let kind = |number: u32| u8::try_from(number).ok().and_then(Kind::from_number);
        let wanted: Vec<(Kind, &str)> = names
            .iter()
            .map(|name| Some((kind(name.kind)?, name.name.as_str())))
            .collect::<Option<_>>()
            .ok_or(NameIdsError::UnknownKind)?;
        let given = names.iter().zip(&wanted).filter(|(name, _)| name.id != 0);
        let given: Vec<_> = given
            .map(|(name, (kind, _))| Entry { kind: *kind, id: name.id, name: name.name.clone() })
            .collect();
        self.learn(&given, false)?;
        let mut ids = self.own_ids(&wanted)?;
        // If the kind is full, the value has no ID. The ID of `(other)` maps to a different value, so the
        // caller would treat it as a conflict.
        for ((kind, name), id) in wanted.iter().zip(&mut ids) {
            if *name != OTHER && self.lookup(*kind, OTHER) == Some(*id) {
                *id = 0;
            }
        }
        Ok(NameIdsResponse { ids })
    }

    /// Requests IDs from the values' owners, and removes the resolved positions from `missing`.
    pub(super) fn request_from_owners(
        &self,
        wanted: &[(Kind, &str)],
        missing: &mut Vec<usize>,
        ids: &mut [u32],
    ) -> Result<(), Error> {
        let Some(owners) = self.inner.owners.get() else { return Ok(()) };
        let names: Vec<_> = missing.iter().map(|at| (wanted[*at].0, truncated(wanted[*at].1))).collect();
        let requested: Vec<_> = names.iter().map(|(kind, name)| (*kind, name.as_ref())).collect();
        let announced = owners.request_ids(&requested);
        let entries: Vec<Entry> = requested
            .iter()
            .zip(&announced)
            .filter_map(|((kind, name), id)| {
                Some(Entry { kind: *kind, id: (*id)?, name: (*name).to_owned() })
            })
            .collect();
        if entries.is_empty() {
            return Ok(());
        }
        self.learn(&entries, false)?;
        // Values whose returned ID was rejected are still unknown, and get a local ID.
        let mut still = Vec::new();
        for at in missing.drain(..) {
            let (kind, name) = wanted[at];
            let known = self.inner.shard(kind).ids.read().unwrap_or_else(PoisonError::into_inner);
            match self.inner.lookup_and_mark_used(kind, &known, truncated(name).as_ref()) {
                Some(id) => ids[at] = id,
                None => still.push(at),
            }
        }
        *missing = still;
        Ok(())
    }

    fn persist_learned(&self, new: &[(Kind, u32, Arc<str>)], is_stored: bool) -> Result<(), Error> {
        let mut changes = Changes::default();
        for (kind, id, name) in new {
            changes.put(ColumnFamily::IdToName, id_key(*kind, *id), name.as_bytes());
            if !is_stored {
                changes.put(ColumnFamily::Meta, unconfirmed_key(*kind, *id), []);
            }
        }
        for (kind, id, name) in new {
            if self.lookup(*kind, name).is_none_or(|known| *id < known) {
                changes.put(ColumnFamily::NameToId, name_key(*kind, name), u64::from(*id).to_be_bytes());
            }
        }
        // Skip the fsync, which would be paid for thousands of replicated entries. The sender has each entry
        // on disk, it reaches ClickHouse ahead of the rows that use it, and anything lost in a power failure
        // is replicated again. IDs with this node's prefix are the exception, since it must never reallocate
        // them.
        let own = u32::from(self.inner.config.node_id.get());
        let is_own = new.iter().any(|(_, id, _)| id >> COUNTER_BITS == own);
        let durability = if is_own { Durability::Synced } else { Durability::Written };
        Ok(self.inner.disk.write(changes, durability)?)
    }
}

impl Inner {
    /// Queues an entry to be pushed, if there are other nodes.
    pub(super) fn queue_push(&self, audience: Audience, kind: Kind, id: u32, name: &Arc<str>) {
        if self.owners.get().is_some() {
            self.updates.add(audience, kind, id, name);
        }
    }
}

fn is_well_formed(id: u32, name: &str) -> bool {
    id >> COUNTER_BITS != 0 && id & COUNTER_MAX != 0 && !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

pub(super) fn unconfirmed_key(kind: Kind, id: u32) -> Vec<u8> {
    [UNCONFIRMED_PREFIX, &[kind as u8], &id.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests;
