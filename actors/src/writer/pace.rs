//! Decides how long a table's small blocks are buffered.
//!
//! An insert and its merges cost about the same CPU time and disk writes for one row as for a thousand, so a
//! steady trickle is inserted once per `age_max`. That is a rate limit with a burst, which keeps occasional
//! rows and a node's first rows prompt. With `age_unread`, the rate is lower still until somebody reads.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::Config;
use crate::runtime::demand::UNREAD_AGE_MAX;

/// Inserts that may follow each other before the rate limit applies.
const BURST: u32 = 20;
/// Batches that hold this much memory are worth an insert. Buffering more would throttle an agent that is
/// catching up, because it may hold only a share of the budget.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// For rows whose acknowledgment holds somebody up: a third-party sender, or the agents of a draining node.
const URGENT_AGE: Duration = Duration::from_millis(250);

/// When the recently active agents last sent a batch, for any table. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Arrivals(Arc<Mutex<HashMap<u32, Instant>>>);

impl Arrivals {
    pub(super) fn record(&self, agent_id: u32, now: Instant) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.insert(agent_id, now).is_none() {
            all.retain(|_, latest| now < *latest + UNREAD_AGE_MAX);
        }
    }

    /// The last arrival of the agent that has been silent longest, or `None` if one has no recent batch.
    pub(super) fn earliest(&self, agent_ids: impl Iterator<Item = u32>) -> Option<Instant> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        agent_ids.map(|id| all.get(&id).copied()).min().flatten()
    }
}

#[derive(Debug)]
pub(super) struct Pace {
    age_min: Duration,
    age_max: Duration,
    /// The time between the inserts of a steady trickle.
    period: Duration,
    /// When the whole burst is available again.
    refilled: Option<Instant>,
    /// When somebody last asked for the buffered rows.
    requested: Option<Instant>,
    is_draining: bool,
    has_waiting_sender: bool,
}

impl Pace {
    pub(super) fn new(config: &Config) -> Self {
        let Config { age_min, age_max, age_unread, .. } = *config;
        Self {
            age_min,
            age_max,
            period: age_unread.unwrap_or(age_max).max(age_max),
            refilled: None,
            requested: None,
            is_draining: false,
            has_waiting_sender: false,
        }
    }

    /// When a block that was opened at `since` is due, if the table's batches hold `held_bytes`.
    /// `heard` returns [`Arrivals::earliest`] for its agents.
    pub(super) fn due(
        &self,
        since: Instant,
        heard: impl FnOnce() -> Option<Instant>,
        held_bytes: usize,
    ) -> Instant {
        let is_awaited = self.requested.is_some_and(|requested| requested >= since);
        let age = if self.is_draining || self.has_waiting_sender {
            URGENT_AGE
        } else if is_awaited || held_bytes >= BUFFERED_BYTES_MAX {
            self.age_min
        } else {
            let debt = self.refilled.map_or(Duration::ZERO, |it| it.saturating_duration_since(since));
            debt.saturating_sub(self.period * (BURST - 1)).max(self.age_min)
        };
        let age = age.min(self.period);
        if age <= self.age_max {
            return since + age;
        }
        // An agent that stops waits for its last rows.
        (since + age).min(heard().unwrap_or(since) + self.age_max)
    }

    pub(super) fn inserted(&mut self, now: Instant) {
        let refilled = self.refilled.unwrap_or(now).max(now) + self.period;
        self.refilled = Some(refilled.min(now + self.period * BURST));
    }

    pub(super) fn set_waiting_sender(&mut self, has_waiting_sender: bool) {
        self.has_waiting_sender = has_waiting_sender;
    }

    pub(super) fn demanded(&mut self, now: Instant, is_draining: bool) {
        (self.requested, self.is_draining) = (Some(now), is_draining);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds for which each of 100 consecutive blocks is buffered. `opened` runs as each one opens.
    fn ages(held_bytes: usize, opened: impl Fn(&mut Pace, Instant)) -> Vec<f64> {
        let (mut pace, mut now) = (Pace::new(&Config::default()), Instant::now());
        let age = |_| {
            let since = now;
            opened(&mut pace, since);
            now = pace.due(since, || None, held_bytes);
            pace.inserted(now);
            (now - since).as_secs_f64()
        };
        (0..100).map(age).collect()
    }

    #[test]
    fn only_a_steady_trickle_that_nobody_waits_for_is_buffered() {
        let trickle = ages(4_096, |_, _| {});
        assert_eq!((&trickle[..20], &trickle[30..]), (&[1.0; 20][..], &[5.0; 70][..]));
        assert_eq!(ages(BUFFERED_BYTES_MAX, |_, _| {}), [1.0; 100]);
        assert_eq!(ages(4_096, |pace, now| pace.demanded(now, false)), [1.0; 100]);
        assert_eq!(ages(4_096, |pace, now| pace.demanded(now, true)), [0.25; 100]);
        assert_eq!(ages(4_096, |pace, _| pace.set_waiting_sender(true)), [0.25; 100]);
    }

    #[test]
    fn unread_rows_wait_only_while_all_their_agents_send_more() {
        let (age_unread, now) = (Some(Duration::from_secs(15)), Instant::now());
        let mut pace = Pace::new(&Config { age_unread, ..Config::default() });
        (0..BURST).for_each(|_| pace.inserted(now));
        let arrivals = Arrivals::default();
        arrivals.record(2, now + Duration::from_secs(14));
        let age = |heard| {
            arrivals.record(1, now + Duration::from_secs(heard));
            (pace.due(now, || arrivals.earliest([1, 2].into_iter()), 4_096) - now).as_secs()
        };
        assert_eq!([0, 3, 14].map(age), [5, 8, 15]);
    }
}
