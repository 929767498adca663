//! Settings that an agent gets from its node. They override the file on the host key by key, within the
//! limits of `floor`.
//!
//! A running agent applies some settings at once and the others at its next start.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use toml::{Table, Value};

use crate::{Config, Refused, floor};

/// Keys and sections that are hot-reloaded. All others require a restart.
pub const HOT: [&str; 19] = [
    "enabled",
    "limits",
    "redaction",
    "requests.expected_nxdomain_suffixes",
    "requests.endpoint_templates",
    "requests.long_polls",
    "requests.trace_headers",
    "requests.request_id_headers",
    "requests.attribute_headers",
    "requests.count_probes",
    "requests.probe_paths",
    "requests.probe_user_agents",
    "plugins.modules",
    "profile",
    "events",
    "metrics",
    "ebpf.only_ports",
    "ebpf.only_processes",
    "ebpf.excluded_processes",
];

/// Maximum size of the settings of a group or agent.
pub const TOML_BYTES_MAX: usize = 16 << 10;

/// Why a remote configuration was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteConfigError {
    #[error("the configuration is larger than {TOML_BYTES_MAX} bytes")]
    Size,
    #[error("the configuration is not valid TOML: {0}")]
    Syntax(String),
    #[error("{0} can only be set locally on each host, in agent.toml")]
    Local(String),
    #[error("{key}: {reason}")]
    Key { key: String, reason: String },
    #[error("the merged configuration is invalid: {0}")]
    Whole(String),
}

/// A setting that differs between two configurations.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    pub key: String,
    pub old: Value,
    pub new: Value,
}

/// A partial configuration received from a node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteConfig {
    table: Table,
}

impl RemoteConfig {
    /// Parses TOML settings. Rejects unknown keys, local-only keys and invalid values.
    pub fn parse(text: &str) -> Result<Self, RemoteConfigError> {
        if text.len() > TOML_BYTES_MAX {
            return Err(RemoteConfigError::Size);
        }
        let table: Table = text
            .parse()
            .map_err(|error: toml::de::Error| RemoteConfigError::Syntax(one_line_message(&error)))?;
        leaves(&table).iter().try_for_each(|(key, alone)| check_key(key, alone))?;
        let remote = Self { table };
        remote.over(&Config::default())?;
        Ok(remote)
    }

    /// The valid ones of settings that [`Self::parse`] rejects, as it does those with a newer release's keys.
    /// `None` if they may lack something for redaction, in which case the agent must not capture.
    pub fn valid_part(text: &str) -> Option<Self> {
        let mut valid = Self::default();
        for (key, alone) in leaves(&text.parse().ok()?) {
            if check_key(&key, &alone).is_ok() {
                merge_into(&mut valid.table, &alone);
            } else if key.split('.').next() == Some("redaction") {
                return None;
            }
        }
        valid.over(&Config::default()).is_ok().then_some(valid)
    }

    /// Settings that disable an agent.
    pub fn off() -> Self {
        Self { table: Table::from_iter([("enabled".to_owned(), Value::Boolean(false))]) }
    }

    /// Settings that list plugins, given by name and checksum.
    pub fn plugins<'a>(modules: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let modules = modules.map(|(name, checksum)| Value::String(format!("{name}@{checksum}"))).collect();
        let section = Table::from_iter([("modules".to_owned(), Value::Array(modules))]);
        Self { table: Table::from_iter([("plugins".to_owned(), Value::Table(section))]) }
    }

    pub fn has_plugins(&self) -> bool {
        self.table.contains_key("plugins")
    }

    /// Whether the output of [`RemoteConfig::to_toml`] disables agents. Only reads the first lines, since
    /// top-level keys come first.
    pub fn is_off(toml: &str) -> bool {
        toml.lines().take_while(|line| !line.starts_with('[')).any(|line| line == "enabled = false")
    }

    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Merges in a child group's settings, which take precedence key by key.
    pub fn with(&self, child: &Self) -> Self {
        let mut table = self.table.clone();
        merge_into(&mut table, &child.table);
        Self { table }
    }

    /// Applies these settings over the agent's file. Returns the merged configuration and the settings that
    /// the file disallows. Allowed settings still apply, so that an agent can always be disabled.
    pub fn over(&self, file: &Config) -> Result<(Config, Vec<Refused>), RemoteConfigError> {
        let encode =
            |config| Table::try_from(config).map_err(|error| RemoteConfigError::Whole(error.to_string()));
        let decode = |table: Table| {
            Config::deserialize(table).map_err(|error| RemoteConfigError::Whole(one_line_message(&error)))
        };
        let own = encode(file)?;
        let mut table = own.clone();
        merge_into(&mut table, &self.table);
        let wanted = decode(table)?;
        wanted.check().map_err(|error| RemoteConfigError::Whole(format!("{error:#}")))?;
        let mut table = encode(&wanted)?;
        let refused = floor::enforce(file, &own, &mut table);
        Ok((decode(table)?, refused))
    }

    /// Serializes the settings as TOML. Equal settings produce identical strings.
    pub fn to_toml(&self) -> String {
        self.table.to_string()
    }

    /// One line per key, e.g. `limits.cpu_percent_max = 50`.
    pub fn lines(&self) -> Vec<String> {
        values(&self.table).into_iter().map(|(key, value)| format!("{key} = {value}")).collect()
    }
}

/// `alone` is a table with only that key.
fn check_key(key: &str, alone: &Table) -> Result<(), RemoteConfigError> {
    if let Err(error) = Config::deserialize(alone.clone()) {
        return Err(RemoteConfigError::Key { key: key.to_owned(), reason: one_line_message(&error) });
    }
    if floor::is_local(key) { Err(RemoteConfigError::Local(key.to_owned())) } else { Ok(()) }
}

/// The settings that differ between `old` and `new`.
pub fn changes(old: &Config, new: &Config) -> Vec<Change> {
    let [mut old, new] = [old, new].map(|config| values(&Table::try_from(config).unwrap_or_default()));
    let change = |(key, new)| Some(Change { old: old.remove(&key).filter(|old| *old != new)?, key, new });
    new.into_iter().filter_map(change).collect()
}

fn values(table: &Table) -> BTreeMap<String, Value> {
    let value = |(key, alone): (String, Table)| {
        let value = key.split('.').try_fold(&Value::Table(alone), |value, part| value.get(part))?.clone();
        Some((key, value))
    };
    leaves(table).into_iter().filter_map(value).collect()
}

/// Returns `running` with the hot-reloadable changes applied, and the keys of `wanted` that require a
/// restart.
pub fn apply_hot(running: &Config, wanted: &Config) -> (Config, Vec<String>) {
    let (Ok(mut next), Ok(wanted)) = (Table::try_from(running), Table::try_from(wanted)) else {
        return (running.clone(), vec![]);
    };
    for key in HOT {
        match key.split_once('.') {
            Some((section, name)) => {
                let value = wanted.get(section).and_then(|section| section.get(name));
                if let (Some(value), Some(Value::Table(section))) = (value, next.get_mut(section)) {
                    section.insert(name.to_owned(), value.clone());
                }
            }
            None => {
                if let Some(value) = wanted.get(key) {
                    next.insert(key.to_owned(), value.clone());
                }
            }
        }
    }
    let now: Vec<_> = leaves(&next);
    let pending =
        leaves(&wanted).into_iter().filter(|leaf| !now.contains(leaf)).map(|(key, _)| key).collect();
    (Config::deserialize(next).unwrap_or_else(|_| running.clone()), pending)
}

/// All keys, including those in sections, each with a table that contains only that key.
fn leaves(table: &Table) -> Vec<(String, Table)> {
    let mut leaves = Vec::new();
    for (key, value) in table {
        match value {
            Value::Table(section) => {
                for (name, value) in section {
                    let alone = Table::from_iter([(name.clone(), value.clone())]);
                    leaves.push((format!("{key}.{name}"), Table::from_iter([(key.clone(), alone.into())])));
                }
            }
            _ => leaves.push((key.clone(), Table::from_iter([(key.clone(), value.clone())]))),
        }
    }
    leaves
}

fn merge_into(table: &mut Table, over: &Table) {
    for (key, value) in over {
        match (table.get_mut(key), value) {
            (Some(Value::Table(below)), Value::Table(above)) => merge_into(below, above),
            _ => {
                table.insert(key.clone(), value.clone());
            }
        }
    }
}

/// The error message on one line, without the source excerpt.
fn one_line_message(error: &toml::de::Error) -> String {
    error.message().replace('\n', ", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected_with_key_and_allowed_values() {
        let check = |text: &str, parts: &[&str]| {
            let error = RemoteConfig::parse(text).unwrap_err().to_string();
            assert!(parts.iter().all(|part| error.contains(part)), "{text}: {error}");
        };
        check("a = ", &["not valid TOML"]);
        check("servers = []", &["servers", "locally on each host"]);
        check("[logging]\nfilter = \"off\"", &["logging.filter", "locally on each host"]);
        check("requests.remote_headers = []", &["requests.remote_headers", "locally on each host"]);
        // Serde also reads a struct from an array, which names no keys.
        check("redaction = [false]", &["redaction"]);
        check("watch = 1", &["watch", "unknown field", "`limits`"]);
        check("[limits]\ncpu_max = 1", &["limits.cpu_max", "unknown field", "`cpu_percent_max`"]);
        check("[limits]\ncpu_percent_max = \"all\"", &["limits.cpu_percent_max", "u32"]);
        check("[limits]\nmemory_max = \"1 lot\"", &["limits.memory_max", "\"64 MiB\""]);
        check("[limits]\nmemory_max = \"1 MiB\"", &["limits.memory_max", "at least 64 MiB"]);
        check("[requests]\ntrace_headers = [\"a b\"]", &["requests.trace_headers", "x-trace-id"]);
        check("[logging]\nformat = \"xml\"", &["logging.format", "`text`", "`json`"]);
        check(&format!("# {}", "x".repeat(TOML_BYTES_MAX)), &["larger"]);
    }

    #[test]
    fn child_overrides_parent_and_file_supplies_unset_keys() {
        let parent =
            RemoteConfig::parse("enabled = false\n[limits]\ncpu_percent_max = 50\nmemory_max = \"128 MiB\"")
                .unwrap();
        let child = RemoteConfig::parse("[limits]\ncpu_percent_max = 20").unwrap();
        let file = Config::parse("machine_id = \"m\"\n[limits]\ndisk_free_min = \"1 GiB\"").unwrap();
        let config = parent.with(&child).over(&file).unwrap().0;
        assert_eq!((config.enabled, config.machine_id.as_str()), (false, "m"));
        let limits = &config.limits;
        assert_eq!(
            (limits.cpu_percent_max, limits.memory_max.0, limits.disk_free_min.0),
            (20, 128 << 20, 1 << 30)
        );
        let again = RemoteConfig::parse(&parent.with(&child).to_toml()).unwrap();
        assert_eq!(again, parent.with(&child));
        assert_eq!(child.lines(), ["limits.cpu_percent_max = 20"]);
        assert!(
            RemoteConfig::is_off(&parent.with(&child).to_toml()) && !RemoteConfig::is_off(&child.to_toml())
        );
        assert!(RemoteConfig::is_off(&child.with(&RemoteConfig::off()).to_toml()));
        assert!(RemoteConfig::parse("# nothing").unwrap().is_empty());
    }

    #[test]
    fn hot_keys_are_applied_and_others_reported_as_pending() {
        let running = Config::default();
        let text = "enabled = false\n[limits]\ncpu_percent_max = 20\n[requests]\nrequest_id_headers = \
            [\"x-correlation-id\"]\n[capture]\nflows_max = 9\n\
                    [ebpf]\ntls = false\nonly_ports = [80]\nexcluded_processes = [\"curl\"]";
        let wanted = RemoteConfig::parse(text).unwrap().over(&running).unwrap().0;
        let (next, pending) = apply_hot(&running, &wanted);
        assert_eq!((next.enabled, next.limits.cpu_percent_max), (false, 20));
        assert_eq!(next.capture, running.capture);
        assert_eq!(next.requests.request_id_headers, ["x-correlation-id"]);
        assert_eq!((&next.ebpf.only_ports[..], next.ebpf.tls), (&[80][..], true));
        assert_eq!(next.ebpf.excluded_processes, ["curl"]);
        assert_eq!(pending, ["capture.flows_max", "ebpf.tls"]);
        assert_eq!(apply_hot(&next, &next), (next.clone(), vec![]));
    }
}
