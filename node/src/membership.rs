//! Membership of the cluster: each node tells all others about itself by gossip over UDP, and sees the others
//! as a [`View`].
//!
//! The view is only a hint. It may contain nodes that are gone, or miss some that are there, so nothing may
//! rely on it for correctness. Without seeds, a node is alone and opens no socket.
//!
//! Gossip has its own thread. On a shared one, an overloaded node would answer late. The others would take it
//! for dead and take over its agents, in addition to their own.
//!
//! Reading order: `member` is what a node tells about itself, `known_members` turns the state of gossip into
//! a view, `sessions` keeps gossip running, `authentication` verifies datagrams before the library gets them,
//! and `gossip` is the only file that uses the library.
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
use tokio::{
    net::UdpSocket,
    runtime::{self, Runtime},
    sync::watch,
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::{clock, grpc::Secret, metrics::Reading};
use gossip::{Wire, lock};
use known_members::KnownMembers;
use sessions::Shared;
use timing::Timing;

pub use gossip::Network;
pub use member::{Facts, Load, State};
pub use view::{Duplicate, Member, View};

/// After its last message, a node waits this many gossip intervals, so that the message arrives.
const LAST_WORD_INTERVALS: u32 = 3;
/// Time that gossip has to end after it was told to.
const END_WITHIN: Duration = Duration::from_secs(1);

/// Settings for taking part in a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the cluster. Nodes with another name are ignored.
    pub cluster: String,
    pub node_id: u16,
    /// What the node tells about itself. `start` and `clock_ms` are filled in later.
    pub facts: Facts,
    /// `host:port` of some members. This node may be among them.
    pub seeds: Vec<String>,
    /// Time between two rounds of gossip. None: depends on the size of the cluster.
    pub interval: Option<Duration>,
    /// A member counts as dead when it was silent for this many times the mean interval between its messages.
    pub phi_threshold: f64,
    /// File with the last generation.
    pub generation_file: PathBuf,
}

/// How a member reaches the others.
#[derive(Debug)]
pub enum Transport {
    /// Not at all: the node is alone.
    Alone,
    Udp {
        listen: SocketAddr,
        advertise: Option<SocketAddr>,
        secret: Secret,
    },
    /// At this address of a network in memory.
    Memory(Network, SocketAddr),
}

/// This node's membership. If it is dropped without `leave`, the others notice a death.
#[derive(Debug)]
pub struct Membership {
    shared: Arc<Shared>,
    /// None if the node is alone or has left.
    task: Mutex<Option<JoinHandle<()>>>,
    /// The thread for gossip. There is none without a network.
    _thread: Thread,
}

impl Membership {
    /// Joins the cluster. The other members appear in the view over time.
    pub async fn start(config: Config, transport: Transport) -> anyhow::Result<Self> {
        let Config { cluster, node_id, mut facts, seeds, interval, phi_threshold, generation_file } = config;
        facts.clock_ms = clock::milliseconds();
        let (wire, own_address, thread) = match transport {
            Transport::Alone => (None, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), Thread(None)),
            Transport::Udp { listen, advertise, secret } => {
                let thread = Thread::start().context("failed to start a thread for gossip")?;
                let socket = thread.bind(listen).with_context(|| {
                    format!("failed to listen on cluster.listen = {listen} (UDP); is another node running?")
                })?;
                let own_address = advertise.map_or_else(|| socket.local_addr(), Ok)?;
                (Some(Wire::Udp(Arc::new(socket), secret)), own_address, thread)
            }
            Transport::Memory(network, address) => (Some(Wire::Memory(network)), address, Thread(None)),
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
            facts: watch::channel(facts).0,
            view: watch::channel(Arc::new(view)).0,
            stats: Arc::default(),
            leave: CancellationToken::new(),
            crashes: AtomicUsize::new(0),
            timing: Mutex::new(Timing::of_members(1, None)),
        });
        shared.see_only_oneself();
        let task = wire.map(|wire| thread.handle().spawn(sessions::supervise(Arc::clone(&shared), wire)));
        Ok(Self { shared, task: Mutex::new(task), _thread: thread })
    }

    /// The current view and all later ones. It changes often, because it contains load and clocks. If you
    /// only need a part of it, compare that part.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.subscribe()
    }

    /// The address on which this node gossips. If port 0 was configured, the kernel has chosen the port.
    pub fn address(&self) -> SocketAddr {
        self.shared.own_address
    }

    /// Tells the others the node's state.
    pub fn set_state(&self, state: State) {
        self.say(|facts| {
            facts.state = state;
            facts.eligible &= state == State::Ready;
        });
    }

    /// How often this node's process has recently ended without leaving the cluster.
    pub fn crashes(&self) -> usize {
        self.shared.crashes.load(Ordering::Relaxed)
    }

    /// Tells the others whether this node has been ready for long enough to get work.
    pub fn set_eligible(&self, eligible: bool) {
        if self.shared.facts.borrow().eligible != eligible {
            self.say(|facts| facts.eligible = eligible);
        }
    }

    /// Tells the others this node's load and clock.
    pub fn set_load(&self, load: Load) {
        self.say(|facts| facts.load = load);
    }

    /// Removes a dead node, up to the given generation, from the view. Returns false if the node does not
    /// exist or is alive.
    pub(crate) fn forget(&self, node_id: u16, generation: u64) -> bool {
        if !lock(&self.shared.known_members).forget(node_id, generation) {
            return false;
        }
        self.shared.view.send_modify(|view| {
            let members = view.members.iter().filter(|member| member.node_id != node_id).cloned();
            *view = Arc::new(View { members: members.collect(), ..View::clone(view) });
        });
        true
    }

    fn say(&self, change: impl FnOnce(&mut Facts)) {
        self.shared.facts.send_modify(|facts| {
            change(facts);
            facts.clock_ms = clock::milliseconds();
        });
        if lock(&self.task).is_none() {
            self.shared.see_only_oneself();
        }
    }

    /// Tells the others that this node is leaving, waits until the message has arrived, and ends gossip.
    pub async fn leave(&self) {
        self.set_state(State::Drained);
        let Some(mut task) = lock(&self.task).take() else { return };
        let interval = lock(&self.shared.timing).interval;
        // Waits several times: if the process is paused meanwhile, only one of the waits is lost.
        for _ in 0..LAST_WORD_INTERVALS {
            tokio::time::sleep(interval).await;
        }
        self.shared.leave.cancel();
        if tokio::time::timeout(END_WITHIN, &mut task).await.is_err() {
            tracing::warn!("gossip did not end in time");
            task.abort();
        }
        let shared = Arc::clone(&self.shared);
        let marked = tokio::task::spawn_blocking(move || generation::left(&shared.generation_file)).await;
        if let Ok(Err(error)) = marked {
            tracing::warn!(%error, "the next start will look like one after a crash");
        }
    }

    /// Size of the largest datagram that this node has sent. None if the node is alone.
    pub(crate) fn largest_datagram(&self) -> Option<u64> {
        lock(&self.task).as_ref().map(|_| self.shared.stats.largest_out.load(Ordering::Relaxed))
    }

    /// Metrics of gossip and of the view.
    pub(crate) fn readings(&self, out: &mut Vec<Reading>) {
        let view = Arc::clone(&self.shared.view.borrow());
        for word in ["starting", "ready", "draining", "drained", "dead", "left"] {
            let number = view.members.iter().filter(|member| member.word() == word).count();
            let reading = Reading::gauge("cluster_members", "Members by state", number as f64);
            out.push(reading.label("state", word));
        }
        let help = "Node ids that two running nodes use";
        out.push(Reading::gauge("cluster_duplicate_node_ids", help, view.duplicates.len() as f64));
        for (node_id, silence) in lock(&self.shared.known_members).silences(Instant::now().into_std()) {
            let help = "Time since a live member was heard";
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

/// A runtime with one thread.
#[derive(Debug)]
struct Thread(Option<Runtime>);

impl Thread {
    fn start() -> io::Result<Self> {
        let thread =
            runtime::Builder::new_multi_thread().worker_threads(1).thread_name("gossip").enable_all().build();
        thread.map(|runtime| Self(Some(runtime)))
    }

    fn handle(&self) -> runtime::Handle {
        self.0.as_ref().map_or_else(runtime::Handle::current, |runtime| runtime.handle().clone())
    }

    /// Opens a socket that is read by this thread.
    fn bind(&self, listen: SocketAddr) -> io::Result<UdpSocket> {
        let socket = std::net::UdpSocket::bind(listen)?;
        socket.set_nonblocking(true)?;
        let thread = self.handle();
        let _context = thread.enter();
        UdpSocket::from_std(socket)
    }
}

impl Drop for Thread {
    /// Does not wait for the thread, because the caller may not be allowed to block.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
