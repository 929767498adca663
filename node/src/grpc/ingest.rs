//! One agent's stream of row batches: batches up, acknowledgements and credit down.
//!
//! The stream of answers reads the batches, each with its memory permit (`message_memory`), gathers what
//! became of them, and tells the agent how much may be under way. That credit is found in one place for all
//! streams.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _, Stream,
    future::{BoxFuture, Fuse},
};
use metaflow_actors::{
    ingester::{self, Acks, Ingester, Reply},
    memory::Permit,
};
use metaflow_schema::enums::Kind;
use metaflow_wire::{BATCH_BYTES_MAX, Batch, IngestAck, Rejection, SeqRange, UNKNOWN_AGENT};
use tokio::sync::watch;
use tonic::{Status, Streaming};

use super::{Admitted, Agents, caller::Caller};

/// How often an agent hears of changed credit when nothing else is said.
const CREDIT_INTERVAL: Duration = Duration::from_millis(200);
/// Most credit of one stream: what a fast network moves in a moment; more only makes a broken stream dearer.
const CREDIT_MAX: u64 = 32 << 20;
/// Streams of one agent: one, and those that it left behind when it came anew.
const STREAMS_OF_AGENT_MAX: u32 = 4;
/// Ids of one agent: a machine that was given another one still has batches under those that it had.
const IDS_OF_AGENT_MAX: usize = 4;

/// The streams that are open now.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: AtomicU64,
    /// What each stream may have under way.
    credit: watch::Sender<u64>,
    /// By agent.
    agents: Mutex<HashMap<u32, u32>>,
}

impl Streams {
    /// Streams that are open.
    pub(crate) fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Finds the credit of all streams again and again, until it is aborted.
    pub(super) async fn share(self: Arc<Self>, ingester: Ingester) {
        let mut tick = tokio::time::interval(CREDIT_INTERVAL);
        loop {
            tick.tick().await;
            self.credit.send_if_modified(|told| {
                let now = credit(ingester.credit(), self.open());
                std::mem::replace(told, now) != now
            });
        }
    }

    /// Counts a stream of an agent; none when it has too many.
    fn enter(self: &Arc<Self>, agent_id: u32) -> Option<Entered> {
        let mut agents = self.agents.lock().unwrap_or_else(PoisonError::into_inner);
        let count = agents.entry(agent_id).or_default();
        if *count >= STREAMS_OF_AGENT_MAX {
            return None;
        }
        *count += 1;
        Some(Entered { streams: Arc::clone(self), agent_id })
    }
}

/// A stream of an agent, counted until it is dropped.
#[derive(Debug)]
struct Entered {
    streams: Arc<Streams>,
    agent_id: u32,
}

impl Drop for Entered {
    fn drop(&mut self) {
        let mut agents = self.streams.agents.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = agents.get_mut(&self.agent_id) {
            *count -= 1;
            if *count == 0 {
                agents.remove(&self.agent_id);
            }
        }
    }
}

pub(super) type Answers = Pin<Box<dyn Stream<Item = Result<IngestAck, Status>> + Send>>;

/// The answers to an agent, whose batches alone are taken.
pub(super) fn answers(
    agents: Arc<Agents>,
    batches: Streaming<Batch>,
    admitted: Admitted,
    caller: Caller,
) -> Answers {
    let (reply, answers) = ingester::acks();
    let mut credit = agents.streams.credit.subscribe();
    // The first credit is news.
    credit.mark_changed();
    agents.streams.open.fetch_add(1, Ordering::Relaxed);
    let open = Open(Arc::clone(&agents.streams));
    let reading = read(Arc::clone(&agents), Incoming { batches, admitted, caller }, reply).boxed().fuse();
    let answering = Answering { agents, reading, answers, credit, _open: open };
    Box::pin(futures::stream::unfold(Some(Box::new(answering)), |answering| async {
        let mut answering = answering?;
        match answering.next().await {
            Ok(Some(ack)) => Some((Ok(ack), Some(answering))),
            Ok(None) => None,
            Err(status) => {
                tracing::warn!(code = ?status.code(), reason = status.message(), "a stream of rows ended");
                Some((Err(status), None))
            }
        }
    }))
}

/// Counts a stream until it is dropped.
struct Open(Arc<Streams>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What comes, each batch with its permit.
struct Incoming {
    batches: Streaming<Batch>,
    admitted: Admitted,
    caller: Caller,
}

impl Incoming {
    async fn next(&mut self) -> Result<Option<(Batch, Permit)>, Status> {
        let batch = self.batches.message().await?;
        Ok(batch.map(|batch| (batch, self.admitted.take())))
    }
}

/// Reads until the agent is done, breaks the contract, or the node stops.
async fn read(agents: Arc<Agents>, batches: Incoming, reply: Reply) -> Result<(), Status> {
    tokio::select! {
        ended = take(&agents, batches, &reply) => ended,
        () = agents.stop.taking.cancelled() => Ok(()),
    }
}

async fn take(agents: &Agents, mut batches: Incoming, reply: &Reply) -> Result<(), Status> {
    let mut entered: Vec<Entered> = Vec::new();
    // Before anything is read, because what is read takes memory that others wait for.
    batches.caller.facts_came().await;
    // While the controller starts again, rows have the names that were known before.
    agents.controller.published().await.ok();
    while let Some((batch, permit)) = batches.next().await? {
        if !entered.iter().any(|one| one.agent_id == batch.agent_id) {
            entered.push(admit(agents, &batches.caller, batch.agent_id, entered.len()).await?);
        }
        agents.ingester.submit(batch, permit, reply.clone());
    }
    Ok(())
}

/// Takes batches under another id, if it is one of the caller's. Otherwise the stream ends. The agent still
/// has the batch: it sends it again under the id that it was given last.
async fn admit(agents: &Agents, caller: &Caller, agent_id: u32, others: usize) -> Result<Entered, Status> {
    if !caller.is_known() {
        agents.metrics.reject("no_hello");
        return Err(Status::failed_precondition("say Hello on Sync first, over the same connection"));
    }
    if others >= IDS_OF_AGENT_MAX {
        agents.metrics.reject("too_many_ids");
        return Err(Status::resource_exhausted(format!(
            "a stream brings batches of {IDS_OF_AGENT_MAX} ids: send those of agent {agent_id} on another one"
        )));
    }
    let (reason, text) = match machine_of(agents, agent_id).await? {
        Some(machine_id) if caller.is(&machine_id) => return enter(agents, agent_id),
        Some(_) => ("other_agent", "is another machine than the one that said Hello on this connection"),
        None => ("unknown_agent", "is not known here: say Hello on Sync first"),
    };
    agents.metrics.reject(reason);
    let mut status = Status::failed_precondition(format!("a batch was refused: agent {agent_id} {text}"));
    status.metadata_mut().insert(UNKNOWN_AGENT, agent_id.into());
    Err(status)
}

fn enter(agents: &Agents, agent_id: u32) -> Result<Entered, Status> {
    agents.streams.enter(agent_id).ok_or_else(|| {
        agents.metrics.reject("too_many_streams");
        Status::resource_exhausted(format!("agent {agent_id} has {STREAMS_OF_AGENT_MAX} streams already"))
    })
}

/// The machine that has this id; none when no agent was given it.
async fn machine_of(agents: &Agents, agent_id: u32) -> Result<Option<String>, Status> {
    let dictionary = agents.dictionary.clone();
    let found = tokio::task::spawn_blocking(move || dictionary.resolve(Kind::Agent, agent_id));
    match found.await {
        Ok(Ok(name)) => Ok(name),
        Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// An open stream.
struct Answering {
    agents: Arc<Agents>,
    reading: Fuse<BoxFuture<'static, Result<(), Status>>>,
    answers: ingester::Answers,
    credit: watch::Receiver<u64>,
    _open: Open,
}

impl Answering {
    /// The next answer; none at the end.
    async fn next(&mut self) -> Result<Option<IngestAck>, Status> {
        loop {
            let acks = tokio::select! {
                acks = self.answers.next() => match acks {
                    Some(acks) => acks,
                    None => return Ok(None),
                },
                Ok(()) = self.credit.changed() => self.answers.take(),
                () = self.agents.stop.serving.cancelled() => {
                    // What is there is said once more; then there is nothing left to wait for.
                    let acks = self.answers.take();
                    self.reading = Fuse::terminated();
                    if acks.is_empty() {
                        return Ok(None);
                    }
                    acks
                }
                read = &mut self.reading => {
                    read?;
                    continue;
                }
            };
            if acks.incomplete {
                return Err(Status::resource_exhausted(
                    "not every acknowledgement could be given: send again what is not committed",
                ));
            }
            return Ok(Some(message(acks, *self.credit.borrow_and_update())));
        }
    }
}

fn message(acks: Acks, credit_bytes: u64) -> IngestAck {
    let Acks { received, committed, rejected, incomplete: _ } = acks;
    let ranges = |runs: ingester::Runs| runs.iter().map(|(first, last)| SeqRange { first, last }).collect();
    let rejected = rejected.into_iter().map(|(seq, reason)| Rejection { seq, reason }).collect();
    IngestAck { received: ranges(received), committed: ranges(committed), rejected, credit_bytes }
}

/// A stream's share of the room. What would hold not one batch is no room.
fn credit(room: u64, streams: u64) -> u64 {
    if room < BATCH_BYTES_MAX as u64 {
        return 0;
    }
    // Small shares would starve large batches; so many agents do not send at once.
    (room / streams.max(1)).clamp(BATCH_BYTES_MAX as u64, CREDIT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_a_share_of_the_room_and_nothing_when_it_is_full() {
        const MIB: u64 = 1 << 20;
        let cases = [
            (0, 1, 0),
            (3 * MIB, 1, 0),
            (16 * MIB, 2, 8 * MIB),
            (16 * MIB, 100, 4 * MIB),
            (u64::MAX, 0, 32 * MIB),
        ];
        for (room, streams, expected) in cases {
            assert_eq!(credit(room, streams), expected, "{room} {streams}");
        }
    }

    #[test]
    fn an_agent_has_a_few_streams_and_gets_them_back() {
        let streams = Arc::new(Streams::default());
        let entered: Vec<_> = (0..STREAMS_OF_AGENT_MAX).map(|_| streams.enter(7).unwrap()).collect();
        assert!(streams.enter(7).is_none());
        assert!(streams.enter(8).is_some());
        drop(entered);
        assert!(streams.agents.lock().unwrap().is_empty());
        assert!(streams.enter(7).is_some());
    }
}
