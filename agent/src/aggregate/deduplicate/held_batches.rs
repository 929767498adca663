//! Holds batches of the request log back until duplicates among their rows are marked.
//!
//! The log has a row for each view of a request, and one per side counts (`deduplicate`). A better view may
//! come a moment after a row was written. So a batch that is complete rests for that moment, and its rows can
//! still be marked as duplicates.

use std::collections::VecDeque;

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::column_name;

use crate::aggregate::Chunk;
use crate::aggregate::columns::{Builder, Requests};

/// How long a complete batch rests: longer than a view waits for a better one.
const REST_US: u64 = 1_000_000;

/// Where a row is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::aggregate) struct Row {
    batch: u64,
    row: usize,
}

#[derive(Debug)]
pub(in crate::aggregate) struct RequestLog {
    pub(in crate::aggregate) open: Builder<Requests>,
    /// Number of the open batch.
    number: u64,
    /// Complete batches with the time when they can go; the oldest first.
    resting: VecDeque<(u64, Builder<Requests>)>,
}

impl RequestLog {
    pub(in crate::aggregate) fn new() -> Self {
        Self { open: Builder::new(&L7_FLOW_LOG), number: 0, resting: VecDeque::new() }
    }

    /// The row that was added last.
    pub(in crate::aggregate) fn last_row(&self) -> Row {
        Row { batch: self.number, row: self.open.rows().saturating_sub(1) }
    }

    /// Marks a row whose request another row counts. Nothing happens if it has gone.
    pub(in crate::aggregate) fn mark_duplicate(&mut self, Row { batch, row }: Row) {
        let age = usize::try_from(self.number - batch).unwrap_or(usize::MAX);
        let builder = match age {
            0 => Some(&mut self.open),
            age => self.resting.len().checked_sub(age).map(|at| &mut self.resting[at].1),
        };
        if let Some(builder) = builder {
            builder.columns.set_at(row, column_name!(duplicate), true);
        }
    }

    /// Completes the open batch.
    pub(in crate::aggregate) fn cut(&mut self, now: u64) {
        if self.open.rows() > 0 {
            let complete = std::mem::replace(&mut self.open, Builder::new(&L7_FLOW_LOG));
            self.resting.push_back((now.saturating_add(REST_US), complete));
            self.number += 1;
        }
    }

    pub(in crate::aggregate) fn cut_opened_before(&mut self, limit: u64, now: u64) {
        if self.open.opened_before(limit) {
            self.cut(now);
        }
    }

    /// Hands out the batches that have rested.
    pub(in crate::aggregate) fn take(&mut self, now: u64, chunks: &mut Vec<Chunk>) {
        while let Some((_, mut builder)) = self.resting.pop_front_if(|(due, _)| *due <= now) {
            builder.cut(chunks);
        }
    }

    pub(in crate::aggregate) fn is_empty(&self) -> bool {
        self.open.rows() == 0 && self.resting.is_empty()
    }
}
