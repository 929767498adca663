//! The process-wide memory budget and how it is divided.
//!
//! It excludes embedded ClickHouse, which is a separate process with its own limits, and query results, which
//! take at most 64 MiB per running query. The cache of pages may take a quarter of the budget on top of it.

use anyhow::ensure;
use metaflow_intake_formats::Limits;
use serde::Deserialize;

use super::{Config, GIB, MIB, Receivers, Size};

/// Baseline for the program itself: code, runtime, connections, a small cluster's tag values and inventory,
/// and allocator overhead. Measured: 50 MiB resident after startup, all included.
const PROGRAM: u64 = 64 * MIB;
/// Maximum share for the node's local database. With more, it would accept data faster than any disk can
/// write it.
const DATABASE_MAX: u64 = 128 * MIB;
/// Minimum share for the node's local database: one group commit and the buffer that receives it.
const DATABASE_MIN: u64 = 32 * MIB;
/// Minimum share for rows: two maximum-size batches, decompressed. With less, one agent could block all
/// others.
const ROWS_MIN: u64 = 64 * MIB;
const BUDGET_MIN: u64 = PROGRAM + DATABASE_MIN + ROWS_MIN;
/// Memory for request bodies with the receivers' full limits: four of the largest.
const BODIES: u64 = 64 * MIB;
/// Memory to decode the largest request and convert it to batches.
const DECODER: u64 = 150 * MIB;
/// The receivers get at most this fraction of what rows would get, and leave them at least [`ROWS_KEPT`].
const RECEIVERS_DIVISOR: u64 = 3;
const ROWS_KEPT: u64 = 128 * MIB;

/// Memory settings for the node process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Memory {
    /// Memory limit for the process, covering rows in flight, the local database and the program itself.
    /// Default: a quarter of the machine's memory, at most 1 GiB.
    pub budget: Option<Size>,
}

/// The parts of the budget, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Split {
    pub(crate) total: usize,
    /// For rows in flight between the socket and ClickHouse.
    pub(crate) rows: usize,
    /// For the local database's buffers and cache.
    pub(crate) database: usize,
    pub(crate) receivers: ReceiverMemory,
}

/// The limits that keep the receivers within their part of the budget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReceiverMemory {
    /// For all bodies that are being received.
    pub(crate) bodies: usize,
    pub(crate) limits: Limits,
}

impl Memory {
    pub(super) fn check(&self, receivers: &Receivers) -> anyhow::Result<()> {
        ensure!(
            self.budget.is_none_or(|budget| budget.0 >= BUDGET_MIN),
            "memory.budget must be at least {}MiB to fit a full batch",
            BUDGET_MIN / MIB
        );
        let (total, decoders) = (self.total(), receivers.decoders.get() as u64);
        ensure!(decoders <= 1_024, "receivers.decoders must be 1 to 1024");
        ensure!(
            receivers.decoders <= Receivers::default().decoders || receivers_eighths(total, decoders) > 0,
            "receivers.decoders does not fit into {} MiB: lower it, or raise memory.budget",
            total / MIB
        );
        Ok(())
    }

    fn total(&self) -> u64 {
        self.budget.map_or_else(default_budget, |size| size.0)
    }
}

impl Config {
    /// Divides the configured budget, or this machine's default.
    pub(crate) fn memory_split(&self) -> Split {
        split(self.memory.total(), self.receivers.decoders.get() as u64)
    }

    /// The size limit for a request's body, if additional decoders have lowered it.
    pub(crate) fn lowered_body_bytes_max(&self) -> Option<usize> {
        let usual = split(self.memory.total(), Receivers::default().decoders.get() as u64);
        let own = self.memory_split().receivers.limits.body_bytes_max;
        (own < usual.receivers.limits.body_bytes_max).then_some(own)
    }
}

fn database_bytes(total: u64) -> u64 {
    (total / 8).clamp(DATABASE_MIN, DATABASE_MAX)
}

/// What rows and receivers share.
fn shared_bytes(total: u64) -> u64 {
    total.saturating_sub(PROGRAM + database_bytes(total)).max(ROWS_MIN)
}

/// What the receivers take with their full limits.
fn receivers_bytes_max(decoders: u64) -> u64 {
    BODIES + decoders * DECODER
}

/// How many eighths of their full limits the receivers have room for.
fn receivers_eighths(total: u64, decoders: u64) -> u64 {
    let shared = shared_bytes(total);
    let room = (shared / RECEIVERS_DIVISOR).min(shared.saturating_sub(ROWS_KEPT));
    (room / (receivers_bytes_max(decoders) / 8)).min(8)
}

fn split(total: u64, decoders: u64) -> Split {
    let eighths = receivers_eighths(total, decoders);
    let rows = shared_bytes(total) - receivers_bytes_max(decoders) / 8 * eighths;
    let bytes = |size| usize::try_from(size).unwrap_or(usize::MAX);
    // The smallest budgets have no room for receivers, which then get the lowest limits on top of it.
    let (scaled, full) = (|size: usize| size / 8 * bytes(eighths.max(1)), Limits::default());
    let limits = Limits {
        body_bytes_max: scaled(full.body_bytes_max),
        decompressed_bytes_max: scaled(full.decompressed_bytes_max),
        decoded_bytes_max: scaled(full.decoded_bytes_max),
        ..full
    };
    let receivers = ReceiverMemory { bodies: scaled(bytes(BODIES)), limits };
    Split { total: bytes(total), rows: bytes(rows), database: bytes(database_bytes(total)), receivers }
}

fn default_budget() -> u64 {
    (metaflow_engine::machine::memory_bytes() / 4).clamp(BUDGET_MIN, GIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_split_with_most_going_to_rows() {
        let mib = |size: u64| usize::try_from(size * MIB).unwrap();
        for (total, decoders, rows, database, body) in [
            (160, 2, 64, 32, 2),
            (192, 2, 96, 32, 2),
            (1_024, 2, 559, 128, 12),
            (1_024, 1, 618, 128, 16),
            (65_536, 2, 64_980, 128, 16),
        ] {
            let split = split(total * MIB, decoders);
            assert_eq!([split.total, split.rows, split.database], [total, rows, database].map(mib));
            let ReceiverMemory { bodies, limits } = split.receivers;
            assert_eq!([limits.body_bytes_max, bodies], [body, 4 * body].map(mib));
        }
    }
}
