//! ID allocation. All new values in a batch get their IDs in one synced write.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
    sync::{Arc, PoisonError, atomic::Ordering},
};

use metaflow_schema::enums::Kind;
use tracing::warn;

use super::{
    COUNTER_BITS, COUNTER_MAX, Canonical, Error, IdSource, Inner, OTHER, Shard, id_key, is_limited, learn,
    name_key, outbox::Audience, truncated,
};
use crate::local_state::{Changes, ColumnFamily, Durability};

/// Counter state. This process never reuses a counter, even if its write failed.
pub(super) struct Allocator {
    /// The counter ranges that this incarnation may allocate from, lowest first.
    held: Vec<Range<u32>>,
    /// Indexed by kind.
    cursors: Vec<Cursor>,
    /// No more ranges can be claimed.
    is_exhausted: bool,
    /// Entries whose write failed. They may be on disk anyway, so the values keep their IDs. Bounded, because
    /// callers retry with the same values.
    unwritten: Vec<NewEntry>,
}

/// One kind's allocation position.
#[derive(Debug, Clone, Copy)]
struct Cursor {
    /// Index of the current range.
    range: usize,
    /// The lowest unused counter.
    next: u32,
}

/// The result of requesting a counter.
enum Allocation {
    Counter(u32),
    /// Another range must be claimed first.
    Wait,
    /// The node's prefix is exhausted.
    Exhausted,
}

/// An entry being created.
struct NewEntry {
    kind: Kind,
    id: u32,
    name: Arc<str>,
}

/// The entries created by one call.
#[derive(Default)]
struct NewEntries {
    ids: HashMap<(Kind, Arc<str>), u32>,
    new: Vec<NewEntry>,
    names: HashMap<Kind, usize>,
}

impl NewEntries {
    fn add(&mut self, new: NewEntry) {
        self.ids.insert((new.kind, Arc::clone(&new.name)), new.id);
        *self.names.entry(new.kind).or_default() += 1;
        self.new.push(new);
    }
}

impl Allocator {
    pub(super) fn new(ids: IdSource, shards: &[Shard]) -> Self {
        let (held, is_exhausted) = match ids {
            IdSource::EntirePrefix => (std::iter::once(1..COUNTER_MAX + 1).collect(), true),
            IdSource::Claimed => (vec![], false),
        };
        let above = |shard: &Shard| match ids {
            IdSource::EntirePrefix => {
                u32::try_from(shard.highest.load(Ordering::Acquire)).unwrap_or(COUNTER_MAX) + 1
            }
            IdSource::Claimed => 0,
        };
        let cursors = shards.iter().map(|shard| Cursor { range: 0, next: above(shard) }).collect();
        Self { held, cursors, is_exhausted, unwritten: Vec::new() }
    }

    pub(super) fn grant(&mut self, counters: Range<u32>) {
        self.held.push(counters);
    }

    pub(super) fn mark_exhausted(&mut self) {
        self.is_exhausted = true;
    }

    /// Skips a counter allocated by an incarnation that this node has no record of.
    pub(super) fn skip(&mut self, kind: Kind, counter: u32) {
        let cursor = &mut self.cursors[kind as usize];
        if self.held.get(cursor.range).is_some_and(|range| range.contains(&counter)) {
            cursor.next = cursor.next.max(counter + 1);
        }
    }

    /// Takes the next counter. The prefix's last counter is reserved for `(other)`.
    fn take(&mut self, kind: Kind, is_other: bool) -> Allocation {
        let cursor = &mut self.cursors[kind as usize];
        while let Some(range) = self.held.get(cursor.range) {
            let counter = cursor.next.max(range.start);
            if counter < range.end && (counter < COUNTER_MAX || is_other) {
                cursor.next = counter + 1;
                if counter == COUNTER_MAX / 2 {
                    warn!(kind = kind.name(), "half of the IDs for this kind are used");
                }
                return Allocation::Counter(counter);
            }
            if cursor.range + 1 == self.held.len() {
                break;
            }
            cursor.range += 1;
        }
        if self.is_exhausted { Allocation::Exhausted } else { Allocation::Wait }
    }

    /// Number of counters remaining for a kind.
    fn remaining(&self, kind: Kind) -> u32 {
        let cursor = self.cursors[kind as usize];
        let ranges = self.held.iter().skip(cursor.range);
        ranges.map(|range| range.end.saturating_sub(range.start.max(cursor.next))).sum()
    }

    /// Whether fewer than `low_watermark` IDs remain, so that another range should be claimed.
    fn is_running_low(&self, kind: Kind, low_watermark: u32) -> bool {
        !self.is_exhausted && self.remaining(kind) < low_watermark
    }
}

impl Inner {
    /// Fills in `ids` at the positions in `missing`. The lock is held across the fsync: other callers with
    /// misses must wait for the disk anyway, and may need the same values.
    pub(super) fn allocate(
        &self,
        wanted: &[(Kind, &str)],
        missing: &[usize],
        ids: &mut [u32],
    ) -> Result<(), Error> {
        let mut allocator = self.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_suspended.load(Ordering::Acquire) {
            return Err(Error::Suspended(self.config.node_id.get()));
        }
        let mut draft = NewEntries::default();
        for new in std::mem::take(&mut allocator.unwritten) {
            draft.add(new);
        }
        let mut waiting = 0;
        for &at in missing {
            let (kind, name) = wanted[at];
            match self.find_or_allocate(&mut allocator, kind, truncated(name).as_ref().into(), &mut draft)? {
                Some(id) => ids[at] = id,
                None => waiting += 1,
            }
        }
        let low_watermark = self.low_watermark();
        if waiting > 0 || draft.names.keys().any(|kind| allocator.is_running_low(*kind, low_watermark)) {
            self.request_range(waiting);
        }
        // Values that got an ID keep it, even if others have to wait.
        let written = self.persist(&draft.new);
        match written {
            Ok(()) => self.publish(draft.new),
            Err(_) => allocator.unwritten = draft.new,
        }
        written?;
        if waiting > 0 { Err(Error::NoRange) } else { Ok(()) }
    }

    /// Returns a value's ID, or `None` if it must wait for a new range.
    fn find_or_allocate(
        &self,
        allocator: &mut Allocator,
        kind: Kind,
        name: Arc<str>,
        draft: &mut NewEntries,
    ) -> Result<Option<u32>, Error> {
        let shard = self.shard(kind);
        let known = shard.ids.read().unwrap_or_else(PoisonError::into_inner);
        let find = |name: &Arc<str>, draft: &NewEntries| {
            let drafted = || draft.ids.get(&(kind, Arc::clone(name))).copied();
            self.lookup_and_mark_used(kind, &known, name).or_else(drafted)
        };
        if let Some(id) = find(&name, draft) {
            return Ok(Some(id));
        }
        let names = known.len() + draft.names.get(&kind).copied().unwrap_or(0);
        let is_full = is_limited(kind) && names >= self.config.names_max;
        let taken = if is_full { Allocation::Exhausted } else { self.take(allocator, kind, false)? };
        let (id, name) = match taken {
            Allocation::Counter(counter) => (self.config.node_id.id(counter), name),
            Allocation::Wait => return Ok(None),
            Allocation::Exhausted => {
                shard.overflowed.fetch_add(1, Ordering::Relaxed);
                let other: Arc<str> = OTHER.into();
                if let Some(id) = find(&other, draft) {
                    return Ok(Some(id));
                }
                match self.take(allocator, kind, true)? {
                    Allocation::Counter(counter) => (self.config.node_id.id(counter), other),
                    Allocation::Wait => return Ok(None),
                    // IDs are exhausted and there is no `(other)` entry, so leave the tag empty.
                    Allocation::Exhausted => return Ok(Some(0)),
                }
            }
        };
        draft.add(NewEntry { kind, id, name });
        Ok(Some(id))
    }

    /// Takes the next counter whose ID is unused. Existing entries are never overwritten, whatever their
    /// origin.
    fn take(&self, allocator: &mut Allocator, kind: Kind, is_other: bool) -> Result<Allocation, Error> {
        loop {
            let taken = allocator.take(kind, is_other);
            if let Allocation::Counter(counter) = taken
                && self
                    .disk
                    .get(ColumnFamily::IdToName, &id_key(kind, self.config.node_id.id(counter)))?
                    .is_some()
            {
                continue;
            }
            return Ok(taken);
        }
    }

    /// Whether each of these on-disk entries is definitely in ClickHouse. An entry that is on disk but not
    /// yet queued is either with the lock holder or left over from a failed write.
    pub(super) fn are_stored(&self, ids: &[(Kind, u32)]) -> Vec<bool> {
        let allocator = self.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        let unwritten: HashSet<_> = allocator.unwritten.iter().map(|new| (new.kind, new.id)).collect();
        let are_stored = self.pending.are_stored(ids.iter().copied());
        ids.iter().zip(are_stored).map(|(id, is_stored)| is_stored && !unwritten.contains(id)).collect()
    }

    fn persist(&self, new: &[NewEntry]) -> Result<(), Error> {
        let mut changes = Changes::default();
        for NewEntry { kind, id, name } in new {
            changes.put(ColumnFamily::IdToName, id_key(*kind, *id), name.as_bytes());
            changes.put(ColumnFamily::Meta, learn::unconfirmed_key(*kind, *id), []);
        }
        // An entry whose write failed earlier may have gained an alias since.
        let is_canonical = |NewEntry { kind, id, name }: &&NewEntry| {
            let ids = self.shard(*kind).ids.read().unwrap_or_else(PoisonError::into_inner);
            ids.get(name).is_none_or(|known| *id < known.id)
        };
        for NewEntry { kind, id, name } in new.iter().filter(is_canonical) {
            changes.put(ColumnFamily::NameToId, name_key(*kind, name), u64::from(*id).to_be_bytes());
        }
        if changes.is_empty() {
            return Ok(());
        }
        Ok(self.disk.write(changes, Durability::Synced)?)
    }

    /// Makes durable entries visible, first to `flush` and then to lookups, so that any visible ID can be
    /// flushed.
    fn publish(&self, new: Vec<NewEntry>) {
        let epoch = self.epoch.load(Ordering::Acquire);
        self.pending.add(new.iter().map(|new| (new.kind, new.id, Arc::clone(&new.name))).collect());
        for NewEntry { kind, id, name } in new {
            self.queue_push(Audience::Holders, kind, id, &name);
            self.insert_entry(kind, id, name, epoch);
        }
    }

    /// Makes one durable entry visible, marked as used in the given epoch. If the value already has an ID,
    /// the smallest becomes canonical.
    pub(super) fn insert_entry(&self, kind: Kind, id: u32, name: Arc<str>, epoch: u32) {
        let shard = self.shard(kind);
        if id >> COUNTER_BITS == u32::from(self.config.node_id.get()) {
            shard.highest.fetch_max(u64::from(id & COUNTER_MAX), Ordering::AcqRel);
            if self.holds(id & COUNTER_MAX) {
                shard.allocated.fetch_max(u64::from(id & COUNTER_MAX), Ordering::AcqRel);
            }
        }
        let mut ids = shard.ids.write().unwrap_or_else(PoisonError::into_inner);
        let known = ids.get(&name).map(|known| known.id);
        self.digests.add(kind, id, &name, known);
        if known.is_none_or(|known| id < known) {
            ids.insert(Arc::clone(&name), Canonical::new(id, epoch));
        }
        drop(ids);
        if known.is_some() {
            shard.aliases.fetch_add(1, Ordering::Relaxed);
            for id in self.digests.ids_of(kind, &name) {
                self.queue_push(Audience::Region, kind, id, &name);
            }
        }
    }
}
