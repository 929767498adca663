//! Sends batches from the spool to a node, over one connection with a control stream and a batch stream.
//!
//! Batches are sent in order, within the flow-control credit that the node grants. After a connection
//! failure, all uncommitted batches are resent. Servers are tried in order, with jittered backoff. Only one
//! batch is read at a time, and the credit bounds what the transport buffers. Failures lose no data, because
//! the spool keeps the batches.
//!
//! The data comes from `spool` and `inventory`; `main` decides when the process exits.

mod affinity;
mod connect;
mod labels;
mod link;
#[cfg(test)]
mod region_tests;
mod servers;
mod session;
#[cfg(test)]
pub(crate) mod test_node;
#[cfg(test)]
mod tests;
mod window;

use std::{
    hash::{BuildHasher as _, RandomState},
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metaflow_wire::{Batch, Hello};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use connect::tls_client;
pub use servers::{ConnectionOutcome, Servers};
pub use session::{LinkTimeout, Session};

use crate::delivery::spool::Spool;
use crate::host::inventory::Snapshot;
use crate::metrics::{Metrics, reason};
use crate::plugins::Plugins;
use crate::remote_config::Control;
use metaflow_discovery::DiscoveryProviders;

/// Pause between attempts while a node finds out whether another process with this key is still alive.
const KEY_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Without a connection for this long, more than a node's restart is the matter.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_secs(10);
const OUTAGE_WARNING_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Clone)]
pub struct Config {
    /// Servers as `host:port`, in order of preference.
    pub servers: Vec<String>,
    /// Shared by all connections so that TLS sessions can be resumed. If `None`, connections are plaintext.
    pub tls: Option<metaflow_tls::Client>,
    /// Whether plaintext connections to other hosts are allowed.
    pub insecure: bool,
    /// File with the token that the agent presents to nodes that require one.
    pub token_file: Option<PathBuf>,
    /// Whether new batches may be sent to a region other than the agent's.
    pub region_failover: bool,
    pub heartbeat: Duration,
    /// A connection is dropped if its node sends nothing for this long.
    pub idle_timeout: Duration,
    pub connect_timeout: Duration,
    /// Time from a node's first response to its Welcome. It is long because that node is alive and has queued
    /// the agent. If a whole fleet gave up and retried, the nodes would do nothing but accept connections.
    pub registration_timeout: Duration,
    /// A connection is dropped if a batch is not acknowledged as `received` within this time.
    pub receive_timeout: Duration,
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// An agent assigned to another node moves there within this time. Each agent picks a random moment to
    /// avoid a thundering herd.
    pub move_jitter: Duration,
}

impl Config {
    pub fn new(servers: Vec<String>) -> Self {
        Self {
            servers,
            tls: None,
            insecure: false,
            token_file: None,
            region_failover: false,
            heartbeat: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(2),
            registration_timeout: Duration::from_secs(60),
            receive_timeout: Duration::from_secs(30),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
            move_jitter: Duration::from_secs(5),
        }
    }
}

/// A thread-safe handle to the spool, with a notification for newly durable batches.
#[derive(Debug, Clone)]
pub struct SharedSpool {
    spool: Arc<Mutex<Spool>>,
    durable: Arc<Notify>,
    /// Held during a flush. Tells whether the last one failed.
    has_failed: Arc<Mutex<bool>>,
}

impl SharedSpool {
    pub fn new(spool: Spool) -> Self {
        Self {
            spool: Arc::new(Mutex::new(spool)),
            durable: Arc::new(Notify::new()),
            has_failed: Arc::default(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, Spool> {
        self.spool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes buffered batches durable and wakes the sender. The lock is not held during the disk sync.
    pub fn flush(&self) -> std::io::Result<()> {
        self.flush_or_withdraw(&[])
    }

    fn flush_or_withdraw(&self, seqs: &[u64]) -> std::io::Result<()> {
        let mut has_failed = self.has_failed.lock().unwrap_or_else(PoisonError::into_inner);
        let write = || loop {
            let Some(flush) = self.lock().begin_flush()? else { return Ok(()) };
            let synced = flush.sync();
            self.lock().end_flush(flush, synced)?;
            self.durable.notify_one();
        };
        let written = write().inspect_err(|_| self.lock().withdraw(seqs));
        *has_failed = written.is_err();
        written
    }

    /// Appends batches, and returns once all are synced. After an error, the caller will repeat them, so only
    /// those that had already been synced are sent.
    pub(crate) fn append_durably(
        &self,
        batches: impl IntoIterator<Item = Batch>,
        generation_now: u32,
    ) -> std::io::Result<()> {
        /// Far below the spool's memory limit, at which it drops batches.
        const UNFLUSHED_BYTES_MAX: usize = 4 << 20;
        // Otherwise, each retry could push out batches that wait for the disk.
        if *self.has_failed.lock().unwrap_or_else(PoisonError::into_inner) {
            self.flush()?;
        }
        let dropped = || self.lock().losses().get(reason::DISK_FULL);
        let (before, mut bytes, mut seqs) = (dropped(), 0, vec![]);
        for batch in batches {
            if bytes > UNFLUSHED_BYTES_MAX {
                self.flush_or_withdraw(&seqs)?;
                bytes = 0;
            }
            bytes += batch.payload.len();
            seqs.extend(self.lock().append(batch, generation_now));
        }
        self.flush_or_withdraw(&seqs)?;
        if dropped() == before { Ok(()) } else { Err(std::io::Error::other("the spool dropped batches")) }
    }
}

/// Connection state, for the status and for tests.
#[derive(Debug, Default)]
pub struct State {
    pub connected: AtomicBool,
    pub connections: AtomicU64,
    /// When the latest connection began.
    pub connected_at: watch::Sender<Option<Instant>>,
    pub config_version: AtomicU64,
    /// Addresses of the most recently tried nodes. Traffic with them is the agent's own.
    pub nodes: watch::Sender<Vec<SocketAddr>>,
    /// From the node's last heartbeat reply.
    pub sender_warnings: watch::Sender<Vec<metaflow_wire::SenderWarning>>,
}

impl State {
    /// Records a node's address before connecting. Configured nodes may be hostnames, but their ports are not
    /// captured at all.
    fn record_node(&self, server: &str) {
        /// An agent cycles through only a few nodes, and their flows end within minutes.
        const NODES_MAX: usize = 16;
        let Ok(node) = server.parse() else { return };
        self.nodes.send_modify(|nodes| {
            nodes.retain(|known| *known != node);
            nodes.insert(0, node);
            nodes.truncate(NODES_MAX);
        });
    }
}

pub struct Sender {
    config: Config,
    hello: Hello,
    spool: SharedSpool,
    inventory: watch::Receiver<Arc<Snapshot>>,
    control: Control,
    metrics: Arc<Metrics>,
    state: Arc<State>,
    plugins: Plugins,
    inventory_version: u64,
    sources: DiscoveryProviders,
    /// When the agent was last connected, or when it started.
    disconnected_since: Instant,
    /// No batch is sent before this time.
    hold_batches_until: Instant,
}

impl Sender {
    pub fn new(
        config: Config,
        hello: Hello,
        spool: SharedSpool,
        inventory: watch::Receiver<Arc<Snapshot>>,
        control: Control,
        metrics: Arc<Metrics>,
    ) -> Self {
        let state = State { config_version: control.status().version.into(), ..State::default() };
        let sources = DiscoveryProviders::none();
        Self {
            config,
            hello: Hello { instance: random(), ..hello },
            spool,
            inventory,
            control,
            metrics,
            state: Arc::new(state),
            plugins: Plugins::default(),
            inventory_version: 0,
            sources,
            disconnected_since: Instant::now(),
            hold_batches_until: Instant::now(),
        }
    }

    /// Reports on these plugins, and updates them as nodes request.
    pub fn with_plugins(self, plugins: Plugins) -> Self {
        Self { plugins, ..self }
    }

    /// Advertises these discovery providers to nodes and runs the ones assigned to this agent.
    pub fn with_sources(self, sources: DiscoveryProviders) -> Self {
        Self { sources, ..self }
    }

    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.state)
    }

    /// Maintains a connection to a node until `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut servers = Servers::new(self.config.servers.clone());
        tokio::select! {
            () = stop.cancelled() => return,
            () = self.sources.wait_for_initial_discovery() => {}
        }
        self.disconnected_since = Instant::now();
        let mut warn_after = OUTAGE_WARNING_DELAY;
        while let Some(server) = servers.current() {
            self.state.record_node(&server);
            let welcomed = AtomicBool::new(false);
            let ended = tokio::select! {
                () = stop.cancelled() => return,
                ended = self.connect_and_serve(&server, &mut servers, &welcomed) => ended,
            };
            if self.state.connected.swap(false, Ordering::Relaxed) {
                (self.disconnected_since, warn_after) = (Instant::now(), OUTAGE_WARNING_DELAY);
            }
            let welcomed = welcomed.into_inner();
            let ended = ended.or_else(|error| self.resolve_key_conflict(error, welcomed));
            let pause_min = if matches!(ended, Ok(DisconnectReason::KeyInUse)) {
                KEY_RETRY_INTERVAL
            } else {
                Duration::ZERO
            };
            let how = match (&ended, welcomed) {
                (
                    Ok(
                        DisconnectReason::Reassigned
                        | DisconnectReason::DuplicateMachineId
                        | DisconnectReason::KeyInUse
                        | DisconnectReason::ProvidersChanged,
                    ),
                    _,
                ) => ConnectionOutcome::Reassigned,
                (Err(error), true) if LinkTimeout::is_silence(error) => ConnectionOutcome::IdleTimeout,
                (_, true) => ConnectionOutcome::Lost,
                (Err(error), _) if error.is::<WelcomeTimeout>() => ConnectionOutcome::WelcomeTimedOut,
                (_, false) => ConnectionOutcome::Unreachable,
            };
            if let Err(error) = &ended
                && self.disconnected_since.elapsed() >= warn_after
            {
                warn_after += OUTAGE_WARNING_INTERVAL;
                tracing::warn!(
                    server,
                    "cannot connect to a node, so rows stay in the spool: {}",
                    cause(error)
                );
            }
            log_disconnect(&server, ended);
            let delay = servers.next(how, Instant::now(), &self.config, random()).max(pause_min);
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
            }
        }
        tracing::warn!(
            "no servers configured, so rows stay in the spool: set `servers` in the configuration file or \
             use --server"
        );
    }
}

/// The innermost error. The ones around it repeat it in their debug format.
fn cause(error: &anyhow::Error) -> String {
    let root = error.root_cause();
    root.downcast_ref::<tonic::Status>()
        .map_or_else(|| root.to_string(), |status| status.message().to_owned())
}

fn log_disconnect(server: &str, ended: anyhow::Result<DisconnectReason>) {
    match ended {
        Ok(DisconnectReason::Reassigned) => {
            tracing::info!(from = server, "moving to the node assigned to this agent")
        }
        Ok(DisconnectReason::DuplicateMachineId) => tracing::warn!(
            "another host is connected with this agent's key, so this agent generated a new one: \
                     remove data_dir and /etc/machine-id from the image that the hosts were cloned from"
        ),
        Ok(DisconnectReason::KeyInUse) => {
            tracing::info!(server, "another process is using this agent's key")
        }
        Ok(DisconnectReason::ProvidersChanged) => {
            tracing::debug!("found a discovery provider; sending Hello again")
        }
        Ok(DisconnectReason::Closed) => tracing::info!(server, "node closed the connection"),
        Err(error) => tracing::info!(
            server,
            error = format!("{error:#}"),
            "failed to connect to node, or lost the connection"
        ),
    }
}

/// The server accepted the connection but did not send a Welcome within this time.
#[derive(Debug, thiserror::Error)]
#[error("no welcome within {0:?}")]
pub struct WelcomeTimeout(pub Duration);

/// Why a connection ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DisconnectReason {
    /// The node closed it.
    Closed,
    /// The agent is assigned to another node.
    Reassigned,
    /// Another host has the same key. The agent has generated a new one and sends Hello with it.
    DuplicateMachineId,
    /// The node has a connection with the same key, from a clone or from this agent before a restart.
    KeyInUse,
    /// The agent's discovery providers have changed, so it sends Hello again.
    ProvidersChanged,
}

/// A random number that differs between agents and calls. Not cryptographically secure.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}
