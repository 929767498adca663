//! Stores, replaces and removes groups of rules, which are identified by their file and their name.

use std::collections::{BTreeMap, BTreeSet};

use super::{GROUP_KEY, Plan, RULE_BYTES_MAX, RULES_MAX, Settings, with_prefix};
use crate::rules::{Group, RuleFile};
use crate::{SETTING_BYTES_MAX, chunks, to_json};

/// Names in one message.
const LISTED_MAX: usize = 10;

/// Each group and the keys of its parts, by file and name.
type Stored<'a> = BTreeMap<(String, String), (Group, Vec<&'a String>)>;

pub(super) fn groups(settings: &Settings) -> impl Iterator<Item = Group> {
    stored(settings).into_values().map(|(group, _)| group)
}

pub(super) fn apply(settings: &Settings, file: RuleFile, is_dry_run: bool) -> Result<Plan, String> {
    let RuleFile { mut groups, names, warnings } = file;
    let (mut others, mut plan) = (stored(settings), Plan { warnings, ..Plan::default() });
    let mut before = Vec::from_iter(
        groups.iter().map(|new| others.remove(&(new.file.clone(), new.name.clone())).unwrap_or_default()),
    );
    for ((file, name), old) in others.extract_if(.., |(file, _), _| !file.is_empty() && names.contains(file))
    {
        groups.push(Group { file, name, rules: vec![] });
        before.push(old);
    }
    check_total(groups.iter().chain(others.values().map(|(group, _)| group)))?;
    for (group, (old, keys)) in groups.iter().zip(before) {
        let Group { name, rules, .. } = group;
        let effect = match (old.rules.len(), rules.len()) {
            _ if old.rules == *rules => "unchanged",
            (0, _) => "created",
            (_, 0) => "removed",
            _ => "replaced",
        };
        if effect != "unchanged" && !is_dry_run {
            let mut writes = BTreeMap::from_iter(keys.into_iter().map(|key| (key.clone(), None)));
            writes.extend(parts(group));
            plan.writes.extend(writes);
        }
        let (noun, note) =
            (if rules.len() == 1 { "rule" } else { "rules" }, if is_dry_run { " (dry run)" } else { "" });
        plan.summary.push(format!("group {name} with {} {noun}: {effect}{note}", rules.len()));
        let lost = &rule_names(&old) - &rule_names(group);
        if !lost.is_empty() {
            plan.warnings.push(format!("group {name} loses the rules {}", list(lost)));
        }
        let is_copy =
            |other: &&Group| other.name == *name && !rule_names(other).is_disjoint(&rule_names(group));
        if let Some(Group { file, .. }) = others.values().map(|(other, _)| other).find(is_copy) {
            plan.warnings
                .push(format!("rules of the group {name} are also in the file {file:?}; both are evaluated"));
        }
    }
    Ok(plan)
}

/// Removes one group, or all of a file.
pub(super) fn remove(settings: &Settings, file: Option<&str>, name: Option<&str>) -> Result<Plan, String> {
    let mut found = stored(settings);
    found.retain(|(_, own), _| name.is_none_or(|name| name == own));
    let files = list(found.keys().map(|(file, _)| file.as_str()).collect());
    found.retain(|(own, _), _| file.is_none_or(|file| file == own));
    match (found.len(), name) {
        (0, Some(name)) if files.is_empty() => return Err(format!("there is no rule group {name:?}")),
        (0 | 2.., Some(name)) => {
            return Err(format!("name one of the files that have the group {name:?}: {files}"));
        }
        (0, None) => return Err(format!("there is no rule file {:?}", file.unwrap_or_default())),
        _ => {}
    }
    Ok(Plan {
        summary: found.keys().map(|(_, name)| format!("removed the rule group {name}")).collect(),
        writes: found.into_values().flat_map(|(_, keys)| keys).map(|key| (key.clone(), None)).collect(),
        warnings: vec![],
    })
}

fn stored(settings: &Settings) -> Stored<'_> {
    let mut all = Stored::new();
    for (key, body) in with_prefix(settings, GROUP_KEY) {
        let Ok(Group { file, name, rules }) = serde_json::from_str(body) else { continue };
        let (group, keys) = all.entry((file.clone(), name.clone())).or_default();
        (group.file, group.name) = (file, name);
        group.rules.extend(rules);
        keys.push(key);
    }
    all
}

fn parts(Group { file, name, rules }: &Group) -> impl Iterator<Item = (String, Option<String>)> {
    chunks(rules, SETTING_BYTES_MAX, |rule| to_json(rule).len()).enumerate().map(move |(at, rules)| {
        let part = Group { file: file.clone(), name: name.clone(), rules: rules.to_vec() };
        (format!("{GROUP_KEY}{file}\t{name}\t{at:03}"), Some(to_json(&part)))
    })
}

fn check_total<'a>(groups: impl Iterator<Item = &'a Group> + Clone) -> Result<(), String> {
    let count: usize = groups.clone().map(|group| group.rules.len()).sum();
    if count > RULES_MAX {
        return Err(format!("the cluster would have {count} rules; the limit is {RULES_MAX}"));
    }
    if groups.map(|group| to_json(group).len()).sum::<usize>() > RULE_BYTES_MAX {
        return Err(format!("the cluster's rules would exceed {} MiB", RULE_BYTES_MAX >> 20));
    }
    Ok(())
}

fn rule_names(group: &Group) -> BTreeSet<&str> {
    group.rules.iter().map(|rule| rule.name.as_str()).collect()
}

fn list(names: BTreeSet<&str>) -> String {
    let more = (names.len() > LISTED_MAX).then(|| format!("and {} more", names.len() - LISTED_MAX));
    Vec::from_iter(names.iter().take(LISTED_MAX).map(|name| format!("{name:?}")).chain(more)).join(", ")
}
