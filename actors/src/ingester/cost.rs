//! What a batch is charged against the memory budget.

use metaflow_schema::Table;
use metaflow_wire as wire;

/// Minimum charge per batch, for its envelope and queue entries. Bounds the number of batches in the process.
pub const COST_MIN: usize = 4096;
/// Until a batch is in the WAL, its bytes are in memory three times: as received, as encoded, and in the
/// write batch.
pub(super) const INTAKE_COPIES: usize = 3;
/// Charge for a batch from entering the WAL until it is stored: its entries in `in_flight` and the queue, and
/// the streams waiting for it.
pub(super) const TRACKING_BYTES: usize = 256;

/// Memory that a batch uses until it is in the WAL, given its message size.
pub fn intake(message_bytes: usize) -> usize {
    (message_bytes * INTAKE_COPIES).max(COST_MIN)
}

/// Upper bound on a batch's memory in the pipeline: the payload, its columns and their lists, and its labeled
/// rows with strings, counted twice for encoding.
pub fn cost(batch: &wire::Batch) -> usize {
    let row_bytes = Table::from_number(batch.table).map_or(0, row_bytes);
    let rows = batch.rows.min(wire::BATCH_ROWS_MAX);
    let lists = wire::list_bytes_max(batch);
    // Never less than the size of the columns.
    let texts = wire::text_bytes_max(batch);
    (batch.payload.len() + 2 * texts + lists + 2 * rows as usize * row_bytes).max(COST_MIN)
}

/// Bytes per row, excluding strings and elements, which count toward the batch's own size.
fn row_bytes(table: &Table) -> usize {
    table.columns().iter().map(|column| column.cells.width()).sum()
}
