//! The spool: keeps batches on disk until the store has them.
//!
//! Rules, each of which has a test that provokes the failure:
//! * A batch gets its number once, and is handed out only when its record is synced. A number is never used
//!   for another batch. Each start begins a generation of numbers, so it does not matter which ones were
//!   used before a crash.
//! * The files may have been copied to another host, together with the agent's id. Then both send what was
//!   in them, which nodes store once, and what comes later has other numbers on each host: a generation
//!   begins at a random number ([`Config::first_counter`]), because clones often start in the same second.
//! * A batch is deleted only when it is marked as committed or refused, or when the spool is full. Then the
//!   oldest go first, counted as `spool_full`.
//! * After a crash, an incomplete record at the end is cut off, damaged records are skipped and counted, and
//!   all batches without a mark are sent again (`resent`).
//! * Rows in a segment that was truncated, overwritten or deleted are counted as `spool_corrupt`.
//! * Batches that cannot be written (the disk is full) wait in bounded memory; beyond that the oldest are
//!   dropped, counted as `disk_full`.
//!
//! Files: `SPOOL/<ordinal>.segment` (header, records), `SPOOL/<ordinal>.marks`, and beside the spool
//! `generation`, `checkpoint`, `regions`, `evicted`, `agent-id` and `agent-key`.
//!
//! This code has no threads, clock or network. The caller decides when to flush, in two steps
//! ([`Spool::begin_flush`] and [`Spool::end_flush`]), so that it holds no lock while the disk syncs.

mod checkpoint;
#[cfg(test)]
mod damage_tests;
mod evicted;
mod identity;
mod index;
mod key;
mod pending;
mod private;
mod record;
mod recovered;
mod regions;
mod segment;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::Arc,
};

use metaflow_wire::{Batch, Welcome, seq};

pub use checkpoint::Checkpoint;
pub use identity::generation_at;
pub use private::prepare_data_dir;
pub(crate) use recovered::Fingerprint;
pub use regions::Destination;

use crate::metrics::{Losses, reason};
use index::{Entry, Index};
use key::Key;
use record::SegmentHeader;
use regions::Regions;
use segment::Segment;

/// Maximum bytes written per flush, which bounds the size of the write buffer.
const FLUSH_BYTES_MAX: usize = 8 << 20;
/// The spool may use this much even on a nearly full disk, because all rows pass through it on their way to a
/// node.
const MIN_CAPACITY_BYTES: u64 = 32 << 20;
/// File listing agent IDs that the nodes do not recognize, up to `VOID_IDS_MAX` of them. If an ID is evicted
/// too early, a node reports it again.
const VOID_IDS_FILE: &str = "agent-id-void";
const VOID_IDS_MAX: usize = 16;

#[derive(Debug, Clone)]
pub struct Config {
    /// Directory for `spool/`, `generation` and `agent-id`; created if missing.
    pub data_dir: PathBuf,
    /// Maximum total size of all files.
    pub bytes_max: u64,
    /// Maximum number of batches, which bounds the in-memory index.
    pub batches_max: usize,
    /// Maximum memory for batches that are not written yet.
    pub memory_bytes_max: usize,
    /// First counter value of each generation. Random, except in tests.
    pub first_counter: u32,
}

impl Config {
    pub fn new(data_dir: PathBuf, bytes_max: u64) -> Self {
        Self { data_dir, bytes_max, batches_max: 500_000, memory_bytes_max: 32 << 20, first_counter: 0 }
    }

    /// One eighth of the size limit, so that deleting the oldest segment loses little data.
    fn segment_bytes(&self) -> u64 {
        (self.bytes_max / 8).clamp(4 << 10, 16 << 20)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("failed to open spool in {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("spool in {0} is locked by another process")]
    Locked(PathBuf),
}

/// Outcome of recovering the spool on open.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Recovery {
    pub batches: usize,
    pub corrupt_records: u64,
    pub torn_bytes: u64,
    /// Set if earlier generations are unknown. Batches must then be held until the second in which this
    /// generation began has passed.
    pub created: bool,
}

/// Statistics for status output and heartbeats.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Stats {
    /// Size of the files, including headers and batches that are already stored but not deleted yet.
    pub disk_bytes: u64,
    /// Size of the batches that are not stored yet.
    pub pending_bytes: u64,
    pub batches: usize,
    pub waiting_batches: usize,
    pub committed_batches: u64,
    pub committed_rows: u64,
    pub corrupt_records: u64,
}

/// A flush in progress: records are written but not synced.
#[derive(Debug)]
pub struct Flush {
    file: Arc<File>,
    ordinal: u32,
    batches: usize,
    bytes: u64,
}

impl Flush {
    /// Syncs the segment to disk. Call this without holding a lock.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[derive(Debug)]
pub struct Spool {
    config: Config,
    /// The current limit on the total size of all files.
    bytes_max: u64,
    directory: PathBuf,
    /// Held while the spool is open.
    _lock: File,
    generation: u32,
    next_counter: u32,
    agent_id: u32,
    agent_id_proof: Vec<u8>,
    key: Key,
    /// Agent IDs that the nodes do not recognize. Batches with these IDs are sent with the current ID
    /// instead.
    void_agent_ids: Vec<u32>,
    segments: BTreeMap<u32, Segment>,
    /// The segment being written. `None` after an error, until the next flush creates a new one.
    active: Option<u32>,
    next_ordinal: u32,
    index: Index,
    regions: Regions,
    /// The last batches of earlier runs, whether or not they are committed.
    pub(crate) recovered: recovered::Recovered,
    waiting: VecDeque<Batch>,
    waiting_bytes: usize,
    /// Number of waiting batches, oldest first, that the current flush is writing.
    flushing: usize,
    losses: Losses,
    /// The evicted rows that no node has been told of.
    unreported_rows: u32,
    stats: Stats,
}

impl Spool {
    /// Opens or creates the spool. `generation_now` is the result of [`generation_at`] for the current time.
    pub fn open(config: Config, generation_now: u32) -> Result<(Self, Recovery), OpenError> {
        let path = config.data_dir.clone();
        let directory = path.join("spool");
        let io_error = |source| OpenError::Io { path: path.clone(), source };
        prepare_data_dir(&path).map_err(io_error)?;
        let lock = File::create(path.join("lock")).map_err(io_error)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Err(OpenError::Locked(path)),
            Err(fs::TryLockError::Error(error)) => return Err(io_error(error)),
        }
        Self::recover(config, directory, lock, generation_now).map_err(io_error)
    }

    fn recover(config: Config, directory: PathBuf, lock: File, now: u32) -> io::Result<(Self, Recovery)> {
        let stored = identity::read_number(&config.data_dir.join("generation"))?;
        let agent_id = identity::read_number(&config.data_dir.join("agent-id"))?.unwrap_or(0);
        let mut spool = Self {
            bytes_max: config.bytes_max,
            directory,
            _lock: lock,
            generation: 0,
            next_counter: 0,
            agent_id,
            agent_id_proof: identity::read_proof(&config.data_dir.join("agent-id-proof"))?,
            key: Key::load_or_generate(&config.data_dir)?,
            void_agent_ids: identity::read_numbers(&config.data_dir.join(VOID_IDS_FILE))?,
            segments: BTreeMap::new(),
            active: None,
            next_ordinal: 0,
            index: Index::default(),
            regions: Regions::default(),
            recovered: recovered::Recovered::default(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            flushing: 0,
            losses: Losses::default(),
            unreported_rows: 0,
            stats: Stats::default(),
            config,
        };
        let (known, mut recovery) = spool.load_segments()?;
        spool.load_evicted()?;
        spool.regions = Regions::load(&spool.config.data_dir, spool.index.last_seq())?;
        recovery.created = stored.is_none() || stored != known;
        let highest = stored.max(known).unwrap_or(0);
        spool.begin_generation(now.max(highest.saturating_add(1)))?;
        if let Err(error) = spool.roll() {
            // The disk is full. Existing batches can still be sent, and the next flush retries.
            tracing::warn!(%error, "failed to create a spool segment");
        }
        recovery.batches = spool.index.len();
        Ok((spool, recovery))
    }

    /// Loads all segments. Returns their latest generation, or `None` if it cannot be determined.
    fn load_segments(&mut self) -> io::Result<(Option<u32>, Recovery)> {
        let mut recovery = Recovery::default();
        let mut last_seq: Option<u64> = None;
        let mut is_known = true;
        let mut expected = pending::read_all(&self.directory)?;
        for ordinal in segment::list(&self.directory)? {
            self.next_ordinal = ordinal.saturating_add(1);
            let (segment, scan, marks) = Segment::open(&self.directory, ordinal)?;
            self.segments.insert(ordinal, segment);
            recovery.corrupt_records += scan.corrupt_records;
            recovery.torn_bytes += scan.torn_bytes as u64;
            // Without a valid header, the segment's first sequence number is unknown.
            is_known &= scan.header.is_some_and(|header| header.ordinal == ordinal);
            last_seq = last_seq.max(scan.last_seq).max(scan.header.map(|header| header.first_seq));
            for (offset, header) in scan.records {
                self.recovered.push(&header);
                let entry = Entry {
                    ordinal,
                    offset: offset as u64,
                    bytes: header.record_bytes(),
                    rows: header.rows,
                    resent: true,
                    received: false,
                };
                self.insert_entry(header.seq, entry);
            }
            for (first, count) in marks {
                let gone =
                    self.index.take_range(first, first.saturating_add(u64::from(count).saturating_sub(1)));
                for (_, entry) in gone {
                    self.release_entry(&entry);
                }
            }
            let found = self.segments.get(&ordinal).map_or(0, |segment| segment.live_rows);
            let lost = match expected.remove(&ordinal) {
                Some(pending) if scan.corrupt_records > 0 || (scan.length as u64) < pending.bytes => {
                    u64::from(pending.rows).saturating_sub(found)
                }
                _ => scan.corrupt_rows,
            };
            self.count_damage(ordinal, lost);
        }
        for (ordinal, deleted) in expected {
            self.count_damage(ordinal, deleted.rows.into());
            pending::remove(&self.directory, ordinal)?;
        }
        self.segments.values().for_each(Segment::save_pending);
        self.stats.corrupt_records = recovery.corrupt_records;
        let generation =
            last_seq.filter(|_| is_known).map(|last| u32::try_from(last >> 32).unwrap_or(u32::MAX));
        Ok((generation, recovery))
    }

    fn count_damage(&mut self, segment: u32, rows: u64) {
        if rows > 0 {
            let spool = self.directory.display();
            tracing::error!(%spool, segment, rows, "lost rows in a damaged or missing spool segment");
            self.losses.add(reason::SPOOL_CORRUPT, rows);
        }
    }

    fn begin_generation(&mut self, generation: u32) -> io::Result<()> {
        identity::write_generation(&self.config.data_dir.join("generation"), generation)?;
        self.generation = generation;
        self.next_counter = self.config.first_counter;
        Ok(())
    }

    /// Allows the spool to grow to its configured size, or caps it at its current size.
    pub fn allow_growth(&mut self, may_grow: bool) {
        let present = self.disk_bytes().max(MIN_CAPACITY_BYTES).min(self.config.bytes_max);
        self.bytes_max = if may_grow { self.config.bytes_max } else { present };
    }

    /// Whether the spool is far from dropping batches.
    pub(crate) fn is_half_empty(&self) -> bool {
        self.stats().pending_bytes < self.bytes_max / 2 && self.index.len() < self.config.batches_max / 2
    }

    /// The ID that the nodes assigned to this agent, or 0 if it has none yet.
    pub fn agent_id(&self) -> u32 {
        self.agent_id
    }

    /// Persists the agent ID. Batches encoded without an ID belong to the first one ever assigned.
    pub fn set_agent_id(&mut self, agent_id: u32) -> io::Result<()> {
        if self.agent_id != agent_id {
            let first = self.config.data_dir.join("agent-id-first");
            if identity::read_number(&first)?.is_none() {
                identity::write_number(&first, agent_id)?;
            }
            identity::write_number(&self.config.data_dir.join("agent-id"), agent_id)?;
            self.agent_id = agent_id;
        }
        Ok(())
    }

    /// The proof that a node sent with the ID, or empty if there is none yet.
    pub fn agent_id_proof(&self) -> &[u8] {
        &self.agent_id_proof
    }

    /// Persists the identity assigned in a node's `Welcome`.
    pub fn store_identity(&mut self, welcome: &Welcome) -> io::Result<()> {
        let Welcome { agent_id, agent_id_proof, agent_id_unknown, .. } = welcome;
        let before = self.agent_id;
        if *agent_id_unknown && before != *agent_id {
            // This must come first. Otherwise, batches with the old ID would wait forever for a node that
            // recognizes it.
            self.void(before)?;
        }
        self.set_agent_id(*agent_id)?;
        if self.agent_id_proof != *agent_id_proof {
            identity::write_proof(&self.config.data_dir.join("agent-id-proof"), agent_id_proof)?;
            self.agent_id_proof.clone_from(agent_id_proof);
        }
        Ok(())
    }

    /// The secret that nodes derive this agent's identity from.
    pub fn key(&self) -> &[u8] {
        self.key.expose()
    }

    /// Generates a new key, because another host has the same. The next Welcome brings an agent id for it.
    /// Batches that were sealed before keep the shared one until a node rejects it.
    pub fn replace_key(&mut self) -> io::Result<()> {
        self.key = Key::generate(&self.config.data_dir)?;
        self.set_agent_id(0)
    }

    /// Marks an ID as unknown to the nodes, so that its batches are sent with the current ID.
    pub fn invalidate_agent_id(&mut self, unknown: u32) -> io::Result<()> {
        if unknown == self.agent_id { Ok(()) } else { self.void(unknown) }
    }

    fn void(&mut self, agent_id: u32) -> io::Result<()> {
        let mut void = self.void_agent_ids.clone();
        void.retain(|known| *known != agent_id);
        void.push(agent_id);
        let forgotten = void.len().saturating_sub(VOID_IDS_MAX);
        void.drain(..forgotten);
        identity::write_numbers(&self.config.data_dir.join(VOID_IDS_FILE), &void)?;
        self.void_agent_ids = void;
        Ok(())
    }

    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Appends an encoded batch and returns its sequence number. It is sent once a flush has made it durable.
    /// `generation_now` is used when the current generation runs out of numbers. Returns `None` if no number
    /// is available, in which case the batch is dropped and counted.
    pub fn append(&mut self, mut batch: Batch, generation_now: u32) -> Option<u64> {
        if self.next_counter == u32::MAX
            && let Err(error) = self.begin_generation(generation_now.max(self.generation.saturating_add(1)))
        {
            tracing::warn!(%error, "failed to start a new spool generation");
            self.losses.add(reason::DISK_FULL, batch.rows.into());
            return None;
        }
        batch.seq = seq(self.generation, self.next_counter);
        batch.agent_id = self.agent_id;
        self.next_counter += 1;
        let number = batch.seq;
        self.waiting_bytes += record::record_bytes(&batch);
        self.waiting.push_back(batch);
        while self.waiting_bytes > self.config.memory_bytes_max && self.waiting.len() > self.flushing {
            if let Some(dropped) = self.waiting.remove(self.flushing) {
                self.waiting_bytes -= record::record_bytes(&dropped);
                self.losses.add(reason::DISK_FULL, dropped.rows.into());
            }
        }
        Some(number)
    }

    /// Takes back those of these batches that are still waiting. `seqs` is sorted, and no flush is running.
    pub(super) fn withdraw(&mut self, seqs: &[u64]) {
        self.waiting.retain(|batch| seqs.binary_search(&batch.seq).is_err());
        self.waiting_bytes = self.waiting.iter().map(record::record_bytes).sum();
    }

    /// Writes the waiting batches, or returns `None` if there are none. On error, all of them keep waiting.
    pub fn begin_flush(&mut self) -> io::Result<Option<Flush>> {
        if self.flushing > 0 || self.waiting.is_empty() {
            return Ok(None);
        }
        let flush_bytes_max =
            usize::try_from(self.config.segment_bytes()).unwrap_or(FLUSH_BYTES_MAX).min(FLUSH_BYTES_MAX);
        let mut buffer = Vec::new();
        let mut batches = 0;
        for batch in &self.waiting {
            if batches > 0 && buffer.len() + record::record_bytes(batch) > flush_bytes_max {
                break;
            }
            record::encode_record(batch, &mut buffer);
            batches += 1;
        }
        let bytes = buffer.len() as u64;
        self.evict_for(bytes, batches);
        let ordinal = match self.active {
            Some(ordinal) if self.segment_bytes(ordinal) + bytes <= self.config.segment_bytes() => ordinal,
            _ => self.roll()?,
        };
        let Some(segment) = self.segments.get(&ordinal) else { return Ok(None) };
        let file = Arc::clone(&segment.file);
        if let Err(error) = file.write_all_at(&buffer, segment.bytes) {
            self.abandon_tail(ordinal);
            return Err(error);
        }
        self.flushing = batches;
        Ok(Some(Flush { file, ordinal, batches, bytes }))
    }

    /// Completes a flush with the result of [`Flush::sync`]. Its batches can now be sent, or keep waiting if
    /// the sync failed.
    pub fn end_flush(&mut self, flush: Flush, synced: io::Result<()>) -> io::Result<()> {
        let Flush { file: _, ordinal, batches, bytes } = flush;
        self.flushing = 0;
        if let Err(error) = synced {
            self.abandon_tail(ordinal);
            return Err(error);
        }
        let Some(begin) = self.segments.get(&ordinal).map(|segment| segment.bytes) else { return Ok(()) };
        let mut offset = begin;
        for batch in self.waiting.drain(..batches).collect::<Vec<_>>() {
            let bytes = record::record_bytes(&batch);
            self.waiting_bytes -= bytes;
            let entry = Entry { ordinal, offset, bytes, rows: batch.rows, resent: false, received: false };
            self.insert_entry(batch.seq, entry);
            offset += bytes as u64;
        }
        if let Some(segment) = self.segments.get_mut(&ordinal) {
            segment.bytes = begin + bytes;
            segment.save_pending();
        }
        Ok(())
    }

    /// Performs both steps of a flush, for callers that hold no lock.
    pub fn flush(&mut self) -> io::Result<()> {
        while let Some(flush) = self.begin_flush()? {
            let synced = flush.sync();
            self.end_flush(flush, synced)?;
        }
        Ok(())
    }

    /// After a failed write or sync, the tail of the file is in an unknown state. Truncates it after the last
    /// durable record; the same batches are then written to a new segment with the same numbers. If
    /// truncation fails, the two copies are identical, which is harmless.
    fn abandon_tail(&mut self, ordinal: u32) {
        if let Some(segment) = self.segments.get(&ordinal)
            && let Err(error) = segment.file.set_len(segment.bytes)
        {
            tracing::warn!(ordinal, %error, "failed to truncate a spool segment");
        }
        self.active = None;
        self.delete_finished();
    }

    fn segment_bytes(&self, ordinal: u32) -> u64 {
        self.segments.get(&ordinal).map_or(0, |segment| segment.bytes)
    }

    /// Starts a new active segment.
    fn roll(&mut self) -> io::Result<u32> {
        let ordinal = self.next_ordinal;
        // Waiting batches already have numbers below the next one.
        let first_seq =
            self.waiting.front().map_or_else(|| seq(self.generation, self.next_counter), |batch| batch.seq);
        let segment = Segment::create(&self.directory, SegmentHeader { ordinal, first_seq })?;
        self.next_ordinal = ordinal.saturating_add(1);
        self.segments.insert(ordinal, segment);
        self.active = Some(ordinal);
        self.delete_finished();
        Ok(ordinal)
    }

    /// Deletes the oldest segments until this many more bytes and batches fit.
    fn evict_for(&mut self, bytes: u64, batches: usize) {
        loop {
            let is_full = self.disk_bytes() + bytes > self.bytes_max
                || self.index.len() + batches > self.config.batches_max;
            let Some((&oldest, _)) = self.segments.first_key_value() else { return };
            if !is_full {
                return;
            }
            if self.active == Some(oldest) {
                // This segment's header records which numbers were used, so it needs a successor before it
                // can be deleted.
                if self.segment_bytes(oldest) <= record::SEGMENT_HEADER as u64 || self.roll().is_err() {
                    return;
                }
                continue;
            }
            if self.segments.len() == 1 {
                return;
            }
            let mut rows = 0;
            for (_, entry) in self.index.take_segment(oldest) {
                // Batches that are in a node's WAL are not lost.
                rows += if entry.received { 0 } else { u64::from(entry.rows) };
            }
            self.delete_segment(oldest);
            self.count_evicted(rows);
        }
    }

    fn delete_finished(&mut self) {
        // The last segment is kept until it has a successor, because it records which numbers were used.
        let Some(active) = self.active else { return };
        let finished: Vec<u32> = self
            .segments
            .iter()
            .filter(|(ordinal, segment)| segment.live == 0 && **ordinal != active)
            .map(|(ordinal, _)| *ordinal)
            .collect();
        for ordinal in finished {
            self.delete_segment(ordinal);
        }
    }

    fn delete_segment(&mut self, ordinal: u32) {
        if let Some(segment) = self.segments.remove(&ordinal)
            && let Err(error) = segment.delete()
        {
            tracing::warn!(ordinal, %error, "failed to delete a spool segment");
        }
    }

    fn insert_entry(&mut self, seq: u64, entry: Entry) {
        if let Some(segment) = self.segments.get_mut(&entry.ordinal) {
            segment.live += 1;
            segment.live_rows += u64::from(entry.rows);
        }
        // If a batch is in two segments, the later copy wins.
        if let Some(earlier) = self.index.insert(seq, entry) {
            self.release_entry(&earlier);
        }
    }

    fn release_entry(&mut self, entry: &Entry) {
        if let Some(segment) = self.segments.get_mut(&entry.ordinal) {
            segment.live -= 1;
            segment.live_rows -= u64::from(entry.rows);
        }
    }

    fn disk_bytes(&self) -> u64 {
        self.segments.values().map(Segment::disk_bytes).sum()
    }
}
