//! The querier: runs SQL queries and selections.
//!
//! Role: compiles a query, runs it on ClickHouse under limits, and streams the result. Input: one query per
//! call. Output: columns and typed rows. Limits: fixed numbers of queries run and wait, shared fairly among
//! principals (`admission`); each query's rows, bytes, time and memory are limited. On failure: the error
//! distinguishes client from server faults. A query is canceled when its caller goes away, and keeps its slot
//! until ClickHouse has ended it. Rules have slots of their own. Identical concurrent queries share one
//! execution (`sharing`).
//!
//! A few queries at a time are compiled on blocking threads. Rows are decoded in the caller's task; the actor
//! (`scheduler`) only gives statements their slots. What takes more than a query, such as a [`trace`] or one
//! of the [`pages`], is a function of a [`Querier`].

mod admission;
mod backend;
pub mod blocks;
mod cells;
pub mod diagnosis;
mod error;
pub mod export;
pub mod flame;
pub mod pages;
pub mod patterns;
mod planning;
mod rows;
mod scheduler;
mod sharing;
pub mod tail;
#[cfg(test)]
mod tests;
pub mod trace;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metaflow_query::{
    Compiled, Limits, Look, Options, Regexes, Request, Selection, Statement, rollup::Freshness,
};
use metaflow_quota::{Lease, Principal};
use metaflow_schema::retention::Retention;
use serde::de::DeserializeOwned;
use tokio::{sync::mpsc, task::spawn_blocking, time::Instant};

use crate::runtime::demand::Demand;
use crate::runtime::supervisor::{Mailbox, Supervisor};
use crate::store::regions::MissingShards;
use crate::writer::{BeforeInsert, noop_before_insert};
pub use admission::{Admission, RULE_QUERIES_MAX, Ticket};
use admission::{Pools, Workload};
pub use backend::{BackendError, QueryBackend};
pub use error::Error;
use rows::Body;
pub use rows::{Column, Rows};
use scheduler::{Msg, Scheduler};
use sharing::Query;

/// Maximum result size. It bounds the memory of callers that collect all rows.
const RESULT_BYTES_MAX: usize = 64 << 20;

/// Chunks of a result that may wait for a slow reader before backpressure reaches ClickHouse.
const CHUNKS_MAX: usize = 2;

/// How much of a result ClickHouse buffers in memory until the query ends; the rest spills to a file.
const RESULT_BUFFER_BYTES: usize = 1 << 20;

/// Extra time beyond the query timeout for ClickHouse to stop on its own before the call is abandoned.
const GRACE: Duration = Duration::from_secs(2);

/// Limits that apply to all queries.
#[derive(Debug, Clone)]
pub struct Config {
    pub running_max: usize,
    pub waiting_max: usize,
    pub timeout: Duration,
    /// `None` leaves the limit to the store's own settings.
    pub memory_bytes: Option<u64>,
    /// Decides which resolution serves an old time range.
    pub retention: Retention,
    /// The limit of the windows and results that pages share.
    pub cache_bytes: usize,
}

/// Admits queries and runs their statements. Clones share the same limits.
#[derive(Clone)]
pub struct Querier<S> {
    mailbox: Mailbox<Msg>,
    source: S,
    config: Config,
    admission: Arc<Admission>,
    shared: Arc<cells::Shared>,
    ticket: Arc<Ticket>,
    /// If set, it applies to all statements together. Otherwise each has the whole timeout.
    deadline: Option<Instant>,
    demand: Demand,
    workload: Workload,
    /// See [`Options::ends_ranges_now`].
    ends_ranges_now: bool,
    missing: MissingShards,
    /// What the results since [`Querier::recording`] are subject to.
    freshness: Arc<Mutex<Freshness>>,
    started: Instant,
}

impl<S: QueryBackend> Querier<S> {
    /// Starts a querier that waits for no writer.
    pub async fn start(supervisor: &Supervisor, source: S, config: Config) -> anyhow::Result<Self> {
        Self::start_with_demand(supervisor, source, config, Demand::default(), noop_before_insert()).await
    }

    /// Starts a querier whose queries wait for rows that were buffered because nobody read them. Interactive
    /// ones also have the writer insert the other rows of their tables, for the next ones to see.
    pub async fn start_with_demand(
        supervisor: &Supervisor,
        source: S,
        config: Config,
        demand: Demand,
        flush_names: BeforeInsert,
    ) -> anyhow::Result<Self> {
        let querier = Self {
            mailbox: Mailbox::default(),
            source,
            admission: Arc::new(Admission::new(&config)),
            shared: Arc::new(cells::Shared::new(config.cache_bytes)),
            ticket: Ticket::new(0, Principal::system()),
            deadline: None,
            config,
            demand,
            workload: Workload::Interactive,
            ends_ranges_now: false,
            missing: MissingShards::default(),
            freshness: Arc::default(),
            started: Instant::now(),
        };
        let scheduler = Scheduler {
            source: querier.source.clone(),
            admission: Arc::clone(&querier.admission),
            demand: querier.demand.clone(),
            flush_names,
            timeout: querier.config.timeout,
        };
        // After a restart, pending callers get an error and retry.
        supervisor.start_actor("querier", scheduler, &querier.mailbox, || ()).await?;
        Ok(querier)
    }

    /// A handle for one query, whose work is charged to `principal`.
    pub fn admit(&self, principal: Principal, text: &str) -> Self {
        Self { ticket: self.admission.admit(principal, text), ..self.clone() }
    }

    /// A handle for one evaluation of a rule, which never waits for interactive queries.
    pub fn for_rule(&self, principal: Principal) -> Self {
        Self { workload: Workload::Rules, ..self.admit(principal, "a rule").ending_ranges_now() }
    }

    /// A handle whose SQL reads no rows after its `now()`, as a rule's does.
    pub fn ending_ranges_now(self) -> Self {
        Self { ends_ranges_now: true, ..self }
    }

    /// A handle whose queries record the regions that their results lack in `missing`, and their
    /// [`Self::freshness`].
    pub fn recording(&self, missing: &MissingShards) -> Self {
        Self { missing: missing.clone(), freshness: Arc::default(), ..self.clone() }
    }

    /// What the results of this handle's queries are subject to.
    pub fn freshness(&self) -> Freshness {
        lock(&self.freshness).clone()
    }

    pub fn ticket(&self) -> Arc<Ticket> {
        Arc::clone(&self.ticket)
    }

    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// How far back this node takes the tables to reach.
    pub fn retention(&self) -> Retention {
        self.config.retention
    }

    /// Waits for the right to evaluate on a thread, which must hold the lease until it ends.
    pub async fn evaluator(&self) -> Result<Lease, Error> {
        self.admission.acquire(&self.ticket, &self.pools().evaluators).await
    }

    /// Runs a SQL query. The backend determines `is_distributed`. A list of the latest rows may take several
    /// attempts; see [`Look`].
    pub async fn query<R: DeserializeOwned>(
        &self,
        text: &str,
        request: &Request<'_>,
    ) -> Result<Rows<R>, Error> {
        self.ticket.set_text(text);
        let Request { database, now_seconds, timezone, is_distributed: _ } = *request;
        let is_distributed = self.source.is_distributed();
        let ends_ranges_now = self.ends_ranges_now;
        // For a rule, the added lower bound would also cut off the rows after its evaluation time.
        let mut look = (!ends_ranges_now).then(Look::default);
        let querier = &self.for_one_query();
        loop {
            let (sql, database, timezone) =
                (text.to_owned(), database.map(str::to_owned), timezone.map(str::to_owned));
            let compile = move |store| {
                let (database, timezone) = (database.as_deref(), timezone.as_deref());
                let request = Request { database, now_seconds, timezone, is_distributed };
                metaflow_query::compile_for(&sql, &request, store, Options { ends_ranges_now, look })
            };
            let run = |compiled| async move {
                let narrowed = if let Compiled::Select(it) = &compiled { it.narrowed } else { None };
                Ok((querier.run_compiled(compiled).await?, narrowed))
            };
            let (mut rows, narrowed) = planning::run(querier, text, now_seconds, compile, run).await?;
            let Some(narrowed) = narrowed else { return Ok(rows) };
            let found = rows.count().await?;
            if narrowed.is_complete(found) {
                return Ok(rows);
            }
            look = narrowed.widen(found);
        }
    }

    /// Runs a selection. `now_seconds` is the end of an open time range.
    pub async fn select<R: DeserializeOwned>(
        &self,
        selection: Selection,
        now_seconds: u32,
    ) -> Result<Rows<R>, Error> {
        planning::run_selection(self, selection, now_seconds, |statement| self.run(statement)).await
    }

    /// Runs a selection and collects its rows.
    pub async fn select_all<R: DeserializeOwned>(
        &self,
        selection: Selection,
        now_seconds: u32,
    ) -> Result<Vec<R>, Error> {
        self.select(selection, now_seconds).await?.collect().await
    }

    /// A handle whose statements share one timeout. A query may check its patterns, and take several
    /// attempts.
    fn for_one_query(&self) -> Self {
        Self { deadline: Some(self.deadline()), ..self.clone() }
    }

    /// When a statement that is submitted now is abandoned.
    fn deadline(&self) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + self.config.timeout + GRACE)
    }

    fn record_freshness(&self, statement: &Statement) {
        lock(&self.freshness).merge(statement.freshness.clone());
    }

    fn pools(&self) -> &Pools {
        self.admission.pools(self.workload)
    }

    /// The compilation context for statements that name their table and use Unix time.
    fn request(&self, now_seconds: u32) -> Request<'static> {
        Request { is_distributed: self.source.is_distributed(), ..Request::at(now_seconds) }
    }

    /// Runs parsing or compilation on a blocking thread.
    async fn compile<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, metaflow_query::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let pool = &self.pools().compilers;
        let deadline = self.deadline().min(Instant::now() + self.config.timeout);
        let permit = tokio::time::timeout_at(deadline, self.admission.acquire(&self.ticket, pool)).await;
        let permit = permit.map_err(|_| admission::busy(pool))??;
        let compiled = spawn_blocking(move || {
            // Held here, because the thread keeps working when the caller disconnects.
            let _permit = permit;
            work()
        });
        Ok(compiled.await.map_err(|error| Error::Unavailable(format!("failed to compile: {error}")))??)
    }

    async fn run_compiled<R: DeserializeOwned>(&self, compiled: Compiled) -> Result<Rows<R>, Error> {
        match compiled {
            Compiled::Select(statement) => self.run(statement).await,
            Compiled::Catalog { columns, rows, more: None } => Ok(Rows::from_catalog(columns, &rows, None)),
            Compiled::Catalog { columns, rows, more: Some(more) } => match self.run(more).await {
                Ok(more) => Ok(Rows::from_catalog(columns, &rows, Some(more))),
                // The catalog's rows are still useful on their own.
                Err(error) => {
                    let mut rows = Rows::from_catalog(columns, &rows, None);
                    rows.notes.push(format!("attributes are missing: {error}"));
                    Ok(rows)
                }
            },
        }
    }

    async fn run<R: DeserializeOwned>(&self, statement: Statement) -> Result<Rows<R>, Error> {
        let body = self.start_statement(&statement, rows::FORMAT).await?;
        Rows::open(statement.columns, statement.notes, body).await
    }

    /// Records what a statement's result is subject to, and submits it.
    async fn start_statement(&self, statement: &Statement, format: &str) -> Result<Body, Error> {
        self.record_freshness(statement);
        self.validate(&statement.regexes).await?;
        self.submit(&statement.sql, &statement.limits, format)
    }

    async fn validate(&self, regexes: &Regexes) -> Result<(), Error> {
        let Some(probe) = regexes.probe() else { return Ok(()) };
        let body = self.submit(&probe, &Limits { rows: 1 }, rows::FORMAT)?;
        body.collect(RESULT_BYTES_MAX).await.map(drop).map_err(|error| match error {
            Error::Store(message) => regexes.explain(&message).map_or(Error::Store(message), Error::Refused),
            other => other,
        })
    }

    /// Hands a statement to the actor.
    fn submit(&self, sql: &str, limits: &Limits, format: &str) -> Result<Body, Error> {
        let (sql, settings) = (format!("{sql} FORMAT {format}"), self.settings(limits));
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        // The timeout includes queueing and reading time, so a slow reader cannot hold a slot forever.
        let deadline = self.deadline();
        let (missing, workload) = (self.missing.clone(), self.workload);
        if workload == Workload::Interactive {
            self.demand.request(scheduler::tables_of(&sql));
        }
        let body =
            Body { chunks, deadline, timeout: self.config.timeout, killed: self.ticket.killed.clone() };
        let query =
            Query { sql, settings, chunks: sender, deadline, workload, ticket: self.ticket(), missing };
        if !self.mailbox.send(Msg::Run(query)) {
            return Err(Error::Unavailable("the node is not ready for queries: try again".to_owned()));
        }
        Ok(body)
    }

    fn settings(&self, limits: &Limits) -> Vec<(&'static str, String)> {
        let mut settings = limits.settings().to_vec();
        settings.extend(self.config.memory_bytes.map(|bytes| ("max_memory_usage", bytes.to_string())));
        settings.extend([
            ("max_execution_time", self.config.timeout.as_secs_f64().to_string()),
            ("max_result_bytes", RESULT_BYTES_MAX.to_string()),
            // An error in the middle of a result must not look like a truncated result.
            ("wait_end_of_query", "1".to_owned()),
            // Some versions would return an error as a row of JSON, which hides its code.
            ("http_write_exception_in_output_format", "0".to_owned()),
            // Otherwise ClickHouse buffers every result in a file, which fails on a full disk.
            ("buffer_size", RESULT_BUFFER_BYTES.to_string()),
            // This parser takes many times the size of its input, which no memory limit counts.
            ("allow_simdjson", "0".to_owned()),
            // Results are too small to repay the extra threads and copies.
            ("output_format_parallel_formatting", "0".to_owned()),
            ("output_format_json_quote_64bit_integers", "0".to_owned()),
            ("output_format_json_quote_denormals", "0".to_owned()),
        ]);
        if self.workload == Workload::Rules {
            // When memory runs out, ClickHouse stops the largest query that these do not exempt. Readers on
            // many nodes could also reach their user's limit on queries.
            let exemptions = [
                "memory_overcommit_ratio_denominator",
                "memory_overcommit_ratio_denominator_for_user",
                "max_concurrent_queries_for_user",
            ];
            settings.extend(exemptions.map(|name| (name, "0".to_owned())));
        }
        settings
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
