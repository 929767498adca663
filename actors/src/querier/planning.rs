//! Compiles queries for the current state of the rollups, and collects what that makes their results subject
//! to.

use std::sync::{Arc, PoisonError};

use metaflow_query::{
    Compiled, Preflight, PreflightResults, Statement, StoreState,
    rollup::{Freshness, Progress},
};
use metaflow_schema::rollup::INPUT_TABLES;
use tokio::time::Instant;

use super::{Error, GRACE, Querier, QueryBackend, Workload};

const ATTEMPTS_MAX: usize = 3;
/// The longest chain of preflights that wait for each other: whether there are spans, which of them may count
/// by their metrics, that again for single spans, and whether those are still stored.
/// Each search of spans may first wait for the job's records, and a list for the size of its table.
const PREFLIGHT_ROUNDS: usize = 10;

/// The result of a compilation.
pub(super) trait Planned: Send + 'static {
    /// Whether it depends on [`StoreState::rollups`].
    fn reads_rollups(&self) -> bool;

    fn preflights(&self) -> &[Preflight];
}

impl Planned for Statement {
    fn reads_rollups(&self) -> bool {
        self.freshness.is_some()
    }

    fn preflights(&self) -> &[Preflight] {
        &self.preflights
    }
}

impl Planned for Compiled {
    fn reads_rollups(&self) -> bool {
        matches!(self, Self::Select(statement) if statement.reads_rollups())
    }

    fn preflights(&self) -> &[Preflight] {
        match self {
            Self::Select(statement) => statement.preflights(),
            Self::Catalog { .. } => &[],
        }
    }
}

impl<S: QueryBackend> Querier<S> {
    /// What the results of this handle's queries are subject to.
    pub fn freshness(&self) -> Freshness {
        self.freshness.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A handle whose statements share one timeout. A query may take many: preflights, lookups and attempts.
    pub(super) fn for_one_query(&self) -> Self {
        Self { deadline: Some(self.deadline()), ..self.clone() }
    }

    /// When a statement that is submitted now is abandoned.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + self.config.timeout + GRACE)
    }

    /// See [`Progress::is_large`].
    pub(super) fn is_large(&self) -> bool {
        self.source.known_rollup_progress().is_some_and(|it| it.is_large)
    }

    /// See [`metaflow_query::language::Backend::prefers_whole_minutes`]. Alerts must not be delayed.
    pub fn prefers_whole_minutes(&self) -> bool {
        self.is_large() && self.workload == Workload::Interactive
    }

    pub(super) fn record_freshness(&self, statement: &Statement) {
        let mut freshness = Freshness {
            seconds: statement.seconds.clone(),
            retained: statement.retained.clone(),
            ..statement.freshness.clone().unwrap_or_default()
        };
        freshness.warnings.extend(statement.dropped.clone());
        self.freshness.lock().unwrap_or_else(PoisonError::into_inner).merge(freshness);
    }

    /// Regions that were cut off may have counted the same requests. If one returns between planning and
    /// execution, the plan did not allow for that, and the query is repeated.
    pub(super) async fn plan_and_run<T: Planned, R, F: Future<Output = Result<R, Error>>>(
        &self,
        compile: impl Fn(StoreState) -> Result<T, metaflow_query::Error> + Send + Sync + 'static,
        run: impl Fn(T) -> F,
    ) -> Result<R, Error> {
        let compile = Arc::new(compile);
        for _ in 0..ATTEMPTS_MAX {
            let (regions, compile) = (self.source.reachable_shards(), Arc::clone(&compile));
            let compiled = self.plan(move |store| compile(store)).await?;
            let reads_rollups = compiled.reads_rollups();
            let rows = run(compiled).await?;
            if !reads_rollups || self.source.reachable_shards().iter().all(|it| regions.contains(it)) {
                return Ok(rows);
            }
        }
        Err(Error::Unavailable("the links between regions keep failing and recovering: try again".to_owned()))
    }

    /// Late rows are noticed when they are inserted, so those that wait for a reader must come first.
    async fn current_progress(&self) -> Option<Progress> {
        let progress = self.source.rollup_progress().await?;
        if self.workload != Workload::Interactive {
            return Some(progress);
        }
        let is_input = |number| INPUT_TABLES.iter().any(|it| it.number == number);
        let late_rows = self.demand.catch_up_before(progress.minutes_until, is_input);
        // The statement that follows reports the timeout.
        tokio::time::timeout_at(self.deadline(), late_rows).await.ok();
        let late_since = self.source.known_rollup_progress().map_or(progress.late_since, |it| it.late_since);
        Some(Progress { late_since, ..progress })
    }

    /// Most queries count no requests, so the store is asked for its progress only once that is known to
    /// matter.
    pub(super) async fn plan<T: Planned>(
        &self,
        compile: impl Fn(StoreState) -> Result<T, metaflow_query::Error> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let compile = Arc::new(compile);
        let compile_for = |progress: Option<Progress>, preflights| {
            // A job that has not run yet is late only after the usual time.
            let is_overdue = self.started.elapsed().as_secs() > Progress::LAG_SECONDS_MAX.into();
            let rollups = progress.or_else(|| is_overdue.then(Progress::default));
            let (retention, is_one_region) = (self.config.retention, self.source.is_one_region());
            let store = StoreState { retention, rollups, preflights, is_one_region, ..StoreState::default() };
            let compile = Arc::clone(&compile);
            self.compile(move || compile(store))
        };
        let known = self.source.known_rollup_progress();
        let mut planned = compile_for(known, PreflightResults::new()).await?;
        let current = if planned.reads_rollups() { self.current_progress().await } else { known };
        if current != known {
            planned = compile_for(current, PreflightResults::new()).await?;
        }
        let mut results = PreflightResults::new();
        for _ in 0..PREFLIGHT_ROUNDS {
            let more = self.run_preflights(planned.preflights()).await?;
            let is_complete = more.len() == planned.preflights().len();
            if more.is_empty() {
                break;
            }
            results.extend(more);
            planned = match compile_for(current, results.clone()).await {
                // The results have made the statement too long.
                Err(Error::Refused(_)) => break,
                result => result?,
            };
            if !is_complete {
                break;
            }
        }
        Ok(planned)
    }
}
