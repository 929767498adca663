//! Stores ID range claims ([`ClaimStore`]) in a ClickHouse table, one row per claim. Claims are read
//! from all servers that respond, so two claimants see each other if they reach any server in common.

use std::{collections::HashSet, ops::Range};

use metaflow_schema::ddl::ID_RANGES;

use super::{Error, Store, gaps::Part};
use crate::metadata::dictionary::{ClaimStore, NodeId};

/// The claims for one node ID.
#[derive(Debug)]
pub struct IdRanges {
    store: Store,
    node: u16,
}

impl Store {
    pub fn id_ranges(&self, node: NodeId) -> IdRanges {
        IdRanges { store: self.clone(), node: node.get() }
    }

    /// The claims on node IDs themselves, which are the ranges of the unused node ID 0.
    pub fn node_id_claims(&self) -> IdRanges {
        IdRanges { store: self.clone(), node: 0 }
    }
}

impl IdRanges {
    async fn numbers<T: std::str::FromStr>(&self, sql: &str) -> Result<Vec<T>, Error> {
        let mut cells = Vec::new();
        for replica in self.store.replicas() {
            cells.extend(replica.rows(sql).await?.concat());
        }
        let read = |cell: String| {
            cell.parse()
                .map_err(|_| Error::Unknown(format!("unexpected value {cell:?} in the ID range table")))
        };
        cells.into_iter().map(read).collect()
    }
}

impl ClaimStore for IdRanges {
    type Error = Error;

    async fn highest(&self) -> Result<Option<u32>, Error> {
        let node = self.node;
        let sql = format!("SELECT number FROM {ID_RANGES} WHERE node = {node} ORDER BY number DESC LIMIT 1");
        Ok(self.numbers(&sql).await?.into_iter().max())
    }

    async fn record(&self, ranges: Range<u32>, holder: u64) -> Result<(), Error> {
        let rows: Vec<_> = ranges.map(|number| format!("({},{number},{holder})", self.node)).collect();
        let sql = format!("INSERT INTO {ID_RANGES} (node, number, holder) VALUES {}", rows.join(","));
        self.store.write_everywhere(Part::IdRanges, &sql).await
    }

    async fn holders(&self, ranges: Range<u32>) -> Result<HashSet<u64>, Error> {
        let sql = format!(
            "SELECT DISTINCT holder FROM {ID_RANGES} WHERE node = {} AND number >= {} AND number < {}",
            self.node, ranges.start, ranges.end
        );
        Ok(self.numbers(&sql).await?.into_iter().collect())
    }
}
