//! New entries waiting to be inserted into `flow_tag.dictionary`.
//!
//! Each is marked on disk until ClickHouse has it. After a crash some are inserted twice, and the table
//! engine merges the duplicates.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use metaflow_schema::{
    ColumnData, Rows, enums::Kind, rows::SchemaMismatch, tables::DICTIONARY, texts::StringColumn,
};

use super::{COUNTER_BITS, Dictionary, learn, meta_key};
use crate::local_state::{self, Changes, ColumnFamily, Durability};

/// Maximum rows per insert, which bounds memory when starting with a large dictionary.
const INSERT_ROWS_MAX: usize = 50_000;

/// Key prefix of the highest confirmed ID per kind and node ID. A ClickHouse with a lower maximum is not the
/// instance that confirmed it.
pub(super) const CONFIRMED_PREFIX: &[u8] = b"dictionary/confirmed/";

/// A tag value with its kind and ID.
pub type Name = (Kind, u32, Arc<str>);

/// Entries waiting for ClickHouse, oldest first. Bounded by the dictionary itself, whose strings it shares.
pub(super) struct Pending {
    queue: Mutex<Queue>,
    /// Total entries queued and total confirmed; equal when nothing is pending.
    queued: AtomicU64,
    confirmed: AtomicU64,
    /// Serializes flushes. Waiters usually find their entries already flushed.
    flushing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Queue {
    entries: VecDeque<Name>,
    /// Index of `entries` by ID, for looking up a few among possibly hundreds of thousands.
    ids: HashSet<(Kind, u32)>,
}

impl Queue {
    fn extend(&mut self, entries: Vec<Name>) {
        self.ids.extend(entries.iter().map(|(kind, id, _)| (*kind, *id)));
        self.entries.extend(entries);
    }
}

/// Why a flush failed.
#[derive(Debug, thiserror::Error)]
pub enum FlushError<E> {
    #[error("failed to insert dictionary entries into ClickHouse")]
    Store(#[source] E),
    #[error("failed to record which dictionary entries are stored")]
    Disk(#[from] local_state::Error),
}

impl Pending {
    pub(super) fn new(entries: Vec<Name>) -> Self {
        let queued = entries.len() as u64;
        let mut queue = Queue::default();
        queue.extend(entries);
        Self {
            queue: Mutex::new(queue),
            queued: AtomicU64::new(queued),
            confirmed: AtomicU64::new(0),
            flushing: tokio::sync::Mutex::new(()),
        }
    }

    pub(super) fn add(&self, entries: Vec<Name>) {
        let mut queue = self.lock();
        self.queued.fetch_add(entries.len() as u64, Ordering::AcqRel);
        queue.extend(entries);
    }

    /// Whether each entry is definitely in ClickHouse, assuming that it has been queued.
    pub(super) fn are_stored(&self, ids: impl Iterator<Item = (Kind, u32)>) -> Vec<bool> {
        let queue = self.lock();
        ids.map(|id| !queue.ids.contains(&id)).collect()
    }

    fn head(&self) -> Vec<Name> {
        self.lock().entries.iter().take(INSERT_ROWS_MAX).cloned().collect()
    }

    fn remove_head(&self, entries: usize) {
        let mut queue = self.lock();
        let Queue { entries: waiting, ids } = &mut *queue;
        let entries = entries.min(waiting.len());
        for (kind, id, _) in waiting.drain(..entries) {
            ids.remove(&(kind, id));
        }
        self.confirmed.fetch_add(entries as u64, Ordering::AcqRel);
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Dictionary {
    /// Number of entries not yet in ClickHouse.
    pub fn pending(&self) -> usize {
        self.inner.pending.lock().entries.len()
    }

    /// Writes every entry allocated before this call to ClickHouse, using `insert`. Costs two atomic loads if
    /// there are none.
    pub async fn flush<E, F>(&self, insert: impl Fn(Vec<Name>) -> F) -> Result<(), FlushError<E>>
    where
        F: Future<Output = Result<(), E>>,
    {
        let pending = &self.inner.pending;
        let wanted = pending.queued.load(Ordering::Acquire);
        let is_done = || pending.confirmed.load(Ordering::Acquire) >= wanted;
        if is_done() {
            return Ok(());
        }
        let _flushing = pending.flushing.lock().await;
        while !is_done() {
            let entries = pending.head();
            insert(entries.clone()).await.map_err(FlushError::Store)?;
            self.inner.disk.write(self.confirmation(&entries)?, Durability::Written)?;
            pending.remove_head(entries.len());
        }
        Ok(())
    }

    fn confirmation(&self, entries: &[Name]) -> Result<Changes, local_state::Error> {
        let own = u32::from(self.inner.config.node_id.get());
        let mut highest: HashMap<Kind, u32> = HashMap::new();
        let mut changes = Changes::default();
        for (kind, id, _) in entries {
            changes.delete(ColumnFamily::Meta, learn::unconfirmed_key(*kind, *id));
            if id >> COUNTER_BITS == own {
                let entry = highest.entry(*kind).or_default();
                *entry = (*entry).max(*id);
            }
        }
        for (kind, id) in highest {
            let key = meta_key(CONFIRMED_PREFIX, kind, own);
            let before = self.inner.disk.get(ColumnFamily::Meta, &key)?;
            let before = before.and_then(|bytes| Some(u32::from_be_bytes(bytes.try_into().ok()?)));
            if before.is_none_or(|before| before < id) {
                changes.put(ColumnFamily::Meta, key, id.to_be_bytes());
            }
        }
        Ok(changes)
    }
}

/// Converts entries to dictionary table rows, marked as used in the given epoch (see
/// `metaflow_schema::epochs`).
pub fn rows(names: &[Name], epoch: u32) -> Result<Rows, SchemaMismatch> {
    let mut texts = StringColumn::default();
    names.iter().for_each(|(_, _, name)| texts.push_str(name));
    let kinds = names.iter().map(|(kind, _, _)| *kind as u8).collect();
    let ids = names.iter().map(|(_, id, _)| u64::from(*id)).collect();
    let epochs = names.iter().map(|(kind, _, _)| if kind.is_collectable() { epoch } else { 0 }).collect();
    Rows::new(
        &DICTIONARY,
        vec![ColumnData::U8(kinds), ColumnData::U64(ids), ColumnData::Text(texts), ColumnData::U32(epochs)],
    )
}
