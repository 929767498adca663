//! The querier's actor, which gives each statement a slot for as long as ClickHouse works on it.

use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use metaflow_counting::sql::table_name;
use metaflow_quota::Lease;
use metaflow_schema::{TABLES, ddl::IDS, names::DICTIONARY};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::JoinSet;

use super::{
    Admission, BackendError, QueryBackend, RESULT_BYTES_MAX, Ticket,
    admission::busy,
    sharing::{Execution, Query},
};
use crate::{runtime::demand::Demand, store, writer::BeforeInsert};

/// How often a statement is retried while the node restarts ClickHouse.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) enum Msg {
    /// Runs a statement, or queues it.
    Run(Query),
}

#[derive(Clone)]
pub(super) struct Scheduler<S> {
    pub(super) source: S,
    pub(super) admission: Arc<Admission>,
    pub(super) demand: Demand,
    pub(super) flush_names: BeforeInsert,
    /// The configured one, for error messages.
    pub(super) timeout: Duration,
}

/// The running and queued statements.
#[derive(Default)]
pub(super) struct State {
    /// They are aborted with the actor.
    tasks: JoinSet<()>,
    /// For identical queries to join.
    executions: Vec<Weak<Execution>>,
}

#[ractor::async_trait]
impl<S: QueryBackend> Actor for Scheduler<S> {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        Ok(State::default())
    }

    async fn handle(&self, _: ActorRef<Msg>, msg: Msg, state: &mut State) -> Result<(), ActorProcessingErr> {
        match msg {
            Msg::Run(query) => state.schedule(self, query),
        }
        Ok(())
    }
}

impl State {
    /// Queues a query, unless it can share the execution of another.
    fn schedule<S: QueryBackend>(&mut self, scheduler: &Scheduler<S>, query: Query) {
        while self.tasks.try_join_next().is_some() {}
        self.executions.retain(|execution| execution.strong_count() > 0);
        if !self.executions.iter().filter_map(Weak::upgrade).any(|execution| execution.join(&query)) {
            let ticket = Arc::clone(&query.ticket);
            let execution = Arc::new(Execution::new(query));
            self.executions.push(Arc::downgrade(&execution));
            self.tasks.spawn(scheduler.clone().execute(execution, ticket));
        }
    }
}

/// Tells by a table's number whether a statement reads it.
pub(super) fn tables_of(sql: &str) -> impl Fn(u32) -> bool + use<> {
    let read = Vec::from_iter(TABLES.iter().filter(|it| sql.contains(&table_name(it))).map(|it| it.number));
    move |number| read.contains(&number)
}

impl<S: QueryBackend> Scheduler<S> {
    /// Waits for the buffered rows and names that a statement reads.
    async fn catch_up_for(&self, sql: &str) {
        self.demand.catch_up(tables_of(sql)).await;
        if [DICTIONARY, IDS].iter().any(|it| sql.contains(it)) {
            self.demand.catch_up_names(&*self.flush_names).await;
        }
    }

    async fn execute(self, execution: Arc<Execution>, ticket: Arc<Ticket>) {
        let pool = &self.admission.pools(execution.workload).statements;
        let principal = &ticket.principal;
        let ready = async {
            self.catch_up_for(&execution.sql).await;
            pool.acquire(principal).await
        };
        let mut slot = tokio::select! {
            biased;
            () = execution.abandoned() => return,
            slot = ready => slot,
        };
        if slot.is_none() {
            return execution.reject(|| busy(pool));
        }
        execution.start();
        let mark = self.source.new_mark();
        tokio::select! {
            () = self.respond(&execution, &mark, &mut slot) => {}
            () = execution.abandoned() => {}
        }
        drop(execution);
        // With `wait_end_of_query`, ClickHouse responds only once it is done.
        if slot.is_some() {
            self.source.wait_for_canceled(&mark, || self.admission.suspend(principal)).await;
        }
    }

    /// Takes the slot once ClickHouse has responded.
    async fn respond(&self, execution: &Execution, mark: &str, slot: &mut Option<Lease>) {
        let mut settings = execution.settings.clone();
        settings.push((store::MARK_SETTING, mark.to_owned()));
        loop {
            let mut bytes = 0;
            let limited = |chunk: Result<Bytes, BackendError>| {
                bytes += chunk.as_ref().map_or(0, Bytes::len);
                if bytes > RESULT_BYTES_MAX { Err(BackendError::TooLarge(RESULT_BYTES_MAX)) } else { chunk }
            };
            let body = self.source.select(&execution.sql, &settings, &execution.missing);
            let mut body = pin!(body.map(limited).peekable());
            let is_unavailable =
                matches!(body.as_mut().peek().await, Some(Err(BackendError::Unavailable(_))));
            if !(is_unavailable && self.source.is_restarting()) {
                return execution.deliver(body, slot.take(), |error| error.into_error(self.timeout)).await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
