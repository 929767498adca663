//! Agent groups: their rules, versions and rollouts, and changes to them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::MissingNode;
use crate::names::named_enum;

/// The root group. It always exists and contains the agents that no other group matches.
pub const ROOT: &str = "default";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GroupsResponse {
    pub groups: Vec<GroupSummary>,
    pub missing: Vec<MissingNode>,
}

/// A group and the configuration state of its agents.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GroupSummary {
    pub name: String,
    pub parent: String,
    pub matches: MatchRules,
    pub is_off: bool,
    pub current: u64,
    pub rollout: Option<Rollout>,
    /// The number of agents in the group and its subgroups, which the other counts divide by state.
    pub agents: usize,
    pub applied: usize,
    pub waiting: usize,
    pub restart: usize,
    pub refused: usize,
    pub silent: usize,
}

/// A group with all its details.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GroupDetail {
    #[serde(flatten)]
    pub summary: GroupSummary,
    pub versions: Vec<Version>,
    /// The settings as TOML, including those inherited from parent groups.
    pub effective: String,
    /// Changes that concurrent ones have overwritten, and stored settings that are invalid.
    pub problems: Vec<String>,
    pub missing: Vec<MissingNode>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Version {
    pub number: u64,
    /// The TOML as submitted.
    pub settings: String,
    /// Unix time in seconds.
    pub at: u32,
    pub note: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Rollout {
    pub version: u64,
    pub share: Share,
    pub at: u32,
    /// Why the rollout was stopped, if it was. Its agents are back on the current version.
    pub stopped: Option<String>,
}

/// A share of agents, in hundredths of a percent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct Share(pub u16);

/// A group's matching rules. An agent must match one entry of every rule. A group without rules only has
/// assigned agents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MatchRules {
    /// Glob patterns: `*` matches any string and `?` any character.
    pub hostname: Vec<String>,
    pub region: Vec<String>,
    pub zone: Vec<String>,
    /// All labels must match.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRequest {
    pub change: Change,
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = GroupChange)]
pub enum Change {
    /// Creates a group, or changes its parent and rules.
    Group {
        name: String,
        parent: String,
        matches: MatchRules,
    },
    DeleteGroup {
        name: String,
    },
    /// Assigns agents, by machine ID. Without a group, the rules apply again.
    Assign {
        agents: Vec<String>,
        group: Option<String>,
    },
    /// Creates a new version of a group's settings, for a share of its agents or for all.
    Set {
        group: String,
        settings: String,
        share: Option<Share>,
        note: String,
    },
    /// Makes the rollout's version current, or extends the rollout to a larger share.
    Promote {
        group: String,
        share: Option<Share>,
    },
    /// Ends the rollout. If there is none, reverts to the previous version or to the given one.
    Rollback {
        group: String,
        to: Option<u64>,
    },
    /// Adds a WebAssembly module, in Base64, or replaces the group's plugin with the same name.
    AddPlugin {
        group: String,
        module: String,
    },
    RemovePlugin {
        group: String,
        name: String,
    },
    /// The kill switch.
    Switch {
        on: bool,
        scope: Scope,
    },
    /// Halts a failing rollout; its agents revert to the current version.
    Stop {
        group: String,
        version: u64,
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = SwitchScope)]
pub enum Scope {
    All,
    Group(String),
    /// One agent, by machine ID.
    Agent(String),
}

/// The result of a change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ChangeResult {
    /// What the change does, one entry per line.
    pub summary: Vec<String>,
    /// The group whose agents are affected.
    pub group: Option<String>,
    /// Number of agents whose configuration changes.
    pub agents: usize,
    pub is_done: bool,
    /// Nodes that could not be reached. They and their agents receive the change later.
    pub missing: Vec<MissingNode>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PluginsResponse {
    pub plugins: Vec<PluginSummary>,
    pub missing: Vec<MissingNode>,
}

/// A group's plugin, and its state on the agents.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PluginSummary {
    pub name: String,
    pub kind: PluginKind,
    pub group: String,
    pub bytes: usize,
    /// The module's SHA-256 checksum.
    pub checksum: String,
    /// Number of agents that should run it, excluding silent ones.
    pub agents: usize,
    pub running: usize,
    /// Why one of the others does not.
    pub problem: String,
}

named_enum! {
    /// Whether a plugin parses a protocol or adds to parsed requests.
    #[derive(Default)]
    PluginKind {
        #[default]
        Protocol = "protocol",
        Enricher = "enricher",
    }
}

impl Share {
    pub const ALL: Self = Self(10_000);
}

impl std::str::FromStr for Share {
    type Err = String;

    /// Parses a percentage such as `10%` or `0.5%`.
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("{text:?} is not a valid share of agents: expected a percentage such as 10% or 0.5%");
        let percent: f64 = text.trim().trim_end_matches('%').trim().parse().map_err(|_| wrong())?;
        let is_share = (0.01..=100.0).contains(&percent);
        if is_share { Ok(Self((percent * 100.0).round() as u16)) } else { Err(wrong()) }
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}%", f64::from(self.0) / 100.0)
    }
}

impl MatchRules {
    pub fn is_empty(&self) -> bool {
        let Self { hostname, region, zone, labels } = self;
        hostname.is_empty() && region.is_empty() && zone.is_empty() && labels.is_empty()
    }
}
