//! Discovery providers, such as the Kubernetes API: assigns them to agents and processes the results.
//!
//! If several connected agents can query a provider, the one with the lowest ID does. Each node publishes its
//! candidates to its region, and decides for its own agents. Nodes may briefly disagree, in which case two
//! agents query it, which is harmless. An agent first sends a full listing, then changes. Updates are
//! published as records ([`super::stored_resources`]) and copied to ClickHouse for queries. Each provider is
//! limited to [`RESOURCES_MAX`].
//!
//! Two providers can report the same resource, such as a cloud API and a file that lists its machine IDs. The
//! first one wins for as long as it has the resource; the other's version is kept here until then.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use metaflow_schema::{
    enums::Kind,
    service::{self, ENVIRONMENT, NAMESPACE, Qualifiers},
};
use metaflow_wire as wire;
use prost::Message as _;
use tokio::sync::watch;

use super::{Core, Error, metadata, stored_resources::StoredResources};
use crate::metadata::address_matcher::AddressMatcher;
use crate::metadata::records::{Record, Topic};
use crate::metadata::resources::{DiscoveryInfo, Key, Resource};

/// Maximum live resources per provider.
const RESOURCES_MAX: usize = 200_000;
/// Maximum providers that a node publishes; they fit in one record. It queries any others regardless of
/// whether another node does.
const CANDIDATES_MAX: usize = 900;
/// Maximum addresses per resource.
const ADDRESSES_MAX: usize = 256;
/// The dictionary would truncate longer keys.
const KEY_BYTES_MAX: usize = 200;

/// The providers assigned to each of this node's agents.
pub type ProviderAssignments = Arc<BTreeMap<u32, Vec<String>>>;

#[derive(Debug)]
pub(super) struct Providers {
    /// For each provider, the connected agents that can query it, with their node ID (0 for this node).
    candidates: BTreeMap<String, BTreeSet<(u32, u16)>>,
    assignments: watch::Sender<ProviderAssignments>,
    /// The listings reported by this node's agents, by provider and agent.
    lists: HashMap<(String, u32), Listing>,
}

/// A provider's status, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderState {
    pub name: String,
    /// Number of its live resources.
    pub resources: u64,
    pub assignee: Assignee,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assignee {
    /// No connected agent can query it.
    Nobody,
    OtherNode(u16),
    /// An agent of this node, and the Unix time at which it started (`None` if it has not).
    Agent(u32, Option<u32>),
}

/// What one agent has reported for one provider.
#[derive(Debug, Default)]
struct Listing {
    /// All live resources, each with a hash of its last reported state.
    reported: HashMap<Key, u64>,
    /// The keys seen so far in the current full listing; `None` once that is complete.
    seen: Option<HashSet<Key>>,
    /// The agent finished a full listing and has been watching ever since, so nothing is missing.
    is_complete: bool,
    /// Unix time at which the agent began its full listing.
    since: u32,
    /// Resources that another provider reported first.
    shadowed: BTreeMap<Key, Resource>,
}

/// The changes that result from a report.
#[derive(Debug, Default)]
pub(super) struct ResourceUpdates {
    pub(super) reported: Vec<Resource>,
    pub(super) ended: Vec<Key>,
    /// Number of resources that are invalid or over the limit.
    pub(super) rejected: u64,
}

impl Core {
    /// Accepts resources that one of this node's agents got from a provider.
    pub(super) fn apply_resources(&mut self, agent_id: u32, resources: wire::Resources) -> Result<(), Error> {
        let hello = self.agents.hello_and_inventory(agent_id).map(|(hello, _)| hello).unwrap_or_default();
        let (environment, now) = (metadata::environment(&hello), (self.config.clock)());
        let updates = self.sources.take(agent_id, resources, environment, &self.stored, now);
        self.resources.count_dropped(updates.rejected);
        self.publish_resources(updates.reported, updates.ended)
    }

    /// Publishes this node's candidates if they have changed, and reads those of the other live nodes.
    pub(super) fn sync_candidates(&mut self) -> Result<(), Error> {
        let (records, topic) = (self.dictionary.records(), Topic::Providers.named(&[]));
        let body = wire::ProviderCandidates { candidates: self.sources.local_candidates() }.encode_to_vec();
        let own = records.record(topic.clone(), records.next_counter(), Some(body));
        let (before, others): (Vec<_>, Vec<_>) =
            records.read(&topic)?.into_iter().partition(|record| record.member == own.node);
        self.sources.set_remote(others.iter().filter(|record| records.is_author_live(record)));
        if before.first().map_or(Some(&[][..]), |record| record.body.as_deref()) != own.body.as_deref() {
            records.publish(vec![Record { member: own.node, ..own }])?;
        }
        Ok(())
    }

    /// All current and former providers.
    pub(super) fn provider_states(&self) -> Vec<ProviderState> {
        let names: BTreeSet<&String> = self.sources.candidates.keys().chain(self.stored.sources()).collect();
        let state = |name: &String| ProviderState {
            name: name.clone(),
            resources: self.stored.count(name),
            assignee: self.sources.assignee(name),
        };
        names.into_iter().map(state).collect()
    }
}

impl Providers {
    pub(super) fn new(assignments: watch::Sender<ProviderAssignments>) -> Self {
        let mut sources = Self { candidates: BTreeMap::new(), assignments, lists: HashMap::new() };
        sources.reassign();
        sources
    }

    /// Records that an agent connected to this node and can query these providers.
    pub(super) fn add_agent(&mut self, agent_id: u32, sources: Vec<String>) {
        self.candidates.values_mut().for_each(|agents| agents.retain(|agent| *agent != (agent_id, 0)));
        for source in sources {
            self.candidates.entry(source).or_default().insert((agent_id, 0));
        }
        self.reassign();
    }

    pub(super) fn remove_agent(&mut self, agent_id: u32) {
        self.lists.retain(|(_, of), _| *of != agent_id);
        self.add_agent(agent_id, Vec::new());
    }

    /// For each provider, this node's lowest agent that can query it.
    fn local_candidates(&self) -> Vec<wire::ProviderCandidate> {
        let candidates = self.candidates.iter().filter_map(|(source, agents)| {
            let (agent_id, _) = agents.iter().find(|(_, node)| *node == 0)?;
            Some(wire::ProviderCandidate { source: source.clone(), agent_id: *agent_id })
        });
        candidates.take(CANDIDATES_MAX).collect()
    }

    /// Replaces the candidates of all other nodes.
    fn set_remote<'a>(&mut self, records: impl Iterator<Item = &'a Record>) {
        self.candidates.values_mut().for_each(|agents| agents.retain(|(_, node)| *node == 0));
        for record in records {
            let body = wire::ProviderCandidates::decode(record.body.as_deref().unwrap_or_default());
            for wire::ProviderCandidate { source, agent_id } in body.unwrap_or_default().candidates {
                self.candidates.entry(source).or_default().insert((agent_id, record.node as u16));
            }
        }
        self.reassign();
    }

    /// The providers that this node's agents are watching.
    pub(super) fn watched(&self) -> impl Iterator<Item = &String> {
        self.lists.iter().filter(|(_, list)| list.is_complete).map(|((source, _), _)| source)
    }

    /// Recomputes and publishes the provider assignments of this node's agents.
    fn reassign(&mut self) {
        self.candidates.retain(|_, agents| !agents.is_empty());
        let mut assignments: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for (source, agents) in &self.candidates {
            if let Some((agent_id, 0)) = agents.first() {
                assignments.entry(*agent_id).or_default().push(source.clone());
            }
        }
        for ((source, agent_id), list) in &mut self.lists {
            list.is_complete &= assignments.get(agent_id).is_some_and(|all| all.contains(source));
        }
        self.assignments.send_if_modified(|before| {
            let is_new = **before != assignments;
            if is_new {
                *before = Arc::new(assignments);
            }
            is_new
        });
    }

    fn assignee(&self, source: &str) -> Assignee {
        match self.candidates.get(source).and_then(BTreeSet::first) {
            None => Assignee::Nobody,
            Some((agent_id, 0)) => {
                let list = self.lists.get(&(source.to_owned(), *agent_id));
                Assignee::Agent(*agent_id, list.map(|list| list.since).filter(|since| *since != 0))
            }
            Some((_, node)) => Assignee::OtherNode(*node),
        }
    }

    /// Applies an agent's report. `known` is the replicated state.
    fn take(
        &mut self,
        agent_id: u32,
        resources: wire::Resources,
        environment: &str,
        known: &StoredResources,
        now: u32,
    ) -> ResourceUpdates {
        let wire::Resources { source, resources, gone, begins, ends } = resources;
        let can_query = |agents: &BTreeSet<_>| agents.contains(&(agent_id, 0));
        if !self.candidates.get(&source).is_some_and(can_query) {
            return ResourceUpdates { rejected: resources.len() as u64, ..ResourceUpdates::default() };
        }
        let mut list = self.lists.remove(&(source.clone(), agent_id)).unwrap_or_default();
        if begins {
            // Another agent may have had the provider meanwhile, and changed or ended what this one reported.
            if !list.is_complete {
                list = Listing::default();
            }
            (list.seen, list.is_complete, list.since) = (Some(HashSet::new()), false, now);
        }
        let mut updates = ResourceUpdates::default();
        for resource in resources {
            let Some(mut resource) = parse_resource(resource, &source) else {
                updates.rejected += 1;
                continue;
            };
            identify_service(&mut resource, environment);
            let key = (resource.kind, resource.key.clone());
            if list.reported.len() >= RESOURCES_MAX && !list.reported.contains_key(&key) {
                updates.rejected += 1;
                continue;
            }
            if let Some(seen) = &mut list.seen {
                seen.insert(key.clone());
            }
            let mut hasher = DefaultHasher::new();
            resource.hash(&mut hasher);
            let hash = hasher.finish();
            if list.reported.get(&key) != Some(&hash) {
                resource.discovery.since = start_time(resource.discovery.since, known.since(&key), now);
                list.reported.insert(key.clone(), hash);
                if self.belongs_to_other_provider(&key, &source, known) {
                    list.shadowed.insert(key, resource);
                } else {
                    list.shadowed.remove(&key);
                    updates.reported.push(resource);
                }
            }
        }
        for key in gone.into_iter().filter_map(parse_key) {
            if list.reported.remove(&key).is_some() || known.is_live_in(&key, &source) {
                updates.ended.push(key);
            }
        }
        if ends && let Some(seen) = list.seen.take() {
            list.is_complete = true;
            let missing = list.reported.extract_if(|key, _| !seen.contains(key)).map(|(key, _)| key);
            updates.ended.extend(missing);
            updates.ended.extend(list.missing(&source, known));
            updates.ended.sort_unstable();
            updates.ended.dedup();
        }
        let is_own = |key: &Key| known.source(key).is_none_or(|owner| owner == source);
        updates.ended.retain(|key| list.shadowed.remove(key).is_none() && is_own(key));
        self.lists.insert((source, agent_id), list);
        updates
    }

    /// Whether a resource belongs to another provider that reported it first and is still available.
    fn belongs_to_other_provider(&self, key: &Key, source: &str, known: &StoredResources) -> bool {
        let is_other = |other: &str| other != source && self.candidates.contains_key(other);
        let has = |list: &Listing| list.reported.contains_key(key) && !list.shadowed.contains_key(key);
        known.source(key).is_some_and(is_other)
            || self.lists.iter().any(|((other, _), list)| is_other(other) && has(list))
    }

    /// Takes over the resources that their previous provider no longer has.
    pub(super) fn inherit(&mut self, known: &StoredResources) -> Vec<Resource> {
        let left = |((source, agent_id), list): (&(String, u32), &Listing)| {
            let free = list.shadowed.keys().filter(|key| !self.belongs_to_other_provider(key, source, known));
            free.map(|key| (source.clone(), *agent_id, key.clone())).collect::<Vec<_>>()
        };
        let left: Vec<_> = self.lists.iter().flat_map(left).collect();
        let take = |(source, agent_id, key)| self.lists.get_mut(&(source, agent_id))?.shadowed.remove(&key);
        left.into_iter().filter_map(take).collect()
    }

    /// Resources that are recorded as live but no longer in their provider. They ended while another node
    /// was handling the provider, or before their records had arrived.
    pub(super) fn missing(&self, known: &StoredResources) -> Vec<Key> {
        let whole = self.lists.iter().filter(|(_, list)| list.is_complete);
        whole.flat_map(|((source, _), list)| list.missing(source, known)).collect()
    }
}

impl Listing {
    fn missing<'a>(&'a self, source: &'a str, known: &'a StoredResources) -> impl Iterator<Item = Key> + 'a {
        known.present(source).filter(|key| !self.reported.contains_key(*key)).cloned()
    }
}

/// Converts a resource to its stored form; `None` if a provider may not report it.
pub(super) fn parse_resource(resource: wire::Resource, source: &str) -> Option<Resource> {
    let wire::Resource { key, name, detail, parents, attributes, places: addresses, since } = resource;
    let (kind, key) = parse_key(key?)?;
    let parents: BTreeMap<Kind, String> = parents.into_iter().filter_map(parse_key).collect();
    let mut addresses: Vec<AddressMatcher> =
        addresses.iter().filter_map(AddressMatcher::from_wire).take(ADDRESSES_MAX).collect();
    addresses.sort_unstable();
    addresses.dedup();
    // A recreated workload displays as the same one; a workload in another cluster does not.
    let disambiguator = match parents.get(&Kind::PodCluster) {
        Some(cluster) if detail.is_empty() => cluster.clone(),
        Some(cluster) => format!("{cluster}/{detail}"),
        None => key.clone(),
    };
    let discovery = DiscoveryInfo { source: source.to_owned(), parents, addresses, since, until: 0 };
    Some(Resource {
        kind,
        key,
        name,
        disambiguator,
        detail,
        attributes: attributes.into_iter().collect(),
        discovery,
    })
}

/// When a resource started: at the time that its provider reports, whose clock may be ahead, or else at its
/// first report.
fn start_time(reported: u32, known: Option<u32>, now: u32) -> u32 {
    if reported == 0 { known.unwrap_or(now) } else { reported.min(now) }
}

/// Gives a discovered service its qualifiers. `environment` is that of the agent that reported it.
fn identify_service(resource: &mut Resource, environment: &str) {
    if !service::KINDS.contains(&resource.kind) {
        return;
    }
    let is_in_cluster = resource.discovery.parents.contains_key(&Kind::PodCluster);
    let [own_environment, own_namespace] =
        [ENVIRONMENT, NAMESPACE].map(|name| resource.attributes.get(name).cloned().unwrap_or_default());
    let namespace = if is_in_cluster { resource.detail.clone() } else { String::new() };
    let qualifiers = Qualifiers { environment, namespace: &namespace }
        .or(Qualifiers { environment: &own_environment, namespace: &own_namespace });
    // Without an environment, the cluster keeps services apart. Several registries can list the same service.
    if !is_in_cluster || !qualifiers.environment.is_empty() {
        resource.disambiguator = qualifiers.disambiguator();
    }
    resource.detail = qualifiers.detail();
    resource.attributes.extend(qualifiers.attributes());
}

/// Parses a key. Rejects hosts, containers and processes, which agents report themselves.
pub(super) fn parse_key(wire::ResourceKey { kind, key }: wire::ResourceKey) -> Option<Key> {
    let kind = Kind::from_number(u8::try_from(kind).ok()?)?;
    let is_outside = kind.has_keys() && !matches!(kind, Kind::Host | Kind::Container);
    let is_sound = (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.contains(char::is_control);
    (is_outside && is_sound).then_some((kind, key))
}
