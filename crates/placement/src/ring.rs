//! The candidate nodes for a key, in its preference order. No other file uses `consistent_hash`.

use std::{
    collections::HashMap,
    hash::{Hash, Hasher},
};

use consistent_hash::{Candidates, Node, RingHash, StaticHashRing};

use super::{
    hash::{Point, STRATA, pair, virtual_point},
    view::Member,
};

/// Candidates to scan on the full ring for a node in another zone, before building a ring of just the other
/// zones. That only happens if those zones have few of the nodes, so the extra ring is small.
const WALK_MAX: usize = 64;

/// A node's capacity as a percentage of its share.
const CAPACITY_PERCENT: u64 = 105;
/// Capacities are rounded down for shares of at least this size. Below it, one key is close to one percent,
/// and rounding down would leave most nodes full and make a change move several times as many keys.
const ROUND_DOWN_FROM: u64 = 128;

/// Index of a node in its pool.
pub(crate) type Slot = u16;

/// A consistent hash ring: adding or removing a member never changes the relative order of the others for any
/// key.
pub(crate) struct Ring(StaticHashRing<'static, u64, Slot, Strata>);

impl Ring {
    /// Builds a ring from `(key, slot, weight)` tuples.
    pub(crate) fn new(nodes: impl Iterator<Item = (u64, Slot, u8)>) -> Self {
        Self(StaticHashRing::new(
            Strata,
            nodes
                .map(|(key, slot, weight)| Node::new(key).value(slot).quantity(STRATA * usize::from(weight))),
        ))
    }

    /// All nodes, most preferred first.
    pub(crate) fn order(&self, point: Point) -> Order<'_> {
        Order(self.0.calc_candidates(&point))
    }
}

pub(crate) struct Order<'a>(Candidates<'a, u64, Slot>);

impl Iterator for Order<'_> {
    type Item = Slot;

    fn next(&mut self) -> Option<Slot> {
        self.0.next().map(|node| node.value)
    }
}

/// The nodes that share the keys of one table.
pub(crate) struct Pool<'a> {
    /// Sorted by ID. A [`Slot`] indexes into this.
    pub(crate) members: Vec<&'a Member>,
    /// Each member's zone index.
    zones: Vec<u16>,
    zone_count: usize,
    pub(crate) ring: Ring,
    /// Cached rings that exclude certain zones.
    rings_excluding: HashMap<Vec<u16>, Ring>,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(members: Vec<&'a Member>) -> Self {
        let mut numbers = HashMap::new();
        let zones = members
            .iter()
            .map(|member| {
                let next = numbers.len() as u16;
                *numbers.entry((member.region.as_str(), member.zone.as_str())).or_insert(next)
            })
            .collect();
        let zone_count = numbers.len();
        let ring = ring_of(&members, |_| true);
        Self { members, zones, zone_count, ring, rings_excluding: HashMap::new() }
    }

    /// How many of `keys` each member may take: its weighted share plus 5%. The total is at least `keys`.
    pub(crate) fn capacities(&self, keys: u16) -> Vec<u16> {
        let weight: u64 = self.members.iter().map(|member| u64::from(member.weight())).sum();
        let capacity = |member: &&Member| {
            let part = u64::from(keys) * u64::from(member.weight());
            let (above, whole) = (part * CAPACITY_PERCENT, 100 * weight);
            let capacity =
                if part >= weight * ROUND_DOWN_FROM { above / whole } else { above.div_ceil(whole) };
            capacity.min(u64::from(keys)) as u16
        };
        self.members.iter().map(capacity).collect()
    }

    /// The next fallback after `chosen`: the key's most preferred member in an unused zone, else outside the
    /// primary's zone, else anywhere.
    pub(crate) fn next_fallback(&mut self, point: Point, chosen: &[Slot]) -> Option<Slot> {
        let mut used: Vec<u16> = chosen.iter().map(|&slot| self.zones[usize::from(slot)]).collect();
        let first = used.first().copied();
        used.sort_unstable();
        used.dedup();
        if used.len() < self.zone_count {
            return self.find(point, &used, chosen);
        }
        let beside = first.and_then(|zone| self.find(point, &[zone], chosen));
        beside.or_else(|| self.find(point, &[], chosen))
    }

    /// The most preferred member that is outside these zones and not in `chosen`.
    fn find(&mut self, point: Point, not_in: &[u16], chosen: &[Slot]) -> Option<Slot> {
        let Self { members, zones, ring, rings_excluding, .. } = self;
        let outside = |slot: Slot| !not_in.contains(&zones[usize::from(slot)]);
        let fits = |slot: &Slot| outside(*slot) && !chosen.contains(slot);
        if let Some(slot) = ring.order(point).take(WALK_MAX).find(fits) {
            return Some(slot);
        }
        if members.len() <= WALK_MAX {
            return None;
        }
        let ring = rings_excluding.entry(not_in.to_vec()).or_insert_with(|| ring_of(members, outside));
        ring.order(point).find(fits)
    }
}

/// A ring of a subset of the members. Their relative order is the same on every ring.
pub(crate) fn ring_of(members: &[&Member], included: impl Fn(Slot) -> bool) -> Ring {
    let nodes = members.iter().zip(0..).filter(|&(_, slot)| included(slot));
    Ring::new(nodes.map(|(member, slot)| (u64::from(member.node_id.get()), slot, member.weight())))
}

/// The ring's hash function: a key is its own position ([`Point`]), and nodes are positioned by
/// [`virtual_point`].
#[derive(Debug, Clone, Copy)]
struct Strata;

impl RingHash for Strata {
    fn hash_item<T: Hash>(&self, item: &T) -> u64 {
        let mut hasher = IdentityHasher(0);
        item.hash(&mut hasher);
        hasher.finish()
    }

    fn hash_vnode<K: Hash>(&self, node_key: &K, vnode_seq: usize) -> u64 {
        virtual_point(self.hash_item(node_key), vnode_seq as u64)
    }
}

/// An identity hasher for a single integer. Bytes and further integers are mixed in, so that any type has a
/// stable hash.
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(u64::from(byte));
        }
    }

    fn write_u8(&mut self, i: u8) {
        self.write_u64(u64::from(i));
    }

    // The default methods use native byte order.
    fn write_u16(&mut self, i: u16) {
        self.write_u64(u64::from(i));
    }

    fn write_u32(&mut self, i: u32) {
        self.write_u64(u64::from(i));
    }

    fn write_u64(&mut self, i: u64) {
        self.0 = if self.0 == 0 { i } else { pair(self.0, i) };
    }

    fn write_usize(&mut self, i: usize) {
        self.write_u64(i as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_hash_to_themselves_and_nodes_to_virtual_points() {
        for point in [0, 7 << 50, u64::MAX] {
            assert_eq!(Strata.hash_item(&Point(point)), point);
        }
        for (node, seq) in [(2, 1), (1_023, 4_000)] {
            assert_eq!(Strata.hash_vnode(&node, seq as usize), virtual_point(node, seq));
        }
    }
}
