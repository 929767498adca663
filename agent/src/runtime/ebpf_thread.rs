//! The eBPF thread: reads records from the eBPF programs, turns them into request records and sends those to
//! the encoder thread.
//!
//! No failure here is fatal. If the programs cannot be loaded, the agent logs a warning and continues with
//! packet capture. When the resource limiter stops the capture, the programs that run on every transfer are
//! detached immediately, and all programs are unloaded a second later.

use std::{
    collections::HashSet,
    ops::ControlFlow,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use metaflow_protocols::{UnparsedTraffic, unread};
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::Process;
use crate::aggregate::Input;
use crate::config::{Config, Ebpf, Enabled};
use crate::ebpf::events::{self, Event};
use crate::ebpf::loader::{
    Capability, HookMode, Losses, OtherAgent, Probes, RECORDS_MAX, RunTimeMeter, Settings, Verdict,
};
use crate::ebpf::overload::{SamplingTimer, merge_calls};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::sockets::{self, Sockets};
use crate::host::inventory::{OWN_PROGRAMS, ShortLivedProcesses, Snapshot};
use crate::metrics::{Metrics, reason};
use crate::network::capture::LocalConnections;
use crate::remote_config::ConfigWatch;
use crate::runtime::limiter::{Shedding, SheddingLevel, cpu_time};
use crate::runtime::pipeline::{BriefSockets, OUTPUT_CHUNK_ROWS, OutputChunk};
use crate::{clock, watchdog};

/// How often records are read, unless the kernel signals a backlog. Polling more often would evict the traced
/// programs' data from the CPU caches, and the records are not latency-sensitive.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval while executables and libraries are being scanned for probe points.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);
/// How often to recheck a full queue.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long requests may wait before a partial chunk is flushed.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// How often clocks, loss counters and the process list are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of programs with unobserved TLS to log.
const UNSEEN_TLS_MAX: usize = 256;

/// The loaded programs and the startup state for their thread.
pub(super) struct EbpfThread {
    /// `None` while another agent is running.
    probes: Option<Probes>,
    settings: Settings,
    config: Ebpf,
    parser_config: metaflow_protocols::Config,
}

impl EbpfThread {
    /// Returns `None` if eBPF is disabled or unavailable, or an error if it is required but unavailable.
    pub(super) fn open(config: &Config) -> anyhow::Result<Option<Self>> {
        let required = config.ebpf.enabled == Enabled::Required;
        if config.ebpf.enabled == Enabled::Off {
            return Ok(None);
        }
        let settings = Settings::new(&config.ebpf, config.excluded_ports());
        let probes = match Probes::open_exclusive(&settings) {
            Ok((probes, report)) => {
                log_capabilities(probes.as_ref(), report);
                anyhow::ensure!(
                    probes.is_some() || !required,
                    "eBPF is unavailable on this host (see `metaflow-agent capabilities`)"
                );
                if probes.is_none() {
                    return Ok(None);
                }
                probes
            }
            Err(other) => {
                anyhow::ensure!(
                    !required,
                    "{other}: stop it first, or let this agent fall back to packet capture (ebpf.enabled = \
                     \"auto\")"
                );
                tracing::warn!(
                    "{other}: to avoid duplicate reports, this agent only captures packets until the other \
                     one exits"
                );
                None
            }
        };
        Ok(Some(Self { probes, settings, config: config.ebpf.clone(), parser_config: config.parser() }))
    }

    pub(super) fn spawn(
        self,
        process: &Process,
        inventory: watch::Receiver<Arc<Snapshot>>,
        short_lived: Arc<ShortLivedProcesses>,
        running: ConfigWatch,
        host_local: Arc<Mutex<LocalConnections>>,
        halt: &Arc<AtomicBool>,
    ) -> anyhow::Result<JoinHandle<()>> {
        let Self { probes, settings, config, parser_config } = self;
        let sockets = Sockets::new(sockets::Config {
            sockets_max: config.sockets_max,
            parser_config: Arc::new(parser_config.clone()),
            tls: config.tls,
            correlation_id_base: std::hash::BuildHasher::hash_one(
                &std::hash::RandomState::new(),
                clock::now(),
            ),
        });
        let thread = EbpfWorker {
            probes,
            settings,
            config,
            parser_config,
            sockets,
            inventory,
            short_lived,
            brief_sockets: Arc::clone(&process.brief_sockets),
            running,
            verdicts: FxHashMap::default(),
            queue: process.queue()?,
            requests: Vec::new(),
            metrics: Arc::clone(&process.metrics),
            shedding: Arc::clone(&process.shedding),
            level: SheddingLevel::Normal,
            started: Instant::now(),
            refreshed_at: None,
            paused_since: Instant::now(),
            pace: SamplingTimer::new(Instant::now()),
            host_local,
            flushed_at: Instant::now(),
            counted: Losses::default(),
            run_time: RunTimeMeter::default(),
            socket_counters: sockets::Counters::default(),
            unseen_tls: HashSet::new(),
            indirect: FxHashMap::default(),
            is_closed: false,
        };
        let halt = Arc::clone(halt);
        std::thread::Builder::new()
            .name("ebpf".to_owned())
            .spawn(move || thread.run(&halt))
            .context("failed to start the eBPF thread")
    }
}

struct EbpfWorker {
    /// `None` while another agent is running, or while the resource limiter has stopped the capture for more
    /// than a moment.
    probes: Option<Probes>,
    settings: Settings,
    config: Ebpf,
    parser_config: metaflow_protocols::Config,
    sockets: Sockets,
    inventory: watch::Receiver<Arc<Snapshot>>,
    short_lived: Arc<ShortLivedProcesses>,
    brief_sockets: Arc<BriefSockets>,
    /// Settings that nodes can change at runtime.
    running: ConfigWatch,
    /// The process verdicts currently installed in the eBPF programs.
    verdicts: FxHashMap<u32, Verdict>,
    queue: SyncSender<OutputChunk>,
    /// Requests that have not been sent to the encoder thread yet.
    requests: Vec<ProcessRequest>,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    /// The shedding level at the last check.
    level: SheddingLevel,
    started: Instant,
    refreshed_at: Option<Instant>,
    /// When the resource limiter paused the capture.
    paused_since: Instant,
    pace: SamplingTimer,
    /// Shared with the capture thread.
    host_local: Arc<Mutex<LocalConnections>>,
    flushed_at: Instant,
    counted: Losses,
    run_time: RunTimeMeter,
    socket_counters: sockets::Counters,
    /// Programs whose unobserved TLS has been logged.
    unseen_tls: HashSet<String>,
    /// Transfers through io_uring or splice since the last refresh, by process.
    indirect: FxHashMap<u32, u64>,
    is_closed: bool,
}

impl EbpfWorker {
    fn run(mut self, halt: &AtomicBool) {
        let _watched = watchdog::watch("eBPF");
        while !halt.load(Ordering::Relaxed) && !self.is_closed {
            watchdog::beat();
            self.apply_shedding();
            self.apply_settings();
            if self.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= REFRESH_INTERVAL) {
                self.refreshed_at = Some(Instant::now());
                self.refresh();
            }
            self.read();
            self.sample();
            if self.flushed_at.elapsed() >= FLUSH_INTERVAL {
                self.flush();
                self.report_served();
            }
            self.wait();
        }
        self.read();
        self.sockets.finish(&mut self.requests);
        self.final_flush();
    }

    fn wait(&mut self) {
        let (is_full, is_searching) = (self.is_full(), self.is_searching());
        match &mut self.probes {
            _ if is_full => std::thread::park_timeout(QUEUE_POLL_INTERVAL),
            _ if is_searching => std::thread::park_timeout(SEARCH_INTERVAL),
            Some(probes) => probes.wait(POLL_INTERVAL),
            None => std::thread::park_timeout(POLL_INTERVAL),
        }
    }

    /// Applies the shedding level: first skips new sockets, then detaches the programs. They are reattached
    /// on recovery, or unloaded while the entire capture is stopped.
    fn apply_shedding(&mut self) {
        let level = self.shedding.level();
        if std::mem::replace(&mut self.level, level) != level {
            // Earlier measurements do not apply to the new level.
            self.metrics.ebpf_percent.store(0, Ordering::Relaxed);
            self.run_time = RunTimeMeter::default();
        }
        self.sockets.set_shedding(level >= SheddingLevel::NoRequests, &mut self.requests);
        let may_probe = level < SheddingLevel::Sample;
        match &mut self.probes {
            Some(probes) if !may_probe && !probes.is_paused() => {
                probes.pause();
                self.paused_since = Instant::now();
            }
            Some(_) if level == SheddingLevel::Stop && self.paused_since.elapsed() >= REFRESH_INTERVAL => {
                self.unload()
            }
            Some(probes) if may_probe && probes.is_paused() => {
                if let Err(problem) = probes.resume() {
                    tracing::warn!(problem, "eBPF: failed to reattach the programs; reloading them");
                    self.unload();
                }
            }
            None if may_probe && self.refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) => {
                self.load()
            }
            _ => {}
        }
    }

    /// Unloading discards the kernel's socket verdicts, so all sockets are closed.
    fn unload(&mut self) {
        self.probes = None;
        self.sockets.finish(&mut self.requests);
    }

    /// Applies changed settings immediately. The port filters and the listed-only flag are program constants,
    /// so changing them requires a reload. Socket state is kept, so connections are not interrupted.
    fn apply_settings(&mut self) {
        if !self.running.has_changed().unwrap_or(false) {
            return;
        }
        let running = Arc::clone(&self.running.borrow_and_update());
        let parser_config = running.parser();
        if parser_config != self.parser_config {
            self.parser_config = parser_config;
            self.sockets.set_parser_config(Arc::new(self.parser_config.clone()));
        }
        let Ebpf { only_ports, only_processes, excluded_processes, .. } = &running.ebpf;
        let config = Ebpf {
            only_ports: only_ports.clone(),
            only_processes: only_processes.clone(),
            excluded_processes: excluded_processes.clone(),
            ..self.config.clone()
        };
        if config == self.config {
            return;
        }
        self.config = config;
        let settings = Settings::new(&self.config, self.settings.excluded_ports.clone());
        if settings != self.settings {
            self.settings = settings;
            self.read();
            match &self.probes {
                Some(probes) if probes.is_paused() => self.unload(),
                Some(_) => {
                    self.probes = None;
                    self.load();
                    self.sockets.resend_verdicts();
                }
                None => {}
            }
        }
        self.refreshed_at = None;
    }

    /// Loads the programs unless another agent has its own loaded.
    fn load(&mut self) {
        let is_displaced = OtherAgent::exists();
        self.metrics.is_displaced.store(is_displaced, Ordering::Relaxed);
        if is_displaced {
            return;
        }
        self.counted = Losses::default();
        self.verdicts.clear();
        match Probes::open_exclusive(&self.settings) {
            Ok((probes, report)) => {
                log_capabilities(probes.as_ref(), report);
                self.metrics.lacks_ebpf.store(probes.is_none(), Ordering::Relaxed);
                self.probes = probes;
            }
            Err(other) => tracing::debug!("{other}"),
        }
    }

    /// Reads pending records. One record may complete many pipelined requests, so requests are flushed in
    /// chunks to bound the buffer. If the encoder thread cannot keep up, records stay in the ring buffer,
    /// where a request takes much less memory.
    fn read(&mut self) {
        let mut records = 0;
        while records < RECORDS_MAX {
            if self.is_full() {
                self.flush();
            }
            if self.is_full() {
                break;
            }
            let known = self.requests.len();
            records += self.read_chunk();
            self.track_short_lived(known);
            if !self.is_full() {
                break;
            }
            // A backlog of pipelines holds over 100,000 requests, and grows until sampling starts.
            if self.sockets.reported_percent(self.rows_max()) >= 100 {
                self.sample();
            }
        }
    }

    fn is_full(&self) -> bool {
        self.requests.len() >= OUTPUT_CHUNK_ROWS
    }

    /// Whether executables or libraries are awaiting analysis.
    fn is_searching(&self) -> bool {
        self.probes.as_ref().is_some_and(|probes| probes.is_searching(self.now_ms()))
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn read_chunk(&mut self) -> usize {
        let now_ms = self.now_ms();
        let Self { probes: Some(probes), sockets, requests, metrics, indirect, .. } = self else { return 0 };
        let mut began = Vec::new();
        let taken = probes.poll(&mut |record| {
            if let Some(pid) = events::indirect_sender(record) {
                *indirect.entry(pid).or_default() += 1;
            }
            match events::read(record) {
                Ok(Event::Exec { task }) => began.push(task.pid),
                Ok(event) => sockets.event(&event, requests),
                // Packet capture also sees this traffic.
                Err(error) => tracing::trace!(%error, "failed to decode record"),
            }
            if requests.len() < OUTPUT_CHUNK_ROWS {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        Metrics::add(&metrics.events, taken.records as u64);
        if taken.seen_until.is_some() {
            // All records from before the loss have been read.
            sockets.on_lost_records(&probes.take_lost());
        }
        sockets.tick(taken.seen_until, requests);
        for (target, verdict) in sockets.take_verdicts() {
            if let Some(event) = probes.set_socket_verdict(target, verdict) {
                sockets.event(&event, requests);
            }
        }
        for pid in sockets.take_thread_pools() {
            probes.watch_thread_pool(pid);
        }
        for (source, is_brief) in sockets.overload().take_brief_sources() {
            probes.set_brief(source, is_brief);
        }
        for pid in began {
            probes.on_exec(pid, now_ms);
            // The verdict applied to the previous executable.
            if self.verdicts.remove(&pid).is_some() {
                probes.set_process_verdict(pid, None);
            }
        }
        for pid in sockets.take_new_socket_pids() {
            probes.on_new_socket(pid, now_ms);
        }
        probes.search_libraries(now_ms);
        taken.records
    }

    /// The request rate above which the kernel samples, or 0 if it does not.
    fn rows_max(&self) -> u32 {
        if self.can_sample() { self.running.borrow().limits.request_rows_max } else { 0 }
    }

    /// The other hook modes report every request.
    fn can_sample(&self) -> bool {
        self.probes.as_ref().is_some_and(|probes| probes.hook_mode() == HookMode::SocketLayer)
    }

    /// Decides which connections to sample and which busy host-local servers the packet capture can skip.
    fn sample(&mut self) {
        let (is_possible, rows_max) = (self.can_sample(), self.rows_max());
        let Some(time) = self.pace.due(Instant::now(), self.sockets.reported_percent(rows_max)) else {
            return;
        };
        self.sockets.overload().update_cpu_bound_servers(time, cpu_time);
        if let Some(probes) = self.probes.as_mut().filter(|_| is_possible) {
            probes.set_sample_rate(self.sockets.sample(rows_max, time));
        }
        let busy_ports = self.sockets.overload().busy_ports(time);
        self.host_local.lock().unwrap_or_else(PoisonError::into_inner).busy_ports = busy_ports.to_vec();
    }

    /// Passes on the request counts of host-local flows whose packets are skipped.
    fn report_served(&mut self) {
        let served = self.sockets.overload().take_served();
        if !served.is_empty() {
            self.host_local.lock().unwrap_or_else(PoisonError::into_inner).add(served);
        }
    }

    fn refresh(&mut self) {
        self.sockets.set_clock(clock::wall_minus_monotonic_us());
        let inventory = Arc::clone(&self.inventory.borrow());
        for listener in &inventory.listeners {
            self.sockets.add_server_port(listener.ip_protocol, listener.port);
        }
        self.set_process_verdicts(&inventory);
        let Some(probes) = &self.probes else { return };
        let losses = probes.losses();
        let Losses { dropped, unseen, unix_datagrams, submitted, shortened, unseen_go } = self.counted;
        self.metrics.record_loss(reason::EVENT_DROPS, losses.dropped.saturating_sub(dropped));
        self.metrics.record_loss(reason::SHORTENED_TRANSFERS, losses.shortened.saturating_sub(shortened));
        self.metrics.count_unparsed(unread::UNREADABLE_PAYLOAD, losses.unseen.saturating_sub(unseen));
        self.metrics.count_unparsed(unread::URING_SUBMISSIONS, losses.submitted.saturating_sub(submitted));
        self.metrics.count_unparsed(unread::UNPROBED_GO, losses.unseen_go.saturating_sub(unseen_go));
        let datagrams = losses.unix_datagrams.saturating_sub(unix_datagrams);
        Metrics::add(&self.metrics.unix_datagrams, datagrams);
        self.counted = losses;
        if let Some(percent) = self.run_time.tick(|| probes.program_ids()) {
            self.metrics.ebpf_percent.store(percent, Ordering::Relaxed);
        }
        let sockets::Counters { excess, shed, .. } = self.sockets.counters();
        self.metrics.record_loss(reason::SHED_SOCKETS, shed - self.socket_counters.shed);
        self.metrics.record_loss(reason::EXCESS_SOCKETS, excess - self.socket_counters.excess);
        self.socket_counters = self.sockets.counters();
        self.report_unparsed(&inventory);
    }

    /// Counts unparsed traffic by program, and logs once per program that its TLS cannot be observed.
    fn report_unparsed(&mut self, inventory: &Snapshot) {
        let mut unread = self.sockets.take_unparsed();
        let name = |pid: u32| inventory.processes.get(&pid).map_or("", |process| process.name.as_str());
        for (pid, transfers) in self.indirect.drain() {
            unread.add("", unread::INDIRECT, name(pid), transfers);
        }
        for (pid, chunks) in self.sockets.take_unattributed_tls() {
            unread.add(L7Protocol::Tls.name(), unread::UNATTRIBUTED_TLS, name(pid), chunks);
        }
        let now_ms = self.now_ms();
        let Some(probes) = &mut self.probes else { return };
        for (pid, connections) in self.sockets.take_unseen_tls() {
            unread.add(L7Protocol::Tls.name(), unread::UNREADABLE_TLS, name(pid), connections);
            if self.unseen_tls.len() < UNSEEN_TLS_MAX && !self.unseen_tls.contains(name(pid)) {
                probes.on_unseen_tls(pid, now_ms);
            }
        }
        for (pid, name) in probes.take_unprobeable().into_iter().map(|pid| (pid, name(pid))) {
            if self.unseen_tls.insert(name.to_owned()) {
                tracing::warn!(
                    pid,
                    name,
                    "cannot observe a program's TLS requests: it has no functions that can be probed (for \
                     Java, set ebpf.java_agent)"
                );
            }
        }
        self.metrics.record_unparsed(unread);
    }

    /// Derives process verdicts from the configured name lists.
    fn set_process_verdicts(&mut self, inventory: &Snapshot) {
        let Self { probes: Some(probes), verdicts, config, metrics, .. } = self else { return };
        for (pid, process) in &inventory.processes {
            let name = process.name.as_str();
            let verdict =
                if OWN_PROGRAMS.contains(&name) || inventory.is_listed(&config.excluded_processes, process) {
                    Some(Verdict::Ignore)
                } else {
                    inventory.is_listed(&config.only_processes, process).then_some(Verdict::Listed)
                };
            if verdicts.get(pid).copied() != verdict {
                if verdict == Some(Verdict::Ignore) && !OWN_PROGRAMS.contains(&name) {
                    let mut unread = UnparsedTraffic::default();
                    unread.add("", unread::EXCLUDED_PROCESSES, name, 1);
                    metrics.record_unparsed(unread);
                }
                probes.set_process_verdict(*pid, verdict);
                match verdict {
                    Some(verdict) => verdicts.insert(*pid, verdict),
                    None => verdicts.remove(pid),
                };
            }
        }
        verdicts.retain(|pid, _| {
            let is_here = inventory.processes.contains_key(pid);
            if !is_here {
                probes.set_process_verdict(*pid, None);
            }
            is_here
        });
    }

    /// Records processes with requests or brief sockets. They may exit before the next host scan, and the
    /// inventory may still have an earlier process with their PID. `from` is the first new request.
    fn track_short_lived(&mut self, from: usize) {
        let brief = self.sockets.take_brief_sockets();
        self.brief_sockets.record(&brief, clock::now());
        let pids = self.requests.iter().skip(from).map(|call| {
            if call.point == ObservationPoint::ClientProcess { call.client_pid } else { call.server_pid }
        });
        self.short_lived.mark_relevant(pids.chain(brief.iter().map(|(_, pid)| *pid)));
    }

    /// Sends all buffered requests, or keeps them if the queue is full.
    fn flush(&mut self) {
        if self.requests.is_empty() {
            self.flushed_at = Instant::now();
            return;
        }
        if let Some(share) = self.sockets.overload().rows_share() {
            merge_calls(&mut self.requests, share);
        }
        let chunk = self.take_chunk();
        match self.queue.try_send(chunk) {
            Ok(()) => self.flushed_at = Instant::now(),
            Err(TrySendError::Full(chunk)) => self.requests = chunk.output.calls,
            Err(TrySendError::Disconnected(_)) => self.is_closed = true,
        }
    }

    /// Sends the final requests, blocking if the queue is full.
    fn final_flush(&mut self) {
        let chunk = self.take_chunk();
        self.is_closed |= self.queue.send(chunk).is_err();
    }

    fn take_chunk(&mut self) -> OutputChunk {
        // Preallocate the same capacity to avoid repeated growth.
        let next = Vec::with_capacity(self.requests.len());
        let output = Input { calls: std::mem::replace(&mut self.requests, next), ..Input::default() };
        OutputChunk { output, traffic_now: clock::now(), end: false }
    }
}

/// Logs the missing capabilities and the hook mode in use.
fn log_capabilities(probes: Option<&Probes>, report: Vec<Capability>) {
    for Capability { name, problem, lost } in report {
        if let Some(problem) = problem {
            tracing::warn!(problem, lost, "eBPF: capability unavailable: {name}");
        }
    }
    if let Some(probes) = probes {
        tracing::info!(step = probes.hook_mode().name(), "eBPF: observing requests in processes");
    }
}
