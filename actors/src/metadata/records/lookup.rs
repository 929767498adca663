//! Reads partitioned records from the nodes that hold them, and caches the results, including empty ones.
//!
//! A lookup goes to all holders of a partition and merges their responses, so it succeeds while one is down
//! or has only just been assigned the partition. It subscribes this node to the partition for [`LEASE_MS`]. A
//! cached result is dropped when a holder invalidates its topic, when the holders change, or when the lease
//! ends.

use std::{
    any::Any,
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use foldhash::HashMap;
use metaflow_wire::{LookupRequest, LookupResponse};
use prost::Message as _;

use super::{Error, Record, Records, is_valid, locate, lock, replication::PAGE_BYTES, version};
use crate::metadata::ids::NodeId;
use crate::metadata::placement::{Owners, PARTITIONS, PartitionId};

/// How long a result is cached, and thus how long it can be stale if all its invalidations are lost.
pub const LEASE_MS: u64 = 60_000;
/// Topics per request; a holder reads them in tens of milliseconds.
const TOPICS_MAX: usize = 4_096;
/// Maximum estimated size of each of the cache's two generations: about 50,000 typical hosts.
const GENERATION_BYTES_MAX: usize = 64 << 20;
/// Estimated size of a cache entry: a fixed part, plus a multiple of its encoded records.
const ENTRY_BYTES: usize = 160;
const DECODED_FACTOR: usize = 4;

/// The other nodes in this node's region.
pub trait Cluster: Send + Sync {
    /// The holders of each partition, in order.
    fn holders(&self, partitions: &[PartitionId]) -> Vec<Owners>;

    /// Sends the requests concurrently. A response is `None` if the node is unresponsive. Blocks.
    fn lookup(&self, requests: Vec<(NodeId, LookupRequest)>) -> Vec<Option<LookupResponse>>;

    /// Whether this node considers another one to be alive.
    fn is_live(&self, node: NodeId) -> bool;
}

struct Entry {
    value: Arc<dyn Any + Send + Sync>,
    holders: Owners,
    /// When the lookup began, in milliseconds.
    since: u64,
}

/// New entries go into the current generation, which replaces the previous one when it is full or a lease
/// old.
#[derive(Default)]
pub(super) struct Cache {
    current: HashMap<Vec<u8>, Entry>,
    previous: HashMap<Vec<u8>, Entry>,
    bytes: usize,
    rotated: u64,
    /// The number of invalidations in each partition, for detecting those that overtake a response.
    invalidations: Vec<u64>,
}

impl Cache {
    fn get(&self, topic: &[u8], holders: Owners, now: u64) -> Option<&Entry> {
        let entry = self.current.get(topic).or_else(|| self.previous.get(topic))?;
        (entry.holders == holders && now.abs_diff(entry.since) < LEASE_MS).then_some(entry)
    }

    fn insert(&mut self, topic: Vec<u8>, entry: Entry, bytes: usize) {
        if self.bytes > GENERATION_BYTES_MAX || entry.since.abs_diff(self.rotated) > LEASE_MS {
            (self.previous, self.bytes, self.rotated) = (std::mem::take(&mut self.current), 0, entry.since);
        }
        self.bytes += ENTRY_BYTES + DECODED_FACTOR * bytes;
        self.current.insert(topic, entry);
    }

    fn invalidations(&mut self, partition: PartitionId) -> &mut u64 {
        self.invalidations.resize(PARTITIONS.into(), 0);
        &mut self.invalidations[partition.index()]
    }
}

/// A topic that is not in the cache.
struct Miss<'a> {
    /// Its position in the caller's list.
    at: usize,
    topic: &'a [u8],
    partition: PartitionId,
    holders: Owners,
    invalidations: u64,
    /// The number of holders that have responded.
    responses: usize,
    members: BTreeMap<u32, Record>,
}

impl Miss<'_> {
    /// Whether the result can be used. A holder that has just been assigned the partition has no records
    /// yet, so only a majority can establish that there are none.
    fn is_conclusive(&self) -> bool {
        !self.members.is_empty() || 2 * self.responses > self.holders.iter().count()
    }
}

impl Records {
    /// From now on, records are pushed to other nodes and read from them.
    pub fn set_cluster(&self, cluster: Arc<dyn Cluster>) {
        // A second call would be a startup bug; the first value wins.
        self.inner.cluster.set(cluster).ok();
    }

    /// Whether the author of a record is believed to be alive.
    pub fn is_author_live(&self, record: &Record) -> bool {
        let node = u16::try_from(record.node).ok().and_then(NodeId::new);
        node.is_some_and(|node| self.inner.cluster.get().is_none_or(|cluster| cluster.is_live(node)))
    }

    /// Returns a value for each of these distinct topics, or `None` if too few of its holders responded.
    /// `decode` gets the records of each topic that is not cached, and returns their values. Blocks if a
    /// topic is not cached.
    pub fn resolve<T: Any + Send + Sync, E>(
        &self,
        topics: &[Vec<u8>],
        decode: impl FnOnce(Vec<Vec<Record>>) -> Result<Vec<T>, E>,
    ) -> Result<Vec<Option<Arc<T>>>, E> {
        let now = (self.inner.clock)();
        let located = topics.iter().enumerate().filter_map(|(at, topic)| Some((at, locate(topic)?.1)));
        let (positions, partitions): (Vec<_>, Vec<_>) = located.unzip();
        let holders = match self.inner.cluster.get() {
            Some(cluster) => cluster.holders(&partitions),
            None => vec![Owners::default(); partitions.len()],
        };
        let (mut values, mut misses) = (vec![None; topics.len()], Vec::new());
        let mut cache = lock(&self.inner.cache);
        for ((at, partition), holders) in positions.into_iter().zip(partitions).zip(holders) {
            let topic = topics[at].as_slice();
            values[at] =
                cache.get(topic, holders, now).and_then(|hit| Arc::clone(&hit.value).downcast().ok());
            if values[at].is_none() {
                let invalidations = *cache.invalidations(partition);
                let members = BTreeMap::new();
                misses.push(Miss { at, topic, partition, holders, invalidations, responses: 0, members });
            }
        }
        drop(cache);
        self.fetch(&mut misses);
        misses.retain(Miss::is_conclusive);
        if misses.is_empty() {
            return Ok(values);
        }
        let take = |miss: &mut Miss<'_>| std::mem::take(&mut miss.members).into_values().collect();
        let fetched: Vec<Vec<Record>> = misses.iter_mut().map(take).collect();
        let sizes: Vec<usize> = fetched.iter().map(|all| all.iter().map(Record::encoded_len).sum()).collect();
        let decoded = decode(fetched)?;
        let mut cache = lock(&self.inner.cache);
        for ((miss, value), bytes) in misses.into_iter().zip(decoded).zip(sizes) {
            let value = Arc::new(value);
            values[miss.at] = Some(Arc::clone(&value));
            if *cache.invalidations(miss.partition) == miss.invalidations {
                cache.insert(miss.topic.to_vec(), Entry { value, holders: miss.holders, since: now }, bytes);
            }
        }
        Ok(values)
    }

    /// Reads topics from all of their holders. A node without peers holds everything itself.
    fn fetch(&self, misses: &mut [Miss<'_>]) {
        let own = self.inner.own;
        let mut pending: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, miss) in misses.iter().enumerate() {
            for node in miss.holders.iter().chain(miss.holders.owner().is_none().then_some(own)) {
                pending.entry(node).or_default().push(at);
            }
        }
        for at in pending.remove(&own).unwrap_or_default() {
            match self.read(misses[at].topic) {
                Ok(records) => self.add_response(&mut misses[at], records),
                Err(error) => tracing::warn!(%error, "failed to read a metadata record"),
            }
        }
        while let Some(cluster) = self.inner.cluster.get().filter(|_| !pending.is_empty()) {
            let requests = pending.iter().map(|(node, wanted)| {
                let topics = wanted.iter().take(TOPICS_MAX).map(|at| misses[*at].topic.to_vec()).collect();
                (*node, LookupRequest { node: own.get().into(), topics })
            });
            let mut responses = cluster.lookup(requests.collect()).into_iter();
            pending.retain(|_, wanted| {
                let Some(LookupResponse { topics, records }) = responses.next().flatten() else {
                    return false;
                };
                let mut records = records.into_iter().peekable();
                for at in wanted.drain(..wanted.len().min(topics as usize)) {
                    let topic = misses[at].topic;
                    let own = std::iter::from_fn(|| records.next_if(|record| record.topic == topic));
                    self.add_response(&mut misses[at], own.collect());
                }
                topics > 0 && !wanted.is_empty()
            });
        }
    }

    fn add_response(&self, miss: &mut Miss<'_>, records: Vec<Record>) {
        miss.responses += 1;
        let members = &mut miss.members;
        for record in records.into_iter().filter(is_valid) {
            self.inner.counter.fetch_max(record.counter, Ordering::AcqRel);
            if members.get(&record.member).is_none_or(|known| version(&record) > version(known)) {
                members.insert(record.member, record);
            }
        }
    }

    /// Serves another node's lookup.
    pub fn serve_lookup(&self, request: &LookupRequest) -> Result<LookupResponse, Error> {
        let (mut response, mut bytes) = (LookupResponse::default(), 0);
        let caller = u16::try_from(request.node).ok().and_then(NodeId::new);
        for topic in request.topics.iter().take(TOPICS_MAX) {
            // Subscribe before reading, so that no change is missed.
            if let Some((caller, (_, partition))) = caller.zip(locate(topic)) {
                self.inner.outbox.subscribe(partition, caller, (self.inner.clock)());
            }
            let records = self.read(topic)?;
            bytes += records.iter().map(Record::encoded_len).sum::<usize>();
            response.records.extend(records);
            response.topics += 1;
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Ok(response)
    }

    /// Drops topics from the cache.
    pub fn invalidate(&self, topics: &[Vec<u8>]) {
        let mut cache = lock(&self.inner.cache);
        for topic in topics {
            let Some((_, partition)) = locate(topic) else { continue };
            *cache.invalidations(partition) += 1;
            cache.current.remove(topic);
            cache.previous.remove(topic);
        }
    }
}
