//! What a node pushes to others: its own new records, cache invalidations, and records of partitions that it
//! does not hold.
//!
//! Records stay queued for a node that is alive but slow to respond, because lookups would miss them until
//! anti-entropy has caught up, which takes minutes on a busy cluster. The lease limits the effect of a lost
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
/// Maximum size of the records waiting for one node: about 40,000 small hosts.
const BACKLOG_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    /// The nodes that may have cached topics of a partition, with the time of their latest lookup.
    subscribers: Mutex<BTreeMap<PartitionId, BTreeMap<NodeId, u64>>>,
    is_ready: Notify,
}

#[derive(Default)]
struct Queue {
    new: RecordQueue,
    /// Records that could not be pushed to a node yet.
    backlogs: BTreeMap<NodeId, RecordQueue>,
    invalidated: BTreeMap<NodeId, BTreeSet<Vec<u8>>>,
}

#[derive(Default)]
struct RecordQueue {
    records: Vec<Record>,
    bytes: usize,
}

impl RecordQueue {
    /// Drops the records if the queue is full, which leaves them to anti-entropy.
    fn extend(&mut self, records: Vec<Record>, bytes_max: usize) {
        if self.bytes < bytes_max {
            self.bytes += records.iter().map(Record::encoded_len).sum::<usize>();
            self.records.extend(records);
        }
    }
}

impl Outbox {
    pub(super) fn push(&self, records: Vec<Record>) {
        if !records.is_empty() {
            lock(&self.queue).new.extend(records, QUEUED_BYTES_MAX);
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
    /// other nodes stay queued, and so do records for holders that are alive.
    pub fn take_updates(
        &self,
        nodes: &[NodeId],
        owners: impl Fn(PartitionId) -> Owners,
    ) -> Vec<(NodeId, LearnRequest)> {
        let mut queue = lock(&self.inner.outbox.queue);
        let records = std::mem::take(&mut queue.new).records;
        let invalidations = nodes.iter().filter_map(|node| {
            let invalidated = queue.invalidated.remove(node)?.into_iter().collect();
            Some((*node, LearnRequest { invalidated, ..LearnRequest::default() }))
        });
        let mut requests: Vec<_> = invalidations.collect();
        let backlogs = nodes.iter().filter_map(|node| Some((*node, queue.backlogs.remove(node)?.records)));
        let mut by_node: BTreeMap<NodeId, Vec<Record>> = backlogs.collect();
        let cluster = self.inner.cluster.get();
        queue.backlogs.retain(|node, _| cluster.is_some_and(|cluster| cluster.is_live(*node)));
        if !queue.backlogs.is_empty() {
            self.inner.outbox.is_ready.notify_one();
        }
        drop(queue);
        for record in records {
            let holders: Vec<NodeId> = match locate(&record.topic) {
                Some((Reach::Partition, partition)) => owners(partition).iter().collect(),
                Some(_) => nodes.to_vec(),
                None => continue,
            };
            for node in holders.into_iter().filter(|node| *node != self.inner.own) {
                by_node.entry(node).or_default().push(record.clone());
            }
        }
        for (node, records) in by_node {
            if nodes.contains(&node) {
                requests.extend(paginate(records).into_iter().map(|request| (node, request)));
            } else {
                self.requeue(node, records);
            }
        }
        requests
    }

    /// Queues records again that could not be pushed to a node.
    pub fn requeue(&self, node: NodeId, records: Vec<Record>) {
        if !records.is_empty() {
            lock(&self.inner.outbox.queue)
                .backlogs
                .entry(node)
                .or_default()
                .extend(records, BACKLOG_BYTES_MAX);
            self.inner.outbox.is_ready.notify_one();
        }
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
