//! Sends batches from the spool to a node, over one connection with a control stream and a stream of batches.
//!
//! Batches are sent in their order, within the credit that the node gives. After a broken connection, all
//! batches that are not committed are sent again. Servers are tried in their order, with pauses of random
//! length. Only one batch is read at a time, and what the transport holds is bounded by the credit. Failures
//! lose nothing, because the spool keeps the batches.
//!
//! The contents come from `spool` and `facts`; `main` decides when the process ends.

mod connect;
mod link;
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

use metaflow_wire::Hello;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use servers::{Ended, Servers};
pub use session::{Broken, Session};

use crate::{control::Control, facts::Snapshot, metrics::Metrics, sources::Sources, spool::Spool};

/// Pause between attempts while a node finds out whether another process with this key is still alive.
const KEY_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub struct Config {
    /// Servers as `host:port`, the preferred one first.
    pub servers: Vec<String>,
    /// Shared by all connections, so that TLS sessions can be resumed. If none, connections are plain text.
    pub tls: Option<metaflow_tls::Client>,
    /// Whether plain text may leave this host.
    pub insecure: bool,
    /// Holds what the agent shows to nodes that have tokens.
    pub token_file: Option<PathBuf>,
    pub heartbeat: Duration,
    /// A connection is given up when its node sends nothing for this long.
    pub silence_max: Duration,
    pub connect_timeout: Duration,
    /// A connection is given up when a batch is not `received` within this time.
    pub receive_timeout: Duration,
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// An agent that belongs to another node moves there within this time. Each agent picks its own moment,
    /// so that they do not all come at once.
    pub move_within: Duration,
}

impl Config {
    pub fn new(servers: Vec<String>) -> Self {
        Self {
            servers,
            tls: None,
            insecure: false,
            token_file: None,
            heartbeat: Duration::from_secs(1),
            silence_max: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(2),
            receive_timeout: Duration::from_secs(30),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
            move_within: Duration::from_secs(5),
        }
    }
}

/// The spool as several threads share it, with a notification for new durable batches.
#[derive(Debug, Clone)]
pub struct SharedSpool {
    spool: Arc<Mutex<Spool>>,
    durable: Arc<Notify>,
}

impl SharedSpool {
    pub fn new(spool: Spool) -> Self {
        Self { spool: Arc::new(Mutex::new(spool)), durable: Arc::new(Notify::new()) }
    }

    pub fn lock(&self) -> MutexGuard<'_, Spool> {
        self.spool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes waiting batches durable and wakes the sender. The lock is not held while the disk syncs.
    pub fn flush(&self) -> std::io::Result<()> {
        loop {
            let Some(flush) = self.lock().begin_flush()? else { return Ok(()) };
            let synced = flush.sync();
            self.lock().end_flush(flush, synced)?;
            self.durable.notify_one();
        }
    }
}

/// State of the connection, for status and tests.
#[derive(Debug, Default)]
pub struct State {
    pub connected: AtomicBool,
    pub connections: AtomicU64,
    pub config_version: AtomicU64,
    /// Addresses of the nodes that the agent has tried last. Traffic with them is its own.
    pub nodes: watch::Sender<Vec<SocketAddr>>,
}

impl State {
    /// Notes a node before it is called. Those of the configuration may have names; their ports are not
    /// captured at all.
    fn calls(&self, server: &str) {
        /// An agent goes round a few nodes, and their flows end within minutes.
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
    facts: watch::Receiver<Arc<Snapshot>>,
    control: Control,
    metrics: Arc<Metrics>,
    state: Arc<State>,
    facts_version: u64,
    sources: Sources,
    /// When it last had a node, or began.
    away_since: Instant,
    /// No batch is sent before this.
    holds_until: Instant,
}

impl Sender {
    pub fn new(
        config: Config,
        hello: Hello,
        spool: SharedSpool,
        facts: watch::Receiver<Arc<Snapshot>>,
        control: Control,
        metrics: Arc<Metrics>,
    ) -> Self {
        let state = State { config_version: control.status().version.into(), ..State::default() };
        let sources = Sources::none();
        Self {
            config,
            hello: Hello { instance: random(), ..hello },
            spool,
            facts,
            control,
            metrics,
            state: Arc::new(state),
            facts_version: 0,
            sources,
            away_since: Instant::now(),
            holds_until: Instant::now(),
        }
    }

    /// Tells nodes that the agent can ask these sources, and asks those that it is chosen for.
    pub fn with_sources(self, sources: Sources) -> Self {
        Self { sources, ..self }
    }

    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.state)
    }

    /// Keeps a connection to a node until told to stop.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut servers = Servers::new(self.config.servers.clone());
        tokio::select! {
            () = stop.cancelled() => return,
            () = self.sources.first_answers() => {}
        }
        self.away_since = Instant::now();
        while let Some(server) = servers.current() {
            self.state.calls(&server);
            let welcomed = AtomicBool::new(false);
            let ended = tokio::select! {
                () = stop.cancelled() => return,
                ended = self.connect_and_serve(&server, &mut servers, &welcomed) => ended,
            };
            if self.state.connected.swap(false, Ordering::Relaxed) {
                self.away_since = Instant::now();
            }
            let welcomed = welcomed.into_inner();
            let ended = ended.or_else(|error| self.resolve_key_conflict(error, welcomed));
            let pause_min =
                if matches!(ended, Ok(End::KeyInUse)) { KEY_RETRY_INTERVAL } else { Duration::ZERO };
            let how = match (&ended, welcomed) {
                (Ok(End::Moves | End::IsClone | End::KeyInUse | End::HasSource), _) => Ended::Moves,
                (Err(error), true) if Broken::is_silence(error) => Ended::Silent,
                (_, true) => Ended::Lost,
                (Err(error), _) if error.is::<NoWelcome>() => Ended::Late,
                (_, false) => Ended::NotReached,
            };
            match ended {
                Ok(End::Moves) => {
                    tracing::info!(from = server, "moving to the node that this agent belongs to")
                }
                Ok(End::IsClone) => tracing::warn!(
                    "another host is connected with this agent's key, so this agent generated a new one: \
                     remove data_dir and /etc/machine-id from the image that the hosts were cloned from"
                ),
                Ok(End::KeyInUse) => tracing::info!(server, "another process is using this agent's key"),
                Ok(End::HasSource) => tracing::debug!("the agent found a source, and says Hello again"),
                Ok(End::Closed) => tracing::info!(server, "node closed the connection"),
                Err(error) => tracing::info!(
                    server,
                    error = format!("{error:#}"),
                    "failed to connect to node, or lost the connection"
                ),
            }
            let pause = servers.next(how, Instant::now(), &self.config, random()).max(pause_min);
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
        tracing::warn!(
            "no servers are configured, so rows stay in the spool: set `servers` in the file, or use --server"
        );
    }
}

/// The server accepted the connection, but sent no welcome within this time.
#[derive(Debug, thiserror::Error)]
#[error("no welcome within {0:?}")]
pub struct NoWelcome(pub Duration);

/// Why a connection ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The node closed it.
    Closed,
    /// The agent belongs to another node.
    Moves,
    /// Another host has the same key. The agent has generated a new one and says Hello with it.
    IsClone,
    /// The node has a connection with the same key, from a clone or from this agent before a restart.
    KeyInUse,
    /// The agent can ask another source than it said, and says Hello again.
    HasSource,
}

/// A number that differs between agents and calls; not for secrets.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}
