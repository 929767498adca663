//! Ingester metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Reasons why a batch was not accepted. The agent resends it.
pub const DROP_REASONS: [&str; 2] = ["wal_full", "stopped"];
pub(super) const WAL_FULL: usize = 0;
pub(super) const STOPPED: usize = 1;

#[derive(Debug, Default)]
pub struct Metrics {
    pub batches_accepted: AtomicU64,
    pub rows_accepted: AtomicU64,
    pub bytes_accepted: AtomicU64,
    /// Resent batches whose earlier copy was still in flight.
    pub duplicates: AtomicU64,
    pub committed: AtomicU64,
    /// Batches with an invalid envelope, and their rows.
    pub batches_rejected: AtomicU64,
    pub rows_rejected: AtomicU64,
    /// Batches rejected by the labeler or ClickHouse.
    pub rejected_later: AtomicU64,
    /// Indexed by [`DROP_REASONS`].
    pub batches_dropped: [AtomicU64; DROP_REASONS.len()],
    /// Batches that are in the WAL but not in memory.
    pub waiting: AtomicU64,
    /// Acks that could not be delivered to a stream.
    pub acks_unsent: AtomicU64,
}

impl Metrics {
    pub(super) fn accepted(&self, rows: u64, bytes: u64) {
        self.batches_accepted.fetch_add(1, Relaxed);
        self.rows_accepted.fetch_add(rows, Relaxed);
        self.bytes_accepted.fetch_add(bytes, Relaxed);
    }

    pub(super) fn rejected(&self, rows: u64) {
        self.batches_rejected.fetch_add(1, Relaxed);
        self.rows_rejected.fetch_add(rows, Relaxed);
    }

    pub(super) fn dropped(&self, reason: usize) {
        self.batches_dropped[reason].fetch_add(1, Relaxed);
    }
}
