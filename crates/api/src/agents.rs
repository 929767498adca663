//! The agents of the whole cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Selects agents. All given fields must match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
pub struct AgentFilter {
    /// Includes subgroups.
    pub group: Option<String>,
    pub region: Option<String>,
    pub status: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentsResponse {
    pub agents: Vec<AgentWithNode>,
    pub missing: Vec<MissingNode>,
    /// Problems with the cluster's agents, and how to fix them.
    pub warnings: Vec<String>,
}

/// An agent and the name of its node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentWithNode {
    #[serde(flatten)]
    pub agent: Agent,
    pub node: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Agent {
    pub agent_id: u32,
    pub host: String,
    pub machine_id: String,
    /// ok, losing, faulty, shedding, stopped, disabled or silent.
    pub status: String,
    pub version: String,
    /// The node that most recently received a message from the agent.
    pub node_id: u16,
    pub group: String,
    pub region: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
    /// The agent's desired configuration, e.g. `web@4`.
    pub config: String,
    /// applied, waiting, refused, or restart if some settings require a restart.
    pub config_state: String,
    pub config_pending: Vec<String>,
    pub config_error: String,
    /// Why plugins are not running, by name.
    pub plugin_problems: BTreeMap<String, String>,
    /// `None` if no node has had contact with the agent since it started.
    pub silent_seconds: Option<u64>,
    /// Percent of one core.
    pub cpu_percent: u32,
    pub memory_bytes: u64,
    pub spool_bytes: u64,
    pub shedding: u32,
    pub lost_rows: u64,
    pub losses: BTreeMap<String, u64>,
    /// The period before the agent's start for which its data is missing or incomplete: its end in Unix
    /// seconds, and its length. `None` on the agent's first run.
    pub gap_end: Option<u32>,
    pub gap_seconds: Option<u32>,
    /// restart, crash, or empty if there is no gap.
    pub gap_reason: String,
    /// Traffic that the agent saw but did not parse.
    pub unparsed: BTreeMap<String, u64>,
    /// Its fault or what it loses, as long as that lasts; otherwise its latest error.
    pub last_error: String,
    pub processes: u32,
    pub listeners: u32,
    pub connections: u64,
    pub kernel: String,
    pub architecture: String,
    /// The rollouts that include this agent, as group and version.
    pub rollouts: Vec<(String, u64)>,
}

/// A node that did not respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MissingNode {
    pub node_id: u16,
    #[schema(value_type = String)]
    pub address: SocketAddr,
    pub reason: String,
}
