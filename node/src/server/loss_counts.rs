//! Counters of lost, rejected and duplicate data, which show at a glance whether the node needs attention.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::Serialize;

use super::{NodeHandle, Running};

/// Totals since the node started. Agent values are totals since each agent started.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Counts {
    /// Number of agents with a control stream.
    agents: u64,
    /// Rows that agents had to drop.
    rows_lost_by_agents: u64,
    /// Rows that were malformed, or that ClickHouse rejected because of their content.
    rows_refused: u64,
    /// Duplicate batches, which were stored only once.
    batches_repeated: u64,
    /// Batches throttled because the WAL was full or failing. Agents resend them.
    batches_put_off: u64,
    /// Inserts that failed and were retried.
    inserts_failed: u64,
}

impl NodeHandle {
    pub(super) async fn counts(&self) -> Counts {
        let Ok(running) = self.started() else { return Counts::default() };
        let agents = running.controller.agents().await.unwrap_or_default();
        let lost = agents.iter().flat_map(|agent| &agent.losses).map(|(_, rows)| rows).sum();
        Counts { agents: running.sessions.count(), rows_lost_by_agents: lost, ..node_counts(running) }
    }
}

fn node_counts(running: &Running) -> Counts {
    let get = |counter: &AtomicU64| counter.load(Relaxed);
    let ingest = running.ingester.metrics();
    let tables = || running.writer.tables.iter();
    Counts {
        rows_refused: get(&ingest.rows_rejected)
            + get(&running.labeler.rejected_rows)
            + tables().map(|table| get(&table.rows_rejected)).sum::<u64>(),
        batches_repeated: get(&ingest.duplicates)
            + tables().map(|table| get(&table.batches_found_stored)).sum::<u64>(),
        batches_put_off: ingest.batches_dropped.iter().map(get).sum(),
        inserts_failed: tables().flat_map(|table| &table.failures).map(get).sum(),
        ..Counts::default()
    }
}
