//! The agent as a process: starts the threads, watches them, and ends them in order.
//!
//! ```text
//! capture thread --pieces--> sealing thread --spool--> sender (tokio)
//! eBPF thread ----pieces--> sealing thread
//! profile thread -pieces--> sealing thread
//! eBPF thread ----requests within the host--> capture thread
//! facts thread ---snapshots--> sealing thread, sender
//! guard (tokio) --level, once a second--> capture thread
//! ```
//!
//! At the end the capture stops, open flows and intervals are closed, everything is written to disk, and the
//! sender gets a few seconds to send it.

#[cfg(test)]
mod corpus_tests;
mod ebpf_thread;
mod excluded_ports;
mod profile_thread;
mod replay;
mod run;
mod status;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use metaflow_wire::Hello;
use tokio::{sync::watch, task::JoinHandle as Task};
use tokio_util::sync::CancellationToken;

pub use replay::{Replay, replay};
pub use run::run;
pub use status::Status;

use crate::{
    clock,
    config::Config,
    control::{Control, Running},
    emit,
    facts::{Host, Identity, SeenServers, Snapshot},
    guard::{Ceilings, Guard, LOOK_INTERVAL, Level, Shedding, UsageMeter, has_disk},
    metrics::{Metrics, Unread, reason, unread},
    observed,
    pipeline::{Piece, QUEUE, Sealer, Settings},
    sender::{self, Sender, SharedSpool, State},
    sources::Sources,
    spool::{self, Spool, generation_at},
    watchdog,
};

/// A file in `data_dir` that is there from the start of the agent until it has ended in order.
const RUNNING: &str = "running";

/// A running agent without its source of packets.
struct Process {
    config: Config,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    spool: SharedSpool,
    state: Arc<State>,
    /// Ends the threads that observe the host.
    stop: CancellationToken,
    sender: Task<()>,
    stop_sender: CancellationToken,
    guard: Task<()>,
    sealer: Option<JoinHandle<()>>,
    queue: Option<SyncSender<Piece>>,
    hurry: Arc<AtomicBool>,
}

/// What differs between capture and replay.
struct Start {
    machine_id: String,
    emit: emit::Config,
    /// Set for a replay, which waits for room in the spool instead of dropping rows.
    spool_bytes_wait: Option<u64>,
    facts: watch::Receiver<Arc<Snapshot>>,
    host: watch::Receiver<Arc<Host>>,
    /// Where the servers are told whose traffic is seen.
    seen_servers: watch::Sender<SeenServers>,
    /// Whether the guard keeps the agent within its limits. A replay runs as fast as it can.
    is_guarded: bool,
}

impl Process {
    /// `config` includes the settings that nodes have sent earlier.
    fn start(config: Config, control: Control, start: Start) -> anyhow::Result<Self> {
        let sender_config = sender_config(&config)?;
        let (spool, recovery) = open_spool(&config)?;
        let generation = spool.generation();
        let spool = SharedSpool::new(spool);
        let metrics = Arc::new(Metrics::default());
        let settings = control.running();
        let running = start.is_guarded.then(|| settings.clone());
        let sender = Sender::new(
            sender_config,
            hello(&config, &start.machine_id),
            spool.clone(),
            start.facts,
            control,
            Arc::clone(&metrics),
        );
        let sender = sender.with_sources(sources(start.is_guarded, &config, &metrics));
        let state = sender.state();
        let (stop, stop_sender) = (CancellationToken::new(), CancellationToken::new());
        let stopping = stop_sender.clone();
        let sender = tokio::spawn(async move {
            if recovery.created {
                generation_over(generation).await;
            }
            sender.run(stopping).await;
        });
        let shedding = Arc::new(Shedding::default());
        let guard = tokio::spawn(guard(
            start.is_guarded,
            settings,
            Arc::clone(&metrics),
            Arc::clone(&shedding),
            spool.clone(),
            stop.clone(),
        ));
        let hurry = Arc::new(AtomicBool::new(false));
        let (queue, pieces) = sync_channel(QUEUE);
        let settings = Settings {
            emit: start.emit,
            flush_interval: config.spool.flush_interval,
            spool_bytes_wait: start.spool_bytes_wait,
            clock: clock::now,
            running,
            nodes: state.nodes.subscribe(),
        };
        let sealer =
            Sealer::new(settings, spool.clone(), start.host, start.seen_servers, Arc::clone(&metrics));
        let sealer = seal_thread(sealer, pieces, Arc::clone(&hurry))?;
        Ok(Self {
            config,
            metrics,
            shedding,
            spool,
            state,
            stop,
            sender,
            stop_sender,
            guard,
            sealer: Some(sealer),
            queue: Some(queue),
            hurry,
        })
    }

    fn queue(&self) -> anyhow::Result<SyncSender<Piece>> {
        self.queue.clone().context("the process is ending")
    }

    /// Closes the queue and waits until everything is on disk. The capture thread must have ended.
    async fn seal(&mut self) -> anyhow::Result<()> {
        drop(self.queue.take());
        let Some(sealer) = self.sealer.take() else { return Ok(()) };
        join(sealer, "sealing").await
    }

    /// Waits until the store has everything, and returns whether it has. Gives up when nothing was committed
    /// for `patience` or, unless `is_patient`, when there is no connection.
    async fn drain(&self, patience: Duration, is_patient: bool, give_up: &CancellationToken) -> bool {
        let mut look = tokio::time::interval(Duration::from_millis(10));
        let mut last = (0, Instant::now());
        let mut flushed = Instant::now();
        while !give_up.is_cancelled() {
            look.tick().await;
            let stats = {
                let spool = self.spool.lock();
                if spool.is_empty() {
                    return true;
                }
                spool.stats()
            };
            let committed = stats.committed_batches;
            if stats.waiting_batches > 0 && flushed.elapsed() >= self.config.spool.flush_interval {
                // The disk was full when the capture ended, and nobody else writes the waiting batches any
                // more.
                flushed = Instant::now();
                let spool = self.spool.clone();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || spool.flush()).await {
                    tracing::debug!(%error, "failed to write the spool; trying again");
                }
            }
            let may_connect = self.state.connected.load(Ordering::Relaxed) || is_patient;
            if committed > last.0 {
                last = (committed, Instant::now());
            } else if last.1.elapsed() >= patience || !may_connect {
                return false;
            }
        }
        self.spool.lock().is_empty()
    }

    fn status(&self) -> Status {
        Status::new(&self.metrics, &self.spool.lock(), &self.state, self.shedding.level())
    }

    /// Ends the sender and the guard.
    async fn end(self) -> anyhow::Result<Status> {
        let status = self.status();
        self.stop.cancel();
        self.stop_sender.cancel();
        self.sender.await.context("sender panicked")?;
        self.guard.await.context("guard panicked")?;
        // It is missing where the disk was full at the start.
        std::fs::remove_file(self.config.data_dir.join(RUNNING)).ok();
        Ok(status)
    }
}

fn open_spool(config: &Config) -> anyhow::Result<(Spool, spool::Recovery)> {
    let mut spool_config = spool::Config::new(config.data_dir.clone(), config.spool.bytes_max.0);
    // Of 2^32 numbers of a generation, at least half are left.
    spool_config.first_counter = sender::random() as u32 / 2;
    let (spool, recovery) = Spool::open(spool_config, generation_at(clock::now()))?;
    tracing::info!(
        generation = spool.generation(),
        agent_id = spool.agent_id(),
        batches = recovery.batches,
        corrupt_records = recovery.corrupt_records,
        torn_bytes = recovery.torn_bytes,
        "spool is open"
    );
    Ok((spool, recovery))
}

/// Leaves the mark of a running agent. Returns whether that of an earlier one was still there.
fn mark_running(config: &Config) -> bool {
    let made = std::fs::File::create_new(config.data_dir.join(RUNNING));
    made.is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists)
}

fn seal_thread(
    sealer: Sealer,
    pieces: Receiver<Piece>,
    hurry: Arc<AtomicBool>,
) -> anyhow::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("seal".to_owned())
        .spawn(move || {
            let _watched = watchdog::watch("sealing");
            sealer.run(&pieces, &hurry);
        })
        .context("failed to start the sealing thread")
}

/// Waits for a thread without blocking the async runtime.
async fn join<T: Send + 'static>(thread: JoinHandle<T>, name: &'static str) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(move || thread.join())
        .await?
        .map_err(|_| anyhow::anyhow!("the {name} thread panicked"))
}

/// Waits until the second of the spool's generation is over. A spool that is created anew, even with its
/// directory, then gets another generation, provided that none was used in the second of its creation.
async fn generation_over(generation: u32) {
    while generation_at(clock::now()) == generation {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// How the agent reaches its nodes.
fn sender_config(config: &Config) -> anyhow::Result<sender::Config> {
    Ok(sender::Config {
        tls: config.tls.client()?,
        insecure: config.insecure,
        token_file: config.token_file.clone(),
        ..sender::Config::new(config.servers.clone())
    })
}

/// A replay asks no sources: it shows the traffic of other hosts.
fn sources(is_host: bool, config: &Config, metrics: &Arc<Metrics>) -> Sources {
    if is_host { Sources::find(&config.sources, Arc::clone(metrics)) } else { Sources::none() }
}

fn hello(config: &Config, machine_id: &str) -> Hello {
    let Identity { hostname, kernel_release, architecture, os } = Identity::read();
    Hello {
        protocol_version: metaflow_wire::PROTOCOL_VERSION,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        machine_id: machine_id.to_owned(),
        hostname,
        config_version: 0,
        agent_id: 0,
        agent_id_proof: Vec::new(),
        key: Vec::new(),
        instance: 0,
        region: config.region.clone(),
        zone: config.zone.clone(),
        labels: config.labels.clone().into_iter().collect(),
        // Known when the connection is made.
        sources: Vec::new(),
        region_is_of_cloud: false,
        machine: None,
        was_killed: mark_running(config),
        kernel_release,
        architecture,
        os,
    }
}

/// Measures once a second what the agent uses, and decides how much it sheds.
async fn guard(
    is_guarded: bool,
    mut settings: Running,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    spool: SharedSpool,
    stop: CancellationToken,
) {
    let mut guard = Guard::default();
    let mut had_disk = true;
    // The runtime has a single worker thread, which this task shares with the sender.
    let _watched = watchdog::watch("network");
    let mut skipped_calls = 0;
    let mut meter = UsageMeter::default();
    let mut look = tokio::time::interval(LOOK_INTERVAL);
    loop {
        // A changed setting takes effect at once, above all the kill switch.
        tokio::select! {
            () = stop.cancelled() => return,
            _ = look.tick() => {}
            Ok(()) = settings.changed() => {}
        }
        watchdog::beat();
        count_contained_faults(&metrics, &mut skipped_calls);
        let config = Arc::clone(&settings.borrow_and_update());
        if is_guarded {
            watchdog::set_memory_limit(config.guard.memory_max.0);
        }
        let mut usage = meter.look(&config.data_dir);
        // The eBPF programs run in other processes, on the agent's account.
        usage.cpu_percent += metrics.ebpf_percent.load(Ordering::Relaxed);
        metrics.memory_bytes.store(usage.memory_bytes, Ordering::Relaxed);
        metrics.cpu_percent.store(usage.cpu_percent, Ordering::Relaxed);
        let ceilings = ceilings(&config);
        let has_disk = has_disk(&usage, &ceilings);
        if is_guarded && std::mem::replace(&mut had_disk, has_disk) != has_disk {
            spool.lock().may_grow(has_disk);
            if has_disk {
                tracing::info!("the disk has room again, so the spool may grow");
            } else {
                tracing::warn!(
                    ?usage,
                    ceilings.disk_free_bytes,
                    "the disk is nearly full: the spool does not grow"
                );
                metrics.fail("the disk is nearly full, so rows that no node takes replace older ones");
            }
        }
        let level = guard.look(&usage, &ceilings);
        let before = shedding.level();
        if is_guarded && level != before {
            let Ceilings { enabled, cpu_percent, memory_bytes, .. } = ceilings;
            if level > before {
                tracing::warn!(?level, ?usage, enabled, cpu_percent, memory_bytes, "agent looks at less");
            } else {
                tracing::info!(?level, ?usage, "agent looks at more again");
            }
            shedding.set(level);
        }
        metrics.shedding.store(u32::from(shedding.level() as u8), Ordering::Relaxed);
    }
}

/// `counted`: the skipped calls that are in the metrics already.
fn count_contained_faults(metrics: &Metrics, counted: &mut u64) {
    metrics.lose(reason::PARSER_PANICS, watchdog::take_caught_panics());
    let (mut blocked, skipped) = (Unread::default(), observed::skipped_calls());
    blocked.add("", unread::BLOCKED_READS, "", skipped - std::mem::replace(counted, skipped));
    metrics.leave_unread(blocked);
}

fn ceilings(config: &Config) -> Ceilings {
    Ceilings {
        enabled: config.enabled,
        cpu_percent: config.guard.cpu_percent_max,
        memory_bytes: config.guard.memory_max.0,
        disk_free_bytes: config.guard.disk_free_min.0,
    }
}

/// The configured kill switch applies from the first packet on.
fn first_level(config: &Config) -> Level {
    if config.enabled { Level::Normal } else { Level::Stop }
}

/// A replay has its own directory, because two agents cannot share a spool.
fn replay_dir(config: &Config) -> PathBuf {
    config.data_dir.join("replay")
}
