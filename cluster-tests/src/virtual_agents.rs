//! Thousands of light-weight agents in one process, for tests with very many agents. Each has its own
//! connection and streams, sends heartbeats, applies configurations, follows the list of servers from the
//! node, and finds another server when its own dies.
//!
//! They use real TCP and gRPC, and decide with the real agent's code which server to try and when to move
//! (`metaflow_agent::sender`). They send no rows.

pub mod http2;
pub mod processes;
mod session;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use metaflow_agent::sender::{self, Ended, Servers};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use session::Session;

#[derive(Debug, Clone)]
pub struct Config {
    /// Number of the first agent. Identity and source address of each agent are derived from its number.
    pub first: u32,
    pub agents: u32,
    /// Number of agents that start per second.
    pub starts_a_second: u32,
    /// Whether agents also open a stream for batches, as real ones do.
    pub batches: bool,
    /// The addresses of all nodes, in any order, and the settings of the real agent's sender.
    pub sender: sender::Config,
}

impl Config {
    pub fn new(agents: u32, servers: Vec<String>) -> Self {
        let sender = sender::Config::new(servers);
        Self { first: 0, agents, starts_a_second: 5_000, batches: true, sender }
    }
}

/// State that all agents share.
#[derive(Debug)]
struct Shared {
    config: Config,
    /// Number of served agents for each server.
    places: Vec<(String, AtomicU32)>,
    /// Number of agents for each version of the configuration. Agents without one are left out.
    versions: Mutex<BTreeMap<u64, u32>>,
    lost: AtomicU32,
    away: AtomicU32,
    heartbeats: AtomicU64,
    replies: AtomicU64,
    breaks: Mutex<BTreeMap<String, u64>>,
    silences: AtomicU64,
}

impl Shared {
    fn broke(&self, how: Ended, error: &anyhow::Error) {
        let reason = format!("{how:?}: {}", error.root_cause());
        *self.breaks.lock().unwrap_or_else(PoisonError::into_inner).entry(reason).or_default() += 1;
    }

    fn configured(&self, before: u64, now: u64) {
        let mut versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = versions.get_mut(&before) {
            *count -= 1;
        }
        *versions.entry(now).or_default() += 1;
        versions.retain(|_, count| *count > 0);
    }
}

/// The state of all agents at one moment. Counts of several processes can be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Number of served agents for each server.
    pub served: BTreeMap<String, u32>,
    /// Number of agents for each version of the configuration.
    pub versions: BTreeMap<u64, u32>,
    /// Agents that lost their node and have not been accepted by another since.
    pub lost: u32,
    /// Agents that are served by a node that is not on their list.
    pub away: u32,
    pub heartbeats: u64,
    /// Number of answered heartbeats.
    pub replies: u64,
    /// Number of connections that broke or could not be made, by how and why.
    pub breaks: BTreeMap<String, u64>,
    /// How many of those were given up because the node sent nothing.
    pub silences: u64,
}

impl Count {
    pub fn total(&self) -> u32 {
        self.served.values().sum()
    }

    pub fn all_breaks(&self) -> u64 {
        self.breaks.values().sum()
    }

    /// Load of the busiest of these servers, relative to the mean.
    pub fn spread<'a>(&self, servers: impl IntoIterator<Item = &'a String>) -> f64 {
        let loads: Vec<u32> =
            servers.into_iter().map(|server| self.served.get(server).copied().unwrap_or(0)).collect();
        let sum: u32 = loads.iter().sum();
        let most = loads.iter().max().copied().unwrap_or(0);
        f64::from(most) * loads.len() as f64 / f64::from(sum.max(1))
    }

    pub fn add(&mut self, other: &Self) {
        let Self { served, versions, lost, away, heartbeats, replies, breaks, silences } = other;
        for (server, count) in served {
            *self.served.entry(server.clone()).or_default() += count;
        }
        for (version, count) in versions {
            *self.versions.entry(*version).or_default() += count;
        }
        self.lost += lost;
        self.away += away;
        self.heartbeats += heartbeats;
        self.replies += replies;
        for (reason, count) in breaks {
            *self.breaks.entry(reason.clone()).or_default() += count;
        }
        self.silences += silences;
    }
}

/// Agents that run until this is dropped.
pub struct VirtualAgents {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

impl VirtualAgents {
    pub fn start(config: Config) -> Self {
        let places = config.sender.servers.iter().map(|server| (server.clone(), AtomicU32::new(0))).collect();
        let shared = Arc::new(Shared {
            config,
            places,
            versions: Mutex::default(),
            lost: AtomicU32::new(0),
            away: AtomicU32::new(0),
            heartbeats: AtomicU64::new(0),
            replies: AtomicU64::new(0),
            breaks: Mutex::default(),
            silences: AtomicU64::new(0),
        });
        let Config { first, agents, starts_a_second, ref sender, .. } = shared.config;
        let mut tasks = JoinSet::new();
        for index in 0..agents {
            // As in real life, agents list the nodes in different orders.
            let mut servers = sender.servers.clone();
            let turns = (first + index) as usize % servers.len().max(1);
            servers.rotate_left(turns);
            let session = Session {
                index: first + index,
                shared: Arc::clone(&shared),
                servers: Servers::new(servers),
                agent_id: 0,
                proof: Vec::new(),
                config_version: 0,
                connections: 0,
                is_lost: false,
            };
            let after = Duration::from_secs_f64(f64::from(index) / f64::from(starts_a_second.max(1)));
            tasks.spawn(session.run(after));
        }
        Self { shared, _tasks: tasks }
    }

    pub fn count(&self) -> Count {
        let shared = &self.shared;
        let places = shared.places.iter();
        Count {
            served: places.map(|(server, count)| (server.clone(), count.load(Ordering::Relaxed))).collect(),
            versions: shared.versions.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            lost: shared.lost.load(Ordering::Relaxed),
            away: shared.away.load(Ordering::Relaxed),
            heartbeats: shared.heartbeats.load(Ordering::Relaxed),
            replies: shared.replies.load(Ordering::Relaxed),
            breaks: shared.breaks.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            silences: shared.silences.load(Ordering::Relaxed),
        }
    }
}

/// The address of an agent's host. It is called `host-N.example`, and `service-N` listens at its port 8080.
pub fn host_address(index: u32) -> std::net::Ipv4Addr {
    (u32::from_be_bytes([10, 0, 0, 1]) + index).into()
}
