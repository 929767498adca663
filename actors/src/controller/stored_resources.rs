//! Publishes discovered resources (pods, services and so on) as records, and indexes the region's records for
//! the labeler and for diffing later reports.
//!
//! Records omit labels and other attributes, which only go to ClickHouse. Ended resources are kept for rows
//! in flight: for [`ENDED_TTL_SECONDS`], and at most [`ENDED_MAX`] of them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use metaflow_schema::{enums::Kind, texts::shorten};
use metaflow_wire as wire;
use prost::Message as _;

use super::{Core, Error, discovery::parse_resource};
use crate::labeler::{ResourceKey, ResourceTags};
use crate::metadata::records::{Record, Records, Topic};
use crate::metadata::resources::{DiscoveryInfo, Key, Resource, TEXT_BYTES_MAX};

const ENDED_TTL_SECONDS: u32 = 3_600;
/// Live resources are renewed every epoch, so this only applies if nobody queries their provider.
const LIVE_TTL_SECONDS: u32 = 30 * 86_400;
const ENDED_MAX: usize = 100_000;
/// Maximum indexed resources: a few hundred megabytes.
const RESOURCES_MAX: usize = 500_000;
/// Resources loaded per call; takes tens of milliseconds.
const LOAD_BATCH_SIZE: usize = 2_000;

#[derive(Debug, Default)]
pub(super) struct StoredResources {
    known: HashMap<Key, IndexedResource>,
    /// Number of live resources, by provider.
    present: BTreeMap<String, u64>,
    /// Number of ended resources.
    ended: usize,
}

#[derive(Debug)]
struct IndexedResource {
    source: String,
    since: u32,
    /// End time; 0 while the resource is live.
    until: u32,
}

impl Core {
    /// Publishes new, changed and ended resources, and queues them for ClickHouse.
    pub(super) fn publish_resources(&self, reported: Vec<Resource>, ended: Vec<Key>) -> Result<(), Error> {
        let (records, now) = (self.dictionary.records(), (self.config.clock)());
        let counter = records.next_counter();
        records.publish(reported.iter().map(|resource| encode(records, resource, counter)).collect())?;
        reported.into_iter().for_each(|resource| self.resources.report(resource));
        republish(records, ended.iter(), now)?;
        ended.into_iter().for_each(|key| self.resources.end(key, now));
        Ok(())
    }

    /// Renews the resources of the providers that this node's agents watch, and reloads all resources so that
    /// their IDs are marked as used in the new epoch.
    pub(super) fn renew_resources(&self) -> Result<(), Error> {
        let records = self.dictionary.records();
        republish(records, self.sources.watched().flat_map(|source| self.stored.present(source)), 0)?;
        Ok(records.mark_all_changed()?)
    }

    /// Loads a batch of changed records, and returns whether there may be more. With `reconcile`, then checks
    /// for resources that have ended but are still recorded as live.
    pub(super) fn refresh(&mut self, reconcile: bool) -> Result<bool, Error> {
        self.sync_candidates()?;
        let records = self.dictionary.records().clone();
        let topics = records.take_changed(LOAD_BATCH_SIZE);
        if let Err(error) = self.load(&topics) {
            records.mark_changed(topics);
            return Err(error);
        }
        let has_more = topics.len() == LOAD_BATCH_SIZE;
        if reconcile && !has_more {
            let inherited = self.sources.inherit(&self.stored);
            self.publish_resources(inherited, self.sources.missing(&self.stored))?;
        }
        Ok(has_more)
    }

    fn load(&mut self, topics: &[Vec<u8>]) -> Result<(), Error> {
        if topics.is_empty() {
            return Ok(());
        }
        let mut loaded = Vec::with_capacity(topics.len());
        for topic in topics {
            let resource = read(self.dictionary.records(), topic)?;
            loaded.extend(key_of(topic).map(|key| (key, resource)));
        }
        let resources = loaded.iter().filter_map(|(_, resource)| resource.as_ref());
        let mut ids = self.dictionary.ids(&resources.flat_map(keys).collect::<Vec<_>>())?.into_iter();
        let mut changed: Vec<(ResourceKey, Option<ResourceTags>)> = Vec::with_capacity(loaded.len());
        for (key, resource) in loaded {
            self.stored.remove(&key);
            self.resources.evict_name(key.0, &key.1);
            let tags = resource.and_then(|resource| {
                let ids = keys(&resource).map(|(kind, _)| kind).zip(ids.by_ref()).collect();
                let DiscoveryInfo { source, parents: _, addresses, since, until } = resource.discovery;
                if !self.stored.insert(key.clone(), IndexedResource { source, since, until }) {
                    self.resources.count_dropped(u64::from(until == 0));
                    return None;
                }
                self.resources.cache_name(key.0, &key.1, &resource.name);
                Some(ResourceTags { ids, matchers: addresses.into(), since, until })
            });
            changed.push(((key.0, Arc::from(key.1)), tags));
        }
        self.snapshot.store(Arc::new(self.snapshot.load().with_resources(changed)));
        self.resources.set_provider_counts(&self.stored.present);
        Ok(())
    }
}

/// A resource's own key, followed by those of its parents.
fn keys(resource: &Resource) -> impl Iterator<Item = (Kind, &str)> {
    let parents = resource.discovery.parents.iter().map(|(kind, key)| (*kind, key.as_str()));
    std::iter::once((resource.kind, resource.key.as_str())).chain(parents)
}

fn topic_of(kind: Kind, key: &str) -> Vec<u8> {
    Topic::Resource.named(&[&[kind as u8], key.as_bytes()].concat())
}

fn key_of(topic: &[u8]) -> Option<Key> {
    let [_, kind, key @ ..] = topic else { return None };
    Some((Kind::from_number(*kind)?, String::from_utf8(key.to_vec()).ok()?))
}

fn encode(records: &Records, resource: &Resource, counter: u64) -> Record {
    let DiscoveryInfo { source, parents: _, addresses, since, until } = &resource.discovery;
    let mut keys =
        keys(resource).map(|(kind, key)| wire::ResourceKey { kind: kind as u32, key: key.to_owned() });
    let mut name = resource.name.clone();
    shorten(&mut name, TEXT_BYTES_MAX);
    let places = addresses.iter().map(|address| address.to_wire()).collect();
    let inner =
        wire::Resource { key: keys.next(), name, parents: keys.collect(), places, ..Default::default() };
    let body = wire::DiscoveredResource {
        resource: Some(inner),
        source: source.clone(),
        since: *since,
        until: *until,
    };
    let ttl = if *until == 0 { LIVE_TTL_SECONDS } else { ENDED_TTL_SECONDS };
    Record {
        ttl,
        ..records.record(topic_of(resource.kind, &resource.key), counter, Some(body.encode_to_vec()))
    }
}

fn read(records: &Records, topic: &[u8]) -> Result<Option<Resource>, Error> {
    Ok(records.read(topic)?.pop().and_then(|record| {
        let wire::DiscoveredResource { resource, source, since, until } =
            wire::DiscoveredResource::decode(&*record.body?).ok()?;
        let mut resource = parse_resource(resource?, &source)?;
        (resource.discovery.since, resource.discovery.until) = (since, until);
        Some(resource)
    }))
}

/// Publishes the live ones among these resources again, with this end time.
fn republish<'a>(records: &Records, keys: impl Iterator<Item = &'a Key>, until: u32) -> Result<(), Error> {
    let (counter, mut changed) = (records.next_counter(), Vec::new());
    for (kind, key) in keys {
        if let Some(mut resource) = read(records, &topic_of(*kind, key))?.filter(|it| it.discovery.until == 0)
        {
            resource.discovery.until = until;
            changed.push(encode(records, &resource, counter));
        }
    }
    Ok(records.publish(changed)?)
}

impl StoredResources {
    /// Adds a resource that is not in the index. Returns false if there is no room for it.
    fn insert(&mut self, key: Key, resource: IndexedResource) -> bool {
        if self.known.len() >= RESOURCES_MAX || (resource.until != 0 && self.ended >= ENDED_MAX) {
            return false;
        }
        match resource.until {
            0 => *self.present.entry(resource.source.clone()).or_default() += 1,
            _ => self.ended += 1,
        }
        self.known.insert(key, resource);
        true
    }

    fn remove(&mut self, key: &Key) {
        let Some(resource) = self.known.remove(key) else { return };
        if resource.until != 0 {
            self.ended -= 1;
        } else if self.count(&resource.source) <= 1 {
            self.present.remove(&resource.source);
        } else {
            self.present.entry(resource.source).and_modify(|count| *count -= 1);
        }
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

    /// A provider's live resources.
    pub(super) fn present<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Key> {
        let present = self.known.iter().filter(move |(_, known)| known.until == 0 && known.source == source);
        present.map(|(key, _)| key)
    }
}
