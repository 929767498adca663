//! The HTTP server's handle to the running node: health, status and metrics.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use metaflow_actors::controller::{AgentSummary, Controller};
use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::dictionary::{Dictionary, KindStats};
use metaflow_actors::querier::Querier;
use metaflow_actors::runtime::memory::Memory;
use metaflow_actors::runtime::supervisor::Supervisor;
use metaflow_actors::store::Store;
use metaflow_actors::{labeler, writer};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::{
    PlacementWatch,
    change_events::{Snapshot, WalState},
    drain::LocalStatus,
    load::Workload,
    loss_counts::Counts,
};
use crate::api::grpc::{Sessions, Streams};
use crate::cluster::fleet::Fleet;
use crate::cluster::membership::{Member, Membership};
use crate::cluster::peers::Peers;
use crate::config::Config;
use crate::telemetry::events::{self, Events};
use crate::telemetry::metrics::{Metrics, ReadFn, Reading};

/// Shared node state, available from the beginning of startup. Clones refer to the same node.
#[derive(Clone)]
pub(crate) struct NodeHandle {
    shared: Arc<Shared>,
}

struct Shared {
    config: Config,
    membership: Arc<Membership>,
    metrics: OnceLock<Arc<Metrics>>,
    events: Events,
    started: Instant,
    /// Canceled to request that the node drain and exit.
    drain: CancellationToken,
    /// The current startup stage.
    stage: Mutex<&'static str>,
    running: OnceLock<Running>,
    stopping: AtomicBool,
}

/// The components that exist once startup is complete.
pub(crate) struct Running {
    pub(crate) supervisor: Supervisor,
    pub(crate) querier: Querier<Store>,
    pub(crate) store: Store,
    /// Memory limit for the whole process.
    pub(crate) memory_bytes: usize,
    pub(crate) memory: Memory,
    pub(crate) controller: Controller,
    pub(crate) dictionary: Dictionary,
    pub(crate) ingester: Ingester,
    pub(crate) labeler: Arc<labeler::Counters>,
    pub(crate) writer: Arc<writer::Metrics>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) sessions: Sessions,
    pub(crate) placements: PlacementWatch,
    pub(crate) peers: Peers,
    pub(crate) fleet: Fleet,
}

/// The result of a health check.
#[derive(Debug)]
pub(crate) struct Health {
    /// Empty if the node is healthy.
    pub(crate) problems: Vec<String>,
}

impl Health {
    pub(crate) fn is_ready(&self) -> bool {
        self.problems.is_empty()
    }
}

/// One row of the agent list.
#[derive(Debug, Serialize)]
pub(crate) struct Agent {
    agent_id: u32,
    host: String,
    machine_id: String,
    version: String,
    /// Seconds since the agent was last seen; `None` if not seen since the node started.
    silent_seconds: Option<u64>,
    spool_bytes: u64,
    memory_bytes: u64,
    cpu_percent: u32,
    lost_rows: u64,
    processes: usize,
    listeners: usize,
    kernel: String,
}

impl From<AgentSummary> for Agent {
    fn from(summary: AgentSummary) -> Self {
        Self {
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
}

/// Summary of the node's status.
#[derive(Debug, Serialize)]
pub(crate) struct Status {
    version: &'static str,
    node_id: u16,
    ready: bool,
    problems: Vec<String>,
    uptime_seconds: u64,
    memory_used_bytes: usize,
    memory_budget_bytes: usize,
    wal_bytes: u64,
    wal_batches: u64,
    rows_accepted: u64,
    agent_streams: u64,
    cluster: String,
    members_live: usize,
    members_dead: usize,
    #[serde(flatten)]
    counts: Counts,
}

impl NodeHandle {
    pub(super) fn new(config: Config, membership: Arc<Membership>) -> Self {
        let shared = Shared {
            config,
            membership,
            metrics: OnceLock::new(),
            events: Events::default(),
            started: Instant::now(),
            drain: CancellationToken::new(),
            stage: Mutex::new("starting"),
            running: OnceLock::new(),
            stopping: AtomicBool::new(false),
        };
        Self { shared: Arc::new(shared) }
    }

    pub(super) fn stage(&self, stage: &'static str) {
        tracing::debug!(stage, "start");
        *self.shared.stage.lock().unwrap_or_else(PoisonError::into_inner) = stage;
    }

    pub(super) fn running(&self, running: Running) {
        let first = self.shared.running.set(running).is_ok();
        debug_assert!(first, "a node starts only once");
        self.record_event("ready");
    }

    pub(super) fn stopping(&self, signal: &str) {
        self.shared.stopping.store(true, Ordering::Release);
        self.record_event(format!("stopping: {signal}"));
    }

    /// Records an event about this node.
    pub(super) fn record_event(&self, text: impl Into<String>) {
        let view = self.membership().view().borrow().clone();
        let name = view.member(view.own).map_or("", |own| &own.metadata.name);
        self.events().record(events::Kind::Node, name, text);
    }

    pub(super) fn metrics(&self, metrics: Arc<Metrics>) {
        let first = self.shared.metrics.set(metrics).is_ok();
        debug_assert!(first, "metrics are set only once");
    }

    /// Recent events.
    pub(crate) fn events(&self) -> &Events {
        &self.shared.events
    }

    /// The node's configuration.
    pub(crate) fn config(&self) -> &Config {
        &self.shared.config
    }

    /// The running components, or an error that names the current startup stage.
    pub(crate) fn started(&self) -> Result<&Running, String> {
        self.shared.running.get().ok_or_else(|| {
            let stage = *self.shared.stage.lock().unwrap_or_else(PoisonError::into_inner);
            format!("the node is still starting: {stage}")
        })
    }

    /// The node's metrics in Prometheus text format.
    pub(crate) fn metrics_text(&self) -> Result<String, String> {
        let metrics = self.shared.metrics.get().ok_or("the node has no metrics yet")?;
        metrics.encode().map_err(|error| error.to_string())
    }

    /// Captures the current state for event detection.
    pub(super) async fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::from_view(&self.membership().view().borrow());
        if let Some(metrics) = self.shared.metrics.get() {
            snapshot.refused = metrics.refusals().counts();
        }
        let Some(running) = self.shared.running.get() else { return snapshot };
        let wal = running.ingester.wal();
        snapshot.wal = match () {
            () if wal.is_failing() => WalState::Failing,
            () if wal.available_bytes() == 0 => WalState::Full,
            () => WalState::Open,
        };
        snapshot.churn = running.sessions.take_churn();
        let kinds = running.dictionary.stats().into_iter();
        let is_half = |stats: &KindStats| stats.used_fraction() >= 0.5;
        snapshot.half_used = kinds.filter(is_half).map(|stats| stats.kind.name()).collect();
        snapshot.store_responds = Some(running.store.ping().await);
        snapshot
    }

    pub(crate) fn querier(&self) -> Option<&Querier<Store>> {
        self.shared.running.get().map(|running| &running.querier)
    }

    /// The agents of the whole cluster; `None` until startup is complete.
    pub(crate) fn fleet(&self) -> Option<&Fleet> {
        self.shared.running.get().map(|running| &running.fleet)
    }

    /// Drains and stops this node, as a signal would.
    pub(crate) fn drain(&self) {
        self.shared.drain.cancel();
    }

    pub(super) async fn drain_requested(&self) {
        self.shared.drain.cancelled().await;
    }

    /// Local input for a drain plan; `None` until startup is complete.
    pub(crate) async fn local_status(&self) -> Option<LocalStatus> {
        let running = self.shared.running.get()?;
        let wal = running.ingester.wal().metrics();
        Some(LocalStatus {
            agents: running.sessions.count(),
            wal_bytes: wal.bytes.load(Ordering::Relaxed),
            wal_batches: wal.batches.load(Ordering::Relaxed),
            store_reachable: running.store.ping().await,
        })
    }

    pub(crate) async fn health(&self) -> Health {
        let mut problems = Vec::new();
        match self.shared.running.get() {
            None => {
                let stage = *self.shared.stage.lock().unwrap_or_else(PoisonError::into_inner);
                problems.push(format!("still starting: {stage}"));
            }
            Some(running) => {
                if !running.store.ping().await {
                    problems.push("ClickHouse is not responding".to_owned());
                }
                if running.ingester.wal().is_failing() {
                    problems
                        .push("cannot write to the WAL: not accepting rows (is the disk full?)".to_owned());
                } else if running.ingester.wal().is_disk_nearly_full() {
                    problems.push("the disk of data_dir is nearly full: not accepting rows".to_owned());
                }
            }
        }
        if self.shared.stopping.load(Ordering::Acquire) {
            problems.push("the node is stopping".to_owned());
        }
        Health { problems }
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.shared.membership
    }

    /// The current workload; `None` until startup is complete.
    pub(super) fn workload(&self) -> Option<Workload> {
        let running = self.shared.running.get()?;
        let (accepted, wal) =
            (&running.ingester.metrics().batches_accepted, running.ingester.wal().metrics());
        Some(Workload {
            agents: running.sessions.count(),
            wal_bytes: wal.bytes.load(Ordering::Relaxed),
            accepted: accepted.load(Ordering::Relaxed),
            waiting: wal.batches.load(Ordering::Relaxed),
        })
    }

    pub(crate) async fn status(&self) -> Status {
        let health = self.health().await;
        let view = Arc::clone(&self.membership().view().borrow());
        let dead: Vec<&Member> = view.members.iter().filter(|member| member.state_name() == "dead").collect();
        let ready = health.is_ready();
        let mut problems = health.problems;
        problems.extend(dead.iter().map(|member| {
            format!("node {} ({}, {}) is dead", member.node_id, member.metadata.name, member.gossip)
        }));
        problems.extend(view.duplicates.iter().map(|duplicate| {
            format!("two running nodes use node_id {}: {:?}", duplicate.node_id, duplicate.addresses)
        }));
        let running = self.shared.running.get();
        let memory = running.map(|running| &running.memory);
        let wal = running.map(|running| running.ingester.wal().metrics());
        Status {
            version: env!("CARGO_PKG_VERSION"),
            node_id: self.shared.config.node_id,
            ready,
            problems,
            uptime_seconds: self.uptime().as_secs(),
            memory_used_bytes: memory.map_or(0, Memory::used),
            memory_budget_bytes: memory.map_or(0, Memory::capacity),
            wal_bytes: wal.map_or(0, |wal| wal.bytes.load(Ordering::Relaxed)),
            wal_batches: wal.map_or(0, |wal| wal.batches.load(Ordering::Relaxed)),
            rows_accepted: running
                .map_or(0, |running| running.ingester.metrics().rows_accepted.load(Ordering::Relaxed)),
            agent_streams: running.map_or(0, |running| running.streams.open()),
            cluster: view.cluster.clone(),
            members_live: view.live().count(),
            members_dead: dead.len(),
            counts: self.counts().await,
        }
    }

    /// The known agents. Fails until startup is complete.
    pub(crate) async fn agents(&self) -> Result<Vec<Agent>, String> {
        let Some(running) = self.shared.running.get() else { return Err("the node is starting".to_owned()) };
        let agents = running.controller.agents().await.map_err(|error| error.to_string())?;
        Ok(agents.into_iter().map(Agent::from).collect())
    }

    fn uptime(&self) -> Duration {
        self.shared.started.elapsed()
    }

    /// Returns a callback that reads all actor metrics. It holds a weak reference, since the node owns the
    /// metrics and must not be kept alive by them.
    pub(super) fn readings(&self) -> ReadFn {
        let shared = Arc::downgrade(&self.shared);
        Box::new(move || shared.upgrade().map_or_else(Vec::new, |shared| Self { shared }.read()))
    }

    fn read(&self) -> Vec<Reading> {
        let mut readings = vec![Reading::gauge(
            "uptime_seconds",
            "Time since the node started",
            self.uptime().as_secs_f64(),
        )];
        if let Some(running) = self.shared.running.get() {
            running.read(&mut readings);
        }
        self.membership().readings(&mut readings);
        readings
    }
}
