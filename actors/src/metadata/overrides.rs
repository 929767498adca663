//! Operator overrides: static host tags, and services defined by address, port or process.
//!
//! Each tagged host and each service is a replicated setting, so every node has all of them. The controller
//! merges the tags into the host inventory and passes the services to the labeler. This module does no I/O.

pub use metaflow_api::tags::{Change, Overrides, Service};

use crate::metadata::address_matcher::AddressMatcher;
use crate::metadata::records::settings::{self, SettingsMap, Write};

/// Key prefixes of the replicated settings.
const HOST_KEY_PREFIX: &str = "tags/";
const SERVICE_KEY_PREFIX: &str = "service/";
/// Prefix of the attribute names for static tags.
pub const PREFIX: &str = "tag.";
/// Maximum length of a name or value, derived from the limit for all attributes.
const TEXT_BYTES_MAX: usize = crate::metadata::resources::TEXT_BYTES_MAX - PREFIX.len();
/// Maximum tags per host, and addresses plus processes per service.
const ENTRIES_MAX: usize = 32;
/// Maximum number of services; each side of a request is matched against all of their addresses.
const SERVICES_MAX: usize = 1_000;

#[derive(Debug, thiserror::Error)]
pub enum OverrideError {
    #[error("{0}")]
    Invalid(String),
    #[error("no service {0:?} has been defined manually")]
    Unknown(String),
    #[error(transparent)]
    Documents(#[from] settings::Error),
}

pub fn from_settings(kept: &SettingsMap) -> Overrides {
    let mut all = Overrides::default();
    for (key, body) in kept {
        // Skip entries that cannot be parsed; a newer release may have written them.
        if let Some(name) = key.strip_prefix(HOST_KEY_PREFIX) {
            all.hosts.extend(serde_json::from_str(body).ok().map(|tags| (name.to_owned(), tags)));
        } else if let Some(name) = key.strip_prefix(SERVICE_KEY_PREFIX) {
            all.services.extend(serde_json::from_str(body).ok().map(|service| (name.to_owned(), service)));
        }
    }
    all
}

/// Returns a host's static tags as attributes.
pub fn attributes(all: &Overrides, name: &str, machine_id: &str) -> Vec<(String, String)> {
    let mut keys = vec![name, metaflow_wire::host_machine_id(machine_id), machine_id];
    keys.dedup();
    let tags = keys.into_iter().filter_map(|host| all.hosts.get(host));
    tags.flatten().map(|(name, value)| (format!("{PREFIX}{name}"), value.clone())).collect()
}

/// Validates a change and returns the writes that apply it.
pub fn plan(kept: &SettingsMap, change: &Change) -> Result<Vec<Write>, OverrideError> {
    let known = from_settings(kept);
    let (key, body) = match change {
        Change::Host { name, tags } => {
            validate_string(name, "host name")?;
            let mut all = known.hosts.get(name).cloned().unwrap_or_default();
            for (tag, value) in tags {
                validate_string(tag, "tag name")?;
                match value {
                    Some(value) => {
                        validate_string(value, "tag value")?;
                        all.insert(tag.clone(), value.clone());
                    }
                    None => drop(all.remove(tag)),
                }
            }
            validate_count(all.len(), "tags per host")?;
            (format!("{HOST_KEY_PREFIX}{name}"), (!all.is_empty()).then(|| serde_json::to_string(&all)))
        }
        Change::Service { name, service } => {
            validate_string(name, "service name")?;
            for (part, what) in [
                (&service.name, "service name"),
                (&service.environment, "environment"),
                (&service.namespace, "namespace"),
            ] {
                part.iter().try_for_each(|part| validate_string(part, what))?;
            }
            validate_count(service.addresses.len() + service.processes.len(), "addresses and processes")?;
            if service.addresses.is_empty() && service.processes.is_empty() {
                return Err(OverrideError::Invalid("a service needs an address or a process".to_owned()));
            }
            if let Some(address) =
                service.addresses.iter().find(|address| AddressMatcher::parse(address).is_none())
            {
                return Err(OverrideError::Invalid(format!(
                    "{address:?} is not a valid address: expected a form like 10.0.0.9, 10.0.0.9:5432, \
                     10.0.0.0/8 or :5432"
                )));
            }
            service.processes.iter().try_for_each(|process| validate_string(process, "process name"))?;
            if known.services.len() >= SERVICES_MAX && !known.services.contains_key(name) {
                return Err(OverrideError::Invalid(format!(
                    "the limit of {SERVICES_MAX} services has been reached"
                )));
            }
            (format!("{SERVICE_KEY_PREFIX}{name}"), Some(serde_json::to_string(service)))
        }
        Change::RemoveService { name } if known.services.contains_key(name) => {
            (format!("{SERVICE_KEY_PREFIX}{name}"), None)
        }
        Change::RemoveService { name } => return Err(OverrideError::Unknown(name.clone())),
    };
    let body = body.transpose().map_err(|error| OverrideError::Invalid(error.to_string()))?;
    Ok(vec![(key, body)])
}

fn validate_string(text: &str, what: &str) -> Result<(), OverrideError> {
    if (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control) {
        return Ok(());
    }
    Err(OverrideError::Invalid(format!(
        "{text:?} is not a valid {what}: expected 1 to {TEXT_BYTES_MAX} bytes without control characters"
    )))
}

fn validate_count(number: usize, what: &str) -> Result<(), OverrideError> {
    if number <= ENTRIES_MAX {
        Ok(())
    } else {
        Err(OverrideError::Invalid(format!("more than {ENTRIES_MAX} {what}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The overrides that result from applying `changes`.
    fn after(changes: &[Change]) -> Result<Overrides, OverrideError> {
        let mut kept = SettingsMap::new();
        for change in changes {
            let writes = plan(&kept, change)?;
            settings::apply(&mut kept, writes);
        }
        Ok(from_settings(&kept))
    }

    fn host(name: &str, tags: &[(&str, Option<&str>)]) -> Change {
        let tags = tags.iter().map(|(tag, value)| (tag.to_string(), value.map(str::to_owned))).collect();
        Change::Host { name: name.to_owned(), tags }
    }

    fn service(name: &str, addresses: &[&str]) -> Change {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        Change::Service { name: name.to_owned(), service: Service { addresses, ..Service::default() } }
    }

    #[test]
    fn host_tags_accumulate_until_removed() {
        let first = host("web", &[("team", Some("shop")), ("tier", Some("front"))]);
        let all = after(&[first.clone(), host("web", &[("tier", None), ("cost", Some("7"))])]).unwrap();
        let tags = |host, machine_id| attributes(&all, host, machine_id);
        assert_eq!(tags("web", "m1"), [("tag.cost".into(), "7".into()), ("tag.team".into(), "shop".into())]);
        assert_eq!((tags("x", "web").len(), tags("x", "m1").len()), (2, 0));
        let none = after(&[first, host("web", &[("team", None), ("tier", None)])]).unwrap();
        assert_eq!(none, Overrides::default());
    }

    #[test]
    fn services_are_created_replaced_removed_and_validated() {
        let all = after(&[service("db", &["10.0.0.9"]), service("db", &["10.0.0.9:5432"])]).unwrap();
        assert_eq!(all.services["db"].addresses, ["10.0.0.9:5432"]);
        let remove = Change::RemoveService { name: "db".to_owned() };
        assert_eq!(after(&[service("db", &[":1"]), remove.clone()]).unwrap(), Overrides::default());
        for (change, reported) in [
            (remove, "no service \"db\""),
            (service("db", &[]), "needs an address"),
            (service("db", &["db.example"]), "\"db.example\" is not a valid address"),
            (service("", &["10.0.0.9"]), "valid service name"),
            (host("web", &[("a\nb", Some("x"))]), "valid tag name"),
            (service("db", &["::1"; 40]), "more than 32"),
        ] {
            let refusal = after(&[change]).unwrap_err().to_string();
            assert!(refusal.contains(reported), "{refusal}");
        }
    }
}
