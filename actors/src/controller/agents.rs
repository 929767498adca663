//! The agents known to a node: identity, last-seen time and host inventory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use metaflow_schema::{enums::Kind, texts::shorten};
use metaflow_wire as wire;
use prost::Message as _;
use tokio::time::Instant;

use super::{Publication, hosts::AddressBudget, inventory::Inventory, metadata::environment, view};
use crate::labeler::{AgentView, HostTags};
use crate::metadata::dictionary::{self, Dictionary, Entry, OTHER};
use crate::metadata::records::{Record, Records};

/// An agent inactive for this long may be evicted when the agent limit is reached.
const EVICT_AFTER: Duration = Duration::from_secs(3_600);
/// Maximum length of a string kept from a Hello.
const TEXT_BYTES_MAX: usize = 256;
/// Maximum loss reasons kept from a heartbeat.
const LOSSES_MAX: usize = 64;
const UNPARSED_MAX: usize = 256;
const FAILING_SOURCES_MAX: usize = 64;
/// Maximum configuration keys pending a restart, and maximum labels, kept per agent.
const PENDING_MAX: usize = 16;
const LABELS_MAX: usize = 16;
/// Maximum discovery providers per agent.
const SOURCES_MAX: usize = 64;
/// Maximum size of a machine's cloud metadata, which is mostly tags.
const MACHINE_BYTES_MAX: usize = 16 << 10;
/// Agents listed per call; takes about a third of a millisecond.
const LIST_MAX: usize = 256;
/// Agents whose inventory is dropped per call; takes tens of milliseconds.
pub(super) const EXPIRE_BATCH_SIZE: usize = 64;
/// Interval at which an unchanged host is published again, in case all of its holders have lost it.
const RENEW_INTERVAL: Duration = Duration::from_secs(900);

/// Why an agent was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentRejection {
    #[error(
        "protocol version {0} is not supported (this release supports {oldest} to {newest}): update nodes \
         before agents, one release at a time",
        oldest = wire::PROTOCOL_VERSION_OLDEST,
        newest = wire::PROTOCOL_VERSION
    )]
    Version(u32),
    #[error("the machine ID must be 1 to {TEXT_BYTES_MAX} bytes long")]
    MachineId,
    #[error("the limit of {0} agents has been reached")]
    Full(usize),
}

/// A Hello, and whether the agent ID in it is proven to belong to the sender. When in doubt, it is not.
#[derive(Debug, Clone, PartialEq)]
pub struct HelloRequest {
    pub hello: wire::Hello,
    pub is_proven: bool,
}

impl From<wire::Hello> for HelloRequest {
    fn from(hello: wire::Hello) -> Self {
        Self { hello, is_proven: false }
    }
}

/// A Hello with its agent and host IDs resolved.
#[derive(Debug)]
pub struct ResolvedHello {
    pub agent_id: u32,
    pub host_id: u32,
    /// The ID in the Hello does not belong to any known agent.
    pub has_unknown_id: bool,
    pub hello: wire::Hello,
}

impl ResolvedHello {
    /// Resolves a group of Hellos, with one request per owner of new values. Returns one result per Hello.
    /// Blocks.
    pub(super) fn resolve_all(
        dictionary: &Dictionary,
        introductions: Vec<HelloRequest>,
    ) -> Result<Vec<Result<Self, AgentRejection>>, dictionary::Error> {
        let is_proven: Vec<bool> = introductions.iter().map(|introduction| introduction.is_proven).collect();
        let hellos: Vec<_> =
            introductions.into_iter().map(|introduction| validate_hello(introduction.hello)).collect();
        let proven = hellos.iter().zip(is_proven).filter(|(_, is_proven)| *is_proven);
        import_proven_ids(dictionary, proven.filter_map(|(hello, _)| hello.as_ref().ok()))?;
        let known = known_ids(dictionary, hellos.iter().flatten())?;
        let hosts = hellos.iter().flatten().map(|hello| (Kind::Host, hello.machine_id.as_str()));
        // Known agents get a placeholder, so that positions line up; it only costs an in-memory lookup.
        let machines = hellos.iter().flatten().zip(&known).map(|(hello, known)| {
            let name = if known.is_some() { "" } else { hello.machine_id.as_str() };
            (Kind::Agent, name)
        });
        let wanted: Vec<(Kind, &str)> = hosts.chain(machines).collect();
        let ids = dictionary.ids(&wanted)?;
        let other = dictionary.lookup(Kind::Agent, OTHER);
        let (hosts, machines) = ids.split_at(known.len());
        let mut named = hosts.iter().zip(machines).zip(&known);
        let resolved_hellos = hellos.into_iter().map(|hello| {
            let hello = match hello {
                Ok(hello) => hello,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let Some(((host_id, machine), known)) = named.next() else {
                return Ok(Err(AgentRejection::MachineId));
            };
            let agent_id = known.unwrap_or(*machine);
            // Two agents sharing an ID would get their batches mixed up.
            if agent_id == 0 || other == Some(agent_id) {
                return Ok(Err(AgentRejection::Full(1 << 22)));
            }
            let has_unknown_id = hello.agent_id != 0
                && hello.agent_id != agent_id
                && dictionary.resolve(Kind::Agent, hello.agent_id)?.is_none();
            Ok(Ok(Self { agent_id, host_id: *host_id, has_unknown_id, hello }))
        });
        resolved_hellos.collect()
    }
}

/// Records the IDs that agents can prove were assigned by other nodes. Unproven IDs are ignored: they could
/// belong to another agent, now or later.
fn import_proven_ids<'a>(
    dictionary: &Dictionary,
    hellos: impl Iterator<Item = &'a wire::Hello>,
) -> Result<(), dictionary::Error> {
    // An ID with this node's prefix that it never assigned would advance its counter.
    let may_exist = |hello: &&wire::Hello| dictionary.may_exist(Kind::Agent, hello.agent_id);
    let entry =
        |hello: &wire::Hello| Entry { kind: Kind::Agent, id: hello.agent_id, name: hello.machine_id.clone() };
    let reported: Vec<Entry> = hellos.filter(may_exist).map(entry).collect();
    if !reported.is_empty() {
        dictionary.learn(&reported, false)?;
    }
    Ok(())
}

/// The agents' existing IDs, where they are known to belong to them.
///
/// Batches are keyed by agent ID, so the ID must not change, even if the machine's canonical ID is different.
fn known_ids<'a>(
    dictionary: &Dictionary,
    hellos: impl Iterator<Item = &'a wire::Hello>,
) -> Result<Vec<Option<u32>>, dictionary::Error> {
    hellos
        .map(|hello| {
            if hello.agent_id == 0 {
                return Ok(None);
            }
            let name = dictionary.resolve(Kind::Agent, hello.agent_id)?;
            Ok(name.filter(|name| *name == hello.machine_id).map(|_| hello.agent_id))
        })
        .collect()
}

/// An agent's details, for operators.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentSummary {
    pub agent_id: u32,
    pub machine_id: String,
    pub host: String,
    pub version: String,
    pub kernel_release: String,
    pub architecture: String,
    pub os: String,
    pub region: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
    /// Connections to this node since it started.
    pub connections: u64,
    /// Time since the agent was last seen; `None` if not seen since the node started.
    pub last_seen_ago: Option<Duration>,
    pub config_version: u64,
    /// Configuration keys that take effect after a restart.
    pub config_pending: Vec<String>,
    pub config_error: String,
    /// Why plugins are not running, by name.
    pub plugin_problems: BTreeMap<String, String>,
    /// The host does not allow some settings of this version.
    pub config_is_limited: bool,
    /// The resource limiter's load shedding level, 0 to 3.
    pub shedding: u32,
    pub last_error: String,
    /// Failing discovery providers and their errors.
    pub failing_sources: BTreeMap<String, String>,
    pub spool_bytes: u64,
    pub memory_bytes: u64,
    pub cpu_percent: u32,
    /// Rows lost on the agent since it started, by reason.
    pub losses: Vec<(String, u64)>,
    /// Describes data lost in the last minute and the remedy; empty if there was none.
    pub recent_loss: String,
    /// A thread that is stuck, or why its previous run failed. Empty if neither applies.
    pub fault: String,
    pub gap: Option<wire::Gap>,
    /// Unparsed traffic since the agent started, by name ([`wire::describe_unparsed`]).
    pub unparsed: Vec<(String, u64)>,
    pub processes: usize,
    pub listeners: usize,
    pub inventory_version: u64,
    /// Inventory items dropped for exceeding a limit.
    pub inventory_rejected: u64,
}

#[derive(Debug)]
struct Agent {
    host_id: u32,
    /// The encoded Hello. Decoded strings would take four times the memory, for tens of thousands of agents,
    /// and are only needed for listings.
    hello: Box<[u8]>,
    inventory: Inventory,
    heartbeat: wire::Heartbeat,
    last_seen: Option<Instant>,
    connections: u64,
    is_connected: bool,
    published: Publication,
    addresses: AddressBudget,
    /// When `published` was last reset.
    renewed: Option<Instant>,
    /// The version of its host's records, from when the agent last confirmed its inventory on this
    /// connection; 0 until then. The node that has heard from the agent most recently thus wins.
    counter: u64,
}

#[derive(Debug, Default)]
pub(super) struct Agents {
    /// Boxed, because B-tree nodes are only a little over half full.
    agents: BTreeMap<u32, Box<Agent>>,
    /// Agents whose view must be rebuilt.
    changed: BTreeSet<u32>,
}

impl Agents {
    /// Adds an agent loaded from disk.
    pub(super) fn restore(&mut self, resolved: ResolvedHello, inventory: Inventory) {
        let ResolvedHello { agent_id, host_id, has_unknown_id: _, hello } = resolved;
        self.changed.insert(agent_id);
        let hello = hello.encode_to_vec().into();
        let heartbeat = wire::Heartbeat::default();
        let agent = Agent {
            host_id,
            hello,
            inventory,
            heartbeat,
            last_seen: None,
            connections: 0,
            is_connected: false,
            published: Publication::default(),
            addresses: AddressBudget::default(),
            renewed: None,
            counter: 0,
        };
        self.agents.insert(agent_id, Box::new(agent));
    }

    /// Ensures that there is capacity for an agent. Returns the agent evicted for it, if any.
    pub(super) fn reserve(
        &mut self,
        agent_id: u32,
        agents_max: usize,
        now: Instant,
    ) -> Result<Option<u32>, AgentRejection> {
        if self.agents.contains_key(&agent_id) || self.agents.len() < agents_max {
            return Ok(None);
        }
        let last_seen = self.agents.iter().map(|(agent_id, agent)| (agent.last_seen, *agent_id));
        let is_old = |last_seen: Option<Instant>| {
            last_seen.is_none_or(|last_seen| now.saturating_duration_since(last_seen) >= EVICT_AFTER)
        };
        let Some((_, evicted)) = last_seen.min().filter(|(last_seen, _)| is_old(*last_seen)) else {
            return Err(AgentRejection::Full(agents_max));
        };
        self.agents.remove(&evicted);
        self.changed.insert(evicted);
        Ok(Some(evicted))
    }

    /// Records that an agent connected.
    pub(super) fn connected(&mut self, resolved: ResolvedHello, now: Instant) {
        let agent_id = resolved.agent_id;
        match self.agents.get_mut(&agent_id) {
            Some(agent) => {
                (agent.host_id, agent.hello) = (resolved.host_id, resolved.hello.encode_to_vec().into())
            }
            None => self.restore(resolved, Inventory::default()),
        }
        self.changed.insert(agent_id);
        let Some(agent) = self.agents.get_mut(&agent_id) else { return };
        (agent.last_seen, agent.is_connected) = (Some(now), true);
        agent.connections += 1;
        // A new connection starts with a full inventory. Another node may have published the host since.
        agent.inventory.require_full();
        (agent.published, agent.renewed, agent.counter) = (Publication::default(), Some(now), 0);
    }

    /// Records that a connection closed. Returns whether it was the agent's latest one.
    pub(super) fn disconnected(&mut self, agent_id: u32, connection: u64) -> bool {
        // An agent that reconnected may have left a stale connection behind.
        let agent = self.agents.get_mut(&agent_id).filter(|agent| agent.connections == connection);
        let Some(agent) = agent else { return false };
        agent.is_connected = false;
        self.changed.insert(agent_id);
        true
    }

    /// How many times an agent has connected since the node started.
    pub(super) fn connections(&self, agent_id: u32) -> u64 {
        self.agents.get(&agent_id).map_or(0, |agent| agent.connections)
    }

    pub(super) fn heartbeat(&mut self, agent_id: u32, mut heartbeat: wire::Heartbeat, now: Instant) {
        let Some(agent) = self.agents.get_mut(&agent_id) else { return };
        heartbeat.losses.truncate(LOSSES_MAX);
        heartbeat.losses.retain(|loss| loss.reason.len() <= TEXT_BYTES_MAX);
        heartbeat.unread.truncate(UNPARSED_MAX);
        heartbeat.unread.retain(|unparsed| wire::describe_unparsed(unparsed).len() <= TEXT_BYTES_MAX);
        heartbeat.config_pending.truncate(PENDING_MAX);
        heartbeat.config_pending.retain(|key| key.len() <= TEXT_BYTES_MAX);
        for text in [&mut heartbeat.config_error, &mut heartbeat.last_error, &mut heartbeat.losing] {
            shorten(text, TEXT_BYTES_MAX);
        }
        shorten(&mut heartbeat.fault, TEXT_BYTES_MAX);
        heartbeat.missing_plugin = String::new();
        let problems = std::mem::take(&mut heartbeat.plugin_problems).into_iter();
        // An agent also reports those that it has no room for.
        for (mut name, mut problem) in problems.take(2 * metaflow_plugin_host::PLUGINS_MAX) {
            shorten(&mut name, TEXT_BYTES_MAX);
            shorten(&mut problem, TEXT_BYTES_MAX);
            heartbeat.plugin_problems.insert(name, problem);
        }
        match &mut heartbeat.failing_sources {
            Some(failing) => shorten_errors(failing),
            None => heartbeat.failing_sources = agent.heartbeat.failing_sources.take(),
        }
        // Only sent occasionally.
        if heartbeat.unread.is_empty() {
            heartbeat.unread = std::mem::take(&mut agent.heartbeat.unread);
        }
        // Only sent once, so keep it until there is a newer error.
        if heartbeat.last_error.is_empty() {
            heartbeat.last_error = std::mem::take(&mut agent.heartbeat.last_error);
        }
        agent.heartbeat = heartbeat;
        agent.last_seen = Some(now);
    }

    /// Marks an agent as seen and returns its inventory for updating.
    pub(super) fn inventory_mut(&mut self, agent_id: u32, now: Instant) -> Option<&mut Inventory> {
        let agent = self.agents.get_mut(&agent_id)?;
        agent.last_seen = Some(now);
        Some(&mut agent.inventory)
    }

    /// An agent's Hello and inventory.
    pub(super) fn hello_and_inventory(&self, agent_id: u32) -> Option<(wire::Hello, &Inventory)> {
        let agent = self.agents.get(&agent_id)?;
        Some((wire::Hello::decode(&*agent.hello).ok()?, &agent.inventory))
    }

    /// The connected agents.
    pub(super) fn connected_ids(&self) -> Vec<u32> {
        let there = self.agents.iter().filter(|(_, agent)| agent.is_connected);
        there.map(|(agent_id, _)| *agent_id).collect()
    }

    /// Some of the agents that have not been seen since `then` and still have inventory.
    pub(super) fn inactive_since(&self, then: Instant) -> Vec<u32> {
        let is_silent = |agent: &Agent| {
            agent.last_seen.is_none_or(|last_seen| last_seen <= then) && !agent.inventory.is_empty()
        };
        let silent = self.agents.iter().filter(|(_, agent)| is_silent(agent));
        silent.map(|(agent_id, _)| *agent_id).take(EXPIRE_BATCH_SIZE).collect()
    }

    pub(super) fn clear_inventory(&mut self, agent_id: u32) {
        if let Some(agent) = self.agents.get_mut(&agent_id) {
            agent.inventory = Inventory::default();
            self.changed.insert(agent_id);
        }
    }

    pub(super) fn mark_changed(&mut self, agent_id: u32) {
        self.changed.insert(agent_id);
    }

    pub(super) fn mark_all_changed(&mut self) {
        self.changed.extend(self.agents.keys());
    }

    /// Records that an agent has just confirmed its inventory.
    pub(super) fn confirm(&mut self, agent_id: u32, records: &Records) {
        self.changed.insert(agent_id);
        self.agents.entry(agent_id).and_modify(|agent| agent.counter = records.next_counter());
    }

    /// Publishes a host again if that is due. Call this only when its agent has just been heard from.
    pub(super) fn renew(&mut self, agent_id: u32, records: &Records, now: Instant) {
        let Some(agent) = self.agents.get_mut(&agent_id).filter(|agent| agent.counter != 0) else { return };
        agent.addresses.refill(now);
        if agent.renewed.is_some_and(|renewed| now.saturating_duration_since(renewed) >= RENEW_INTERVAL) {
            (agent.published, agent.renewed) = (Publication::default(), Some(now));
            self.confirm(agent_id, records);
        }
    }

    /// The records of an agent's host that have changed since the last call.
    pub(super) fn take_records(&mut self, agent_id: u32, records: &Records) -> Vec<Record> {
        let agent = self.agents.get_mut(&agent_id).filter(|agent| agent.counter != 0);
        let Some(agent) = agent.filter(|agent| !agent.inventory.is_empty()) else { return Vec::new() };
        let mut hello = wire::Hello::decode(&*agent.hello).unwrap_or_default();
        let host = wire::Host {
            machine_id: std::mem::take(&mut hello.machine_id),
            host_id: agent.host_id,
            name: std::mem::take(&mut hello.hostname),
            is_connected: agent.is_connected,
            inventory: Some(agent.inventory.externally_visible()),
            environment: environment(&hello).to_owned(),
            parents: parent_resources(hello),
        };
        // A disconnect may be noticed late, and must not override the agent's next node.
        let counter = agent.counter + u64::from(!agent.is_connected);
        let mut changed = agent.published.update(records, agent_id, host, counter);
        changed.retain(|record| agent.addresses.admit(record));
        changed
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn len(&self) -> usize {
        self.agents.len()
    }

    pub(super) fn view(
        &self,
        agent_id: u32,
        vpc_id: u32,
        dictionary: &Dictionary,
    ) -> Result<Option<AgentView>, dictionary::Error> {
        let Some(agent) = self.agents.get(&agent_id) else { return Ok(None) };
        let host = HostTags { host_id: agent.host_id, vpc_id, ..HostTags::default() };
        let mut hello = wire::Hello::decode(&*agent.hello).unwrap_or_default();
        let identity = std::mem::take(&mut hello.machine_id);
        let name = std::mem::take(&mut hello.hostname);
        let environment = environment(&hello).to_owned();
        let view = view::build(&agent.inventory, host, parent_resources(hello), dictionary)?;
        let view = view.named(&name).in_environment(&environment);
        Ok(Some(view.on_machine(&identity).with_connection(agent.is_connected)))
    }

    /// The page of agents after the given ID. Paging keeps other calls from being blocked.
    pub(super) fn list(&self, after: u32, now: Instant) -> Vec<AgentSummary> {
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        self.agents
            .range(behind)
            .take(LIST_MAX)
            .map(|(agent_id, agent)| summary(*agent_id, agent, now))
            .collect()
    }
}

fn shorten_errors(failing: &mut wire::FailingSources) {
    let errors = std::mem::take(&mut failing.errors).into_iter();
    let errors = errors.filter(|(source, _)| source.len() <= TEXT_BYTES_MAX);
    failing.errors = errors.take(FAILING_SOURCES_MAX).collect();
    failing.errors.values_mut().for_each(|error| shorten(error, TEXT_BYTES_MAX));
}

/// A host's region, zone and virtual machine.
fn parent_resources(wire::Hello { region, zone, machine, .. }: wire::Hello) -> Vec<wire::ResourceKey> {
    let locations = [(Kind::Region, region), (Kind::Az, zone)].into_iter().filter(|(_, key)| !key.is_empty());
    let locations = locations.map(|(kind, key)| wire::ResourceKey { kind: kind as u32, key });
    locations.chain(machine.and_then(|machine| machine.key)).collect()
}

fn summary(agent_id: u32, agent: &Agent, now: Instant) -> AgentSummary {
    let Agent { hello, inventory, heartbeat, last_seen, connections, .. } = agent;
    let hello = wire::Hello::decode(&**hello).unwrap_or_default();
    let failing_sources = heartbeat.failing_sources.clone();
    AgentSummary {
        agent_id,
        machine_id: hello.machine_id,
        host: hello.hostname,
        version: hello.agent_version,
        kernel_release: hello.kernel_release,
        architecture: hello.architecture,
        os: hello.os,
        region: hello.region,
        zone: hello.zone,
        labels: hello.labels.into_iter().collect(),
        connections: *connections,
        last_seen_ago: last_seen.map(|last_seen| now.saturating_duration_since(last_seen)),
        config_version: heartbeat.config_version,
        config_pending: heartbeat.config_pending.clone(),
        config_error: heartbeat.config_error.clone(),
        plugin_problems: heartbeat.plugin_problems.clone().into_iter().collect(),
        config_is_limited: heartbeat.config_is_limited,
        shedding: heartbeat.shedding,
        last_error: heartbeat.last_error.clone(),
        failing_sources: failing_sources.into_iter().flat_map(|failing| failing.errors).collect(),
        spool_bytes: heartbeat.spool_bytes,
        memory_bytes: heartbeat.memory_bytes,
        cpu_percent: heartbeat.cpu_percent,
        losses: heartbeat.losses.iter().map(|loss| (loss.reason.clone(), loss.rows)).collect(),
        recent_loss: heartbeat.losing.clone(),
        fault: heartbeat.fault.clone(),
        gap: heartbeat.gap,
        unparsed: heartbeat.unread.iter().map(|it| (wire::describe_unparsed(it), it.count)).collect(),
        processes: inventory.running(),
        listeners: inventory.listeners().len(),
        inventory_version: inventory.version(),
        inventory_rejected: inventory.rejected(),
    }
}

/// Validates a Hello and bounds its strings. The host name defaults to the machine ID.
pub(super) fn validate_hello(mut hello: wire::Hello) -> Result<wire::Hello, AgentRejection> {
    if !wire::is_supported_version(hello.protocol_version) {
        return Err(AgentRejection::Version(hello.protocol_version));
    }
    if hello.machine_id.is_empty() || hello.machine_id.len() > TEXT_BYTES_MAX {
        return Err(AgentRejection::MachineId);
    }
    // Already verified.
    hello.agent_id_proof = Vec::new();
    let wire::Hello {
        agent_version,
        hostname,
        kernel_release,
        architecture,
        os,
        region,
        zone,
        labels,
        sources,
        machine,
        ..
    } = &mut hello;
    let are_sound = |text: &str| text.len() <= TEXT_BYTES_MAX;
    if labels.len() > LABELS_MAX || !labels.iter().all(|(name, value)| are_sound(name) && are_sound(value)) {
        labels.clear();
    }
    let offered = sources.len();
    sources.retain(|source| !source.is_empty() && are_sound(source));
    sources.truncate(SOURCES_MAX);
    if sources.len() < offered {
        tracing::warn!(
            hostname = hostname.as_str(),
            ignored = offered - sources.len(),
            providers_max = SOURCES_MAX,
            name_bytes_max = TEXT_BYTES_MAX,
            "ignoring discovery providers of an agent: too many, or their names are too long"
        );
    }
    machine.take_if(|machine| machine.encoded_len() > MACHINE_BYTES_MAX);
    for text in [agent_version, hostname, kernel_release, architecture, os, region, zone] {
        if text.len() > TEXT_BYTES_MAX {
            text.clear();
        }
    }
    if hello.hostname.is_empty() {
        hello.hostname.clone_from(&hello.machine_id);
    }
    Ok(hello)
}
