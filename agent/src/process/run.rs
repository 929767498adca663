//! Runs the agent on a host: captures its traffic until told to stop.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::ebpf_thread::EbpfThread;
use super::excluded_ports::LeftOut;
use super::profile_thread;
use super::{Process, Start, Status, first_level, join};
use crate::{
    capture::{LiveConfig, LiveSource},
    clock,
    config::{Config, Enabled},
    control::Control,
    emit,
    facts::{self, Collector, Ended, Host, SeenServers, ShortLivedProcesses, Snapshot, machine_id},
    flow,
    guard::{Level, Shedding},
    metrics::RecentLosses,
    pipeline::{Feed, Overflow, capture},
    sender::State,
    watchdog,
};

/// How long the sender may go on after the capture has ended. What is left then stays in the spool.
const LINGER: Duration = Duration::from_secs(3);
/// How often the facts about the host are collected, and the status file is written.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest interval between reports of what nodes should know before the next look.
const NEWS_EVERY: Duration = Duration::from_millis(200);

/// While the guard sheds load, this many looks at the host are left out between two. On a host with many
/// processes that saves most of what is left to save.
const LOOKS_LEFT_OUT: u32 = 9;

pub async fn run(file: Config, stop: CancellationToken) -> anyhow::Result<Status> {
    let _watched = watchdog::watch("main");
    let mut control = Control::open(file);
    let settings = control.running();
    let source = open_first_source(&mut control)?;
    let config = Config::clone(&settings.borrow());
    let ebpf = EbpfThread::open(&config)?;
    let sees_host = profile_thread::is_free();
    let mut collector = Collector::default();
    let (snapshot, first_host) = collector.look();
    let server_ports = snapshot.listeners.iter().map(|listener| listener.port).collect();
    let (facts, facts_changes) = watch::channel(Arc::new(snapshot));
    let (host, host_changes) = watch::channel(Arc::new(first_host));
    let (seen_servers, seen_changes) = watch::channel(SeenServers::default());
    let start = Start {
        machine_id: machine_id(&config.machine_id),
        emit: emit_config(&config, ebpf.is_some()),
        spool_bytes_wait: None,
        facts: facts_changes.clone(),
        host: host_changes,
        seen_servers: seen_servers.clone(),
        is_guarded: true,
    };
    let process = Process::start(config, control, start)?;
    process.shedding.set(first_level(&process.config));
    // Facts are sent until the sender has ended, so that a node that connects late still learns the names.
    let stop_looking = CancellationToken::new();
    let guests = Arc::<ShortLivedProcesses>::default();
    tokio::spawn(wake_at_news(seen_changes.clone(), Arc::clone(&guests)));
    let look = Look {
        collector,
        facts,
        host,
        guests: Arc::clone(&guests),
        seen_servers: seen_changes,
        ended: Ended::default(),
        sender: Arc::clone(&process.state),
        told: Instant::now(),
        left_out: LeftOut::new(process.config.excluded_ports(), Arc::clone(&process.metrics)),
    };
    let looking = look.spawn(Arc::clone(&process.shedding), stop_looking.clone())?;
    let flows = flow_config(&process.config, server_ports);
    let (metrics, shedding) = (Arc::clone(&process.metrics), Arc::clone(&process.shedding));
    let halt = Arc::new(AtomicBool::new(false));
    let watching =
        profile_thread::spawn(&process, sees_host, facts_changes.clone(), &guests, settings.clone(), &halt)?;
    let within_host = source.within_host();
    let sees_processes = ebpf.is_some();
    let ebpf_thread = ebpf
        .map(|ebpf| ebpf.spawn(&process, facts_changes, guests, settings.clone(), within_host, &halt))
        .transpose()?;
    let mut feed = Feed::new(flows, process.queue()?, Overflow::Drop, metrics, shedding);
    feed.follow(settings);
    if sees_processes {
        feed.is_second_view();
    }
    let thread = spawn_capture(source, feed, Arc::clone(&halt))?;
    tracing::info!("capturing");
    let watched = watch_until(&process, &thread, &stop).await;
    halt.store(true, Ordering::Relaxed);
    let captured = join(thread, "capture").await?;
    if let Some(thread) = ebpf_thread {
        join(thread, "eBPF").await?;
    }
    join(watching, "profile").await?;
    let status = finish(process, looking, stop_looking).await?;
    captured.inspect_err(|error| watchdog::fail(format!("{error:#}")))?;
    watched.map(|()| status)
}

fn spawn_capture(
    mut source: LiveSource,
    mut feed: Feed,
    halt: Arc<AtomicBool>,
) -> anyhow::Result<JoinHandle<anyhow::Result<()>>> {
    let run = move || {
        let _watched = watchdog::watch("capture");
        capture(&mut source, &mut feed, Some(clock::now), &halt).context("capture ended")
    };
    let thread = std::thread::Builder::new().name("capture".to_owned());
    thread.spawn(run).context("failed to start the capture thread")
}

/// Sends what is left, and writes the last status.
async fn finish(
    mut process: Process,
    looking: JoinHandle<()>,
    stop_looking: CancellationToken,
) -> anyhow::Result<Status> {
    process.seal().await?;
    process.drain(LINGER, false, &CancellationToken::new()).await;
    stop_looking.cancel();
    looking.thread().unpark();
    join(looking, "facts").await?;
    let path = process.config.data_dir.join("status.json");
    let status = process.end().await?;
    status.write(&path)?;
    Ok(status)
}

/// Lets the facts thread tell at once of servers whose traffic is newly seen.
async fn wake_at_news(mut seen_servers: watch::Receiver<SeenServers>, guests: Arc<ShortLivedProcesses>) {
    while seen_servers.changed().await.is_ok() {
        guests.wake_teller();
    }
}

fn emit_config(config: &Config, sees_processes: bool) -> emit::Config {
    emit::Config {
        sees_processes,
        request_rows_max: config.guard.request_rows_max,
        ..emit::Config::default()
    }
}

fn flow_config(config: &Config, server_ports: Vec<u16>) -> flow::Config {
    flow::Config {
        flows_max: config.capture.flows_max,
        excluded_ports: config.excluded_ports(),
        server_ports,
        session: Arc::new(config.session.clone()),
        hash_seed: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), clock::now()),
        ..flow::Config::default()
    }
}

/// Opens the source with the settings of the nodes, or with those of the file if they do not work.
fn open_first_source(control: &mut Control) -> anyhow::Result<LiveSource> {
    let settings = control.running();
    let first = open_source(&settings.borrow());
    match first {
        Err(error) if control.has_more_than_the_file() => {
            control.fall_back(&error);
            open_source(&settings.borrow())
        }
        first => first,
    }
}

fn open_source(config: &Config) -> anyhow::Result<LiveSource> {
    LiveSource::open(LiveConfig {
        interfaces: config.capture.interfaces.clone(),
        snap_length: u32::try_from(config.capture.snaplen.0).unwrap_or(u32::MAX),
        ring_bytes: u32::try_from(config.capture.ring.0).unwrap_or(u32::MAX),
        excluded_ports: config.excluded_ports(),
        ebpf: config.ebpf.enabled != Enabled::Off,
    })
    .context("failed to capture: packet sockets need root or the right CAP_NET_RAW")
}

/// Writes the status file every second until told to stop, or until the capture ends by itself. The log says
/// when data is lost.
async fn watch_until<T>(
    process: &Process,
    capturing: &JoinHandle<T>,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let path = process.config.data_dir.join("status.json");
    let mut look = tokio::time::interval(LOOK_INTERVAL);
    let mut losses = RecentLosses::default();
    while !capturing.is_finished() {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = look.tick() => {}
        }
        watchdog::beat();
        let (status, now) = (process.status(), Instant::now());
        for loss in losses.look(&status.losses, now) {
            tracing::warn!("{loss}");
        }
        process.metrics.set_losing(losses.words(now));
        if let Err(error) = status.write(&path) {
            tracing::debug!(error = format!("{error:#}"), "failed to write the status file");
        }
    }
    Ok(())
}

/// The facts thread: collects facts about the host.
struct Look {
    collector: Collector,
    facts: watch::Sender<Arc<Snapshot>>,
    host: watch::Sender<Arc<Host>>,
    guests: Arc<ShortLivedProcesses>,
    seen_servers: watch::Receiver<SeenServers>,
    ended: Ended,
    sender: Arc<State>,
    /// When news were last reported alone.
    told: Instant,
    left_out: LeftOut,
}

impl Look {
    fn spawn(mut self, shedding: Arc<Shedding>, stop: CancellationToken) -> anyhow::Result<JoinHandle<()>> {
        let run = move || {
            let _watched = watchdog::watch("facts");
            self.guests.told_by(std::thread::current());
            let (mut left_out, mut looked) = (0, Instant::now());
            while !stop.is_cancelled() {
                watchdog::beat();
                let (mut left, has_news) = (LOOK_INTERVAL.saturating_sub(looked.elapsed()), self.has_news());
                if has_news {
                    left = left.min(NEWS_EVERY.saturating_sub(self.told.elapsed()));
                }
                std::thread::park_timeout(left);
                if looked.elapsed() < LOOK_INTERVAL {
                    self.tell_news();
                    continue;
                }
                looked = Instant::now();
                if shedding.level() > Level::Normal && left_out < LOOKS_LEFT_OUT {
                    left_out += 1;
                    continue;
                }
                left_out = 0;
                self.look();
            }
        };
        let thread = std::thread::Builder::new().name("facts".to_owned());
        thread.spawn(run).context("failed to start the facts thread")
    }

    fn look(&mut self) {
        let (mut snapshot, seen) = self.collector.look();
        self.guests.add_to(&mut snapshot, facts::process);
        let seen_servers = Arc::clone(&self.seen_servers.borrow_and_update());
        snapshot.see(seen_servers);
        self.left_out.look(&snapshot);
        let has_node = self.sender.connected.load(Ordering::Relaxed);
        self.ended.keep(&self.facts.borrow(), &mut snapshot, has_node);
        self.host.send_replace(Arc::new(seen));
        self.facts.send_if_modified(|known| {
            let is_new = **known != snapshot;
            if is_new {
                *known = Arc::new(snapshot);
            }
            is_new
        });
    }

    fn has_news(&self) -> bool {
        self.guests.has_news() || self.seen_servers.has_changed().unwrap_or(false)
    }

    /// Reports short-lived processes and new servers between two looks, so that nodes know of them before the
    /// rows arrive that need them.
    fn tell_news(&mut self) {
        if self.told.elapsed() < NEWS_EVERY || !self.has_news() {
            return;
        }
        self.told = Instant::now();
        let mut snapshot = Snapshot::clone(&self.facts.borrow());
        self.guests.add_to(&mut snapshot, facts::process);
        snapshot.see(Arc::clone(&self.seen_servers.borrow_and_update()));
        self.facts.send_replace(Arc::new(snapshot));
    }
}
