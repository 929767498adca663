//! The limits that the host's own configuration puts on remote configuration.
//!
//! A node is not trusted with the host: it can make the agent see less and use less, but not more. [`RULES`]
//! classifies every setting. One that is missing there cannot be set remotely, and fails a test.

use humantime_serde::re::humantime;
use toml::{Table, Value};

use crate::{Config, Size};

/// How a node may change a setting, relative to the value in the host's file.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rule {
    /// Not at all.
    Local,
    Free,
    /// May only be set to this TOML value.
    OnlyTo(&'static str),
    AtMost,
    /// Like `AtMost`, where 0 means unlimited.
    AtMostOrUnlimited,
    AtLeast,
    /// The node's entries are added to the host's.
    Extend,
    /// Entries can only be removed.
    Subset,
    /// Like `Subset`, where an empty list means everything.
    Filter,
    /// Only headers that the host lists in the same setting or in `requests.remote_headers`. Any other header
    /// might carry credentials, regardless of its name.
    Headers,
    /// Only the modules in `plugins.allow_remote`. This is the one way for a node to see more.
    Plugins,
}

/// The rule for each key. A section name covers all of its keys.
const RULES: &[(&str, Rule)] = &[
    ("servers", Rule::Local),
    ("machine_id", Rule::Local),
    ("region", Rule::Local),
    ("region_failover", Rule::Local),
    ("zone", Rule::Local),
    ("labels", Rule::Local),
    ("data_dir", Rule::Local),
    ("insecure", Rule::Local),
    ("token_file", Rule::Local),
    ("tls", Rule::Local),
    ("discovery", Rule::Local),
    // A node must not open ports or read files.
    ("receivers", Rule::Local),
    ("logs", Rule::Local),
    // The protocol registry cannot change while the process runs.
    ("protocols", Rule::Local),
    ("plugins.files", Rule::Local),
    ("plugins.allow_remote", Rule::Local),
    ("plugins.modules", Rule::Plugins),
    // The log is the host's record of what nodes changed.
    ("logging", Rule::Local),
    ("enabled", Rule::OnlyTo("false")),
    ("capture.interfaces", Rule::Filter),
    ("capture.excluded_ports", Rule::Extend),
    ("capture.snaplen", Rule::AtMost),
    ("capture.ring", Rule::AtMost),
    ("capture.flows_max", Rule::AtMost),
    ("capture.count_tunnels", Rule::OnlyTo("\"none\"")),
    ("ebpf.enabled", Rule::OnlyTo("\"off\"")),
    ("ebpf.tls", Rule::OnlyTo("false")),
    ("ebpf.payload_max", Rule::AtMost),
    ("ebpf.ring", Rule::AtMost),
    ("ebpf.sockets_max", Rule::AtMost),
    ("ebpf.only_ports", Rule::Filter),
    ("ebpf.only_processes", Rule::Filter),
    ("ebpf.excluded_processes", Rule::Extend),
    // A node must not load code into a process.
    ("ebpf.java_agent", Rule::Local),
    ("ebpf.nodejs_agent", Rule::Local),
    ("profile.on_cpu", Rule::OnlyTo("false")),
    ("profile.off_cpu", Rule::Free),
    ("profile.frequency", Rule::Free),
    ("profile.off_cpu_budget", Rule::AtMost),
    ("profile.interval", Rule::Free),
    ("profile.jvm_attach", Rule::OnlyTo("false")),
    ("profile.only_processes", Rule::Filter),
    ("profile.excluded_processes", Rule::Extend),
    ("events.processes", Rule::OnlyTo("false")),
    ("events.files", Rule::Free),
    ("events.file_latency_min", Rule::Free),
    ("metrics.enabled", Rule::OnlyTo("false")),
    ("metrics.interval", Rule::AtLeast),
    ("redaction.enabled", Rule::OnlyTo("true")),
    ("redaction.query_allowlist", Rule::Subset),
    ("redaction.patterns", Rule::Extend),
    ("requests.expected_nxdomain_suffixes", Rule::Free),
    ("requests.endpoint_templates", Rule::Free),
    ("requests.long_polls", Rule::Free),
    ("requests.trace_headers", Rule::Headers),
    ("requests.request_id_headers", Rule::Headers),
    ("requests.attribute_headers", Rule::Headers),
    ("requests.remote_headers", Rule::Local),
    // These decide how requests count, not what is seen of them.
    ("requests.count_probes", Rule::Free),
    ("requests.probe_paths", Rule::Free),
    ("requests.probe_user_agents", Rule::Free),
    ("requests.sidecars", Rule::Free),
    ("spool.bytes_max", Rule::AtMost),
    ("spool.flush_interval", Rule::AtLeast),
    ("limits.cpu_percent_max", Rule::AtMost),
    ("limits.memory_max", Rule::AtMost),
    ("limits.disk_free_min", Rule::AtLeast),
    ("limits.request_rows_max", Rule::AtMostOrUnlimited),
];

/// A remote setting that the host does not allow.
#[derive(Debug, Clone, PartialEq)]
pub struct Refused {
    pub key: String,
    pub wanted: Value,
    /// The value that applies instead.
    pub used: Value,
}

/// Whether only the host can set a key.
pub(crate) fn is_local(key: &str) -> bool {
    rule(key).is_none_or(|rule| rule == Rule::Local)
}

/// Resets the settings in `wanted` that go beyond `host`. `file` is `host` as a table. Both tables must be
/// serialized from a [`Config`], so that equal values have the same form.
pub(crate) fn enforce(host: &Config, file: &Table, wanted: &mut Table) -> Vec<Refused> {
    let mut refused = Vec::new();
    let mut apply = |key: String, own: Option<&Value>, value: &mut Value| {
        // Optional settings can be absent. All of them are local, and were rejected by the parser.
        let Some(own) = own.filter(|own| *own != value) else { return };
        let (used, is_allowed) = limit(rule(&key).unwrap_or(Rule::Local), host, own, value);
        let wanted = std::mem::replace(value, used.clone());
        refused.extend((!is_allowed).then_some(Refused { key, wanted, used }));
    };
    for (key, value) in wanted {
        let own = file.get(key);
        match value {
            Value::Table(section) => {
                for (name, value) in section {
                    apply(format!("{key}.{name}"), own.and_then(|own| own.get(name)), value);
                }
            }
            value => apply(key.clone(), own, value),
        }
    }
    refused
}

fn rule(key: &str) -> Option<Rule> {
    let section = key.split('.').next();
    RULES.iter().find(|(name, _)| *name == key || Some(*name) == section).map(|(_, rule)| *rule)
}

/// Applies `rule` to a requested value that differs from the host's `own`. Returns the effective value and
/// whether the request was fully granted.
fn limit(rule: Rule, host: &Config, own: &Value, wanted: &Value) -> (Value, bool) {
    let (own_list, wanted_list) = (list(own), list(wanted));
    let either = |is_allowed| (if is_allowed { wanted } else { own }.clone(), is_allowed);
    let amounts = amount(own).zip(amount(wanted));
    let subset = |is_allowed: &dyn Fn(&Value) -> bool| {
        let kept: Vec<Value> = wanted_list.iter().filter(|entry| is_allowed(entry)).cloned().collect();
        let is_all = kept.len() == wanted_list.len();
        (Value::Array(kept), is_all)
    };
    match rule {
        Rule::Local => either(false),
        Rule::Free => either(true),
        Rule::Plugins => subset(&|module| module.as_str().is_some_and(|module| host.plugins.allows(module))),
        Rule::OnlyTo(value) => either(wanted.to_string() == value),
        Rule::AtMost => either(amounts.is_some_and(|(own, wanted)| wanted <= own)),
        Rule::AtMostOrUnlimited => {
            either(amounts.is_some_and(|(own, wanted)| own == 0 || (1..=own).contains(&wanted)))
        }
        Rule::AtLeast => either(amounts.is_some_and(|(own, wanted)| wanted >= own)),
        Rule::Extend => {
            let added = wanted_list.iter().filter(|entry| !own_list.contains(entry));
            // An empty list adds nothing, so it can only be meant to clear the host's.
            (Value::Array(own_list.iter().chain(added).cloned().collect()), !wanted_list.is_empty())
        }
        Rule::Subset => subset(&|entry| own_list.contains(entry)),
        Rule::Filter if own_list.is_empty() => either(true),
        Rule::Filter => match subset(&|entry| own_list.contains(entry)) {
            (kept, _) if list(&kept).is_empty() => either(false),
            narrowed => narrowed,
        },
        Rule::Headers => {
            let remote = host.requests.remote_headers.iter().map(String::as_str);
            let allowed: Vec<&str> = own_list.iter().filter_map(Value::as_str).chain(remote).collect();
            let is_allowed = |name: &str| allowed.iter().any(|known| known.eq_ignore_ascii_case(name));
            either(wanted_list.iter().all(|name| name.as_str().is_some_and(is_allowed)))
        }
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A number, size or duration as a comparable number.
fn amount(value: &Value) -> Option<u128> {
    match value {
        Value::Integer(number) => u128::try_from(*number).ok(),
        Value::String(text) => match text.parse::<Size>() {
            Ok(size) => Some(size.0.into()),
            Err(_) => humantime::parse_duration(text).ok().map(|duration| duration.as_nanos()),
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests;
