//! Runs the rollup job. Each minute goes to one node of the region's first shard. That only saves work:
//! several of them may run the job at once, and any does when the owners have not.

use std::time::Duration;

use metaflow_actors::{
    runtime::demand::Demand,
    store::{RollupJob, RollupRound, TURN_SECONDS, rollup},
};
use metaflow_counting::view::{seconds_to_next_window, window_end};
use metaflow_schema::rows::BUFFER_SECONDS;
use tokio::time::{Instant, sleep};

use super::{Maintenance, Step};
use crate::clock;

/// The least time between two searches for late rows.
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// While it works off a backlog, the job rests this many times as long as it has worked.
const BACKLOG_PAUSE_FACTOR: u32 = 1;
/// It rests at least this many times as long as it has worked on the open minutes, or on late rows.
const WINDOW_PAUSE_FACTOR: u32 = 4;
/// Any node may run the job when the rollups are this far behind.
const TAKEOVER_SECONDS: u32 = 120;
/// A minute waits at most this long for a node's rows, so that it closes before the rollups count as behind.
const ARRIVAL_SECONDS_MAX: u32 = 180;

struct Job {
    rollups: RollupJob,
    demand: Demand,
    /// The minutes before this are computed, according to the last round.
    reached: u32,
    /// The same, if that is true of all rows that this node has inserted.
    settled: Option<u32>,
    /// Since when all rounds have failed.
    failing_since: Option<Instant>,
}

impl Maintenance {
    /// Runs until aborted. `owns` says whether this node is to compute the minute that ends at a Unix second.
    /// `store_lag` is for how many seconds the slowest node has had rows that it has not stored.
    pub(crate) async fn roll_up(
        self,
        demand: Demand,
        owns: impl Fn(u32) -> bool,
        store_lag: impl Fn() -> u32,
    ) {
        if !self.store.topology().own.is_first() {
            return;
        }
        let rollups = RollupJob::new(self.store.clone());
        let mut job = Job { rollups, demand, reached: 0, settled: None, failing_since: None };
        loop {
            let round = self.round(&mut job, &owns, store_lag()).await;
            let pause = *round.as_ref().unwrap_or(&ROUND_INTERVAL_MIN);
            job.failing_since = round.is_err().then(|| job.failing_since.unwrap_or_else(Instant::now));
            self.record(Step::Rollup, round.map(drop));
            sleep(pause).await;
        }
    }

    /// Decides on the open minutes after each window, until aborted. Readers have that done for an embedded
    /// engine. `owns` is as above, so a minute stays with one node until it has closed.
    pub(crate) async fn decide_windows(&self, owns: impl Fn(u32) -> bool) {
        if self.store.is_embedded() || !self.store.topology().own.is_first() {
            return;
        }
        loop {
            sleep(Duration::from_secs(seconds_to_next_window(clock::seconds()).into())).await;
            let (until, started) = (window_end(clock::seconds()), Instant::now());
            let result = if owns(until.next_multiple_of(60)) {
                self.store.decide_open_minutes(until).await
            } else {
                Ok(())
            };
            self.record(Step::OpenMinutes, result);
            sleep(started.elapsed() * WINDOW_PAUSE_FACTOR).await;
        }
    }

    /// Returns the time until the next round.
    async fn round(
        &self,
        job: &mut Job,
        owns: &impl Fn(u32) -> bool,
        store_lag: u32,
    ) -> anyhow::Result<Duration> {
        let now = self.store.seconds().await? + clock::lead_seconds("rollups");
        let (until, seconds) = RollupJob::closed_until(now);
        let arrived = arrived_until(now, store_lag);
        let started = Instant::now();
        let rest_of_minute = || Duration::from_secs(seconds.into()).saturating_sub(started.elapsed());
        let may_be_behind = job.reached + TAKEOVER_SECONDS < arrived;
        let progress = if may_be_behind { self.store.rollup_progress().await } else { None };
        let is_behind = progress.is_some_and(|progress| progress.minutes_until + TAKEOVER_SECONDS < arrived);
        let has_never_run = job.reached == 0 && progress.is_none();
        if is_behind && rollup::is_backlog_taken(&self.store) {
            return Ok(Duration::from_secs(TURN_SECONDS).min(rest_of_minute()));
        }
        if !owns(until) && !is_behind && !has_never_run {
            return Ok(rest_of_minute());
        }
        if self.is_settled(job, until).await {
            return Ok(ROUND_INTERVAL_MIN.min(rest_of_minute()));
        }
        let round = self.run_job(job, until, arrived, is_behind).await?;
        if round.minutes > 0 && !self.store.is_embedded() {
            // The open minutes continue the sides of the last closed one.
            self.record(Step::OpenMinutes, self.store.decide_open_minutes(window_end(now)).await);
        }
        let has_only_late_rows = round.minutes > 0 && job.reached == round.progress.minutes_until;
        job.reached = round.progress.minutes_until;
        job.settled = (round.is_sweep && !round.has_backlog && job.reached == until).then_some(until);
        let mut status = self.lock();
        status.minutes_computed += round.minutes as u64;
        status.hours_computed += round.hours as u64;
        if round.has_backlog {
            return Ok(started.elapsed() * BACKLOG_PAUSE_FACTOR);
        }
        let rest = if has_only_late_rows { started.elapsed() * WINDOW_PAUSE_FACTOR } else { Duration::ZERO };
        Ok(round.pause.max(rest).max(ROUND_INTERVAL_MIN).min(rest_of_minute()))
    }

    /// Whether a search for late rows would find none. Only this node can give an embedded engine any.
    async fn is_settled(&self, job: &mut Job, until: u32) -> bool {
        if job.settled != Some(until) {
            job.demand.catch_up(|_| true).await;
        }
        let has_late_rows = rollup::take_earliest_insert(&self.store) < until;
        job.settled = job.settled.filter(|it| *it == until && !has_late_rows && self.store.is_embedded());
        job.settled.is_some()
    }

    async fn run_job(
        &self,
        job: &mut Job,
        until: u32,
        arrived: u32,
        is_behind: bool,
    ) -> anyhow::Result<RollupRound> {
        // A node that keeps failing must not hold up one that would succeed.
        let is_failing = job.failing_since.is_some_and(|since| since.elapsed().as_secs() > TURN_SECONDS);
        tokio::select! {
            round = job.rollups.run_on_arrived(until, arrived) => round,
            never = rollup::report_backlog(&self.store), if is_behind && !is_failing => match never {},
        }
    }
}

/// The end of the minutes whose rows the nodes have stored at a Unix second. One that closed earlier would be
/// computed again for each block that follows, when the store can least afford it.
fn arrived_until(now: u32, store_lag: u32) -> u32 {
    // Closing allows for the time for which nodes collect a block.
    let delay = store_lag.saturating_sub(BUFFER_SECONDS).min(ARRIVAL_SECONDS_MAX);
    RollupJob::closed_until(now.saturating_sub(delay)).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_waits_for_a_slow_node_but_not_for_a_stuck_one() {
        assert_eq!(
            [0, BUFFER_SECONDS, 30, 100, u32::MAX].map(|lag| arrived_until(6_012, lag)),
            [6_000, 6_000, 5_940, 5_880, 5_820]
        );
    }
}
