//! The messages that pipeline actors exchange as a batch moves from the socket to ClickHouse.

use std::sync::Arc;

pub use metaflow_schema::Rows;
use metaflow_wire as wire;

use crate::runtime::memory::Permit;

/// A batch's idempotency key. It is stored on every row, so the tables themselves record which batches are
/// stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BatchId {
    pub agent_id: u32,
    pub seq: u64,
}

/// A batch that is durable in the WAL.
#[derive(Debug)]
pub struct Accepted {
    pub id: BatchId,
    pub batch: wire::Batch,
    /// It may have been inserted before (resent, or replayed at startup), so the writer checks ClickHouse
    /// first.
    pub maybe_duplicate: bool,
    pub permit: Permit,
}

/// A batch with every column of its table filled.
#[derive(Debug)]
pub struct Labeled {
    pub id: BatchId,
    pub rows: Rows,
    pub maybe_duplicate: bool,
    pub permit: Permit,
}

/// A batch's outcome, reported to the ingester and from there to the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Stored in ClickHouse.
    Committed(BatchId),
    /// Malformed, so it will never be stored. The rows are counted as lost.
    Rejected(BatchId, String),
}

/// The callback for reporting a batch's outcome. Never blocks.
pub type Report = Arc<dyn Fn(Outcome) + Send + Sync>;
