//! Stores ID range claims ([`ClaimStore`]) in a ClickHouse table, one row per claim.
//!
//! Two mirrors have no majority, so each range has one of them as its arbiter, and a claim counts only if
//! that one has it. Claimants that reach different servers therefore get different ranges. Claims are still
//! read from all servers that respond, because the arbiters change with the members.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
};

use metaflow_schema::ddl::ID_RANGES;

use super::{Error, REPLICAS_MAX, Store, Topology, gaps::Part, mirror};
use crate::metadata::dictionary::{ClaimStore, NodeId};

/// Stands for the claims that an arbiter may have granted to others.
const UNKNOWN_HOLDER: u64 = u64::MAX;

/// The claims for one node ID.
#[derive(Debug)]
pub struct IdRanges {
    store: Store,
    node: u16,
}

pub fn id_ranges(store: &Store, node: NodeId) -> IdRanges {
    IdRanges { store: store.clone(), node: node.get() }
}

/// The claims on node IDs themselves, which are the ranges of the unused node ID 0.
pub fn node_id_claims(store: &Store) -> IdRanges {
    IdRanges { store: store.clone(), node: 0 }
}

impl Topology {
    /// The arbiter of a range, if there are several servers, and whether it takes writes.
    fn arbiter(&self, number: u32) -> Option<(&String, bool)> {
        let count = self.members_of(&self.own).count();
        let (url, server) = self.members_of(&self.own).nth(number as usize % count.max(1))?;
        let is_usable = server.is_reachable() && server.is_migrated() && !server.is_avoided();
        (count > 1 && !self.internal_replication).then_some((url, is_usable))
    }
}

impl ClaimStore for IdRanges {
    type Error = Error;

    fn claimable(&self, wanted: Range<u32>) -> Range<u32> {
        let topology = self.store.topology();
        let is_usable = |number: &u32| topology.arbiter(*number).is_none_or(|(_, is_usable)| is_usable);
        let Some(start) = (wanted.start..).take(2 * REPLICAS_MAX).find(is_usable) else { return wanted };
        start..start + (start..).take(wanted.len()).take_while(is_usable).count() as u32
    }

    async fn highest(&self) -> Result<Option<u32>, Error> {
        let node = self.node;
        let sql = format!("SELECT number FROM {ID_RANGES} WHERE node = {node} ORDER BY number DESC LIMIT 1");
        let mut highest = None;
        for replica in self.store.replicas() {
            highest = replica.select::<u32>(&sql).await?.into_iter().max().max(highest);
        }
        Ok(highest)
    }

    async fn record(&self, ranges: Range<u32>, holder: u64) -> Result<(), Error> {
        let rows: Vec<_> = ranges.map(|number| format!("({},{number},{holder})", self.node)).collect();
        let sql = format!("INSERT INTO {ID_RANGES} (node, number, holder) VALUES {}", rows.join(","));
        mirror::write_everywhere(&self.store, Part::IdRanges, &sql).await
    }

    async fn holders(&self, ranges: Range<u32>) -> Result<HashSet<u64>, Error> {
        let sql = format!(
            "SELECT DISTINCT holder FROM {ID_RANGES} WHERE node = {} AND number >= {} AND number < {}",
            self.node, ranges.start, ranges.end
        );
        let mut by_server = HashMap::new();
        for replica in self.store.replicas() {
            by_server.insert(replica.server(), HashSet::from_iter(replica.select::<u64>(&sql).await?));
        }
        let mut holders: HashSet<u64> = by_server.values().flatten().copied().collect();
        let topology = self.store.topology();
        let mut arbiters = ranges.filter_map(|number| Some(topology.arbiter(number)?.0.clone()));
        if !holders.is_empty() && arbiters.any(|url| by_server.get(&Some(url)) != Some(&holders)) {
            holders.insert(UNKNOWN_HOLDER);
        }
        Ok(holders)
    }
}
