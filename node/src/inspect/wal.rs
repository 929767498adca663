//! The state of this node's WAL: its backlog and remaining capacity.

use std::sync::atomic::Ordering::Relaxed;

use metaflow_api::ingest::{WalState, WalStatus};

use super::Pipeline;

pub(super) async fn status(pipeline: &Pipeline) -> WalStatus {
    let wal = pipeline.ingester.wal();
    let metrics = wal.metrics();
    let oldest = pipeline.ingester.oldest_age().await;
    let counters = pipeline.ingester.metrics();
    let state = match () {
        () if wal.is_failing() => WalState::Failing,
        () if wal.is_disk_nearly_full() => WalState::DiskNearlyFull,
        () if wal.available_bytes() == 0 => WalState::Full,
        () => WalState::Open,
    };
    WalStatus {
        state,
        batches: metrics.batches.load(Relaxed),
        bytes: metrics.bytes.load(Relaxed),
        bytes_max: wal.bytes_max(),
        oldest_seconds: oldest.map(|age| age.as_secs_f64()),
        credit_bytes: pipeline.ingester.credit(),
        memory_bytes: pipeline.memory.used(),
        memory_bytes_max: pipeline.memory.capacity(),
        labeling: pipeline.labeler.stages.len(),
        writing: pipeline.writer.stages.len(),
        accepted: counters.batches_accepted.load(Relaxed),
        committed: counters.committed.load(Relaxed),
        syncs: metrics.syncs.load(Relaxed),
        write_errors: metrics.write_errors.load(Relaxed),
        damaged: metrics.corrupt.load(Relaxed),
    }
}
