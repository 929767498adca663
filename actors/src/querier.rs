//! Querier: from a user's SQL to an answer.
//!
//! Role: compiles the text, runs what comes out on the store under limits, shapes the result. Input: one
//! statement a call. Output: columns and rows. Bound: a fixed number of queries runs, a fixed number waits,
//! one more is refused; rows, bytes, time and memory of each are limited by the engine. On failure: the error
//! says whose fault it is; nothing is tried again. A query whose caller is gone ends.
//!
//! A few statements at a time are compiled on blocking threads. Results are shaped where the caller runs; the
//! actor decides which statement runs when.

mod answer;
pub mod flame;
#[cfg(test)]
mod tests;
pub mod trace;

use std::{
    collections::VecDeque,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_query::{Compiled, Limits, Regexes, Request};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{
    sync::{Semaphore, oneshot},
    task::{JoinSet, spawn_blocking},
};

use crate::{
    store::{self, Store},
    supervisor::{Mailbox, Supervisor},
};
pub use answer::{Answer, Column};

/// Bytes of one result. It is held once as text on its way to the client.
const RESULT_BYTES_MAX: usize = 64 << 20;

/// Of a result that the engine holds in memory until the query's end; what is beyond goes to a file of the
/// engine's.
const RESULT_BUFFER_BYTES: usize = 1 << 20;

/// What the engine is given beyond a query's own time to stop by itself before the call is given up.
const GRACE: Duration = Duration::from_secs(2);

/// Statements that are compiled at a time. Most take under a millisecond, so this only limits the CPU and
/// memory that expensive ones can take from ingestion.
const COMPILING_MAX: usize = 2;

pub enum Msg {
    /// Runs a statement, or lets it wait for its turn.
    Run(Query),
    /// A statement has ended.
    Ended,
}

/// A statement for the store. When nobody waits for the answer any more, it ends.
pub struct Query {
    sql: String,
    settings: Vec<(&'static str, String)>,
    answer: oneshot::Sender<Result<Vec<u8>, Error>>,
}

/// A store that runs statements which only read.
pub trait Source: Send + Sync + 'static {
    /// The body of the engine's answer to `sql`, run with these settings. Dropping the future ends the query.
    fn select(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
    ) -> impl Future<Output = Result<Vec<u8>, SourceError>> + Send;
}

/// Why a store did not answer.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// It cannot be reached now.
    #[error("the store cannot be reached: {0}")]
    Unavailable(String),
    /// It answered with an error; `code` is ClickHouse's.
    #[error("{message}")]
    Refused { code: u32, message: String },
    #[error("the result exceeds {0} bytes")]
    TooLarge(usize),
}

impl Source for Store {
    async fn select(&self, sql: &str, settings: &[(&'static str, String)]) -> Result<Vec<u8>, SourceError> {
        self.query(sql, settings, RESULT_BYTES_MAX).await.map_err(|error| match error {
            store::Error::Transient { code, message } | store::Error::Refused { code, message } => {
                SourceError::Refused { code, message }
            }
            store::Error::Setup(message) | store::Error::Unknown(message) => {
                SourceError::Unavailable(message)
            }
            // Only inserts have a guard.
            store::Error::Fenced(message) => SourceError::Refused { code: 0, message },
            store::Error::TooLarge(bytes) => SourceError::TooLarge(bytes),
        })
    }
}

/// Limits of all queries.
#[derive(Debug, Clone)]
pub struct Config {
    pub running_max: usize,
    pub waiting_max: usize,
    pub timeout: Duration,
    pub memory_bytes: u64,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] metaflow_query::Error),
    #[error("too many queries: {running} run and {waiting} wait; try again later")]
    Busy { running: usize, waiting: usize },
    #[error("the query took longer than {0:?}; narrow its time range")]
    TimedOut(Duration),
    #[error("the query needs more than the limits allow: {0}; narrow its time range or set a LIMIT")]
    TooLarge(String),
    #[error(
        "{0:?} is neither a trace id nor a row's id (start_time, agent_id, flow_id, observation_point, \
         req_tcp_seq, resp_tcp_seq, request_id, joined by -)"
    )]
    NoSeed(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("the store failed: {0}")]
    Store(String),
}

/// Answers statements; clones share the limits.
pub struct Querier<S> {
    mailbox: Mailbox<Msg>,
    source: Arc<S>,
    config: Config,
    load: Arc<Load>,
    compiling: Arc<Semaphore>,
}

/// Queries at this moment.
#[derive(Debug, Default)]
struct Load {
    running: AtomicUsize,
    waiting: AtomicUsize,
}

impl<S> Clone for Querier<S> {
    fn clone(&self) -> Self {
        Self {
            mailbox: self.mailbox.clone(),
            source: Arc::clone(&self.source),
            config: self.config.clone(),
            load: Arc::clone(&self.load),
            compiling: Arc::clone(&self.compiling),
        }
    }
}

impl<S: Source> Querier<S> {
    pub async fn start(supervisor: &Supervisor, source: S, config: Config) -> anyhow::Result<Self> {
        let querier = Self {
            mailbox: Mailbox::default(),
            source: Arc::new(source),
            config,
            load: Arc::default(),
            compiling: Arc::new(Semaphore::new(COMPILING_MAX)),
        };
        // Callers hear that their query failed, and ask again.
        supervisor.start_actor("querier", querier.clone(), &querier.mailbox, || ()).await?;
        Ok(querier)
    }

    /// For who ends it, or breaks it in a test.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// Queries that run now.
    pub fn running(&self) -> usize {
        self.load.running.load(Relaxed)
    }

    /// Queries that wait for one to end.
    pub fn waiting(&self) -> usize {
        self.load.waiting.load(Relaxed)
    }

    /// Answers one statement. `now_seconds` is what `now()` means in it.
    pub async fn answer(&self, sql: &str, database: Option<&str>, now_seconds: u32) -> Result<Answer, Error> {
        self.answer_request(sql, &Request { database, now_seconds, timezone: None }).await
    }

    /// The same for someone who has a time zone.
    pub async fn answer_request(&self, sql: &str, request: &Request<'_>) -> Result<Answer, Error> {
        self.answer_compiled(self.compile(sql, request).await?).await
    }

    async fn compile(&self, sql: &str, request: &Request<'_>) -> Result<Compiled, Error> {
        let turn = tokio::time::timeout(self.config.timeout, Arc::clone(&self.compiling).acquire_owned());
        let Ok(Ok(turn)) = turn.await else {
            return Err(Error::Busy { running: self.running(), waiting: self.waiting() });
        };
        let Request { database, now_seconds, timezone } = *request;
        let (sql, database, timezone) =
            (sql.to_owned(), database.map(str::to_owned), timezone.map(str::to_owned));
        let compiled = spawn_blocking(move || {
            // Held here, because the thread keeps working when the caller disconnects.
            let _turn = turn;
            let request =
                Request { database: database.as_deref(), now_seconds, timezone: timezone.as_deref() };
            metaflow_query::compile(&sql, &request)
        });
        Ok(compiled.await.map_err(|error| Error::Unavailable(format!("failed to compile: {error}")))??)
    }

    async fn validate(&self, regexes: &Regexes, limits: &Limits) -> Result<(), Error> {
        let Some(probe) = regexes.probe() else { return Ok(()) };
        match self.run(&probe, &Limits { rows: 1, ..*limits }).await {
            Err(Error::Store(message)) => {
                Err(regexes.explain(&message).map_or(Error::Store(message), Error::Refused))
            }
            result => result.map(drop),
        }
    }

    async fn answer_compiled(&self, compiled: Compiled) -> Result<Answer, Error> {
        match compiled {
            Compiled::Answer { columns, rows, more: None } => Ok(Answer::from_catalogue(columns, &rows)),
            Compiled::Answer { columns, rows, more: Some((sql, limits)) } => {
                let answer = Answer::from_catalogue(columns.clone(), &rows);
                match self.run(&sql, &limits).await {
                    Ok(body) => answer.and(Answer::from_store(columns, &body)?),
                    // What the catalogue says is worth something alone.
                    Err(error) => {
                        Ok(Answer { notes: vec![format!("attributes are missing: {error}")], ..answer })
                    }
                }
            }
            Compiled::Select { sql, columns, limits, notes, regexes } => {
                self.validate(&regexes, &limits).await?;
                let body = self.run(&sql, &limits).await?;
                Ok(Answer { notes, ..Answer::from_store(columns, &body)? })
            }
        }
    }

    async fn run(&self, sql: &str, limits: &Limits) -> Result<Vec<u8>, Error> {
        let sql = format!("{sql} FORMAT JSONCompact");
        let settings = self.settings(limits);
        let (answer, answered) = oneshot::channel();
        if !self.mailbox.send(Msg::Run(Query { sql, settings, answer })) {
            return Err(Error::Unavailable("the node is not ready for queries: ask again".to_owned()));
        }
        // Waiting counts: a caller wants to know after the same time in any case.
        match tokio::time::timeout(self.config.timeout + GRACE, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => {
                Err(Error::Unavailable("the querier failed, see the node's log: ask again".to_owned()))
            }
            Err(_) => Err(Error::TimedOut(self.config.timeout)),
        }
    }

    fn settings(&self, limits: &Limits) -> Vec<(&'static str, String)> {
        let seconds = u32::try_from(self.config.timeout.as_secs()).unwrap_or(u32::MAX).max(1);
        let limits = Limits {
            rows: limits.rows,
            execution_seconds: limits.execution_seconds.min(seconds),
            memory_bytes: limits.memory_bytes.min(self.config.memory_bytes),
            readonly: limits.readonly,
        };
        let mut settings = limits.settings().to_vec();
        settings.extend([
            ("max_result_bytes", RESULT_BYTES_MAX.to_string()),
            // An error in the middle of a result must not look like a short result.
            ("wait_end_of_query", "1".to_owned()),
            // Without it the engine keeps every result in a file until its end, which a full disk would not
            // take.
            ("buffer_size", RESULT_BUFFER_BYTES.to_string()),
            ("output_format_json_quote_64bit_integers", "0".to_owned()),
            ("output_format_json_quote_denormals", "0".to_owned()),
        ]);
        settings
    }

    fn explain(&self, error: SourceError) -> Error {
        match error {
            unavailable @ SourceError::Unavailable(_) => Error::Unavailable(unavailable.to_string()),
            too_large @ SourceError::TooLarge(_) => Error::TooLarge(too_large.to_string()),
            SourceError::Refused { code, message } => match code {
                // TIMEOUT_EXCEEDED, TOO_SLOW.
                159 | 160 => Error::TimedOut(self.config.timeout),
                // TOO_MANY_ROWS, TOO_MANY_BYTES, MEMORY_LIMIT_EXCEEDED, TOO_MANY_ROWS_OR_BYTES.
                158 | 307 | 241 | 396 => Error::TooLarge(message),
                // TOO_DEEP_SUBQUERIES, TOO_DEEP_AST, TOO_BIG_AST, TOO_DEEP_RECURSION.
                162 | 167 | 168 | 306 => Error::TooLarge(message),
                // TOO_MANY_SIMULTANEOUS_QUERIES: of a server that others ask too.
                // ALL_CONNECTION_TRIES_FAILED: a shard of a ClickHouse cluster is away.
                202 | 279 => Error::Unavailable(message),
                _ => Error::Store(message),
            },
        }
    }
}

/// What the running actor holds.
#[derive(Default)]
pub struct State {
    running: usize,
    /// They end with the actor.
    tasks: JoinSet<()>,
    waiting: VecDeque<Query>,
}

/// Says that a statement has ended, however that came.
struct Running(ActorRef<Msg>);

impl Drop for Running {
    fn drop(&mut self) {
        // Without an actor nobody counts.
        drop(self.0.cast(Msg::Ended));
    }
}

#[ractor::async_trait]
impl<S: Source> Actor for Querier<S> {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        Ok(State::default())
    }

    async fn handle(
        &self,
        myself: ActorRef<Msg>,
        msg: Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match msg {
            Msg::Run(query) => state.waiting.push_back(query),
            Msg::Ended => state.running -= 1,
        }
        state.go_on(self, &myself);
        Ok(())
    }
}

impl State {
    /// Begins queries whose turn has come, and refuses those for which there is no place.
    fn go_on<S: Source>(&mut self, querier: &Querier<S>, myself: &ActorRef<Msg>) {
        let Config { running_max, waiting_max, .. } = querier.config;
        while self.tasks.try_join_next().is_some() {}
        self.waiting.retain(|query| !query.answer.is_closed());
        while self.running < running_max
            && let Some(query) = self.waiting.pop_front()
        {
            self.running += 1;
            let (querier, running) = (querier.clone(), Running(myself.clone()));
            self.tasks.spawn(async move {
                querier.perform(query).await;
                drop(running);
            });
        }
        while self.waiting.len() > waiting_max
            && let Some(query) = self.waiting.pop_back()
        {
            // Whoever asked may be gone: then nobody needs the answer.
            drop(query.answer.send(Err(Error::Busy { running: running_max, waiting: waiting_max })));
        }
        querier.load.running.store(self.running, Relaxed);
        querier.load.waiting.store(self.waiting.len(), Relaxed);
    }
}

impl<S: Source> Querier<S> {
    async fn perform(&self, Query { sql, settings, mut answer }: Query) {
        tokio::select! {
            result = self.source.select(&sql, &settings) => {
                drop(answer.send(result.map_err(|error| self.explain(error))));
            }
            () = answer.closed() => {}
        }
    }
}
