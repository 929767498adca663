//! The eBPF thread: reads the records of the eBPF programs, turns them into calls and hands these to the
//! sealing thread.
//!
//! No failure here ends the agent. If the programs cannot be loaded, a warning says so and packets are still
//! captured. When the guard stops the capture, the programs that run with each transfer are detached at once,
//! and all of them are unloaded a second later.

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
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::Process;
use crate::{
    capture::WithinHost,
    clock,
    config::{Config, Ebpf, Enabled},
    control::Running,
    events::{self, Event},
    facts::{OWN, ShortLivedProcesses, Snapshot, is_listed},
    flow::Output,
    guard::{Level, Shedding, cpu_time},
    metrics::{Metrics, Unread, reason, unread},
    pipeline::{PIECE_ROWS, Piece},
    probes::{Capability, Losses, OtherAgent, Probes, RECORDS_MAX, RunTime, Settings, Step, Verdict},
    sockets::{self, Pace, Sockets, merge_calls},
    watchdog,
};

/// How often records are read, unless the kernel reports that there are many. Reading more often would push
/// memory of the traced programs out of the processor's caches, and nothing waits for the records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same while programs and libraries are being searched for places to probe.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);
/// How often to check whether a full queue has room again.
const ROOM_INTERVAL: Duration = Duration::from_millis(1);
/// How long calls may wait before they are handed over, if they do not fill a piece.
const HAND_OVER: Duration = Duration::from_millis(100);
/// How often clocks, losses and the list of processes are updated.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Most programs with unseen TLS to name in the log.
const UNSEEN_TLS_MAX: usize = 256;

/// The loaded programs, and what their thread needs to start.
pub(super) struct EbpfThread {
    /// None while another agent runs.
    probes: Option<Probes>,
    settings: Settings,
    config: Ebpf,
    session: crate::session::Config,
}

impl EbpfThread {
    /// None if eBPF is off or cannot be used; an error if it is required.
    pub(super) fn open(config: &Config) -> anyhow::Result<Option<Self>> {
        let required = config.ebpf.enabled == Enabled::Required;
        if config.ebpf.enabled == Enabled::Off {
            return Ok(None);
        }
        let settings = Settings::new(&config.ebpf, config.excluded_ports());
        let probes = match Probes::open_alone(&settings) {
            Ok((probes, report)) => {
                log_capabilities(probes.as_ref(), report);
                anyhow::ensure!(
                    probes.is_some() || !required,
                    "eBPF cannot be used here (see `metaflow-agent capabilities`)"
                );
                if probes.is_none() {
                    return Ok(None);
                }
                probes
            }
            Err(other) => {
                anyhow::ensure!(
                    !required,
                    "{other}: stop it first, or let this one keep to packets (ebpf.enabled = \"auto\")"
                );
                tracing::warn!(
                    "{other}: both would report everything twice, so this one keeps to packets until that \
                     one ends"
                );
                None
            }
        };
        Ok(Some(Self { probes, settings, config: config.ebpf.clone(), session: config.session.clone() }))
    }

    pub(super) fn spawn(
        self,
        process: &Process,
        facts: watch::Receiver<Arc<Snapshot>>,
        guests: Arc<ShortLivedProcesses>,
        running: Running,
        within_host: Arc<Mutex<WithinHost>>,
        halt: &Arc<AtomicBool>,
    ) -> anyhow::Result<JoinHandle<()>> {
        let Self { probes, settings, config, session } = self;
        let sockets = Sockets::new(sockets::Config {
            sockets_max: config.sockets_max,
            session: Arc::new(session.clone()),
            tls: config.tls,
            trace_base: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), clock::now()),
        });
        let thread = Thread {
            probes,
            settings,
            config,
            session,
            sockets,
            facts,
            guests,
            running,
            verdicts: FxHashMap::default(),
            queue: process.queue()?,
            output: Output::default(),
            metrics: Arc::clone(&process.metrics),
            shedding: Arc::clone(&process.shedding),
            level: Level::Normal,
            started: Instant::now(),
            looked: None,
            paused_since: Instant::now(),
            pace: Pace::new(Instant::now()),
            within_host,
            handed_over: Instant::now(),
            counted: Losses::default(),
            run_time: RunTime::default(),
            of_sockets: sockets::Counters::default(),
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

struct Thread {
    /// None while another agent runs, and while the guard has stopped the capture for longer than a moment.
    probes: Option<Probes>,
    settings: Settings,
    config: Ebpf,
    session: crate::session::Config,
    sockets: Sockets,
    facts: watch::Receiver<Arc<Snapshot>>,
    guests: Arc<ShortLivedProcesses>,
    /// Settings that nodes may change while the agent runs.
    running: Running,
    /// The verdicts that the eBPF programs have on processes.
    verdicts: FxHashMap<u32, Verdict>,
    queue: SyncSender<Piece>,
    output: Output,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    /// The guard's level at the last look.
    level: Level,
    started: Instant,
    looked: Option<Instant>,
    /// When the guard stopped the capture.
    paused_since: Instant,
    pace: Pace,
    /// Shared with the capture thread.
    within_host: Arc<Mutex<WithinHost>>,
    handed_over: Instant,
    counted: Losses,
    run_time: RunTime,
    of_sockets: sockets::Counters,
    /// Programs whose unseen TLS was logged.
    unseen_tls: HashSet<String>,
    /// Transfers through io_uring or splice since the last look, by process.
    indirect: FxHashMap<u32, u64>,
    is_closed: bool,
}

impl Thread {
    fn run(mut self, halt: &AtomicBool) {
        let _watched = watchdog::watch("eBPF");
        while !halt.load(Ordering::Relaxed) && !self.is_closed {
            watchdog::beat();
            self.follow_guard();
            self.apply_settings();
            if self.looked.is_none_or(|looked| looked.elapsed() >= LOOK_INTERVAL) {
                self.looked = Some(Instant::now());
                self.look();
            }
            self.read();
            self.sample();
            if self.handed_over.elapsed() >= HAND_OVER {
                self.hand_over();
                self.report_served();
            }
            self.wait();
        }
        self.read();
        self.sockets.finish(&mut self.output.calls);
        self.hand_over_last();
    }

    fn wait(&mut self) {
        let (is_full, is_searching) = (self.is_full(), self.is_searching());
        match &mut self.probes {
            _ if is_full => std::thread::park_timeout(ROOM_INTERVAL),
            _ if is_searching => std::thread::park_timeout(SEARCH_INTERVAL),
            Some(probes) => probes.wait(POLL_INTERVAL),
            None => std::thread::park_timeout(POLL_INTERVAL),
        }
    }

    /// Looks at less in the guard's steps: leaves out new sockets, then detaches the programs. They are
    /// attached again afterwards, or unloaded while the whole capture is stopped.
    fn follow_guard(&mut self) {
        let level = self.shedding.level();
        if std::mem::replace(&mut self.level, level) != level {
            // What was measured before says nothing about this level.
            self.metrics.ebpf_percent.store(0, Ordering::Relaxed);
            self.run_time = RunTime::default();
        }
        self.sockets.leave_out_new(level >= Level::NoRequests, &mut self.output.calls);
        let may_look = level < Level::Sample;
        match &mut self.probes {
            Some(probes) if !may_look && !probes.is_paused() => {
                probes.pause();
                self.paused_since = Instant::now();
            }
            Some(_) if level == Level::Stop && self.paused_since.elapsed() >= LOOK_INTERVAL => self.unload(),
            Some(probes) if may_look && probes.is_paused() => {
                if let Err(problem) = probes.resume() {
                    tracing::warn!(problem, "eBPF: failed to attach the programs again; loading them anew");
                    self.unload();
                }
            }
            None if may_look && self.looked.is_none_or(|at| at.elapsed() >= LOOK_INTERVAL) => self.load(),
            _ => {}
        }
    }

    /// The kernel's verdicts on sockets are lost with the programs, so all sockets are ended.
    fn unload(&mut self) {
        self.probes = None;
        self.sockets.finish(&mut self.output.calls);
    }

    /// Applies changed settings at once. Ports, and whether only listed processes are seen, are constants of
    /// the programs, so these must be loaded anew. Known sockets stay, so connections go on.
    fn apply_settings(&mut self) {
        if !self.running.has_changed().unwrap_or(false) {
            return;
        }
        let running = Arc::clone(&self.running.borrow_and_update());
        if running.session != self.session {
            self.session = running.session.clone();
            self.sockets.set_session(Arc::new(self.session.clone()));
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
                    self.sockets.repeat_verdicts();
                }
                None => {}
            }
        }
        self.looked = None;
    }

    /// Loads the programs, unless another agent has its own in the kernel.
    fn load(&mut self) {
        if OtherAgent::is_there() {
            return;
        }
        self.counted = Losses::default();
        self.verdicts.clear();
        match Probes::open_alone(&self.settings) {
            Ok((probes, report)) => {
                log_capabilities(probes.as_ref(), report);
                self.probes = probes;
            }
            Err(other) => tracing::debug!("{other}"),
        }
    }

    /// Reads the waiting records. One record may complete many requests (pipelines), so calls are handed over
    /// in pieces, which limits how many wait here. If the sealing thread cannot keep up, records stay in the
    /// ring, where a request takes much less memory.
    fn read(&mut self) {
        let mut records = 0;
        while records < RECORDS_MAX {
            if self.is_full() {
                self.hand_over();
            }
            if self.is_full() {
                break;
            }
            let known = self.output.calls.len();
            records += self.read_piece();
            self.note_guests(known);
            if !self.is_full() {
                break;
            }
        }
    }

    fn is_full(&self) -> bool {
        self.output.calls.len() >= PIECE_ROWS
    }

    /// Whether programs and libraries wait to be examined.
    fn is_searching(&self) -> bool {
        self.probes.as_ref().is_some_and(|probes| probes.is_searching(self.now_ms()))
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn read_piece(&mut self) -> usize {
        let now_ms = self.now_ms();
        let Self { probes: Some(probes), sockets, output, metrics, indirect, .. } = self else { return 0 };
        let mut began = Vec::new();
        let taken = probes.poll(&mut |record| {
            if let Some(pid) = events::indirect_sender(record) {
                *indirect.entry(pid).or_default() += 1;
            }
            match events::read(record) {
                Ok(Event::Exec { task }) => began.push(task.pid),
                Ok(event) => sockets.event(&event, &mut output.calls),
                // The packet path sees this traffic as well.
                Err(error) => tracing::trace!(%error, "failed to read a record"),
            }
            if output.calls.len() < PIECE_ROWS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        Metrics::add(&metrics.events, taken.records as u64);
        if taken.seen_until.is_some() {
            // What came before the loss has been read.
            sockets.has_lost(&probes.take_lost());
        }
        sockets.tick(taken.seen_until, &mut output.calls);
        for (target, verdict) in sockets.take_verdicts() {
            if let Some(event) = probes.set_socket_verdict(target, verdict) {
                sockets.event(&event, &mut output.calls);
            }
        }
        for pid in sockets.take_thread_pools() {
            probes.watch_thread_pool(pid);
        }
        for (source, is_brief) in sockets.take_brief_sources() {
            probes.set_brief(source, is_brief);
        }
        for pid in began {
            probes.began(pid, now_ms);
            // The verdict was on the previous program.
            if self.verdicts.remove(&pid).is_some() {
                probes.set_process_verdict(pid, None);
            }
        }
        for pid in sockets.take_speakers() {
            probes.speaks(pid, now_ms);
        }
        probes.search_libraries(now_ms);
        taken.records
    }

    /// Decides which connections are sampled, and which busy servers within the host the packet capture can
    /// skip.
    fn sample(&mut self) {
        // With the other steps every request is reported.
        let is_possible = self.probes.as_ref().is_some_and(|probes| probes.step() == Step::SocketLayer);
        let rows_max = if is_possible { self.running.borrow().guard.request_rows_max } else { 0 };
        let Some(time) = self.pace.due(Instant::now(), self.sockets.told_percent(rows_max)) else { return };
        self.sockets.look_at_servers(time, cpu_time);
        if let Some(probes) = self.probes.as_mut().filter(|_| is_possible) {
            probes.set_sample(self.sockets.sample(rows_max, time));
        }
        let busy_ports = self.sockets.busy_ports(time);
        self.within_host.lock().unwrap_or_else(PoisonError::into_inner).busy_ports = busy_ports.to_vec();
    }

    /// Passes on the request counts of flows within the host whose packets are skipped.
    fn report_served(&mut self) {
        let served = self.sockets.take_served();
        if !served.is_empty() {
            self.within_host.lock().unwrap_or_else(PoisonError::into_inner).add(served);
        }
    }

    fn look(&mut self) {
        self.sockets.set_clock(clock::wall_minus_monotonic_us());
        let facts = Arc::clone(&self.facts.borrow());
        for listener in &facts.listeners {
            self.sockets.server_port(listener.port);
        }
        self.set_process_verdicts(&facts);
        let Some(probes) = &self.probes else { return };
        let losses = probes.losses();
        let Losses { dropped, unseen, unix_datagrams, submitted, shortened, unseen_go } = self.counted;
        self.metrics.lose(reason::EVENT_DROPS, losses.dropped.saturating_sub(dropped));
        self.metrics.lose(reason::SHORTENED_TRANSFERS, losses.shortened.saturating_sub(shortened));
        self.metrics.lose(reason::UNSEEN_TRANSFERS, losses.unseen.saturating_sub(unseen));
        self.metrics.lose(reason::IO_URING_SUBMISSIONS, losses.submitted.saturating_sub(submitted));
        self.metrics.lose(reason::UNSEEN_GO, losses.unseen_go.saturating_sub(unseen_go));
        let datagrams = losses.unix_datagrams.saturating_sub(unix_datagrams);
        Metrics::add(&self.metrics.unix_datagrams, datagrams);
        self.counted = losses;
        if let Some(percent) = self.run_time.look(|| probes.program_ids()) {
            self.metrics.ebpf_percent.store(percent, Ordering::Relaxed);
        }
        let sockets::Counters { excess, unseen_tls, left_out, .. } = self.sockets.counters();
        self.metrics.lose(reason::SHED_SOCKETS, left_out - self.of_sockets.left_out);
        self.metrics.lose(reason::EXCESS_SOCKETS, excess - self.of_sockets.excess);
        self.metrics.lose(reason::UNSEEN_TLS, unseen_tls - self.of_sockets.unseen_tls);
        self.of_sockets = self.sockets.counters();
        self.tell_unread(&facts);
    }

    /// Counts what was not read, by program, and logs once for each program that its TLS cannot be seen.
    fn tell_unread(&mut self, facts: &Snapshot) {
        let mut unread = self.sockets.take_unread();
        for (pid, transfers) in self.indirect.drain() {
            let name = facts.processes.get(&pid).map_or("", |process| process.name.as_str());
            unread.add("", unread::INDIRECT, name, transfers);
        }
        for (pid, connections) in self.sockets.take_unseen_tls() {
            let name = facts.processes.get(&pid).map_or("", |process| process.name.as_str());
            unread.add(L7Protocol::Tls.name(), unread::UNREADABLE_TLS, name, connections);
            if self.unseen_tls.len() < UNSEEN_TLS_MAX && self.unseen_tls.insert(name.to_owned()) {
                tracing::warn!(
                    pid,
                    name,
                    "requests inside TLS of a program cannot be seen: it has no functions that can be probed"
                );
            }
        }
        self.metrics.leave_unread(unread);
    }

    /// Turns the configured lists of names into verdicts on processes.
    fn set_process_verdicts(&mut self, facts: &Snapshot) {
        let Self { probes: Some(probes), verdicts, config, metrics, .. } = self else { return };
        for (pid, process) in &facts.processes {
            let name = process.name.as_str();
            let verdict = if OWN.contains(&name) || is_listed(&config.excluded_processes, name) {
                Some(Verdict::Ignore)
            } else {
                is_listed(&config.only_processes, name).then_some(Verdict::Listed)
            };
            if verdicts.get(pid).copied() != verdict {
                if verdict == Some(Verdict::Ignore) && !OWN.contains(&name) {
                    let mut unread = Unread::default();
                    unread.add("", unread::EXCLUDED_PROCESSES, name, 1);
                    metrics.leave_unread(unread);
                }
                probes.set_process_verdict(*pid, verdict);
                match verdict {
                    Some(verdict) => verdicts.insert(*pid, verdict),
                    None => verdicts.remove(pid),
                };
            }
        }
        verdicts.retain(|pid, _| {
            let is_here = facts.processes.contains_key(pid);
            if !is_here {
                probes.set_process_verdict(*pid, None);
            }
            is_here
        });
    }

    /// Notes processes that have sent or received requests but are not in the facts yet: they may have ended
    /// before the next look at the host. `from`: index of the first new call.
    fn note_guests(&self, from: usize) {
        let facts = Arc::clone(&self.facts.borrow());
        let mut last = 0;
        for call in self.output.calls.iter().skip(from) {
            let is_client = call.point == ObservationPoint::ClientProcess;
            let pid = if is_client { call.client_pid } else { call.server_pid };
            if pid != last && pid != 0 && !facts.processes.contains_key(&pid) {
                self.guests.spoke(pid);
            }
            last = pid;
        }
    }

    /// Hands over all calls. If the queue is full, they are kept.
    fn hand_over(&mut self) {
        if self.output.calls.is_empty() {
            self.handed_over = Instant::now();
            return;
        }
        if let Some(share) = self.sockets.rows_share() {
            merge_calls(&mut self.output.calls, share);
        }
        let piece = self.take_piece();
        match self.queue.try_send(piece) {
            Ok(()) => self.handed_over = Instant::now(),
            Err(TrySendError::Full(piece)) => self.output = piece.output,
            Err(TrySendError::Disconnected(_)) => self.is_closed = true,
        }
    }

    /// Hands over the last calls, and waits for room.
    fn hand_over_last(&mut self) {
        let piece = self.take_piece();
        self.is_closed |= self.queue.send(piece).is_err();
    }

    fn take_piece(&mut self) -> Piece {
        // Reserves the same room again, so that it does not have to grow step by step.
        let next = Output { calls: Vec::with_capacity(self.output.calls.len()), ..Output::default() };
        let output = std::mem::replace(&mut self.output, next);
        Piece { output, traffic_now: clock::now(), end: false }
    }
}

/// Logs which abilities are missing, and how requests are seen.
fn log_capabilities(probes: Option<&Probes>, report: Vec<Capability>) {
    for Capability { name, problem, lost } in report {
        if let Some(problem) = problem {
            tracing::warn!(problem, lost, "eBPF: no {name}");
        }
    }
    if let Some(probes) = probes {
        tracing::info!(step = probes.step().name(), "eBPF: requests are seen in processes");
    }
}
