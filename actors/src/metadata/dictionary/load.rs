//! Loads the dictionary at startup from the disk and from ClickHouse's highest IDs.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use metaflow_schema::enums::Kind;
use tracing::warn;

use super::{
    COUNTER_BITS, COUNTER_MAX, Canonical, Error, NodeId,
    exchange::Digests,
    learn::{UNCONFIRMED_PREFIX, unconfirmed_key},
    meta_key,
    pending::CONFIRMED_PREFIX,
    ranges::RANGE_PREFIX,
};
use crate::local_state::{Changes, ColumnFamily, Disk, Durability};

/// Counters read from ClickHouse, kept on disk in case ClickHouse is lost after the disk was.
const FLOOR_PREFIX: &[u8] = b"dictionary/floor/";

/// A kind's number is one byte.
const KINDS: usize = 256;

#[derive(Default)]
pub(super) struct LoadedKind {
    pub ids: HashMap<Arc<str>, Canonical>,
    /// Highest counter with the node's own prefix, on disk or in ClickHouse.
    pub highest: u32,
    /// Number of non-canonical IDs.
    pub aliases: u64,
}

/// Determines which entries are confirmed to be in ClickHouse.
struct Confirmed {
    /// The node's own entries were confirmed by a different ClickHouse instance.
    by_other_store: bool,
    own: u32,
    /// Unconfirmed entries, as key suffixes.
    marked: HashSet<Vec<u8>>,
}

pub(super) struct Loaded {
    pub kinds: Vec<LoadedKind>,
    /// Entries that may be missing from ClickHouse, ordered by kind and ID.
    pub pending: Vec<(Kind, u32, Arc<str>)>,
    pub digests: Digests,
    /// The first range above those that this disk has recorded.
    pub range: u32,
}

pub(super) fn load(disk: &Disk, node_id: NodeId, store_maxima: &HashMap<Kind, u64>) -> Result<Loaded, Error> {
    let confirmed = counters(disk, CONFIRMED_PREFIX)?;
    let mut fewer = Vec::new();
    let floors = counters(disk, FLOOR_PREFIX)?;
    let mut changes = Changes::default();
    let mut loaded = Loaded {
        kinds: (0..KINDS).map(|_| LoadedKind::default()).collect(),
        pending: Vec::new(),
        digests: Digests::default(),
        range: range(disk, node_id)?,
    };
    let own = u32::from(node_id.get());
    for kind in Kind::ALL {
        let maximum = store_maxima.get(kind).map_or(0, |id| own_counter(*kind, *id, own));
        let floor = floors.get(&(*kind, own)).map_or(0, |id| id & COUNTER_MAX);
        loaded.kinds[*kind as usize].highest = maximum.max(floor);
        if maximum > floor {
            let key = meta_key(FLOOR_PREFIX, *kind, own);
            changes.put(ColumnFamily::Meta, key, node_id.id(maximum).to_be_bytes());
        }
        if let Some(known) = confirmed.get(&(*kind, own)).filter(|known| maximum < **known & COUNTER_MAX) {
            fewer.push((*kind, maximum, *known & COUNTER_MAX));
        }
    }
    // Unreferenced values are garbage-collected, so after a long downtime most kinds legitimately have fewer.
    let lost = fewer.iter().find(|(kind, ..)| !kind.is_collectable() || store_maxima.is_empty());
    if let Some((kind, store, confirmed)) = lost {
        let kind = kind.name();
        warn!(kind, store, confirmed, "ClickHouse lost dictionary entries: rewriting all of them");
    }
    if !changes.is_empty() {
        disk.write(changes, Durability::Synced)?;
    }
    let confirmed =
        Confirmed { by_other_store: lost.is_some(), own, marked: suffixes(disk, UNCONFIRMED_PREFIX)? };
    let mut corrupt = None;
    disk.scan(ColumnFamily::IdToName, b"", |key, name| match entry(key, name) {
        Some((kind, id, name)) => {
            loaded.add(kind, id, name, own, &confirmed);
            true
        }
        None => {
            corrupt = Some(Error::Corrupt(key.to_vec()));
            false
        }
    })?;
    if let Some(corrupt) = corrupt {
        return Err(corrupt);
    }
    let mut marks = Changes::default();
    for (kind, id, _) in &loaded.pending {
        if !confirmed.marked.contains(&mark(*kind, *id)) {
            marks.put(ColumnFamily::Meta, unconfirmed_key(*kind, *id), []);
        }
    }
    if !marks.is_empty() {
        disk.write(marks, Durability::Synced)?;
    }
    Ok(loaded)
}

impl Loaded {
    fn add(&mut self, kind: Kind, id: u32, name: Arc<str>, own: u32, confirmed: &Confirmed) {
        let node = id >> COUNTER_BITS;
        let loaded = &mut self.kinds[kind as usize];
        if node == own {
            loaded.highest = loaded.highest.max(id & COUNTER_MAX);
        }
        self.digests.add(kind, id, &name, loaded.ids.get(&name).map(|known| known.id));
        if !confirmed.has(kind, id) {
            self.pending.push((kind, id, Arc::clone(&name)));
        }
        // IDs are scanned in order, so a value's first ID is the smallest and thus canonical.
        let canonical = loaded.ids.entry(name).or_insert_with(|| Canonical::new(id, 0)).id;
        loaded.aliases += u64::from(canonical != id);
    }
}

impl Confirmed {
    fn has(&self, kind: Kind, id: u32) -> bool {
        let is_lost = self.by_other_store && id >> COUNTER_BITS == self.own;
        !is_lost && !self.marked.contains(&mark(kind, id))
    }
}

/// An entry's key suffix.
fn mark(kind: Kind, id: u32) -> Vec<u8> {
    [&[kind as u8], &id.to_be_bytes()[..]].concat()
}

fn range(disk: &Disk, node_id: NodeId) -> Result<u32, Error> {
    let noted = disk.get(ColumnFamily::Meta, &[RANGE_PREFIX, &node_id.get().to_be_bytes()].concat())?;
    Ok(noted.and_then(|bytes| Some(u32::from_be_bytes(bytes.try_into().ok()?))).unwrap_or(0))
}

/// The suffixes of all keys with this prefix.
fn suffixes(disk: &Disk, prefix: &[u8]) -> Result<HashSet<Vec<u8>>, Error> {
    let mut suffixes = HashSet::new();
    disk.scan(ColumnFamily::Meta, prefix, |key, _| {
        let suffix = key.strip_prefix(prefix);
        suffixes.extend(suffix.map(<[u8]>::to_vec));
        suffix.is_some()
    })?;
    Ok(suffixes)
}

/// The IDs stored under a key prefix, by kind and node.
fn counters(disk: &Disk, prefix: &[u8]) -> Result<HashMap<(Kind, u32), u32>, Error> {
    let mut counters = HashMap::new();
    disk.scan(ColumnFamily::Meta, prefix, |key, value| {
        let Some(rest) = key.strip_prefix(prefix) else { return false };
        // Treat unreadable values as unknown. The entries are then written to ClickHouse again, which is
        // harmless.
        if let Some((&[kind], node)) = rest.split_first_chunk()
            && let (Some(kind), Ok(node), Ok(id)) =
                (Kind::from_number(kind), <[u8; 4]>::try_from(node), <[u8; 4]>::try_from(value))
        {
            counters.insert((kind, u32::from_be_bytes(node)), u32::from_be_bytes(id));
        }
        true
    })?;
    Ok(counters)
}

pub(super) fn entry(key: &[u8], name: &[u8]) -> Option<(Kind, u32, Arc<str>)> {
    let (kind, id) = key.split_first()?;
    let id = u64::from_be_bytes(id.try_into().ok()?);
    Some((Kind::from_number(*kind)?, u32::try_from(id).ok()?, std::str::from_utf8(name).ok()?.into()))
}

fn own_counter(kind: Kind, id: u64, own: u32) -> u32 {
    match u32::try_from(id) {
        Ok(id) if id >> COUNTER_BITS == own => id & COUNTER_MAX,
        _ => {
            warn!(
                kind = kind.name(),
                id, "ignoring the highest ID in ClickHouse: it does not have this node's prefix"
            );
            0
        }
    }
}
