//! Which node serves which agents, and how evenly the load is distributed.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Unresponsive;
use crate::names::named_enum;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct ShardParams {
    /// Agent ID, host name or machine ID.
    pub agent: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ShardExplanation {
    pub agent_id: u32,
    pub host: String,
    pub shard: u16,
    pub region: String,
    /// Whether the region has a ready node. If not, the agent spools its rows or fails over.
    pub region_is_served: bool,
    pub connected_to: Vec<String>,
    /// A one-sentence summary.
    pub conclusion: String,
    /// In order of preference.
    pub candidates: Vec<ShardCandidate>,
    pub unresponsive: Vec<Unresponsive>,
}

/// A node, and why it does or does not serve a shard.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ShardCandidate {
    pub node_id: u16,
    pub name: String,
    pub zone: String,
    pub region: String,
    pub verdict: ShardVerdict,
    pub reason: String,
    /// Number of shards for which it is the primary, and the limit.
    pub shards: Option<u16>,
    pub bound: Option<u16>,
    pub connected_seconds: Option<u64>,
    pub silent_seconds: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct BalanceParams {
    /// Simulates removing these nodes (comma-separated names or IDs).
    pub without: Option<String>,
    /// Simulates adding a node with this weight.
    pub with: Option<u8>,
    /// Region of the simulated node. Default: that of the serving node.
    pub region: Option<String>,
    /// Zone of the simulated node.
    pub zone: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Balance {
    pub now: Distribution,
    /// The distribution after the simulated change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub then: Option<Distribution>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moves: Option<Moves>,
}

/// The distribution of load across the nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Distribution {
    pub nodes: Vec<NodeLoad>,
    /// The weighted load of the busiest node relative to the mean. At most 1.05 for a region's shards.
    pub shards_max_to_mean: f64,
    pub partitions_max_to_mean: f64,
    /// The same ratio for connected agents, or `None` if there are none.
    pub agents_max_to_mean: Option<f64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeLoad {
    pub node_id: u16,
    pub name: String,
    pub region: String,
    pub zone: String,
    pub weight: u8,
    pub state: PlacementState,
    /// Number of shards in its region for which it is the primary.
    pub shards: u16,
    /// Maximum number of shards that it may have.
    pub bound: u16,
    /// Its share of the region's shards, from 0 to 1.
    pub share: f64,
    /// The share expected from its weight.
    pub expected_share: f64,
    /// Number of dictionary partitions that it owns.
    pub partitions: u16,
    /// Number of connected agents, and the number expected from its share.
    pub agents: u64,
    pub agents_expected: f64,
}

/// What a change would move.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Moves {
    /// Number of shards, across all regions, whose primary would change.
    pub shards: u64,
    pub shards_of: u64,
    pub share: f64,
    /// The minimum share that must move to rebalance the load.
    pub share_min: f64,
    pub partitions: u16,
    /// Approximate number of agents that would move.
    pub agents: u64,
}

named_enum! {
    /// A node's role for a shard, or why the node is skipped.
    #[derive(Default)]
    ShardVerdict {
        Primary = "primary",
        Fallback = "fallback",
        LastResort = "last resort",
        Full = "full",
        ZoneUsed = "zone used",
        #[default]
        NotNeeded = "not needed",
        NotReady = "not ready",
        HeldBack = "held back",
        OtherRegion = "other region",
    }
}

named_enum! {
    /// The state of a live node. One that is `held back` has not been ready for long enough to get load.
    #[derive(Default)]
    PlacementState {
        #[default]
        Starting = "starting",
        HeldBack = "held back",
        Ready = "ready",
        Draining = "draining",
        Drained = "drained",
    }
}
