//! The plugins of agent groups. Each is one replicated setting that includes its module.
//!
//! A group inherits the plugins of its ancestors, and replaces those whose name it uses itself. An agent's
//! configuration lists only their checksums.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use metaflow_api::groups::PluginKind;
use metaflow_plugin_host::{PLUGINS_MAX, Sandbox, checksum};
use serde::{Deserialize, Serialize};

use super::change::{GroupError, Plan, find, invalid};
use super::{Groups, model};

/// Followed by `GROUP/NAME`.
pub(super) const KEY: &str = "plugin/";
/// Maximum number of plugins in all groups together, since every node keeps them in memory.
const TOTAL_MAX: usize = 64;

/// A group's own plugins, by name.
pub(super) type GroupPlugins = BTreeMap<String, Plugin>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plugin {
    /// `protocol` or `enricher`.
    pub kind: PluginKind,
    pub checksum: String,
    pub module: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    kind: PluginKind,
    checksum: String,
    /// In Base64.
    module: String,
}

/// Reads a setting whose key follows [`KEY`]. Returns the group, the name and the plugin.
pub(super) fn read(key: &str, body: &str) -> Option<(String, String, Plugin)> {
    let (group, name) = key.split_once('/')?;
    let Stored { kind, checksum, module } = model::read(key, body)?;
    let module = STANDARD.decode(module).ok()?;
    Some((group.to_owned(), name.to_owned(), Plugin { kind, checksum, module }))
}

/// Validates a module in Base64, and adds it to a group or replaces the one with its name.
pub(super) fn add(groups: &Groups, group: &str, module: &str) -> Result<Plan, GroupError> {
    find(groups, group)?;
    let Ok(bytes) = STANDARD.decode(module) else { return invalid("the module is not in Base64") };
    let sandbox = Sandbox::load(&bytes).map_err(|error| GroupError::Invalid(error.to_string()))?;
    let name = sandbox.name();
    let kind = if sandbox.is_protocol() { PluginKind::Protocol } else { PluginKind::Enricher };
    let is_new = !groups.plugins.get(group).is_some_and(|own| own.contains_key(name));
    if is_new && groups.all_plugins().count() >= TOTAL_MAX {
        return invalid(format!("the limit of {TOTAL_MAX} plugins in all groups has been reached"));
    }
    for (below, _) in groups.iter().filter(|(below, _)| groups.is_within(below, group)) {
        let inherited = groups.plugins_of(below);
        if inherited.len() >= PLUGINS_MAX && !inherited.contains_key(name) {
            return invalid(format!("the agents of {below} already have {PLUGINS_MAX} plugins"));
        }
    }
    let stored = Stored { kind, checksum: checksum(&bytes), module: module.to_owned() };
    let body = serde_json::to_string(&stored).map_err(|error| GroupError::Invalid(error.to_string()))?;
    let verb = if is_new { "add" } else { "replace" };
    Ok(Plan {
        writes: vec![(format!("{KEY}{group}/{name}"), Some(body))],
        summary: vec![format!("{verb} {kind} {name} in {group}, SHA-256 {}", stored.checksum)],
        group: Some(group.to_owned()),
    })
}

pub(super) fn remove(groups: &Groups, group: &str, name: &str) -> Result<Plan, GroupError> {
    if !groups.plugins.get(group).is_some_and(|own| own.contains_key(name)) {
        let known: Vec<String> =
            groups.all_plugins().map(|(group, name, _)| format!("{name} in {group}")).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(GroupError::Unknown(format!("no plugin {name:?} in {group}; existing plugins: {known}")));
    }
    Ok(Plan {
        writes: vec![(format!("{KEY}{group}/{name}"), None)],
        summary: vec![format!("remove plugin {name} from {group}")],
        group: Some(group.to_owned()),
    })
}

impl Groups {
    /// Every plugin with its group and name.
    pub fn all_plugins(&self) -> impl Iterator<Item = (&str, &str, &Plugin)> {
        self.plugins.iter().flat_map(|(group, own)| {
            own.iter().map(move |(name, plugin)| (group.as_str(), name.as_str(), plugin))
        })
    }

    /// The plugins that a group's agents run, by name, each with the group that it comes from.
    pub fn plugins_of(&self, group: &str) -> BTreeMap<&str, (&str, &Plugin)> {
        let owners = self.path(group).into_iter().filter_map(|owner| Some((owner, self.plugins.get(owner)?)));
        owners
            .flat_map(|(owner, own)| own.iter().map(move |(name, plugin)| (name.as_str(), (owner, plugin))))
            .collect()
    }
}
