//! Ingester: takes batches from agents, makes them durable, and keeps them until their rows are stored.
//!
//! Role: checks the envelope, writes the batch to the log, acknowledges it, hands it to the labeler; when the
//! writer has stored the rows, acknowledges again and forgets the batch. Input: batches of streams, outcomes
//! of labeler and writer. Output: [`Accepted`] to the labeler, [`Ack`]s to streams. Bound: a batch comes with
//! its memory permit, and without room in the log it is not taken: the credit says so beforehand. The log may
//! hold much more than memory: what finds no room on its way to the store waits in the log and is read when
//! its turn comes. On failure: what was not acknowledged is sent again by its agent; what was is in the log,
//! and every start begins with it.

mod acks;
mod backlog;
mod cost;
mod in_flight;
mod logic;
pub mod metrics;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use metaflow_wire as wire;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::task::spawn_blocking;

use crate::{
    disk::Disk,
    memory::{Budget, Memory, Permit},
    rows::{Accepted, BatchId, Outcome, Report},
    supervisor::{Mailbox, Supervisor},
    wal::{Group, Left, NotWritten, Wal},
};
pub use acks::{Ack, Acks, Answers, Reply, Runs, acks};
use backlog::Backlog;
pub use cost::{COST_MIN, cost, intake};
use cost::{INTAKE_OF_PAYLOAD_BYTE, PLACE_BYTES};
pub use in_flight::Found;
pub use logic::Core;
pub use metrics::Metrics;

/// Pause before the disk is tried again that failed.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

pub enum Msg {
    /// A batch of an agent's stream.
    Batch { batch: wire::Batch, permit: Permit, reply: Reply },
    /// The disk has a group of the log's; an error is a defect.
    Written(Result<Group, String>),
    /// A batch that waited in the log is in memory again, with room for its rows; none when it is damaged.
    Read { id: BatchId, batch: Option<wire::Batch>, permit: Permit },
    /// Labeler or writer are done with a batch.
    Settled(Outcome),
    /// A part behind this one failed: it may have held any batch that is not stored.
    HandOnAgain,
    /// Where a batch is.
    Find(BatchId, RpcReplyPort<Found>),
    /// How long the oldest batch has been waiting for the store.
    Oldest(RpcReplyPort<Option<Duration>>),
}

#[derive(Debug, Clone)]
pub struct Config {
    /// Bytes of the write-ahead log.
    pub wal_bytes_max: u64,
    /// What the log leaves free on its disk. An embedded engine on the same disk must be able to end what it
    /// has begun: it loses rows that it has acknowledged when the last page is taken from under it.
    pub keep_free: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { wal_bytes_max: 4 << 30, keep_free: 64 << 20 }
    }
}

/// Front door of the ingester; clones share it.
#[derive(Clone)]
pub struct Ingester {
    mailbox: Mailbox<Msg>,
    labeler: Mailbox<Accepted>,
    wal: Wal,
    memory: Memory,
    metrics: Arc<Metrics>,
}

impl Ingester {
    /// An ingester that is still to be started.
    pub fn new(disk: Disk, config: &Config, memory: Memory, labeler: Mailbox<Accepted>) -> Self {
        let wal = Wal::new(disk, config.wal_bytes_max, config.keep_free);
        Self { mailbox: Mailbox::default(), labeler, wal, memory, metrics: Arc::default() }
    }

    /// Takes batches from now on, and hands on what a previous run left in the log.
    pub async fn start(&self, supervisor: &Supervisor) -> anyhow::Result<()> {
        // Streams that wait for acknowledgements end with the actor, and their agents send again.
        supervisor.start_actor("ingester", self.clone(), &self.mailbox, || ()).await
    }

    /// Takes no more batches and ends. Batches that are not stored stay in the log.
    pub async fn stop(&self) {
        self.mailbox.close().await;
    }

    /// For who breaks it in a test.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// Hands a batch over. `permit` was taken for [`intake`] bytes of [`Memory::intake`].
    pub fn submit(&self, batch: wire::Batch, permit: Permit, reply: Reply) {
        if !self.mailbox.send(Msg::Batch { batch, permit, reply }) {
            self.metrics.dropped(metrics::STOPPED);
        }
    }

    /// Payload bytes that agents may send now, all together.
    pub fn credit(&self) -> u64 {
        self.wal.room().min((self.memory.intake.available() / INTAKE_OF_PAYLOAD_BYTE) as u64)
    }

    /// Where labeler and writer say what became of a batch.
    pub fn report(&self) -> Report {
        let mailbox = self.mailbox.clone();
        Arc::new(move |outcome| {
            // Without an ingester the log keeps the batch, and its next start finds out that it is stored.
            mailbox.send(Msg::Settled(outcome));
        })
    }

    /// Hands on again whatever is not stored: called when a part behind the ingester has failed.
    pub fn hand_on_again(&self) -> impl Fn() + Clone + Send + Sync + 'static {
        let mailbox = self.mailbox.clone();
        move || {
            mailbox.send(Msg::HandOnAgain);
        }
    }

    /// Where a batch is; none when the node stops.
    pub async fn find(&self, id: BatchId) -> Option<Found> {
        self.mailbox.ask(|reply| Msg::Find(id, reply)).await
    }

    /// How long the oldest batch has been waiting for the store; none when none waits.
    pub async fn oldest(&self) -> Option<Duration> {
        self.mailbox.ask(Msg::Oldest).await.flatten()
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub fn wal(&self) -> &Wal {
        &self.wal
    }
}

/// What the running actor holds.
pub struct State {
    core: Core,
    /// Batches that are in the log and not in memory.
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
        let (mut core, left) = spawn_blocking(move || Core::load(wal, metrics)).await??;
        if !left.is_empty() {
            tracing::info!(batches = left.len(), "replaying the write-ahead log");
        }
        // They found room before; with a smaller budget now, some go without.
        let places = (left.len() * PLACE_BYTES).min(self.memory.intake.capacity());
        core.place(self.memory.intake.try_acquire(places).unwrap_or_default());
        core.limit_batches_per_agent(self.memory.intake.capacity() / PLACE_BYTES / 2);
        Ok(State { core, waiting: self.backlog(left), is_writing: false, is_reading: false })
    }

    async fn post_start(&self, myself: ActorRef<Msg>, state: &mut State) -> Result<(), ActorProcessingErr> {
        state.go_on(self, &myself);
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
            Msg::HandOnAgain => state.waiting = self.backlog(state.core.doubt_all()),
            // Whoever asked may be gone: then nobody needs the answer.
            Msg::Find(id, reply) => drop(reply.send(state.core.find(id))),
            Msg::Oldest(reply) => drop(reply.send(state.core.oldest())),
        }
        state.go_on(self, &myself);
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<Msg>, _: &mut State) -> Result<(), ActorProcessingErr> {
        let wal = self.wal.clone();
        let written = spawn_blocking(move || -> Result<(), NotWritten> {
            while let Some(group) = wal.group() {
                wal.write(&group)?;
            }
            Ok(())
        });
        if let Err(error) = written.await? {
            tracing::warn!(%error, "the log could not be written at the end, so the next start takes longer");
        }
        Ok(())
    }
}

impl State {
    /// Begins the next write and the next read, one of each at a time.
    fn go_on(&mut self, ingester: &Ingester, myself: &ActorRef<Msg>) {
        if !self.is_writing
            && let Some(group) = ingester.wal.group()
        {
            self.is_writing = true;
            tokio::spawn(write(ingester.wal.clone(), group, myself.clone()));
        }
        while !self.is_reading
            && let Some(left) = self.waiting.pop()
        {
            // What waited may have been stored meanwhile by a part that was thought to have failed.
            if self.core.is_uncertain(left.id()).is_some() {
                self.is_reading = true;
                let budget = ingester.memory.path.clone();
                tokio::spawn(read(ingester.wal.clone(), left, budget, myself.clone()));
            }
        }
        ingester.metrics.waiting.store(self.waiting.len() as u64 + u64::from(self.is_reading), Relaxed);
    }

    /// Acknowledges what the disk has, and hands it on as far as there is memory for its rows.
    fn written(&mut self, ingester: &Ingester, group: Group) {
        self.is_writing = false;
        self.core.durable(&group.ids());
        for entry in group.entries {
            let bytes = cost(&entry.batch);
            let is_next = !self.is_reading && self.waiting.admits(entry.batch.agent_id, bytes);
            let room = is_next.then(|| ingester.memory.path.try_acquire(bytes)).flatten();
            match room {
                // The permit for the way into the log is given back here.
                Some(permit) => self.hand_on(ingester, Accepted { permit, ..entry.into() }),
                None => self.waiting.push(entry.left(), bytes),
            }
        }
    }

    fn read(&mut self, ingester: &Ingester, id: BatchId, batch: Option<wire::Batch>, permit: Permit) {
        self.is_reading = false;
        match (self.core.is_uncertain(id), batch) {
            (None, _) => {}
            (Some(uncertain), Some(batch)) => {
                self.hand_on(ingester, Accepted { id, batch, uncertain, permit })
            }
            (Some(_), None) => self.core.lost(id),
        }
    }

    fn hand_on(&mut self, ingester: &Ingester, accepted: Accepted) {
        self.waiting.forwarded(accepted.id, accepted.permit.bytes());
        // A labeler that failed is started again, and then everything is handed on again.
        ingester.labeler.send(accepted);
    }

    fn settled(&mut self, outcome: Outcome) {
        let (Outcome::Committed(id) | Outcome::Rejected(id, _)) = &outcome;
        self.waiting.settled(*id);
        self.core.settled(outcome);
    }
}

impl Ingester {
    /// One agent may hold half of the memory, so the batches of others always find some.
    fn backlog(&self, waiting: impl IntoIterator<Item = Left>) -> Backlog {
        Backlog::new(self.memory.path.capacity() / 2, waiting)
    }
}

/// Tries until the disk takes a group.
async fn write(wal: Wal, group: Group, ingester: ActorRef<Msg>) {
    let mut group = group;
    let written = loop {
        let log = wal.clone();
        match spawn_blocking(move || (log.write(&group), group)).await {
            Ok((Ok(()), group)) => break Ok(group),
            // The ingester that wanted it has failed.
            Ok((Err(NotWritten::Outdated), _)) => return,
            Ok((Err(NotWritten::Disk(_)), unwritten)) => group = unwritten,
            Err(defect) => break Err(defect.to_string()),
        }
        tokio::time::sleep(AGAIN_AFTER).await;
    };
    // Without an ingester its next start reads the log.
    drop(ingester.cast(Msg::Written(written)));
}

/// Reads a batch from the log, and waits until there is memory for its rows.
async fn read(wal: Wal, left: Left, budget: Budget, ingester: ActorRef<Msg>) {
    let batch = loop {
        let log = wal.clone();
        match spawn_blocking(move || log.read(left)).await {
            Ok(Ok(batch)) => break batch,
            Ok(Err(error)) => {
                tracing::error!(%error, "an entry of the write-ahead log cannot be read, trying again");
            }
            Err(defect) => {
                tracing::error!(%defect, "an entry of the write-ahead log cannot be understood");
                break None;
            }
        }
        tokio::time::sleep(AGAIN_AFTER).await;
    };
    let permit = match &batch {
        Some(batch) => budget.acquire(cost(batch)).await,
        None => Permit::default(),
    };
    drop(ingester.cast(Msg::Read { id: left.id(), batch, permit }));
}
