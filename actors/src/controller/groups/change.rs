//! Turns operator changes to groups into writes to the replicated settings. Errors explain the problem and
//! the fix.

use metaflow_agent_config::{Config, RemoteConfig, RemoteConfigError};
use metaflow_api::groups::ROOT;
use metaflow_api::groups::{Change, MatchRules, Rollout, Scope, Share, Version};

use super::{
    GROUPS_MAX, Groups,
    model::{AGENT_KEY, Assignment, GROUP_KEY, Group, VERSIONS_MAX},
    plugins,
};
use crate::metadata::records::settings::{self, Write};

/// Maximum agents assigned in one change.
const AGENTS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 64;
const NOTE_BYTES_MAX: usize = 256;
const RULES_MAX: usize = 100;

/// The effects of a change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    pub writes: Vec<Write>,
    /// A human-readable summary, one entry per line.
    pub summary: Vec<String>,
    /// The affected group, so that callers can wait for its agents to apply the change.
    pub group: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unknown(String),
    #[error("{0}")]
    Unsafe(String),
    #[error(transparent)]
    Settings(#[from] RemoteConfigError),
    #[error(transparent)]
    Documents(#[from] settings::Error),
}

pub(super) fn invalid<T>(text: impl Into<String>) -> Result<T, GroupError> {
    Err(GroupError::Invalid(text.into()))
}

/// Validates a change and returns its writes. `now` is the Unix time.
pub fn plan(groups: &Groups, change: &Change, now: u32) -> Result<Plan, GroupError> {
    match change {
        Change::Group { name, parent, matches } => group(groups, name, parent, matches),
        Change::DeleteGroup { name } => delete(groups, name),
        Change::Assign { agents, group } => assign(groups, agents, group.as_deref()),
        Change::Set { group, settings, share, note } => set(groups, group, settings, *share, note, now),
        Change::Promote { group, share } => promote(groups, group, *share, now),
        Change::Rollback { group, to } => rollback(groups, group, *to),
        Change::AddPlugin { group, module } => plugins::add(groups, group, module),
        Change::RemovePlugin { group, name } => plugins::remove(groups, group, name),
        Change::Switch { on, scope } => switch(groups, *on, scope),
        Change::Stop { group, version, reason } => stop(groups, group, *version, reason),
    }
}

pub(super) fn find(groups: &Groups, name: &str) -> Result<Group, GroupError> {
    groups.group(name).map(|group| Group::clone(group)).ok_or_else(|| {
        let known: Vec<&str> = groups.iter().map(|(name, _)| name.as_str()).take(20).collect();
        GroupError::Unknown(format!("no group {name:?}; existing groups: {}", known.join(", ")))
    })
}

/// A plan that writes one group.
fn write(name: &str, group: &Group) -> Result<Plan, GroupError> {
    let body = serde_json::to_string(group).map_err(|error| GroupError::Invalid(error.to_string()))?;
    let writes = vec![(format!("{GROUP_KEY}{name}"), Some(body))];
    Ok(Plan { writes, group: Some(name.to_owned()), ..Plan::default() })
}

impl Plan {
    fn with_summary(mut self, summary: impl IntoIterator<Item = String>) -> Self {
        self.summary.extend(summary);
        self
    }
}

fn group(groups: &Groups, name: &str, parent: &str, matches: &MatchRules) -> Result<Plan, GroupError> {
    let is_name = |text: &str| {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        !text.is_empty() && text.len() <= NAME_BYTES_MAX && text.chars().all(allowed)
    };
    if !is_name(name) {
        return invalid(format!(
            "{name:?} is not a valid group name: use at most {NAME_BYTES_MAX} letters, digits, -, _ and ."
        ));
    }
    if name == ROOT && (!matches.is_empty() || !(parent.is_empty() || parent == ROOT)) {
        return invalid(format!(
            "{ROOT} is the root group and contains all unmatched agents: it cannot have a parent or rules"
        ));
    }
    let parent = if parent == ROOT { "" } else { parent };
    if !parent.is_empty() {
        find(groups, parent)?;
        if groups.is_within(parent, name) {
            return invalid(format!("{parent} is a descendant of {name}, so it cannot be its parent"));
        }
        if groups.path(parent).len() + 1 >= super::DEPTH_MAX {
            return invalid(format!("{name} would be nested more than {} groups deep", super::DEPTH_MAX));
        }
    }
    let rules = matches.hostname.len() + matches.region.len() + matches.zone.len() + matches.labels.len();
    if rules > RULES_MAX {
        return invalid(format!("more than {RULES_MAX} rules; split them across several child groups"));
    }
    let known = groups.group(name).map(|group| Group::clone(group));
    if known.is_none() && groups.iter().count() >= GROUPS_MAX {
        return invalid(format!("the limit of {GROUPS_MAX} groups has been reached"));
    }
    let summary = format!(
        "{} group {name} under {}",
        if known.is_some() { "update" } else { "create" },
        if parent.is_empty() { ROOT } else { parent }
    );
    let group = Group { parent: parent.to_owned(), matches: matches.clone(), ..known.unwrap_or_default() };
    Ok(write(name, &group)?.with_summary([summary]))
}

fn delete(groups: &Groups, name: &str) -> Result<Plan, GroupError> {
    find(groups, name)?;
    if name == ROOT {
        return invalid(format!("{ROOT} cannot be deleted"));
    }
    let children: Vec<&str> =
        groups.iter().filter(|(_, group)| group.parent() == name).map(|(name, _)| name.as_str()).collect();
    if !children.is_empty() {
        let text =
            format!("{name} has child groups ({}); move them to another parent first", children.join(", "));
        return Err(GroupError::Unsafe(text));
    }
    let writes = vec![(format!("{GROUP_KEY}{name}"), None)];
    let mut plan = Plan { writes, ..Plan::default() }.with_summary([format!("delete group {name}")]);
    for (_, plugin, _) in groups.all_plugins().filter(|(group, ..)| *group == name) {
        let Plan { writes, summary, group: _ } = plugins::remove(groups, name, plugin)?;
        plan.writes.extend(writes);
        plan.summary.extend(summary);
    }
    Ok(plan)
}

fn assign(groups: &Groups, agents: &[String], group: Option<&str>) -> Result<Plan, GroupError> {
    if agents.is_empty() || agents.len() > AGENTS_MAX {
        return invalid(format!("specify 1 to {AGENTS_MAX} agents"));
    }
    if let Some(name) = group {
        find(groups, name)?;
    }
    let mut plan = Plan { group: group.map(str::to_owned), ..Plan::default() };
    for machine_id in agents {
        let known = groups.assigned(machine_id).cloned().unwrap_or_default();
        plan.writes.push(agent(machine_id, &Assignment { group: group.map(str::to_owned), ..known })?);
        plan.summary
            .push(format!("assign {machine_id} to {}", group.unwrap_or("the group whose rules it matches")));
    }
    Ok(plan)
}

fn agent(machine_id: &str, assigned: &Assignment) -> Result<Write, GroupError> {
    let body = serde_json::to_string(assigned).map_err(|error| GroupError::Invalid(error.to_string()))?;
    Ok((format!("{AGENT_KEY}{machine_id}"), (!assigned.is_default()).then_some(body)))
}

fn set(
    groups: &Groups,
    name: &str,
    settings: &str,
    share: Option<Share>,
    note: &str,
    now: u32,
) -> Result<Plan, GroupError> {
    let mut group = find(groups, name)?;
    let remote = RemoteConfig::parse(settings)?;
    if remote.has_plugins() {
        return invalid("plugins are not settings: use `metaflow ctl plugin add`");
    }
    if note.len() > NOTE_BYTES_MAX {
        return invalid(format!("the note is longer than {NOTE_BYTES_MAX} bytes"));
    }
    check_conflicts(groups, name, &remote)?;
    let known = group.version(group.current).map(|version| version.settings.clone()).unwrap_or_default();
    let number = group.versions.iter().map(|version| version.number).max().unwrap_or(0) + 1;
    group.versions.push(Version { number, settings: settings.to_owned(), at: now, note: note.to_owned() });
    let mut summary = vec![format!("{name}@{number} for {}", share.unwrap_or(Share::ALL))];
    summary.extend(diff(&known, &remote));
    if let Some(share) = share.filter(|share| *share < Share::ALL) {
        group.rollout = Some(Rollout { version: number, share, at: now, stopped: None });
    } else {
        group.current = number;
        group.rollout = None;
    }
    prune_versions(&mut group);
    Ok(write(name, &group)?.with_summary(summary))
}

/// Prunes old versions, always keeping the current one and the one being rolled out.
fn prune_versions(group: &mut Group) {
    let tried = group.rollout.as_ref().map(|rollout| rollout.version);
    while group.versions.len() > VERSIONS_MAX {
        let is_needed = |version: &Version| version.number == group.current || Some(version.number) == tried;
        let Some(oldest) = group.versions.iter().position(|version| !is_needed(version)) else { return };
        group.versions.remove(oldest);
    }
}

/// Checks for conflicts with ancestors and descendants, which settings that are valid on their own can still
/// have.
fn check_conflicts(groups: &Groups, name: &str, own: &RemoteConfig) -> Result<(), GroupError> {
    for (below, _) in groups.iter().filter(|(below, _)| groups.is_within(below, name)) {
        let path = groups.path(below);
        let whole = path.iter().fold(RemoteConfig::default(), |whole, link| {
            if *link == name { whole.with(own) } else { whole.with(&own_settings(groups, link)) }
        });
        whole
            .over(&Config::default())
            .map_err(|error| GroupError::Invalid(format!("group {below}: {error}")))?;
    }
    Ok(())
}

fn own_settings(groups: &Groups, name: &str) -> RemoteConfig {
    let group = groups.group(name);
    let text = group.and_then(|group| Some(group.version(group.current)?.settings.as_str()));
    text.and_then(RemoteConfig::valid_part).unwrap_or_default()
}

/// A diff with `-` and `+` lines, by key.
fn diff(before: &str, after: &RemoteConfig) -> Vec<String> {
    let before = RemoteConfig::parse(before).unwrap_or_default().lines();
    let after = after.lines();
    let gone = before.iter().filter(|line| !after.contains(line)).map(|line| format!("- {line}"));
    let new = after.iter().filter(|line| !before.contains(line)).map(|line| format!("+ {line}"));
    let mut lines: Vec<String> = gone.chain(new).collect();
    // Keep a key's old and new values adjacent.
    lines.sort_by(|one, other| {
        one[2..].split(" = ").next().cmp(&other[2..].split(" = ").next()).then(other.cmp(one))
    });
    if lines.is_empty() {
        lines.push("no key changes".to_owned());
    }
    lines
}

fn settings_of(group: &Group, number: u64) -> RemoteConfig {
    let text = group.version(number).map(|version| version.settings.as_str());
    text.and_then(RemoteConfig::valid_part).unwrap_or_default()
}

fn promote(groups: &Groups, name: &str, share: Option<Share>, now: u32) -> Result<Plan, GroupError> {
    let mut group = find(groups, name)?;
    let Some(rollout) = group.rollout.take() else {
        return invalid(format!("{name} has no rollout; version {} applies to all agents", group.current));
    };
    if let Some(reason) = &rollout.stopped {
        return Err(GroupError::Unsafe(format!(
            "the rollout of {name}@{} was stopped: {reason}; set a fixed version, or set this one again",
            rollout.version
        )));
    }
    let summary = format!("{name}@{} for {}", rollout.version, share.unwrap_or(Share::ALL));
    if let Some(share) = share.filter(|share| *share < Share::ALL) {
        group.rollout = Some(Rollout { share, at: now, ..rollout });
    } else {
        group.current = rollout.version;
    }
    Ok(write(name, &group)?.with_summary([summary]))
}

fn rollback(groups: &Groups, name: &str, to: Option<u64>) -> Result<Plan, GroupError> {
    let mut group = find(groups, name)?;
    let before = settings_of(&group, group.current).to_toml();
    let numbers: Vec<u64> = group.versions.iter().map(|version| version.number).collect();
    let mut summary = Vec::new();
    match (group.rollout.take(), to) {
        (Some(rollout), None) => {
            let (tried, counts) = (rollout.version, group.current);
            summary
                .push(format!("end the rollout of {name}@{tried}; version {counts} applies to all agents"));
        }
        (_, Some(0)) => {
            group.current = 0;
            summary.push(format!("{name} has no settings"));
        }
        (_, Some(number)) if numbers.contains(&number) => group.current = number,
        (_, Some(number)) => {
            return invalid(format!("{name} has no version {number}; available versions: {numbers:?}"));
        }
        (None, None) => {
            let earlier = numbers.iter().copied().filter(|number| *number < group.current).max();
            let Some(number) = earlier else {
                return invalid(format!(
                    "{name} has no version before {}; use --to 0 to clear its settings",
                    group.current
                ));
            };
            group.current = number;
        }
    }
    if summary.is_empty() {
        summary.push(format!("{name}@{} for 100%", group.current));
    }
    summary.extend(diff(&before, &settings_of(&group, group.current)));
    Ok(write(name, &group)?.with_summary(summary))
}

fn switch(groups: &Groups, on: bool, scope: &Scope) -> Result<Plan, GroupError> {
    let word = if on { "enable" } else { "disable" };
    match scope {
        Scope::Agent(machine_id) => {
            let known = groups.assigned(machine_id).cloned().unwrap_or_default();
            let writes = vec![agent(machine_id, &Assignment { is_off: !on, ..known })?];
            Ok(Plan { writes, ..Plan::default() }.with_summary([format!("{word} the agent {machine_id}")]))
        }
        Scope::All | Scope::Group(_) => {
            let name = if let Scope::Group(name) = scope { name } else { ROOT };
            let mut group = find(groups, name)?;
            group.is_off = !on;
            let mut plan = write(name, &group)?.with_summary([format!("{word} the agents of {name}")]);
            let still = groups
                .path(name)
                .into_iter()
                .find(|above| *above != name && groups.group(above).is_some_and(|group| group.is_off));
            if let Some(above) = still.filter(|_| on) {
                plan.summary.push(format!("they stay off as long as the group {above} is disabled"));
            }
            let below = groups
                .iter()
                .filter(|(below, group)| group.is_off && *below != name && groups.is_within(below, name));
            if on {
                plan.summary.extend(below.map(|(below, _)| format!("the group {below} stays disabled")));
                let alone = groups.individually_disabled();
                if alone > 0 {
                    plan.summary
                        .push(format!("agents that were disabled by --agent stay off ({alone} in all)"));
                }
            }
            Ok(plan)
        }
    }
}

fn stop(groups: &Groups, name: &str, version: u64, reason: &str) -> Result<Plan, GroupError> {
    let mut group = find(groups, name)?;
    match &mut group.rollout {
        Some(rollout) if rollout.version == version => rollout.stopped = Some(reason.to_owned()),
        _ => return invalid(format!("version {version} of {name} is no longer being rolled out")),
    }
    Ok(write(name, &group)?.with_summary([format!("stop the rollout of {name}@{version}: {reason}")]))
}
