//! Keeps the names of containers on disk while the store takes none.
//!
//! All other resources are reported again after a restart. A container that has ended is not, although its
//! rows are still in the WAL.

use std::collections::{BTreeMap, HashSet};

use metaflow_schema::enums::Kind;

use super::{DiscoveryInfo, Resource, Resources};
use crate::local_state::{Changes, ColumnFamily, Disk, Durability, Error};

/// Followed by a container's key.
const PREFIX: &[u8] = b"unstored-container/";

/// A container's name, disambiguator, detail and attributes.
type Saved = (String, String, String, BTreeMap<String, String>);

/// The containers that have waited since the buffer was last stored completely. Calls block.
pub struct Unstored {
    disk: Disk,
    resources: Resources,
    keys: HashSet<String>,
}

impl Unstored {
    /// Reports the containers that an earlier process has left.
    pub fn load(disk: Disk, resources: Resources) -> Result<Self, Error> {
        let (mut keys, mut containers) = (HashSet::new(), vec![]);
        disk.scan(ColumnFamily::Meta, PREFIX, |key, value| {
            let Some(key) = key.strip_prefix(PREFIX) else { return false };
            let key = String::from_utf8_lossy(key).into_owned();
            keys.insert(key.clone());
            match serde_json::from_slice::<Saved>(value) {
                Ok((name, disambiguator, detail, attributes)) => {
                    let (kind, discovery) = (Kind::Container, DiscoveryInfo::default());
                    containers.push(Resource {
                        kind,
                        key,
                        name,
                        disambiguator,
                        detail,
                        attributes,
                        discovery,
                    });
                }
                Err(_) => resources.count_dropped(1),
            }
            true
        })?;
        resources.requeue(containers);
        Ok(Self { disk, resources, keys })
    }

    /// Adds the containers that are waiting.
    pub fn save(&mut self) -> Result<(), Error> {
        let is_new = |it: &&Resource| {
            it.kind == Kind::Container && it.discovery.source.is_empty() && !self.keys.contains(&it.key)
        };
        let new = Vec::from_iter(self.resources.lock().waiting.values().filter(is_new).cloned());
        let mut changes = Changes::default();
        for Resource { key, name, disambiguator, detail, attributes, .. } in &new {
            let saved = serde_json::to_vec(&(name, disambiguator, detail, attributes)).unwrap_or_default();
            changes.put(ColumnFamily::Meta, [PREFIX, key.as_bytes()].concat(), saved);
        }
        if !changes.is_empty() {
            self.disk.write(changes, Durability::Synced)?;
        }
        self.keys.extend(new.into_iter().map(|it| it.key));
        Ok(())
    }

    /// Call this when nothing is waiting any more.
    pub fn clear(&mut self) -> Result<(), Error> {
        let mut changes = Changes::default();
        self.keys
            .iter()
            .for_each(|key| changes.delete(ColumnFamily::Meta, [PREFIX, key.as_bytes()].concat()));
        if !changes.is_empty() {
            self.disk.write(changes, Durability::Written)?;
        }
        self.keys.clear();
        Ok(())
    }
}
