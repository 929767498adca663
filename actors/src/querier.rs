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
//! only schedules statements.

mod admission;
mod blocks;
mod cells;
mod diagnosis;
mod export;
pub mod flame;
pub mod pages;
mod patterns;
mod planning;
mod rows;
mod scheduler;
mod sharing;
mod sql;
mod tail;
#[cfg(test)]
mod tests;
pub mod trace;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use metaflow_query::{Limits, Regexes, Request, Selection, Statement, StoreView, rollup::Freshness};
use metaflow_quota::Principal;
use metaflow_schema::retention::Retention;
use serde::de::DeserializeOwned;
use tokio::{sync::mpsc, task::spawn_blocking, time::Instant};

use crate::runtime::demand::Demand;
use crate::runtime::supervisor::{Mailbox, Supervisor};
use crate::store::{self, Store, regions::MissingShards};
use crate::writer::{BeforeInsert, noop_before_insert};
use admission::Admission;
pub use admission::Ticket;
pub use blocks::Blocks;
pub use export::Exported;
use rows::{Body, Chunk};
pub use rows::{Column, Rows};
pub use tail::{NewRows, TailQuery};

/// Maximum result size. It bounds the memory of callers that collect all rows.
const RESULT_BYTES_MAX: usize = 64 << 20;

/// Chunks of a result that may wait for a slow reader before backpressure reaches ClickHouse.
const CHUNKS_MAX: usize = 2;

/// Queries that are compiled at a time. Most take under a millisecond, so this only limits the CPU and memory
/// that expensive ones can take from ingestion.
const COMPILING_MAX: usize = 2;

/// How much of a result ClickHouse buffers in memory until the query ends; the rest spills to a file.
const RESULT_BUFFER_BYTES: usize = 1 << 20;

/// Extra time beyond the query timeout for ClickHouse to stop on its own before the call is abandoned.
const GRACE: Duration = Duration::from_secs(2);

/// Slots for alerting rules, in addition to the configured ones.
pub const RULE_QUERIES_MAX: usize = 4;

/// Whose slots a query takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    Interactive,
    Rules,
}

pub enum Msg {
    /// Runs a statement, or queues it.
    Run(Query),
}

/// A statement to run. It is canceled when the result receiver is dropped.
pub struct Query {
    sql: String,
    settings: Vec<(&'static str, String)>,
    chunks: mpsc::Sender<Chunk>,
    deadline: Instant,
    workload: Workload,
    ticket: Arc<Ticket>,
    missing: MissingShards,
}

/// A backend that runs read-only statements.
pub trait QueryBackend: Send + Sync + 'static {
    /// Runs `sql` with these settings and streams the response body. Dropping the stream cancels the query.
    /// Regions that the result lacks are added to `missing` before the body starts.
    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send;

    /// A unique value for [`store::MARK_SETTING`].
    fn new_mark(&self) -> String {
        String::new()
    }

    /// Returns once the canceled query with this mark has stopped working. Calls `on_overdue` if that takes
    /// too long.
    fn wait_for_canceled(
        &self,
        _mark: &str,
        _on_overdue: impl Fn() + Send,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Whether the backend was just restarted to end an overdue query.
    fn is_restarting(&self) -> bool {
        false
    }

    /// Whether statements read several shards.
    fn is_distributed(&self) -> bool {
        false
    }

    /// See [`Store::known_view`].
    fn known_view(&self) -> StoreView {
        StoreView { is_one_region: true, ..StoreView::default() }
    }

    /// See [`Store::current_view`].
    fn current_view(&self, _until: u32) -> impl Future<Output = StoreView> + Send {
        async { self.known_view() }
    }

    /// The shards that statements would read completely now.
    fn reachable_shards(&self) -> Vec<String> {
        vec![]
    }
}

/// Why the backend returned no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BackendError {
    /// The backend is currently unreachable.
    #[error("ClickHouse is unreachable: {0}")]
    Unavailable(String),
    /// The backend returned an error; `code` is the ClickHouse error code.
    #[error("{message}")]
    Refused { code: u32, message: String },
    #[error("the result exceeds {0} bytes")]
    TooLarge(usize),
}

impl QueryBackend for Store {
    fn new_mark(&self) -> String {
        self.query_id()
    }

    async fn wait_for_canceled(&self, mark: &str, on_overdue: impl Fn() + Send) {
        Self::wait_for_canceled(self, mark, on_overdue).await;
    }

    fn is_restarting(&self) -> bool {
        Self::is_restarting(self)
    }

    fn is_distributed(&self) -> bool {
        Self::is_distributed(self)
    }

    fn reachable_shards(&self) -> Vec<String> {
        let (topology, missing) = (self.topology(), self.topology().missing_shards());
        topology.shards().iter().map(ToString::to_string).filter(|name| !missing.contains(name)).collect()
    }

    fn known_view(&self) -> StoreView {
        Self::known_view(self)
    }

    async fn current_view(&self, until: u32) -> StoreView {
        Self::current_view(self, until).await
    }

    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send {
        self.query_shards(sql, settings, missing).map_err(|error| match error {
            store::Error::Transient { code, message } | store::Error::Refused { code, message } => {
                BackendError::Refused { code, message }
            }
            // After a timeout only the outcome of an insert is unknown.
            store::Error::Unknown(message) if message.starts_with("Code: 159.") => {
                BackendError::Refused { code: 159, message }
            }
            store::Error::Setup(message)
            | store::Error::Unknown(message)
            | store::Error::Unfinished(message) => BackendError::Unavailable(message),
            // In a query, this is the code of `throwIf`.
            store::Error::Fenced(message) => BackendError::Refused { code: 395, message },
            store::Error::TooLarge(bytes) => BackendError::TooLarge(bytes),
        })
    }
}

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

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] metaflow_query::Error),
    #[error("too many queries: {running} running and {waiting} queued; try again later")]
    Busy { running: usize, waiting: usize },
    #[error("{principal} sent a query that ClickHouse could not cancel, and may query again in {seconds} s")]
    Suspended { principal: Principal, seconds: u64 },
    #[error("the query was killed")]
    Killed,
    #[error(
        "the query timed out after {0:?}: it is too expensive, or the node or ClickHouse is overloaded or \
         slow to store recent rows; narrow its time range, raise query.timeout, or run `metaflow doctor`"
    )]
    TimedOut(Duration),
    #[error("the query exceeds a resource limit: {0}; narrow its time range or set a LIMIT")]
    TooLarge(String),
    #[error(
        "{0:?} is neither a trace ID nor a row ID (start_time, agent_id, flow_id, observation_point, \
         req_tcp_seq, resp_tcp_seq, request_id, joined by -)"
    )]
    InvalidTraceSeed(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("ClickHouse query failed: {0}")]
    Store(String),
}

/// Handle to the querier. Clones share the same limits.
pub struct Querier<S> {
    mailbox: Mailbox<Msg>,
    source: Arc<S>,
    config: Config,
    admission: Arc<Admission>,
    shared: Arc<cells::Shared>,
    ticket: Arc<Ticket>,
    /// If set, it applies to all statements together. Otherwise each has the whole timeout.
    deadline: Option<Instant>,
    demand: Demand,
    flush_names: BeforeInsert,
    workload: Workload,
    missing: MissingShards,
    /// What the results since [`Querier::recording`] are subject to.
    freshness: Arc<std::sync::Mutex<Freshness>>,
    started: Instant,
}

impl<S> Clone for Querier<S> {
    fn clone(&self) -> Self {
        Self {
            mailbox: self.mailbox.clone(),
            source: Arc::clone(&self.source),
            config: self.config.clone(),
            admission: Arc::clone(&self.admission),
            shared: Arc::clone(&self.shared),
            ticket: Arc::clone(&self.ticket),
            deadline: self.deadline,
            demand: self.demand.clone(),
            flush_names: Arc::clone(&self.flush_names),
            workload: self.workload,
            missing: self.missing.clone(),
            freshness: Arc::clone(&self.freshness),
            started: self.started,
        }
    }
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
            source: Arc::new(source),
            admission: Arc::new(Admission::new(&config)),
            shared: Arc::new(cells::Shared::new(config.cache_bytes)),
            ticket: Ticket::new(0, Principal::system()),
            deadline: None,
            config,
            demand,
            flush_names,
            workload: Workload::Interactive,
            missing: MissingShards::default(),
            freshness: Arc::default(),
            started: Instant::now(),
        };
        // After a restart, pending callers get an error and retry.
        supervisor.start_actor("querier", querier.clone(), &querier.mailbox, || ()).await?;
        Ok(querier)
    }

    /// A handle whose queries record the regions that their results lack in `missing`, and their
    /// [`Self::freshness`].
    pub fn recording(&self, missing: &MissingShards) -> Self {
        Self { missing: missing.clone(), freshness: Arc::default(), ..self.clone() }
    }

    /// The actor's mailbox, for stopping it or injecting a failure in tests.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// How far back this node takes the tables to reach.
    pub fn retention(&self) -> Retention {
        self.config.retention
    }

    /// Runs a selection. `now_seconds` is the end of an open time range.
    pub async fn select<R: DeserializeOwned>(
        &self,
        selection: Selection,
        now_seconds: u32,
    ) -> Result<Rows<R>, Error> {
        let request = Request { is_distributed: self.source.is_distributed(), ..request_at(now_seconds) };
        let needs = self.needs(&selection.table.text, now_seconds);
        self.plan_and_run(&needs, move |store| selection.compile_with(&request, store), |it| self.run(it))
            .await
    }

    /// Runs a selection and collects its rows.
    pub async fn select_all<R: DeserializeOwned>(
        &self,
        selection: Selection,
        now_seconds: u32,
    ) -> Result<Vec<R>, Error> {
        self.select(selection, now_seconds).await?.collect().await
    }

    /// Runs parsing or compilation on a blocking thread.
    async fn compile<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, metaflow_query::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let pool = &self.pools().compilers;
        let deadline = self.deadline().min(Instant::now() + self.config.timeout);
        let permit = tokio::time::timeout_at(deadline, self.acquire(pool)).await;
        let permit = permit.map_err(|_| admission::busy(pool))??;
        let compiled = spawn_blocking(move || {
            // Held here, because the thread keeps working when the caller disconnects.
            let _permit = permit;
            work()
        });
        Ok(compiled.await.map_err(|error| Error::Unavailable(format!("failed to compile: {error}")))??)
    }

    async fn run<R: DeserializeOwned>(&self, statement: Statement) -> Result<Rows<R>, Error> {
        let body = self.start_statement(&statement, rows::FORMAT).await?;
        Rows::open(statement.columns, statement.notes, body).await
    }

    /// Records what a statement's result is subject to, and submits it.
    async fn start_statement(&self, statement: &Statement, format: &str) -> Result<Body, Error> {
        self.record_freshness(statement);
        self.validate(&statement.regexes, &statement.limits).await?;
        self.submit_as(&statement.sql, &statement.limits, format)
    }

    async fn validate(&self, regexes: &Regexes, limits: &Limits) -> Result<(), Error> {
        let Some(probe) = regexes.probe() else { return Ok(()) };
        let mut body = self.submit(&probe, &Limits { rows: 1, ..*limits })?;
        loop {
            match body.next().await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(()),
                Err(Error::Store(message)) => {
                    return Err(regexes.explain(&message).map_or(Error::Store(message), Error::Refused));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Hands a statement to the actor.
    fn submit(&self, sql: &str, limits: &Limits) -> Result<Body, Error> {
        self.submit_as(sql, limits, rows::FORMAT)
    }

    fn submit_as(&self, sql: &str, limits: &Limits, format: &str) -> Result<Body, Error> {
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

    fn map_error(&self, error: BackendError) -> Error {
        match error {
            unavailable @ BackendError::Unavailable(_) => Error::Unavailable(unavailable.to_string()),
            too_large @ BackendError::TooLarge(_) => Error::TooLarge(too_large.to_string()),
            BackendError::Refused { code, message } => match code {
                // TIMEOUT_EXCEEDED, TOO_SLOW.
                159 | 160 => Error::TimedOut(self.config.timeout),
                // MEMORY_LIMIT_EXCEEDED.
                241 => Error::TooLarge(format!("{message} (see query.memory and store.memory)")),
                // TOO_MANY_ROWS, TOO_MANY_BYTES, TOO_MANY_ROWS_OR_BYTES.
                158 | 307 | 396 => Error::TooLarge(message),
                // TOO_DEEP_SUBQUERIES, TOO_DEEP_AST, TOO_BIG_AST, TOO_DEEP_RECURSION.
                162 | 167 | 168 | 306 => Error::TooLarge(message),
                // TOO_MANY_SIMULTANEOUS_QUERIES: the server is shared with other clients.
                // ALL_CONNECTION_TRIES_FAILED: a shard of a ClickHouse cluster is down.
                202 | 279 => Error::Unavailable(message),
                _ => metaflow_query::Error::from_engine(code, &message)
                    .map_or(Error::Store(message), Error::Refused),
            },
        }
    }
}

/// The compilation context for selections, which name their table and use Unix time.
fn request_at(now_seconds: u32) -> Request<'static> {
    Request { database: None, now_seconds, timezone: None, is_distributed: false }
}
