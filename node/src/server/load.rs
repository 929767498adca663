//! Periodically gossips this node's load and whether it is eligible for more work.

use std::sync::atomic::Ordering::Relaxed;
use std::{sync::Arc, time::Duration};

use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::placement::view::is_eligible;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::store::Store;
use metaflow_schema::rows::BUFFER_SECONDS;
use tokio::time::{Instant, timeout};

use crate::clock;
use crate::cluster::agent_sessions::Sessions;
use crate::cluster::clocks;
use crate::cluster::membership::{Load, Membership, View};

/// Deliberately not a multiple of the gossip interval. Load reports carry a clock reading, which ages until
/// the next gossip round. Drifting against the rounds makes some readings fresh, and therefore accurate.
const TICK: Duration = Duration::from_millis(1_006);
/// Ticks between load reports. Every report goes to every node, so they must be infrequent.
const LOAD_TICKS: u64 = 5;

/// Publishes load reports until the task is aborted.
pub(super) async fn report_load(
    ingester: Ingester,
    demand: Demand,
    sessions: Sessions,
    store: Store,
    membership: Arc<Membership>,
) {
    let mut store_lag_ms = 0;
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
            // A busy ingester must not hold up the reports.
            if let Ok(oldest) = timeout(TICK, ingester.oldest_age()).await {
                let lag = buffering.lag(oldest.unwrap_or_default());
                store_lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
                // After a stall, the batches that it delayed must not also wait for a reader.
                if lag.as_secs() > BUFFER_SECONDS.into() {
                    demand.request(|_| true);
                }
            }
            membership.set_load(measure(&ingester, &sessions, store_lag_ms));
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

/// The node's current load.
pub(super) fn measure(ingester: &Ingester, sessions: &Sessions, store_lag_ms: u64) -> Load {
    Load { agents: sessions.count(), wal_bytes: ingester.wal().metrics().bytes.load(Relaxed), store_lag_ms }
}
