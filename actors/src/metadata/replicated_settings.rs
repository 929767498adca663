//! Replicated settings: small operator-defined values that every node stores, where the last writer wins.
//!
//! No consensus is needed. A node writes locally, with a stamp higher than any it has seen, and notifies the
//! others. Concurrent writes are resolved by stamp alone, so nodes that have seen the same writes converge.
//! Anti-entropy compares per-bucket digests (see [`ReplicatedSettings::digests`]). Limits: [`SETTINGS_MAX`],
//! [`BODY_BYTES_MAX`]. A disk error leaves the state unchanged. Not covered here: the meaning of a setting
//! (`groups`) and the transport (`node`).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::local_state::{self, Changes, ColumnFamily, Disk, Durability};
use crate::metadata::ids::NodeId;
use crate::metadata::placement::string_hash;

/// Allows an assignment for each of 100,000 agents, and as many settings again.
pub const SETTINGS_MAX: usize = 250_000;
/// Small enough that several fit in one message between nodes.
pub const BODY_BYTES_MAX: usize = 256 << 10;
pub const KEY_BYTES_MAX: usize = 512;
/// Digest buckets: few enough to send every second, and enough that a mismatch involves few settings.
pub const BUCKETS: usize = 64;
/// Higher stamps can only come from a bug. Accepting one would leave no room for later writes.
const COUNTER_MAX: u64 = 1 << 48;

/// The logical timestamp of a write. The greater one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    pub counter: u64,
    pub node: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicatedSetting {
    pub key: String,
    pub stamp: Stamp,
    /// `None` is a tombstone, kept so that no node resurrects the setting.
    pub body: Option<String>,
}

impl ReplicatedSetting {
    /// Compares stamps. Two nodes with the same node ID can produce equal stamps, in which case the body
    /// breaks the tie.
    fn wins_over(&self, other: &Self) -> bool {
        (self.stamp, &self.body) > (other.stamp, &other.body)
    }

    fn hash(&self) -> u64 {
        let Self { key, stamp, body } = self;
        let body = string_hash(u64::from(stamp.node), body.as_deref().unwrap_or("\0"));
        string_hash(stamp.counter ^ body, key)
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.body.as_ref().map_or(0, String::len) + 32
    }

    fn is_valid(&self) -> bool {
        self.key.len() <= KEY_BYTES_MAX
            && self.body.as_ref().is_none_or(|body| body.len() <= BODY_BYTES_MAX)
            && self.stamp.counter <= COUNTER_MAX
    }

    fn encode(&self) -> Vec<u8> {
        let Self { key: _, stamp, body } = self;
        let head = [&stamp.counter.to_be_bytes()[..], &stamp.node.to_be_bytes(), &[u8::from(body.is_some())]];
        [&head.concat(), body.as_deref().unwrap_or("").as_bytes()].concat()
    }

    fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (counter, rest) = value.split_first_chunk()?;
        let (node, rest) = rest.split_first_chunk()?;
        let (has_body, body) = rest.split_first()?;
        Some(Self {
            key: String::from_utf8(key.to_vec()).ok()?,
            stamp: Stamp { counter: u64::from_be_bytes(*counter), node: u16::from_be_bytes(*node) },
            body: (*has_body == 1).then(|| String::from_utf8(body.to_vec()).ok()).flatten(),
        })
    }
}

fn bucket(key: &str) -> usize {
    (string_hash(0, key) % BUCKETS as u64) as usize
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to persist the setting")]
    Disk(#[from] local_state::Error),
    #[error("{0:?} exceeds the size limit for a replicated setting")]
    TooLarge(String),
    #[error("the limit of {SETTINGS_MAX} replicated settings has been reached")]
    Full,
}

/// A key and its new body, or `None` to delete it.
pub type Write = (String, Option<String>);

/// This node's replica of the settings. Clones share the same state.
#[derive(Clone)]
pub struct ReplicatedSettings {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Disk,
    own: u16,
    settings: Mutex<SettingsMap>,
    changes: watch::Sender<u64>,
    /// Cached digests, with the change counter at which they were computed.
    digests: Mutex<Option<(u64, Vec<u64>)>>,
}

/// All settings, in memory. The map is small and is reread in full on every change.
pub type SettingsMap = BTreeMap<String, ReplicatedSetting>;

impl ReplicatedSettings {
    /// Loads the settings. Blocks on disk I/O.
    pub fn open(disk: Disk, own: NodeId) -> Result<Self, local_state::Error> {
        let mut settings = SettingsMap::new();
        disk.scan(ColumnFamily::Settings, b"", |key, value| {
            match ReplicatedSetting::decode(key, value) {
                Some(document) => {
                    settings.insert(document.key.clone(), document);
                }
                None => tracing::warn!(key = %key.escape_ascii(), "skipping an unreadable setting on disk"),
            }
            true
        })?;
        let (changes, _) = watch::channel(0);
        Ok(Self {
            inner: Arc::new(Inner {
                disk,
                own: own.get(),
                settings: Mutex::new(settings),
                changes,
                digests: Mutex::default(),
            }),
        })
    }

    fn lock(&self) -> MutexGuard<'_, SettingsMap> {
        self.inner.settings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A counter that increases with every change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    pub fn read<T>(&self, look: impl FnOnce(&SettingsMap) -> T) -> T {
        look(&self.lock())
    }

    /// Applies the writes that `plan` derives from the current state, under the lock. Blocks until they are
    /// durable. Returns the settings to send to other nodes.
    pub fn update<E: From<Error>>(
        &self,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, E>,
    ) -> Result<Vec<ReplicatedSetting>, E> {
        let mut settings = self.lock();
        let writes = plan(&settings)?;
        let counter = settings.values().map(|document| document.stamp.counter).max().unwrap_or(0) + 1;
        let stamp = Stamp { counter, node: self.inner.own };
        let documents: Vec<ReplicatedSetting> =
            writes.into_iter().map(|(key, body)| ReplicatedSetting { key, stamp, body }).collect();
        if let Some(document) = documents.iter().find(|document| !document.is_valid()) {
            return Err(Error::TooLarge(document.key.clone()).into());
        }
        self.persist(&mut settings, &documents).map_err(E::from)?;
        Ok(documents)
    }

    /// Merges another node's settings and returns how many were newer. Blocks on disk I/O.
    pub fn merge(&self, documents: Vec<ReplicatedSetting>) -> Result<usize, Error> {
        let mut settings = self.lock();
        let newer: Vec<ReplicatedSetting> = documents
            .into_iter()
            .filter(|document| document.is_valid())
            .filter(|document| settings.get(&document.key).is_none_or(|own| document.wins_over(own)))
            .collect();
        self.persist(&mut settings, &newer)?;
        Ok(newer.len())
    }

    fn persist(&self, settings: &mut SettingsMap, documents: &[ReplicatedSetting]) -> Result<(), Error> {
        if documents.is_empty() {
            return Ok(());
        }
        let fresh = documents.iter().filter(|document| !settings.contains_key(&document.key)).count();
        if settings.len() + fresh > SETTINGS_MAX {
            return Err(Error::Full);
        }
        let mut changes = Changes::default();
        for document in documents {
            changes.put(ColumnFamily::Settings, document.key.as_bytes(), document.encode());
        }
        self.inner.disk.write(changes, Durability::Synced)?;
        settings.extend(documents.iter().map(|document| (document.key.clone(), document.clone())));
        self.inner.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// One digest per bucket. Nodes with the same settings have the same digests.
    pub fn digests(&self) -> Vec<u64> {
        let settings = self.lock();
        let change = *self.inner.changes.borrow();
        let mut known = self.inner.digests.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((after, digests)) = &*known
            && *after == change
        {
            return digests.clone();
        }
        let mut digests = vec![0_u64; BUCKETS];
        for document in settings.values() {
            let digest = &mut digests[bucket(&document.key)];
            *digest = digest.wrapping_add(document.hash());
        }
        *known = Some((change, digests.clone()));
        digests
    }

    /// The leading buckets that fit in `bytes_max` (at least one), and all of their settings.
    pub fn read_buckets(&self, buckets: &[usize], bytes_max: usize) -> (Vec<usize>, Vec<ReplicatedSetting>) {
        let settings = self.lock();
        let (mut included, mut documents, mut bytes) = (Vec::new(), Vec::new(), 0);
        for wanted in buckets {
            let its: Vec<&ReplicatedSetting> =
                settings.values().filter(|document| bucket(&document.key) == *wanted).collect();
            bytes += its.iter().map(|document| document.bytes()).sum::<usize>();
            if !included.is_empty() && bytes > bytes_max {
                break;
            }
            included.push(*wanted);
            documents.extend(its.into_iter().cloned());
        }
        (included, documents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node(ReplicatedSettings, tempfile::TempDir);

    fn node(number: u16) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        Node(ReplicatedSettings::open(disk, NodeId::new(number).unwrap()).unwrap(), dir)
    }

    fn write(node: &Node, key: &str, body: Option<&str>) -> Vec<ReplicatedSetting> {
        let change = (key.to_owned(), body.map(str::to_owned));
        node.0.update::<Error>(|_| Ok(vec![change])).unwrap()
    }

    /// One anti-entropy round between two nodes.
    fn sync(one: &Node, other: &Node) {
        let (mine, theirs) = (one.0.digests(), other.0.digests());
        let differing: Vec<usize> = (0..BUCKETS).filter(|at| mine[*at] != theirs[*at]).collect();
        let (buckets, documents) = other.0.read_buckets(&differing, usize::MAX);
        one.0.merge(documents).unwrap();
        other.0.merge(one.0.read_buckets(&buckets, usize::MAX).1).unwrap();
    }

    fn bodies(node: &Node) -> Vec<(String, Option<String>)> {
        node.0.read(|settings| {
            settings.values().map(|document| (document.key.clone(), document.body.clone())).collect()
        })
    }

    #[test]
    fn partitioned_nodes_converge_in_any_order() {
        let nodes = [node(1), node(2), node(3)];
        write(&nodes[0], "a", Some("first"));
        sync(&nodes[1], &nodes[0]);
        sync(&nodes[2], &nodes[1]);
        // Partitioned: each node writes without the others seeing it.
        write(&nodes[0], "a", Some("one"));
        write(&nodes[1], "a", Some("two"));
        write(&nodes[1], "b", Some("two"));
        write(&nodes[2], "a", None);
        write(&nodes[2], "c", Some("three"));
        write(&nodes[2], "c", None);
        for (one, other) in [(0, 1), (2, 1), (0, 2), (1, 0)] {
            sync(&nodes[one], &nodes[other]);
        }
        // The highest counter wins, then the highest node: node 3 deleted "a" with the same counter as the
        // other writes.
        let all = bodies(&nodes[0]);
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(all, [("a".to_owned(), None), ("b".to_owned(), text("two")), ("c".to_owned(), None)]);
        assert_eq!((bodies(&nodes[1]), bodies(&nodes[2])), (all.clone(), all));
        assert_eq!(nodes[0].0.digests(), nodes[2].0.digests());
        // A later write wins everywhere.
        let written = write(&nodes[0], "a", Some("again"));
        assert_eq!(nodes[1].0.merge(written.clone()).unwrap(), 1);
        assert_eq!(nodes[1].0.merge(written).unwrap(), 0, "what is known changes nothing");
    }

    #[test]
    fn settings_survive_restart_and_invalid_ones_are_ignored() {
        let Node(documents, dir) = node(1);
        let one = Node(documents, dir);
        write(&one, "a", Some("é"));
        write(&one, "b", None);
        let before = bodies(&one);
        let far = Stamp { counter: u64::MAX, node: 9 };
        let near = Stamp { counter: 99, node: 9 };
        let hostile = [
            ReplicatedSetting { key: "a".to_owned(), stamp: far, body: None },
            ReplicatedSetting { key: "x".repeat(KEY_BYTES_MAX + 1), stamp: near, body: None },
            ReplicatedSetting {
                key: "a".to_owned(),
                stamp: near,
                body: Some("x".repeat(BODY_BYTES_MAX + 1)),
            },
        ];
        assert_eq!(one.0.merge(hostile.to_vec()).unwrap(), 0);
        let Node(documents, dir) = one;
        drop(documents);
        let disk = Disk::open(dir.path()).unwrap();
        let again = Node(ReplicatedSettings::open(disk, NodeId::new(1).unwrap()).unwrap(), dir);
        assert_eq!(bodies(&again), before);
    }

    #[test]
    fn buckets_are_paged_by_size() {
        let one = node(1);
        for at in 0..50 {
            write(&one, &format!("key-{at}"), Some("body"));
        }
        let mut left: Vec<usize> = (0..BUCKETS).collect();
        let (mut parts, mut seen) = (0, 0);
        while !left.is_empty() {
            let (included, documents) = one.0.read_buckets(&left, 200);
            assert!(!included.is_empty());
            left.retain(|bucket| !included.contains(bucket));
            (parts, seen) = (parts + 1, seen + documents.len());
        }
        assert!(parts > 5 && seen == 50, "{parts} parts, {seen} documents");
    }
}
