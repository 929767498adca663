//! The agent's status as JSON, printed on exit and kept in a file while the agent runs.

use std::{collections::BTreeMap, fs, path::Path, sync::atomic::Ordering};

use anyhow::Context as _;
use metaflow_discovery::DiscoveryProviderStatus;
use metaflow_wire::describe_unparsed;
use serde::Serialize;

use crate::delivery::sender::State;
use crate::delivery::spool::Spool;
use crate::metrics::{Losses, Metrics};
use crate::runtime::limiter::SheddingLevel;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Status {
    pub agent_id: u32,
    pub generation: u32,
    pub connected: bool,
    pub connections: u64,
    pub packets: u64,
    pub bytes: u64,
    pub skipped_frames: u64,
    pub kernel_drops: u64,
    /// Records from the eBPF programs.
    pub events: u64,
    /// Unix socket datagrams, which are not parsed.
    pub unix_datagrams: u64,
    /// Flow log rows. `sessions` counts requests.
    pub flows: u64,
    pub sessions: u64,
    /// Rows in encoded batches, by table.
    pub rows: BTreeMap<&'static str, u64>,
    /// Lost rows by reason; for `kernel_drops` and `shed_packets`, lost packets.
    pub losses: Losses,
    /// Describes data lost in the last minute and the remedy; empty if nothing was lost.
    pub losing: &'static str,
    /// A stuck thread, or why the previous run failed. Empty if neither applies.
    pub fault: String,
    /// Traffic that was not parsed or was excluded by configuration, by protocol and reason.
    pub unread: BTreeMap<String, u64>,
    /// Discovery providers that this agent runs or has run.
    pub sources: BTreeMap<String, DiscoveryProviderStatus>,
    pub batches_encoded: u64,
    pub batches_committed: u64,
    pub rows_committed: u64,
    /// Batches not yet committed to ClickHouse.
    pub batches_pending: u64,
    pub spool_bytes: u64,
    pub spool_corrupt_records: u64,
    pub shedding: u8,
    pub cpu_percent: u32,
    pub memory_bytes: u64,
}

impl Status {
    pub fn new(metrics: &Metrics, spool: &Spool, state: &State, level: SheddingLevel) -> Self {
        let stats = spool.stats();
        let mut losses = metrics.losses();
        losses.merge(spool.losses());
        Self {
            agent_id: spool.agent_id(),
            generation: spool.generation(),
            connected: state.connected.load(Ordering::Relaxed),
            connections: state.connections.load(Ordering::Relaxed),
            packets: metrics.packets.load(Ordering::Relaxed),
            bytes: metrics.bytes.load(Ordering::Relaxed),
            skipped_frames: metrics.skipped.load(Ordering::Relaxed),
            kernel_drops: metrics.kernel_drops.load(Ordering::Relaxed),
            events: metrics.events.load(Ordering::Relaxed),
            unix_datagrams: metrics.unix_datagrams.load(Ordering::Relaxed),
            flows: metrics.flows.load(Ordering::Relaxed),
            sessions: metrics.sessions.load(Ordering::Relaxed),
            rows: metrics.rows(),
            losses,
            losing: metrics.recent_loss(),
            fault: metrics.fault(crate::watchdog::problem()),
            unread: metrics.unread().iter().map(|entry| (describe_unparsed(entry), entry.count)).collect(),
            sources: metrics.discovery.sources(),
            batches_encoded: metrics.batches_encoded.load(Ordering::Relaxed),
            batches_committed: stats.committed_batches,
            rows_committed: stats.committed_rows,
            batches_pending: (stats.batches + stats.waiting_batches) as u64,
            spool_bytes: stats.pending_bytes,
            spool_corrupt_records: stats.corrupt_records,
            shedding: level as u8,
            cpu_percent: metrics.cpu_percent.load(Ordering::Relaxed),
            memory_bytes: metrics.memory_bytes.load(Ordering::Relaxed),
        }
    }

    pub fn to_json(&self) -> anyhow::Result<String> {
        serde_json::to_string(self).context("failed to serialize the status as JSON")
    }

    /// Replaces the file atomically, so that readers never see a partial status. It is not synced:
    /// nothing depends on it after a crash, and a sync per second would keep the host's disk busy.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let next = path.with_extension("next");
        fs::write(&next, self.to_json()?)
            .and_then(|()| fs::rename(&next, path))
            .with_context(|| format!("failed to write status file {}", path.display()))
    }
}
