//! A node's tag dictionary: a permanent mapping from tag values to IDs.
//!
//! Role: assigns every value a `u32` ID within its kind. Input: values from a batch or an agent's inventory.
//! Output: IDs, and rows for `flow_tag.dictionary` through [`Dictionary::flush`]. Limits:
//! [`Config::names_max`] for kinds whose values come from traffic or users, and the 22-bit range for the
//! rest; excess values get the ID of [`OTHER`] and are counted. A per-service cardinality limit
//! ([`cardinality`]) keeps a scanner from exhausting a kind for everyone. No IDs are returned after a disk
//! error.
//!
//! An ID is the node ID (10 bits) followed by a counter (22 bits), so nodes need no consensus. ID 0 is the
//! empty string. Write order: the allocating node's disk (synced), then ClickHouse (`flush`), then the rows
//! that use the ID (the writer calls `flush` before each insert). Counters come from ranges that no previous
//! incarnation held ([`ranges`]), so neither a duplicate node ID nor a restored disk can map one ID to two
//! values. A node that is alone by construction (in tests) continues from the highest counter on disk or in
//! ClickHouse.
//!
//! The nodes of a region replicate their entries to each other ([`Dictionary::learn`]), along with their
//! [`Records`]. A value may legally have several IDs (aliases); the smallest one known to a node is
//! canonical. Regions do not exchange entries. Their IDs cannot collide, because node IDs are unique in the
//! cluster.
//!
//! Not covered here: which node allocates a value's ID, and how to reach it. See [`Owners`].

mod allocate;
mod cardinality;
mod erasure;
mod exchange;
mod gc;
mod learn;
mod load;
mod outbox;
mod pending;
mod ranges;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex, OnceLock, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use metaflow_schema::enums::Kind;

use crate::local_state::{self, ColumnFamily, Disk};
pub use crate::metadata::ids::NodeId;
use crate::metadata::ids::{COUNTER_BITS, COUNTER_MAX, IdResolver};
use crate::metadata::placement::{PartitionId, partition_of};
use crate::metadata::records::Records;
use allocate::Allocator;
use cardinality::CardinalityLimiter;
pub use cardinality::{LimitReached, LimitScope, LimitedDictionary, Overflow};
pub use erasure::erased_ids;
use exchange::Digests;
pub use exchange::{Comparison, Digest, Scope, comparisons, hand_over};
use gc::RecentlyCollected;
pub use learn::{Entry, Learned, NAMES_MAX, NameIdsError};
pub use outbox::Backoffs;
use outbox::Outbox;
use pending::Pending;
pub use pending::{FlushError, Name, rows};
use ranges::Claims;
pub use ranges::{ClaimOutcome, ClaimRequest, ClaimStore, RANGE_IDS, START_IDS, claim};

/// The entry that stands in for all values over a kind's limit.
pub const OTHER: &str = "(other)";

/// Longest value stored untruncated, in bytes. Matches the agent's limit for key strings.
pub const NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Clone)]
pub struct Config {
    pub node_id: NodeId,
    /// Maximum values per kind, for kinds whose values come from traffic or users. A million 60-byte values
    /// take about 150 MB.
    pub names_max: usize,
    pub ids: IdSource,
    /// IDs per claimed range. Must be the same in every incarnation of a node.
    pub range_ids: u32,
    /// IDs that a node claims on restart, a fraction of a range. Must be the same in every incarnation of a
    /// node.
    pub start_ids: u32,
    /// Returns the Unix time in milliseconds, for the versions and TTLs of records.
    pub clock: fn() -> u64,
    /// How far rows may be ahead of that clock.
    pub future_seconds_max: u64,
}

impl Config {
    pub fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            names_max: 1_000_000,
            ids: IdSource::EntirePrefix,
            range_ids: RANGE_IDS,
            start_ids: START_IDS,
            clock: || 0,
            future_seconds_max: 0,
        }
    }
}

/// Which IDs with its prefix a node may allocate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdSource {
    /// All IDs above the known ones. Requires that no other node has this node ID.
    EntirePrefix,
    /// IDs from the ranges that it claims ([`Dictionary::claim`]).
    Claimed,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the dictionary failed to access the local database")]
    Disk(#[from] local_state::Error),
    #[error("corrupt dictionary entry in the local database: key {0:?}")]
    Corrupt(Vec<u8>),
    #[error("two live nodes have node ID {0}: ID allocation is suspended until one of them is changed")]
    Suspended(u16),
    #[error("new tag values are waiting for this node to claim another ID range in ClickHouse")]
    NoRange,
}

/// The dictionary's interface to the nodes that own tag values.
pub trait Owners: Send + Sync {
    /// Requests IDs for these values from their owners, in order. An entry is `None` if this node is the
    /// owner or the owner timed out. Blocks.
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>>;
}

/// Statistics for one kind, for `/metrics` and `ctl`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KindStats {
    pub kind: Kind,
    pub names: usize,
    /// Highest ID allocated by this node; 0 if none.
    pub highest_id: u32,
    /// Lookups that returned the ID of [`OTHER`], because the kind is full or a service exceeded its
    /// cardinality limit.
    pub overflowed: u64,
    /// Non-canonical IDs seen since startup.
    pub aliases: u64,
}

impl KindStats {
    /// The fraction of this kind's ID space that the node has used, 0 to 1. At one half, plan for a new node
    /// ID.
    pub fn used_fraction(&self) -> f64 {
        f64::from(self.highest_id & COUNTER_MAX) / f64::from(COUNTER_MAX)
    }
}

/// The ID that lookups return for a value.
struct Canonical {
    id: u32,
    /// The epoch in which it was last marked as used in ClickHouse (see `metaflow_schema::epochs`); 0 if not
    /// since startup.
    epoch: AtomicU32,
}

impl Canonical {
    fn new(id: u32, epoch: u32) -> Self {
        Self { id, epoch: AtomicU32::new(epoch) }
    }
}

/// The values of one kind. A batch is looked up under one read lock, so a hit costs only a hash and a
/// comparison.
#[derive(Default)]
struct Shard {
    ids: RwLock<HashMap<Arc<str>, Canonical>>,
    /// Highest counter with this node's prefix that has an entry on disk or in ClickHouse.
    highest: AtomicU64,
    /// Highest counter allocated by this incarnation. Higher IDs in the ranges that it holds do not exist.
    allocated: AtomicU64,
    overflowed: AtomicU64,
    aliases: AtomicU64,
}

struct Inner {
    disk: Disk,
    config: Config,
    /// Indexed by kind.
    shards: Box<[Shard]>,
    allocator: Mutex<Allocator>,
    cardinality: CardinalityLimiter,
    claims: Claims,
    pending: Pending,
    digests: Digests,
    updates: Outbox,
    records: Records,
    owners: OnceLock<Arc<dyn Owners>>,
    is_suspended: AtomicBool,
    conflicts: AtomicU64,
    /// The current epoch; 0 until it is set.
    epoch: AtomicU32,
    recently_collected: RecentlyCollected,
    erased: Mutex<HashSet<(Kind, u32)>>,
}

/// Handle to the dictionary. Clones share the same state.
#[derive(Clone)]
pub struct Dictionary {
    inner: Arc<Inner>,
}

impl Dictionary {
    /// Loads the dictionary from disk. `store_maxima` holds the highest ID with this node's prefix in
    /// ClickHouse, by kind. Counters start above it. If ClickHouse has less than it confirmed (because it was
    /// replaced), all entries are written again.
    ///
    /// Blocks.
    pub fn open(disk: Disk, config: Config, store_maxima: &HashMap<Kind, u64>) -> Result<Self, Error> {
        let loaded = load::load(&disk, config.node_id, store_maxima)?;
        let shards: Box<[Shard]> = loaded
            .kinds
            .into_iter()
            .map(|kind| Shard {
                ids: RwLock::new(kind.ids),
                highest: AtomicU64::new(kind.highest.into()),
                allocated: AtomicU64::new(if config.ids == IdSource::EntirePrefix {
                    kind.highest.into()
                } else {
                    0
                }),
                overflowed: AtomicU64::new(0),
                aliases: AtomicU64::new(kind.aliases),
            })
            .collect();
        let allocator = Allocator::new(config.ids, &shards);
        let highest = shards.iter().map(|shard| shard.highest.load(Ordering::Acquire)).max().unwrap_or(0);
        let claims = Claims::new(&config, highest, loaded.range);
        let pending = Pending::new(loaded.pending);
        let records = Records::open(disk.clone(), config.node_id, config.clock)?;
        let inner = Inner {
            disk,
            config,
            shards,
            allocator: Mutex::new(allocator),
            cardinality: CardinalityLimiter::default(),
            claims,
            pending,
            digests: loaded.digests,
            updates: Outbox::default(),
            records,
            owners: OnceLock::new(),
            is_suspended: AtomicBool::new(false),
            conflicts: AtomicU64::new(0),
            epoch: AtomicU32::new(0),
            recently_collected: RecentlyCollected::default(),
            erased: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the IDs of these values, allocating any that are new. New IDs are durable when this returns.
    ///
    /// Blocks on an fsync if a value is new.
    pub fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Error> {
        let (mut ids, mut missing) = self.known(wanted);
        if !missing.is_empty() {
            self.request_from_owners(wanted, &mut missing, &mut ids)?;
        }
        if !missing.is_empty() {
            self.inner.allocate(wanted, &missing, &mut ids)?;
        }
        Ok(ids)
    }

    /// Like [`Dictionary::ids`], but without contacting other nodes. Owners use this to serve requests.
    pub fn own_ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Error> {
        let (mut ids, missing) = self.known(wanted);
        if !missing.is_empty() {
            self.inner.allocate(wanted, &missing, &mut ids)?;
        }
        Ok(ids)
    }

    /// Returns the IDs of the known values and the positions of the unknown ones.
    fn known(&self, wanted: &[(Kind, &str)]) -> (Vec<u32>, Vec<usize>) {
        let mut ids = vec![0; wanted.len()];
        let mut missing = Vec::new();
        let mut at = 0;
        for run in wanted.chunk_by(|one, other| one.0 == other.0) {
            let shard = self.inner.shard(run[0].0);
            let known = shard.ids.read().unwrap_or_else(PoisonError::into_inner);
            for (kind, name) in run {
                match self.inner.lookup_and_mark_used(*kind, &known, truncated(name).as_ref()) {
                    _ if name.is_empty() => {}
                    Some(id) => ids[at] = id,
                    None => missing.push(at),
                }
                at += 1;
            }
        }
        (ids, missing)
    }

    /// The records that are replicated with this dictionary.
    pub fn records(&self) -> &Records {
        &self.inner.records
    }

    /// From now on, IDs for new values are requested from their owners first.
    pub fn set_owners(&self, owners: Arc<dyn Owners>) {
        // A second call would be a startup bug; the first value wins.
        self.inner.owners.set(owners).ok();
    }

    /// Suspends or resumes allocation. Two live nodes with the same node ID must not allocate.
    pub fn suspend(&self, is_suspended: bool) {
        self.inner.is_suspended.store(is_suspended, Ordering::Release);
    }

    /// Number of received entries that map a known ID to a different value. Nonzero means that two nodes
    /// shared a node ID.
    pub fn conflicts(&self) -> u64 {
        self.inner.conflicts.load(Ordering::Relaxed)
    }

    /// Returns the ID of one value, allocating it if new. Blocks like [`Dictionary::ids`].
    pub fn id(&self, kind: Kind, name: &str) -> Result<u32, Error> {
        Ok(self.ids(&[(kind, name)])?.first().copied().unwrap_or(0))
    }

    /// Returns the ID of a value, if it has one. Does not block.
    pub fn lookup(&self, kind: Kind, name: &str) -> Option<u32> {
        let known = self.inner.shard(kind).ids.read().unwrap_or_else(PoisonError::into_inner);
        known.get(truncated(name).as_ref()).map(|known| known.id)
    }

    /// Returns the value for an ID. Blocks on a disk read.
    pub fn resolve(&self, kind: Kind, id: u32) -> Result<Option<String>, Error> {
        let key = id_key(kind, id);
        let Some(name) = self.inner.disk.get(ColumnFamily::IdToName, &key)? else { return Ok(None) };
        String::from_utf8(name).map(Some).map_err(|_| Error::Corrupt(key))
    }

    /// The partition that a value belongs to.
    pub fn partition(kind: Kind, name: &str) -> PartitionId {
        partition_of(kind, truncated(name).as_ref())
    }

    /// Whether an ID may have been allocated. Exact for this incarnation's ranges, best effort for all
    /// others. Does not block.
    pub fn may_exist(&self, kind: Kind, id: u32) -> bool {
        let (node, counter) = (id >> COUNTER_BITS, id & COUNTER_MAX);
        let is_own = node == u32::from(self.inner.config.node_id.get()) && self.inner.holds(counter);
        let allocated = self.inner.shard(kind).allocated.load(Ordering::Acquire);
        node != 0 && counter != 0 && (!is_own || u64::from(counter) <= allocated)
    }

    /// Statistics for all non-empty kinds.
    pub fn stats(&self) -> Vec<KindStats> {
        let node_id = self.inner.config.node_id;
        let figures = Kind::ALL.iter().map(|&kind| {
            let shard = self.inner.shard(kind);
            let highest = shard.highest.load(Ordering::Acquire);
            KindStats {
                kind,
                names: shard.ids.read().unwrap_or_else(PoisonError::into_inner).len(),
                highest_id: u32::try_from(highest).map_or(0, |at| if at == 0 { 0 } else { node_id.id(at) }),
                overflowed: shard.overflowed.load(Ordering::Relaxed),
                aliases: shard.aliases.load(Ordering::Relaxed),
            }
        });
        figures.filter(|stats| stats.names > 0 || stats.highest_id > 0).collect()
    }
}

impl IdResolver for Dictionary {
    type Error = Error;

    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Error> {
        Self::ids(self, wanted)
    }

    fn may_exist(&self, kind: Kind, id: u32) -> bool {
        Self::may_exist(self, kind, id)
    }
}

impl Inner {
    fn shard(&self, kind: Kind) -> &Shard {
        &self.shards[kind as usize]
    }

    /// Returns a value's ID for use in rows. Once per epoch, marks it as used in ClickHouse ahead of those
    /// rows.
    fn lookup_and_mark_used(
        &self,
        kind: Kind,
        known: &HashMap<Arc<str>, Canonical>,
        name: &str,
    ) -> Option<u32> {
        let (name, canonical) = known.get_key_value(name)?;
        let epoch = self.epoch.load(Ordering::Acquire);
        if kind.is_collectable() && canonical.epoch.load(Ordering::Acquire) != epoch {
            // Order matters: a thread that sees the updated epoch assumes that the entry is already queued.
            self.pending.add(vec![(kind, canonical.id, Arc::clone(name))]);
            canonical.epoch.store(epoch, Ordering::Release);
        }
        Some(canonical.id)
    }
}

/// Whether a kind's values come from traffic or users and thus need a cardinality limit. Kinds that identify
/// machines and their workloads get the full range: 100,000 hosts have millions of containers.
fn is_limited(kind: Kind) -> bool {
    let has_range = matches!(kind, Kind::Agent | Kind::Host | Kind::Vpc | Kind::Region | Kind::Az);
    !has_range && !matches!(kind, Kind::Container | Kind::Pod)
}

/// The stored form of a value. A long one is truncated at a character boundary and suffixed with a hash of
/// the whole, so that distinct values stay distinct.
fn truncated(name: &str) -> Cow<'_, str> {
    if name.len() <= NAME_BYTES_MAX {
        return Cow::Borrowed(name);
    }
    // This must never change: the truncated value identifies the entry. Hashing two halves gives a 64-bit
    // suffix.
    let (first, second) = name.as_bytes().split_at(name.len() / 2);
    let suffix = format!("~{:08x}{:08x}", crc32fast::hash(first), crc32fast::hash(second));
    let mut end = NAME_BYTES_MAX - suffix.len();
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    Cow::Owned(format!("{}{suffix}", &name[..end]))
}

/// Key in [`ColumnFamily::NameToId`].
fn name_key(kind: Kind, name: &str) -> Vec<u8> {
    [&[kind as u8], name.as_bytes()].concat()
}

/// Key in [`ColumnFamily::IdToName`], which sorts by ID.
fn id_key(kind: Kind, id: u32) -> Vec<u8> {
    [&[kind as u8][..], &u64::from(id).to_be_bytes()].concat()
}

/// Key of an ID in [`ColumnFamily::Meta`], by kind and node prefix.
fn meta_key(prefix: &[u8], kind: Kind, node: u32) -> Vec<u8> {
    [prefix, &[kind as u8], &node.to_be_bytes()].concat()
}
