//! Anti-entropy: two nodes compare a 12-byte digest per partition, and exchange the partitions that differ.
//!
//! Merging is commutative, so two nodes that have exchanged everything agree. What they compare is a
//! [`Scope`]. Holders of a partition compare all of it; any other node and the owner compare the IDs that the
//! node allocated; and all nodes in a region compare aliases, so that they choose the same canonical ID.
//! Records are compared by the nodes within their reach. The caller provides the transport.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use metaflow_schema::enums::Kind;
use metaflow_wire::{CompareRequest, CompareResponse, DictionaryEntry, LearnRequest, PartitionDigest};

use super::{COUNTER_BITS, Dictionary, Entry, Error, Learned, NodeId, load, truncated};
use crate::local_state::ColumnFamily;
use crate::metadata::placement::{Owners, PARTITIONS, PartitionId, entry_hash, partition_of};
use crate::metadata::records::{Reach, Record, paginate};

/// Maximum entries per response. At up to 256 bytes each, they fit in one message.
pub(super) const ENTRIES_MAX: u32 = 10_000;

/// Which entries of a partition are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    All,
    /// Entries whose IDs this node allocated.
    Of(NodeId),
    /// Entries whose values have several IDs.
    Aliases,
    /// The records with this reach, instead of entries.
    Records(Reach),
}

/// A summary of a node's entries in one partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digest {
    pub entries: u32,
    /// XOR of the entries' hashes, so insertion order is irrelevant.
    pub hash: u64,
}

impl Digest {
    fn add(&mut self, kind: Kind, id: u32, name: &str) {
        self.entries += 1;
        self.hash ^= entry_hash(kind, id, name);
    }

    fn remove(&mut self, kind: Kind, id: u32, name: &str) {
        self.entries = self.entries.saturating_sub(1);
        self.hash ^= entry_hash(kind, id, name);
    }
}

/// The digests of all partitions.
#[derive(Default)]
pub(super) struct Digests(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// Indexed by partition, like the other lists.
    all: Vec<Digest>,
    /// Keyed by the node that allocated the IDs; 16 KiB per node.
    of: BTreeMap<u32, Vec<Digest>>,
    aliases: Vec<Digest>,
    /// The IDs of values that have several. These are rare: two nodes allocate an ID for the same value only
    /// while they cannot reach each other.
    aliased: BTreeMap<(PartitionId, Kind, Arc<str>), BTreeSet<u32>>,
}

impl Known {
    fn get(&self, scope: Scope, partition: PartitionId) -> Digest {
        let digest = match scope {
            Scope::All => self.all.get(partition.index()),
            Scope::Of(node) => self.of.get(&node.get().into()).and_then(|of| of.get(partition.index())),
            Scope::Aliases => self.aliases.get(partition.index()),
            Scope::Records(_) => None,
        };
        digest.copied().unwrap_or_default()
    }
}

/// A partition's slot in a lazily allocated list.
fn digest_mut(list: &mut Vec<Digest>, partition: PartitionId) -> &mut Digest {
    if list.is_empty() {
        list.resize(PARTITIONS.into(), Digest::default());
    }
    &mut list[partition.index()]
}

impl Digests {
    /// Adds an entry; call this once per entry and process. `known` is an ID that its value already had.
    pub(super) fn add(&self, kind: Kind, id: u32, name: &Arc<str>, known: Option<u32>) {
        let mut digests = self.lock();
        let partition = partition_of(kind, name);
        digest_mut(&mut digests.all, partition).add(kind, id, name);
        digest_mut(digests.of.entry(id >> COUNTER_BITS).or_default(), partition).add(kind, id, name);
        let Some(known) = known.filter(|known| *known != id) else { return };
        let Known { aliases, aliased, .. } = &mut *digests;
        let ids = aliased.entry((partition, kind, Arc::clone(name))).or_default();
        for id in [known, id] {
            if ids.insert(id) {
                digest_mut(aliases, partition).add(kind, id, name);
            }
        }
    }

    /// Removes a previously added entry.
    pub(super) fn remove(&self, kind: Kind, id: u32, name: &Arc<str>) {
        let mut digests = self.lock();
        let partition = partition_of(kind, name);
        digest_mut(&mut digests.all, partition).remove(kind, id, name);
        digest_mut(digests.of.entry(id >> COUNTER_BITS).or_default(), partition).remove(kind, id, name);
        let Known { aliases, aliased, .. } = &mut *digests;
        let key = (partition, kind, Arc::clone(name));
        let Some(ids) = aliased.get_mut(&key).filter(|ids| ids.contains(&id)) else { return };
        // A single remaining ID is no longer an alias.
        let gone = if ids.len() > 2 { BTreeSet::from([id]) } else { std::mem::take(ids) };
        for id in &gone {
            digest_mut(aliases, partition).remove(kind, *id, name);
            ids.remove(id);
        }
        if ids.is_empty() {
            aliased.remove(&key);
        }
    }

    fn several(&self, scope: Scope, partitions: &[PartitionId]) -> Vec<Digest> {
        let digests = self.lock();
        partitions.iter().map(|partition| digests.get(scope, *partition)).collect()
    }

    /// All IDs of a value that has several; empty otherwise.
    pub(super) fn ids_of(&self, kind: Kind, name: &Arc<str>) -> Vec<u32> {
        let key = (partition_of(kind, name), kind, Arc::clone(name));
        self.lock().aliased.get(&key).map_or_else(Vec::new, |ids| ids.iter().copied().collect())
    }

    fn aliased(&self, partitions: &HashSet<PartitionId>) -> Vec<Entry> {
        let digests = self.lock();
        let wanted = digests.aliased.iter().filter(|((partition, ..), _)| partitions.contains(partition));
        wanted
            .flat_map(|((_, kind, name), ids)| {
                ids.iter().map(|id| Entry { kind: *kind, id: *id, name: name.to_string() })
            })
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The comparisons with another node in this region. `is_first` means that there have been none since
/// startup, so the other node may have this node's own entries if its disk was restored from a backup.
pub fn comparisons(
    own: NodeId,
    other: NodeId,
    owners: impl Fn(PartitionId) -> Owners,
    is_first: bool,
) -> Vec<Comparison> {
    let (mut both, mut its) = (Vec::new(), Vec::new());
    for partition in PartitionId::all() {
        let holders = owners(partition);
        if holders.holds(own) {
            if holders.holds(other) {
                both.push(partition);
            }
        } else if holders.owner() == Some(other) {
            its.push(partition);
        }
    }
    let everywhere: Vec<PartitionId> = PartitionId::all().collect();
    let comparison = |scope, remaining| Comparison { scope, remaining, only_learns: false };
    let mut comparisons = vec![
        Comparison::settings(),
        comparison(Scope::Records(Reach::Region), Reach::Region.partitions().collect()),
        comparison(Scope::Records(Reach::Partition), both.clone()),
    ];
    if is_first {
        comparisons.push(Comparison {
            scope: Scope::Of(own),
            remaining: everywhere.clone(),
            only_learns: true,
        });
    }
    let entries = [(Scope::All, both), (Scope::Of(own), its), (Scope::Aliases, everywhere)];
    comparisons.extend(entries.map(|(scope, remaining)| comparison(scope, remaining)));
    comparisons
}

/// The comparison that a departing node runs with `other`, covering all partitions that `other` now holds.
pub fn hand_over(other: NodeId, owners: impl Fn(PartitionId) -> Owners) -> Comparison {
    let remaining = PartitionId::all().filter(|partition| owners(*partition).holds(other)).collect();
    Comparison { scope: Scope::All, remaining, only_learns: false }
}

/// Syncs one scope of a set of partitions between two nodes.
#[derive(Debug)]
pub struct Comparison {
    scope: Scope,
    remaining: Vec<PartitionId>,
    /// Pull only: nothing is sent to the other node.
    only_learns: bool,
}

impl Comparison {
    /// The only comparison with a node in another region.
    pub fn settings() -> Self {
        let remaining = Reach::Cluster.partitions().collect();
        Self { scope: Scope::Records(Reach::Cluster), remaining, only_learns: false }
    }

    /// The next request; `None` when the comparison is complete.
    pub fn request(&self, dictionary: &Dictionary) -> Option<CompareRequest> {
        let digests = dictionary.digests(self.scope, &self.remaining);
        let digests = self.remaining.iter().zip(digests).map(|(partition, Digest { entries, hash })| {
            PartitionDigest { partition: partition.get().into(), entries, hash }
        });
        // Omit empty digests where most are empty: few partitions have aliases, and many have no IDs
        // allocated by this node.
        let are_all_reported = matches!(self.scope, Scope::All | Scope::Records(_)) || self.only_learns;
        let request = CompareRequest {
            partitions: digests.filter(|digest| are_all_reported || digest.entries > 0).collect(),
            of_node: if let Scope::Of(node) = self.scope { node.get().into() } else { 0 },
            aliases: self.scope == Scope::Aliases,
            only_partitions: false,
            records: if let Scope::Records(reach) = self.scope { reach as u32 } else { 0 },
        };
        (!self.remaining.is_empty()).then_some(request)
    }

    /// A cheap request that only finds out which partitions differ. `None` if the comparison is complete or
    /// covers aliases, which are few.
    pub fn summary_request(&self, dictionary: &Dictionary) -> Option<CompareRequest> {
        let request = self.request(dictionary).filter(|_| self.scope != Scope::Aliases)?;
        Some(CompareRequest { only_partitions: true, ..request })
    }

    /// Drops the partitions that do not differ. Returns whether any remain.
    pub fn narrow(&mut self, response: &CompareResponse) -> bool {
        let differing: HashSet<PartitionId> =
            response.partitions.iter().filter_map(|number| partition(*number)).collect();
        self.remaining.retain(|partition| differing.contains(partition));
        !self.remaining.is_empty()
    }

    /// Merges a response, and returns requests that carry what the other node lacks. Blocks on disk I/O.
    pub fn merge_response(
        &mut self,
        dictionary: &Dictionary,
        response: CompareResponse,
    ) -> Result<Vec<LearnRequest>, Error> {
        let CompareResponse { partitions, entries, records } = response;
        let some: Vec<PartitionId> = partitions.iter().filter_map(|number| partition(*number)).collect();
        let before = self.remaining.len();
        self.remaining.retain(|partition| !some.contains(partition));
        // Stop unless there is progress: a peer that returns unrequested partitions would cause an endless
        // loop.
        if some.is_empty() || self.remaining.len() == before {
            self.remaining.clear();
            return Ok(vec![]);
        }
        if let Scope::Records(reach) = self.scope {
            let id = |record: &Record| (record.topic.clone(), record.member, record.counter, record.node);
            let theirs: HashSet<_> = records.iter().map(id).collect();
            dictionary.records().merge(records)?;
            let mut lacking = Vec::new();
            for partition in some {
                let ours = dictionary.records().read_partition(reach, partition)?;
                lacking.extend(ours.into_iter().filter(|record| !theirs.contains(&id(record))));
            }
            return Ok(paginate(lacking));
        }
        let theirs: HashSet<(u32, u32)> = entries.iter().map(|entry| (entry.kind, entry.id)).collect();
        dictionary.take(entries)?;
        if self.only_learns {
            return Ok(vec![]);
        }
        let ours = dictionary.entries(self.scope, &some)?.into_iter().map(to_wire);
        let lacking: Vec<_> = ours.filter(|entry| !theirs.contains(&(entry.kind, entry.id))).collect();
        Ok(lacking
            .chunks(ENTRIES_MAX as usize)
            .map(|entries| LearnRequest { entries: entries.to_vec(), ..Default::default() })
            .collect())
    }
}

/// Converts an entry to its wire format.
pub(super) fn to_wire((entry, is_stored): (Entry, bool)) -> DictionaryEntry {
    let Entry { kind, id, name } = entry;
    DictionaryEntry { kind: kind as u32, id, name, is_stored }
}

fn partition(number: u32) -> Option<PartitionId> {
    PartitionId::new(u16::try_from(number).ok()?)
}

impl Dictionary {
    pub fn digest(&self, partition: PartitionId) -> Digest {
        self.digest_of(Scope::All, partition)
    }

    pub fn digest_of(&self, scope: Scope, partition: PartitionId) -> Digest {
        self.digests(scope, &[partition]).pop().unwrap_or_default()
    }

    fn digests(&self, scope: Scope, partitions: &[PartitionId]) -> Vec<Digest> {
        let Scope::Records(reach) = scope else { return self.inner.digests.several(scope, partitions) };
        let digests = self.records().digests(reach, partitions).into_iter();
        digests.map(|(entries, hash)| Digest { entries, hash }).collect()
    }

    /// Applies everything that another node has pushed. Blocks on disk I/O.
    pub fn receive(&self, request: LearnRequest) -> Result<Learned, Error> {
        let LearnRequest { entries, records, invalidated } = request;
        self.records().invalidate(&invalidated);
        self.records().merge(records)?;
        // Taking entries waits for the allocator's fsync.
        if entries.is_empty() { Ok(Learned::default()) } else { self.take(entries) }
    }

    /// Serves another node's comparison: returns as many differing partitions as fit in one response.
    ///
    /// Blocks on disk I/O.
    pub fn compare(&self, request: &CompareRequest) -> Result<CompareResponse, Error> {
        let of = u16::try_from(request.of_node).ok().and_then(NodeId::new);
        let scope = match (Reach::ALL.into_iter().find(|reach| *reach as u32 == request.records), of) {
            (Some(reach), _) => Scope::Records(reach),
            (None, Some(node)) => Scope::Of(node),
            (None, None) if request.aliases => Scope::Aliases,
            (None, None) => Scope::All,
        };
        let mut theirs: Vec<Option<Digest>> = vec![None; PARTITIONS.into()];
        if scope == Scope::Aliases {
            theirs.fill(Some(Digest::default()));
        }
        for PartitionDigest { partition: number, entries, hash } in &request.partitions {
            if let Some(partition) = partition(*number) {
                theirs[partition.index()] = Some(Digest { entries: *entries, hash: *hash });
            }
        }
        let listed: Vec<_> = PartitionId::all().filter(|at| theirs[at.index()].is_some()).collect();
        let ours = self.digests(scope, &listed);
        let differing = listed.into_iter().zip(ours).filter(|(at, ours)| theirs[at.index()] != Some(*ours));
        let differing = differing.map(|(partition, _)| partition);
        if request.only_partitions {
            let partitions = differing.map(|partition| partition.get().into()).collect();
            return Ok(CompareResponse { partitions, ..CompareResponse::default() });
        }
        if let Scope::Records(reach) = scope {
            let (included, records) = self.records().read_page(reach, differing)?;
            let partitions = included.iter().map(|partition| partition.get().into()).collect();
            return Ok(CompareResponse { partitions, entries: vec![], records });
        }
        let some = self.some_of(scope, differing, ENTRIES_MAX);
        if some.is_empty() {
            return Ok(CompareResponse::default());
        }
        let entries = self.entries(scope, &some)?;
        Ok(CompareResponse {
            partitions: some.iter().map(|partition| partition.get().into()).collect(),
            entries: entries.into_iter().map(to_wire).collect(),
            records: vec![],
        })
    }

    /// Merges entries received from another node, skipping kinds that this release does not know.
    ///
    /// Blocks on disk I/O.
    pub fn take(&self, entries: Vec<DictionaryEntry>) -> Result<Learned, Error> {
        // Names are read from all shards, so entries that another node has written need no second copy.
        let (stored, fresh): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.is_stored);
        let mut learned = Learned::default();
        for (entries, is_stored) in [(stored, true), (fresh, false)] {
            let kind = |number: u32| u8::try_from(number).ok().and_then(Kind::from_number);
            let known =
                entries.into_iter().filter_map(|DictionaryEntry { kind: number, id, name, .. }| {
                    Some(Entry { kind: kind(number)?, id, name })
                });
            let Learned { new, conflicts, malformed } = self.learn(&known.collect::<Vec<_>>(), is_stored)?;
            learned.new += new;
            learned.conflicts += conflicts;
            learned.malformed += malformed;
        }
        Ok(learned)
    }

    /// The leading partitions that together have at most `entries_max` local entries. Includes at least one,
    /// to guarantee progress.
    pub(super) fn some_of(
        &self,
        scope: Scope,
        partitions: impl Iterator<Item = PartitionId>,
        entries_max: u32,
    ) -> Vec<PartitionId> {
        let mut entries = 0_u32;
        let mut some = Vec::new();
        for partition in partitions {
            entries = entries.saturating_add(self.digest_of(scope, partition).entries);
            if entries > entries_max && !some.is_empty() {
                break;
            }
            some.push(partition);
        }
        some
    }

    /// All entries in a scope of these partitions, and whether each is definitely in ClickHouse. Blocks on a
    /// scan of the whole dictionary.
    pub(super) fn entries(
        &self,
        scope: Scope,
        partitions: &[PartitionId],
    ) -> Result<Vec<(Entry, bool)>, Error> {
        let wanted: HashSet<_> = partitions.iter().copied().collect();
        if scope == Scope::Aliases {
            return Ok(self.with_state(self.inner.digests.aliased(&wanted)));
        }
        let is_of = |id: u32| match scope {
            Scope::Of(node) => id >> COUNTER_BITS == u32::from(node.get()),
            Scope::All | Scope::Aliases | Scope::Records(_) => true,
        };
        let mut entries = Vec::new();
        let mut damaged = None;
        self.inner.disk.scan(ColumnFamily::IdToName, b"", |key, name| {
            match load::entry(key, name) {
                Some((kind, id, name)) if is_of(id) && wanted.contains(&partition_of(kind, &name)) => {
                    entries.push(Entry { kind, id, name: name.to_string() });
                }
                Some(_) => {}
                None => damaged = Some(Error::Corrupt(key.to_vec())),
            }
            damaged.is_none()
        })?;
        damaged.map_or_else(|| Ok(self.with_state(entries)), Err)
    }

    /// Adds whether each entry is definitely in ClickHouse. This must follow the disk read: otherwise an
    /// entry created in between would be on disk but not seen as pending.
    fn with_state(&self, entries: Vec<Entry>) -> Vec<(Entry, bool)> {
        let ids: Vec<_> = entries.iter().map(|entry| (entry.kind, entry.id)).collect();
        entries.into_iter().zip(self.inner.are_stored(&ids)).collect()
    }

    /// All IDs of a value, canonical first, and whether each is definitely in ClickHouse. Blocks on a scan of
    /// the whole kind.
    pub fn ids_of(&self, kind: Kind, name: &str) -> Result<Vec<(u32, bool)>, Error> {
        let name = truncated(name);
        let mut entries = Vec::new();
        self.inner.disk.scan(ColumnFamily::IdToName, &[kind as u8], |key, value| {
            let is_of_kind = key.first() == Some(&(kind as u8));
            if is_of_kind
                && value == name.as_bytes()
                && let Some((_, id, _)) = load::entry(key, value)
            {
                entries.push(Entry { kind, id, name: name.to_string() });
            }
            is_of_kind
        })?;
        Ok(self.with_state(entries).into_iter().map(|(entry, is_stored)| (entry.id, is_stored)).collect())
    }

    /// Up to `entries_max` entries after the given kind and ID, and whether each is definitely in ClickHouse.
    /// Blocks on disk I/O.
    pub fn entries_after(
        &self,
        (kind, id): (u8, u32),
        entries_max: usize,
    ) -> Result<Vec<(Entry, bool)>, Error> {
        let start = [&[kind][..], &(u64::from(id) + 1).to_be_bytes()].concat();
        let mut entries = Vec::new();
        let mut damaged = None;
        self.inner.disk.scan(ColumnFamily::IdToName, &start, |key, name| {
            match load::entry(key, name) {
                Some((kind, id, name)) => entries.push(Entry { kind, id, name: name.to_string() }),
                None => damaged = Some(Error::Corrupt(key.to_vec())),
            }
            damaged.is_none() && entries.len() < entries_max
        })?;
        damaged.map_or_else(|| Ok(self.with_state(entries)), Err)
    }
}

#[cfg(test)]
mod tests;
