//! Periodically gossips this node's load and whether it is eligible for more work.

use std::sync::atomic::Ordering::Relaxed;
use std::{collections::VecDeque, sync::Arc, time::Duration};

use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::placement::view::is_eligible;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::store::Store;
use tokio::time::Instant;

use crate::clock;
use crate::cluster::agent_sessions::Sessions;
use crate::cluster::clocks;
use crate::cluster::membership::{Load, Membership, View};

/// Deliberately not a multiple of the gossip interval. Load reports carry a clock reading, which ages until
/// the next gossip round. Drifting against the rounds makes some readings fresh, and therefore accurate.
const TICK: Duration = Duration::from_millis(1_006);
/// Ticks between load reports. Every report goes to every node, so they must be infrequent.
const LOAD_TICKS: u64 = 5;
/// Samples kept to estimate the age of the oldest pending batch; covers five minutes.
const SAMPLES_MAX: usize = 60;

/// Publishes load reports until the task is aborted.
pub(super) async fn report_load(
    ingester: Ingester,
    demand: Demand,
    sessions: Sessions,
    store: Store,
    membership: Arc<Membership>,
) {
    let mut lag = LagEstimator::default();
    let mut ticks = tokio::time::interval(TICK);
    for tick in 0_u64.. {
        let buffering = demand.buffering();
        let now = ticks.tick().await;
        let ready_for = ready_for(&membership.view().borrow(), now);
        let crashes = u32::try_from(membership.crashes()).unwrap_or(u32::MAX);
        let is_settled = ready_for.is_some_and(|ready_for| is_eligible(ready_for, crashes));
        let is_on_time = check_clock(&store, &membership);
        membership.set_eligible(is_settled && is_on_time && !store.topology().is_draining());
        if tick.is_multiple_of(LOAD_TICKS) {
            let work = Workload::measure(&ingester, &sessions);
            let waited = lag.update(now, work.accepted, work.waiting);
            let store_lag_ms = u64::try_from(buffering.lag(waited).as_millis());
            membership.set_load(work.load(store_lag_ms.unwrap_or(u64::MAX)));
        }
    }
}

/// Advertises and returns whether this node's clock can be trusted.
fn check_clock(store: &Store, membership: &Membership) -> bool {
    let store_skew_ms =
        store.clock().seconds().map(|it| (i64::from(it) - i64::from(clock::seconds())) * 1_000);
    let error = clocks::error_seconds(&membership.view().borrow(), store_skew_ms);
    match (membership.set_clock_wrong(error.is_some()), error) {
        (true, Some(seconds_ahead)) => tracing::error!(seconds_ahead, "{}", clocks::WRONG_CLOCK),
        (true, None) => tracing::info!("this node's clock agrees with the majority again"),
        (false, _) => {}
    }
    error.is_none()
}

/// How long this node has been ready.
fn ready_for(view: &View, now: Instant) -> Option<Duration> {
    let since = view.member(view.own)?.ready_since?;
    Some(now.into_std().saturating_duration_since(since))
}

/// The node's current workload.
pub(super) struct Workload {
    pub(super) agents: u64,
    pub(super) wal_bytes: u64,
    /// Batches accepted since startup.
    pub(super) accepted: u64,
    /// Batches waiting to be stored, including those from previous runs.
    pub(super) waiting: u64,
}

impl Workload {
    pub(super) fn measure(ingester: &Ingester, sessions: &Sessions) -> Self {
        let wal = ingester.wal().metrics();
        Self {
            agents: sessions.count(),
            wal_bytes: wal.bytes.load(Relaxed),
            accepted: ingester.metrics().batches_accepted.load(Relaxed),
            waiting: wal.batches.load(Relaxed),
        }
    }

    pub(super) fn load(&self, store_lag_ms: u64) -> Load {
        Load { agents: self.agents, wal_bytes: self.wal_bytes, store_lag_ms }
    }
}

/// Estimates how long batches wait to be stored. Batches complete in roughly FIFO order, so the oldest
/// pending batch arrived when the accepted count equaled the current completed count.
#[derive(Debug, Default)]
struct LagEstimator {
    samples: VecDeque<(Instant, u64)>,
}

impl LagEstimator {
    fn update(&mut self, now: Instant, accepted: u64, waiting: u64) -> Duration {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, accepted));
        if waiting == 0 {
            return Duration::ZERO;
        }
        let done = accepted.saturating_sub(waiting);
        let came =
            self.samples.iter().rfind(|(_, accepted)| *accepted <= done).or_else(|| self.samples.front());
        came.map_or(Duration::ZERO, |(came, _)| now.duration_since(*came))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_waiting_batch() {
        let begin = Instant::now();
        let mut lag = LagEstimator::default();
        // Columns: seconds, accepted, waiting, expected.
        let story = [
            (0, 10, 0, 0),
            (5, 20, 2, 5),
            (10, 30, 20, 10),
            (15, 30, 20, 15),
            (20, 40, 20, 15),
            (25, 40, 0, 0),
            (30, 40, 90, 30),
        ];
        for (seconds, accepted, waiting, expected) in story {
            let now = begin + Duration::from_secs(seconds);
            assert_eq!(lag.update(now, accepted, waiting), Duration::from_secs(expected), "at {seconds}");
        }
        for second in 31..1000 {
            lag.update(begin + Duration::from_secs(second), 40, 90);
        }
        assert_eq!(lag.samples.len(), SAMPLES_MAX);
    }
}
