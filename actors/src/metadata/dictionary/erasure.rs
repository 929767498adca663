//! Tag values that an operator has erased.
//!
//! Their IDs are a replicated setting, so a node that is down or restored forgets them too, and no node
//! learns them again. A value that reappears in rows gets a new ID.

use std::{
    collections::HashSet,
    sync::{Arc, PoisonError},
};

use metaflow_schema::enums::Kind;

use super::{Dictionary, Error};
use crate::local_state::ColumnFamily;
use crate::metadata::records::{
    Record,
    settings::{self, SettingsMap},
};

const KEY: &str = "erased/";
/// Keeps a setting within its size limit.
const SETTING_IDS: usize = 10_000;

/// All erased IDs.
pub fn erased_ids(settings: &SettingsMap) -> Vec<(Kind, u32)> {
    let own = settings.range(KEY.to_owned()..).take_while(|(key, _)| key.starts_with(KEY));
    let pairs = own.flat_map(|(_, body)| serde_json::from_str::<Vec<(u8, u32)>>(body).unwrap_or_default());
    pairs.filter_map(|(kind, id)| Some((Kind::from_number(kind)?, id))).collect()
}

impl Dictionary {
    /// Records that these IDs are erased. Blocks on disk I/O. Returns the records to send to other nodes.
    pub fn record_erasure(&self, ids: &[(Kind, u32)]) -> Result<Vec<Record>, settings::Error> {
        let write = |ids: &[(Kind, u32)]| {
            let key = format!("{KEY}{}/{}", self.inner.config.node_id.get(), self.records().next_counter());
            let pairs = Vec::from_iter(ids.iter().map(|(kind, id)| (*kind as u8, *id)));
            (key, Some(serde_json::to_string(&pairs).expect("it has only numbers")))
        };
        self.records().update_settings(|_| Ok(ids.chunks(SETTING_IDS).map(write).collect()))
    }

    /// When this grows, whoever holds IDs must look them up again.
    pub fn erased_count(&self) -> usize {
        // Waits for `forget`, before whose end a lookup could still return an erased ID.
        let _allocator = self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        self.inner.erased.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Removes the values of these IDs from memory and from the disk's files. Blocks on disk I/O.
    pub fn forget(&self, ids: &[(Kind, u32)]) -> Result<(), Error> {
        let allocator = self.inner.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        self.inner.erased.lock().unwrap_or_else(PoisonError::into_inner).extend(ids);
        let mut known = Vec::new();
        for &(kind, id) in HashSet::<&(Kind, u32)>::from_iter(ids) {
            known.extend(self.resolve(kind, id)?.map(|name| (kind, id, Arc::from(name))));
        }
        if known.is_empty() {
            return Ok(());
        }
        self.remove(&known)?;
        drop(allocator);
        for family in [ColumnFamily::IdToName, ColumnFamily::NameToId] {
            self.inner.disk.reclaim(family)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::local_state::{Disk, Memory};
    use crate::metadata::dictionary::{Config, Entry, NodeId};

    #[test]
    fn an_erased_value_is_forgotten_by_every_node_and_not_learned_again() {
        let [one, other] = [1, 2].map(|node_id| {
            let config = Config::new(NodeId::new(node_id).unwrap());
            Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new()).unwrap()
        });
        let (kind, name) = (Kind::Endpoint, "/orders/483920");
        let id = one.id(kind, name).unwrap();
        let entries = [Entry { kind, id, name: name.to_owned() }];
        other.learn(&entries, true).unwrap();
        other.records().merge(one.record_erasure(&[(kind, id)]).unwrap()).unwrap();
        for node in [&one, &other] {
            let erased = erased_ids(&node.records().settings().borrow());
            node.forget(&erased).unwrap();
            node.clear_recently_collected();
            assert_eq!(node.learn(&entries, false).unwrap().new, 0);
            assert_eq!((node.lookup(kind, name), node.resolve(kind, id).unwrap()), (None, None));
        }
        assert_ne!(one.id(kind, name).unwrap(), id);
    }
}
