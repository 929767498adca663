//! Compiles queries for the view of the store, and collects what that makes their results subject to.

use std::sync::{Arc, PoisonError};

use metaflow_query::{
    Compiled, Statement, StoreView,
    rollup::{Freshness, Progress},
    view::{link_tables, window_end},
};
use metaflow_schema::rollup::INPUT_TABLES;
use tokio::time::{Instant, timeout_at};

use super::{Error, GRACE, Querier, QueryBackend, Workload};

const ATTEMPTS_MAX: usize = 3;

/// The rows on which a query needs the job's decisions.
pub(super) struct Needs {
    /// Their tables' numbers.
    tables: Vec<u32>,
    /// The Unix second at which they end.
    until: u32,
}

/// The result of a compilation.
pub(super) trait Planned: Send + 'static {
    /// Whether it depends on [`StoreView::rollups`].
    fn reads_rollups(&self) -> bool;
}

impl Planned for Statement {
    fn reads_rollups(&self) -> bool {
        self.freshness.is_some()
    }
}

impl Planned for Compiled {
    fn reads_rollups(&self) -> bool {
        matches!(self, Self::Select(statement) if statement.reads_rollups())
    }
}

impl<S: QueryBackend> Querier<S> {
    /// What the results of this handle's queries are subject to.
    pub fn freshness(&self) -> Freshness {
        self.freshness.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A handle whose statements share one timeout. A query may check its patterns, and take several
    /// attempts.
    pub(super) fn for_one_query(&self) -> Self {
        Self { deadline: Some(self.deadline()), ..self.clone() }
    }

    /// When a statement that is submitted now is abandoned.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + self.config.timeout + GRACE)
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

    /// What a query with this text needs.
    pub(super) fn needs(&self, text: &str, now_seconds: u32) -> Needs {
        let is_rule = self.workload == Workload::Rules;
        let until = if is_rule { now_seconds.saturating_add(1) } else { window_end(now_seconds) };
        Needs { tables: link_tables(text), until }
    }

    /// Regions that were cut off may have counted the same requests. If one returns between planning and
    /// execution, the plan did not allow for that, and the query is repeated.
    pub(super) async fn plan_and_run<T: Planned, R, F: Future<Output = Result<R, Error>>>(
        &self,
        needs: &Needs,
        compile: impl Fn(StoreView) -> Result<T, metaflow_query::Error> + Send + Sync + 'static,
        run: impl Fn(T) -> F,
    ) -> Result<R, Error> {
        let compile = Arc::new(compile);
        for _ in 0..ATTEMPTS_MAX {
            let (regions, compile) = (self.source.reachable_shards(), Arc::clone(&compile));
            let view = self.view(needs).await;
            let compiled = self.compile(move || compile(view)).await?;
            let reads_rollups = compiled.reads_rollups();
            let rows = run(compiled).await?;
            if !reads_rollups || self.source.reachable_shards().iter().all(|it| regions.contains(it)) {
                return Ok(rows);
            }
        }
        Err(Error::Unavailable("the links between regions keep failing and recovering: try again".to_owned()))
    }

    /// Most queries count no requests, and wait for nothing.
    pub(super) async fn view(&self, Needs { tables, until }: &Needs) -> StoreView {
        let view = if tables.is_empty() {
            self.source.known_view()
        } else {
            // The job only decides on stored rows, and late ones are noticed when they are inserted.
            let is_input = |number| INPUT_TABLES.iter().any(|table| table.number == number);
            let is_interactive = self.workload == Workload::Interactive;
            let rows =
                self.demand.catch_up(|number| tables.contains(&number) || is_interactive && is_input(number));
            // The statement that follows reports the timeout.
            timeout_at(self.deadline(), rows).await.ok();
            self.source.current_view(*until).await
        };
        // A job that has not run yet is late only after the usual time.
        let is_overdue = self.started.elapsed().as_secs() > Progress::LAG_SECONDS_MAX.into();
        let rollups = view.rollups.or_else(|| is_overdue.then(Progress::default));
        StoreView { retention: self.config.retention, rollups, ..view }
    }
}
