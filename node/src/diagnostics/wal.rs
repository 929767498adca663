//! The state of this node's WAL: its backlog and remaining capacity.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::json;

use super::InspectResult;
use crate::server::NodeHandle;

pub(super) async fn status(node_state: &NodeHandle) -> InspectResult {
    let running = node_state.started()?;
    let wal = running.ingester.wal();
    let metrics = wal.metrics();
    let oldest = running.ingester.oldest_age().await;
    let counters = running.ingester.metrics();
    let state = match () {
        () if wal.is_failing() => "failing",
        () if wal.is_disk_nearly_full() => "disk nearly full",
        () if wal.available_bytes() == 0 => "full",
        () => "open",
    };
    Ok(json!({
        "state": state,
        "batches": metrics.batches.load(Relaxed),
        "bytes": metrics.bytes.load(Relaxed),
        "bytes_max": wal.bytes_max(),
        "oldest_seconds": oldest.map(|age| age.as_secs_f64()),
        "credit_bytes": running.ingester.credit(),
        "memory_bytes": running.memory.used(),
        "memory_bytes_max": running.memory.capacity(),
        "labelling": running.labeler.stages.len(),
        "writing": running.writer.stages.len(),
        "accepted": counters.batches_accepted.load(Relaxed),
        "committed": counters.committed.load(Relaxed),
        "syncs": metrics.syncs.load(Relaxed),
        "write_errors": metrics.write_errors.load(Relaxed),
        "damaged": metrics.corrupt.load(Relaxed),
    }))
}
