//! The ingester: accepts batches from agents, makes them durable, and keeps them until their rows are stored.
//!
//! Role: validates the envelope, appends the batch to the WAL, acknowledges it and forwards it to the
//! labeler. Once the writer has stored the rows, it acknowledges again and deletes the batch. Input: batches
//! from streams, and outcomes from the labeler and writer. Output: [`Accepted`] to the labeler, [`Ack`]s to
//! streams. Limits: each batch carries a memory permit and is only accepted if the WAL has capacity;
//! flow-control credit applies this backpressure in advance. The WAL can be much larger than memory: a batch
//! that gets no permit for the pipeline waits there and is read back in turn. On failure: agents resend
//! unacknowledged batches, and acknowledged ones are replayed from the WAL at startup.

mod acks;
mod backlog;
mod cost;
mod in_flight;
mod logic;
pub mod metrics;
#[cfg(test)]
mod tests;
pub mod wal;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use metaflow_wire as wire;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::task::spawn_blocking;

use crate::ingester::wal::{EntryRef, Group, Wal, WriteError};
use crate::local_state::Disk;
use crate::runtime::demand::Demand;
use crate::runtime::memory::{Budget, Memory, Permit};
use crate::runtime::rows::{Accepted, BatchId, Outcome, Report};
use crate::runtime::supervisor::{Mailbox, Supervisor};
pub use acks::{Ack, AckReceiver, AckSender, Acks, Runs, acks};
use backlog::Backlog;
pub use cost::{COST_MIN, cost, intake};
use cost::{INTAKE_COPIES, TRACKING_BYTES};
pub use in_flight::BatchStatus;
pub use logic::Core;
pub use metrics::Metrics;

/// Retry interval after a disk error.
const DISK_RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub enum Msg {
    /// A batch from an agent's stream.
    Batch { batch: wire::Batch, permit: Permit, reply: AckSender },
    /// A WAL group commit finished. An error means that the write panicked.
    Written(Result<Group, String>),
    /// A waiting batch was read back from the WAL, with a permit for its rows; `None` if it is corrupt.
    Read { id: BatchId, batch: Option<wire::Batch>, permit: Permit },
    /// The labeler or writer finished with a batch.
    Settled(Outcome),
    /// A downstream component failed, and may have held any batch that is not yet stored.
    Replay,
    /// Looks up a batch's status.
    Find(BatchId, RpcReplyPort<BatchStatus>),
    /// Returns how long the oldest batch has been waiting to be stored.
    Oldest(RpcReplyPort<Option<Duration>>),
}

#[derive(Debug, Clone)]
pub struct Config {
    /// Maximum size of the WAL.
    pub wal_bytes_max: u64,
    /// Disk space that the WAL leaves free. An embedded engine on the same disk must be able to finish its
    /// writes: it loses acknowledged rows if the disk fills up completely.
    pub keep_free: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { wal_bytes_max: 4 << 30, keep_free: 64 << 20 }
    }
}

/// Handle to the ingester. Clones refer to the same actor.
#[derive(Clone)]
pub struct Ingester {
    mailbox: Mailbox<Msg>,
    labeler: Mailbox<Accepted>,
    wal: Wal,
    memory: Memory,
    demand: Demand,
    metrics: Arc<Metrics>,
}

impl Ingester {
    /// Creates an ingester without starting it.
    pub fn new(disk: Disk, config: &Config, memory: Memory, labeler: Mailbox<Accepted>) -> Self {
        let wal = Wal::new(disk, config.wal_bytes_max, config.keep_free);
        Self {
            mailbox: Mailbox::default(),
            labeler,
            wal,
            memory,
            demand: Demand::default(),
            metrics: Arc::default(),
        }
    }

    /// Has the writer insert the rows that it buffers whenever a batch must wait for their memory.
    pub fn with_demand(self, demand: Demand) -> Self {
        Self { demand, ..self }
    }

    /// Starts accepting batches, and replays those that a previous run left in the WAL.
    pub async fn start(&self, supervisor: &Supervisor) -> anyhow::Result<()> {
        // Streams waiting for acknowledgments close when the actor fails, and their agents resend.
        supervisor.start_actor("ingester", self.clone(), &self.mailbox, || ()).await
    }

    /// Stops the ingester. Unstored batches stay in the WAL.
    pub async fn stop(&self) {
        self.mailbox.close().await;
    }

    /// The actor's mailbox, for injecting failures in tests.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// Submits a batch. `permit` must cover [`intake`] bytes of [`Memory::intake`].
    pub fn submit(&self, batch: wire::Batch, permit: Permit, reply: AckSender) {
        if !self.mailbox.send(Msg::Batch { batch, permit, reply }) {
            self.metrics.dropped(metrics::STOPPED);
        }
    }

    /// Flow-control credit: the payload bytes that all agents together may send now.
    pub fn credit(&self) -> u64 {
        self.wal.available_bytes().min((self.memory.intake.available() / INTAKE_COPIES) as u64)
    }

    /// The callback through which the labeler and writer report a batch's outcome.
    pub fn report(&self) -> Report {
        let mailbox = self.mailbox.clone();
        Arc::new(move |outcome| {
            // If the ingester is down, the batch stays in the WAL and is found to be stored on replay.
            mailbox.send(Msg::Settled(outcome));
        })
    }

    /// Returns a callback that replays all unstored batches, for use after a downstream failure.
    pub fn replay_callback(&self) -> impl Fn() + Clone + Send + Sync + 'static {
        let mailbox = self.mailbox.clone();
        move || {
            mailbox.send(Msg::Replay);
        }
    }

    /// A batch's status; `None` if the node is stopping.
    pub async fn find(&self, id: BatchId) -> Option<BatchStatus> {
        self.mailbox.call(|reply| Msg::Find(id, reply)).await
    }

    /// How long the oldest batch has been waiting to be stored; `None` if there is none.
    pub async fn oldest_age(&self) -> Option<Duration> {
        self.mailbox.call(Msg::Oldest).await.flatten()
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub fn wal(&self) -> &Wal {
        &self.wal
    }
}

/// The actor's state.
pub struct State {
    core: Core,
    /// Batches that are in the WAL but not in memory.
    waiting: Backlog,
    is_writing: bool,
    is_reading: bool,
}

#[ractor::async_trait]
impl Actor for Ingester {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        let (wal, metrics) = (self.wal.clone(), Arc::clone(&self.metrics));
        let (mut core, recovered) = spawn_blocking(move || Core::load(wal, metrics)).await??;
        if !recovered.is_empty() {
            tracing::info!(batches = recovered.len(), "replaying the WAL");
        }
        // If the budget shrank since the last run, replay the excess batches without a permit.
        let tracking_bytes = (recovered.len() * TRACKING_BYTES).min(self.memory.intake.capacity());
        core.track_recovered(self.memory.intake.try_acquire(tracking_bytes).unwrap_or_default());
        core.limit_batches_per_agent(self.memory.intake.capacity() / TRACKING_BYTES / 2);
        Ok(State { core, waiting: self.backlog(recovered), is_writing: false, is_reading: false })
    }

    async fn post_start(&self, myself: ActorRef<Msg>, state: &mut State) -> Result<(), ActorProcessingErr> {
        state.start_pending_io(self, &myself);
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Msg>,
        msg: Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match msg {
            Msg::Batch { batch, permit, reply } => state.core.batch(batch, permit, reply),
            Msg::Written(group) => state.written(self, group?),
            Msg::Read { id, batch, permit } => state.read(self, id, batch, permit),
            Msg::Settled(outcome) => state.settled(outcome),
            Msg::Replay => state.waiting = self.backlog(state.core.prepare_replay()),
            // Ignore send errors: the caller may have gone away.
            Msg::Find(id, reply) => drop(reply.send(state.core.find(id))),
            Msg::Oldest(reply) => drop(reply.send(state.core.oldest())),
        }
        state.start_pending_io(self, &myself);
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<Msg>, _: &mut State) -> Result<(), ActorProcessingErr> {
        let wal = self.wal.clone();
        let written = spawn_blocking(move || -> Result<(), WriteError> {
            while let Some(group) = wal.take_group() {
                wal.write(&group)?;
            }
            Ok(())
        });
        if let Err(error) = written.await? {
            tracing::warn!(%error, "failed to write the WAL at shutdown: next startup will be slower");
        }
        Ok(())
    }
}

impl State {
    /// Starts the next write and the next read, with at most one of each in progress.
    fn start_pending_io(&mut self, ingester: &Ingester, myself: &ActorRef<Msg>) {
        if !self.is_writing
            && let Some(group) = ingester.wal.take_group()
        {
            self.is_writing = true;
            tokio::spawn(write(ingester.wal.clone(), group, myself.clone()));
        }
        while !self.is_reading
            && let Some(entry) = self.waiting.pop()
        {
            // A component that was presumed failed may have stored the batch in the meantime.
            if self.core.is_maybe_duplicate(entry.id()).is_some() {
                self.is_reading = true;
                let budget = ingester.memory.pipeline.clone();
                tokio::spawn(read(ingester.wal.clone(), entry, budget, myself.clone()));
            }
        }
        ingester.metrics.waiting.store(self.waiting.len() as u64 + u64::from(self.is_reading), Relaxed);
    }

    /// Acknowledges a durable group, and forwards as many of its batches as the memory budget allows.
    fn written(&mut self, ingester: &Ingester, group: Group) {
        self.is_writing = false;
        self.core.durable(&group.ids());
        for entry in group.entries {
            let bytes = cost(&entry.batch);
            let is_next = !self.is_reading && self.waiting.admits(entry.batch.agent_id, bytes);
            let capacity = is_next.then(|| ingester.memory.pipeline.try_acquire(bytes)).flatten();
            match capacity {
                // This releases the intake permit.
                Some(permit) => self.forward(ingester, Accepted { permit, ..entry.into() }),
                None => self.waiting.push(entry.reference(), bytes),
            }
        }
        if self.waiting.len() > 0 {
            ingester.demand.request(|_| true);
        }
    }

    fn read(&mut self, ingester: &Ingester, id: BatchId, batch: Option<wire::Batch>, permit: Permit) {
        self.is_reading = false;
        match (self.core.is_maybe_duplicate(id), batch) {
            (None, _) => {}
            (Some(maybe_duplicate), Some(batch)) => {
                self.forward(ingester, Accepted { id, batch, maybe_duplicate, permit })
            }
            (Some(_), None) => self.core.drop_corrupt(id),
        }
    }

    fn forward(&mut self, ingester: &Ingester, accepted: Accepted) {
        self.waiting.forwarded(accepted.id, accepted.permit.bytes());
        // If the labeler has failed, it is restarted and all batches are replayed.
        ingester.labeler.send(accepted);
    }

    fn settled(&mut self, outcome: Outcome) {
        let (Outcome::Committed(id) | Outcome::Rejected(id, _)) = &outcome;
        self.waiting.settled(*id);
        self.core.settled(outcome);
    }
}

impl Ingester {
    /// Limits each agent to half of the pipeline memory, so that it cannot starve the others.
    fn backlog(&self, waiting: impl IntoIterator<Item = EntryRef>) -> Backlog {
        Backlog::new(self.memory.pipeline.capacity() / 2, waiting)
    }
}

/// Writes a group to the WAL, retrying until it succeeds.
async fn write(wal: Wal, group: Group, ingester: ActorRef<Msg>) {
    let mut group = group;
    let written = loop {
        let log = wal.clone();
        match spawn_blocking(move || (log.write(&group), group)).await {
            Ok((Ok(()), group)) => break Ok(group),
            // The ingester that requested this write has failed.
            Ok((Err(WriteError::Stale), _)) => return,
            Ok((Err(WriteError::Disk(_)), unwritten)) => group = unwritten,
            Err(bug) => break Err(bug.to_string()),
        }
        tokio::time::sleep(DISK_RETRY_INTERVAL).await;
    };
    // If the ingester is down, it reads the WAL when it restarts.
    drop(ingester.cast(Msg::Written(written)));
}

/// Reads a batch from the WAL and waits for memory for its rows.
async fn read(wal: Wal, entry: EntryRef, budget: Budget, ingester: ActorRef<Msg>) {
    let batch = loop {
        let log = wal.clone();
        match spawn_blocking(move || log.read(entry)).await {
            Ok(Ok(batch)) => break batch,
            Ok(Err(error)) => {
                tracing::error!(%error, "failed to read a WAL entry, retrying");
            }
            Err(bug) => {
                tracing::error!(%bug, "failed to decode a WAL entry");
                break None;
            }
        }
        tokio::time::sleep(DISK_RETRY_INTERVAL).await;
    };
    let permit = match &batch {
        Some(batch) => budget.acquire(cost(batch)).await,
        None => Permit::default(),
    };
    drop(ingester.cast(Msg::Read { id: entry.id(), batch, permit }));
}
