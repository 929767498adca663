//! The profile thread: samples stacks, and observes slow file operations, starts and ends of processes, disks
//! and network interfaces.
//!
//! No failure here ends the agent: what does not work is logged once. Changed settings take effect at once.
//! While the guard sheds anything, no stacks are sampled. A second after it has stopped the capture, none of
//! these programs is in the kernel.

use std::{
    collections::HashSet,
    ffi::OsStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::Process;
use crate::{
    clock,
    config::{Config, Enabled, Events, Profile as ProfileConfig},
    control::Running,
    devices::Devices,
    events::host::{self as records, Event, Turn},
    facts::{ShortLivedProcesses, Snapshot, is_listed},
    flow::Output,
    guard::{Level, Shedding},
    incidents::Incidents,
    metrics::{Metrics, reason},
    observed::proc,
    pipeline::{PIECE_ROWS, Piece},
    probes::{
        Capability, Verdict,
        host::{self as probes, EventSettings, HostProbes, ProfileSettings},
    },
    profile::{self, Profile, Symbols},
    watchdog,
};

/// How often records are read. The rings have room for more.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same after a process has started. It may end soon, and the names of its functions can only be found
/// while its mappings exist.
const YOUNG_INTERVAL: Duration = Duration::from_millis(50);
/// How often clocks, losses and the list of processes are updated.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the counters of disks and network interfaces are read.
const DEVICES_INTERVAL: Duration = Duration::from_secs(10);
/// How long rows may wait before they are handed over.
const HAND_OVER: Duration = Duration::from_millis(200);
/// MetaFlow's own programs.
const OWN: [&str; 2] = ["metaflow", "metaflow-agent"];

/// Whether no other agent observes this host.
pub(super) fn is_free() -> bool {
    !probes::is_in_use(&[])
}

pub(super) fn spawn(
    process: &Process,
    is_free: bool,
    facts: watch::Receiver<Arc<Snapshot>>,
    guests: &Arc<ShortLivedProcesses>,
    settings: Running,
    halt: &Arc<AtomicBool>,
) -> anyhow::Result<JoinHandle<()>> {
    let mut thread = Thread {
        settings,
        facts,
        guests: Arc::clone(guests),
        is_free,
        stacks: None,
        incidents: None,
        no_stacks: false,
        no_incidents: false,
        config: Config::default(),
        is_fresh: true,
        output: Output::default(),
        queue: process.queue()?,
        metrics: Arc::clone(&process.metrics),
        shedding: Arc::clone(&process.shedding),
        started: Instant::now(),
        looked: None,
        normal: Instant::now(),
        handed_over: Instant::now(),
        devices: Devices::default(),
        devices_looked: None,
        is_closed: false,
    };
    let halt = Arc::clone(halt);
    std::thread::Builder::new()
        .name("profile".to_owned())
        .spawn(move || thread.run(&halt))
        .context("failed to start the profile thread")
}

/// Sampling of stacks.
struct Stacks {
    probes: HostProbes,
    /// Whether sampling is paused, because the guard sheds something.
    is_paused: bool,
    profile: Profile,
    symbols: Symbols,
    verdicts: SentVerdicts,
    dropped: u64,
    odds: u32,
    /// Waits that were reported since the last look.
    waits: u64,
    /// Names of the processes seen in this period, which may have ended before it does.
    names: FxHashMap<u32, Arc<str>>,
    /// When this period began.
    began: Instant,
    began_us: u64,
}

struct Watched {
    probes: HostProbes,
    incidents: Incidents,
    verdicts: SentVerdicts,
    dropped: u64,
    /// When a process was last started, or began to run another program.
    began: Instant,
}

struct Thread {
    settings: Running,
    facts: watch::Receiver<Arc<Snapshot>>,
    guests: Arc<ShortLivedProcesses>,
    /// Whether no other agent observes this host.
    is_free: bool,
    stacks: Option<Stacks>,
    incidents: Option<Watched>,
    /// Set after a failure, until the settings change.
    no_stacks: bool,
    no_incidents: bool,
    /// The settings in use.
    config: Config,
    /// Whether the settings were not read yet.
    is_fresh: bool,
    output: Output,
    queue: SyncSender<Piece>,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    started: Instant,
    looked: Option<Instant>,
    /// When the guard last shed nothing.
    normal: Instant,
    handed_over: Instant,
    devices: Devices,
    devices_looked: Option<Instant>,
    is_closed: bool,
}

impl Thread {
    fn run(&mut self, halt: &AtomicBool) {
        let _watched = watchdog::watch("profile");
        while !halt.load(Ordering::Relaxed) && !self.is_closed {
            watchdog::beat();
            self.apply_settings();
            self.read();
            if self.looked.is_none_or(|looked| looked.elapsed() >= LOOK_INTERVAL) {
                self.looked = Some(Instant::now());
                self.look();
                self.look_at_devices();
            }
            self.end_period(false);
            if self.handed_over.elapsed() >= HAND_OVER || rows(&self.output) >= PIECE_ROWS {
                self.hand_over();
            }
            self.wait();
        }
        self.read();
        self.end_period(true);
        self.hand_over();
    }

    fn wait(&mut self) {
        let tells = self.config.events.processes;
        match &mut self.incidents {
            Some(watched) if tells && watched.began.elapsed() >= LOOK_INTERVAL => {
                watched.probes.wait(POLL_INTERVAL);
            }
            // A process has just started, or starts are not reported.
            _ => std::thread::park_timeout(YOUNG_INTERVAL),
        }
    }

    /// Loads and unloads the programs according to the settings and the guard.
    fn apply_settings(&mut self) {
        let is_new = std::mem::take(&mut self.is_fresh) || self.settings.has_changed().unwrap_or(false);
        if is_new {
            let next = Config::clone(&self.settings.borrow_and_update());
            if next.profile != self.config.profile || next.ebpf.enabled != self.config.ebpf.enabled {
                self.end_period(true);
                self.stacks = None;
            }
            if next.events != self.config.events || next.ebpf.enabled != self.config.ebpf.enabled {
                self.incidents = None;
            }
            (self.no_stacks, self.no_incidents) = (false, false);
            self.config = next;
        }
        let level = self.shedding.level();
        let is_allowed = self.is_free && self.config.ebpf.enabled != Enabled::Off;
        let Config { profile, events, .. } = &self.config;
        let (stacks, has_clock, incidents) = (
            is_allowed && level < Level::NoRequests && (profile.on_cpu || profile.off_cpu),
            profile.on_cpu,
            is_allowed && level < Level::Stop && (events.processes || events.files),
        );
        if level == Level::Normal {
            self.normal = Instant::now();
        }
        let is_late = self.normal.elapsed() >= LOOK_INTERVAL;
        if !stacks && is_late && self.stacks.is_some() {
            self.end_period(true);
            self.stacks = None;
        }
        if has_clock && self.stacks.as_ref().is_some_and(|known| known.is_paused == stacks) {
            self.pause_sampling(!stacks);
        }
        if !incidents && is_late {
            self.incidents = None;
        }
        let mut has_begun = false;
        if stacks && self.stacks.is_none() && !self.no_stacks {
            self.stacks = open_stacks(&self.config.profile);
            self.no_stacks = self.stacks.is_none();
            has_begun = true;
        }
        if incidents && self.incidents.is_none() && !self.no_incidents {
            self.incidents = open_incidents(&self.config.events);
            self.no_incidents = self.incidents.is_none();
            has_begun = true;
        }
        if has_begun {
            self.yield_to_other_agent();
        }
    }

    /// Stops or starts the sampling clock at once, without loading anything.
    fn pause_sampling(&mut self, is_paused: bool) {
        let Some(stacks) = &mut self.stacks else { return };
        stacks.is_paused = is_paused;
        if is_paused {
            stacks.probes.stop_clock();
        } else if let Err(problem) = stacks.probes.start_clock(self.config.profile.frequency) {
            tracing::warn!(problem, "eBPF: failed to sample stacks again; loading the programs anew");
            self.stacks = None;
        }
    }

    /// If two agents start at the same moment, one of them stops here.
    fn yield_to_other_agent(&mut self) {
        let stacks = self.stacks.iter().flat_map(|stacks| stacks.probes.program_ids());
        let incidents = self.incidents.iter().flat_map(|watched| watched.probes.program_ids());
        let own: Vec<u32> = stacks.chain(incidents).collect();
        if !own.is_empty() && probes::is_in_use(&own) {
            tracing::warn!(
                "another agent observes this host, so this one samples no stacks and reports no processes"
            );
            (self.stacks, self.incidents, self.is_free) = (None, None, false);
        }
    }

    fn read(&mut self) {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let Self { stacks, incidents, output, metrics, facts, guests, .. } = self;
        let mut taken = 0;
        if let Some(Stacks { probes, profile, symbols, waits, names, .. }) = stacks {
            let facts = Arc::clone(&facts.borrow());
            symbols.tick(now_ms);
            taken += probes.poll(&mut |record| match records::read(record) {
                Ok(Event::Stack(stack)) => {
                    *waits += u64::from(stack.doing == records::Doing::Waiting);
                    names.entry(stack.pid).or_insert_with(|| name(&facts, stack.pid));
                    profile.stack(stack, symbols);
                }
                Ok(Event::Wake { time, thread }) => profile.wake(thread, time),
                Ok(Event::File(_) | Event::Life(_)) => {}
                Err(error) => tracing::trace!(%error, "failed to read a record"),
            });
        }
        if let Some(Watched { probes, incidents, began, .. }) = incidents {
            taken += probes.poll(&mut |record| match records::read(record) {
                Ok(Event::File(call)) => output.files.extend(incidents.file(call)),
                Ok(Event::Life(life)) => {
                    if matches!(life.turn, Turn::Start | Turn::Exec { .. }) {
                        *began = Instant::now();
                    }
                    // Before it runs its own program, it has the name of its parent.
                    if matches!(life.turn, Turn::Exec { .. }) {
                        guests.began(life.pid, life.parent, &life.name);
                    }
                    output.lives.extend(incidents.life(life));
                }
                Ok(Event::Stack(_) | Event::Wake { .. }) => {}
                Err(error) => tracing::trace!(%error, "failed to read a record"),
            });
        }
        Metrics::add(&metrics.events, taken as u64);
    }

    /// Once a second: counts losses, updates verdicts and the share of reported waits, and checks whether
    /// another agent has gone.
    fn look(&mut self) {
        self.is_free = self.is_free || is_free();
        let facts = Arc::clone(&self.facts.borrow());
        let Self { stacks, incidents, metrics, config, .. } = self;
        if let Some(stacks) = stacks {
            let profile = &config.profile;
            stacks.verdicts.update(
                &mut stacks.probes,
                &facts,
                &profile.only_processes,
                &profile.excluded_processes,
            );
            let dropped = stacks.probes.dropped();
            let lost = dropped.saturating_sub(stacks.dropped);
            if lost > 0 {
                stacks.profile.forget_waits();
            }
            metrics.lose(reason::HOST_EVENT_DROPS, lost + stacks.profile.take_excess());
            stacks.dropped = dropped;
            let told = std::mem::take(&mut stacks.waits) + lost;
            let odds = profile::odds(stacks.odds, told, profile.off_cpu_budget);
            if odds != stacks.odds {
                stacks.odds = odds;
                stacks.probes.set_odds(odds);
            }
        }
        if let Some(watched) = incidents {
            watched.incidents.set_clock(clock::wall_minus_monotonic_us());
            watched.verdicts.update(&mut watched.probes, &facts, &[], &[]);
            let dropped = watched.probes.dropped();
            let lost = dropped.saturating_sub(watched.dropped) + watched.incidents.take_excess();
            metrics.lose(reason::HOST_EVENT_DROPS, lost);
            watched.dropped = dropped;
        }
    }

    fn look_at_devices(&mut self) {
        if self.devices_looked.is_some_and(|looked| looked.elapsed() < DEVICES_INTERVAL) {
            return;
        }
        self.devices_looked = Some(Instant::now());
        // A file that cannot be read gives no rows.
        let disks = std::fs::read_to_string("/proc/diskstats").unwrap_or_default();
        let interfaces = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
        let block_devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let names: HashSet<_> = block_devices.map(|device| device.file_name()).collect();
        let is_disk = |name: &str| names.contains(OsStr::new(name));
        self.output.devices.extend(self.devices.look(clock::now(), &disks, &interfaces, is_disk));
    }

    /// Turns the samples into rows at the end of a period, or `at_once`.
    fn end_period(&mut self, at_once: bool) {
        let Self { stacks: Some(stacks), output, facts, config, .. } = self else { return };
        if !at_once && stacks.began.elapsed() < config.profile.interval {
            return;
        }
        let now_us = clock::now();
        let period = [std::mem::replace(&mut stacks.began_us, now_us), now_us];
        stacks.began = Instant::now();
        let facts = Arc::clone(&facts.borrow());
        let Stacks { profile, names, .. } = stacks;
        let rows = profile.take(clock::monotonic_ns(), period, proc::has_thread, |pid| {
            let known = names.get(&pid).filter(|_| !facts.processes.contains_key(&pid));
            known.map_or_else(|| name(&facts, pid), Arc::clone)
        });
        names.clear();
        output.stacks.extend(rows);
    }

    fn hand_over(&mut self) {
        self.handed_over = Instant::now();
        let output = std::mem::take(&mut self.output);
        let count = rows(&output);
        if count == 0 {
            return;
        }
        let piece = Piece { output, traffic_now: clock::now(), end: false };
        match self.queue.try_send(piece) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.metrics.lose(reason::EMIT_BACKLOG, count as u64),
            Err(TrySendError::Disconnected(_)) => self.is_closed = true,
        }
    }
}

fn rows(output: &Output) -> usize {
    output.stacks.len() + output.files.len() + output.lives.len() + output.devices.len()
}

fn open_stacks(config: &ProfileConfig) -> Option<Stacks> {
    let ProfileConfig { on_cpu, off_cpu, frequency, only_processes, .. } = config;
    let settings = ProfileSettings {
        on_cpu: *on_cpu,
        off_cpu: *off_cpu,
        frequency: *frequency,
        only_listed: !only_processes.is_empty(),
    };
    let (probes, report) = HostProbes::profile(&settings);
    log_capabilities(report);
    let mut probes = probes?;
    probes.set_odds(u32::MAX);
    Some(Stacks {
        probes,
        is_paused: false,
        profile: Profile::new(*frequency),
        symbols: Symbols::default(),
        verdicts: SentVerdicts::default(),
        dropped: 0,
        odds: u32::MAX,
        waits: 0,
        names: FxHashMap::default(),
        began: Instant::now(),
        began_us: clock::now(),
    })
}

fn open_incidents(config: &Events) -> Option<Watched> {
    let Events { processes, files, file_latency_min } = config;
    let from = u32::try_from(file_latency_min.as_micros()).unwrap_or(u32::MAX);
    let settings = EventSettings { processes: *processes, files_from_us: files.then_some(from) };
    let (probes, report) = HostProbes::events(&settings);
    log_capabilities(report);
    let mut incidents = Incidents::default();
    incidents.set_clock(clock::wall_minus_monotonic_us());
    Some(Watched {
        probes: probes?,
        incidents,
        verdicts: SentVerdicts::default(),
        dropped: 0,
        began: Instant::now(),
    })
}

fn log_capabilities(report: Vec<Capability>) {
    for Capability { name, problem, lost } in report {
        match problem {
            Some(problem) => tracing::warn!(problem, lost, "eBPF: no {name}"),
            None => tracing::info!("eBPF: {name}"),
        }
    }
}

/// The name of a process from the facts, or from the process itself if the facts do not have it yet.
fn name(facts: &Snapshot, pid: u32) -> Arc<str> {
    if let Some(process) = facts.processes.get(&pid) {
        return process.name.as_str().into();
    }
    let own = proc::text(pid, "comm", 64).unwrap_or_default();
    own.trim_end().into()
}

/// The verdicts that the eBPF programs have on processes, made from the configured lists of names.
#[derive(Default)]
struct SentVerdicts(FxHashMap<u32, Verdict>);

impl SentVerdicts {
    fn update(&mut self, probes: &mut HostProbes, facts: &Snapshot, only: &[String], excluded: &[String]) {
        for (pid, process) in &facts.processes {
            let name = process.name.as_str();
            let verdict = if OWN.contains(&name) || is_listed(excluded, name) {
                Some(Verdict::Ignore)
            } else {
                is_listed(only, name).then_some(Verdict::Listed)
            };
            if self.0.get(pid).copied() != verdict {
                probes.set_process_verdict(*pid, verdict);
                match verdict {
                    Some(verdict) => self.0.insert(*pid, verdict),
                    None => self.0.remove(pid),
                };
            }
        }
        self.0.retain(|pid, _| {
            let is_here = facts.processes.contains_key(pid);
            if !is_here {
                probes.set_process_verdict(*pid, None);
            }
            is_here
        });
    }
}
