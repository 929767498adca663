//! Rules, silences, receivers and alert states as replicated settings, and the changes that operators make.

mod files;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::alerts::{Change, Language, Receiver, ReceiverStatus, Rule, RuleKind, Silence};
use metaflow_query::language::{Matcher, Regex};
use serde::de::DeserializeOwned;

use crate::rules;
use crate::{Labels, timestamp, to_json};

/// All settings' bodies, by key.
pub type Settings = BTreeMap<String, String>;

/// The prefix of the keys that [`Config`] is made of.
pub const CONFIG_KEY: &str = "alerts/";
/// Followed by a file, a group and the number of a part of its rules.
const GROUP_KEY: &str = "alerts/group/";
const DISABLED_KEY: &str = "alerts/disabled/";
const SILENCE_KEY: &str = "alerts/silence/";
const RECEIVER_KEY: &str = "alerts/receiver/";
/// Followed by lines with a rule's ID, a node's ID and a part. Each node writes its own, so that two nodes
/// that both consider themselves a rule's owner cannot overwrite each other's alerts.
const STATE_KEY: &str = "alert-state/";
/// Followed by a receiver's name. Has the attempt with which it began to fail, or recovered.
const DELIVERY_KEY: &str = "alert-delivery/";

/// Rules in all groups, besides the built-in ones.
const RULES_MAX: usize = 10_000;
const RULE_BYTES_MAX: usize = 32 << 20;
const SILENCES_MAX: usize = 200;
/// Silences reuse this many IDs, which bounds their tombstones.
const SILENCE_IDS: u16 = 10_000;
const SILENCE_SECONDS_MAX: u32 = 366 * 86_400;
/// Every alert lists the receivers' names.
pub(crate) const RECEIVERS_MAX: usize = 8;
pub(crate) const RECEIVER_NAME_BYTES_MAX: usize = 32;
/// Matchers, comments and URLs.
const TEXT_BYTES_MAX: usize = 2_048;
/// The compiled matchers of one silence or receiver. Enough for a list of names of the maximum length.
const MATCHERS_BYTES_MAX: usize = 256 << 10;

/// How the names of MetaFlow's tags and of the metrics with its services' names start.
const OWN_PREFIXES: [&str; 2] = ["metaflow_", "traces_service_graph_"];
/// Bounds the search through rules that read each other's metrics.
const FOLLOWED_NAMES_MAX: usize = 32;

/// What operators have configured, and the built-in rules.
#[derive(Default)]
pub struct Config {
    pub rules: Vec<Configured>,
    /// The indexes of the enabled rules, by [`group_id`].
    groups: BTreeMap<String, Vec<usize>>,
    pub silences: Vec<(Silence, Matchers)>,
    pub routes: Vec<Route>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configured {
    pub id: String,
    pub file: String,
    pub group: String,
    pub rule: Rule,
    pub is_enabled: bool,
}

/// A receiver and the alerts that it gets.
pub struct Route {
    pub receiver: Receiver,
    pub matchers: Matchers,
}

#[derive(Default)]
pub struct Matchers(Vec<Matcher>);

/// The effects of a change.
#[derive(Default)]
pub struct Plan {
    /// Keys with their new bodies, or `None` to delete them.
    pub writes: Vec<(String, Option<String>)>,
    pub summary: Vec<String>,
    pub warnings: Vec<String>,
}

impl Config {
    /// Skips settings that cannot be parsed; a newer release may have written them.
    pub fn new(settings: &Settings) -> Self {
        let (mut rules, mut groups) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for rules::Group { file, name, rules: own } in
            rules::builtin().iter().cloned().chain(files::groups(settings))
        {
            // Rules that differ in their thresholds often share a name. Their labels tell them apart, so
            // that each keeps its alerts when another is removed or moved.
            let mut repeats = BTreeMap::new();
            for rule in own {
                let labels = crc32fast::hash(to_json(&rule.labels).as_bytes());
                let repeat =
                    repeats.entry((rule.name.clone(), labels)).and_modify(|it| *it += 1).or_insert(0);
                let is_enabled = !name.starts_with(rules::BUILTIN)
                    || !settings.contains_key(&format!("{DISABLED_KEY}{}", rule.name));
                let lane = if rule.language == Language::Check { "check" } else { "" };
                let id = format!("{name}\t{file}\t{lane}\t{}\t{labels:08x}.{repeat}", rule.name);
                if is_enabled {
                    groups.entry(group_id(&id).to_owned()).or_default().push(rules.len());
                }
                rules.push(Configured { id, file: file.clone(), group: name.clone(), rule, is_enabled });
            }
        }
        let silences = read(settings, SILENCE_KEY)
            .filter_map(|silence: Silence| Matchers::parse(&silence.matchers).ok().map(|it| (silence, it)));
        let routes = read(settings, RECEIVER_KEY).filter_map(|receiver: Receiver| {
            Some(Route { matchers: Matchers::parse(&receiver.matchers).ok()?, receiver })
        });
        Self { rules, groups, silences: silences.collect(), routes: routes.take(RECEIVERS_MAX).collect() }
    }

    /// The groups that have enabled rules.
    pub fn group_ids(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// A group's enabled rules, in the order of their evaluation.
    pub fn group(&self, id: &str) -> Vec<&Configured> {
        self.groups.get(id).into_iter().flatten().map(|at| &self.rules[*at]).collect()
    }

    /// The ID of a silence that matches these labels.
    pub fn silence_of(&self, labels: &Labels, now: u32) -> Option<u16> {
        let mut active = self.silences.iter().filter(|(silence, _)| now < silence.ends_at);
        active.find(|(_, matchers)| matchers.accept(labels)).map(|(silence, _)| silence.id)
    }
}

impl Matchers {
    /// Parses a PromQL selector, whose braces are optional. Without text, everything matches.
    fn parse(text: &str) -> Result<Self, String> {
        let selector = match text.trim() {
            "" => return Ok(Self::default()),
            _ if text.len() > TEXT_BYTES_MAX => {
                return Err(format!("matchers exceed {TEXT_BYTES_MAX} bytes"));
            }
            text if text.starts_with('{') => text.to_owned(),
            text => format!("{{{text}}}"),
        };
        let invalid =
            |error| format!("expected matchers such as {{service=\"cart\"}} in {selector}: {error}");
        Regex::with_budget(MATCHERS_BYTES_MAX, || metaflow_promql::api::selector(&selector))
            .map(Self)
            .map_err(invalid)
    }

    pub fn accept(&self, labels: &Labels) -> bool {
        self.0.iter().all(|matcher| {
            let value = labels.get(matcher.name()).map_or("", String::as_str);
            // A route must keep its alerts when a second service gets the same name.
            let is_service = crate::notification::SERVICE_LABELS.contains(&matcher.name());
            if is_service { matcher.accepts_resource(value) } else { matcher.accepts(value) }
        })
    }
}

/// The keys and bodies of the settings with a prefix.
pub fn with_prefix<'a>(
    settings: &'a Settings,
    prefix: &str,
) -> impl Iterator<Item = (&'a String, &'a String)> + use<'a> {
    let prefix = prefix.to_owned();
    settings.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix))
}

/// Whether rules record this metric from MetaFlow's own data, rather than only from what others have sent.
pub fn records_own_data(settings: &Settings, metric: &str) -> bool {
    let (mut open, mut seen) = (vec![metric.to_owned()], BTreeSet::new());
    while let Some(name) = open.pop().filter(|_| seen.len() < FOLLOWED_NAMES_MAX) {
        if crate::ALERT_METRICS.contains(&name.as_str()) {
            return true;
        }
        if !seen.insert(name.clone()) {
            continue;
        }
        for Rule { language, query, .. } in recording_rules(settings, &name) {
            if language == Language::Sql || OWN_PREFIXES.iter().any(|it| query.contains(it)) {
                return true;
            }
            let words = query.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
            open.extend(words.filter(|it| it.contains(['_', ':'])).map(str::to_owned));
        }
    }
    false
}

/// Queries call this, so only the parts that mention the name are parsed.
fn recording_rules(settings: &Settings, metric: &str) -> Vec<Rule> {
    let quoted = to_json(&metric);
    let parts = with_prefix(settings, GROUP_KEY).filter(|(_, body)| body.contains(&quoted));
    let groups = parts.filter_map(|(_, body)| serde_json::from_str::<rules::Group>(body).ok());
    groups.flat_map(|it| it.rules).filter(|it| it.kind == RuleKind::Recording && it.name == metric).collect()
}

/// Copies the settings that are about alerting.
pub fn copy(settings: &Settings) -> Settings {
    let own = [CONFIG_KEY, STATE_KEY, DELIVERY_KEY].into_iter().flat_map(|it| with_prefix(settings, it));
    own.map(|(key, body)| (key.clone(), body.clone())).collect()
}

/// The stored attempt to notify a receiver, by which a failure outlasts a restart.
pub fn delivery(settings: &Settings, receiver: &str) -> Option<ReceiverStatus> {
    serde_json::from_str(settings.get(&format!("{DELIVERY_KEY}{receiver}"))?).ok()
}

/// The writes for those of a node's attempts that are later than the stored ones, and ended differently.
pub fn record_deliveries(settings: &Settings, attempts: &[ReceiverStatus]) -> Vec<(String, Option<String>)> {
    let is_news = |attempt: &&ReceiverStatus| {
        let stored = delivery(settings, &attempt.name).unwrap_or_default();
        let exists = settings.contains_key(&format!("{RECEIVER_KEY}{}", attempt.name));
        exists && attempt.attempted_at > stored.attempted_at && attempt.error != stored.error
    };
    let write =
        |attempt: &ReceiverStatus| (format!("{DELIVERY_KEY}{}", attempt.name), Some(to_json(attempt)));
    attempts.iter().filter(is_news).map(write).collect()
}

/// The ID of the rules that are evaluated together with this one. The checks of a group are apart from its
/// queries, because they must not wait for the store.
pub fn group_id(rule_id: &str) -> &str {
    rule_id.rsplitn(3, '\t').last().unwrap_or(rule_id)
}

/// How the keys of a node's state of a rule start.
pub(crate) fn state_prefix(rule_id: &str, node_id: u16) -> String {
    format!("{STATE_KEY}{rule_id}\n{node_id}\n")
}

/// The keys and bodies of all nodes' states of a rule.
pub fn states<'a>(
    settings: &'a Settings,
    rule_id: &str,
) -> impl Iterator<Item = (&'a String, &'a String)> + use<'a> {
    with_prefix(settings, &format!("{STATE_KEY}{rule_id}\n"))
}

/// The IDs with this prefix of the rules that have a state. They may repeat, and no longer exist.
pub fn rules_with_state<'a>(settings: &'a Settings, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let states = with_prefix(settings, &format!("{STATE_KEY}{prefix}"));
    states.filter_map(|(key, _)| Some(key[STATE_KEY.len()..].split_once('\n')?.0))
}

/// Validates a change, except for a receiver's URL. `random` keeps apart the IDs of silences that are added
/// on different nodes at the same time.
pub fn plan(settings: &Settings, change: &Change, now: u32, random: u16) -> Result<Plan, String> {
    let remove = |prefix: &str, what: &str, name: &str| {
        let key = format!("{prefix}{name}");
        let exists = settings.contains_key(&key);
        let plan = Plan::single(key, None, format!("removed the {what} {name}"));
        exists.then_some(plan).ok_or_else(|| format!("there is no {what} {name:?}"))
    };
    match change {
        Change::ApplyRules { yaml, file, dry_run } => {
            files::apply(settings, rules::parse(yaml, file, now)?, *dry_run)
        }
        Change::RemoveGroup { name, file: _ } if name.starts_with(rules::BUILTIN) => {
            Err("built-in rules cannot be removed, but each can be disabled".to_owned())
        }
        Change::RemoveGroup { name, file } => files::remove(settings, file.as_deref(), Some(name)),
        Change::RemoveFile { name } => files::remove(settings, Some(name), None),
        Change::EnableBuiltin { name, enabled } => enable(name, *enabled),
        Change::AddSilence { matchers, seconds, comment } => {
            if !(1..=SILENCE_SECONDS_MAX).contains(seconds) {
                return Err("a silence must last between a second and a year".to_owned());
            }
            let (matchers, comment) = (matchers.trim().to_owned(), comment.clone());
            let (id, ends_at) = (random % SILENCE_IDS, now.saturating_add(*seconds));
            add_silence(settings, Silence { id, matchers, starts_at: now, ends_at, comment })
        }
        Change::RemoveSilence { id } => remove(SILENCE_KEY, "silence", &id.to_string()),
        Change::SetReceiver(receiver) => set_receiver(settings, receiver),
        Change::RemoveReceiver { name } => {
            let mut plan = remove(RECEIVER_KEY, "receiver", name)?;
            plan.writes.extend(delivery(settings, name).map(|_| (format!("{DELIVERY_KEY}{name}"), None)));
            Ok(plan)
        }
        Change::TestReceiver { name: _ } => Ok(Plan::default()),
    }
}

impl Plan {
    fn single(key: String, body: Option<String>, summary: String) -> Self {
        Self { writes: vec![(key, body)], summary: vec![summary], warnings: Vec::new() }
    }
}

fn enable(name: &str, is_enabled: bool) -> Result<Plan, String> {
    let names: Vec<_> = rules::builtin().iter().flat_map(|it| &it.rules).map(|it| it.name.as_str()).collect();
    if !names.contains(&name) {
        return Err(format!("{name:?} is not a built-in rule; those are {}", names.join(", ")));
    }
    let summary = format!("{} the rule {name}", if is_enabled { "enabled" } else { "disabled" });
    Ok(Plan::single(format!("{DISABLED_KEY}{name}"), (!is_enabled).then(|| "true".to_owned()), summary))
}

/// Also deletes the silences that have ended.
fn add_silence(settings: &Settings, mut silence: Silence) -> Result<Plan, String> {
    if Matchers::parse(&silence.matchers)?.0.is_empty() {
        return Err("a silence needs matchers; {alertname=~\".+\"} matches all alerts".to_owned());
    }
    if silence.comment.len() > TEXT_BYTES_MAX {
        return Err(format!("the comment exceeds {TEXT_BYTES_MAX} bytes"));
    }
    let (ended, active): (Vec<Silence>, Vec<Silence>) =
        read(settings, SILENCE_KEY).partition(|it: &Silence| it.ends_at <= silence.starts_at);
    if active.len() >= SILENCES_MAX {
        return Err(format!("the limit of {SILENCES_MAX} silences has been reached"));
    }
    while active.iter().any(|other| other.id == silence.id) {
        silence.id = (silence.id + 1) % SILENCE_IDS;
    }
    let Silence { id, matchers, ends_at, .. } = &silence;
    let summary = format!("added the silence {id} for {matchers} until {}", timestamp(*ends_at));
    let mut plan = Plan::single(format!("{SILENCE_KEY}{id}"), Some(to_json(&silence)), summary);
    let ended = ended.iter().filter(|other| other.id != *id);
    plan.writes.extend(ended.map(|other| (format!("{SILENCE_KEY}{}", other.id), None)));
    Ok(plan)
}

fn set_receiver(settings: &Settings, receiver: &Receiver) -> Result<Plan, String> {
    let Receiver { name, kind: _, url, matchers, plaintext: _ } = receiver;
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_plain || !(1..=RECEIVER_NAME_BYTES_MAX).contains(&name.len()) {
        return Err(format!(
            "a receiver's name must be 1 to {RECEIVER_NAME_BYTES_MAX} letters, digits or -_."
        ));
    }
    if url.len() > TEXT_BYTES_MAX {
        return Err(format!("the URL exceeds {TEXT_BYTES_MAX} bytes"));
    }
    Matchers::parse(matchers)?;
    let key = format!("{RECEIVER_KEY}{name}");
    if !settings.contains_key(&key) && with_prefix(settings, RECEIVER_KEY).count() >= RECEIVERS_MAX {
        return Err(format!("the limit of {RECEIVERS_MAX} receivers has been reached"));
    }
    Ok(Plan::single(key, Some(to_json(receiver)), format!("set the receiver {name}")))
}

fn read<T: DeserializeOwned>(settings: &Settings, prefix: &str) -> impl Iterator<Item = T> {
    with_prefix(settings, prefix).filter_map(|(_, body)| serde_json::from_str(body).ok())
}
