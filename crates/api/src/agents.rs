//! The agents of the whole cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::names::named_enum;

/// Selects agents. All given fields must match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
pub struct AgentFilter {
    /// Includes subgroups.
    pub group: Option<String>,
    pub region: Option<String>,
    #[param(inline)]
    pub status: Option<StatusFilter>,
    pub version: Option<String>,
    /// A part of the host name in any case, or a whole agent ID or machine ID.
    pub search: Option<String>,
    /// By default, and among equals, agents are ordered by ID.
    #[param(inline)]
    pub sort: Option<AgentOrder>,
    pub descending: Option<bool>,
    /// The number of matching agents to skip.
    pub offset: Option<usize>,
    /// By default, all matching agents are listed.
    pub limit: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentsResponse {
    pub agents: Vec<AgentWithNode>,
    pub missing: Vec<MissingNode>,
    /// Problems with the cluster's agents, and how to fix them.
    pub warnings: Vec<String>,
    pub counts: AgentCounts,
}

/// Numbers of agents, regardless of `offset` and `limit`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentCounts {
    pub matching: usize,
    /// By status and by configuration state, of the agents that match all other fields of the filter.
    pub statuses: BTreeMap<String, usize>,
    /// Likewise, by version.
    pub versions: BTreeMap<String, usize>,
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
    pub status: AgentStatus,
    pub version: String,
    /// The node that most recently received a message from the agent.
    pub node_id: u16,
    pub group: String,
    pub region: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
    /// The agent's desired configuration, e.g. `web@4`.
    pub config: String,
    pub config_state: ConfigState,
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
    pub gap_reason: GapReason,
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

named_enum! {
    /// The health of an agent (docs/agents.md).
    #[derive(Default)]
    AgentStatus {
        #[default]
        Ok = "ok",
        /// It is losing data.
        Losing = "losing",
        /// It reports a fault.
        Faulty = "faulty",
        /// It captures less, to stay within its limits.
        Shedding = "shedding",
        /// It has stopped capturing.
        Stopped = "stopped",
        /// An operator has switched it off.
        Disabled = "disabled",
        /// No node has had recent contact with it.
        Silent = "silent",
    }
}

named_enum! {
    /// Whether an agent runs its desired configuration. `restart` means that some settings require one.
    #[derive(Default)]
    ConfigState {
        Applied = "applied",
        #[default]
        Waiting = "waiting",
        Restart = "restart",
        Refused = "refused",
    }
}

named_enum! {
    /// Why data is missing before an agent's start. Empty if there is no gap.
    #[derive(Default)]
    GapReason {
        #[default]
        None = "",
        Restart = "restart",
        Crash = "crash",
    }
}

named_enum! {
    /// What to sort agents by.
    AgentOrder {
        Host = "host",
        Status = "status",
        Group = "group",
        Config = "config",
        Node = "node",
        Cpu = "cpu",
        Memory = "memory",
        Spool = "spool",
        Lost = "lost",
        Seen = "seen",
        Version = "version",
    }
}

/// An agent status or a configuration state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected an agent status or a configuration state")]
pub enum StatusFilter {
    Status(AgentStatus),
    Config(ConfigState),
}

impl StatusFilter {
    pub fn matches(self, agent: &Agent) -> bool {
        self == Self::Status(agent.status) || self == Self::Config(agent.config_state)
    }
}

impl std::str::FromStr for StatusFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let statuses = AgentStatus::ALL.iter().copied().map(Self::Status);
        let all: Vec<_> = statuses.chain(ConfigState::ALL.iter().copied().map(Self::Config)).collect();
        crate::names::parse(text, &all, |filter| match filter {
            Self::Status(status) => status.name(),
            Self::Config(state) => state.name(),
        })
    }
}
