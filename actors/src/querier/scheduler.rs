//! The querier's actor, which gives each statement a slot for as long as ClickHouse works on it.

use std::{collections::VecDeque, pin::pin, sync::atomic::Ordering::Relaxed};

use futures::TryStreamExt as _;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{task::JoinSet, time::sleep_until};

use super::{
    BackendError, Error, Msg, Querier, Query, QueryBackend, RESULT_BYTES_MAX, RULE_QUERIES_MAX, Workload,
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
    waiting: VecDeque<Query>,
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
            Msg::Run(query) => state.slots(query.workload).waiting.push_back(query),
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
    /// Starts queued queries while there is capacity, and rejects those that overflow the queue.
    fn dispatch<S: QueryBackend>(
        &mut self,
        running_max: usize,
        querier: &Querier<S>,
        myself: &ActorRef<Msg>,
    ) {
        let waiting_max = querier.config.waiting_max;
        while self.tasks.try_join_next().is_some() {}
        self.waiting.retain(|query| !query.chunks.is_closed());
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
            // Ignore send errors: the caller may have gone away.
            drop(query.chunks.try_send(Err(Error::Busy { running: running_max, waiting: waiting_max })));
        }
    }
}

impl<S: QueryBackend> Querier<S> {
    async fn execute(&self, mut query: Query) {
        let (mark, mut has_responded) = (self.source.new_mark(), false);
        query.settings.push((store::MARK_SETTING, mark.clone()));
        let run = async {
            let end = self.forward(&query, &mut has_responded).await.map(|()| None);
            has_responded = true;
            // Ignore send errors: the caller may have gone away.
            drop(query.chunks.send(end).await);
        };
        tokio::select! {
            () = run => {}
            () = query.chunks.closed() => {}
            () = sleep_until(query.deadline) => {}
        }
        drop(query);
        // With `wait_end_of_query`, ClickHouse responds only once it is done.
        if !has_responded {
            self.source.wait_for_canceled(&mark).await;
        }
    }

    /// Sends the response body to the caller, as fast as the caller reads it.
    async fn forward(&self, query: &Query, has_responded: &mut bool) -> Result<(), Error> {
        let Query { sql, settings, chunks, missing, .. } = query;
        let mut body = pin!(self.source.select(sql, settings, missing));
        let mut bytes = 0;
        while let Some(chunk) = body.try_next().await.map_err(|error| self.map_error(error))? {
            *has_responded = true;
            bytes += chunk.len();
            if bytes > RESULT_BYTES_MAX {
                return Err(self.map_error(BackendError::TooLarge(RESULT_BYTES_MAX)));
            }
            if chunks.send(Ok(Some(chunk))).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
