//! Cluster membership: each node advertises its metadata by gossip over UDP, and sees the others as a
//! [`View`].
//!
//! The view is only a hint. It may include dead nodes or miss live ones, so correctness must not depend on
//! it. Without seeds, a node is standalone and opens no socket.
//!
//! Gossip runs on a dedicated thread. Otherwise an overloaded node would respond late, and the others would
//! declare it dead and take over its agents on top of their own.
//!
//! Reading order: `member` is a node's advertised metadata, `known_members` turns gossip state into a view,
//! `sessions` keeps gossip running, `authentication` verifies datagrams before the library gets them, and
//! `gossip` is the only file that uses the library.
//!
//! Gossip is authenticated with the cluster secret, but not encrypted.

mod authentication;
mod generation;
mod gossip;
mod known_members;
mod loopback;
pub(crate) mod member;
mod seeds;
mod sessions;
mod stats;
#[cfg(test)]
mod tests;
mod timing;
mod view;

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use metaflow_api::cluster::MemberState;
use tokio::{
    net::UdpSocket,
    runtime::{self, Runtime},
    sync::watch,
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::auth::cluster_secret::Secret;
use crate::clock;
use crate::monitoring::metrics::Reading;
use gossip::{Wire, lock};
use known_members::KnownMembers;
use sessions::Shared;
use timing::Timing;

pub use gossip::Network;
pub use member::{Load, NodeMetadata, State};
pub use metaflow_api::cluster::Duplicate;
pub use view::{Member, View};

/// Gossip intervals that a leaving node waits for its final message to spread.
const LEAVE_INTERVALS: u32 = 3;
/// Timeout for gossip to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings for joining a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    /// Cluster name. Nodes with a different cluster name are ignored.
    pub cluster: String,
    pub node_id: u16,
    /// The node's advertised metadata. `start` and `clock_ms` are filled in later.
    pub metadata: NodeMetadata,
    /// Seed nodes as `host:port`, which may include this node.
    pub seeds: Vec<String>,
    /// Time between gossip rounds. If `None`, it depends on the cluster size.
    pub interval: Option<Duration>,
    /// A member is considered dead after a silence of this many times the mean interval between its messages.
    pub phi_threshold: f64,
    /// The file that stores the last generation.
    pub generation_file: PathBuf,
}

/// How a member reaches the others.
#[derive(Debug)]
pub enum Transport {
    /// No transport: the node is standalone.
    Standalone,
    Udp {
        listen: SocketAddr,
        advertise: Option<SocketAddr>,
        secret: Secret,
    },
    /// An address on an in-memory network.
    Memory(Network, SocketAddr),
}

/// This node's membership. If it is dropped without `leave`, the others see a failure.
#[derive(Debug)]
pub struct Membership {
    shared: Arc<Shared>,
    /// `None` if the node is standalone or has left.
    task: Mutex<Option<JoinHandle<()>>>,
    removed: CancellationToken,
    /// The gossip thread, which only exists with a real network.
    _thread: GossipThread,
}

impl Membership {
    /// Joins the cluster. The other members appear in the view over time.
    pub async fn start(config: Config, transport: Transport) -> anyhow::Result<Self> {
        let Config { cluster, node_id, mut metadata, seeds, interval, phi_threshold, generation_file } =
            config;
        metadata.clock_ms = clock::milliseconds();
        let (wire, own_address, thread) = match transport {
            Transport::Standalone => (None, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), GossipThread(None)),
            Transport::Udp { listen, advertise, secret } => {
                let thread = GossipThread::start().context("failed to start the gossip thread")?;
                let socket = thread.bind(listen).with_context(|| {
                    format!("failed to listen on cluster.listen = {listen} (UDP); is another node running?")
                })?;
                let own_address = advertise.map_or_else(|| socket.local_addr(), Ok)?;
                (Some(Wire::Udp(Arc::new(socket), secret)), own_address, thread)
            }
            Transport::Memory(network, address) => (Some(Wire::Memory(network)), address, GossipThread(None)),
        };
        let view = View { cluster: cluster.clone(), own: node_id, members: vec![], duplicates: vec![] };
        let shared = Arc::new(Shared {
            known_members: Mutex::new(KnownMembers::new(cluster.clone(), node_id)),
            cluster,
            node_id,
            own_address,
            seeds,
            interval,
            phi_threshold,
            generation_file,
            metadata: watch::channel(metadata).0,
            view: watch::channel(Arc::new(view)).0,
            stats: Arc::default(),
            leave: CancellationToken::new(),
            crashes: AtomicUsize::new(0),
            timing: Mutex::new(Timing::for_cluster_size(1, None)),
        });
        shared.publish_own_view();
        let task = wire.map(|wire| thread.handle().spawn(sessions::supervise(Arc::clone(&shared), wire)));
        Ok(Self { shared, task: Mutex::new(task), removed: CancellationToken::new(), _thread: thread })
    }

    /// Subscribes to the view. It changes often, because it includes load and clocks, so compare only the
    /// parts that you need.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.subscribe()
    }

    /// This node's gossip address, with the kernel-assigned port if port 0 was configured.
    pub fn address(&self) -> SocketAddr {
        self.shared.own_address
    }

    /// Advertises the node's state.
    pub fn set_state(&self, state: State) {
        self.update_metadata(|metadata| {
            metadata.state = state;
            metadata.eligible &= state == State::Ready;
        });
    }

    /// How many times this node's process recently exited without leaving the cluster.
    pub fn crashes(&self) -> usize {
        self.shared.crashes.load(Ordering::Relaxed)
    }

    /// Advertises whether this node has been ready long enough to be assigned load.
    pub fn set_eligible(&self, eligible: bool) {
        if self.shared.metadata.borrow().eligible != eligible {
            self.update_metadata(|metadata| metadata.eligible = eligible);
        }
    }

    /// Advertises whether this node's store has stopped responding.
    pub(crate) fn set_store_down(&self, is_down: bool) {
        if self.shared.metadata.borrow().store_down != is_down {
            self.update_metadata(|metadata| metadata.store_down = is_down);
        }
    }

    /// Advertises whether this node sheds its load because it cannot store rows.
    pub(crate) fn set_cannot_store(&self, cannot_store: bool) {
        self.update_metadata(|metadata| metadata.cannot_store = cannot_store);
    }

    /// Advertises whether this node's clock disagrees with the majority. Returns whether that has changed.
    pub(crate) fn set_clock_wrong(&self, is_wrong: bool) -> bool {
        let has_changed = self.is_clock_wrong() != is_wrong;
        if has_changed {
            self.update_metadata(|metadata| metadata.clock_wrong = is_wrong);
        }
        has_changed
    }

    pub(crate) fn is_clock_wrong(&self) -> bool {
        self.shared.metadata.borrow().clock_wrong
    }

    /// Advertises the shard that this node writes to.
    pub(crate) fn set_store(&self, topology: &metaflow_actors::store::regions::Topology) {
        let describe = |metadata: &mut NodeMetadata| {
            (metadata.store, metadata.store_shard) = (topology.origin.clone(), topology.own.number);
            (metadata.store_urls, metadata.store_draining) = (topology.own_urls(), topology.is_draining());
        };
        let mut described = self.shared.metadata.borrow().clone();
        describe(&mut described);
        if *self.shared.metadata.borrow() != described {
            self.update_metadata(describe);
        }
    }

    /// Advertises this node's load and clock.
    pub fn set_load(&self, load: Load) {
        self.update_metadata(|metadata| metadata.load = load);
    }

    /// Keeps the nodes that an operator has removed out of the view. This node may be one of them.
    pub(crate) fn set_removed(&self, mut node_ids: BTreeSet<u16>) {
        if node_ids.remove(&self.shared.node_id) {
            self.removed.cancel();
        }
        lock(&self.shared.known_members).set_removed(node_ids.clone());
        self.shared.view.send_if_modified(|view| {
            let is_removed = |member: &Member| node_ids.contains(&member.node_id);
            let has_changed = view.members.iter().any(is_removed);
            if has_changed {
                Arc::make_mut(view).members.retain(|member| !is_removed(member));
            }
            has_changed
        });
    }

    /// Resolves when this node learns that it has been removed.
    pub(crate) async fn removed(&self) {
        self.removed.cancelled().await;
    }

    fn update_metadata(&self, change: impl FnOnce(&mut NodeMetadata)) {
        self.shared.metadata.send_modify(|metadata| {
            change(metadata);
            metadata.clock_ms = clock::milliseconds();
        });
        if lock(&self.task).is_none() {
            self.shared.publish_own_view();
        }
    }

    /// Announces that this node is leaving, waits for the message to spread, and stops gossip.
    pub async fn leave(&self) {
        self.set_state(State::Drained);
        let Some(mut task) = lock(&self.task).take() else { return };
        let interval = lock(&self.shared.timing).interval;
        // Sleep in several steps, so that a process pause consumes only one of them.
        for _ in 0..LEAVE_INTERVALS {
            tokio::time::sleep(interval).await;
        }
        self.shared.leave.cancel();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut task).await.is_err() {
            tracing::warn!("timed out waiting for gossip to stop");
            task.abort();
        }
        let shared = Arc::clone(&self.shared);
        let marked =
            tokio::task::spawn_blocking(move || generation::record_leave(&shared.generation_file)).await;
        if let Ok(Err(error)) = marked {
            tracing::warn!(%error, "failed to record a clean shutdown; the next start will count as a crash");
        }
    }

    /// Size of the largest datagram that this node has sent, or `None` if it is standalone.
    pub(crate) fn largest_datagram(&self) -> Option<u64> {
        lock(&self.task).as_ref().map(|_| self.shared.stats.largest_out.load(Ordering::Relaxed))
    }

    /// Gossip and membership metrics.
    pub(crate) fn readings(&self, out: &mut Vec<Reading>) {
        let view = Arc::clone(&self.shared.view.borrow());
        for &state in MemberState::ALL {
            let number = view.members.iter().filter(|member| member.state() == state).count();
            let reading = Reading::gauge("cluster_members", "Members by state", number as f64);
            out.push(reading.label("state", state.name()));
        }
        let help = "Node IDs in use by two running nodes";
        out.push(Reading::gauge("cluster_duplicate_node_ids", help, view.duplicates.len() as f64));
        for (node_id, silence) in lock(&self.shared.known_members).silences(Instant::now().into_std()) {
            let help = "Time since the last message from a live member";
            let reading = Reading::gauge("cluster_member_silent_seconds", help, silence.as_secs_f64());
            out.push(reading.label("node_id", node_id.to_string()));
        }
        if lock(&self.task).is_some() {
            self.shared.stats.read(out);
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let Some(task) = &*lock(&self.task) {
            task.abort();
        }
    }
}

/// A single-threaded runtime.
#[derive(Debug)]
struct GossipThread(Option<Runtime>);

impl GossipThread {
    fn start() -> io::Result<Self> {
        let thread =
            runtime::Builder::new_multi_thread().worker_threads(1).thread_name("gossip").enable_all().build();
        thread.map(|runtime| Self(Some(runtime)))
    }

    fn handle(&self) -> runtime::Handle {
        self.0.as_ref().map_or_else(runtime::Handle::current, |runtime| runtime.handle().clone())
    }

    /// Binds a socket that is driven by this thread.
    fn bind(&self, listen: SocketAddr) -> io::Result<UdpSocket> {
        let socket = std::net::UdpSocket::bind(listen)?;
        socket.set_nonblocking(true)?;
        let thread = self.handle();
        let _context = thread.enter();
        UdpSocket::from_std(socket)
    }
}

impl Drop for GossipThread {
    /// Does not join the thread, because the caller may not be allowed to block.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
