//! An agent's ingest stream: batches in, acknowledgments and flow-control credit out.
//!
//! Polling the response stream reads the batches, each with its memory permit (`message_memory`), collects
//! their outcomes, and reports how many bytes the agent may have in flight. That credit is computed centrally
//! for all streams.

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
use metaflow_actors::ingester::{self, AckSender, Acks, Ingester};
use metaflow_actors::runtime::memory::Permit;
use metaflow_schema::enums::Kind;
use metaflow_wire::{BATCH_BYTES_MAX, Batch, IngestAck, Rejection, SeqRange, UNKNOWN_AGENT};
use tokio::sync::watch;
use tonic::{Status, Streaming};

use super::{AgentContext, MessagePermit, caller::Caller};

/// How often credit changes are sent on an otherwise idle stream.
const CREDIT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum credit per stream. A fast network transfers this quickly; more would only make a broken stream
/// costlier.
const CREDIT_MAX: u64 = 32 << 20;
/// Maximum number of streams per agent: the current one plus stale ones left by reconnects.
const STREAMS_PER_AGENT_MAX: u32 = 4;
/// Maximum number of agent IDs per stream. A machine that was assigned a new ID may still have batches under
/// its old ones.
const IDS_PER_AGENT_MAX: usize = 4;

/// The currently open streams.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: AtomicU64,
    /// The bytes that each stream may have in flight.
    credit: watch::Sender<u64>,
    /// Stream count by agent ID.
    agents: Mutex<HashMap<u32, u32>>,
}

impl Streams {
    /// The number of open streams.
    pub(crate) fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Periodically recomputes the per-stream credit until the task is aborted.
    pub(super) async fn distribute_credit(self: Arc<Self>, ingester: Ingester) {
        let mut tick = tokio::time::interval(CREDIT_INTERVAL);
        loop {
            tick.tick().await;
            self.credit.send_if_modified(|current| {
                let now = credit(ingester.credit(), self.open());
                std::mem::replace(current, now) != now
            });
        }
    }

    /// Registers a stream for an agent. Returns `None` if it has too many.
    fn register(self: &Arc<Self>, agent_id: u32) -> Option<StreamSlot> {
        let mut agents = self.agents.lock().unwrap_or_else(PoisonError::into_inner);
        let count = agents.entry(agent_id).or_default();
        if *count >= STREAMS_PER_AGENT_MAX {
            return None;
        }
        *count += 1;
        Some(StreamSlot { streams: Arc::clone(self), agent_id })
    }
}

/// Counts toward an agent's stream limit until dropped.
#[derive(Debug)]
struct StreamSlot {
    streams: Arc<Streams>,
    agent_id: u32,
}

impl Drop for StreamSlot {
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

pub(super) type AckStream = Pin<Box<dyn Stream<Item = Result<IngestAck, Status>> + Send>>;

/// The response stream for an agent. Only that agent's batches are accepted.
pub(super) fn outcomes(
    agents: Arc<AgentContext>,
    batches: Streaming<Batch>,
    admitted: MessagePermit,
    caller: Caller,
) -> AckStream {
    let (reply, responses) = ingester::acks();
    let mut credit = agents.streams.credit.subscribe();
    // Always send the initial credit.
    credit.mark_changed();
    agents.streams.open.fetch_add(1, Ordering::Relaxed);
    let open = OpenStreamGuard(Arc::clone(&agents.streams));
    let reading = read(Arc::clone(&agents), Incoming { batches, admitted, caller }, reply).boxed().fuse();
    let state = IngestState { agents, reading, outcomes: responses, credit, _open: open };
    Box::pin(futures::stream::unfold(Some(Box::new(state)), |state| async {
        let mut state = state?;
        match state.next().await {
            Ok(Some(ack)) => Some((Ok(ack), Some(state))),
            Ok(None) => None,
            Err(status) => {
                tracing::warn!(code = ?status.code(), reason = status.message(), "ingest stream failed");
                Some((Err(status), None))
            }
        }
    }))
}

/// Counts an open stream until dropped.
struct OpenStreamGuard(Arc<Streams>);

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Incoming batches, each with its memory permit.
struct Incoming {
    batches: Streaming<Batch>,
    admitted: MessagePermit,
    caller: Caller,
}

impl Incoming {
    async fn next(&mut self) -> Result<Option<(Batch, Permit)>, Status> {
        let batch = self.batches.message().await?;
        Ok(batch.map(|batch| (batch, self.admitted.take())))
    }
}

/// Reads until the agent finishes or violates the protocol, or the node stops.
async fn read(agents: Arc<AgentContext>, batches: Incoming, reply: AckSender) -> Result<(), Status> {
    tokio::select! {
        ended = submit_batches(&agents, batches, &reply) => ended,
        () = agents.stop.accepting.cancelled() => Ok(()),
    }
}

async fn submit_batches(
    agents: &AgentContext,
    mut batches: Incoming,
    reply: &AckSender,
) -> Result<(), Status> {
    let mut slots: Vec<StreamSlot> = Vec::new();
    // Wait before reading, because read batches hold memory that other streams need.
    batches.caller.wait_for_inventory().await;
    // While the controller restarts, rows are labeled with the previously known inventory.
    agents.controller.published().await.ok();
    while let Some((batch, permit)) = batches.next().await? {
        if !slots.iter().any(|one| one.agent_id == batch.agent_id) {
            slots.push(admit(agents, &batches.caller, batch.agent_id, slots.len()).await?);
        }
        agents.ingester.submit(batch, permit, reply.clone());
    }
    Ok(())
}

/// Admits batches under another agent ID if it belongs to the caller, and otherwise ends the stream. The
/// agent still has the batch and resends it under its latest ID.
async fn admit(
    agents: &AgentContext,
    caller: &Caller,
    agent_id: u32,
    others: usize,
) -> Result<StreamSlot, Status> {
    if !caller.is_identified() {
        agents.metrics.reject("no_hello");
        return Err(Status::failed_precondition("send Hello on Sync first, over the same connection"));
    }
    if others >= IDS_PER_AGENT_MAX {
        agents.metrics.reject("too_many_ids");
        return Err(Status::resource_exhausted(format!(
            "a stream may carry batches for at most {IDS_PER_AGENT_MAX} agent IDs: send those of agent \
             {agent_id} on another stream"
        )));
    }
    let (reason, text) = match machine_of(agents, agent_id).await? {
        Some(machine_id) if caller.is_machine(&machine_id) => return register(agents, agent_id),
        Some(_) => ("other_agent", "is not the machine that sent Hello on this connection"),
        None => ("unknown_agent", "is unknown: send Hello on Sync first"),
    };
    agents.metrics.reject(reason);
    let mut status = Status::failed_precondition(format!("batch rejected: agent {agent_id} {text}"));
    status.metadata_mut().insert(UNKNOWN_AGENT, agent_id.into());
    Err(status)
}

fn register(agents: &AgentContext, agent_id: u32) -> Result<StreamSlot, Status> {
    agents.streams.register(agent_id).ok_or_else(|| {
        agents.metrics.reject("too_many_streams");
        Status::resource_exhausted(format!("agent {agent_id} already has {STREAMS_PER_AGENT_MAX} streams"))
    })
}

/// The machine ID for an agent ID, or `None` if it was never assigned.
async fn machine_of(agents: &AgentContext, agent_id: u32) -> Result<Option<String>, Status> {
    let dictionary = agents.dictionary.clone();
    let found = tokio::task::spawn_blocking(move || dictionary.resolve(Kind::Agent, agent_id));
    match found.await {
        Ok(Ok(name)) => Ok(name),
        Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// The state of an open stream.
struct IngestState {
    agents: Arc<AgentContext>,
    reading: Fuse<BoxFuture<'static, Result<(), Status>>>,
    outcomes: ingester::AckReceiver,
    credit: watch::Receiver<u64>,
    _open: OpenStreamGuard,
}

impl IngestState {
    /// The next acknowledgment, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<IngestAck>, Status> {
        loop {
            let acks = tokio::select! {
                acks = self.outcomes.next() => match acks {
                    Some(acks) => acks,
                    None => return Ok(None),
                },
                Ok(()) = self.credit.changed() => self.outcomes.take(),
                () = self.agents.stop.serving.cancelled() => {
                    // Flush the pending acknowledgments, then stop waiting.
                    let acks = self.outcomes.take();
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
                    "some acknowledgments were dropped: resend all uncommitted batches",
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

/// A stream's share of the free capacity, or 0 if that cannot hold one full batch.
fn credit(capacity: u64, streams: u64) -> u64 {
    if capacity < BATCH_BYTES_MAX as u64 {
        return 0;
    }
    // Small shares would starve large batches. Overcommitting is fine, since not all agents send at once.
    (capacity / streams.max(1)).clamp(BATCH_BYTES_MAX as u64, CREDIT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_a_share_of_capacity_and_zero_when_full() {
        const MIB: u64 = 1 << 20;
        let cases = [
            (0, 1, 0),
            (3 * MIB, 1, 0),
            (16 * MIB, 2, 8 * MIB),
            (16 * MIB, 100, 4 * MIB),
            (u64::MAX, 0, 32 * MIB),
        ];
        for (capacity, streams, expected) in cases {
            assert_eq!(credit(capacity, streams), expected, "{capacity} {streams}");
        }
    }

    #[test]
    fn stream_slots_are_limited_and_released() {
        let streams = Arc::new(Streams::default());
        let slots: Vec<_> = (0..STREAMS_PER_AGENT_MAX).map(|_| streams.register(7).unwrap()).collect();
        assert!(streams.register(7).is_none());
        assert!(streams.register(8).is_some());
        drop(slots);
        assert!(streams.agents.lock().unwrap().is_empty());
        assert!(streams.register(7).is_some());
    }
}
