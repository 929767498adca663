//! This node's knowledge of the other members. Turns gossip snapshots into a [`View`], without I/O.
//!
//! Gossip only knows incarnations: each start of a node has its own generation and address. This module maps
//! incarnations to nodes. A node's data comes from its live incarnation, or from the latest one if several or
//! none are live.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::{
    Duplicate, Member, NodeMetadata, State, View,
    gossip::{GossipMember, Identity},
    member::node_id,
};

/// Two incarnations with the same node ID are different nodes if both still send heartbeats this long after
/// both became live. A restart is not mistaken for a second node, because the old process's last messages
/// have spread by then.
const DUPLICATE_AFTER: Duration = Duration::from_secs(3);
/// An incarnation that has never been live is hidden for this long, because a new member only counts as live
/// after several messages.
const NEVER_LIVE_GRACE: Duration = Duration::from_secs(5);
/// How long flaps are remembered, and how many at most.
const FLAP_WINDOW: Duration = Duration::from_secs(600);
const FLAPS_MAX: usize = 32;
/// How long a dead node stays in the view, unless rows wait for it. A node that left stays just long enough
/// for every node to see it.
const DEAD_RETENTION: Duration = Duration::from_secs(3600);
const LEFT_RETENTION: Duration = Duration::from_secs(60);
/// After a node has become ready, agents take up to 5 s to reconnect and hold their batches for up to 7 s,
/// which are then stored within 5 s. By then, a longer backlog shows in the node's lag.
const CATCH_UP: Duration = Duration::from_secs(20);
/// Of a node that keeps ending before it has caught up, the first processes and the last are remembered.
const RESTARTS_MAX: usize = 32;
/// Number of recent messages, covering a few seconds, from which clock skew is estimated.
const SKEW_SAMPLES: usize = 8;
/// A wall clock that gains or loses this much on the monotonic one between two snapshots has been set.
const CLOCK_STEP_MS_MIN: u64 = 30_000;

/// The part of a member's data that could not be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreadable {
    /// The member's ID is not a valid node ID.
    NodeId,
    Key(&'static str),
}

/// One incarnation of a node, as known to gossip.
#[derive(Debug)]
struct Incarnation {
    node_id: Option<u16>,
    metadata: NodeMetadata,
    version: u64,
    heartbeat: u64,
    live: bool,
    /// When gossip first reported it.
    shown: Instant,
    /// When it became live, or `None` if it never has.
    live_since: Option<Instant>,
    /// When its heartbeat last advanced.
    last_seen: Instant,
    /// How far its clock was ahead of ours in each recent message.
    skews_ms: VecDeque<i64>,
}

/// A node across all its incarnations.
#[derive(Debug)]
struct Node {
    member: Member,
    flaps: VecDeque<Instant>,
    last_seen: Instant,
    /// When it was last live.
    last_live: Instant,
}

#[derive(Debug)]
pub(super) struct KnownMembers {
    cluster: String,
    own: u16,
    incarnations: HashMap<Identity, Incarnation>,
    nodes: BTreeMap<u16, Node>,
    /// The nodes that an operator has removed. Gossip may still carry them, and they may even run.
    removed: BTreeSet<u16>,
    /// Gossip was restarted or paused and is rediscovering the members. Until this time, missing members are
    /// not considered dead.
    rediscovery_until: Option<Instant>,
    /// This node's wall clock at the last snapshot.
    last_clock: Option<(Instant, u64)>,
}

impl KnownMembers {
    pub(super) fn new(cluster: String, own: u16) -> Self {
        Self {
            cluster,
            own,
            incarnations: HashMap::new(),
            nodes: BTreeMap::new(),
            removed: BTreeSet::new(),
            rediscovery_until: None,
            last_clock: None,
        }
    }

    /// Keeps all members unchanged until the given time, while gossip rediscovers them.
    pub(super) fn start_rediscovery(&mut self, until: Instant) {
        self.rediscovery_until = self.rediscovery_until.max(Some(until));
    }

    /// The latest known version of an incarnation's values.
    pub(super) fn version(&self, identity: &Identity) -> Option<u64> {
        self.incarnations.get(identity).map(|start| start.version)
    }

    /// The time since the last heartbeat of each other live node.
    pub(super) fn silences(&self, now: Instant) -> impl Iterator<Item = (u16, Duration)> {
        let live = self.nodes.values().filter(|node| node.member.live && node.member.node_id != self.own);
        live.map(move |node| (node.member.node_id, now.saturating_duration_since(node.last_seen)))
    }

    /// Hides these other nodes, and no longer any that were hidden before.
    pub(super) fn set_removed(&mut self, node_ids: BTreeSet<u16>) {
        self.nodes.retain(|node_id, _| !node_ids.contains(node_id));
        self.removed = node_ids;
    }

    /// Updates the members from a gossip snapshot. `clock_ms` is this node's wall clock, used to estimate
    /// skew.
    pub(super) fn observe(
        &mut self,
        seen: Vec<GossipMember>,
        now: Instant,
        clock_ms: u64,
        mut unreadable: impl FnMut(Unreadable),
    ) -> View {
        self.follow_clock(now, clock_ms);
        let mut before = std::mem::take(&mut self.incarnations);
        self.rediscovery_until = self.rediscovery_until.filter(|until| now < *until);
        let is_rediscovering = self.rediscovery_until.is_some();
        for GossipMember { identity, heartbeat, version, live, values } in seen {
            let mut start = before.remove(&identity).unwrap_or_else(|| {
                let node_id = node_id(&identity.node);
                if node_id.is_none() {
                    unreadable(Unreadable::NodeId);
                }
                Incarnation::new(node_id, now)
            });
            if heartbeat > start.heartbeat {
                (start.heartbeat, start.last_seen) = (heartbeat, now);
            }
            if live && !start.live {
                start.live_since = Some(now);
            }
            start.live = live || (is_rediscovering && start.live);
            // An incarnation never retracts values. An older version only means that gossip has not received
            // them all yet.
            if let Some(values) = values.filter(|_| version >= start.version) {
                let borrowed = values.iter().map(|(key, value)| (key.as_str(), value.as_str()));
                let metadata = NodeMetadata::parse(borrowed, |key| unreadable(Unreadable::Key(key)));
                // Ignore the first value, which may be stale: a joining node first receives earlier state.
                if metadata.clock_ms != start.metadata.clock_ms
                    && start.metadata.clock_ms != 0
                    && metadata.clock_ms != 0
                {
                    start.skews_ms.truncate(SKEW_SAMPLES - 1);
                    let skew = metadata.clock_ms.cast_signed().saturating_sub(clock_ms.cast_signed());
                    start.skews_ms.push_front(skew);
                }
                (start.metadata, start.version) = (metadata, version);
            }
            self.incarnations.insert(identity, start);
        }
        if is_rediscovering {
            self.incarnations.extend(before);
        }
        self.update_nodes(now);
        View {
            cluster: self.cluster.clone(),
            own: self.own,
            members: self.nodes.values().map(|node| node.member.clone()).collect(),
            duplicates: self.duplicates(),
        }
    }

    /// Corrects the earlier skews when this node's clock has been set, which they would otherwise hide.
    fn follow_clock(&mut self, now: Instant, clock_ms: u64) {
        let Some((then, then_ms)) = self.last_clock.replace((now, clock_ms)) else { return };
        let elapsed_ms = now.saturating_duration_since(then).as_millis() as i64;
        let step = clock_ms.cast_signed().saturating_sub(then_ms.cast_signed()).saturating_sub(elapsed_ms);
        if step.unsigned_abs() >= CLOCK_STEP_MS_MIN {
            let skews = self.incarnations.values_mut().flat_map(|start| &mut start.skews_ms);
            skews.for_each(|skew| *skew = skew.saturating_sub(step));
        }
    }

    /// Picks an incarnation for each node and updates the nodes.
    fn update_nodes(&mut self, now: Instant) {
        let mut representatives: BTreeMap<u16, (&Identity, &Incarnation)> = BTreeMap::new();
        for (identity, start) in &self.incarnations {
            let Some(node_id) = start.node_id else { continue };
            let is_young = now.saturating_duration_since(start.shown) < NEVER_LIVE_GRACE;
            if self.removed.contains(&node_id) || (start.live_since.is_none() && is_young) {
                continue;
            }
            // Prefer an incarnation whose values have arrived.
            let rank = |(identity, start): (&Identity, &Incarnation)| {
                (start.live && start.version > 0, start.live, identity.generation, identity.address)
            };
            let representative = representatives.entry(node_id).or_insert((identity, start));
            if rank((identity, start)) > rank(*representative) {
                *representative = (identity, start);
            }
        }
        for (node_id, (identity, start)) in &representatives {
            match self.nodes.get_mut(node_id) {
                Some(node) => node.update(identity, start, now),
                None => {
                    self.nodes.insert(*node_id, Node::new(*node_id, identity, start, now));
                }
            }
        }
        for node in self.nodes.values_mut().filter(|node| !representatives.contains_key(&node.member.node_id))
        {
            // Gossip drops dead incarnations sooner than this module does.
            node.mark_down(now);
        }
        let live = self.nodes.values().filter(|node| node.member.live);
        let served: BTreeSet<_> = live.map(|node| node.member.metadata.shard()).collect();
        self.nodes.retain(|_, node| {
            // Queries warn of the rows that a node has left behind for as long as it is in the view. Without
            // another node in its region, its agents keep theirs.
            let last = &node.member.metadata;
            let is_done = last.has_stored_all() && served.iter().any(|it| it.region == last.region);
            let shown = if is_done { LEFT_RETENTION } else { DEAD_RETENTION };
            let is_awaited = !is_done && !last.store.is_empty() && !served.contains(&last.shard());
            node.member.live || is_awaited || now.saturating_duration_since(node.last_live) < shown
        });
    }

    fn duplicates(&self) -> Vec<Duplicate> {
        let mut by_node: BTreeMap<u16, Vec<(&Identity, &Incarnation)>> = BTreeMap::new();
        for (identity, start) in &self.incarnations {
            if let (Some(node_id), true) = (start.node_id, start.live) {
                by_node.entry(node_id).or_default().push((identity, start));
            }
        }
        by_node.retain(|node_id, _| !self.removed.contains(node_id));
        let shared = |incarnations: &[(&Identity, &Incarnation)]| {
            let is_running = |start: &Incarnation, since: Option<Instant>| {
                since.is_some_and(|since| start.last_seen >= since + DUPLICATE_AFTER)
            };
            let pairs = |(index, (_, one)): (usize, &(&Identity, &Incarnation))| {
                incarnations[index + 1..].iter().any(|(_, other)| {
                    let both_since = one.live_since.max(other.live_since);
                    is_running(one, both_since) && is_running(other, both_since)
                })
            };
            incarnations.iter().enumerate().any(pairs)
        };
        let duplicates = by_node.into_iter().filter(|(_, incarnations)| shared(incarnations));
        duplicates
            .map(|(node_id, incarnations)| {
                let mut addresses: Vec<SocketAddr> =
                    incarnations.iter().map(|(identity, _)| identity.address).collect();
                addresses.sort_unstable();
                Duplicate { node_id, addresses }
            })
            .collect()
    }
}

impl Incarnation {
    fn new(node_id: Option<u16>, now: Instant) -> Self {
        Self {
            node_id,
            metadata: NodeMetadata::default(),
            version: 0,
            heartbeat: 0,
            live: false,
            shown: now,
            live_since: None,
            last_seen: now,
            skews_ms: VecDeque::new(),
        }
    }

    /// The clock skew. Message latency makes every clock look behind, so the fastest message is the most
    /// accurate.
    fn skew_ms(&self) -> Option<i64> {
        self.skews_ms.iter().max().copied()
    }
}

impl Node {
    fn new(node_id: u16, identity: &Identity, start: &Incarnation, now: Instant) -> Self {
        let member = Member {
            node_id,
            gossip: identity.address,
            generation: identity.generation,
            metadata: start.metadata.clone(),
            live: false,
            ready_since: None,
            flaps: 0,
            skew_ms: None,
            before_restart: vec![],
        };
        let mut node = Self { member, flaps: VecDeque::new(), last_seen: start.last_seen, last_live: now };
        node.update(identity, start, now);
        node
    }

    /// Updates the node's data from `start`.
    fn update(&mut self, identity: &Identity, start: &Incarnation, now: Instant) {
        let was_live = self.member.live;
        let had_left = self.member.metadata.state == State::Drained;
        // 0 means that the incarnation's first values have not arrived yet.
        let (before, after) = (self.member.metadata.start, start.metadata.start);
        let is_other_process = before != 0 && after != 0 && before != after;
        self.member.gossip = identity.address;
        self.member.generation = identity.generation;
        let previous = std::mem::replace(&mut self.member.metadata, start.metadata.clone());
        if before != 0 && before != after {
            self.remember(previous);
        }
        // Its gossip may have restarted alone.
        self.member.before_restart.retain(|it| it.start != after);
        self.member.skew_ms = start.skew_ms();
        self.last_seen = start.last_seen;
        if !start.live {
            return self.mark_down(now);
        }
        self.member.live = true;
        self.last_live = now;
        if is_other_process {
            self.member.ready_since = None;
            // Otherwise the failure was already counted when it was detected, or the node left on purpose.
            if was_live && !had_left {
                self.flap(now);
            }
        }
        match start.metadata.state {
            State::Ready => self.member.ready_since = self.member.ready_since.or(Some(now)),
            State::Starting | State::Draining | State::Drained => self.member.ready_since = None,
        }
        if self.member.ready_since.is_some_and(|since| now >= since + CATCH_UP) {
            self.member.before_restart.clear();
        }
        self.count_flaps(now);
    }

    /// Keeps what an ended process advertised, also if the node had not caught up with the one before it.
    fn remember(&mut self, ended: NodeMetadata) {
        let earlier = &mut self.member.before_restart;
        if !earlier.is_empty() && (ended.state == State::Starting || ended.has_stored_all()) {
            return;
        }
        earlier.truncate(RESTARTS_MAX - 1);
        earlier.push(ended);
    }

    /// Marks the node as not live.
    fn mark_down(&mut self, now: Instant) {
        if self.member.live {
            self.member.live = false;
            self.last_live = now;
            if self.member.metadata.state != State::Drained {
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
        while self.flaps.front().is_some_and(|at| now.saturating_duration_since(*at) > FLAP_WINDOW) {
            self.flaps.pop_front();
        }
        self.member.flaps = u32::try_from(self.flaps.len()).unwrap_or(u32::MAX);
    }
}
