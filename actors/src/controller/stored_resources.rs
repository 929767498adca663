//! The discovered resources (pods, services and so on) in ClickHouse, cached for the labeler and for diffing
//! later reports.
//!
//! Every node reads the same data, so all nodes label consistently and a restart loses nothing. Labels and
//! other attributes are not cached. Ended resources are kept for rows in flight: for [`RETENTION_SECONDS`],
//! and at most [`ENDED_MAX`] of them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use metaflow_schema::{enums::Kind, epochs};

use super::{Core, Error};
use crate::labeler::{ResourceKey, ResourceTags};
use crate::metadata::dictionary::{self, Dictionary};
use crate::metadata::resources::{DiscoveryInfo, Key, Resource, Resources};

const RETENTION_SECONDS: u32 = 3_600;
const ENDED_MAX: usize = 100_000;
/// Maximum cached resources: a few hundred megabytes.
const RESOURCES_MAX: usize = 500_000;

#[derive(Debug, Default)]
pub(super) struct StoredResources {
    known: HashMap<Key, CachedResource>,
    /// Ended resources, ordered by end time.
    ended: BTreeSet<(u32, Key)>,
    /// Number of live resources, by provider.
    present: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct CachedResource {
    source: String,
    since: u32,
    /// End time; 0 while the resource is live.
    until: u32,
    /// The epoch in which its IDs were marked as used (see [`metaflow_schema::epochs`]), and its row version.
    read: (u32, u64),
}

impl Core {
    /// Loads resources from ClickHouse, each with its version. With `reconcile`, also checks for resources
    /// that have ended but are still live in ClickHouse.
    pub(super) fn load_resources(
        &mut self,
        rows: Vec<(u64, Resource)>,
        reconcile: bool,
    ) -> Result<(), Error> {
        let now = (self.config.clock)();
        let mut changed =
            self.stored.merge(rows, epochs::epoch_of(now), &self.dictionary, &self.resources)?;
        changed.extend(self.stored.evict_ended(now, &self.resources));
        if !changed.is_empty() {
            self.snapshot.store(Arc::new(self.snapshot.load().with_resources(changed)));
            self.resources.set_provider_counts(&self.stored.present);
        }
        if reconcile {
            self.sources.missing(&self.stored).into_iter().for_each(|key| self.resources.end(key, now));
            let inherited = self.sources.inherit(&self.stored);
            inherited.into_iter().for_each(|resource| self.resources.report(resource));
        }
        Ok(())
    }
}

impl StoredResources {
    /// Merges `rows` and returns the changes for the labeler.
    fn merge(
        &mut self,
        rows: Vec<(u64, Resource)>,
        epoch: u32,
        dictionary: &Dictionary,
        names: &Resources,
    ) -> Result<Vec<(ResourceKey, Option<ResourceTags>)>, dictionary::Error> {
        let is_new = |(version, resource): &(u64, Resource)| {
            let known = self.known.get(&(resource.kind, resource.key.clone()));
            // Test for inequality: the epoch goes backward if the clock is set back.
            let is_changed = |(read_epoch, read): (u32, u64)| read_epoch != epoch || read < *version;
            known.map_or(self.known.len() < RESOURCES_MAX, |known| is_changed(known.read))
        };
        let (new, old): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_new);
        let is_unknown = |(_, resource): &&(u64, Resource)| {
            !self.known.contains_key(&(resource.kind, resource.key.clone()))
        };
        names.count_dropped(old.iter().filter(is_unknown).count() as u64);

        let keys = |resource: &Resource| {
            let own = std::iter::once((resource.kind, resource.key.clone()));
            own.chain(resource.discovery.parents.clone()).collect::<Vec<_>>()
        };
        let wanted: Vec<Key> = new.iter().flat_map(|(_, resource)| keys(resource)).collect();
        let wanted: Vec<(Kind, &str)> = wanted.iter().map(|(kind, name)| (*kind, name.as_str())).collect();
        let mut ids = dictionary.ids(&wanted)?.into_iter();

        let mut changed = Vec::with_capacity(new.len());
        for (version, resource) in new {
            let kinds = keys(&resource).into_iter().map(|(kind, _)| kind);
            let ids = kinds.zip(ids.by_ref()).collect();
            let Resource { kind, key, name, discovery, .. } = resource;
            let DiscoveryInfo { source, parents: _, addresses, since, until } = discovery;
            names.cache_name(kind, &key, &name);
            changed.push((
                (kind, Arc::from(key.as_str())),
                Some(ResourceTags { ids, places: addresses.into(), since, until }),
            ));
            let key = (kind, key);
            if until == 0 {
                *self.present.entry(source.clone()).or_default() += 1;
            } else {
                self.ended.insert((until, key.clone()));
            }
            let known = CachedResource { source, since, until, read: (epoch, version) };
            if let Some(before) = self.known.insert(key.clone(), known) {
                self.replace(before, key, until);
            }
        }
        Ok(changed)
    }

    /// Removes a resource's previous state from the counts and the index.
    fn replace(&mut self, before: CachedResource, key: Key, until: u32) {
        if before.until == 0 {
            let present = self.present.get(&before.source).copied().unwrap_or(0);
            match present.checked_sub(1).filter(|left| *left > 0) {
                Some(left) => self.present.insert(before.source, left),
                None => self.present.remove(&before.source),
            };
        } else if before.until != until {
            self.ended.remove(&(before.until, key));
        }
    }

    /// Evicts resources that ended long ago, and the oldest ones if there are too many.
    fn evict_ended(&mut self, now: u32, names: &Resources) -> Vec<(ResourceKey, Option<ResourceTags>)> {
        let mut forgotten = Vec::new();
        while let Some((until, _)) = self.ended.first()
            && (self.ended.len() > ENDED_MAX || until.saturating_add(RETENTION_SECONDS) < now)
            && let Some((_, key)) = self.ended.pop_first()
        {
            names.evict_name(key.0, &key.1);
            forgotten.push(((key.0, Arc::from(key.1.as_str())), None));
            self.known.remove(&key);
        }
        forgotten
    }

    /// Number of live resources of a provider.
    pub(super) fn count(&self, source: &str) -> u64 {
        self.present.get(source).copied().unwrap_or(0)
    }

    /// The providers that have live resources.
    pub(super) fn sources(&self) -> impl Iterator<Item = &String> {
        self.present.keys()
    }

    /// A live resource's start time.
    pub(super) fn since(&self, key: &Key) -> Option<u32> {
        self.known.get(key).filter(|known| known.until == 0).map(|known| known.since)
    }

    /// The provider that owns a live resource.
    pub(super) fn source(&self, key: &Key) -> Option<&str> {
        self.known.get(key).filter(|known| known.until == 0).map(|known| known.source.as_str())
    }

    pub(super) fn is_live_in(&self, key: &Key, source: &str) -> bool {
        self.source(key) == Some(source)
    }

    /// A provider's live resources according to ClickHouse.
    pub(super) fn present<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Key> {
        let present = self.known.iter().filter(move |(_, known)| known.until == 0 && known.source == source);
        present.map(|(key, _)| key)
    }
}
