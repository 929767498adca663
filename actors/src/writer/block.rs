//! A single-partition block, and the batches that its rows came from. No I/O.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::Range,
    sync::Arc,
};

use metaflow_schema::{
    ColumnData,
    rows::SchemaMismatch,
    tables::telemetry::{INSERT_HASH_BITS, INSERT_ID},
};

use crate::runtime::rows::{BatchId, Rows};
use crate::store::Pushes;

/// An insert's ID advances in steps of this time while it is retried. Tails would not find it with an old
/// one, and mirrors should agree on it although their attempts begin at slightly different times.
const RESTAMP_INTERVAL_MS: u64 = 10_000;

/// One batch's rows within a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) id: BatchId,
    pub(super) rows: Range<u32>,
    /// It may already be stored.
    pub(super) maybe_duplicate: bool,
}

/// Rows that are inserted together.
#[derive(Debug, Clone)]
pub(super) struct Block {
    pub(super) partition: u32,
    /// Shared by the inserts into several servers.
    pub(super) rows: Arc<Rows>,
    pub(super) chunks: Vec<Chunk>,
}

impl Block {
    pub(super) fn new(partition: u32, id: BatchId, maybe_duplicate: bool, rows: Rows) -> Self {
        let chunks = vec![Chunk { id, rows: 0..count(&rows), maybe_duplicate }];
        Self { partition, rows: Arc::new(rows), chunks }
    }

    /// Appends another block of the same table and partition.
    pub(super) fn append(&mut self, other: Self) -> Result<(), SchemaMismatch> {
        let shift = count(&self.rows);
        Arc::make_mut(&mut self.rows).append(Arc::unwrap_or_clone(other.rows))?;
        self.chunks.extend(
            other
                .chunks
                .into_iter()
                .map(|chunk| Chunk { rows: chunk.rows.start + shift..chunk.rows.end + shift, ..chunk }),
        );
        Ok(())
    }

    pub(super) fn maybe_duplicate(&self) -> Vec<BatchId> {
        self.chunks.iter().filter(|chunk| chunk.maybe_duplicate).map(|chunk| chunk.id).collect()
    }

    pub(super) fn ids(&self) -> Vec<BatchId> {
        self.chunks.iter().map(|chunk| chunk.id).collect()
    }

    /// Gives the rows the ID of an insert that begins now, if their table has one.
    pub(super) fn stamp(&mut self, now_ms: u64) {
        let Some(ColumnData::U64(ids)) = self.rows.column(INSERT_ID) else { return };
        let previous = ids.first().copied().unwrap_or(0);
        let time_ms = match previous >> INSERT_HASH_BITS {
            0 => now_ms,
            first_ms => now_ms.max(first_ms) - now_ms.saturating_sub(first_ms) % RESTAMP_INTERVAL_MS,
        };
        let mut hasher = DefaultHasher::new();
        (self.partition, self.ids()).hash(&mut hasher);
        let id = time_ms << INSERT_HASH_BITS | hasher.finish() >> (u64::BITS - INSERT_HASH_BITS);
        // Rows that mirrors share are copied only if this differs.
        if id != previous {
            Arc::make_mut(&mut self.rows).fill(INSERT_ID, id);
        }
    }

    /// Marks all batches as possibly stored by another node.
    pub(super) fn mark_maybe_duplicate(&mut self) {
        for chunk in &mut self.chunks {
            chunk.maybe_duplicate = true;
        }
    }

    /// Removes the stored batches and marks the rest as not duplicates. Returns `None` if nothing is left.
    pub(super) fn without(self, stored: &HashSet<BatchId>) -> Option<Self> {
        let mut left = if stored.is_empty() {
            self
        } else {
            let kept: Vec<_> = self.chunks.iter().filter(|chunk| !stored.contains(&chunk.id)).collect();
            self.pick(&kept)?
        };
        for chunk in &mut left.chunks {
            chunk.maybe_duplicate = false;
        }
        Some(left)
    }

    /// Removes the pushed rows whose key is `known` or repeats that of an earlier row. Returns the batches
    /// that have no rows left.
    pub(super) fn remove_retries(&mut self, mut known: HashSet<u64>) -> Vec<BatchId> {
        let keys = Pushes::keys_of(&self.rows);
        let (mut kept, mut emptied) = (Vec::with_capacity(keys.len()), Vec::new());
        known.reserve(keys.len());
        let mut is_new =
            |row: &u32| keys.get(*row as usize).is_none_or(|key| *key == 0 || known.insert(*key));
        let end = |kept: &[u32]| u32::try_from(kept.len()).unwrap_or(u32::MAX);
        self.chunks.retain_mut(|chunk| {
            let start = end(&kept);
            kept.extend(chunk.rows.clone().filter(&mut is_new));
            chunk.rows = start..end(&kept);
            emptied.extend(chunk.rows.is_empty().then_some(chunk.id));
            !chunk.rows.is_empty()
        });
        if kept.len() < self.rows.len() {
            self.rows = Arc::new(self.rows.select(&kept));
        }
        emptied
    }

    /// Bisects the block by batch. Returns `None` if it has only one batch.
    pub(super) fn halves(&self) -> Option<(Self, Self)> {
        let (first, second) = self.chunks.split_at(self.chunks.len() / 2);
        Some((self.pick(&first.iter().collect::<Vec<_>>())?, self.pick(&second.iter().collect::<Vec<_>>())?))
    }

    fn pick(&self, chunks: &[&Chunk]) -> Option<Self> {
        if chunks.is_empty() {
            return None;
        }
        let mut rows = Vec::new();
        let mut picked = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let start = u32::try_from(rows.len()).unwrap_or(u32::MAX);
            rows.extend(chunk.rows.clone());
            let end = u32::try_from(rows.len()).unwrap_or(u32::MAX);
            picked.push(Chunk { rows: start..end, ..(*chunk).clone() });
        }
        Some(Self { partition: self.partition, rows: Arc::new(self.rows.select(&rows)), chunks: picked })
    }
}

/// Splits a batch by partition.
pub(super) fn split(id: BatchId, maybe_duplicate: bool, rows: Rows) -> Vec<Block> {
    let Some(first) = rows.partitions().next() else { return Vec::new() };
    if rows.partitions().all(|partition| partition == first) {
        return vec![Block::new(first, id, maybe_duplicate, rows)];
    }
    let mut partitions: Vec<(u32, Vec<u32>)> = Vec::new();
    for (row, partition) in (0..).zip(rows.partitions()) {
        match partitions.iter_mut().find(|(known, _)| *known == partition) {
            Some((_, rows)) => rows.push(row),
            None => partitions.push((partition, vec![row])),
        }
    }
    partitions
        .into_iter()
        .map(|(partition, chosen)| Block::new(partition, id, maybe_duplicate, rows.select(&chosen)))
        .collect()
}

fn count(rows: &Rows) -> u32 {
    // Cannot overflow: a batch has at most 100,000 rows, and a block is flushed at 65,536 more.
    u32::try_from(rows.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{LOGS, NETWORK_MAP_1S};

    use super::*;

    const HOUR: u32 = 3_600;

    fn batch(seq: u64, seconds: &[u32]) -> (BatchId, Rows) {
        let rows = seconds.len();
        let columns =
            [("time", ColumnData::U32(seconds.to_vec())), ("batch_seq", ColumnData::U64(vec![seq; rows]))];
        (BatchId { agent_id: 1, seq }, Rows::with_columns(&NETWORK_MAP_1S, rows, columns).unwrap())
    }

    fn seqs(block: &Block) -> Vec<u64> {
        let Some(ColumnData::U64(seqs)) = block.rows.column("batch_seq") else { panic!("no batches") };
        seqs.clone()
    }

    #[test]
    fn an_insert_id_is_recent_and_the_same_on_mirrors() {
        let id = |seq, attempts_ms: &[u64]| {
            let rows = Rows::with_columns(&LOGS, 2, []).unwrap();
            let mut block = Block::new(0, BatchId { agent_id: 1, seq }, false, rows);
            attempts_ms.iter().for_each(|now_ms| block.stamp(*now_ms));
            block.rows.column(INSERT_ID).unwrap().number(1).cast_unsigned()
        };
        assert_eq!(id(1, &[500, 507]), id(1, &[500, 4_000]));
        assert_ne!(id(1, &[500]), id(2, &[500]));
        assert_eq!(id(1, &[500, 3_607_000]) >> INSERT_HASH_BITS, 3_600_500);
    }

    #[test]
    fn a_batch_across_an_hour_becomes_two_blocks() {
        let (id, rows) = batch(1, &[HOUR - 1, HOUR, HOUR - 2]);
        let blocks = split(id, true, rows);
        let summary: Vec<_> =
            blocks.iter().map(|block| (block.partition, block.rows.len(), block.maybe_duplicate())).collect();
        assert_eq!(summary, [(0, 2, vec![id]), (1, 1, vec![id])]);
    }

    #[test]
    fn stored_batches_are_removed_and_the_rest_kept() {
        let mut block: Option<Block> = None;
        for seq in 1..=3 {
            let (id, rows) = batch(seq, &[1, 2]);
            for part in split(id, seq == 2, rows) {
                match &mut block {
                    Some(block) => block.append(part).unwrap(),
                    None => block = Some(part),
                }
            }
        }
        let block = block.unwrap();
        assert_eq!(block.maybe_duplicate(), [BatchId { agent_id: 1, seq: 2 }]);
        let (first, second) = block.halves().unwrap();
        assert_eq!((seqs(&first), seqs(&second)), (vec![1, 1], vec![2, 2, 3, 3]));
        assert!(first.halves().is_none());

        let left = block.without(&HashSet::from([BatchId { agent_id: 1, seq: 2 }])).unwrap();
        assert_eq!(seqs(&left), [1, 1, 3, 3]);
        assert_eq!(left.chunks[1].rows, 2..4);
        let all = left.chunks.iter().map(|chunk| chunk.id).collect();
        assert!(left.without(&all).is_none());
    }
}
