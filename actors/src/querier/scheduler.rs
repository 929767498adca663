//! The querier's actor, which gives each statement a slot for as long as ClickHouse works on it.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use futures::StreamExt as _;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::JoinSet;

use super::{
    BackendError, Error, Msg, Querier, Query, QueryBackend, RESULT_BYTES_MAX, RULE_QUERIES_MAX, Workload,
    sharing::Execution,
};
use crate::store;

/// The actor's state.
#[derive(Default)]
pub struct State {
    interactive: Slots,
    rules: Slots,
}

/// The queries of one workload.
#[derive(Default)]
struct Slots {
    running: usize,
    /// The running queries, which are aborted with the actor.
    tasks: JoinSet<()>,
    waiting: VecDeque<Arc<Execution>>,
    /// The running and queued statements, for identical queries to join.
    executions: Vec<Weak<Execution>>,
}

/// Notifies the actor on drop that a statement has finished, for whatever reason.
struct FinishGuard(ActorRef<Msg>, Workload);

impl Drop for FinishGuard {
    fn drop(&mut self) {
        // If the actor is gone, there is no count to update.
        drop(self.0.cast(Msg::Finished(self.1)));
    }
}

#[ractor::async_trait]
impl<S: QueryBackend> Actor for Querier<S> {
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
            Msg::Run(query) => state.slots(query.workload).admit(query),
            Msg::Finished(workload) => state.slots(workload).running -= 1,
        }
        state.dispatch(self, &myself);
        Ok(())
    }
}

impl State {
    fn slots(&mut self, workload: Workload) -> &mut Slots {
        match workload {
            Workload::Interactive => &mut self.interactive,
            Workload::Rules => &mut self.rules,
        }
    }

    fn dispatch<S: QueryBackend>(&mut self, querier: &Querier<S>, myself: &ActorRef<Msg>) {
        self.rules.dispatch(RULE_QUERIES_MAX, querier, myself);
        self.interactive.dispatch(querier.config.running_max, querier, myself);
        querier.load.running.store(self.interactive.running, Relaxed);
        querier.load.waiting.store(self.interactive.waiting.len(), Relaxed);
    }
}

impl Slots {
    /// Queues a query, unless it can share the execution of another.
    fn admit(&mut self, query: Query) {
        self.executions.retain(|execution| execution.strong_count() > 0);
        if !self.executions.iter().filter_map(Weak::upgrade).any(|execution| execution.join(&query)) {
            let execution = Arc::new(Execution::new(query));
            self.executions.push(Arc::downgrade(&execution));
            self.waiting.push_back(execution);
        }
    }

    /// Starts queued queries while there is capacity, and rejects those that overflow the queue.
    fn dispatch<S: QueryBackend>(
        &mut self,
        running_max: usize,
        querier: &Querier<S>,
        myself: &ActorRef<Msg>,
    ) {
        let waiting_max = querier.config.waiting_max;
        while self.tasks.try_join_next().is_some() {}
        self.waiting.retain(|query| query.has_readers());
        while self.running < running_max
            && let Some(query) = self.waiting.pop_front()
        {
            self.running += 1;
            let (querier, running) = (querier.clone(), FinishGuard(myself.clone(), query.workload));
            self.tasks.spawn(async move {
                querier.execute(query).await;
                drop(running);
            });
        }
        while self.waiting.len() > waiting_max
            && let Some(query) = self.waiting.pop_back()
        {
            query.reject(|| Error::Busy { running: running_max, waiting: waiting_max });
        }
    }
}

impl<S: QueryBackend> Querier<S> {
    async fn execute(&self, execution: Arc<Execution>) {
        let (mark, mut has_responded) = (self.source.new_mark(), false);
        let mut settings = execution.settings.clone();
        settings.push((store::MARK_SETTING, mark.clone()));
        let run = async {
            let mut bytes = 0;
            let limited = |chunk: Result<Bytes, BackendError>| {
                bytes += chunk.as_ref().map_or(0, Bytes::len);
                if bytes > RESULT_BYTES_MAX { Err(BackendError::TooLarge(RESULT_BYTES_MAX)) } else { chunk }
            };
            let body = self.source.select(&execution.sql, &settings, &execution.missing);
            let mut body = pin!(body.map(limited).peekable());
            body.as_mut().peek().await;
            has_responded = true;
            execution.deliver(body, |error| self.map_error(error)).await;
        };
        tokio::select! {
            () = run => {}
            () = execution.abandoned() => {}
        }
        drop(execution);
        // With `wait_end_of_query`, ClickHouse responds only once it is done.
        if !has_responded {
            self.source.wait_for_canceled(&mark).await;
        }
    }
}
