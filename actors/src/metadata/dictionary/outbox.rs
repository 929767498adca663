//! Entries to push to other nodes right away: new ones to the holders of their partitions, and aliases to the
//! whole region. Anti-entropy delivers whatever is dropped here or lost on the way.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use metaflow_schema::enums::Kind;
use metaflow_wire::LearnRequest;
use tokio::sync::Notify;

use super::{Dictionary, Entry, NodeId, exchange};
use crate::metadata::placement::{Owners, PartitionId, partition_of};

/// Maximum entries waiting to be pushed.
const QUEUED_MAX: usize = 100_000;
/// Backoff for a node that did not respond.
const BACKOFF: Duration = Duration::from_secs(1);

/// The recipients of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    Holders,
    Region,
}

type Chunk = (Audience, Kind, u32, Arc<str>);

#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<VecDeque<Chunk>>,
    is_ready: Notify,
}

impl Outbox {
    pub(super) fn add(&self, audience: Audience, kind: Kind, id: u32, name: &Arc<str>) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() < QUEUED_MAX {
            queue.push_back((audience, kind, id, Arc::clone(name)));
            self.is_ready.notify_one();
        }
    }
}

impl Dictionary {
    /// Waits until there is something to push.
    pub async fn wait_for_pushes(&self) {
        tokio::select! {
            () = self.inner.updates.is_ready.notified() => {}
            () = self.records().updated() => {}
        }
    }

    /// Takes the entries and records to push, by node. `nodes` are the other reachable nodes in this region.
    pub fn take_pushes(
        &self,
        nodes: &[NodeId],
        owners: impl Fn(PartitionId) -> Owners,
    ) -> BTreeMap<NodeId, Vec<LearnRequest>> {
        let queued =
            std::mem::take(&mut *self.inner.updates.queue.lock().unwrap_or_else(PoisonError::into_inner));
        let are_stored = self.inner.pending.are_stored(queued.iter().map(|(_, kind, id, _)| (*kind, *id)));
        let mut announced: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for ((audience, kind, id, name), is_stored) in queued.into_iter().zip(are_stored) {
            let holders = owners(partition_of(kind, &name));
            let hears =
                |node: NodeId| audience == Audience::Region || holders.iter().any(|holder| holder == node);
            for node in nodes.iter().copied().filter(|node| hears(*node)) {
                let entry = Entry { kind, id, name: name.to_string() };
                announced.entry(node).or_default().push(exchange::to_wire((entry, is_stored)));
            }
        }
        let requests = |entries: Vec<_>| -> Vec<LearnRequest> {
            let chunks = entries.chunks(exchange::ENTRIES_MAX as usize);
            chunks.map(|entries| LearnRequest { entries: entries.to_vec(), ..Default::default() }).collect()
        };
        let mut all: BTreeMap<_, _> =
            announced.into_iter().map(|(node, entries)| (node, requests(entries))).collect();
        for (node, request) in self.records().take_updates(nodes, owners) {
            all.entry(node).or_default().push(request);
        }
        all
    }
}

/// The nodes that recently failed to respond, and when their backoff ends.
#[derive(Debug, Default)]
pub struct Backoffs(BTreeMap<NodeId, Instant>);

impl Backoffs {
    /// Records whether a node responded.
    pub fn record(&mut self, node: NodeId, has_responded: bool, now: Instant) {
        if has_responded {
            self.0.remove(&node);
        } else {
            self.0.insert(node, now + BACKOFF);
        }
    }

    pub fn is_backing_off(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|until| now < *until)
    }

    /// Groups the positions in `names` by the node to request their IDs from: the owner, or the first
    /// available replica while the owner is in backoff. Values that are left out are allocated locally,
    /// because this node is next in line or no holder is available.
    pub fn requests(
        &self,
        own: NodeId,
        names: &[(Kind, &str)],
        owners: impl Fn(PartitionId) -> Owners,
        now: Instant,
    ) -> BTreeMap<NodeId, Vec<usize>> {
        let mut requests: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, (kind, name)) in names.iter().enumerate() {
            let holders = owners(partition_of(*kind, name));
            let requested = holders.iter().find(|node| *node == own || !self.is_backing_off(*node, now));
            if let Some(node) = requested.filter(|node| *node != own) {
                requests.entry(node).or_default().push(at);
            }
        }
        requests
    }
}
