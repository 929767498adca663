//! The agents that a node knows: who they are, when they were last heard, what they said of their hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use metaflow_schema::{enums::Kind, texts::shorten};
use metaflow_wire as wire;
use prost::Message as _;
use tokio::time::Instant;

use super::{facts::Facts, view};
use crate::{
    dictionary::{self, Dictionary, Entry, OTHER},
    labeler::{AgentView, HostTags, Presence},
};

/// An agent that was silent for so long may be forgotten when room is needed.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);
/// Longest text of a Hello that is kept.
const TEXT_BYTES_MAX: usize = 256;
/// Reasons of loss that are kept of a heartbeat.
const LOSSES_MAX: usize = 64;
const UNREAD_MAX: usize = 256;
const FAILING_SOURCES_MAX: usize = 64;
/// Keys that wait for a restart, and labels, that are kept of an agent.
const PENDING_MAX: usize = 16;
const LABELS_MAX: usize = 16;
/// Sources that an agent can ask.
const SOURCES_MAX: usize = 16;
/// What a cloud says of a machine, mostly its tags.
const MACHINE_BYTES_MAX: usize = 16 << 10;
/// Agents that are listed at a time: about a third of a millisecond.
const LIST_MAX: usize = 256;
/// Agents whose facts are forgotten at a time: some tens of milliseconds.
pub(super) const FORGET_MAX: usize = 64;

/// Hosts that another node is told of at a time.
const HOSTS_BYTES_MAX: usize = 1 << 20;

/// Why an agent is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "protocol version {0} is not supported, this release speaks {oldest} to {newest}: update nodes \
         before agents, and by one \
         release at a time",
        oldest = wire::PROTOCOL_VERSION_OLDEST,
        newest = wire::PROTOCOL_VERSION
    )]
    Version(u32),
    #[error("the machine id must have 1 to {TEXT_BYTES_MAX} bytes")]
    MachineId,
    #[error("{0} agents are known, which is the limit")]
    Full(usize),
}

/// A Hello, and whether its sender was given the id that is in it. Who does not know says no.
#[derive(Debug, Clone, PartialEq)]
pub struct Introduction {
    pub hello: wire::Hello,
    pub is_proven: bool,
}

impl From<wire::Hello> for Introduction {
    fn from(hello: wire::Hello) -> Self {
        Self { hello, is_proven: false }
    }
}

/// A Hello with the ids of what it names.
#[derive(Debug)]
pub struct Greeting {
    pub agent_id: u32,
    pub host_id: u32,
    /// The id in the Hello names no agent that is known.
    pub is_stranger: bool,
    pub hello: wire::Hello,
}

impl Greeting {
    /// Names all that came together, with one question to each owner of new names; answers each of them.
    /// Blocks.
    pub(super) fn find_all(
        dictionary: &Dictionary,
        introductions: Vec<Introduction>,
    ) -> Result<Vec<Result<Self, Refusal>>, dictionary::Error> {
        let is_proven: Vec<bool> = introductions.iter().map(|introduction| introduction.is_proven).collect();
        let hellos: Vec<_> =
            introductions.into_iter().map(|introduction| checked(introduction.hello)).collect();
        let proven = hellos.iter().zip(is_proven).filter(|(_, is_proven)| *is_proven);
        learn_ids(dictionary, proven.filter_map(|(hello, _)| hello.as_ref().ok()))?;
        let known = known_ids(dictionary, hellos.iter().flatten())?;
        let hosts = hellos.iter().flatten().map(|hello| (Kind::Host, hello.machine_id.as_str()));
        // Those that are known already are asked for too, so that places tell who is who; they cost a look
        // into memory.
        let machines = hellos.iter().flatten().zip(&known).map(|(hello, known)| {
            let name = if known.is_some() { "" } else { hello.machine_id.as_str() };
            (Kind::Agent, name)
        });
        let wanted: Vec<(Kind, &str)> = hosts.chain(machines).collect();
        let ids = dictionary.ids(&wanted)?;
        let other = dictionary.lookup(Kind::Agent, OTHER);
        let (hosts, machines) = ids.split_at(known.len());
        let mut named = hosts.iter().zip(machines).zip(&known);
        let greetings = hellos.into_iter().map(|hello| {
            let hello = match hello {
                Ok(hello) => hello,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let Some(((host_id, machine), known)) = named.next() else { return Ok(Err(Refusal::MachineId)) };
            let agent_id = known.unwrap_or(*machine);
            // One id for two agents would mix up their batches.
            if agent_id == 0 || other == Some(agent_id) {
                return Ok(Err(Refusal::Full(1 << 22)));
            }
            let is_stranger = hello.agent_id != 0
                && hello.agent_id != agent_id
                && dictionary.resolve(Kind::Agent, hello.agent_id)?.is_none();
            Ok(Ok(Self { agent_id, host_id: *host_id, is_stranger, hello }))
        });
        greetings.collect()
    }
}

/// Takes what agents were given by other nodes, and can show. Nothing else: an id that got its name by an
/// agent's mere word could be another's, or become another's.
fn learn_ids<'a>(
    dictionary: &Dictionary,
    hellos: impl Iterator<Item = &'a wire::Hello>,
) -> Result<(), dictionary::Error> {
    // An id of this node that it never gave would use up its counter.
    let may_exist = |hello: &&wire::Hello| dictionary.may_exist(Kind::Agent, hello.agent_id);
    let entry =
        |hello: &wire::Hello| Entry { kind: Kind::Agent, id: hello.agent_id, name: hello.machine_id.clone() };
    let told: Vec<Entry> = hellos.filter(may_exist).map(entry).collect();
    if !told.is_empty() {
        dictionary.learn(&told, false)?;
    }
    Ok(())
}

/// The ids that agents have already, where they are known to be theirs.
///
/// Batches are known by the id of their agent, so it must stay, even where the canonical id of the machine is
/// another one.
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

/// What an operator wants to know of an agent.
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
    /// Connections to this node since its start.
    pub connections: u64,
    /// Since the node last heard of it; none when that was before the node's start.
    pub silent_for: Option<Duration>,
    pub config_version: u64,
    /// Keys of its configuration that wait for a restart.
    pub config_pending: Vec<String>,
    pub config_error: String,
    /// The host does not allow some settings of this version.
    pub config_is_limited: bool,
    /// What its guard sheds, 0 to 3.
    pub shedding: u32,
    pub last_error: String,
    /// Sources of names that fail, and why.
    pub failing_sources: BTreeMap<String, String>,
    pub spool_bytes: u64,
    pub memory_bytes: u64,
    pub cpu_percent: u32,
    /// Rows lost on the agent since its start, by reason.
    pub losses: Vec<(String, u64)>,
    /// What it has lost within the last minute, and what helps; empty: nothing.
    pub losing: String,
    /// A thread that is stuck, or why its previous run failed. Empty if neither applies.
    pub fault: String,
    /// What it has not read since its start, by name ([`wire::unread_name`]).
    pub unread: Vec<(String, u64)>,
    pub processes: usize,
    pub listeners: usize,
    pub facts_version: u64,
    /// Facts that exceeded a limit.
    pub facts_refused: u64,
}

#[derive(Debug)]
struct Agent {
    host_id: u32,
    /// Its Hello as a message: texts of their own take four times as much, for tens of thousands of agents,
    /// and only lists show them.
    hello: Box<[u8]>,
    facts: Facts,
    heartbeat: wire::Heartbeat,
    heard: Option<Instant>,
    connections: u64,
    presence: Presence,
    /// The last change that other nodes are told of; 0: none since the start.
    revision: u64,
}

#[derive(Debug, Default)]
pub(super) struct Agents {
    /// Agents by their last change.
    revisions: BTreeMap<u64, u32>,
    last_revision: u64,
    /// Boxed: a tree's nodes are little more than half full.
    agents: BTreeMap<u32, Box<Agent>>,
    /// Agents whose view must be built anew.
    changed: BTreeSet<u32>,
}

impl Agents {
    /// Adds an agent as the disk remembers it.
    pub(super) fn restore(&mut self, greeting: Greeting, facts: Facts) {
        let Greeting { agent_id, host_id, is_stranger: _, hello } = greeting;
        self.changed.insert(agent_id);
        let hello = hello.encode_to_vec().into();
        let heartbeat = wire::Heartbeat::default();
        let agent = Agent {
            host_id,
            hello,
            facts,
            heartbeat,
            heard: None,
            connections: 0,
            presence: Presence::default(),
            revision: 0,
        };
        self.agents.insert(agent_id, Box::new(agent));
    }

    /// Makes room for an agent; answers whom it forgot for it.
    pub(super) fn make_room(
        &mut self,
        agent_id: u32,
        agents_max: usize,
        now: Instant,
    ) -> Result<Option<u32>, Refusal> {
        if self.agents.contains_key(&agent_id) || self.agents.len() < agents_max {
            return Ok(None);
        }
        let heard = self.agents.iter().map(|(agent_id, agent)| (agent.heard, *agent_id));
        let is_old = |heard: Option<Instant>| {
            heard.is_none_or(|heard| now.saturating_duration_since(heard) >= FORGET_AFTER)
        };
        let Some((_, forgotten)) = heard.min().filter(|(heard, _)| is_old(*heard)) else {
            return Err(Refusal::Full(agents_max));
        };
        if let Some(agent) = self.agents.remove(&forgotten) {
            self.revisions.remove(&agent.revision);
        }
        self.changed.insert(forgotten);
        Ok(Some(forgotten))
    }

    /// An agent came. `seconds` is the time since 1970; `elsewhere` says when another node was in touch with
    /// it.
    pub(super) fn greet(&mut self, greeting: Greeting, now: Instant, seconds: u32, elsewhere: Presence) {
        let (agent_id, was_killed) = (greeting.agent_id, greeting.hello.was_killed);
        match self.agents.get_mut(&agent_id) {
            Some(agent) => {
                agent.host_id = greeting.host_id;
                agent.hello = greeting.hello.encode_to_vec().into();
                agent.heard = Some(now);
                agent.connections += 1;
                // A new connection begins with all facts.
                agent.facts.expect_all();
            }
            None => {
                self.restore(greeting, Facts::default());
                if let Some(agent) = self.agents.get_mut(&agent_id) {
                    agent.heard = Some(now);
                    agent.connections = 1;
                }
            }
        }
        self.changed.insert(agent_id);
        if let Some(agent) = self.agents.get_mut(&agent_id) {
            agent.presence = agent.presence.came(elsewhere, seconds, was_killed);
            // Until its facts come, other nodes know more of its host.
            if !agent.facts.is_empty() {
                self.note_change(agent_id);
            }
        }
    }

    /// A connection of an agent ended; whether it was the last one.
    pub(super) fn went(&mut self, agent_id: u32, connection: u64, seconds: u32) -> bool {
        // One that came anew may have left a connection behind.
        let agent = self.agents.get_mut(&agent_id).filter(|agent| agent.connections == connection);
        let Some(agent) = agent else { return false };
        agent.presence = agent.presence.went(seconds);
        // If it went before its facts came, other nodes know more of its host.
        if agent.facts.is_empty() && agent.revision == 0 {
            self.changed.insert(agent_id);
        } else {
            self.note_change(agent_id);
        }
        true
    }

    /// How often an agent came since the node's start.
    pub(super) fn connections(&self, agent_id: u32) -> u64 {
        self.agents.get(&agent_id).map_or(0, |agent| agent.connections)
    }

    pub(super) fn heartbeat(&mut self, agent_id: u32, mut heartbeat: wire::Heartbeat, now: Instant) {
        let Some(agent) = self.agents.get_mut(&agent_id) else { return };
        heartbeat.losses.truncate(LOSSES_MAX);
        heartbeat.losses.retain(|loss| loss.reason.len() <= TEXT_BYTES_MAX);
        heartbeat.unread.truncate(UNREAD_MAX);
        heartbeat.unread.retain(|unread| wire::unread_name(unread).len() <= TEXT_BYTES_MAX);
        heartbeat.config_pending.truncate(PENDING_MAX);
        heartbeat.config_pending.retain(|key| key.len() <= TEXT_BYTES_MAX);
        for text in [&mut heartbeat.config_error, &mut heartbeat.last_error, &mut heartbeat.losing] {
            shorten(text, TEXT_BYTES_MAX);
        }
        shorten(&mut heartbeat.fault, TEXT_BYTES_MAX);
        match &mut heartbeat.failing_sources {
            Some(failing) => shorten_errors(failing),
            None => heartbeat.failing_sources = agent.heartbeat.failing_sources.take(),
        }
        // Told now and then.
        if heartbeat.unread.is_empty() {
            heartbeat.unread = std::mem::take(&mut agent.heartbeat.unread);
        }
        // Told once; it stays the last one.
        if heartbeat.last_error.is_empty() {
            heartbeat.last_error = std::mem::take(&mut agent.heartbeat.last_error);
        }
        agent.heartbeat = heartbeat;
        agent.heard = Some(now);
    }

    /// Facts of an agent that sends some now.
    pub(super) fn facts_of(&mut self, agent_id: u32, now: Instant) -> Option<&mut Facts> {
        let agent = self.agents.get_mut(&agent_id)?;
        agent.heard = Some(now);
        Some(&mut agent.facts)
    }

    /// Who an agent is, and what it said of its host.
    pub(super) fn said(&self, agent_id: u32) -> Option<(wire::Hello, &Facts)> {
        let agent = self.agents.get(&agent_id)?;
        Some((wire::Hello::decode(&*agent.hello).ok()?, &agent.facts))
    }

    /// Agents that are connected.
    pub(super) fn that_are_there(&self) -> Vec<u32> {
        let there = self.agents.iter().filter(|(_, agent)| agent.presence.is_there());
        there.map(|(agent_id, _)| *agent_id).collect()
    }

    /// Some agents that were not heard since then and whose facts are still here.
    pub(super) fn silent_since(&self, then: Instant) -> Vec<u32> {
        let is_silent =
            |agent: &Agent| agent.heard.is_none_or(|heard| heard <= then) && !agent.facts.is_empty();
        let silent = self.agents.iter().filter(|(_, agent)| is_silent(agent));
        silent.map(|(agent_id, _)| *agent_id).take(FORGET_MAX).collect()
    }

    pub(super) fn forget_facts(&mut self, agent_id: u32) {
        if let Some(agent) = self.agents.get_mut(&agent_id) {
            agent.facts = Facts::default();
            self.changed.insert(agent_id);
        }
    }

    pub(super) fn note_change(&mut self, agent_id: u32) {
        self.changed.insert(agent_id);
        if let Some(agent) = self.agents.get_mut(&agent_id) {
            self.revisions.remove(&agent.revision);
            self.last_revision += 1;
            agent.revision = self.last_revision;
            self.revisions.insert(agent.revision, agent_id);
        }
    }

    /// Hosts that changed after a revision, as other nodes are told of them: some, the oldest change first.
    pub(super) fn hosts(&self, after: u64) -> (u64, Vec<wire::Host>) {
        let mut revision = after;
        let mut bytes = 0;
        let mut hosts = Vec::new();
        for (changed, agent_id) in self.revisions.range((Bound::Excluded(after), Bound::Unbounded)) {
            let Some(agent) = self.agents.get(agent_id) else { continue };
            let host = host(*agent_id, agent);
            bytes += host.encoded_len();
            if !hosts.is_empty() && bytes > HOSTS_BYTES_MAX {
                break;
            }
            hosts.push(host);
            revision = *changed;
        }
        (revision, hosts)
    }

    /// All of them are to be looked at again, here and by other nodes. These hear nothing of agents that have
    /// not come since the start and may be gone.
    pub(super) fn renew(&mut self) {
        let all: Vec<(u32, bool)> =
            self.agents.iter().map(|(agent_id, agent)| (*agent_id, agent.revision > 0)).collect();
        for (agent_id, has_come) in all {
            if has_come {
                self.note_change(agent_id);
            } else {
                self.changed.insert(agent_id);
            }
        }
    }

    /// Another node told something new of an agent's host.
    pub(super) fn is_told_of(&mut self, agent_id: u32) {
        self.changed.insert(agent_id);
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
        let view = view::build(&agent.facts, host, around(hello), agent.presence, dictionary)?;
        Ok(Some(view.on_machine(&identity)))
    }

    /// The next ones behind an id: a part of them, so that others are not kept waiting.
    pub(super) fn list(&self, after: u32, now: Instant) -> Vec<AgentSummary> {
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        self.agents
            .range(behind)
            .take(LIST_MAX)
            .map(|(agent_id, agent)| summary(*agent_id, agent, now))
            .collect()
    }
}

fn host(agent_id: u32, agent: &Agent) -> wire::Host {
    let mut hello = wire::Hello::decode(&*agent.hello).unwrap_or_default();
    let (since, until) = agent.presence.seconds();
    wire::Host {
        agent_id,
        name: std::mem::take(&mut hello.hostname),
        since,
        until,
        facts: Some(agent.facts.outside()),
        machine_id: std::mem::take(&mut hello.machine_id),
        sources: std::mem::take(&mut hello.sources),
        around: around(hello),
        host_id: agent.host_id,
    }
}

fn shorten_errors(failing: &mut wire::FailingSources) {
    let errors = std::mem::take(&mut failing.errors).into_iter();
    let errors = errors.filter(|(source, _)| source.len() <= TEXT_BYTES_MAX);
    failing.errors = errors.take(FAILING_SOURCES_MAX).collect();
    failing.errors.values_mut().for_each(|error| shorten(error, TEXT_BYTES_MAX));
}

/// Region and zone of a host, and the virtual machine that it is.
fn around(wire::Hello { region, zone, machine, .. }: wire::Hello) -> Vec<wire::ResourceKey> {
    let places = [(Kind::Region, region), (Kind::Az, zone)].into_iter().filter(|(_, key)| !key.is_empty());
    let places = places.map(|(kind, key)| wire::ResourceKey { kind: kind as u32, key });
    places.chain(machine.and_then(|machine| machine.key)).collect()
}

fn summary(agent_id: u32, agent: &Agent, now: Instant) -> AgentSummary {
    let Agent { host_id: _, hello, facts, heartbeat, heard, connections, presence: _, revision: _ } = agent;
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
        silent_for: heard.map(|heard| now.saturating_duration_since(heard)),
        config_version: heartbeat.config_version,
        config_pending: heartbeat.config_pending.clone(),
        config_error: heartbeat.config_error.clone(),
        config_is_limited: heartbeat.config_is_limited,
        shedding: heartbeat.shedding,
        last_error: heartbeat.last_error.clone(),
        failing_sources: failing_sources.into_iter().flat_map(|failing| failing.errors).collect(),
        spool_bytes: heartbeat.spool_bytes,
        memory_bytes: heartbeat.memory_bytes,
        cpu_percent: heartbeat.cpu_percent,
        losses: heartbeat.losses.iter().map(|loss| (loss.reason.clone(), loss.rows)).collect(),
        losing: heartbeat.losing.clone(),
        fault: heartbeat.fault.clone(),
        unread: heartbeat.unread.iter().map(|unread| (wire::unread_name(unread), unread.count)).collect(),
        processes: facts.running(),
        listeners: facts.listeners().len(),
        facts_version: facts.version(),
        facts_refused: facts.refused(),
    }
}

/// A Hello whose texts are safe to keep; a host without a name is called by its machine id.
pub(super) fn checked(mut hello: wire::Hello) -> Result<wire::Hello, Refusal> {
    if !wire::is_spoken(hello.protocol_version) {
        return Err(Refusal::Version(hello.protocol_version));
    }
    if hello.machine_id.is_empty() || hello.machine_id.len() > TEXT_BYTES_MAX {
        return Err(Refusal::MachineId);
    }
    // It was looked at already.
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
    sources.truncate(SOURCES_MAX);
    sources.retain(|source| !source.is_empty() && are_sound(source));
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
