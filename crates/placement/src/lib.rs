//! Assigns 16,384 agent shards and 1,024 dictionary partitions to the nodes of a cluster.
//!
//! Placement is a pure function of the [`View`]. Each node computes it independently, and nodes with the same
//! view get the same result, so no consensus is needed. A wrong or stale view causes extra hops and aliases,
//! but never data loss.
//!
//! * Each agent gets a primary in its region, two fallbacks in other zones, and a last resort in another
//!   region. If its region has no ready node, all of them are elsewhere. Only agents that have opted in to
//!   failover send rows to another region.
//! * In each region, a partition has an owner and two replicas in other zones.
//! * A node is primary for at most 1.05 times its weighted share. For shares below 128, where one shard is
//!   close to one percent, the bound is rounded up. Fallbacks are unbounded: with unevenly sized zones, the
//!   bound conflicts with zone diversity, which matters more.
//! * A node that has not been ready for long enough is skipped if there is an alternative; see [`view`].
//!
//! Membership, and what a node does with its shards, are not covered here.

mod assign;
mod explain;
mod hash;
pub mod ids;
mod ring;
pub mod view;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use assign::Table;
pub use explain::{Candidate, Explanation, Verdict};
use hash::Point;
pub use hash::{entry_hash, partition_of, shard_of, string_hash};
use ring::{Pool, Ring, Slot};
pub use view::{Member, State, View};

use crate::ids::NodeId;

/// Agent shards per region. With 100,000 agents a shard has six, so load is balanced without moving
/// individual agents.
pub const SHARDS: u16 = 16_384;

/// Number of dictionary partitions.
pub const PARTITIONS: u16 = 1_024;

/// Maximum regions with their own table (128 KiB each). Agents in the remaining regions, in name order, use
/// their configured servers.
pub const REGIONS_MAX: usize = 64;

/// Number of in-region nodes per agent, and of nodes per partition.
const REPLICATION_FACTOR: usize = 3;

/// Cap on a region's weight (the sum of its nodes' weights) when choosing a last-resort region; enough to
/// protect small regions.
const REGION_WEIGHT_MAX: u64 = view::WEIGHT_MAX as u64;

/// A set of agents that are placed together. Less than [`SHARDS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShardId(u16);

/// A set of tag values with the same owner. Less than [`PARTITIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PartitionId(u16);

macro_rules! number {
    ($name:ident, $count:ident) => {
        impl $name {
            /// Returns `None` if `number` is out of range.
            pub const fn new(number: u16) -> Option<Self> {
                if number < $count { Some(Self(number)) } else { None }
            }

            pub fn all() -> impl Iterator<Item = Self> {
                (0..$count).map(Self)
            }

            pub const fn get(self) -> u16 {
                self.0
            }

            pub const fn index(self) -> usize {
                self.0 as usize
            }
        }
    };
}
number!(ShardId, SHARDS);
number!(PartitionId, PARTITIONS);

/// An agent's nodes, in the order in which it tries them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Servers([u16; REPLICATION_FACTOR + 1]);

impl Servers {
    /// The node that normally serves the agent.
    pub fn primary(self) -> Option<NodeId> {
        NodeId::new(self.0[0])
    }

    /// Nodes in the same region, in other zones if possible.
    pub fn fallbacks(self) -> impl Iterator<Item = NodeId> {
        self.0.into_iter().skip(1).take(REPLICATION_FACTOR - 1).filter_map(NodeId::new)
    }

    /// A node in another region, if there is one.
    pub fn last_resort(self) -> Option<NodeId> {
        NodeId::new(self.0[REPLICATION_FACTOR])
    }

    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        self.0.into_iter().filter_map(NodeId::new)
    }
}

/// The nodes that hold a partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Owners([u16; REPLICATION_FACTOR]);

impl Owners {
    pub fn owner(self) -> Option<NodeId> {
        NodeId::new(self.0[0])
    }

    pub fn holds(self, node: NodeId) -> bool {
        self.0.contains(&node.get())
    }

    pub fn replicas(self) -> impl Iterator<Item = NodeId> {
        self.iter().skip(1)
    }

    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        self.0.into_iter().filter_map(NodeId::new)
    }
}

/// A node's load in one placement table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    pub node_id: NodeId,
    /// Number of keys for which it is the primary.
    pub first: u16,
    /// Maximum number of keys that it may be assigned.
    pub capacity: u16,
}

type ShardTable = Table<{ REPLICATION_FACTOR + 1 }>;

/// The precomputed placement for one view: 128 KiB per region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// Sorted by ID, without duplicates.
    members: Vec<Member>,
    /// Tables for the regions that have a node.
    regions: BTreeMap<String, ShardTable>,
    /// The table for agents in all other regions.
    anywhere: ShardTable,
    /// Each region has its own dictionary.
    partitions: BTreeMap<String, Table<REPLICATION_FACTOR>>,
}

impl Placement {
    pub fn new(view: &View) -> Self {
        let mut members = view.members.clone();
        members.sort_unstable();
        members.dedup_by_key(|member| member.node_id);

        let mut everyone = Pool::new(pool(&members, None));
        let mut partitions = BTreeMap::new();
        for member in members.iter().filter(|member| member.state == State::Ready) {
            partitions.entry(member.region.clone()).or_insert_with(|| {
                Table::new(
                    &mut Pool::new(pool(&members, Some(&member.region))),
                    PARTITIONS,
                    REPLICATION_FACTOR,
                )
            });
        }
        let mut anywhere = Table::new(&mut everyone, SHARDS, REPLICATION_FACTOR);
        let mut regions = BTreeMap::new();
        for region in region_names(&members) {
            let inside = pool(&members, Some(region));
            let table = if inside == everyone.members {
                anywhere.clone()
            } else {
                Table::new(&mut Pool::new(inside), SHARDS, REPLICATION_FACTOR)
            };
            regions.insert(region.to_owned(), table);
        }
        add_last_resorts(&members, &mut regions, &mut anywhere);
        Self { members, regions, anywhere, partitions }
    }

    /// The nodes for a shard in this region; empty if no node is ready.
    pub fn servers(&self, region: &str, shard: ShardId) -> Servers {
        Servers(self.regions.get(region).unwrap_or(&self.anywhere).rows[shard.index()])
    }

    /// The nodes for a partition of a region's dictionary; empty if the region has no ready node.
    pub fn owners(&self, region: &str, partition: PartitionId) -> Owners {
        self.partitions.get(region).map(|table| Owners(table.rows[partition.index()])).unwrap_or_default()
    }

    /// The regions that serve their own agents.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.regions.keys().map(String::as_str)
    }

    /// The region of a member.
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        let at = self.members.binary_search_by_key(&node, |member| member.node_id).ok()?;
        Some(&self.members[at].region)
    }

    /// The region whose nodes serve the agents of `region`, if any. Nodes without a region serve all agents.
    pub fn serving_region<'a>(&self, region: &'a str) -> Option<&'a str> {
        [region, ""].into_iter().find(|region| self.regions.contains_key(*region))
    }

    /// Shard counts per node in a region, sorted by node ID. Covers all nodes if the region has none.
    pub fn shard_loads(&self, region: &str) -> &[Load] {
        &self.regions.get(region).unwrap_or(&self.anywhere).loads
    }

    /// Partition counts per owner in a region, sorted by node ID.
    pub fn partition_loads(&self, region: &str) -> &[Load] {
        self.partitions.get(region).map_or(&[], |table| &table.loads)
    }
}

/// The members that can be assigned work, in one region or in all. Ineligible members are used only if there
/// are no others.
fn pool<'a>(members: &'a [Member], region: Option<&str>) -> Vec<&'a Member> {
    let mut ready: Vec<_> = members
        .iter()
        .filter(|member| member.state == State::Ready && region.is_none_or(|region| member.region == region))
        .collect();
    if ready.iter().any(|member| member.eligible) {
        ready.retain(|member| member.eligible);
    }
    ready
}

/// The regions with a ready node, sorted by name.
fn region_names(members: &[Member]) -> Vec<&str> {
    let ready = members.iter().filter(|member| member.state == State::Ready);
    let names: BTreeSet<_> = ready.map(|member| member.region.as_str()).collect();
    names.into_iter().take(REGIONS_MAX).collect()
}

/// Adds each shard's primary from another region as its last resort. The region is chosen per shard, so the
/// agents of a failed region spread across all others.
fn add_last_resorts(
    members: &[Member],
    regions: &mut BTreeMap<String, ShardTable>,
    anywhere: &mut ShardTable,
) {
    if regions.len() < 2 {
        return;
    }
    let ring = Ring::new(regions.keys().zip(0..).map(|(name, slot)| {
        let weight: u64 = pool(members, Some(name)).iter().map(|member| u64::from(member.weight())).sum();
        (hash::region_key(name), slot, weight.min(REGION_WEIGHT_MAX) as u8)
    }));
    let first_of: Vec<Vec<u16>> =
        regions.values().map(|table| table.rows.iter().map(|row| row[0]).collect()).collect();
    let slots: BTreeMap<String, Slot> = regions.keys().cloned().zip(0..).collect();
    let home: HashMap<u16, Slot> = members
        .iter()
        .filter_map(|member| Some((member.node_id.get(), *slots.get(&member.region)?)))
        .collect();
    for shard in ShardId::all() {
        let order: Vec<Slot> =
            ring.order(Point::even(shard.get(), SHARDS)).take(REPLICATION_FACTOR + 1).collect();
        let tables = regions.values_mut().map(|table| &mut table.rows[shard.index()]);
        for row in tables.chain([&mut anywhere.rows[shard.index()]]) {
            let own = home.get(&row[0]);
            let others = order.iter().filter(|&slot| Some(slot) != own);
            let mut nodes = others.map(|&slot| first_of[usize::from(slot)][shard.index()]);
            row[REPLICATION_FACTOR] = nodes.find(|node| !row.contains(node)).unwrap_or(0);
        }
    }
}

#[cfg(test)]
mod tests;
