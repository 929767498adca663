//! Thousands of lightweight agents in one process, for scale tests. Each has its own connection and streams,
//! sends heartbeats, applies configurations, follows the node's server list, and fails over when its server
//! dies.
//!
//! They use real TCP and gRPC, and the real agent's logic for choosing a server and deciding when to move
//! (`metaflow_agent::delivery::sender`). They send no rows.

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

use metaflow_agent::delivery::sender::{self, ConnectionOutcome, Servers};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use session::Session;

#[derive(Debug, Clone)]
pub struct Config {
    /// Index of the first agent. Each agent's identity and source address are derived from its index.
    pub first: u32,
    pub agents: u32,
    /// Number of agents that start per second.
    pub starts_per_second: u32,
    /// Whether agents also open an ingest stream, as real ones do.
    pub batches: bool,
    /// The addresses of all nodes, in any order, and the settings of the real agent's sender.
    pub sender: sender::Config,
}

impl Config {
    pub fn new(agents: u32, servers: Vec<String>) -> Self {
        let sender = sender::Config::new(servers);
        Self { first: 0, agents, starts_per_second: 5_000, batches: true, sender }
    }
}

/// State shared by all agents.
#[derive(Debug)]
struct Shared {
    config: Config,
    /// Number of agents served by each server.
    server_counts: Vec<(String, AtomicU32)>,
    /// Number of agents on each configuration version, excluding agents that have none.
    versions: Mutex<BTreeMap<u64, u32>>,
    lost: AtomicU32,
    away: AtomicU32,
    heartbeats: AtomicU64,
    replies: AtomicU64,
    breaks: Mutex<BTreeMap<String, u64>>,
    silences: AtomicU64,
}

impl Shared {
    fn record_break(&self, how: ConnectionOutcome, error: &anyhow::Error) {
        let reason = format!("{how:?}: {}", error.root_cause());
        *self.breaks.lock().unwrap_or_else(PoisonError::into_inner).entry(reason).or_default() += 1;
    }

    fn record_config_version(&self, before: u64, now: u64) {
        let mut versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = versions.get_mut(&before) {
            *count -= 1;
        }
        *versions.entry(now).or_default() += 1;
        versions.retain(|_, count| *count > 0);
    }
}

/// A snapshot of the state of all agents. Snapshots from several processes can be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Number of agents served by each server.
    pub served: BTreeMap<String, u32>,
    /// Number of agents on each configuration version.
    pub versions: BTreeMap<u64, u32>,
    /// Agents that lost their node and have not been accepted by another since.
    pub lost: u32,
    /// Agents served by a node that they are not assigned to.
    pub away: u32,
    pub heartbeats: u64,
    /// Number of answered heartbeats.
    pub replies: u64,
    /// Number of broken or failed connections, by kind and cause.
    pub breaks: BTreeMap<String, u64>,
    /// How many of those timed out because the node sent nothing.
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
        let server_counts =
            config.sender.servers.iter().map(|server| (server.clone(), AtomicU32::new(0))).collect();
        let shared = Arc::new(Shared {
            config,
            server_counts,
            versions: Mutex::default(),
            lost: AtomicU32::new(0),
            away: AtomicU32::new(0),
            heartbeats: AtomicU64::new(0),
            replies: AtomicU64::new(0),
            breaks: Mutex::default(),
            silences: AtomicU64::new(0),
        });
        let Config { first, agents, starts_per_second, ref sender, .. } = shared.config;
        let mut tasks = JoinSet::new();
        for index in 0..agents {
            // As in production, agents list the nodes in different orders.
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
            let after = Duration::from_secs_f64(f64::from(index) / f64::from(starts_per_second.max(1)));
            tasks.spawn(session.run(after));
        }
        Self { shared, _tasks: tasks }
    }

    pub fn count(&self) -> Count {
        let shared = &self.shared;
        let server_counts = shared.server_counts.iter();
        Count {
            served: server_counts
                .map(|(server, count)| (server.clone(), count.load(Ordering::Relaxed)))
                .collect(),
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

/// The address of an agent's host. The host is named `host-N.example` and runs `service-N` on port 8080.
pub fn host_address(index: u32) -> std::net::Ipv4Addr {
    (u32::from_be_bytes([10, 0, 0, 1]) + index).into()
}
