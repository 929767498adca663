//! Runs the rollup job of [`metaflow_counting`] on this store, and keeps what a process knows of its results.
//!
//! `session` is the job's handle on the store, and `merges` spreads its statements over the shards. `open`
//! has it decide on the open minutes, and `view` has it read the view. `turns` leaves a backlog to one node,
//! and `late` tells queries of rows that the job has yet to see. `summaries` is a job of its own, for
//! samples.

mod late;
mod merges;
pub(super) mod open;
mod session;
mod summaries;
mod turns;
pub(super) mod view;

use std::sync::atomic::{AtomicUsize, Ordering};

use metaflow_counting::job::{self, Job, Round};
use metaflow_schema::{Rows, rollup::INPUT_TABLES};
use tokio::time::Instant;

use super::Store;
pub use late::report_late_rows;
use session::Session;
pub use summaries::summarize_samples;
pub use turns::{TURN_SECONDS, is_backlog_taken, report_backlog};
pub use view::follow_view;

/// What all handles of a store share about its rollups.
#[derive(Debug, Default)]
pub(super) struct State {
    late: late::LateMinutes,
    /// The number of statements for which `merges` has chosen a server.
    merges: AtomicUsize,
    open: open::OpenMinutes,
    view: view::SharedView,
}

/// The rollup job of one node.
#[derive(Debug)]
pub struct RollupJob {
    store: Store,
    job: Job,
}

impl RollupJob {
    pub fn new(store: Store) -> Self {
        Self { store, job: Job::default() }
    }

    /// See [`job::closed_until`].
    pub fn closed_until(now_seconds: u32) -> (u32, u32) {
        job::closed_until(now_seconds)
    }

    /// Computes the minutes before `until` that have new rows in this region, and the hours that they are in.
    pub async fn run(&mut self, until: u32) -> anyhow::Result<Round> {
        self.run_on_arrived(until, until).await
    }

    /// Like [`Self::run`], but closes no minute from `arrived` on.
    pub async fn run_on_arrived(&mut self, until: u32, arrived: u32) -> anyhow::Result<Round> {
        let started = Instant::now();
        let session = Session::writing(&self.store)?;
        let round = Box::pin(self.job.run(&session, until, arrived)).await?;
        if round.is_sweep && !round.has_backlog {
            late::late_minutes(&self.store).retain(|_, inserted| *inserted >= started);
        }
        Ok(round)
    }
}

/// The first minute of the rows for rollups that this process has inserted since the last call.
pub fn take_earliest_insert(store: &Store) -> u32 {
    store.shared.earliest_insert.swap(u32::MAX, Ordering::AcqRel)
}

pub(super) fn record_insert(store: &Store, rows: &Rows) {
    if INPUT_TABLES.iter().all(|it| it.number != rows.table().number) {
        return;
    }
    let Some(second) = rows.seconds().min().map(|first| u32::try_from(first).unwrap_or(0)) else {
        return;
    };
    let minute = second / 60 * 60;
    store.shared.rollups.open.record_insert(second);
    store.shared.earliest_insert.fetch_min(minute, Ordering::AcqRel);
    if store.clock().seconds().is_some_and(|now| minute < RollupJob::closed_until(now).0) {
        late::late_minutes(store).insert(minute, Instant::now());
    }
}
