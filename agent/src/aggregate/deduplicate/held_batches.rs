//! Holds batches of the request log back until duplicates among their rows are marked.
//!
//! The log has a row for each observation of a request, and one per side counts (`deduplicate`). A better
//! observation may arrive shortly after a row was written, so a finished batch is held for that long.

use std::collections::VecDeque;

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::column_name;

use crate::aggregate::Chunk;
use crate::aggregate::columns::{Builder, Requests};

/// How long a finished batch is held: longer than a decision is deferred.
const HOLD_US: u64 = 1_000_000;

/// A row's position.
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
    /// Finished batches with their release time, oldest first.
    held: VecDeque<(u64, Builder<Requests>)>,
}

impl RequestLog {
    pub(in crate::aggregate) fn new() -> Self {
        Self { open: Builder::new(&L7_FLOW_LOG), number: 0, held: VecDeque::new() }
    }

    /// The row that was added last.
    pub(in crate::aggregate) fn last_row(&self) -> Row {
        Row { batch: self.number, row: self.open.rows().saturating_sub(1) }
    }

    /// Marks a row as a duplicate, unless its batch was released.
    pub(in crate::aggregate) fn mark_duplicate(&mut self, Row { batch, row }: Row) {
        let age = usize::try_from(self.number - batch).unwrap_or(usize::MAX);
        let builder = match age {
            0 => Some(&mut self.open),
            age => self.held.len().checked_sub(age).map(|at| &mut self.held[at].1),
        };
        if let Some(builder) = builder {
            builder.columns.set_at(row, column_name!(duplicate), true);
        }
    }

    /// Finishes the open batch.
    pub(in crate::aggregate) fn cut(&mut self, now: u64) {
        if self.open.rows() > 0 {
            let complete = std::mem::replace(&mut self.open, Builder::new(&L7_FLOW_LOG));
            self.held.push_back((now.saturating_add(HOLD_US), complete));
            self.number += 1;
        }
    }

    pub(in crate::aggregate) fn cut_opened_before(&mut self, limit: u64, now: u64) {
        if self.open.opened_before(limit) {
            self.cut(now);
        }
    }

    /// Releases the batches that are due.
    pub(in crate::aggregate) fn take(&mut self, now: u64, chunks: &mut Vec<Chunk>) {
        while let Some((_, mut builder)) = self.held.pop_front_if(|(due, _)| *due <= now) {
            builder.cut(chunks);
        }
    }

    pub(in crate::aggregate) fn is_empty(&self) -> bool {
        self.open.rows() == 0 && self.held.is_empty()
    }
}
