//! What this node knows of the other members. It turns what gossip shows at one moment into a [`View`]. It
//! does no IO.
//!
//! Gossip only knows starts: each start of a node has its own generation and address. This file assigns the
//! starts to nodes. A node's data comes from its live start, or from the latest one if several or none are
//! live.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::{
    Duplicate, Facts, Member, State, View,
    gossip::{Identity, Seen},
    member::node_id,
};

/// Two starts with the same node id belong to two different nodes if both are still heard this long after
/// both were live. A restart is not mistaken for a second node, because by then the last messages of the old
/// process have spread.
const SHARED_AFTER: Duration = Duration::from_secs(3);
/// A start that was never live is hidden for this long, because a new member only counts as live after
/// several messages.
const UNHEARD_SHOWN_AFTER: Duration = Duration::from_secs(5);
/// How long a flap counts, and how many are counted at most.
const FLAPS_WITHIN: Duration = Duration::from_secs(600);
const FLAPS_MAX: usize = 32;
/// How long a dead node is shown. A node that has left is shown until every node has had time to see it.
const DEAD_SHOWN: Duration = Duration::from_secs(3600);
const LEFT_SHOWN: Duration = Duration::from_secs(60);
/// Number of recent messages from which a clock difference is computed. They cover some seconds.
const SKEWS: usize = 8;

/// What could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreadable {
    /// The member's id is not a valid node number.
    NodeId,
    Key(&'static str),
}

/// One start of a node, as gossip knows it.
#[derive(Debug)]
struct Start {
    node_id: Option<u16>,
    facts: Facts,
    version: u64,
    heartbeat: u64,
    live: bool,
    /// When gossip first showed it.
    shown: Instant,
    /// Since when it has been live. None if it never was.
    live_since: Option<Instant>,
    /// When it was last heard.
    heard: Instant,
    /// By how much its clock was ahead of ours, for each of the latest messages.
    skews_ms: VecDeque<i64>,
}

/// One node with all its starts.
#[derive(Debug)]
struct Node {
    member: Member,
    flaps: VecDeque<Instant>,
    heard: Instant,
    /// When it was last live.
    lost: Instant,
}

#[derive(Debug)]
pub(super) struct KnownMembers {
    cluster: String,
    own: u16,
    starts: HashMap<Identity, Start>,
    nodes: BTreeMap<u16, Node>,
    /// Dead nodes that an operator has removed. They are hidden up to the given generation.
    forgotten: BTreeMap<u16, u64>,
    /// Gossip was restarted or paused, and is learning the members again. Until this time, missing members
    /// are not taken for dead.
    relearns_until: Option<Instant>,
}

impl KnownMembers {
    pub(super) fn new(cluster: String, own: u16) -> Self {
        Self {
            cluster,
            own,
            starts: HashMap::new(),
            nodes: BTreeMap::new(),
            forgotten: BTreeMap::new(),
            relearns_until: None,
        }
    }

    /// Keeps all members as they are until the given time, because gossip must first learn them again.
    pub(super) fn relearn(&mut self, until: Instant) {
        self.relearns_until = self.relearns_until.max(Some(until));
    }

    /// The latest known version of a start's values.
    pub(super) fn version(&self, identity: &Identity) -> Option<u64> {
        self.starts.get(identity).map(|start| start.version)
    }

    /// For each live node except this one, the time since it was last heard.
    pub(super) fn silences(&self, now: Instant) -> impl Iterator<Item = (u16, Duration)> {
        let live = self.nodes.values().filter(|node| node.member.live && node.member.node_id != self.own);
        live.map(move |node| (node.member.node_id, now.saturating_duration_since(node.heard)))
    }

    /// Hides a dead node until it starts again. Returns false if the node does not exist or is alive.
    pub(super) fn forget(&mut self, node_id: u16, generation: u64) -> bool {
        if self.nodes.get(&node_id).is_none_or(|node| node.member.live) {
            return false;
        }
        self.nodes.remove(&node_id);
        self.forgotten.insert(node_id, generation);
        true
    }

    /// Updates the members with what gossip shows now. `clock_ms` is this node's wall clock, for comparison
    /// with the others'.
    pub(super) fn observe(
        &mut self,
        seen: Vec<Seen>,
        now: Instant,
        clock_ms: u64,
        mut unreadable: impl FnMut(Unreadable),
    ) -> View {
        let mut before = std::mem::take(&mut self.starts);
        self.relearns_until = self.relearns_until.filter(|until| now < *until);
        let relearns = self.relearns_until.is_some();
        for Seen { identity, heartbeat, version, live, values } in seen {
            let mut start = before.remove(&identity).unwrap_or_else(|| {
                let node_id = node_id(&identity.node);
                if node_id.is_none() {
                    unreadable(Unreadable::NodeId);
                }
                Start::new(node_id, now)
            });
            if heartbeat > start.heartbeat {
                (start.heartbeat, start.heard) = (heartbeat, now);
            }
            if live && !start.live {
                start.live_since = Some(now);
            }
            start.live = live || (relearns && start.live);
            // A start never withdraws values. An older version only means that gossip has not received all
            // values yet.
            if let Some(values) = values.filter(|_| version >= start.version) {
                let borrowed = values.iter().map(|(key, value)| (key.as_str(), value.as_str()));
                let facts = Facts::parse(borrowed, |key| unreadable(Unreadable::Key(key)));
                // The first value does not count, because it may be old: a node that joins first gets what
                // was said before.
                if facts.clock_ms != start.facts.clock_ms && start.facts.clock_ms != 0 && facts.clock_ms != 0
                {
                    start.skews_ms.truncate(SKEWS - 1);
                    let skew = facts.clock_ms.cast_signed().saturating_sub(clock_ms.cast_signed());
                    start.skews_ms.push_front(skew);
                }
                (start.facts, start.version) = (facts, version);
            }
            self.starts.insert(identity, start);
        }
        if relearns {
            self.starts.extend(before);
        }
        self.join(now);
        View {
            cluster: self.cluster.clone(),
            own: self.own,
            members: self.nodes.values().map(|node| node.member.clone()).collect(),
            duplicates: self.duplicates(),
        }
    }

    /// Chooses a start for each node and updates the nodes.
    fn join(&mut self, now: Instant) {
        let mut speakers: BTreeMap<u16, (&Identity, &Start)> = BTreeMap::new();
        for (identity, start) in &self.starts {
            let Some(node_id) = start.node_id else { continue };
            let is_young = now.saturating_duration_since(start.shown) < UNHEARD_SHOWN_AFTER;
            let forgotten = self.forgotten.get(&node_id);
            let is_forgotten = !start.live && forgotten.is_some_and(|until| identity.generation <= *until);
            if is_forgotten || (start.live_since.is_none() && is_young) {
                continue;
            }
            // Prefer a start whose values have arrived.
            let rank = |(identity, start): (&Identity, &Start)| {
                (start.live && start.version > 0, start.live, identity.generation, identity.address)
            };
            let speaker = speakers.entry(node_id).or_insert((identity, start));
            if rank((identity, start)) > rank(*speaker) {
                *speaker = (identity, start);
            }
        }
        for (node_id, (identity, start)) in &speakers {
            match self.nodes.get_mut(node_id) {
                Some(node) => node.update(identity, start, now),
                None => {
                    self.nodes.insert(*node_id, Node::new(*node_id, identity, start, now));
                }
            }
        }
        for node in self.nodes.values_mut().filter(|node| !speakers.contains_key(&node.member.node_id)) {
            // Gossip forgets dead starts earlier than this file does.
            node.silent(now);
        }
        self.nodes.retain(|_, node| {
            let shown = if node.member.facts.state == State::Drained { LEFT_SHOWN } else { DEAD_SHOWN };
            node.member.live || now.saturating_duration_since(node.lost) < shown
        });
    }

    fn duplicates(&self) -> Vec<Duplicate> {
        let mut by_node: BTreeMap<u16, Vec<(&Identity, &Start)>> = BTreeMap::new();
        for (identity, start) in &self.starts {
            if let (Some(node_id), true) = (start.node_id, start.live) {
                by_node.entry(node_id).or_default().push((identity, start));
            }
        }
        let shared = |starts: &[(&Identity, &Start)]| {
            let is_running = |start: &Start, since: Option<Instant>| {
                since.is_some_and(|since| start.heard >= since + SHARED_AFTER)
            };
            let pairs = |(index, (_, one)): (usize, &(&Identity, &Start))| {
                starts[index + 1..].iter().any(|(_, other)| {
                    let both_since = one.live_since.max(other.live_since);
                    is_running(one, both_since) && is_running(other, both_since)
                })
            };
            starts.iter().enumerate().any(pairs)
        };
        let duplicates = by_node.into_iter().filter(|(_, starts)| shared(starts));
        duplicates
            .map(|(node_id, starts)| {
                let mut addresses: Vec<SocketAddr> =
                    starts.iter().map(|(identity, _)| identity.address).collect();
                addresses.sort_unstable();
                Duplicate { node_id, addresses }
            })
            .collect()
    }
}

impl Start {
    fn new(node_id: Option<u16>, now: Instant) -> Self {
        Self {
            node_id,
            facts: Facts::default(),
            version: 0,
            heartbeat: 0,
            live: false,
            shown: now,
            live_since: None,
            heard: now,
            skews_ms: VecDeque::new(),
        }
    }

    /// Clock difference. Messages take time to arrive, which makes every clock look late, so the fastest
    /// message is the most exact.
    fn skew_ms(&self) -> Option<i64> {
        self.skews_ms.iter().max().copied()
    }
}

impl Node {
    fn new(node_id: u16, identity: &Identity, start: &Start, now: Instant) -> Self {
        let member = Member {
            node_id,
            gossip: identity.address,
            generation: identity.generation,
            facts: start.facts.clone(),
            live: false,
            ready_since: None,
            flaps: 0,
            skew_ms: None,
        };
        let mut node = Self { member, flaps: VecDeque::new(), heard: start.heard, lost: now };
        node.update(identity, start, now);
        node
    }

    /// Updates the node's data from `start`.
    fn update(&mut self, identity: &Identity, start: &Start, now: Instant) {
        let was_live = self.member.live;
        let had_left = self.member.facts.state == State::Drained;
        // 0 means that the start's first values have not arrived yet.
        let (before, after) = (self.member.facts.start, start.facts.start);
        let is_other_process = before != 0 && after != 0 && before != after;
        self.member.gossip = identity.address;
        self.member.generation = identity.generation;
        self.member.facts = start.facts.clone();
        self.member.skew_ms = start.skew_ms();
        self.heard = start.heard;
        if !start.live {
            return self.silent(now);
        }
        self.member.live = true;
        self.lost = now;
        if is_other_process {
            self.member.ready_since = None;
            // Otherwise, the death was already counted when it was noticed, or the node had left on purpose.
            if was_live && !had_left {
                self.flap(now);
            }
        }
        match start.facts.state {
            State::Ready => self.member.ready_since = self.member.ready_since.or(Some(now)),
            State::Starting | State::Draining | State::Drained => self.member.ready_since = None,
        }
        self.count_flaps(now);
    }

    /// Marks the node as no longer heard.
    fn silent(&mut self, now: Instant) {
        if self.member.live {
            self.member.live = false;
            self.lost = now;
            if self.member.facts.state != State::Drained {
                self.flap(now);
            }
        }
        self.member.ready_since = None;
        self.count_flaps(now);
    }

    fn flap(&mut self, now: Instant) {
        if self.flaps.len() == FLAPS_MAX {
            self.flaps.pop_front();
        }
        self.flaps.push_back(now);
    }

    fn count_flaps(&mut self, now: Instant) {
        while self.flaps.front().is_some_and(|at| now.saturating_duration_since(*at) > FLAPS_WITHIN) {
            self.flaps.pop_front();
        }
        self.member.flaps = u32::try_from(self.flaps.len()).unwrap_or(u32::MAX);
    }
}
