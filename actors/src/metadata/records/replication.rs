//! What a node pushes to others: its own new records, cache invalidations, and records of partitions that it
//! does not hold.
//!
//! Pushes are not retried. Anti-entropy delivers a lost record, and the lease limits the effect of a lost
//! invalidation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use metaflow_wire::LearnRequest;
use prost::Message as _;
use tokio::sync::Notify;

use super::{Error, LEASE_MS, Reach, Record, Records, locate, lock, version};
use crate::metadata::ids::NodeId;
use crate::metadata::placement::{Owners, PartitionId};

/// Size at which a message between nodes is full. One more record may exceed it.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// Maximum size of the queued records, and maximum queued invalidations per node (2 MB).
const QUEUED_BYTES_MAX: usize = 64 << 20;
const INVALIDATIONS_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    /// The nodes that may have cached topics of a partition, with the time of their latest lookup.
    subscribers: Mutex<BTreeMap<PartitionId, BTreeMap<NodeId, u64>>>,
    is_ready: Notify,
}

#[derive(Default)]
struct Queue {
    records: Vec<Record>,
    bytes: usize,
    invalidated: BTreeMap<NodeId, BTreeSet<Vec<u8>>>,
}

impl Outbox {
    pub(super) fn push(&self, records: Vec<Record>) {
        let mut queue = lock(&self.queue);
        if queue.bytes < QUEUED_BYTES_MAX && !records.is_empty() {
            queue.bytes += records.iter().map(Record::encoded_len).sum::<usize>();
            queue.records.extend(records);
            self.is_ready.notify_one();
        }
    }

    pub(super) fn subscribe(&self, partition: PartitionId, node: NodeId, now: u64) {
        lock(&self.subscribers).entry(partition).or_default().insert(node, now);
    }

    /// Queues an invalidation for the subscribers of the topic's partition.
    pub(super) fn invalidate(&self, topic: Vec<u8>, now: u64) {
        let mut subscribers = lock(&self.subscribers);
        let Some(nodes) = locate(&topic).and_then(|(_, partition)| subscribers.get_mut(&partition)) else {
            return;
        };
        nodes.retain(|_, since| now.abs_diff(*since) <= LEASE_MS);
        let mut queue = lock(&self.queue);
        for node in nodes.keys() {
            let topics = queue.invalidated.entry(*node).or_default();
            if topics.len() < INVALIDATIONS_MAX {
                topics.insert(topic.clone());
                self.is_ready.notify_one();
            }
        }
    }
}

impl Records {
    /// Waits until there is something to push.
    pub async fn updated(&self) {
        self.inner.outbox.is_ready.notified().await;
    }

    /// Takes the queued messages for `nodes`, the other reachable nodes in this region. Invalidations for all
    /// other nodes stay queued.
    pub fn take_updates(
        &self,
        nodes: &[NodeId],
        owners: impl Fn(PartitionId) -> Owners,
    ) -> Vec<(NodeId, LearnRequest)> {
        let mut queue = lock(&self.inner.outbox.queue);
        let records = std::mem::take(&mut queue.records);
        queue.bytes = 0;
        let invalidations = nodes.iter().filter_map(|node| {
            let invalidated = queue.invalidated.remove(node)?.into_iter().collect();
            Some((*node, LearnRequest { invalidated, ..LearnRequest::default() }))
        });
        let mut requests: Vec<_> = invalidations.collect();
        drop(queue);
        let mut by_node: BTreeMap<NodeId, Vec<Record>> = BTreeMap::new();
        for record in records {
            let Some((reach, partition)) = locate(&record.topic) else { continue };
            for node in
                nodes.iter().filter(|node| reach != Reach::Partition || owners(partition).holds(**node))
            {
                by_node.entry(*node).or_default().push(record.clone());
            }
        }
        for (node, records) in by_node {
            requests.extend(paginate(records).into_iter().map(|request| (node, request)));
        }
        requests
    }

    /// Reads the leading partitions that fit in one message, and returns them with their records. A partition
    /// that is too large by itself is truncated; this node pushes the rest when it starts a comparison.
    pub fn read_page(
        &self,
        reach: Reach,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Result<(Vec<PartitionId>, Vec<Record>), Error> {
        let (mut included, mut page, mut bytes) = (Vec::new(), Vec::new(), 0);
        for partition in partitions {
            included.push(partition);
            for record in self.read_partition(reach, partition)? {
                bytes += record.encoded_len();
                if bytes <= 2 * PAGE_BYTES {
                    page.push(record);
                }
            }
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Ok((included, page))
    }

    /// One page of the records that this node has although it does not hold their partitions, and that
    /// `owner` owns. Once they are delivered, pass them to [`Self::release`].
    pub fn misplaced(
        &self,
        owner: NodeId,
        owners: impl Fn(PartitionId) -> Owners,
    ) -> Result<Vec<Record>, Error> {
        let is_misplaced = |partition: &PartitionId| {
            owners(*partition).owner() == Some(owner) && !owners(*partition).holds(self.inner.own)
        };
        let partitions: Vec<_> = PartitionId::all().filter(is_misplaced).collect();
        let counts = self.digests(Reach::Partition, &partitions);
        let occupied = partitions.into_iter().zip(counts).filter(|(_, (records, _))| *records > 0);
        Ok(self.read_page(Reach::Partition, occupied.map(|(partition, _)| partition))?.1)
    }

    /// Deletes records that their owner has received, unless they have changed since.
    pub fn release(&self, records: Vec<Record>) -> Result<(), Error> {
        let mut topics: BTreeMap<Vec<u8>, Vec<Record>> = BTreeMap::new();
        records.into_iter().for_each(|record| topics.entry(record.topic.clone()).or_default().push(record));
        self.edit(topics, |record, members| {
            members.retain(|member, known| *member != record.member || version(&known.0) != version(&record))
        })
    }
}

/// Splits records into messages of limited size.
pub fn paginate(records: Vec<Record>) -> Vec<LearnRequest> {
    let (mut pages, mut bytes) = (Vec::<LearnRequest>::new(), 0);
    for record in records {
        let size = record.encoded_len();
        match pages.last_mut().filter(|_| bytes < PAGE_BYTES) {
            Some(page) => {
                bytes += size;
                page.records.push(record);
            }
            None => {
                bytes = size;
                pages.push(LearnRequest { records: vec![record], ..LearnRequest::default() });
            }
        }
    }
    pages
}
