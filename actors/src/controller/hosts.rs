//! Publishes the hosts of this node's agents as records, and looks up those that rows refer to.
//!
//! A host has one record with its externally visible inventory, and one per address or name that points to
//! it. Only the former decides which addresses it has, so pointers are never deleted; they expire. Records do
//! not mention the node, so an agent that moves to another one invalidates no cache. They hold strings rather
//! than IDs, so that each reader stores the dictionary entries ahead of its own rows.

use std::{cell::RefCell, collections::BTreeSet, convert::Infallible, sync::Arc};

use metaflow_schema::{address::ip_cell_from_bytes, enums::Kind};
use metaflow_wire as wire;
use prost::Message as _;
use tokio::time::Instant;

use super::{inventory::Inventory, view};
use crate::labeler::{AgentView, HostLookup, HostTags, RemoteHost, identifies_host, name_address};
use crate::metadata::dictionary::{self, Dictionary, Entry, NAMES_MAX};
use crate::metadata::ids::IdResolver;
use crate::metadata::placement::string_hash;
use crate::metadata::records::{BODY_BYTES_MAX, Record, Records, Topic};
use crate::metadata::resources::Resources;

/// A host whose agent is gone is kept this long, for rows in flight.
const TTL_SECONDS: u32 = 86_400;

/// Distinct addresses that one agent may publish per TTL. Holders have a limit for all agents together.
const ADDRESSES_MAX: usize = 8_192;

/// The addresses that an agent has published in the current period. It outlives the agent's connections.
#[derive(Debug, Default)]
pub(super) struct AddressBudget {
    /// Sorted.
    hashes: Vec<u64>,
    since: Option<Instant>,
}

impl AddressBudget {
    /// Starts a new period once the records of the last one may have expired.
    pub(super) fn refill(&mut self, now: Instant) {
        if now.saturating_duration_since(*self.since.get_or_insert(now)).as_secs() >= TTL_SECONDS.into() {
            *self = Self::default();
        }
    }

    /// Whether a record may be published. Queries still resolve the peers at an unpublished address.
    pub(super) fn admit(&mut self, record: &Record) -> bool {
        if record.topic.first() != Some(&(Topic::Address as u8)) {
            return true;
        }
        let hash = string_hash(0, &record.topic);
        let Err(at) = self.hashes.binary_search(&hash) else { return true };
        if self.hashes.len() >= ADDRESSES_MAX {
            return false;
        }
        self.hashes.insert(at, hash);
        if self.hashes.len() == ADDRESSES_MAX {
            let agent_id = record.member;
            tracing::warn!(agent_id, "a host has had too many addresses in a day: no more are published");
        }
        true
    }
}

/// What has been published about one host, as hashes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Publication {
    host: u64,
    addresses: u64,
}

impl Publication {
    /// The records that have changed since the last call. `counter` is their version.
    pub fn update(
        &mut self,
        records: &Records,
        agent_id: u32,
        mut host: wire::Host,
        counter: u64,
    ) -> Vec<Record> {
        if host.encoded_len() > BODY_BYTES_MAX {
            tracing::debug!(
                agent_id,
                "the inventory is too large to share: other nodes only get its addresses"
            );
            let interfaces = host.inventory.take().unwrap_or_default().interfaces;
            host.inventory = Some(wire::InventoryUpdate { interfaces, ..Default::default() });
        }
        let interfaces = host.inventory.iter().flat_map(|inventory| &inventory.interfaces);
        let addresses = interfaces.flat_map(|interface| &interface.addresses);
        let addresses =
            addresses.filter_map(|address| ip_cell_from_bytes(&address.ip)).filter(identifies_host);
        let addresses: Vec<_> = addresses.chain(name_address(&host.name)).collect();
        let body = host.encode_to_vec();
        let next = Self { host: string_hash(0, &body), addresses: string_hash(0, addresses.as_flattened()) };
        let record = |topic, member, body| Record {
            member,
            ttl: TTL_SECONDS,
            ..records.record(topic, counter, Some(body))
        };
        let mut changed = Vec::new();
        if next.host != self.host {
            changed.push(record(host_topic(agent_id), 0, body));
        }
        if next.addresses != self.addresses {
            changed.extend(addresses.iter().map(|ip| record(Topic::Address.named(ip), agent_id, Vec::new())));
        }
        *self = next;
        changed
    }
}

fn host_topic(agent_id: u32) -> Vec<u8> {
    Topic::Host.named(&agent_id.to_be_bytes())
}

/// Looks up the hosts in this node's region.
#[derive(Clone)]
pub struct HostDirectory {
    pub dictionary: Dictionary,
    /// Caches host names for live requests.
    pub resources: Resources,
    /// Name of the VPC that all agents belong to.
    pub vpc: String,
}

impl HostLookup for HostDirectory {
    fn hosts_at(&self, addresses: &[[u8; 16]]) -> Result<Vec<Vec<RemoteHost>>, dictionary::Error> {
        let records = self.dictionary.records();
        let topics: Vec<_> = addresses.iter().map(|ip| Topic::Address.named(ip)).collect();
        let members =
            |pointers: Vec<Record>| pointers.iter().map(|pointer| pointer.member).collect::<Vec<_>>();
        let Ok(agents) =
            records.resolve(&topics, |all| Ok::<_, Infallible>(all.into_iter().map(members).collect()));
        let mut agent_ids: Vec<u32> = agents.iter().flatten().flat_map(|ids| ids.iter().copied()).collect();
        agent_ids.sort_unstable();
        agent_ids.dedup();
        let topics: Vec<_> = agent_ids.iter().copied().map(host_topic).collect();
        let views = records.resolve(&topics, |all| self.views(all))?;
        let hosts = |ids: &Vec<u32>| {
            let mut hosts = Vec::new();
            for agent_id in ids {
                // If one host cannot be read, another with the same address must not appear to be the only
                // one.
                let view = views.get(agent_ids.binary_search(agent_id).ok()?)?.as_deref()?;
                hosts.extend(view.iter().map(|view| (*agent_id, Arc::clone(view))));
            }
            Some(hosts)
        };
        Ok(agents.iter().map(|ids| ids.as_deref().and_then(hosts).unwrap_or_default()).collect())
    }
}

impl HostDirectory {
    /// Decodes host records, resolving their tag values in bulk.
    fn views(&self, all: Vec<Vec<Record>>) -> Result<Vec<Option<Arc<AgentView>>>, dictionary::Error> {
        let hosts: Vec<_> = all.into_iter().map(decode).collect();
        let is_new = |host: &&wire::Host| self.dictionary.lookup(Kind::Host, &host.machine_id).is_none();
        let entry =
            |host: &wire::Host| Entry { kind: Kind::Host, id: host.host_id, name: host.machine_id.clone() };
        let entries: Vec<_> =
            hosts.iter().flatten().map(|(host, _)| host).filter(is_new).map(entry).collect();
        if !entries.is_empty() {
            self.dictionary.learn(&entries, false)?;
        }
        let wanted = WantedValues::default();
        for (host, inventory) in hosts.iter().flatten() {
            let Ok(_) = view::build(inventory, HostTags::default(), host.parents.clone(), &wanted);
        }
        let wanted = wanted.0.into_inner();
        let wanted: Vec<_> = wanted.iter().map(|(kind, name)| (*kind, name.as_str())).collect();
        wanted.chunks(NAMES_MAX).try_for_each(|wanted| self.dictionary.ids(wanted).map(drop))?;
        let vpc_id = self.dictionary.id(Kind::Vpc, &self.vpc)?;
        let build = |(host, inventory): (wire::Host, Inventory)| {
            self.resources.cache_name(Kind::Host, &host.machine_id, &host.name);
            let host_id = self.dictionary.id(Kind::Host, &host.machine_id)?;
            let tags = HostTags { host_id, vpc_id, ..HostTags::default() };
            let view = view::build(&inventory, tags, host.parents, &self.dictionary)?.named(&host.name);
            let view = view.in_environment(&host.environment);
            Ok(Arc::new(view.on_machine(&host.machine_id).with_connection(host.is_connected)))
        };
        hosts.into_iter().map(|host| host.map(build).transpose()).collect()
    }
}

fn decode(mut records: Vec<Record>) -> Option<(wire::Host, Inventory)> {
    let mut host = wire::Host::decode(&*records.pop()?.body?).ok()?;
    let mut inventory = Inventory::default();
    inventory.apply(wire::InventoryUpdate { full: true, ..host.inventory.take()? }).ok()?;
    Some((host, inventory))
}

/// Collects tag values instead of resolving them.
#[derive(Default)]
struct WantedValues(RefCell<BTreeSet<(Kind, String)>>);

impl IdResolver for WantedValues {
    type Error = Infallible;

    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Infallible> {
        self.0.borrow_mut().extend(wanted.iter().map(|(kind, name)| (*kind, (*name).to_owned())));
        Ok(vec![0; wanted.len()])
    }

    fn may_exist(&self, _: Kind, _: u32) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_agent_publishes_a_bounded_number_of_addresses_per_day() {
        let record =
            |topic: Topic, n: usize| Record { topic: topic.named(&n.to_be_bytes()), ..Record::default() };
        let (mut budget, start) = (AddressBudget::default(), Instant::now());
        budget.refill(start);
        let admitted = (0..2 * ADDRESSES_MAX).filter(|n| budget.admit(&record(Topic::Address, *n))).count();
        assert_eq!(admitted, ADDRESSES_MAX);
        assert!(budget.admit(&record(Topic::Address, 0)) && budget.admit(&record(Topic::Host, 0)));
        for (hours, is_admitted) in [(23, false), (24, true)] {
            budget.refill(start + Duration::from_secs(hours * 3_600));
            assert_eq!(budget.admit(&record(Topic::Address, ADDRESSES_MAX)), is_admitted);
        }
    }
}
