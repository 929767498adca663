//! Replicated records: versioned metadata that is stored and synced along with the dictionary's partitions.
//!
//! A record is keyed by a topic and a member, and the last writer wins, so nodes that have seen the same
//! writes agree. The type of its [`Topic`] determines which nodes hold it ([`Reach`]). The author pushes it
//! to them ([`replication`]), and the dictionary's anti-entropy repairs whatever is lost. Other nodes read it
//! on demand and cache it ([`lookup`]). A disk error leaves the state unchanged.
//!
//! Versions come from a hybrid logical clock, and TTLs are relative, so nodes' clocks need not agree.

pub mod audit;
pub mod history;
mod lookup;
mod replication;
pub mod revisions;
pub mod settings;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

pub use metaflow_wire::Record;
use prost::Message as _;
use tracing::warn;

use crate::local_state::{Changes, ColumnFamily, Disk, Durability, Error};
use crate::metadata::ids::NodeId;
use crate::metadata::placement::{PARTITIONS, PartitionId, string_hash};
pub use lookup::{Cluster, LEASE_MS};
pub use replication::paginate;

/// Small enough that several fit in one message between nodes.
pub const BODY_BYTES_MAX: usize = 256 << 10;
const TOPIC_BYTES_MAX: usize = 512;
/// Hosts kept per address. Every host may have the same bridge address, which then identifies none of them.
const ADDRESS_MEMBERS_MAX: usize = 32;
/// Higher counters can only come from a bug. Accepting one would leave no room for later writes.
const COUNTER_MAX: u64 = 1 << 62;

/// The types of topics. The value is a topic's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Topic {
    /// An IP address. Its members are the agents whose hosts have recently had it.
    Address = b'a',
    /// An agent's host.
    Host = b'h',
    /// The discovery providers that agents can reach. Its members are nodes.
    Providers = b'p',
    /// A discovered resource.
    Resource = b'r',
    /// An operator's setting.
    Setting = b's',
    /// An entry of the audit log.
    Audit = b'u',
    /// An incident, or another entry of the [`history`].
    History = b'y',
}

impl Topic {
    /// The topic of this type with this name.
    pub fn named(self, name: &[u8]) -> Vec<u8> {
        [&[self as u8], name].concat()
    }

    fn of(topic: &[u8]) -> Option<Self> {
        use Topic::{Address, Audit, History, Host, Providers, Resource, Setting};
        let all = [Address, Host, Providers, Resource, Setting, Audit, History];
        all.into_iter().find(|kind| topic.first() == Some(&(*kind as u8)) && topic.len() <= TOPIC_BYTES_MAX)
    }
}

/// Which nodes hold a record. The value is sent in `CompareRequest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// The owner and replicas of its partition, in the author's region.
    Partition = 1,
    /// All nodes in the author's region.
    Region = 2,
    Cluster = 3,
}

impl Reach {
    pub const ALL: [Self; 3] = [Self::Partition, Self::Region, Self::Cluster];

    /// The partitions that these records are spread over.
    pub fn partitions(self) -> impl Iterator<Item = PartitionId> {
        PartitionId::all().take(self.limits().0.into())
    }

    /// The number of partitions, and the maximum number of records on one node. The cluster-wide limit allows
    /// a setting for each of 100,000 agents and as many again, besides the history and a reserve for
    /// tokens and logouts.
    const fn limits(self) -> (u16, usize) {
        match self {
            Self::Partition => (PARTITIONS, 10_000_000),
            Self::Region => (256, 1_000_000),
            Self::Cluster => (64, 400_000),
        }
    }
}

/// Where a topic is stored; `None` if it is invalid or only a newer release knows its type.
fn locate(topic: &[u8]) -> Option<(Reach, PartitionId)> {
    let reach = match Topic::of(topic)? {
        Topic::Address | Topic::Host => Reach::Partition,
        Topic::Providers | Topic::Resource => Reach::Region,
        Topic::Setting | Topic::Audit | Topic::History => Reach::Cluster,
    };
    Some((reach, PartitionId::new((string_hash(0, topic) % u64::from(reach.limits().0)) as u16)?))
}

/// A record on disk, where `ttl` holds the local Unix time at which it expires.
#[derive(Debug, Clone, PartialEq)]
struct Stored(Record);

impl Stored {
    /// The record with its remaining TTL; `None` if it has expired.
    fn live(self, now: u32) -> Option<Record> {
        let ttl = self.0.ttl.saturating_sub(now);
        (!self.is_expired(now)).then_some(Record { ttl, ..self.0 })
    }

    fn is_expired(&self, now: u32) -> bool {
        (1..=now).contains(&self.0.ttl)
    }

    fn hash(&self) -> u64 {
        let Record { topic, member, counter, node, body, ttl: _ } = &self.0;
        let key = string_hash(u64::from(*member) << 32 | u64::from(*node), topic);
        string_hash(key ^ counter, body.as_deref().unwrap_or(b"\0"))
    }
}

/// A topic's records, by member.
type Members = BTreeMap<u32, Stored>;

/// Orders the versions of a record. The body breaks ties between two nodes with the same node ID.
fn version(record: &Record) -> (u64, u32, &Option<Vec<u8>>) {
    (record.counter, record.node, &record.body)
}

/// This node's records. Clones share the same state. Methods that return [`Error`] block on disk I/O.
#[derive(Clone)]
pub struct Records {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Disk,
    own: NodeId,
    /// Returns the Unix time in milliseconds.
    clock: fn() -> u64,
    /// The highest version counter seen so far.
    counter: AtomicU64,
    /// Serializes writes.
    writing: Mutex<()>,
    /// The number of records in each partition, and the XOR of their hashes.
    digests: Mutex<BTreeMap<(Reach, PartitionId), (u32, u64)>>,
    /// How many of the records are entries or tombstones of the audit log.
    audit_records: AtomicUsize,
    /// The resource topics that the controller has yet to load.
    changed: Mutex<BTreeSet<Vec<u8>>>,
    cluster: OnceLock<Arc<dyn Cluster>>,
    cache: Mutex<lookup::Cache>,
    outbox: replication::Outbox,
    settings: settings::Settings,
    history: history::Index,
}

impl Records {
    /// Loads the records. `clock` returns the Unix time in milliseconds.
    pub fn open(disk: Disk, own: NodeId, clock: fn() -> u64) -> Result<Self, Error> {
        let inner = Inner {
            disk,
            own,
            clock,
            counter: AtomicU64::new(0),
            writing: Mutex::default(),
            digests: Mutex::default(),
            audit_records: AtomicUsize::new(0),
            changed: Mutex::default(),
            cluster: OnceLock::new(),
            cache: Mutex::default(),
            outbox: replication::Outbox::default(),
            settings: settings::Settings::default(),
            history: history::Index::default(),
        };
        let (records, mut settings) = (Self { inner: Arc::new(inner) }, Vec::new());
        records.scan(&[], |stored| {
            records.count(&stored, 1);
            if Topic::of(&stored.0.topic) == Some(Topic::Setting) {
                settings.push(stored.0);
            }
        })?;
        records.inner.settings.apply(settings);
        Ok(records)
    }

    /// Returns a version counter above all that this node has seen. It is even: a writer may amend its record
    /// with the odd counter that follows, which loses to any later write by another node.
    pub fn next_counter(&self) -> u64 {
        let now = (self.inner.clock)() << 10;
        let next = |last: u64| ((last | 1) + 1).max(now);
        let last =
            self.inner.counter.try_update(Ordering::AcqRel, Ordering::Acquire, |last| Some(next(last)));
        next(last.unwrap_or_else(|last| last))
    }

    /// A record by this node that never expires.
    pub fn record(&self, topic: Vec<u8>, counter: u64, body: Option<Vec<u8>>) -> Record {
        Record { topic, member: 0, counter, node: self.inner.own.get().into(), body, ttl: 0 }
    }

    /// Stores this node's own records, and queues them for their holders.
    pub fn publish(&self, records: Vec<Record>) -> Result<(), Error> {
        self.merge(records.clone())?;
        if self.inner.cluster.get().is_some() {
            self.inner.outbox.push(records);
        }
        Ok(())
    }

    /// Stores the records that are newer than this node's versions.
    pub fn merge(&self, records: Vec<Record>) -> Result<(), Error> {
        let (now, mut dropped) = (self.seconds(), 0_usize);
        let mut topics: BTreeMap<Vec<u8>, Vec<Record>> = BTreeMap::new();
        for record in records {
            if is_valid(&record) {
                topics.entry(record.topic.clone()).or_default().push(record);
            } else {
                dropped += 1;
            }
        }
        let full = Reach::ALL.map(|reach| (self.limited_len(reach) >= reach.limits().1).then_some(reach));
        self.edit(topics, |record, members| {
            let is_limited = Topic::of(&record.topic) != Some(Topic::Audit);
            if is_limited
                && members.is_empty()
                && full.contains(&locate(&record.topic).map(|(reach, _)| reach))
            {
                dropped += 1;
            } else if members.get(&record.member).is_none_or(|known| version(&record) > version(&known.0)) {
                let is_address = Topic::of(&record.topic) == Some(Topic::Address);
                let ttl = if record.ttl == 0 { 0 } else { now.saturating_add(record.ttl) };
                members.insert(record.member, Stored(Record { ttl, ..record }));
                // Keep the lowest members, so that all holders keep the same ones.
                if is_address && members.len() > ADDRESS_MEMBERS_MAX {
                    members.pop_last();
                }
            }
        })?;
        if dropped > 0 {
            warn!(dropped, "dropped metadata records that are invalid or exceed this node's limit");
        }
        Ok(())
    }

    /// A topic's records on this node, ordered by member.
    pub fn read(&self, topic: &[u8]) -> Result<Vec<Record>, Error> {
        let now = self.seconds();
        Ok(self.members(topic)?.into_values().filter_map(|stored| stored.live(now)).collect())
    }

    /// A partition's records on this node. Deletes those that have expired.
    pub fn read_partition(&self, reach: Reach, partition: PartitionId) -> Result<Vec<Record>, Error> {
        let (now, mut live, mut expired) = (self.seconds(), Vec::new(), BTreeMap::new());
        self.scan(&partition_key(reach, partition), |stored| {
            if stored.is_expired(now) {
                expired.insert(stored.0.topic, Vec::new());
            } else {
                live.extend(stored.live(now));
            }
        })?;
        self.edit(expired, |_, _| {})?;
        Ok(live)
    }

    /// Deletes all expired records.
    pub fn expire(&self) -> Result<(), Error> {
        let partitions: Vec<_> = lock(&self.inner.digests).keys().copied().collect();
        partitions
            .into_iter()
            .try_for_each(|(reach, partition)| self.read_partition(reach, partition).map(drop))
    }

    /// Takes up to `limit` resource topics that have changed.
    pub fn take_changed(&self, limit: usize) -> Vec<Vec<u8>> {
        let mut changed = lock(&self.inner.changed);
        std::iter::from_fn(|| changed.pop_first()).take(limit).collect()
    }

    /// Makes [`Self::take_changed`] return these topics again.
    pub fn mark_changed(&self, topics: Vec<Vec<u8>>) {
        lock(&self.inner.changed).extend(topics);
    }

    /// Makes [`Self::take_changed`] return all resource topics.
    pub fn mark_all_changed(&self) -> Result<(), Error> {
        self.scan(&[Reach::Region as u8], |stored| {
            if Topic::of(&stored.0.topic) == Some(Topic::Resource) {
                lock(&self.inner.changed).insert(stored.0.topic);
            }
        })
    }

    /// For each of these partitions, the number of records and the XOR of their hashes.
    pub fn digests(&self, reach: Reach, partitions: &[PartitionId]) -> Vec<(u32, u64)> {
        let digests = lock(&self.inner.digests);
        partitions
            .iter()
            .map(|partition| digests.get(&(reach, *partition)).copied().unwrap_or_default())
            .collect()
    }

    /// The number of records on this node.
    pub fn len(&self, reach: Reach) -> usize {
        let digests = lock(&self.inner.digests);
        digests.iter().filter(|((of, _), _)| *of == reach).map(|(_, (records, _))| *records as usize).sum()
    }

    /// The number of records that count toward the limit. The audit log has its own, so that it can neither
    /// fill a node nor go silent on a full one.
    fn limited_len(&self, reach: Reach) -> usize {
        self.len(reach).saturating_sub(if reach == Reach::Cluster { self.audit_len() } else { 0 })
    }

    fn audit_len(&self) -> usize {
        self.inner.audit_records.load(Ordering::Relaxed)
    }

    /// Calls `change` for each record with its topic's unexpired members, and stores all results atomically.
    fn edit(
        &self,
        topics: BTreeMap<Vec<u8>, Vec<Record>>,
        mut change: impl FnMut(Record, &mut Members),
    ) -> Result<(), Error> {
        let _writing = lock(&self.inner.writing);
        let (now, mut changes, mut durability) = (self.seconds(), Changes::default(), Durability::Written);
        let mut edits = Vec::new();
        for (topic, records) in topics {
            let before = self.members(&topic)?;
            let mut after = before.clone();
            after.retain(|_, stored| !stored.is_expired(now));
            records.into_iter().for_each(|record| change(record, &mut after));
            let Some(key) = topic_key(&topic).filter(|_| before != after) else { continue };
            if after.is_empty() {
                changes.delete(ColumnFamily::Records, key);
            } else {
                changes.put(ColumnFamily::Records, key, encode(&after));
            }
            // Agents report all other records again.
            if matches!(Topic::of(&topic), Some(Topic::Setting | Topic::Audit)) {
                durability = Durability::Synced;
            }
            edits.push((topic, before, after));
        }
        if !changes.is_empty() {
            self.inner.disk.write(changes, durability)?;
            self.announce(edits);
        }
        Ok(())
    }

    /// Updates the digests after a write, and notifies readers of the topics whose content has changed.
    fn announce(&self, edits: Vec<(Vec<u8>, Members, Members)>) {
        let mut settings = Vec::new();
        for (topic, before, after) in edits {
            before.values().for_each(|stored| self.count(stored, -1));
            after.values().for_each(|stored| self.count(stored, 1));
            let is_same = before.keys().eq(after.keys())
                && before.values().zip(after.values()).all(|(old, new)| old.0.body == new.0.body);
            match Topic::of(&topic).filter(|_| !is_same) {
                Some(Topic::Address | Topic::Host) => {
                    self.invalidate(std::slice::from_ref(&topic));
                    self.inner.outbox.invalidate(topic, (self.inner.clock)());
                }
                Some(Topic::Resource) => self.mark_changed(vec![topic]),
                Some(Topic::Setting) => settings.extend(after.into_values().map(|stored| stored.0)),
                Some(Topic::Providers | Topic::Audit | Topic::History) | None => {}
            }
        }
        self.inner.settings.apply(settings);
    }

    /// Adds a record to its partition's digest and the history's index (1), or removes it (-1).
    fn count(&self, stored: &Stored, sign: i32) {
        let Some(partition) = locate(&stored.0.topic) else { return };
        self.inner.counter.fetch_max(stored.0.counter, Ordering::AcqRel);
        self.inner.history.update(&stored.0, sign > 0);
        if Topic::of(&stored.0.topic) == Some(Topic::Audit) {
            let add = |count: usize| Some(count.saturating_add_signed(sign as isize));
            self.inner.audit_records.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok();
        }
        let mut digests = lock(&self.inner.digests);
        let (records, hash) = digests.entry(partition).or_default();
        (*records, *hash) = (records.saturating_add_signed(sign), *hash ^ stored.hash());
    }

    fn members(&self, topic: &[u8]) -> Result<Members, Error> {
        let Some(key) = topic_key(topic) else { return Ok(Members::new()) };
        let value = self.inner.disk.get(ColumnFamily::Records, &key)?.unwrap_or_default();
        Ok(decode(&key, &value).map(|stored| (stored.0.member, stored)).collect())
    }

    fn scan(&self, prefix: &[u8], mut visit: impl FnMut(Stored)) -> Result<(), Error> {
        self.inner.disk.scan(ColumnFamily::Records, prefix, |key, value| {
            let is_in_range = key.starts_with(prefix);
            if is_in_range {
                decode(key, value).for_each(&mut visit);
            }
            is_in_range
        })
    }

    fn seconds(&self) -> u32 {
        u32::try_from((self.inner.clock)() / 1_000).unwrap_or(u32::MAX)
    }
}

fn is_valid(record: &Record) -> bool {
    Topic::of(&record.topic).is_some()
        && record.body.as_ref().is_none_or(|body| body.len() <= BODY_BYTES_MAX)
        && record.counter <= COUNTER_MAX
}

fn partition_key(reach: Reach, partition: PartitionId) -> Vec<u8> {
    [&[reach as u8][..], &partition.get().to_be_bytes()].concat()
}

/// A topic's key in [`ColumnFamily::Records`]. All members share it, because a point lookup can use Bloom
/// filters, while a range scan seeks in every table file.
fn topic_key(topic: &[u8]) -> Option<Vec<u8>> {
    let (reach, partition) = locate(topic)?;
    Some([&partition_key(reach, partition), topic].concat())
}

fn encode(members: &Members) -> Vec<u8> {
    let records: Vec<_> = members.values().map(|stored| stored.0.encode_length_delimited_to_vec()).collect();
    records.concat()
}

fn decode(key: &[u8], mut value: &[u8]) -> impl Iterator<Item = Stored> {
    std::iter::from_fn(move || {
        let record = (!value.is_empty()).then(|| Record::decode_length_delimited(&mut value))?;
        if let Err(error) = &record {
            warn!(%error, key = %key.escape_ascii(), "skipping unreadable records on disk");
        }
        record.ok().map(Stored)
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
