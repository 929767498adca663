//! Labeler: puts the tags of both ends on every row.
//!
//! Role: opens batches, checks them, fills every column of their table. Input: [`Accepted`] batches of the
//! ingester. Output: [`Labelled`] batches to the writer; what is malformed goes back to the ingester as
//! [`Outcome::Rejected`] with the reason. Bound: [`Config::workers`] batches at a time; those that wait hold
//! their memory permits. On failure: a batch that meets a broken disk is tried again until the disk works; a
//! batch that a defect cannot digest is tried twice and then refused; when the actor itself fails, the
//! ingester hands on again what is not stored. Order of batches is not kept.
//!
//! Rows are labelled with what is known when they come: agents send the facts of a process at once and its
//! rows a second later, and facts of processes that ended are kept for rows that are still on their way, so
//! nothing waits here. A row gets the name of the process that had its pid when it was made. A row whose
//! process is not known falls back to the listener or the host of its address. The rules are in [`tags`]; all
//! logic is pure, this file performs it.

mod addresses;
mod cells;
mod duplicates;
mod ends;
mod forwardings;
mod label;
mod named_services;
mod presence;
mod resources;
mod shared_map;
mod snapshot;
mod tags;
#[cfg(test)]
mod tests;
pub mod timestamps;
mod units;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{
    sync::Semaphore,
    task::{JoinSet, spawn_blocking},
    time::Instant,
};
use tracing::{error, warn};

use crate::{
    batch_stages::{Stage, Underway},
    dictionary::{self, Dictionary},
    rows::{Accepted, BatchId, Labelled, Outcome, Report, Rows},
    supervisor::{Mailbox, Supervisor},
    tap::Tap,
    writer,
};
pub use forwardings::Forwarding;
pub use label::{Error, Input, Malformed, Names};
pub use named_services::NamedServices;
pub use presence::Presence;
pub use resources::{ResourceKey, ResourceTags};
pub use snapshot::{
    AgentView, HostTags, Known, Listening, PodOf, ProcessTags, SeenServer, Service, Snapshot, Subnet,
};
pub use units::service_of_unit;

/// A snapshot that the controller replaces and labelling reads.
pub type Published = Arc<ArcSwap<Snapshot>>;

/// How long a batch waits for a disk that failed, or for ids.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A batch that fails by a defect is given up after so many tries: it would fail for ever.
const TRIES_MAX: usize = 2;

#[derive(Debug, Clone)]
pub struct Config {
    /// Batches labelled at a time, each on a thread for blocking work.
    pub workers: usize,
    /// Seconds since 1970.
    pub clock: fn() -> u32,
    /// Rows further ahead of the clock are refused.
    pub future_max: Duration,
}

impl Config {
    pub fn new(clock: fn() -> u32, future_max: Duration) -> Self {
        Self { workers: std::thread::available_parallelism().map_or(2, usize::from), clock, future_max }
    }
}

/// What the labeler did since its start.
#[derive(Debug, Default)]
pub struct Counters {
    pub rows: AtomicU64,
    pub batches: AtomicU64,
    pub rejected_rows: AtomicU64,
    pub rejected_batches: AtomicU64,
    /// Attempts that failed because the dictionary could not use its disk, or had no ids.
    pub retries: AtomicU64,
    /// The part of `rejected_rows` that was refused for its timestamps.
    pub out_of_range: timestamps::Counts,
    /// What is being labelled.
    pub underway: Underway,
}

/// Front door of the labeler; clones share it.
#[derive(Clone)]
pub struct Labeler {
    config: Config,
    dictionary: Dictionary,
    snapshot: Published,
    writer: writer::Handle,
    report: Report,
    counters: Arc<Counters>,
    tap: Arc<Tap>,
    started: Instant,
}

impl Labeler {
    /// A labeler that is still to be started.
    pub fn new(
        config: Config,
        dictionary: Dictionary,
        snapshot: Published,
        writer: writer::Handle,
        report: Report,
    ) -> Self {
        let (counters, tap) = (Arc::default(), Arc::default());
        Self { config, dictionary, snapshot, writer, report, counters, tap, started: Instant::now() }
    }

    /// Labels what comes to `mailbox`. `after_failure` hands on again what it had.
    pub async fn start(
        &self,
        supervisor: &Supervisor,
        mailbox: &Mailbox<Accepted>,
        after_failure: impl Fn() + Send + Sync + 'static,
    ) -> anyhow::Result<()> {
        supervisor.start_actor("labeler", self.clone(), mailbox, after_failure).await
    }

    /// Where operators watch what passes.
    pub fn tap(&self) -> Arc<Tap> {
        Arc::clone(&self.tap)
    }

    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }
}

/// Batches that are being labelled; they end with the actor.
pub struct State {
    jobs: JoinSet<()>,
    slots: Arc<Semaphore>,
}

#[ractor::async_trait]
impl Actor for Labeler {
    type Msg = Accepted;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Accepted>, (): ()) -> Result<State, ActorProcessingErr> {
        self.counters.underway.clear();
        Ok(State { jobs: JoinSet::new(), slots: Arc::new(Semaphore::new(self.config.workers.max(1))) })
    }

    async fn handle(
        &self,
        _: ActorRef<Accepted>,
        accepted: Accepted,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let slot = Arc::clone(&state.slots).acquire_owned().await?;
        // Finished jobs are forgotten, so that the set stays as small as the number of workers.
        while state.jobs.try_join_next().is_some() {}
        let labeler = self.clone();
        state.jobs.spawn(async move {
            let id = accepted.id;
            labeler.counters.underway.enter(id, Stage::Labelling);
            labeler.perform(accepted).await;
            labeler.counters.underway.leave(id);
            drop(slot);
        });
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<Accepted>, state: &mut State) -> Result<(), ActorProcessingErr> {
        while state.jobs.join_next().await.is_some() {}
        Ok(())
    }
}

impl Labeler {
    /// Labels one batch and hands it on.
    async fn perform(&self, Accepted { id, batch, uncertain, permit }: Accepted) {
        let rows = u64::from(batch.rows);
        let batch = Arc::new(batch);
        let mut defects = 0;
        let reason = loop {
            let (labeler, batch) = (self.clone(), Arc::clone(&batch));
            match spawn_blocking(move || labeler.label(id, &batch)).await {
                Ok(Ok((labelled, refused))) => {
                    self.counters.out_of_range.add(id.agent_id, refused);
                    if labelled.is_empty() && refused.rows() > 0 {
                        break format!(
                            "{refused}: check the clocks of both hosts; replay old captures with --at now"
                        );
                    }
                    self.counters.rejected_rows.fetch_add(refused.rows(), Ordering::Relaxed);
                    self.counters.rows.fetch_add(labelled.len() as u64, Ordering::Relaxed);
                    self.counters.batches.fetch_add(1, Ordering::Relaxed);
                    if self.writer.write(Labelled { id, rows: labelled, uncertain, permit }).await.is_err() {
                        // Only while the node stops: the log has the batch.
                        tracing::debug!(agent_id = id.agent_id, seq = id.seq, "the writer took no more");
                    }
                    return;
                }
                Ok(Err(Error::Names(error))) => {
                    self.counters.retries.fetch_add(1, Ordering::Relaxed);
                    warn!(error = &error as &dyn std::error::Error, "batch waits for the dictionary");
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                Ok(Err(Error::Malformed(malformed))) => break malformed.to_string(),
                Err(defect) => {
                    defects += 1;
                    error!(%defect, agent_id = id.agent_id, seq = id.seq, "a batch could not be labelled");
                    if defects >= TRIES_MAX {
                        break "the node has a defect and cannot label the batch".to_owned();
                    }
                }
            }
        };
        self.counters.rejected_rows.fetch_add(rows, Ordering::Relaxed);
        self.counters.rejected_batches.fetch_add(1, Ordering::Relaxed);
        // Before anybody hears of it, so that whoever heard finds the room.
        drop(permit);
        (self.report)(Outcome::Rejected(id, reason));
    }

    fn label(
        &self,
        id: BatchId,
        batch: &metaflow_wire::Batch,
    ) -> Result<(Rows, timestamps::OutOfRange), Error<dictionary::Error>> {
        let snapshot = self.snapshot.load_full();
        let names = self.dictionary.for_rows(id.agent_id, self.started.elapsed().as_secs() / 60);
        let rows = Input { snapshot: &snapshot, names: &names, id }.label(batch)?;
        let (rows, refused) = timestamps::in_range(rows, (self.config.clock)(), self.config.future_max);
        if self.tap.is_open() {
            self.tap.show(id.agent_id, &rows);
        }
        Ok((rows, refused))
    }
}
