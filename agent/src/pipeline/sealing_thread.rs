//! The sealing thread: makes batches from reports, numbers them and writes them to the spool.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use metaflow_wire::{BATCH_BYTES_MAX, COLUMNS_BYTES_MAX, seal};
use tokio::sync::watch;

use super::Piece;
use crate::{
    control::Running,
    emit::{self, Chunk, Emitter},
    facts::{Conntrack, Host, SeenServers},
    flow::{FlowFacts, Output},
    metrics::{Metrics, reason},
    sender::SharedSpool,
    spool::generation_at,
    watchdog,
};

#[derive(Debug, Clone)]
pub struct Settings {
    pub emit: emit::Config,
    pub flush_interval: Duration,
    /// A replay waits while the spool holds more than this, so that it does not push out its own oldest
    /// batches.
    pub spool_bytes_wait: Option<u64>,
    pub clock: fn() -> u64,
    /// Settings that nodes may change while the agent runs; a replay has none.
    pub running: Option<Running>,
    /// Addresses of the nodes that the agent calls.
    pub nodes: watch::Receiver<Vec<SocketAddr>>,
}

/// How often a waiting replay checks for room in the spool.
const ROOM_WAIT: Duration = Duration::from_millis(20);

/// State of the sealing thread.
pub struct Sealer {
    settings: Settings,
    emitter: Emitter,
    spool: SharedSpool,
    host: watch::Receiver<Arc<Host>>,
    /// None for a replay, whose connections are those of another host.
    conntrack: Option<Conntrack>,
    seen_servers: watch::Sender<SeenServers>,
    metrics: Arc<Metrics>,
    flushed: Instant,
    is_failing: bool,
    left_out: u64,
}

impl Sealer {
    pub fn new(
        settings: Settings,
        spool: SharedSpool,
        host: watch::Receiver<Arc<Host>>,
        seen_servers: watch::Sender<SeenServers>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let emitter = Emitter::new(settings.emit.clone());
        let conntrack = settings.running.as_ref().map(|_| Conntrack::default());
        Self {
            settings,
            emitter,
            spool,
            host,
            conntrack,
            seen_servers,
            metrics,
            flushed: Instant::now(),
            is_failing: false,
            left_out: 0,
        }
    }

    /// Works until the queue is closed, then seals what is open and makes it durable. When `hurry` is set, it
    /// no longer waits for room in the spool.
    pub fn run(mut self, queue: &Receiver<Piece>, hurry: &AtomicBool) {
        loop {
            let has_batches = self.spool.lock().stats().waiting_batches > 0;
            let piece = watchdog::idle(|| {
                if has_batches {
                    queue.recv_timeout(self.settings.flush_interval.saturating_sub(self.flushed.elapsed()))
                } else {
                    queue.recv().map_err(|_| RecvTimeoutError::Disconnected)
                }
            });
            match piece {
                Ok(piece) => self.take(piece),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.store();
            if self.flushed.elapsed() >= self.settings.flush_interval {
                self.flush();
                self.wait_for_room(hurry);
            }
        }
        self.emitter.finish((self.settings.clock)());
        self.store();
        self.flush();
    }

    fn take(&mut self, piece: Piece) {
        let Piece { mut output, traffic_now, end } = piece;
        let now = (self.settings.clock)();
        if let Some(running) = &mut self.settings.running
            && running.has_changed().unwrap_or(false)
        {
            self.emitter.set_request_rows_max(running.borrow_and_update().guard.request_rows_max);
        }
        leave_out_nodes(&mut output, &self.settings.nodes.borrow());
        // The facts about the host are borrowed for one piece, a fraction of a millisecond.
        let host = Arc::clone(&self.host.borrow());
        match &mut self.conntrack {
            Some(conntrack) => self.emitter.accept(&mut output, now, &conntrack.beside(&host)),
            None => self.emitter.accept(&mut output, now, host.as_ref()),
        }
        if end {
            self.emitter.finish(now);
        } else {
            self.emitter.tick(traffic_now, now);
        }
        if let Some(servers) = self.emitter.take_seen_servers(now) {
            self.seen_servers.send_replace(servers.into());
        }
    }

    /// Passes the emitter's finished batches to the spool, which numbers them.
    fn store(&mut self) {
        for chunk in self.emitter.take() {
            let Chunk { table, rows, columns } = chunk;
            let batch = seal(0, 0, table.number, rows, &columns);
            // This is the limit of the wire format; the emitter's own limits are far lower.
            if batch.payload.len() > BATCH_BYTES_MAX || batch.uncompressed_bytes as usize > COLUMNS_BYTES_MAX
            {
                self.metrics.lose(reason::BATCH_TOO_LARGE, rows.into());
                continue;
            }
            self.metrics.add_rows(table.name, rows.into());
            Metrics::add(&self.metrics.batches_sealed, 1);
            let generation_now = generation_at((self.settings.clock)());
            // If there is no number for the batch, the spool counts the loss.
            self.spool.lock().append(batch, generation_now);
        }
        let counters = self.emitter.counters();
        self.metrics.flows.store(counters.flows, Ordering::Relaxed);
        self.metrics.sessions.store(counters.sessions, Ordering::Relaxed);
        self.metrics.lose(reason::REQUEST_ROWS, counters.left_out - self.left_out);
        self.left_out = counters.left_out;
    }

    fn flush(&mut self) {
        self.flushed = Instant::now();
        match self.spool.flush() {
            Ok(()) if self.is_failing => {
                self.is_failing = false;
                tracing::info!("spool is written again");
            }
            Ok(()) => {}
            // Logged once, not five times a second.
            Err(error) if !self.is_failing => {
                self.is_failing = true;
                tracing::error!(%error, "failed to write the spool: batches wait in memory");
                self.metrics.fail(&format!("failed to write the spool: {error}"));
            }
            Err(_) => {}
        }
    }

    fn wait_for_room(&mut self, hurry: &AtomicBool) {
        let Some(limit) = self.settings.spool_bytes_wait else { return };
        while self.spool.lock().stats().disk_bytes > limit && !hurry.load(Ordering::Relaxed) {
            watchdog::idle(|| std::thread::park_timeout(ROOM_WAIT));
        }
    }
}

/// Removes what packets show of connections to nodes. That they are the agent's own is otherwise only known
/// after the next look at the host's sockets.
fn leave_out_nodes(output: &mut Output, nodes: &[SocketAddr]) {
    let is_other =
        |facts: &FlowFacts| !nodes.contains(&(facts.ends.server_ip, facts.ends.server_port).into());
    output.sessions.retain(|(facts, _)| is_other(facts));
    output.logs.retain(|report| is_other(&report.facts));
    output.seconds.retain(|report| is_other(&report.facts));
}
