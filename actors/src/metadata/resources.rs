//! Buffers resource metadata (the current names and attributes of hosts, containers and so on) for writing to
//! ClickHouse.
//!
//! The dictionary assigns an ID to a resource's key (a host's machine ID, a container's ID), which never
//! changes. Everything else can change at any time and is not stored on rows. It is reported here, and a task
//! writes it to `flow_tag.resources`, where queries use it for rows of any age. Limits: one entry per host
//! known to this node, plus [`WAITING_MAX`] unwritten resources, each bounded by [`ATTRIBUTES_MAX`] and
//! [`TEXT_BYTES_MAX`]. Anything unwritten at shutdown is reported again when agents reconnect, or by
//! [`Unstored`].

mod unstored;

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use metaflow_schema::{enums::Kind, texts::shorten};
use tokio::sync::Notify;

use crate::metadata::address_matcher::AddressMatcher;

pub use unstored::Unstored;

/// Maximum attributes per resource.
pub const ATTRIBUTES_MAX: usize = 64;
/// Maximum length of an attribute name or value.
pub const TEXT_BYTES_MAX: usize = 256;
/// Resources written per statement: at most one megabyte, if all are at their limits.
const WRITE_BATCH_SIZE: usize = 500;
/// Resources buffered while ClickHouse is unavailable: a hundred megabytes at typical sizes.
const WAITING_MAX: usize = 100_000;

/// A resource's current metadata.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Resource {
    pub kind: Kind,
    /// Its tag value in the dictionary.
    pub key: String,
    pub name: String,
    /// Distinguishes resources that have the same name.
    pub disambiguator: String,
    /// A human-readable disambiguator, shown after the name when several resources share it.
    pub detail: String,
    pub attributes: BTreeMap<String, String>,
    pub discovery: DiscoveryInfo,
}

/// The metadata that only discovery providers supply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct DiscoveryInfo {
    /// The provider, such as `kubernetes/UID`; empty for resources that agents observe directly.
    pub source: String,
    /// The keys of its parent resources, by kind.
    pub parents: BTreeMap<Kind, String>,
    /// The addresses at which it is reached.
    pub addresses: Vec<AddressMatcher>,
    /// Unix time at which it started, if its provider knows that, or else at which it was first reported.
    pub since: u32,
    /// Unix time at which it ended; 0 while it is live.
    pub until: u32,
}

/// A resource's kind and key.
pub type Key = (Kind, String);

/// The buffer of resource updates. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Resources {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    known: Mutex<Buffer>,
    updated: Notify,
    generation: AtomicU64,
    dropped_attributes: AtomicU64,
    dropped_updates: AtomicU64,
}

#[derive(Debug, Default)]
struct Buffer {
    /// Each resource's name, and a hash of its last reported metadata.
    reported: HashMap<Key, (String, u64)>,
    /// Updates that are not yet stored.
    waiting: BTreeMap<Key, Resource>,
    /// Stored resources that have since ended, with their end time.
    ended: BTreeMap<Key, u32>,
    /// Number of resources per discovery provider.
    provider_counts: BTreeMap<String, u64>,
}

impl Resources {
    /// Reports a resource's current metadata.
    pub fn report(&self, mut resource: Resource) {
        self.enforce_limits(&mut resource);
        let key = (resource.kind, resource.key.clone());
        // Skip deduplication: hashes of short-lived containers would accumulate forever, and providers only
        // report changes.
        if resource.kind.is_collectable() || !resource.discovery.source.is_empty() {
            self.enqueue(&mut self.lock(), key, resource);
            return;
        }
        let mut hasher = DefaultHasher::new();
        resource.hash(&mut hasher);
        let reported = (resource.name.clone(), hasher.finish());
        let mut known = self.lock();
        if known.reported.get(&key) != Some(&reported) {
            known.reported.insert(key.clone(), reported);
            self.enqueue(&mut known, key, resource);
        }
    }

    fn enqueue(&self, known: &mut Buffer, key: Key, resource: Resource) {
        if known.waiting.len() >= WAITING_MAX && !known.waiting.contains_key(&key) {
            self.count_dropped(1);
            return;
        }
        known.ended.remove(&key);
        known.waiting.insert(key, resource);
        self.inner.updated.notify_one();
    }

    /// Starts a new generation, because the store has lost what was reported so far.
    pub fn forget_reports(&self) {
        self.lock().reported.values_mut().for_each(|(_, hash)| *hash = 0);
        self.inner.generation.fetch_add(1, Ordering::Release);
    }

    /// When this changes, whoever reports only changes must report everything again.
    pub fn generation(&self) -> u64 {
        self.inner.generation.load(Ordering::Acquire)
    }

    /// Records that a resource ended. It keeps its name and attributes.
    pub fn end(&self, key: Key, second: u32) {
        let mut known = self.lock();
        if let Some(resource) = known.waiting.get_mut(&key) {
            resource.discovery.until = second;
        } else if known.ended.len() < WAITING_MAX {
            known.ended.insert(key, second);
        } else {
            self.count_dropped(1);
        }
        self.inner.updated.notify_one();
    }

    /// Takes a batch of ended resources with their end times.
    pub fn take_ended(&self) -> Vec<(Key, u32)> {
        let ended = &mut self.lock().ended;
        std::iter::from_fn(|| ended.pop_first()).take(WRITE_BATCH_SIZE).collect()
    }

    /// Caches the name of a resource that another node stores.
    pub fn cache_name(&self, kind: Kind, key: &str, name: &str) {
        let mut known = self.lock();
        let reported = known.reported.entry((kind, key.to_owned())).or_default();
        if reported.0 != name {
            name.clone_into(&mut reported.0);
        }
    }

    /// A resource's current name, if this node knows it.
    pub fn name(&self, kind: Kind, key: &str) -> Option<String> {
        self.lock().reported.get(&(kind, key.to_owned())).map(|(name, _)| name.clone())
    }

    /// Drops the cached name of an ended resource.
    pub(crate) fn evict_name(&self, kind: Kind, key: &str) {
        self.lock().reported.remove(&(kind, key.to_owned()));
    }

    /// Waits until there are updates to store.
    pub async fn updated(&self) {
        self.inner.updated.notified().await;
    }

    /// Takes a batch of updates to store.
    pub fn take(&self) -> Vec<Resource> {
        let waiting = &mut self.lock().waiting;
        std::iter::from_fn(|| waiting.pop_first())
            .take(WRITE_BATCH_SIZE)
            .map(|(_, resource)| resource)
            .collect()
    }

    /// Requeues updates that could not be stored, unless newer ones have arrived.
    pub fn requeue(&self, resources: Vec<Resource>) {
        let waiting = &mut self.lock().waiting;
        for resource in resources {
            waiting.entry((resource.kind, resource.key.clone())).or_insert(resource);
        }
        self.inner.updated.notify_one();
    }

    /// Requeues ended resources that could not be stored.
    pub fn requeue_ended(&self, ended: Vec<(Key, u32)>) {
        let known = &mut *self.lock();
        for (key, second) in ended {
            if !known.waiting.contains_key(&key) {
                known.ended.entry(key).or_insert(second);
            }
        }
        self.inner.updated.notify_one();
    }

    /// Attributes dropped since startup for being too long or too many.
    pub fn dropped_attributes(&self) -> u64 {
        self.inner.dropped_attributes.load(Ordering::Relaxed)
    }

    /// Resource updates dropped since startup: invalid, over a limit, or ClickHouse was unavailable for too
    /// long.
    pub fn dropped_updates(&self) -> u64 {
        self.inner.dropped_updates.load(Ordering::Relaxed)
    }

    pub(crate) fn count_dropped(&self, updated: u64) {
        self.inner.dropped_updates.fetch_add(updated, Ordering::Relaxed);
    }

    /// Number of resources per discovery provider.
    pub fn provider_counts(&self) -> BTreeMap<String, u64> {
        self.lock().provider_counts.clone()
    }

    pub(crate) fn set_provider_counts(&self, provider_counts: &BTreeMap<String, u64>) {
        self.lock().provider_counts.clone_from(provider_counts);
    }

    fn enforce_limits(&self, resource: &mut Resource) {
        let Resource { kind: _, key: _, name, disambiguator: _, detail, attributes, discovery: _ } = resource;
        for text in [name, detail] {
            shorten(text, TEXT_BYTES_MAX);
        }
        attributes.retain(|_, value| !value.is_empty());
        let before = attributes.len();
        let mut kept = 0;
        attributes.retain(|name, value| {
            let fits = name.len() <= TEXT_BYTES_MAX && value.len() <= TEXT_BYTES_MAX;
            kept += usize::from(fits);
            fits && kept <= ATTRIBUTES_MAX
        });
        self.inner.dropped_attributes.fetch_add((before - attributes.len()) as u64, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.inner.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, attributes: &[(&str, &str)]) -> Resource {
        Resource {
            kind: Kind::Host,
            key: "m-1".to_owned(),
            name: name.to_owned(),
            disambiguator: "m-1".to_owned(),
            detail: String::new(),
            attributes: attributes
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            discovery: DiscoveryInfo::default(),
        }
    }

    #[test]
    fn unchanged_metadata_is_skipped_and_the_latest_wins() {
        let resources = Resources::default();
        resources.report(host("web", &[("os", "Debian 12")]));
        let taken = resources.take();
        assert_eq!(taken, [host("web", &[("os", "Debian 12")])]);
        resources.report(host("web", &[("os", "Debian 12")]));
        assert_eq!(resources.take(), []);
        resources.report(host("shop", &[("os", "Debian 13")]));
        // ClickHouse was unavailable.
        resources.requeue(taken);
        assert_eq!(resources.take(), [host("shop", &[("os", "Debian 13")])]);
        assert_eq!(resources.name(Kind::Host, "m-1").as_deref(), Some("shop"));
    }

    #[test]
    fn excess_attributes_are_dropped_and_counted() {
        let resources = Resources::default();
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        let many: Vec<String> = (0..ATTRIBUTES_MAX + 5).map(|at| format!("label.{at:03}")).collect();
        let attributes: Vec<(&str, &str)> =
            many.iter().map(|name| (name.as_str(), "v")).chain([("a", long.as_str())]).collect();
        resources.report(host("web", &attributes));
        assert_eq!(resources.take()[0].attributes.len(), ATTRIBUTES_MAX);
        assert_eq!(resources.dropped_attributes(), 6);
    }
}
