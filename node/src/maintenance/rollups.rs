//! Runs the rollup job. Each minute goes to one node of the region's first shard. That only saves work:
//! several of them may run the job at once, and any does when the owner has not.

use std::time::Duration;

use metaflow_actors::store::{Error, RollupJob};
use tokio::time::{Instant, sleep};

use super::{Maintenance, Step};

/// The least time between two searches for late rows.
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// While it works off a backlog, the job rests this many times as long as it has worked.
const BACKLOG_PAUSE_FACTOR: u32 = 1;
/// Every node runs the job when the rollups are this far behind.
const TAKEOVER_SECONDS: u32 = 120;

impl Maintenance {
    /// Runs until aborted. `owns` says whether this node is to compute the minute that ends at a Unix second.
    pub(crate) async fn roll_up(self, owns: impl Fn(u32) -> bool) {
        if !self.store.topology().own.is_first() {
            return;
        }
        let mut job = RollupJob::new(self.store.clone());
        loop {
            let round = self.round(&mut job, &owns).await;
            let pause = *round.as_ref().unwrap_or(&ROUND_INTERVAL_MIN);
            self.record(Step::Rollup, round.map(drop));
            sleep(pause).await;
        }
    }

    /// Returns the time until the next round.
    async fn round(&self, job: &mut RollupJob, owns: &impl Fn(u32) -> bool) -> Result<Duration, Error> {
        let (until, seconds) = RollupJob::closed_until(self.store.seconds().await?);
        let started = Instant::now();
        let next_minute = started + Duration::from_secs(seconds.into());
        let is_abandoned = async || {
            let progress = self.store.rollup_progress().await;
            progress.is_none_or(|progress| progress.minutes_until + TAKEOVER_SECONDS < until)
        };
        if !owns(until) && !is_abandoned().await {
            return Ok(next_minute.saturating_duration_since(Instant::now()));
        }
        let round = job.run(until).await?;
        let mut status = self.lock();
        status.minutes_computed += round.minutes as u64;
        status.hours_computed += round.hours as u64;
        if round.has_backlog {
            return Ok(started.elapsed() * BACKLOG_PAUSE_FACTOR);
        }
        Ok(round.pause.max(ROUND_INTERVAL_MIN).min(next_minute.saturating_duration_since(Instant::now())))
    }
}
