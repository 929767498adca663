//! A semaphore that knows who holds it.
//!
//! Its two rules are those of a network switch's shared buffer, and need no list of clients. A principal may
//! hold half of what the others leave (dynamic threshold), so of eight slots the first gets four, the second
//! two, and a newcomer still finds one. A full queue drops from the principal with the most waiters (longest
//! queue drop).

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::oneshot;

use crate::Principal;

/// Clones share the capacity.
#[derive(Debug, Clone)]
pub struct Pool(Arc<Mutex<State>>);

/// Units of a pool, which are released on drop. The default holds none.
#[derive(Debug, Default)]
pub struct Lease {
    owner: Option<(Pool, Principal)>,
    units: usize,
}

#[derive(Debug, Default)]
struct State {
    capacity: usize,
    is_work_conserving: bool,
    waiting_max: usize,
    used: usize,
    held: HashMap<Principal, usize>,
    /// Oldest first.
    waiting: Vec<(Principal, oneshot::Sender<Lease>)>,
}

impl Pool {
    /// A pool without a queue.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, ..State::default() })))
    }

    /// Lets this many calls of [`Self::acquire`] wait.
    pub fn with_queue(self, waiting_max: usize) -> Self {
        self.state().waiting_max = waiting_max;
        self
    }

    /// Lets one principal hold everything. This suits short work, where a newcomer need only be next.
    pub fn work_conserving(self) -> Self {
        self.state().is_work_conserving = true;
        self
    }

    pub fn used(&self) -> usize {
        self.state().used
    }

    pub fn waiting(&self) -> usize {
        self.state().waiting.len()
    }

    /// `None` if the units would exceed the principal's share.
    pub fn try_acquire(&self, principal: &Principal, units: usize) -> Option<Lease> {
        let mut state = self.state();
        state.admits(principal, units).then(|| self.lease(&mut state, principal, units))
    }

    /// Waits for one unit. `None` if the queue overflows while this principal has the most waiters.
    pub async fn acquire(&self, principal: &Principal) -> Option<Lease> {
        let granted = {
            let mut state = self.state();
            if state.admits(principal, 1) {
                return Some(self.lease(&mut state, principal, 1));
            }
            let (grant, granted) = oneshot::channel();
            state.waiting.push((principal.clone(), grant));
            if state.waiting.len() > state.waiting_max {
                state.drop_from_longest_queue();
            }
            granted
        };
        granted.await.ok()
    }

    fn lease(&self, state: &mut State, principal: &Principal, units: usize) -> Lease {
        state.used += units;
        *state.held.entry(principal.clone()).or_default() += units;
        Lease { owner: Some((self.clone(), principal.clone())), units }
    }

    fn release(&self, principal: &Principal, units: usize) {
        let mut state = self.state();
        state.used -= units;
        match state.held_by(principal) - units {
            0 => state.held.remove(principal),
            left => state.held.insert(principal.clone(), left),
        };
        let mut grants = vec![];
        while let Some(at) = state.next_after(principal) {
            let (next, grant) = state.waiting.remove(at);
            grants.push((grant, self.lease(&mut state, &next, 1)));
        }
        // The lease of a waiter that has just left is dropped, which takes the lock.
        drop(state);
        grants.into_iter().for_each(|(grant, lease)| drop(grant.send(lease)));
    }

    /// The state, without the waiters that have left.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.waiting.retain(|(_, grant)| !grant.is_closed());
        state
    }
}

impl State {
    fn held_by(&self, principal: &Principal) -> usize {
        self.held.get(principal).copied().unwrap_or(0)
    }

    fn admits(&self, principal: &Principal, units: usize) -> bool {
        let held = self.held_by(principal);
        let left_by_others = self.capacity - (self.used - held);
        let share = if self.is_work_conserving { left_by_others } else { left_by_others.div_ceil(2) };
        units <= share.saturating_sub(held)
    }

    /// The position of the waiter whose principal holds the least. In a tie, `previous` has had its turn.
    fn next_after(&self, previous: &Principal) -> Option<usize> {
        let waiters = self.waiting.iter().map(|(principal, _)| principal).enumerate();
        let (at, next) = waiters.min_by_key(|(_, it)| (self.held_by(it), *it == previous))?;
        self.admits(next, 1).then_some(at)
    }

    fn drop_from_longest_queue(&mut self) {
        let mut queues: HashMap<&Principal, (usize, usize)> = HashMap::new();
        for (at, (principal, _)) in self.waiting.iter().enumerate() {
            let (length, newest) = queues.entry(principal).or_default();
            (*length, *newest) = (*length + 1, at);
        }
        if let Some((_, newest)) = queues.into_values().max() {
            self.waiting.remove(newest);
        }
    }
}

impl Lease {
    /// Moves up to `units` to a new lease.
    pub fn split(&mut self, units: usize) -> Self {
        let units = units.min(self.units);
        self.units -= units;
        Self { owner: self.owner.clone(), units }
    }

    /// Adds a lease of the same pool and principal.
    pub fn merge(&mut self, mut other: Self) {
        self.owner = other.owner.take().or_else(|| self.owner.take());
        self.units += other.units;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some((pool, principal)) = &self.owner {
            pool.release(principal, self.units);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn each_principal_gets_half_of_what_the_others_leave() {
        let pool = Pool::new(8);
        let take_all = |name| -> Vec<_> {
            std::iter::from_fn(|| pool.try_acquire(&Principal::token(name), 1)).collect()
        };
        let leases = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(leases.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        drop(leases);
        let mut all = Lease::default();
        take_all("e").into_iter().for_each(|lease| all.merge(lease));
        drop(all.split(3));
        assert_eq!(pool.used(), 1);
        drop(all);
        assert!(pool.used() == 0 && pool.state().held.is_empty());
    }

    #[test]
    fn a_newcomer_displaces_and_overtakes_whoever_fills_the_queue() {
        let pool = Pool::new(1).with_queue(3);
        let [greedy, modest] = ["greedy", "modest"].map(Principal::token);
        let running = pool.try_acquire(&greedy, 1);
        let [left, mut second, last, newcomer] = [&greedy, &greedy, &greedy, &modest].map(|principal| {
            let mut waiter = Box::pin(pool.acquire(principal));
            assert!((&mut waiter).now_or_never().is_none());
            waiter
        });
        assert!(matches!(last.now_or_never(), Some(None)));
        drop((left, running));
        assert!((&mut second).now_or_never().is_none());
        assert!(matches!(newcomer.now_or_never(), Some(Some(_))));
        assert_eq!((pool.used(), pool.waiting()), (1, 0));
        drop(second);
        assert_eq!(pool.used(), 0, "a grant that is never received is released");
    }
}
