//! Runs the job that summarizes samples. Placement gives it to another node every hour, only to save work.

use std::time::Duration;

use metaflow_actors::store::rollup::summarize_samples;
use tokio::time::{Instant, sleep};

use super::{Maintenance, Step};
use crate::clock;

/// Queries read raw samples while a day is due, so a delay only costs them time.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// While days are due, the job rests this many times as long as it has worked.
const PAUSE_FACTOR: u32 = 4;

impl Maintenance {
    /// Runs until aborted. `owns` says whether this node is to work in the hour that starts at a Unix second.
    pub(crate) async fn summarize(self, owns: impl Fn(u32) -> bool) {
        loop {
            // A node whose clock is ahead would summarize a day that has not ended.
            let now = self.store.clock().seconds().unwrap_or_else(clock::seconds);
            let (started, mut was_due) = (Instant::now(), Ok(false));
            if owns(now - now % 3_600) {
                was_due = summarize_samples(&self.store, now, self.config.days).await;
            }
            let pause = started.elapsed() * PAUSE_FACTOR;
            let pause = if matches!(was_due, Ok(true)) { pause } else { pause.max(CHECK_INTERVAL) };
            self.record(Step::Summaries, was_due.map(drop));
            sleep(pause).await;
        }
    }
}
