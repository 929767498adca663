//! The writer: stores labeled batches in ClickHouse, exactly once.
//!
//! Role: one batcher per table collects rows into single-partition blocks and inserts them. Input:
//! [`Labeled`] batches. Output: an [`Outcome`] for each, once all its rows are stored. Limits: a batch holds
//! its memory permit until then, and the queues fit as many batches as the budget admits. On failure: a block
//! is retried indefinitely with backoff; if the outcome is unknown, the writer looks up which batches were
//! stored. Only a block that ClickHouse rejects for its content is given up, after bisecting it down to the
//! offending batch. Some signals can also, or only, go to other [`sinks`].

mod batcher;
mod block;
mod insert;
pub mod metrics;
mod pace;
pub mod sinks;

use std::{future::Future, panic::AssertUnwindSafe, pin::Pin, sync::Arc, time::Duration};

use futures::FutureExt as _;
use metaflow_schema::{TABLES, Table, rows::BUFFER_SECONDS};
use tokio::{sync::mpsc, task::JoinHandle};

use crate::runtime::backoff::Backoff;
use crate::runtime::demand::Demand;
use crate::runtime::rows::{Labeled, Outcome, Report};
use crate::store::{Store, StoreAccess};
use batcher::Batcher;
use insert::Inserter;
pub use metrics::Metrics;
pub use pace::Arrivals;

/// Writer configuration, mainly when to flush a block.
#[derive(Debug, Clone)]
pub struct Config {
    /// Maximum rows per block. A part of this size costs ClickHouse little more to create than a small one.
    pub rows_max: usize,
    /// Maximum in-memory size of a block.
    pub bytes_max: usize,
    /// How long a block that is not full collects rows.
    pub age_min: Duration,
    /// Maximum time that a row is buffered. Small blocks get this old if they come steadily.
    pub age_max: Duration,
    /// Replaces `age_max` while the agents of small blocks keep sending and nobody reads them. Only for a
    /// store whose readers all call [`Demand::catch_up`].
    pub age_unread: Option<Duration>,
    pub demand: Demand,
    pub arrivals: Arrivals,
    /// Queue capacity per table, in batches. Must be at least what the memory budget admits, or the labeler
    /// blocks.
    pub queue_max: usize,
    /// Whether other nodes insert into the same tables and may have the same batch in their WALs.
    pub is_shared: bool,
    /// A signal without a route goes to ClickHouse only.
    pub routes: Arc<[sinks::Route]>,
    /// The cluster's Unix time in milliseconds, for the IDs by which tails find inserts.
    pub clock_ms: fn() -> u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            rows_max: 65_536,
            bytes_max: 64 << 20,
            age_min: Duration::from_secs(1),
            age_max: Duration::from_secs(BUFFER_SECONDS.into()),
            age_unread: None,
            demand: Demand::default(),
            arrivals: Arrivals::default(),
            queue_max: 65_536,
            is_shared: false,
            routes: Arc::default(),
            clock_ms: || 0,
        }
    }
}

/// A hook that runs before each insert. When it completes, every dictionary entry that the block may
/// reference must be stored.
pub type BeforeInsert =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

/// A no-op [`BeforeInsert`], for rows without dictionary IDs.
pub fn noop_before_insert() -> BeforeInsert {
    Arc::new(|| Box::pin(std::future::ready(Ok(()))))
}

/// The batchers for all tables. Dropping this aborts them; their batches are still in the WAL.
#[derive(Debug)]
pub struct Writer {
    /// `None` once stopping.
    handle: Option<Handle>,
    batchers: Vec<JoinHandle<()>>,
}

/// Submits batches to the writer. When all clones are dropped, the batchers flush and exit.
#[derive(Debug, Clone)]
pub struct Handle {
    /// In the order of [`TABLES`].
    tables: Arc<[mpsc::Sender<Labeled>]>,
    routes: Arc<[sinks::Route]>,
    metrics: Arc<Metrics>,
}

impl Writer {
    /// Kills any inserts left over from this node's previous run, waiting for ClickHouse as long as
    /// necessary, and then starts. A batcher that panics is restarted, and `after_failure` replays its
    /// batches.
    pub async fn start(
        store: Store,
        config: Config,
        before_insert: BeforeInsert,
        report: Report,
        after_failure: impl Fn() + Clone + Send + Sync + 'static,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        kill_own_inserts(&store).await;
        let mut tables = Vec::with_capacity(TABLES.len());
        let mut batchers = Vec::with_capacity(TABLES.len());
        for (index, table) in TABLES.into_iter().enumerate() {
            let (sender, receiver) = mpsc::channel(config.queue_max);
            tables.push(sender);
            let work = TableWriter {
                config: config.clone(),
                table,
                index,
                before_insert: Arc::clone(&before_insert),
                metrics: Arc::clone(&metrics),
                report: Arc::clone(&report),
            };
            batchers.push(tokio::spawn(supervise_batcher(
                work,
                store.clone(),
                receiver,
                after_failure.clone(),
            )));
        }
        Self { handle: Some(Handle { tables: tables.into(), routes: config.routes, metrics }), batchers }
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone().expect("only stop() takes the handle, and it consumes the writer")
    }

    /// Waits until all submitted batches are stored. All other handles must have been dropped.
    pub async fn stop(mut self) {
        self.handle = None;
        for batcher in &mut self.batchers {
            if let Err(error) = batcher.await {
                tracing::error!(%error, "a batcher failed");
            }
        }
    }
}

async fn kill_own_inserts(store: &Store) {
    let mut pause = Backoff::default();
    while let Err(error) = store.kill_own_inserts().await {
        tracing::warn!(%error, "the writer is waiting for ClickHouse");
        tokio::time::sleep(pause.next_delay()).await;
    }
}

/// Runs a table's batcher until its queue closes, restarting it after a panic.
async fn supervise_batcher(
    work: TableWriter,
    store: Store,
    mut queue: mpsc::Receiver<Labeled>,
    after_failure: impl Fn(),
) {
    loop {
        let run = AssertUnwindSafe(work.clone().run(store.clone(), &mut queue));
        let Err(bug) = run.catch_unwind().await else { return };
        let cause = bug.downcast_ref::<String>().map(String::as_str);
        let cause = cause.or_else(|| bug.downcast_ref::<&str>().copied()).unwrap_or("unknown");
        tracing::error!(table = work.table.name, cause, "a batcher failed, restarting it");
        // Its inserts must have ended before its batches are looked up in ClickHouse.
        kill_own_inserts(&store).await;
        after_failure();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        for batcher in &self.batchers {
            batcher.abort();
        }
    }
}

impl Handle {
    /// Submits a batch. Waits only if the table's queue is full.
    pub async fn write(&self, labeled: Labeled) -> Result<(), Labeled> {
        let table = labeled.rows.table();
        let queue = TABLES
            .iter()
            .position(|known| std::ptr::eq(*known, table))
            .and_then(|index| self.tables.get(index));
        let Some(queue) = queue else { return Err(labeled) };
        if sinks::is_stored(&self.routes, &labeled.rows) {
            return queue.send(labeled).await.map_err(|error| error.0);
        }
        let (queued, queue) = (sinks::offer(&self.routes, &labeled.rows), queue.clone());
        let labeled = Labeled { rows: labeled.rows.select(&[]), ..labeled };
        // Batches wait for the sinks together, so that they share a sync. Their permits bound these tasks.
        tokio::spawn(async move {
            // Either step fails only during a shutdown, and the batch is still in the WAL.
            if sinks::are_queued(queued).await {
                queue.send(labeled).await.ok();
            }
        });
        Ok(())
    }

    /// A handle that sends the batches for all tables to one queue.
    #[cfg(test)]
    pub(crate) fn to(queue: &mpsc::Sender<Labeled>) -> Self {
        Self { tables: TABLES.map(|_| queue.clone()).into(), routes: Arc::default(), metrics: Arc::default() }
    }

    /// The metrics, for callers that must not keep the handle alive.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }
}

/// The writer's task for one table.
#[derive(Clone)]
pub struct TableWriter {
    pub config: Config,
    pub table: &'static Table,
    /// The table's index in [`TABLES`].
    pub index: usize,
    pub before_insert: BeforeInsert,
    pub metrics: Arc<Metrics>,
    pub report: Report,
}

impl TableWriter {
    /// Processes batches until the queue closes and all are stored.
    pub async fn run<S: StoreAccess>(self, store: S, queue: &mut mpsc::Receiver<Labeled>) {
        let Self { mut config, table, index, before_insert, metrics, report } = self;
        // Without the idempotency key there is nothing to claim, and a repeated insert is harmless.
        let is_shared = config.is_shared && table.has_ledger();
        let routes: Arc<[_]> = config.routes.iter().filter(|route| route.exports(table)).cloned().collect();
        // Rows are exported just before their insert, so they must not wait for a reader.
        config.age_unread = config.age_unread.filter(|_| routes.is_empty());
        let inserter = Inserter {
            store,
            table,
            before_insert,
            metrics,
            index,
            is_shared,
            routes,
            clock_ms: config.clock_ms,
        };
        Batcher::new(config, inserter, report).run(queue).await;
    }
}

impl Backoff {
    async fn wait(&mut self, time: &impl StoreAccess) {
        time.sleep_until(time.instant() + self.next_delay()).await;
    }
}

/// The result for one batch in one block.
type BatchResult = (crate::runtime::rows::BatchId, Result<(), String>);

fn outcome((id, result): BatchResult) -> Outcome {
    match result {
        Ok(()) => Outcome::Committed(id),
        Err(reason) => Outcome::Rejected(id, reason),
    }
}
