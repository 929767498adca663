//! Upper bounds on the memory of a decoded batch, so that a node can reserve it before decoding.

use crate::TEXT_BYTES_MAX;

/// Maximum number of string columns in a table.
pub(crate) const STRINGS_PER_ROW: usize = 17;
/// Client and server.
pub(crate) const ADDRESSES_PER_ROW: usize = 2;
/// Bytes of shared strings, such as hosts and user agents, in a typical request.
const SHARED_TEXT_BYTES_PER_ROW: usize = 512;
/// Minimum allowance, because a few rows may share long strings.
const SHARED_TEXT_BYTES_MIN: usize = 256 << 10;
/// Unreferenced list entries that are tolerated even in a small batch.
const SPARE_ENTRIES: usize = 1_024;
/// Memory overhead of a list entry.
const ENTRY_BYTES: usize = size_of::<String>();
/// Size of the smallest encoded entry: a key and a zero length.
const ENTRY_BYTES_MIN: usize = 2;

/// Maximum memory for a decoded batch's lists, excluding the entries' contents.
pub fn list_bytes_max(rows: u32, uncompressed_bytes: u32) -> usize {
    let entries = entries_max(rows, STRINGS_PER_ROW) + entries_max(rows, ADDRESSES_PER_ROW);
    entries.min(uncompressed_bytes as usize / ENTRY_BYTES_MIN) * ENTRY_BYTES
}

/// Maximum total size of a batch's strings once each row has its own copy.
pub fn text_bytes_max(rows: u32, uncompressed_bytes: u32) -> usize {
    let listed = uncompressed_bytes as usize;
    listed + shared_text_bytes_max(rows).min(listed.saturating_mul(rows as usize * STRINGS_PER_ROW))
}

/// How many bytes a batch's strings may grow by when shared strings are copied into each row, as ClickHouse
/// requires. This memory is reserved for every batch, so it reflects typical rows rather than the worst case.
/// Agents send smaller batches if their rows need more.
pub fn shared_text_bytes_max(rows: u32) -> usize {
    (rows as usize * SHARED_TEXT_BYTES_PER_ROW).clamp(SHARED_TEXT_BYTES_MIN, TEXT_BYTES_MAX)
}

pub(crate) fn entries_max(rows: u32, per_row: usize) -> usize {
    SPARE_ENTRIES + rows as usize * per_row
}
