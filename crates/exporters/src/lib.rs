//! Exporters: sinks of the writer that send rows on to another back end, with their tags resolved.
//!
//! Each exporter has a bounded queue in memory and a thread that resolves, encodes and sends. It never
//! applies backpressure: rows that do not fit into the queue are dropped and counted. A request is retried
//! for as long as the back end is unreachable or asks for that.

mod client;
mod clock;
pub mod config;
mod otlp;
mod protobuf;
mod remote_write;
mod resolve;
mod spans;
mod status;
mod tags;
mod worker;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::runtime::memory::{Budget, Permit};
use metaflow_actors::store::Store;
use metaflow_actors::writer::BeforeInsert;
use metaflow_actors::writer::sinks::{Route, Signal, Sink};
use metaflow_schema::Rows;
use tokio::{runtime::Handle, sync::mpsc, task::JoinHandle, time::Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

use client::Client;
use config::{Exporter, STORE_SINK, Sinks};
use resolve::Resolver;
pub use status::{LOSS_NAMES, Loss, State, Status};
use worker::Worker;

/// Memory for the columns of a batch, however few rows it has.
const BATCH_OVERHEAD_BYTES: usize = 8 << 10;

/// The running exporters. Dropping this stops them.
#[derive(Debug)]
pub struct Exporters {
    pub statuses: Vec<Arc<Status>>,
    workers: Vec<JoinHandle<()>>,
    _stop: DropGuard,
}

/// A batch in an exporter's queue.
#[derive(Debug)]
struct Queued {
    signal: Signal,
    rows: Rows,
    since: Instant,
    permit: Permit,
}

/// The writer's end of an exporter's queue.
#[derive(Debug)]
struct Queue {
    sender: mpsc::Sender<Queued>,
    status: Arc<Status>,
}

impl Sink for Queue {
    fn offer(&self, signal: Signal, rows: &Rows) {
        let queued = self.status.queue.try_acquire(rows.bytes() + BATCH_OVERHEAD_BYTES).and_then(|permit| {
            self.sender.try_send(Queued { signal, rows: rows.clone(), since: Instant::now(), permit }).ok()
        });
        if queued.is_none() {
            self.status.lose(Loss::QueueFull, rows.len(), "the queue is full");
        }
    }
}

/// Reads each exporter's certificate and token.
pub fn check_files(exporters: &BTreeMap<String, Exporter>) -> anyhow::Result<()> {
    for (name, exporter) in exporters {
        let status = Arc::new(Status::new(name.clone(), Budget::new(1)));
        Client::new(exporter.clone(), status).with_context(|| format!("invalid exporters.{name}"))?;
    }
    Ok(())
}

impl Exporters {
    /// Starts the exporters and returns the writer's routes to them. `flush_names` stores the dictionary's
    /// new entries, which exporters read back from ClickHouse.
    pub fn start(
        exporters: &BTreeMap<String, Exporter>,
        config: &Sinks,
        store: &Store,
        demand: &Demand,
        flush_names: &BeforeInsert,
    ) -> anyhow::Result<(Self, Vec<Route>)> {
        let stop = CancellationToken::new();
        let mut this = Self { statuses: vec![], workers: vec![], _stop: stop.clone().drop_guard() };
        let mut sinks: BTreeMap<&String, Arc<dyn Sink>> = BTreeMap::new();
        for (name, exporter) in exporters {
            let bytes = usize::try_from(exporter.queue_size.0)?;
            let status = Arc::new(Status::new(name.clone(), Budget::new(bytes)));
            let client = Client::new(exporter.clone(), Arc::clone(&status))
                .with_context(|| format!("invalid exporters.{name}"))?;
            let resolver =
                Resolver::new(store.clone(), demand.clone(), Arc::clone(flush_names), Arc::clone(&status));
            let worker =
                Worker { protocol: exporter.protocol, client, resolver, status: Arc::clone(&status) };
            let (sender, queue) = mpsc::channel(bytes / BATCH_OVERHEAD_BYTES);
            let (runtime, stop) = (Handle::current(), stop.clone());
            // Encoding takes too long for the runtime's own threads.
            this.workers.push(tokio::task::spawn_blocking(move || {
                runtime.block_on(stop.run_until_cancelled(worker.run(queue)));
            }));
            this.statuses.push(Arc::clone(&status));
            sinks.insert(name, Arc::new(Queue { sender, status }));
        }
        let routes = config.by_signal().map(|(signal, _, names)| Route {
            signal,
            is_stored: names.iter().any(|name| name == STORE_SINK),
            sinks: sinks
                .iter()
                .filter(|(name, _)| names.contains(name))
                .map(|(_, it)| Arc::clone(it))
                .collect(),
        });
        Ok((this, routes.into()))
    }

    /// Waits up to `timeout` for the queues to be sent. The routes must have been dropped.
    pub async fn stop(mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        for (worker, status) in self.workers.iter_mut().zip(&self.statuses) {
            if !matches!(tokio::time::timeout_at(deadline, worker).await, Ok(Ok(()))) {
                let (exporter, bytes) = (&status.name, status.queued_bytes());
                tracing::warn!(exporter, bytes, "rows lost: an exporter did not send its queue in time");
            }
        }
    }
}
