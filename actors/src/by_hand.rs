//! What operators say by hand: tags of hosts, and services that name addresses, ports or processes.
//!
//! Each host with tags and each service is a document, so every node keeps all of them. The controller adds
//! the tags to what agents say of their hosts, and gives the services to the labeler. Pure code.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    documents::{self, Kept, Write},
    place::Place,
};

/// What keys of documents begin with.
const HOST_KEY: &str = "tags/";
const SERVICE_KEY: &str = "service/";
/// Begins the names of these attributes.
pub const PREFIX: &str = "tag.";
/// Longest name or value, as that of all attributes.
const TEXT_BYTES_MAX: usize = crate::resources::TEXT_BYTES_MAX - PREFIX.len();
/// Tags of a host, and addresses and processes of a service.
const ENTRIES_MAX: usize = 32;
/// All services; each end of a request is compared with every address of them.
const SERVICES_MAX: usize = 1_000;

pub type Tags = BTreeMap<String, String>;

/// Which ends of requests belong to a service: any of these.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// `10.0.0.9`, `10.0.0.9:5432`, `10.0.0.0/8`, `:5432`.
    pub addresses: Vec<String>,
    /// Names of processes.
    pub processes: Vec<String>,
}

/// All that was said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByHand {
    /// Tags by the name or machine id of a host.
    pub hosts: BTreeMap<String, Tags>,
    pub services: BTreeMap<String, Service>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Sets tags of a host, and removes those without a value.
    Host {
        name: String,
        tags: BTreeMap<String, Option<String>>,
    },
    /// Makes a service, or replaces it.
    Service {
        name: String,
        service: Service,
    },
    RemoveService {
        name: String,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Wrong(String),
    #[error("there is no service {0:?} that was named by hand")]
    Unknown(String),
    #[error(transparent)]
    Documents(#[from] documents::Error),
}

impl ByHand {
    pub fn of(kept: &Kept) -> Self {
        let mut all = Self::default();
        for (key, document) in kept {
            // What a newer release may have written is left out.
            let Some(body) = &document.body else { continue };
            if let Some(name) = key.strip_prefix(HOST_KEY) {
                all.hosts.extend(serde_json::from_str(body).ok().map(|tags| (name.to_owned(), tags)));
            } else if let Some(name) = key.strip_prefix(SERVICE_KEY) {
                all.services
                    .extend(serde_json::from_str(body).ok().map(|service| (name.to_owned(), service)));
            }
        }
        all
    }

    /// Tags of a host as its attributes.
    pub fn attributes(&self, name: &str, machine_id: &str) -> Vec<(String, String)> {
        let keys = [name, metaflow_wire::host_machine_id(machine_id), machine_id];
        let tags = keys.into_iter().filter_map(|host| self.hosts.get(host));
        tags.flatten().map(|(name, value)| (format!("{PREFIX}{name}"), value.clone())).collect()
    }
}

/// What to write for a change.
pub fn plan(kept: &Kept, change: &Change) -> Result<Vec<Write>, Refusal> {
    let known = ByHand::of(kept);
    let (key, body) = match change {
        Change::Host { name, tags } => {
            check(name, "a host")?;
            let mut all = known.hosts.get(name).cloned().unwrap_or_default();
            for (tag, value) in tags {
                check(tag, "a tag")?;
                match value {
                    Some(value) => {
                        check(value, "a value")?;
                        all.insert(tag.clone(), value.clone());
                    }
                    None => drop(all.remove(tag)),
                }
            }
            check_number(all.len(), "tags of a host")?;
            (format!("{HOST_KEY}{name}"), (!all.is_empty()).then(|| serde_json::to_string(&all)))
        }
        Change::Service { name, service } => {
            check(name, "a service")?;
            check_number(service.addresses.len() + service.processes.len(), "addresses and processes")?;
            if service.addresses.is_empty() && service.processes.is_empty() {
                return Err(Refusal::Wrong("a service needs an address or a process".to_owned()));
            }
            if let Some(address) = service.addresses.iter().find(|address| Place::parse(address).is_none()) {
                return Err(Refusal::Wrong(format!(
                    "{address:?} is no address such as 10.0.0.9, 10.0.0.9:5432, 10.0.0.0/8 or :5432"
                )));
            }
            service.processes.iter().try_for_each(|process| check(process, "a process"))?;
            if known.services.len() >= SERVICES_MAX && !known.services.contains_key(name) {
                return Err(Refusal::Wrong(format!("there are {SERVICES_MAX} services, which is the limit")));
            }
            (format!("{SERVICE_KEY}{name}"), Some(serde_json::to_string(service)))
        }
        Change::RemoveService { name } if known.services.contains_key(name) => {
            (format!("{SERVICE_KEY}{name}"), None)
        }
        Change::RemoveService { name } => return Err(Refusal::Unknown(name.clone())),
    };
    let body = body.transpose().map_err(|error| Refusal::Wrong(error.to_string()))?;
    Ok(vec![(key, body)])
}

fn check(text: &str, what: &str) -> Result<(), Refusal> {
    if (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control) {
        return Ok(());
    }
    Err(Refusal::Wrong(format!("{text:?} is not the text of {what}: it has 1 to {TEXT_BYTES_MAX} bytes")))
}

fn check_number(number: usize, what: &str) -> Result<(), Refusal> {
    if number <= ENTRIES_MAX {
        Ok(())
    } else {
        Err(Refusal::Wrong(format!("more than {ENTRIES_MAX} {what}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::{Document, Stamp};

    /// What is kept after some changes.
    fn after(changes: &[Change]) -> Result<ByHand, Refusal> {
        let mut kept = Kept::new();
        for change in changes {
            for (key, body) in plan(&kept, change)? {
                let stamp = Stamp { counter: 0, node: 1 };
                kept.insert(key.clone(), Document { key, stamp, body });
            }
        }
        Ok(ByHand::of(&kept))
    }

    fn host(name: &str, tags: &[(&str, Option<&str>)]) -> Change {
        let tags = tags.iter().map(|(tag, value)| (tag.to_string(), value.map(str::to_owned))).collect();
        Change::Host { name: name.to_owned(), tags }
    }

    fn service(name: &str, addresses: &[&str]) -> Change {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        Change::Service { name: name.to_owned(), service: Service { addresses, processes: vec![] } }
    }

    #[test]
    fn tags_of_a_host_add_up_until_they_are_taken_away() {
        let first = host("web", &[("team", Some("shop")), ("tier", Some("front"))]);
        let all = after(&[first.clone(), host("web", &[("tier", None), ("cost", Some("7"))])]).unwrap();
        let tags = |host, machine_id| all.attributes(host, machine_id);
        assert_eq!(tags("web", "m1"), [("tag.cost".into(), "7".into()), ("tag.team".into(), "shop".into())]);
        assert_eq!((tags("x", "web").len(), tags("x", "m1").len()), (2, 0));
        let none = after(&[first, host("web", &[("team", None), ("tier", None)])]).unwrap();
        assert_eq!(none, ByHand::default());
    }

    #[test]
    fn services_are_made_replaced_and_removed_and_what_is_wrong_is_said() {
        let all = after(&[service("db", &["10.0.0.9"]), service("db", &["10.0.0.9:5432"])]).unwrap();
        assert_eq!(all.services["db"].addresses, ["10.0.0.9:5432"]);
        let remove = Change::RemoveService { name: "db".to_owned() };
        assert_eq!(after(&[service("db", &[":1"]), remove.clone()]).unwrap(), ByHand::default());
        for (change, said) in [
            (remove, "no service \"db\""),
            (service("db", &[]), "needs an address"),
            (service("db", &["db.example"]), "\"db.example\" is no address"),
            (service("", &["10.0.0.9"]), "text of a service"),
            (host("web", &[("a\nb", Some("x"))]), "text of a tag"),
            (service("db", &["::1"; 40]), "more than 32"),
        ] {
            let refusal = after(&[change]).unwrap_err().to_string();
            assert!(refusal.contains(said), "{refusal}");
        }
    }
}
