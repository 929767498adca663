//! Assigns a primary and fallbacks to each key (an agent shard or a dictionary partition).
//!
//! Primaries use consistent hashing with bounded loads (Mirrokni, Thorup, Zadimoghaddam 2018); fallbacks are
//! chosen by zone.
//!
//! Keys are assigned in rounds: each key first tries its preferred node, those that found it full then try
//! their second choice, and so on. Compared with assigning key by key, more keys stay on their preferred
//! node, so a membership change moves fewer.

use super::{
    Load,
    hash::Point,
    ring::{Pool, Slot},
};

/// The stride in which keys are visited. With few nodes, adjacent keys prefer the same ones, so striding
/// keeps the displaced keys from all being adjacent. Odd, so that every key is visited.
const STRIDE: u16 = 0x9e37;

/// Each key's primary and fallbacks, as node IDs; 0 means none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Table<const N: usize> {
    pub(crate) rows: Vec<[u16; N]>,
    pub(crate) loads: Vec<Load>,
}

impl<const N: usize> Table<N> {
    /// Fills the first `listed` entries of each row, as far as there are nodes. `keys` must be a power of
    /// two.
    pub(crate) fn new(pool: &mut Pool<'_>, keys: u16, listed: usize) -> Self {
        let mut rows = vec![[0; N]; usize::from(keys)];
        let capacities = pool.capacities(keys);
        let first = primaries(pool, keys, &capacities);
        let mut loads: Vec<_> = pool
            .members
            .iter()
            .zip(capacities)
            .map(|(member, capacity)| Load { node_id: member.node_id, first: 0, capacity })
            .collect();
        for ((at, row), first) in (0..).zip(&mut rows).zip(first) {
            let Some(first) = first else { continue };
            loads[usize::from(first)].first += 1;
            let point = Point::even(at, keys);
            let mut chosen = vec![first];
            while chosen.len() < listed.min(N) {
                let Some(next) = pool.next_fallback(point, &chosen) else { break };
                chosen.push(next);
            }
            for (owner, slot) in row.iter_mut().zip(chosen) {
                *owner = pool.members[usize::from(slot)].node_id.get();
            }
        }
        Self { rows, loads }
    }
}

/// Each key's primary; `None` only if the pool is empty.
fn primaries(pool: &Pool<'_>, keys: u16, capacities: &[u16]) -> Vec<Option<Slot>> {
    let mut remaining = capacities.to_vec();
    let mut assigned = vec![None; usize::from(keys)];
    let mut try_assign = |key: u16, slot: Slot| {
        let free = remaining[usize::from(slot)] > 0;
        if free {
            remaining[usize::from(slot)] -= 1;
            assigned[usize::from(key)] = Some(slot);
        }
        free
    };
    let mut waiting = Vec::new();
    for at in 0..keys {
        let key = at.wrapping_mul(STRIDE) & (keys - 1);
        let mut order = pool.ring.order(Point::even(key, keys));
        if order.next().is_some_and(|slot| !try_assign(key, slot)) {
            waiting.push((key, order));
        }
    }
    // A key would drop out after trying every node, but total capacity exceeds the number of keys.
    while !waiting.is_empty() {
        waiting.retain_mut(|(key, order)| order.next().is_some_and(|slot| !try_assign(*key, slot)));
    }
    assigned
}
