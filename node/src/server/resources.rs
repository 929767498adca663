//! Names and attributes of hosts, pods and the like on their way to the store, and back from it: every node
//! reads what agents of any node learned from sources outside of their hosts.

use std::time::Duration;

use metaflow_actors::controller::{self, Assignee, Controller};
use metaflow_actors::metadata::resources::Resources;
use metaflow_actors::store::{self, Store};
use metaflow_schema::epochs;
use tokio::time::{Instant, sleep, sleep_until};

use crate::clock;

/// Agents that come to a new node come within seconds; rows need their names a second later.
const GATHER_WITHIN: Duration = Duration::from_millis(200);
/// The store merges the rows of each insert with all others: many small ones keep it busy.
const BETWEEN_INSERTS: Duration = Duration::from_secs(1);
/// Before another try at storing names and attributes.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Which names are shared is found among all that the store has: a node spends one part of so many on it.
const NOTE_SHARE: u32 = 20;

const READ_EVERY: Duration = Duration::from_secs(1);
/// Versions are times of the nodes that stored them. What came late, or from a node whose clock is a little
/// behind, is read with the next questions.
const OVERLAP_MS: u64 = 3_000;
/// Each minute the node looks further back.
const REVIEW_EVERY: u32 = 60;
const REVIEW_OVERLAP_MS: u64 = 600_000;
/// Records which providers are being queried, every hour from the first review.
const NOTE_ASKED_EVERY: u32 = 3_600;

/// Brings what is new to the store, until it is aborted.
pub(super) async fn store_news(resources: Resources, store: Store) {
    // Since then, in milliseconds, names came that may be shared.
    let mut unnoted = None;
    let (mut next_note, mut next_insert) = (Instant::now(), Instant::now());
    loop {
        tokio::select! {
            () = resources.updated() => {
                // What comes together is stored together.
                sleep_until(next_insert.max(Instant::now() + GATHER_WITHIN)).await;
                next_insert = Instant::now() + BETWEEN_INSERTS;
                unnoted.get_or_insert_with(clock::milliseconds);
                while let Err(error) = store_all(&resources, &store).await {
                    tracing::warn!(%error, "names of hosts and containers could not be stored, trying again");
                    sleep(AGAIN_AFTER).await;
                }
            }
            () = sleep_until(next_note), if unnoted.is_some() => {
                let begun = Instant::now();
                match store.update_shared_names(unnoted.unwrap_or(0)).await {
                    Ok(()) => unnoted = None,
                    Err(error) => tracing::warn!(%error, "shared names could not be noted, trying again"),
                }
                next_note = Instant::now() + AGAIN_AFTER + begun.elapsed() * NOTE_SHARE;
            }
        }
    }
}

async fn store_all(resources: &Resources, store: &Store) -> Result<(), store::Error> {
    loop {
        let some = resources.take();
        if some.is_empty() {
            break;
        }
        if let Err(error) = store.put_resources(&some, clock::milliseconds()).await {
            resources.requeue(some);
            return Err(error);
        }
    }
    // Behind the others: the store keeps what was said of them.
    loop {
        let ended = resources.take_ended();
        if ended.is_empty() {
            return Ok(());
        }
        if let Err(error) = store.end_resources(&ended, clock::milliseconds()).await {
            resources.requeue_ended(ended);
            return Err(error);
        }
    }
}

/// Reads what the store has of pods, services and the like.
pub(super) struct Reader {
    controller: Controller,
    store: Store,
    /// When it was read last, in milliseconds since 1970; 0: never.
    read: u64,
    /// The epoch of the IDs (see [`epochs`]). When it changes, all IDs are resolved again.
    epoch: u32,
    rounds: u32,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    Controller(#[from] controller::Error),
}

impl Reader {
    /// Reads everything once.
    pub(super) async fn start(controller: Controller, store: Store) -> Self {
        let mut reader = Self { controller, store, read: 0, epoch: 0, rounds: 0 };
        reader.read().await;
        reader
    }

    /// Reads what is new, until it is aborted.
    pub(super) async fn follow(mut self) {
        loop {
            sleep(READ_EVERY).await;
            self.read().await;
        }
    }

    async fn read(&mut self) {
        if let Err(error) = self.try_read().await {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "names of pods and services could not be read, trying again");
        }
    }

    async fn try_read(&mut self) -> Result<(), Error> {
        let (now, epoch) = (clock::milliseconds(), epochs::epoch_of(clock::seconds()));
        let is_review = self.rounds % REVIEW_EVERY == REVIEW_EVERY - 1;
        self.rounds = self.rounds.wrapping_add(1);
        // Each poll costs ClickHouse some CPU, so skip it when no provider can have reported anything.
        if epoch == self.epoch && !is_review && self.controller.sources().await?.is_empty() {
            return Ok(());
        }
        let since = match epoch == self.epoch {
            true => self.read.saturating_sub(if is_review { REVIEW_OVERLAP_MS } else { OVERLAP_MS }),
            false => 0,
        };
        let mut last = None;
        loop {
            let resources = self.store.read_resources(since, last.as_ref()).await?;
            last = resources.last().cloned();
            if last.is_none() {
                break;
            }
            self.controller.load_resources(resources, false).await?;
        }
        if is_review {
            self.controller.load_resources(Vec::new(), true).await?;
        }
        if self.rounds % NOTE_ASKED_EVERY == REVIEW_EVERY {
            let sources = self.controller.sources().await?.into_iter();
            let asked =
                sources.filter(|source| source.assignee != Assignee::Nobody).map(|source| source.name);
            // The clock of a node may be wrong by months.
            let present = u64::from(self.store.seconds().await?) * 1_000;
            self.store.mark_providers_active(&asked.collect::<Vec<_>>(), present).await?;
        }
        (self.read, self.epoch) = (now, epoch);
        Ok(())
    }
}
