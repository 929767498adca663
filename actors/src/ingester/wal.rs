//! The write-ahead log (WAL): batches that are acknowledged but not yet in ClickHouse.
//!
//! Writes use group commit: whatever arrives while one group is syncing forms the next, so many batches share
//! an fsync and none is delayed to fill a group. The WAL's size is limited by configuration. While the disk
//! is failing or nearly full, [`Wal::available_bytes`] is 0 and no batches are accepted.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use metaflow_wire as wire;
use prost::Message;
use tokio::sync::Notify;

use crate::local_state::{Changes, ColumnFamily, Disk, Durability, Error};
use crate::runtime::memory::Permit;
use crate::runtime::rows::BatchId;

/// Maximum bytes per synced write, large enough to amortize the fsync. A write is copied twice more in
/// memory, and must fit in one of the database's write buffers.
const GROUP_BYTES_MAX: usize = 4 << 20;
/// Approximate size of a batch's envelope and key, which count toward the size limit.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// An entry's key: its arrival order, plus the batch ID so that IDs are known without decoding batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    order: u64,
    id: BatchId,
}

impl Key {
    fn encode(self) -> [u8; 20] {
        let mut bytes = [0; 20];
        bytes[..8].copy_from_slice(&self.order.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.id.agent_id.to_be_bytes());
        bytes[12..].copy_from_slice(&self.id.seq.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: [u8; 20] = bytes.try_into().ok()?;
        let (order, rest) = bytes.split_first_chunk()?;
        let (agent_id, rest) = rest.split_first_chunk()?;
        let (seq, _) = rest.split_first_chunk()?;
        let id = BatchId { agent_id: u32::from_be_bytes(*agent_id), seq: u64::from_be_bytes(*seq) };
        Some(Self { order: u64::from_be_bytes(*order), id })
    }

    pub fn id(self) -> BatchId {
        self.id
    }
}

/// A batch queued for the WAL.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) batch: wire::Batch,
    pub(crate) maybe_duplicate: bool,
    pub(crate) permit: Permit,
}

impl Entry {
    /// A reference to this entry, without its batch.
    pub(crate) fn reference(&self) -> EntryRef {
        EntryRef { key: self.key, bytes: Wal::cost(&self.batch) }
    }
}

/// The contents of one write: new entries and deletions.
#[derive(Debug)]
pub struct Group {
    pub(crate) entries: Vec<Entry>,
    changes: Changes,
    /// The WAL generation that it belongs to; see [`Wal::load`].
    generation: u64,
}

impl Group {
    /// The IDs of the new batches.
    pub fn ids(&self) -> Vec<BatchId> {
        self.entries.iter().map(|entry| entry.key.id()).collect()
    }

    fn durability(&self) -> Durability {
        if self.entries.is_empty() { Durability::Written } else { Durability::Synced }
    }
}

/// A reference to an entry on disk.
#[derive(Debug, Clone, Copy)]
pub struct EntryRef {
    pub(crate) key: Key,
    pub(crate) bytes: u64,
}

impl EntryRef {
    pub(crate) fn id(self) -> BatchId {
        self.key.id()
    }
}

#[derive(Default)]
struct Queue {
    entries: VecDeque<Entry>,
    changes: Changes,
}

/// WAL metrics.
#[derive(Debug, Default)]
pub struct Metrics {
    pub bytes: AtomicU64,
    pub batches: AtomicU64,
    pub syncs: AtomicU64,
    pub write_errors: AtomicU64,
    /// Entries that could not be read back; their rows are lost.
    pub corrupt: AtomicU64,
}

/// Why a group was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Disk(#[from] Error),
    #[error("the WAL was reloaded in the meantime")]
    Stale,
}

/// Handle to the WAL. Clones share the same state.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<Shared>,
}

struct Shared {
    disk: Disk,
    bytes_max: u64,
    keep_free: u64,
    next: AtomicU64,
    failing: AtomicBool,
    queue: Mutex<Queue>,
    /// Number of times the WAL has been loaded.
    generations: AtomicU64,
    /// Held during disk writes.
    writing: Mutex<()>,
    emptied: Notify,
    metrics: Metrics,
}

impl Wal {
    /// Creates a WAL without loading it.
    pub(crate) fn new(disk: Disk, bytes_max: u64, keep_free: u64) -> Self {
        let shared = Shared {
            disk,
            bytes_max,
            keep_free,
            next: AtomicU64::new(0),
            failing: AtomicBool::new(false),
            queue: Mutex::default(),
            generations: AtomicU64::default(),
            writing: Mutex::default(),
            emptied: Notify::new(),
            metrics: Metrics::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Loads the entries on disk and returns them in arrival order. Queued but unwritten entries are
    /// discarded, since they were never acknowledged. Blocks while it reads the whole WAL.
    pub(crate) fn load(&self) -> Result<Vec<EntryRef>, Error> {
        let Shared { disk, next, generations, writing, metrics, .. } = &*self.shared;
        // Wait for any write in progress; groups written after this are stale.
        let _writing = writing.lock().unwrap_or_else(PoisonError::into_inner);
        generations.fetch_add(1, Relaxed);
        *self.queue() = Queue::default();
        let mut entries = Vec::new();
        let mut corrupt = Changes::default();
        disk.scan(ColumnFamily::Wal, b"", |key, value| {
            match Key::decode(key) {
                Some(key) => entries.push(EntryRef { key, bytes: value.len() as u64 + ENTRY_OVERHEAD_BYTES }),
                None => corrupt.delete(ColumnFamily::Wal, key),
            }
            true
        })?;
        if !corrupt.is_empty() {
            metrics.corrupt.fetch_add(1, Relaxed);
            tracing::error!("some WAL entries have a corrupt key: their rows are lost");
            disk.write(corrupt, Durability::Written)?;
        }
        metrics.bytes.store(entries.iter().map(|entry| entry.bytes).sum(), Relaxed);
        metrics.batches.store(entries.len() as u64, Relaxed);
        next.fetch_max(entries.last().map_or(0, |entry| entry.key.order + 1), Relaxed);
        self.reclaim();
        Ok(entries)
    }

    /// If the WAL itself has filled the disk, no new batch arrives that would make the database free the
    /// space of the stored ones. That waits until the WAL is empty, because it would rewrite what is left.
    fn reclaim(&self) {
        if self.shared.metrics.batches.load(Relaxed) == 0
            && self.is_disk_nearly_full()
            && let Err(error) = self.shared.disk.reclaim(ColumnFamily::Wal)
        {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to shrink the WAL");
        }
    }

    /// Remaining capacity in bytes; 0 while the disk is failing or nearly full.
    pub fn available_bytes(&self) -> u64 {
        if self.is_failing() || self.is_disk_nearly_full() {
            return 0;
        }
        self.shared.bytes_max.saturating_sub(self.shared.metrics.bytes.load(Relaxed))
    }

    /// The size limit in bytes.
    pub fn bytes_max(&self) -> u64 {
        self.shared.bytes_max
    }

    /// Whether free disk space is below the reserve for other users of the disk.
    pub fn is_disk_nearly_full(&self) -> bool {
        self.shared.disk.is_nearly_full(self.shared.keep_free)
    }

    /// Whether disk writes are failing.
    pub fn is_failing(&self) -> bool {
        self.shared.failing.load(Relaxed)
    }

    /// Waits until every batch in the WAL is stored or rejected.
    pub async fn emptied(&self) {
        let emptied = self.shared.emptied.notified();
        tokio::pin!(emptied);
        emptied.as_mut().enable();
        if self.shared.metrics.batches.load(Relaxed) > 0 {
            emptied.await;
        }
    }

    pub fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    /// A batch's size in the WAL.
    pub(crate) fn cost(batch: &wire::Batch) -> u64 {
        batch.payload.len() as u64 + ENTRY_OVERHEAD_BYTES
    }

    pub(crate) fn key(&self, id: BatchId) -> Key {
        Key { order: self.shared.next.fetch_add(1, Relaxed), id }
    }

    /// Queues an entry for the next group.
    pub(crate) fn append(&self, entry: Entry) {
        self.shared.metrics.bytes.fetch_add(Self::cost(&entry.batch), Relaxed);
        self.shared.metrics.batches.fetch_add(1, Relaxed);
        self.queue().entries.push_back(entry);
    }

    /// Queues the removal of an entry.
    pub(crate) fn remove(&self, entry: EntryRef) {
        self.shared.metrics.bytes.fetch_sub(entry.bytes, Relaxed);
        if self.shared.metrics.batches.fetch_sub(1, Relaxed) == 1 {
            self.shared.emptied.notify_waiters();
        }
        self.queue().changes.delete(ColumnFamily::Wal, entry.key.encode());
    }

    /// Reads an entry; `None` if it is corrupt. Blocks on disk I/O.
    pub(crate) fn read(&self, entry: EntryRef) -> Result<Option<wire::Batch>, Error> {
        let value = self.shared.disk.get(ColumnFamily::Wal, &entry.key.encode())?;
        Ok(value.and_then(|value| wire::Batch::decode(value.as_slice()).ok()))
    }

    /// Takes as much from the queue as fits in one write; `None` if it is empty.
    pub fn take_group(&self) -> Option<Group> {
        let mut queue = self.queue();
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < GROUP_BYTES_MAX
            && let Some(entry) = queue.entries.pop_front()
        {
            bytes += entry.batch.payload.len();
            entries.push(entry);
        }
        let mut changes = std::mem::take(&mut queue.changes);
        drop(queue);
        for entry in &entries {
            changes.put(ColumnFamily::Wal, entry.key.encode(), entry.batch.encode_to_vec());
        }
        let generation = self.shared.generations.load(Relaxed);
        (!changes.is_empty()).then_some(Group { entries, changes, generation })
    }

    /// Makes one attempt to write a group. On success, all of it is on disk. Blocks.
    pub(crate) fn write(&self, group: &Group) -> Result<(), WriteError> {
        let _writing = self.shared.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if group.generation != self.shared.generations.load(Relaxed) {
            return Err(WriteError::Stale);
        }
        let written = self.shared.disk.apply(&group.changes, group.durability());
        match &written {
            Ok(()) => {
                if self.shared.failing.swap(false, Relaxed) {
                    tracing::info!("the WAL is writable again");
                }
                self.shared.metrics.syncs.fetch_add(u64::from(!group.entries.is_empty()), Relaxed);
                self.reclaim();
            }
            Err(error) => self.failed(error),
        }
        Ok(written?)
    }

    fn failed(&self, error: &(dyn std::error::Error + 'static)) {
        self.shared.metrics.write_errors.fetch_add(1, Relaxed);
        if !self.shared.failing.swap(true, Relaxed) {
            tracing::error!(
                error,
                "cannot write to the WAL: not accepting batches from agents until it recovers (is the disk \
                 full?)"
            );
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("metrics", &self.shared.metrics).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
