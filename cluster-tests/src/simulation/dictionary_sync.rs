//! The network between the nodes' dictionaries, which decides whether each request and response arrives.
//! Requests, response handling and anti-entropy use the nodes' real code.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
};

use metaflow_actors::metadata::dictionary::{Backoffs, Comparison, Dictionary, NodeId, Owners, comparisons};
use metaflow_actors::metadata::placement::{self, PartitionId, Placement};
use metaflow_actors::metadata::records::Cluster;
use metaflow_schema::enums::Kind;
use metaflow_testkit::Random;
use metaflow_wire::{LearnRequest, LookupRequest, LookupResponse, Name, NameIdsRequest};

use super::{
    Mutation,
    store::{Outbox, lock},
};

/// A node as seen by its peers.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) node_id: NodeId,
    pub(super) region: &'static str,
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
    /// Number of regions. Nodes are assigned to them in turn.
    regions: u16,
    pub(super) regions_are_cut: bool,
    pub(super) loss_percent: u64,
    backoffs: BTreeMap<usize, Backoffs>,
    /// Requests that arrive after their sender has timed out.
    pub(super) late: Vec<(usize, NameIdsRequest)>,
    pub(super) mutation: Option<Mutation>,
    outbox: Arc<Outbox>,
}

impl Net {
    pub(super) fn new(
        random: Random,
        outbox: Arc<Outbox>,
        regions: usize,
        mutation: Option<Mutation>,
    ) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            random,
            members: BTreeMap::new(),
            cuts: BTreeSet::new(),
            regions: regions as u16,
            regions_are_cut: false,
            loss_percent: 0,
            backoffs: BTreeMap::new(),
            late: Vec::new(),
            mutation,
            outbox,
        }))
    }

    pub(super) fn forget(&mut self, node: usize) {
        self.members.remove(&node);
        self.backoffs.remove(&node);
    }

    pub(super) fn is_connected(&self, one: usize, other: usize) -> bool {
        !self.cuts.contains(&(one.min(other), one.max(other)))
    }

    pub(super) fn is_same_region(&self, one: NodeId, other: NodeId) -> bool {
        one.get() % self.regions == other.get() % self.regions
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
        let is_wan_down = self.regions_are_cut && !self.is_same_region(self.members.get(&from)?.node_id, to);
        let is_open = self.is_connected(from, at) && !is_wan_down && !self.members[&at].is_paused;
        (is_open && !self.random.percent(self.loss_percent)).then_some(at)
    }

    fn request(&mut self, from: usize, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        let mut resolved = vec![None; names.len()];
        let Some(requester) = self.members.get(&from).cloned() else { return resolved };
        let Some(placement) = requester.placement else { return resolved };
        let now = self.outbox.instant();
        let owners = |partition| placement.owners(requester.region, partition);
        let requests = self.backoffs.entry(from).or_default().requests(requester.node_id, names, owners, now);
        for (node, indexes) in requests {
            let wanted = indexes.iter().map(|at| (names[*at].0 as u32, names[*at].1.to_owned()));
            let request =
                NameIdsRequest { names: wanted.map(|(kind, name)| Name { kind, name, id: 0 }).collect() };
            let ids = self.request_ids(from, node, &request);
            let backoffs = self.backoffs.entry(from).or_default();
            backoffs.record(node, ids.is_some(), now);
            for (at, id) in indexes.iter().zip(ids.unwrap_or_default()) {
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
        let owners = |partition| placement.owners(own.region, partition);
        let mut all = vec![Comparison::settings()];
        if self.is_same_region(own.node_id, with) {
            all = comparisons(own.node_id, with, owners, !own.met.contains(&with));
            let records = own.dictionary.records().misplaced(with, owners).unwrap_or_default();
            let Some(at) = self.reach(from, with) else { return };
            if self.members[&at].dictionary.records().merge(records.clone()).is_ok() {
                // If the disk is full, they are handed off again.
                own.dictionary.records().release(records).ok();
            }
        }
        for mut comparison in all {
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
                let Ok(lacking) = comparison.merge_response(&own.dictionary, response) else { return };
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
        if self.mutation == Some(Mutation::NoInvalidation) {
            request.invalidated.clear();
        }
        // This fails if the disk is not accepting writes. A later anti-entropy round delivers the entries
        // again.
        member.dictionary.receive(request).ok();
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

/// One node's client for requesting IDs and records from their holders.
pub(super) struct OwnersClient {
    pub(super) node: usize,
    /// Weak, because the network holds the dictionary that holds this client.
    pub(super) net: Weak<Mutex<Net>>,
}

impl OwnersClient {
    pub(super) fn connect(self, dictionary: &Dictionary) {
        let client = Arc::new(self);
        dictionary.set_owners(Arc::clone(&client) as _);
        dictionary.records().set_cluster(client);
    }
}

impl Cluster for OwnersClient {
    fn holders(&self, partitions: &[PartitionId]) -> Vec<placement::Owners> {
        let member = self.net.upgrade().and_then(|net| lock(&net).members.get(&self.node).cloned());
        let owners = |partition: &PartitionId| {
            let member = member.as_ref()?;
            Some(member.placement.as_ref()?.owners(member.region, *partition))
        };
        partitions.iter().map(|partition| owners(partition).unwrap_or_default()).collect()
    }

    fn lookup(&self, requests: Vec<(NodeId, LookupRequest)>) -> Vec<Option<LookupResponse>> {
        let serve = |(node, request)| {
            let net = self.net.upgrade()?;
            let mut net = lock(&net);
            let at = net.reach(self.node, node)?;
            net.members[&at].dictionary.records().serve_lookup(&request).ok()
        };
        requests.into_iter().map(serve).collect()
    }

    fn is_live(&self, _: NodeId) -> bool {
        true
    }
}

impl Owners for OwnersClient {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        self.net.upgrade().map_or_else(|| vec![None; names.len()], |net| lock(&net).request(self.node, names))
    }
}
