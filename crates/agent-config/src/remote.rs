//! Settings that an agent gets from its node. They override the file on the host key by key, within the
//! limits of `floor`.
//!
//! A running agent applies some settings at once and the others at its next start.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use toml::{Table, Value};

use crate::{Config, Refused, floor};

/// Keys and sections that a running agent applies at once. All others wait for its next start.
pub const HOT: [&str; 8] = [
    "enabled",
    "guard",
    "session",
    "profile",
    "events",
    "ebpf.only_ports",
    "ebpf.only_processes",
    "ebpf.excluded_processes",
];

/// Largest size of the settings of a group or an agent.
pub const TEXT_BYTES_MAX: usize = 16 << 10;

/// Why settings are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("the configuration is larger than {TEXT_BYTES_MAX} bytes")]
    Size,
    #[error("the configuration is not TOML: {0}")]
    Syntax(String),
    #[error("{0} can only be set on each host alone, in its agent.toml")]
    Local(String),
    #[error("{key}: {reason}")]
    Key { key: String, reason: String },
    #[error("the configuration as a whole is not valid: {0}")]
    Whole(String),
}

/// A setting that differs between two configurations.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    pub key: String,
    pub old: Value,
    pub new: Value,
}

/// Settings from a node: any part of a configuration.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Remote {
    table: Table,
}

impl Remote {
    /// Reads settings as TOML. Refuses keys that are not known or that nodes cannot set, and invalid values.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Problem::Size);
        }
        let table: Table = text.parse().map_err(|error: toml::de::Error| Problem::Syntax(told(&error)))?;
        for (key, alone) in leaves(&table) {
            if let Err(error) = Config::deserialize(alone) {
                return Err(Problem::Key { key, reason: told(&error) });
            }
            if floor::is_local(&key) {
                return Err(Problem::Local(key));
            }
        }
        let remote = Self { table };
        remote.over(&Config::default())?;
        Ok(remote)
    }

    /// The settings that switch an agent off.
    pub fn off() -> Self {
        Self { table: Table::from_iter([("enabled".to_owned(), Value::Boolean(false))]) }
    }

    /// Whether a text of [`Remote::to_toml`] switches agents off. It reads only the first lines, since keys
    /// without a section come first.
    pub fn is_off(toml: &str) -> bool {
        toml.lines().take_while(|line| !line.starts_with('[')).any(|line| line == "enabled = false")
    }

    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Adds the settings of a child group, which win key by key.
    pub fn with(&self, child: &Self) -> Self {
        let mut table = self.table.clone();
        lay_over(&mut table, &child.table);
        Self { table }
    }

    /// The configuration of an agent: these settings over those of its file, and the ones that the file does
    /// not allow. The others apply regardless, so that an agent can always be switched off.
    pub fn over(&self, file: &Config) -> Result<(Config, Vec<Refused>), Problem> {
        let encode = |config| Table::try_from(config).map_err(|error| Problem::Whole(error.to_string()));
        let decode = |table: Table| Config::deserialize(table).map_err(|error| Problem::Whole(told(&error)));
        let own = encode(file)?;
        let mut table = own.clone();
        lay_over(&mut table, &self.table);
        let wanted = decode(table)?;
        wanted.check().map_err(|error| Problem::Whole(format!("{error:#}")))?;
        let mut table = encode(&wanted)?;
        let refused = floor::enforce(file, &own, &mut table);
        Ok((decode(table)?, refused))
    }

    /// The settings as TOML. Equal settings give equal texts.
    pub fn to_toml(&self) -> String {
        self.table.to_string()
    }

    /// One line for each key: `guard.cpu_percent_max = 50`.
    pub fn lines(&self) -> Vec<String> {
        values(&self.table).into_iter().map(|(key, value)| format!("{key} = {value}")).collect()
    }
}

/// The settings that have another value in `new` than in `old`.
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

/// The configuration that a running agent can change to at once, and the keys of `wanted` that need a
/// restart.
pub fn take_hot(running: &Config, wanted: &Config) -> (Config, Vec<String>) {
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

/// All keys, also those in sections, each with a table that contains this key alone.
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

fn lay_over(table: &mut Table, over: &Table) {
    for (key, value) in over {
        match (table.get_mut(key), value) {
            (Some(Value::Table(below)), Value::Table(above)) => lay_over(below, above),
            _ => {
                table.insert(key.clone(), value.clone());
            }
        }
    }
}

/// The message on one line, without the part of the text that it refers to.
fn told(error: &toml::de::Error) -> String {
    error.message().replace('\n', ", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_agent_would_take_is_refused_with_its_key_and_what_is_allowed() {
        let check = |text: &str, parts: &[&str]| {
            let error = Remote::parse(text).unwrap_err().to_string();
            assert!(parts.iter().all(|part| error.contains(part)), "{text}: {error}");
        };
        check("a = ", &["not TOML"]);
        check("servers = []", &["servers", "each host alone"]);
        check("[log]\nfilter = \"off\"", &["log.filter", "each host alone"]);
        check("session.remote_headers = []", &["session.remote_headers", "each host alone"]);
        // Serde also reads a struct from an array, which names no keys.
        check("session = [false]", &["session"]);
        check("watch = 1", &["watch", "unknown field", "`guard`"]);
        check("[guard]\ncpu_max = 1", &["guard.cpu_max", "unknown field", "`cpu_percent_max`"]);
        check("[guard]\ncpu_percent_max = \"all\"", &["guard.cpu_percent_max", "u32"]);
        check("[guard]\nmemory_max = \"1 lot\"", &["guard.memory_max", "\"64 MiB\""]);
        check("[guard]\nmemory_max = \"1 MiB\"", &["guard.memory_max", "below 64 MiB"]);
        check("[session]\ntrace_headers = [\"a b\"]", &["session.trace_headers", "x-trace-id"]);
        check("[log]\nformat = \"xml\"", &["log.format", "`text`", "`json`"]);
        check(&format!("# {}", "x".repeat(TEXT_BYTES_MAX)), &["larger"]);
    }

    #[test]
    fn children_win_key_by_key_and_the_file_keeps_what_nobody_sets() {
        let parent =
            Remote::parse("enabled = false\n[guard]\ncpu_percent_max = 50\nmemory_max = \"128 MiB\"")
                .unwrap();
        let child = Remote::parse("[guard]\ncpu_percent_max = 20").unwrap();
        let file = Config::parse("machine_id = \"m\"\n[guard]\ndisk_free_min = \"1 GiB\"").unwrap();
        let config = parent.with(&child).over(&file).unwrap().0;
        assert_eq!((config.enabled, config.machine_id.as_str()), (false, "m"));
        let guard = &config.guard;
        assert_eq!(
            (guard.cpu_percent_max, guard.memory_max.0, guard.disk_free_min.0),
            (20, 128 << 20, 1 << 30)
        );
        let again = Remote::parse(&parent.with(&child).to_toml()).unwrap();
        assert_eq!(again, parent.with(&child));
        assert_eq!(child.lines(), ["guard.cpu_percent_max = 20"]);
        assert!(Remote::is_off(&parent.with(&child).to_toml()) && !Remote::is_off(&child.to_toml()));
        assert!(Remote::is_off(&child.with(&Remote::off()).to_toml()));
        assert!(Remote::parse("# nothing").unwrap().is_empty());
    }

    #[test]
    fn only_what_is_hot_is_taken_and_the_rest_is_named() {
        let running = Config::default();
        let text = "enabled = false\n[guard]\ncpu_percent_max = 20\n[session]\nrequest_id_headers = \
            [\"x-correlation-id\"]\n[capture]\nflows_max = 9\n\
                    [ebpf]\ntls = false\nonly_ports = [80]\nexcluded_processes = [\"curl\"]";
        let wanted = Remote::parse(text).unwrap().over(&running).unwrap().0;
        let (next, pending) = take_hot(&running, &wanted);
        assert_eq!((next.enabled, next.guard.cpu_percent_max), (false, 20));
        assert_eq!(next.capture, running.capture);
        assert_eq!(next.session.request_id_headers, ["x-correlation-id"]);
        assert_eq!((&next.ebpf.only_ports[..], next.ebpf.tls), (&[80][..], true));
        assert_eq!(next.ebpf.excluded_processes, ["curl"]);
        assert_eq!(pending, ["capture.flows_max", "ebpf.tls"]);
        assert_eq!(take_hot(&next, &next), (next.clone(), vec![]));
    }
}
