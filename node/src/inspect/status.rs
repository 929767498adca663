//! This node's health and status: whether it accepts rows, and what it has lost or rejected.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use metaflow_actors::controller::{AgentSummary, Controller};
use metaflow_actors::runtime::memory::Memory;
use metaflow_api::cluster::{Counts, KnownAgent, Status};
use metaflow_api::losses::LossKind;

use super::{Components, Pipeline};
use crate::cluster::drain::LocalStatus;
use crate::cluster::membership::{Member, View};
use crate::cluster::{clocks, stores};
use crate::lifecycle::Lifecycle;

/// Why the node is not ready. Empty if it is.
pub(super) fn problems(lifecycle: &Lifecycle, view: &View, running: Option<&Components>) -> Vec<String> {
    let mut problems = Vec::new();
    if view.member(view.own).is_some_and(|own| own.metadata.clock_wrong) {
        problems.push(clocks::WRONG_CLOCK.to_owned());
    }
    match running {
        None => problems.push(format!("still starting: {}", lifecycle.stage())),
        Some(Components { store, pipeline, .. }) => {
            // Health checks need no token, so they must not cost a statement.
            if store.down_for().is_some() {
                problems.push("ClickHouse is not responding".to_owned());
            }
            if pipeline.ingester.wal().is_failing() {
                problems.push("cannot write to the WAL: not accepting rows (is the disk full?)".to_owned());
            } else if pipeline.ingester.wal().is_disk_nearly_full() {
                problems.push("the disk of data_dir is nearly full: not accepting rows".to_owned());
            }
        }
    }
    if lifecycle.is_stopping() {
        problems.push("the node is stopping".to_owned());
    }
    problems
}

/// Describes the ingestion lag if it exceeds `lag_max`.
pub(super) async fn excessive_lag(pipeline: &Pipeline, lag_max: Duration) -> Option<String> {
    let lag = pipeline.excessive_lag(lag_max).await?;
    let batches = pipeline.ingester.wal().metrics().batches.load(Relaxed);
    Some(format!("ingestion lags by {} s: {batches} batch(es) are waiting to be stored", lag.as_secs()))
}

pub(super) async fn status(
    lifecycle: &Lifecycle,
    view: &View,
    lag_max: Duration,
    running: Option<&Components>,
) -> Status {
    let mut problems = problems(lifecycle, view, running);
    let counts = match running {
        Some(running) => counts(running).await,
        None => Counts::default(),
    };
    let dead: Vec<&Member> = view.dead().collect();
    let ready = problems.is_empty();

    if let Some(running) = running {
        problems.extend(excessive_lag(&running.pipeline, lag_max).await);
        problems.extend(stores::gaps(view, &running.store.topology()).into_iter().map(|gap| gap.problem));
        let lost = running.fleet.open_losses().filter(|loss| loss.kind != LossKind::Wal);
        problems.extend(lost.map(|loss| format!("{} (metaflow ctl loss list)", loss.description)));
    }
    problems.extend(dead.iter().map(|member| {
        format!(
            "node {} ({}, {}) is dead or unreachable",
            member.node_id, member.metadata.name, member.gossip
        )
    }));
    problems.extend(view.duplicates.iter().map(|duplicate| {
        format!("two running nodes use node_id {}: {:?}", duplicate.node_id, duplicate.addresses)
    }));
    let memory = running.map(|running| &running.pipeline.memory);
    let wal = running.map(|running| running.pipeline.ingester.wal().metrics());
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: view.own,
        ready,
        problems,
        uptime_seconds: lifecycle.uptime().as_secs(),
        memory_used_bytes: memory.map_or(0, Memory::used),
        memory_budget_bytes: memory.map_or(0, Memory::capacity),
        wal_bytes: wal.map_or(0, |wal| wal.bytes.load(Relaxed)),
        wal_batches: wal.map_or(0, |wal| wal.batches.load(Relaxed)),
        rows_accepted: running
            .map_or(0, |running| running.pipeline.ingester.metrics().rows_accepted.load(Relaxed)),
        agent_streams: running.map_or(0, |running| (running.open_streams)()),
        cluster: view.cluster.clone(),
        members_live: view.live().count(),
        members_dead: dead.len(),
        counts,
    }
}

pub(super) async fn agents(controller: &Controller) -> Result<Vec<KnownAgent>, String> {
    let agents = controller.agents().await.map_err(|error| error.to_string())?;
    Ok(agents.into_iter().map(known_agent).collect())
}

pub(super) async fn for_drain(Components { store, pipeline, sessions, .. }: &Components) -> LocalStatus {
    let wal = pipeline.ingester.wal().metrics();
    LocalStatus {
        agents: sessions.count(),
        wal_bytes: wal.bytes.load(Relaxed),
        wal_batches: wal.batches.load(Relaxed),
        store_reachable: store.ping().await,
    }
}

async fn counts(Components { controller, sessions, pipeline, .. }: &Components) -> Counts {
    let agents = controller.agents().await.unwrap_or_default();
    let lost = agents.iter().flat_map(|agent| &agent.losses).map(|(_, rows)| rows).sum();
    Counts { agents: sessions.count(), rows_lost_by_agents: lost, ..node_counts(pipeline) }
}

fn node_counts(pipeline: &Pipeline) -> Counts {
    let get = |counter: &AtomicU64| counter.load(Relaxed);
    let ingest = pipeline.ingester.metrics();
    let tables = || pipeline.writer.tables.iter();
    Counts {
        rows_refused: get(&ingest.rows_rejected)
            + get(&pipeline.labeler.rejected_rows)
            + tables().map(|table| get(&table.rows_rejected)).sum::<u64>(),
        batches_repeated: get(&ingest.duplicates)
            + tables().map(|table| get(&table.batches_found_stored)).sum::<u64>(),
        batches_throttled: ingest.batches_dropped.iter().map(get).sum(),
        inserts_failed: tables().flat_map(|table| &table.failures).map(get).sum(),
        ..Counts::default()
    }
}

fn known_agent(summary: AgentSummary) -> KnownAgent {
    KnownAgent {
        agent_id: summary.agent_id,
        host: summary.host,
        machine_id: summary.machine_id,
        version: summary.version,
        silent_seconds: summary.last_seen_ago.map(|silent| silent.as_secs()),
        spool_bytes: summary.spool_bytes,
        memory_bytes: summary.memory_bytes,
        cpu_percent: summary.cpu_percent,
        lost_rows: summary.losses.iter().map(|(_, rows)| rows).sum(),
        processes: summary.processes,
        listeners: summary.listeners,
        kernel: summary.kernel_release,
    }
}
