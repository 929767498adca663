//! The network between the nodes' dictionaries, which decides whether each request and response arrives.
//! Requests, response handling and anti-entropy use the nodes' real code.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
};

use metaflow_actors::metadata::dictionary::{Dictionary, NodeId, Owners, Silent, comparisons};
use metaflow_actors::metadata::placement::Placement;
use metaflow_schema::enums::Kind;
use metaflow_wire::{LearnRequest, Name, NameIdsRequest};

use super::{Mutation, random::Random, store::Outbox, store::lock};

/// A node as seen by its peers.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) node_id: NodeId,
    pub(super) dictionary: Dictionary,
    /// Placement according to this node's view of the cluster. `None` while it has no peers.
    pub(super) placement: Option<Arc<Placement>>,
    pub(super) nodes: Vec<NodeId>,
    /// Nodes with which it has compared dictionaries since it started.
    pub(super) met: BTreeSet<NodeId>,
    /// The node is paused, so requests to it are never answered.
    pub(super) is_paused: bool,
}

/// The network between nodes.
pub(super) struct Net {
    random: Random,
    pub(super) members: BTreeMap<usize, Member>,
    /// Pairs of nodes that cannot reach each other, lower index first.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    pub(super) loss_percent: u64,
    silent: BTreeMap<usize, Silent>,
    /// Requests that arrive after their sender has timed out.
    pub(super) late: Vec<(usize, NameIdsRequest)>,
    pub(super) mutation: Option<Mutation>,
    outbox: Arc<Outbox>,
}

impl Net {
    pub(super) fn new(random: Random, outbox: Arc<Outbox>, mutation: Option<Mutation>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            random,
            members: BTreeMap::new(),
            cuts: BTreeSet::new(),
            loss_percent: 0,
            silent: BTreeMap::new(),
            late: Vec::new(),
            mutation,
            outbox,
        }))
    }

    pub(super) fn forget(&mut self, node: usize) {
        self.members.remove(&node);
        self.silent.remove(&node);
    }

    pub(super) fn is_connected(&self, one: usize, other: usize) -> bool {
        !self.cuts.contains(&(one.min(other), one.max(other)))
    }

    /// A reachable process with this node ID, if any. Two processes may have the same ID.
    pub(super) fn reach(&mut self, from: usize, to: NodeId) -> Option<usize> {
        let found: Vec<usize> = self
            .members
            .iter()
            .filter(|(at, member)| member.node_id == to && **at != from)
            .map(|(at, _)| *at)
            .collect();
        let at = *found.get(self.random.index(found.len()))?;
        let is_open = self.is_connected(from, at) && !self.members[&at].is_paused;
        (is_open && !self.random.percent(self.loss_percent)).then_some(at)
    }

    fn request(&mut self, from: usize, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        let mut resolved = vec![None; names.len()];
        let Some(requester) = self.members.get(&from).cloned() else { return resolved };
        let Some(placement) = requester.placement else { return resolved };
        let now = self.outbox.instant();
        let owners = |partition| placement.owners(partition);
        let questions = self.silent.entry(from).or_default().questions(requester.node_id, names, owners, now);
        for (node, places) in questions {
            let wanted = places.iter().map(|at| (names[*at].0 as u32, names[*at].1.to_owned()));
            let request =
                NameIdsRequest { names: wanted.map(|(kind, name)| Name { kind, name, id: 0 }).collect() };
            let ids = self.request_ids(from, node, &request);
            let silent = self.silent.entry(from).or_default();
            silent.note(node, ids.is_some(), now);
            for (at, id) in places.iter().zip(ids.unwrap_or_default()) {
                resolved[*at] = Some(id).filter(|id| *id != 0);
            }
        }
        resolved
    }

    fn request_ids(&mut self, from: usize, to: NodeId, request: &NameIdsRequest) -> Option<Vec<u32>> {
        let at = self.reach(from, to)?;
        if self.random.percent(self.loss_percent) {
            self.late.push((at, request.clone()));
            return None;
        }
        let response = self.members[&at].dictionary.name(request).ok()?;
        (!self.random.percent(self.loss_percent)).then_some(response.ids)
    }

    /// Runs anti-entropy between two nodes' dictionaries.
    pub(super) fn compare(&mut self, from: usize, with: NodeId) {
        let Some(own) = self.members.get(&from).cloned() else { return };
        let Some(placement) = own.placement else { return };
        let owners = |partition| placement.owners(partition);
        for mut comparison in comparisons(own.node_id, with, owners, !own.met.contains(&with)) {
            while let Some(request) = comparison.request(&own.dictionary) {
                let Some(at) = self.reach(from, with) else { return };
                let Some(other) = self.members.get(&at).map(|member| member.dictionary.clone()) else {
                    return;
                };
                let Ok(mut response) = other.compare(&request) else { return };
                if self.random.percent(self.loss_percent) {
                    return;
                }
                self.apply_mutation(&own.dictionary, &mut response.entries);
                let Ok(lacking) = comparison.answered(&own.dictionary, response) else { return };
                for deliver_entries in lacking {
                    if self.reach(from, with).is_some() {
                        self.deliver_entries(at, deliver_entries);
                    }
                }
            }
        }
        if let Some(member) = self.members.get_mut(&from) {
            member.met.insert(with);
        }
    }

    /// Delivers another dictionary's entries to a node.
    pub(super) fn deliver_entries(&self, at: usize, mut request: LearnRequest) {
        let Some(member) = self.members.get(&at) else { return };
        self.apply_mutation(&member.dictionary, &mut request.entries);
        // This fails if the disk is not accepting writes. A later anti-entropy round delivers the entries
        // again.
        member.dictionary.take(request.entries).ok();
    }

    /// Implements [`Mutation::FirstIdStays`].
    fn apply_mutation(&self, dictionary: &Dictionary, entries: &mut Vec<metaflow_wire::DictionaryEntry>) {
        if self.mutation == Some(Mutation::FirstIdStays) {
            entries.retain(|entry| {
                let kind = u8::try_from(entry.kind).ok().and_then(Kind::from_number);
                kind.and_then(|kind| dictionary.lookup(kind, &entry.name))
                    .is_none_or(|known| known < entry.id)
            });
        }
    }
}

/// One node's client for requesting IDs from their partition owners.
pub(super) struct OwnersClient {
    pub(super) node: usize,
    /// Weak, because the network holds the dictionary that holds this client.
    pub(super) net: Weak<Mutex<Net>>,
}

impl Owners for OwnersClient {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        self.net.upgrade().map_or_else(|| vec![None; names.len()], |net| lock(&net).request(self.node, names))
    }
}
