//! Agent groups, which determine each agent's configuration.
//!
//! Groups form a tree under [`ROOT`]. Children inherit a group's settings and override them key by key. An
//! agent belongs to the group it was assigned to, otherwise to the deepest group whose rules it matches,
//! otherwise to the root. A group keeps its recent versions, one of which is current; during a rollout, a
//! second one applies to a share of its agents. A disabled group captures nothing, regardless of its
//! settings.
//!
//! Groups are replicated settings (see [`crate::metadata::records::settings`]), so they are eventually
//! consistent across nodes. This module does no I/O. Concurrent changes can produce an invalid tree (a
//! deleted parent or a cycle); an affected group is then attached to the root.

mod change;
mod model;
mod plugins;
mod registry;
mod rollout;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, PoisonError},
};

use metaflow_agent_config::RemoteConfig;
use metaflow_api::groups::ROOT;
use metaflow_wire as wire;

pub use change::{GroupError, Plan, plan};
pub use metaflow_api::groups::{Change, MatchRules, Rollout, Scope, Share, Version};
pub use model::{AgentIdentity, Assignment, Group};
pub use plugins::Plugin;
pub use registry::Registry;
pub use rollout::{RolloutMonitor, Sample, Verdict};

use crate::metadata::placement::string_hash;
use crate::metadata::records::settings::SettingsMap;

/// Maximum tree depth; anything deeper indicates a mistake.
pub const DEPTH_MAX: usize = 16;
pub const GROUPS_MAX: usize = 1_000;

/// An agent's desired configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredConfig {
    pub group: Arc<str>,
    pub config: Arc<wire::Config>,
    /// The most specific group version that applies, e.g. `web@4`; empty if no group sets anything.
    pub version: String,
    /// The rollouts that include this agent, as group and version.
    pub rollouts: Vec<(Arc<str>, u64)>,
    /// Whether the agent is disabled, by the kill switch or by its settings.
    pub is_off: bool,
}

/// A snapshot of all groups.
#[derive(Debug, Default)]
pub struct Groups {
    groups: BTreeMap<String, Arc<Group>>,
    /// For each group, the chain from the root down to it.
    chains: HashMap<String, Chain>,
    /// Rule evaluation order: deepest first, then by name.
    order: Vec<String>,
    assigned: HashMap<String, Assignment>,
    /// By group.
    plugins: BTreeMap<String, plugins::GroupPlugins>,
    /// Cache of merged configurations; few combinations are in use at a time.
    config_cache: Mutex<HashMap<ConfigKey, Arc<wire::Config>>>,
}

type Chain = Arc<[Link]>;
/// A group, a bit mask of the rollouts in its chain that apply, and whether it is disabled.
type ConfigKey = (Arc<str>, u64, bool);

/// One group in a chain.
#[derive(Debug)]
struct Link {
    name: Arc<str>,
    is_off: bool,
    counts: Option<(u64, RemoteConfig)>,
    trial: Option<(u64, Share, RemoteConfig)>,
}

impl Groups {
    /// Builds the groups from the replicated settings.
    pub fn new(kept: &SettingsMap) -> Self {
        let mut groups = BTreeMap::from([(ROOT.to_owned(), Arc::<Group>::default())]);
        let mut assigned = HashMap::new();
        let mut plugins = BTreeMap::<_, plugins::GroupPlugins>::new();
        for (key, body) in kept {
            if let Some(name) = key.strip_prefix(model::GROUP_KEY)
                && let Some(group) = model::read::<Group>(key, body)
            {
                groups.insert(name.to_owned(), Arc::new(group));
            } else if let Some(machine_id) = key.strip_prefix(model::AGENT_KEY)
                && let Some(agent) = model::read::<Assignment>(key, body)
            {
                assigned.insert(machine_id.to_owned(), agent);
            } else if let Some(key) = key.strip_prefix(plugins::KEY)
                && let Some((group, name, plugin)) = plugins::read(key, body)
            {
                plugins.entry(group).or_default().insert(name, plugin);
            }
        }
        let chains: HashMap<String, Chain> =
            groups.keys().map(|name| (name.clone(), chain(&groups, name))).collect();
        let mut order: Vec<String> = groups.keys().filter(|name| *name != ROOT).cloned().collect();
        order.sort_by_key(|name| std::cmp::Reverse(chains[name].len()));
        Self { groups, chains, order, assigned, plugins, config_cache: Mutex::default() }
    }

    pub fn group(&self, name: &str) -> Option<&Arc<Group>> {
        self.groups.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &Arc<Group>)> {
        self.groups.iter()
    }

    /// Why this release rejects some of a group's current settings, and what follows from that.
    pub fn invalid_settings(&self, name: &str) -> Option<String> {
        let group = self.group(name)?;
        let text = &group.version(group.current)?.settings;
        let error = RemoteConfig::parse(text).err()?;
        Some(match RemoteConfig::valid_part(text) {
            Some(_) => format!("only the valid settings apply: {error}"),
            None => format!("the agents are off, because the settings for redaction are unknown: {error}"),
        })
    }

    pub fn assigned(&self, machine_id: &str) -> Option<&Assignment> {
        self.assigned.get(machine_id)
    }

    /// Number of agents that are disabled individually, regardless of their group.
    pub fn individually_disabled(&self) -> usize {
        self.assigned.values().filter(|agent| agent.is_off).count()
    }

    /// Whether `name` is `ancestor` or one of its descendants.
    pub fn is_within(&self, name: &str, ancestor: &str) -> bool {
        self.chains.get(name).is_some_and(|chain| chain.iter().any(|link| &*link.name == ancestor))
    }

    /// The group names from the root down to `name`.
    pub fn path(&self, name: &str) -> Vec<&str> {
        self.chains.get(name).map_or_else(Vec::new, |chain| chain.iter().map(|link| &*link.name).collect())
    }

    /// A group's effective settings, ignoring rollouts.
    pub fn settings(&self, name: &str) -> RemoteConfig {
        self.chains.get(name).map_or_else(RemoteConfig::default, |chain| merge_settings(chain, 0))
    }

    /// The group that an agent belongs to.
    pub fn group_of(&self, who: &AgentIdentity) -> &str {
        let assigned = self.assigned.get(&who.machine_id).and_then(|agent| agent.group.as_deref());
        if let Some((name, _)) = assigned.and_then(|name| self.groups.get_key_value(name)) {
            return name;
        }
        let meets = |name: &&String| self.groups.get(*name).is_some_and(|group| who.matches(&group.matches));
        self.order.iter().find(meets).map_or(ROOT, String::as_str)
    }

    /// An agent's desired configuration.
    pub fn desired_config(&self, who: &AgentIdentity) -> DesiredConfig {
        let name = self.group_of(who);
        let Some(chain) = self.chains.get(name) else { return DesiredConfig::empty() };
        let mut rollouts = Vec::new();
        let mut mask = 0_u64;
        let mut version = String::new();
        for (at, link) in chain.iter().enumerate() {
            let trial = link
                .trial
                .as_ref()
                .filter(|(_, share, _)| model::is_in_share(*share, &link.name, &who.machine_id));
            if let Some((number, _, _)) = trial {
                mask |= 1 << at;
                rollouts.push((Arc::clone(&link.name), *number));
            }
            let number = trial.map(|trial| trial.0).or_else(|| link.counts.as_ref().map(|counts| counts.0));
            if let Some(number) = number {
                version = format!("{}@{number}", link.name);
            }
        }
        let is_off = chain.iter().any(|link| link.is_off)
            || self.assigned.get(&who.machine_id).is_some_and(|agent| agent.is_off);
        let group = chain.last().map_or_else(|| ROOT.into(), |link| Arc::clone(&link.name));
        let recipe = (Arc::clone(&group), mask, is_off);
        let mut config_cache = self.config_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let config = config_cache
            .entry(recipe)
            .or_insert_with(|| Arc::new(configuration(chain, mask, is_off, &self.plugins_of(name))));
        let is_off = RemoteConfig::is_off(&config.toml);
        DesiredConfig { group, config: Arc::clone(config), version, rollouts, is_off }
    }
}

impl DesiredConfig {
    fn empty() -> Self {
        Self {
            group: ROOT.into(),
            config: Arc::default(),
            version: String::new(),
            rollouts: vec![],
            is_off: false,
        }
    }
}

impl Link {
    fn new(name: &str, group: &Group) -> Self {
        let mut is_off = group.is_off;
        let mut remote = |number| {
            let text = &group.version(number)?.settings;
            // The settings were validated when set, but possibly by a release that knows more keys than this
            // one.
            let remote = RemoteConfig::parse(text).map(Some).unwrap_or_else(|error| {
                tracing::warn!(group = name, version = number, %error, "some group settings are invalid");
                RemoteConfig::valid_part(text)
            });
            is_off |= remote.is_none();
            remote
        };
        let trial = group.rollout.as_ref().filter(|rollout| rollout.stopped.is_none());
        let counts = remote(group.current).map(|remote| (group.current, remote));
        let trial =
            trial.and_then(|rollout| Some((rollout.version, rollout.share, remote(rollout.version)?)));
        Self { name: name.into(), is_off, counts, trial }
    }
}

/// The chain from the root to a group. A group with a missing ancestor or a cycle is attached to the root.
fn chain(groups: &BTreeMap<String, Arc<Group>>, name: &str) -> Chain {
    let mut names = vec![name];
    while let Some(last) = names.last().filter(|last| **last != ROOT) {
        let parent = groups.get(*last).map_or(ROOT, |group| group.parent());
        if !groups.contains_key(parent) || names.contains(&parent) || names.len() >= DEPTH_MAX {
            names.truncate(1);
            names.push(ROOT);
            break;
        }
        names.push(parent);
    }
    let link = |name: &&str| groups.get(*name).map(|group| Link::new(name, group));
    names.iter().rev().filter_map(link).collect()
}

fn merge_settings(chain: &Chain, mask: u64) -> RemoteConfig {
    chain.iter().enumerate().fold(RemoteConfig::default(), |remote, (at, link)| {
        let trial = link.trial.as_ref().filter(|_| mask & (1 << at) != 0).map(|trial| &trial.2);
        match trial.or_else(|| link.counts.as_ref().map(|counts| &counts.1)) {
            Some(own) => remote.with(own),
            None => remote,
        }
    })
}

/// The merged configuration. Empty settings yield version 0, which agents start with.
fn configuration(
    chain: &Chain,
    mask: u64,
    is_off: bool,
    plugins: &BTreeMap<&str, (&str, &Plugin)>,
) -> wire::Config {
    let mut remote = merge_settings(chain, mask);
    if !plugins.is_empty() {
        let modules = plugins.iter().map(|(name, (_, plugin))| (*name, plugin.checksum.as_str()));
        remote = remote.with(&RemoteConfig::plugins(modules));
    }
    if is_off {
        remote = remote.with(&RemoteConfig::off());
    }
    if remote.is_empty() {
        return wire::Config::default();
    }
    let toml = remote.to_toml();
    wire::Config { version: digest(&toml), toml }
}

/// A configuration's version hash. Only 48 bits, since every heartbeat repeats it.
fn digest(toml: &str) -> u64 {
    (string_hash(0, toml) >> 16).max(1)
}
