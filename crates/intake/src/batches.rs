//! Cuts one table's rows into batches that are within all of a node's limits.

use std::collections::BTreeMap;

use metaflow_wire::{BatchBuilder, Layout, encode_batch};

use crate::{Output, Receipt};

/// Limit on a row's strings, including 16 bytes for each label or attribute. Any batch may repeat 256 KiB of
/// strings, so such a row always fits into one of its own.
pub(crate) const ROW_BYTES_MAX: usize = 250 << 10;
/// A larger row could exceed the room that [`BatchBuilder::is_near_limit`] leaves.
const SHARED_ROW_BYTES_MAX: usize = 60 << 10;
/// Half of what a batch may have even if it does not compress.
const BATCH_BYTES: usize = 2 << 20;
/// Consecutive partitions that share batches. Nodes refuse a batch with more than 100.
const PARTITIONS_MAX: u32 = 64;

pub(crate) struct Batches<L> {
    /// By range of partitions.
    open: BTreeMap<u32, OpenBatch<L>>,
    outputs: Vec<Output>,
}

pub(crate) struct OpenBatch<L> {
    pub(crate) builder: BatchBuilder<L>,
    pub(crate) receipt: Receipt,
}

impl<L: Layout> Batches<L> {
    pub(crate) fn new() -> Self {
        Self { open: BTreeMap::new(), outputs: Vec::new() }
    }

    /// Begins a row with this Unix time and at most `bytes` of strings, and returns its batch.
    pub(crate) fn begin_row(&mut self, second: i64, bytes: usize) -> &mut OpenBatch<L> {
        let range = L::TABLE.partition.of(u32::try_from(second).unwrap_or(0)) / PARTITIONS_MAX;
        let open = self.open.entry(range).or_insert_with(OpenBatch::new);
        let builder = &open.builder;
        if bytes > SHARED_ROW_BYTES_MAX || builder.is_near_limit() || builder.bytes() >= BATCH_BYTES {
            self.outputs.extend(std::mem::replace(open, OpenBatch::new()).finish());
        }
        open.builder.begin_row();
        open
    }

    pub(crate) fn finish(self) -> impl Iterator<Item = Output> {
        self.outputs.into_iter().chain(self.open.into_values().filter_map(OpenBatch::finish))
    }
}

impl<L: Layout> OpenBatch<L> {
    fn new() -> Self {
        Self { builder: BatchBuilder::default(), receipt: Receipt::default() }
    }

    fn finish(self) -> Option<Output> {
        let Self { builder, receipt } = self;
        let rows = u32::try_from(builder.rows()).expect("batches are cut at the row limit");
        (rows > 0).then(|| Output { batch: encode_batch(0, 0, L::TABLE, rows, &builder.finish()), receipt })
    }
}
