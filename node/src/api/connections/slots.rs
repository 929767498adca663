//! The connection limit of a listener, and which connection is evicted when it is reached.
//!
//! Waiting for a free slot would let anyone close a port with idle connections, and a limit per address does
//! not help on loopback, where a local user has all of 127.0.0.0/8. So a new connection replaces the one
//! that has shown the least reason to keep it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// How often a full listener looks again for a connection that may be evicted.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Why a connection should be kept, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// No complete, accepted request is in progress.
    Idle,
    /// A request that needs no credentials is in progress.
    Public,
    /// An authorized request is in progress.
    Authorized,
    /// An authenticated agent or node. Never evicted.
    Peer,
}

/// When connections are evicted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    /// Younger connections are not evicted: they need this time to send a request. The limit divided by this
    /// is the highest rate of evictions.
    pub(super) grace: Duration,
    /// A rank with no more connections than this is spared, so higher ranks cannot crowd it out.
    pub(super) reserve: usize,
}

#[derive(Debug)]
pub(super) struct Slots {
    free: Arc<Semaphore>,
    policy: Policy,
    table: Arc<Mutex<Table>>,
}

/// The slot of a connection. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) slot: Slot,
    pub(super) evicted: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

/// A handle to change the rank of a connection. It has no effect once the connection has ended.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slot {
    table: Arc<Mutex<Table>>,
    id: u64,
}

#[derive(Debug, Default)]
struct Table {
    connections: HashMap<u64, Entry>,
    /// For each rank, the IDs of its connections by when they got it.
    ranks: [BTreeMap<u64, u64>; 4],
    /// The source of IDs and of positions in `ranks`.
    counter: u64,
}

#[derive(Debug)]
struct Entry {
    rank: Rank,
    position: u64,
    accepted: Instant,
    evicted: CancellationToken,
}

impl Slots {
    pub(super) fn new(connections_max: usize, policy: Policy) -> Self {
        Self { free: Arc::new(Semaphore::new(connections_max)), policy, table: Arc::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Takes a slot, evicting a connection if none is free. Waits while none may be evicted.
    pub(super) async fn acquire(&self) -> Lease {
        let permit = loop {
            let free = Arc::clone(&self.free).acquire_owned();
            if !self.is_full() || self.evict() {
                break free.await;
            }
            if let Ok(permit) = tokio::time::timeout(RETRY_INTERVAL, free).await {
                break permit;
            }
        };
        let evicted = CancellationToken::new();
        let mut table = lock(&self.table);
        let id = table.counter;
        table.insert(
            id,
            Entry { rank: Rank::Idle, position: 0, accepted: Instant::now(), evicted: evicted.clone() },
        );
        let slot = Slot { table: Arc::clone(&self.table), id };
        Lease { slot, evicted, _permit: permit.expect("the semaphore is never closed") }
    }

    /// Evicts the connection that has had the lowest rank for the longest time. False if none may be evicted.
    fn evict(&self) -> bool {
        let Policy { grace, reserve } = self.policy;
        let mut table = lock(&self.table);
        let now = Instant::now();
        let is_old = |id: &u64| table.connections.get(id).is_some_and(|entry| now - entry.accepted >= grace);
        let rank = table.ranks[..Rank::Peer as usize].iter().find(|rank| rank.len() > reserve);
        let victim = rank.and_then(|rank| rank.values().copied().find(is_old));
        let Some(entry) = victim.and_then(|id| table.remove(id)) else { return false };
        entry.evicted.cancel();
        true
    }
}

impl Slot {
    pub(crate) fn set(&self, rank: Rank) {
        let mut table = lock(&self.table);
        if let Some(entry) = table.remove(self.id) {
            table.insert(self.id, Entry { rank, ..entry });
        }
    }

    /// Like [`Self::set`], but keeps a higher rank.
    pub(crate) fn raise(&self, rank: Rank) {
        let mut table = lock(&self.table);
        if let Some(entry) = table.remove(self.id) {
            table.insert(self.id, Entry { rank: rank.max(entry.rank), ..entry });
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        lock(&self.slot.table).remove(self.slot.id);
    }
}

impl Table {
    fn insert(&mut self, id: u64, entry: Entry) {
        self.counter += 1;
        self.ranks[entry.rank as usize].insert(self.counter, id);
        self.connections.insert(id, Entry { position: self.counter, ..entry });
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.connections.remove(&id)?;
        self.ranks[entry.rank as usize].remove(&entry.position);
        Some(entry)
    }
}

fn lock(table: &Mutex<Table>) -> MutexGuard<'_, Table> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::{Rank::*, *};

    #[tokio::test]
    async fn the_oldest_connection_of_the_lowest_rank_above_its_reserve_is_evicted() {
        let hour = Duration::from_secs(3_600);
        for (ranks, grace, reserve, expected) in [
            (vec![Authorized, Public, Idle, Idle], Duration::ZERO, 1, Some(2)),
            (vec![Authorized, Public, Public, Idle], Duration::ZERO, 1, Some(1)),
            (vec![Idle, Authorized, Authorized, Public], Duration::ZERO, 1, Some(1)),
            (vec![Peer, Peer, Idle], Duration::ZERO, 0, Some(2)),
            (vec![Peer, Peer], Duration::ZERO, 0, None),
            (vec![Idle, Idle], hour, 0, None),
        ] {
            let slots = Slots::new(ranks.len(), Policy { grace, reserve });
            let mut leases = Vec::new();
            for rank in &ranks {
                let lease = slots.acquire().await;
                lease.slot.set(*rank);
                lease.slot.raise(Idle);
                leases.push(lease);
            }
            assert_eq!(slots.evict(), expected.is_some(), "{ranks:?}");
            assert_eq!(leases.iter().position(|lease| lease.evicted.is_cancelled()), expected, "{ranks:?}");
        }
    }
}
