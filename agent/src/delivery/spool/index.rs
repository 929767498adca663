//! The index of the batches in the spool, and the operations that the sender needs: read, receive, commit,
//! reject.

use std::{collections::BTreeMap, io, os::unix::fs::FileExt as _};

use bytes::Bytes;
use metaflow_schema::texts::shortened;
use metaflow_wire::Batch;

use super::{Spool, Stats, identity, record};
use crate::metrics::{Losses, reason};

/// Position and state of a durable batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub ordinal: u32,
    pub offset: u64,
    pub bytes: usize,
    pub rows: u32,
    /// The batch was sent before and may have reached a node.
    pub resent: bool,
    /// The batch is in a node's WAL.
    pub received: bool,
}

/// Batches by sequence number.
#[derive(Debug, Default)]
pub(super) struct Index {
    entries: BTreeMap<u64, Entry>,
    /// Total size of all batches.
    bytes: u64,
}

impl Index {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn last_seq(&self) -> Option<u64> {
        self.entries.last_key_value().map(|(seq, _)| *seq)
    }

    pub(super) fn insert(&mut self, seq: u64, entry: Entry) -> Option<Entry> {
        self.bytes += entry.bytes as u64;
        let earlier = self.entries.insert(seq, entry);
        self.bytes -= earlier.map_or(0, |earlier| earlier.bytes as u64);
        earlier
    }

    /// Removes the batches in a range. The range comes from a node and may be huge, so only existing entries
    /// are visited.
    pub(super) fn take_range(&mut self, first: u64, last: u64) -> Vec<(u64, Entry)> {
        if first > last {
            return Vec::new();
        }
        let seqs = self.entries.range(first..=last).map(|(seq, _)| *seq).collect();
        self.take(seqs)
    }

    pub(super) fn take_segment(&mut self, ordinal: u32) -> Vec<(u64, Entry)> {
        let of_segment = self.entries.iter().filter(|(_, entry)| entry.ordinal == ordinal);
        let seqs = of_segment.map(|(seq, _)| *seq).collect();
        self.take(seqs)
    }

    fn take(&mut self, seqs: Vec<u64>) -> Vec<(u64, Entry)> {
        let taken: Vec<_> =
            seqs.into_iter().filter_map(|seq| Some((seq, self.entries.remove(&seq)?))).collect();
        self.bytes -= taken.iter().map(|(_, entry)| entry.bytes as u64).sum::<u64>();
        taken
    }
}

impl Spool {
    /// Sequence number and size of the first durable batch after `after`.
    pub fn next_after(&self, after: Option<u64>) -> Option<(u64, usize)> {
        let first = after.map_or(Some(0), |after| after.checked_add(1))?;
        self.index.entries.range(first..).next().map(|(seq, entry)| (*seq, entry.bytes))
    }

    /// Reads a batch for sending. Returns `None` if it is gone or corrupt; a corrupt batch is counted and
    /// removed.
    pub fn read(&mut self, seq: u64) -> io::Result<Option<Batch>> {
        let Some(entry) = self.index.entries.get_mut(&seq) else { return Ok(None) };
        let resent = std::mem::replace(&mut entry.resent, true);
        let entry = *entry;
        let Some(segment) = self.segments.get(&entry.ordinal) else { return Ok(None) };
        let mut bytes = vec![0; entry.bytes];
        match segment.file.read_exact_at(&mut bytes, entry.offset) {
            // The file was truncated, which makes the record invalid.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bytes.clear(),
            result => result?,
        }
        let Some(mut batch) = record::decode_record(Bytes::from(bytes)).filter(|batch| batch.seq == seq)
        else {
            self.stats.corrupt_records += 1;
            self.losses.add(reason::SPOOL_CORRUPT, entry.rows.into());
            self.finish(seq, seq);
            return Ok(None);
        };
        if batch.agent_id == 0 {
            // The batch was encoded before the agent had an ID.
            let first = identity::read_number(&self.config.data_dir.join("agent-id-first"))?;
            batch.agent_id = first.unwrap_or(self.agent_id);
        }
        if self.void_agent_ids.contains(&batch.agent_id) {
            // The ID is from another cluster or was lost with a node, so no node would accept it.
            batch.agent_id = self.agent_id;
        }
        batch.resent = resent;
        Ok(Some(batch))
    }

    /// Records that these batches are in a node's WAL.
    pub fn receive(&mut self, first: u64, last: u64) {
        if first <= last {
            self.index.entries.range_mut(first..=last).for_each(|(_, entry)| entry.received = true);
        }
    }

    /// Marks batches that are stored in ClickHouse as done and removes them from the index.
    pub fn commit(&mut self, first: u64, last: u64) {
        let done = self.finish(first, last);
        self.stats.committed_batches += done.len() as u64;
        self.stats.committed_rows += done.iter().map(|(_, entry)| u64::from(entry.rows)).sum::<u64>();
    }

    /// Handles a permanent rejection: marks the batch as done, removes it, and counts the loss with the
    /// node's reason.
    pub fn reject(&mut self, seq: u64, why: &str) {
        let why = shortened(why, 64);
        for (_, entry) in self.finish(seq, seq) {
            self.losses.add(&format!("{}: {why}", reason::REJECTED), entry.rows.into());
        }
    }

    fn finish(&mut self, first: u64, last: u64) -> Vec<(u64, Entry)> {
        let done = self.index.take_range(first, last);
        // Write one mark for each run of consecutive numbers in a segment.
        let runs =
            done.chunk_by(|(seq, entry), (next, other)| *next == seq + 1 && other.ordinal == entry.ordinal);
        for run in runs {
            let (seq, entry) = run[0];
            let count = u32::try_from(run.len()).unwrap_or(u32::MAX);
            let Some(segment) = self.segments.get_mut(&entry.ordinal) else { continue };
            segment.live -= run.len();
            segment.live_rows -= run.iter().map(|(_, entry)| u64::from(entry.rows)).sum::<u64>();
            segment.save_pending();
            if let Err(error) = segment.mark(seq, count) {
                // Without the mark, the batch is resent after a restart, and the node finds that it is
                // already stored.
                tracing::warn!(seq, count, %error, "failed to mark batches as done");
            }
        }
        self.delete_finished();
        done
    }

    pub fn is_empty(&self) -> bool {
        self.index.len() == 0 && self.waiting.is_empty()
    }

    pub fn stats(&self) -> Stats {
        Stats {
            disk_bytes: self.disk_bytes(),
            pending_bytes: self.index.bytes + self.waiting_bytes as u64,
            batches: self.index.len(),
            waiting_batches: self.waiting.len(),
            ..self.stats
        }
    }

    pub fn losses(&self) -> &Losses {
        &self.losses
    }
}
