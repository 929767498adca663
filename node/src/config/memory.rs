//! The process-wide memory budget and how it is divided.
//!
//! It excludes embedded ClickHouse, which is a separate process with its own limits, and query results, which
//! take at most 64 MiB per running query.

use anyhow::ensure;
use serde::Deserialize;

use super::{GIB, MIB, Size};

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

/// Memory settings for the node process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Memory {
    /// Memory limit for the process, covering rows in flight, the local database and the program itself.
    /// Default: a quarter of the machine's memory, at most 1 GiB.
    pub budget: Option<Size>,
}

/// The parts of the budget, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Split {
    pub(crate) total: usize,
    /// For rows in flight between the socket and ClickHouse.
    pub(crate) rows: usize,
    /// For the local database's buffers and cache.
    pub(crate) database: usize,
}

impl Memory {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.budget.is_none_or(|budget| budget.0 >= BUDGET_MIN),
            "memory.budget must be at least {}MiB to fit a full batch",
            BUDGET_MIN / MIB
        );
        Ok(())
    }

    /// Divides the configured budget, or this machine's default.
    pub(crate) fn split(&self) -> Split {
        split(self.budget.map_or_else(default_budget, |size| size.0))
    }
}

fn split(total: u64) -> Split {
    let database = (total / 8).clamp(DATABASE_MIN, DATABASE_MAX);
    let rows = total.saturating_sub(PROGRAM + database).max(ROWS_MIN);
    let bytes = |size| usize::try_from(size).unwrap_or(usize::MAX);
    Split { total: bytes(total), rows: bytes(rows), database: bytes(database) }
}

fn default_budget() -> u64 {
    let info = rustix::system::sysinfo();
    let memory = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    (memory / 4).clamp(BUDGET_MIN, GIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_split_with_most_going_to_rows() {
        let mib = |size: u64| usize::try_from(size * MIB).unwrap();
        for (total, rows, database) in [(160, 64, 32), (192, 96, 32), (1024, 832, 128), (65_536, 65_344, 128)]
        {
            let expected = Split { total: mib(total), rows: mib(rows), database: mib(database) };
            assert_eq!(split(total * MIB), expected);
        }
    }
}
