//! Node status, cluster membership, draining and connectivity.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::names::named_enum;

/// Summary of the node's status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Status {
    pub version: String,
    pub node_id: u16,
    pub ready: bool,
    pub problems: Vec<String>,
    pub uptime_seconds: u64,
    pub memory_used_bytes: usize,
    pub memory_budget_bytes: usize,
    pub wal_bytes: u64,
    pub wal_batches: u64,
    pub rows_accepted: u64,
    pub agent_streams: u64,
    pub cluster: String,
    pub members_live: usize,
    pub members_dead: usize,
    #[serde(flatten)]
    pub counts: Counts,
}

/// Totals since the node started. Agent values are totals since each agent started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Counts {
    /// Number of agents with a control stream.
    pub agents: u64,
    /// Rows that agents had to drop.
    pub rows_lost_by_agents: u64,
    /// Rows that were malformed, or that ClickHouse rejected because of their content.
    pub rows_refused: u64,
    /// Duplicate batches, which were stored only once.
    pub batches_repeated: u64,
    /// Batches throttled because the WAL was full or failing. Agents resend them.
    pub batches_throttled: u64,
    /// Inserts that failed and were retried.
    pub inserts_failed: u64,
}

/// One row of the agent list.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct KnownAgent {
    pub agent_id: u32,
    pub host: String,
    pub machine_id: String,
    pub version: String,
    /// Seconds since the agent was last seen; `None` if not seen since the node started.
    pub silent_seconds: Option<u64>,
    pub spool_bytes: u64,
    pub memory_bytes: u64,
    pub cpu_percent: u32,
    pub lost_rows: u64,
    pub processes: usize,
    pub listeners: usize,
    pub kernel: String,
}

/// The cluster's nodes, as seen by one of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Members {
    pub cluster: String,
    pub node_id: u16,
    pub members: Vec<MemberReport>,
    pub duplicates: Vec<Duplicate>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MemberReport {
    pub node_id: u16,
    pub name: String,
    pub state: MemberState,
    pub zone: String,
    pub region: String,
    pub weight: u8,
    /// Whether it is assigned load.
    pub eligible: bool,
    /// Why it is not assigned load.
    pub eligible_reason: Option<String>,
    pub ready_seconds: Option<u64>,
    pub flaps: u32,
    pub version: String,
    pub protocol: [u32; 2],
    /// `None` if the node is standalone and does not gossip.
    #[schema(value_type = Option<String>)]
    pub gossip: Option<SocketAddr>,
    #[schema(value_type = Option<String>)]
    pub grpc: Option<SocketAddr>,
    #[schema(value_type = Option<String>)]
    pub http: Option<SocketAddr>,
    pub generation: u64,
    #[serde(flatten)]
    pub load: Load,
    pub skew_ms: Option<i64>,
}

/// A node ID in use by two running nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Duplicate {
    pub node_id: u16,
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<SocketAddr>,
}

/// A node's current load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Load {
    pub agents: u64,
    /// Bytes in the write-ahead log.
    pub wal_bytes: u64,
    /// How long the oldest batch has been waiting for the store.
    pub store_lag_ms: u64,
}

/// The effects of draining a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DrainPlan {
    pub node_id: u16,
    pub name: String,
    /// Number of connected agents.
    pub agents: u64,
    pub wal_bytes: u64,
    pub wal_batches: u64,
    /// What each remaining node takes over.
    pub moves: Vec<Move>,
    /// Reasons why draining would be unsafe.
    pub risks: Vec<String>,
    /// Further information for the operator.
    pub notes: Vec<String>,
}

/// What one node would take over.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Move {
    pub node_id: u16,
    pub name: String,
    /// Number of shards, across all regions.
    pub shards: usize,
    /// Number of dictionary partitions that it would own.
    pub partitions: usize,
    /// Number of partitions for which it would become a new replica.
    pub copies: usize,
}

/// The nodes that know of a removal or readmission, and those that could not be notified.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Removed {
    pub node_id: u16,
    pub name: String,
    pub notified: Vec<String>,
    pub failed: Vec<String>,
    /// The nodes that a dry run would notify.
    pub would_notify: Vec<String>,
}

/// Options for a drain or removal.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct MemberOptions {
    /// Only report what would be done.
    #[serde(default)]
    pub dry_run: bool,
    /// Proceed even if it is unsafe.
    #[serde(default)]
    pub force: bool,
}

/// One node's connectivity to the others.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Reachability {
    pub node_id: u16,
    pub name: String,
    /// Why the node did not report.
    pub error: Option<String>,
    pub reaches: Vec<PingResult>,
}

/// Whether a node is reachable over gRPC, and its latency.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PingResult {
    pub node_id: u16,
    pub name: String,
    pub milliseconds: Option<f64>,
    pub error: Option<String>,
}

/// Each node's own status, combined with what placement and gossip know about it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Overview {
    pub cluster: String,
    /// The node that served the request.
    pub node_id: u16,
    pub nodes_ready: usize,
    pub agents: u64,
    /// The highest weighted agent count of any ready node, relative to the mean.
    pub max_over_mean: Option<f64>,
    pub problems: Vec<String>,
    pub nodes: Vec<NodeSummary>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeSummary {
    pub node_id: u16,
    pub name: String,
    pub state: MemberState,
    pub zone: String,
    pub region: String,
    pub weight: u8,
    pub version: String,
    pub agents: u64,
    /// The number of agents expected from placement.
    pub agents_expected: Option<f64>,
    pub wal_bytes: u64,
    pub store_lag_ms: u64,
    pub skew_ms: Option<i64>,
    /// The node's own status, or `None` if it did not respond.
    pub status: Option<Status>,
}

named_enum! {
    /// The state of a node. One that has gone silent is `left` if it was drained, and `dead` otherwise.
    #[derive(Default)]
    MemberState {
        #[default]
        Starting = "starting",
        Ready = "ready",
        Draining = "draining",
        Drained = "drained",
        Dead = "dead",
        Left = "left",
    }
}
