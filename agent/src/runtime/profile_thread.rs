//! The profile thread: samples stacks and observes slow file operations, process lifecycle events, disks and
//! network interfaces.
//!
//! No failure here is fatal; anything that does not work is logged once. Settings changes take effect
//! immediately. No stacks are sampled during load shedding. A second after the resource limiter stops the
//! capture, all of these programs are unloaded.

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
use crate::aggregate::Input;
use crate::config::{Config, Enabled, Events, Profile as ProfileConfig};
use crate::ebpf::events::host::{self as records, Event, Transition};
use crate::ebpf::host_events::HostEventRows;
use crate::ebpf::loader::host::{self as probes, EventSettings, HostProbes, ProfileSettings};
use crate::ebpf::loader::{Capability, Verdict};
use crate::host::devices::Devices;
use crate::host::inventory::{self as host_inventory, ProcessChange, ShortLivedProcesses, Snapshot};
use crate::host::usage::OomKills;
use crate::metrics::{Metrics, reason};
use crate::observed::proc;
use crate::profiling::{self, Profile, Symbols};
use crate::remote_config::ConfigWatch;
use crate::runtime::limiter::{Shedding, SheddingLevel};
use crate::runtime::pipeline::{OUTPUT_CHUNK_ROWS, OutputChunk};
use crate::{clock, watchdog};

/// How often records are read. The ring buffers can hold more than this.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval after a process has started. It may exit soon, and its stacks can be symbolized only while
/// its mappings exist.
const NEW_PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often clocks, loss counters and the process list are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often disk and network interface counters are read.
const DEVICES_INTERVAL: Duration = Duration::from_secs(10);
/// How long rows may wait before they are flushed.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// MetaFlow's own programs.
const OWN_PROGRAMS: [&str; 2] = ["metaflow", "metaflow-agent"];

/// Whether no other agent observes this host.
pub(super) fn is_only_agent() -> bool {
    !probes::is_in_use(&[])
}

pub(super) fn spawn(
    process: &Process,
    is_only_agent: bool,
    inventory: watch::Receiver<Arc<Snapshot>>,
    short_lived: &Arc<ShortLivedProcesses>,
    settings: ConfigWatch,
    halt: &Arc<AtomicBool>,
) -> anyhow::Result<JoinHandle<()>> {
    let mut thread = ProfileWorker {
        settings,
        inventory,
        short_lived: Arc::clone(short_lived),
        oom_kills: Arc::clone(&process.oom_kills),
        is_only_agent,
        stacks: None,
        host_events: None,
        stacks_failed: false,
        host_events_failed: false,
        config: Config::default(),
        is_fresh: true,
        output: Input::default(),
        queue: process.queue()?,
        metrics: Arc::clone(&process.metrics),
        shedding: Arc::clone(&process.shedding),
        started: Instant::now(),
        refreshed_at: None,
        last_normal_at: Instant::now(),
        flushed_at: Instant::now(),
        devices: Devices::default(),
        devices_read_at: None,
        is_closed: false,
    };
    let halt = Arc::clone(halt);
    std::thread::Builder::new()
        .name("profile".to_owned())
        .spawn(move || thread.run(&halt))
        .context("failed to start the profile thread")
}

/// Stack sampling state.
struct StackSampler {
    probes: HostProbes,
    /// Whether sampling is paused because of load shedding.
    is_paused: bool,
    profile: Profile,
    symbols: Symbols,
    verdicts: SentVerdicts,
    dropped: u64,
    odds: u32,
    /// Waits reported since the last refresh.
    waits: u64,
    /// Names of the processes seen in this period, which may exit before it ends.
    names: FxHashMap<u32, Arc<str>>,
    /// When this period began.
    began: Instant,
    began_us: u64,
}

struct HostEventMonitor {
    probes: HostProbes,
    host_events: HostEventRows,
    verdicts: SentVerdicts,
    dropped: u64,
    /// Time of the last process start or exec.
    began: Instant,
}

struct ProfileWorker {
    settings: ConfigWatch,
    inventory: watch::Receiver<Arc<Snapshot>>,
    short_lived: Arc<ShortLivedProcesses>,
    oom_kills: Arc<OomKills>,
    /// Whether no other agent observes this host.
    is_only_agent: bool,
    stacks: Option<StackSampler>,
    host_events: Option<HostEventMonitor>,
    /// Set after a failure, until the settings change.
    stacks_failed: bool,
    host_events_failed: bool,
    /// The current settings.
    config: Config,
    /// Whether the settings have yet to be read.
    is_fresh: bool,
    output: Input,
    queue: SyncSender<OutputChunk>,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
    started: Instant,
    refreshed_at: Option<Instant>,
    /// The last time that no load was being shed.
    last_normal_at: Instant,
    flushed_at: Instant,
    devices: Devices,
    devices_read_at: Option<Instant>,
    is_closed: bool,
}

impl ProfileWorker {
    fn run(&mut self, halt: &AtomicBool) {
        let _watched = watchdog::watch("profile");
        while !halt.load(Ordering::Relaxed) && !self.is_closed {
            watchdog::beat();
            self.apply_settings();
            self.read();
            if self.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= REFRESH_INTERVAL) {
                self.refreshed_at = Some(Instant::now());
                self.refresh();
                self.read_devices();
            }
            self.end_period(false);
            if self.flushed_at.elapsed() >= FLUSH_INTERVAL || self.output.rows() >= OUTPUT_CHUNK_ROWS {
                self.flush();
            }
            self.wait();
        }
        self.read();
        self.end_period(true);
        self.flush();
    }

    fn wait(&mut self) {
        let reports_processes = self.config.events.processes;
        let longest = self.stacks.as_ref().map_or(Duration::MAX, |stacks| stacks.probes.poll_interval_max());
        match &mut self.host_events {
            Some(watched) if reports_processes && watched.began.elapsed() >= REFRESH_INTERVAL => {
                watched.probes.wait(POLL_INTERVAL.min(longest));
            }
            // A process has just started, or starts are not reported.
            _ => std::thread::park_timeout(NEW_PROCESS_POLL_INTERVAL.min(longest)),
        }
    }

    /// Loads and unloads the programs according to the settings and the shedding level.
    fn apply_settings(&mut self) {
        let is_new = std::mem::take(&mut self.is_fresh) || self.settings.has_changed().unwrap_or(false);
        if is_new {
            let next = Config::clone(&self.settings.borrow_and_update());
            if next.profile != self.config.profile || next.ebpf.enabled != self.config.ebpf.enabled {
                self.end_period(true);
                self.stacks = None;
            }
            if next.events != self.config.events || next.ebpf.enabled != self.config.ebpf.enabled {
                self.host_events = None;
            }
            (self.stacks_failed, self.host_events_failed) = (false, false);
            self.config = next;
        }
        let level = self.shedding.level();
        let is_allowed = self.is_only_agent && self.config.ebpf.enabled != Enabled::Off;
        let Config { profile, events, .. } = &self.config;
        let (stacks, has_clock, host_events) = (
            is_allowed && level < SheddingLevel::NoRequests && (profile.on_cpu || profile.off_cpu),
            profile.on_cpu,
            is_allowed && level < SheddingLevel::Stop && (events.processes || events.files),
        );
        if level == SheddingLevel::Normal {
            self.last_normal_at = Instant::now();
        }
        let is_late = self.last_normal_at.elapsed() >= REFRESH_INTERVAL;
        if !stacks && is_late && self.stacks.is_some() {
            self.end_period(true);
            self.stacks = None;
        }
        if has_clock && self.stacks.as_ref().is_some_and(|known| known.is_paused == stacks) {
            self.pause_sampling(!stacks);
        }
        if !host_events && is_late {
            self.host_events = None;
        }
        let mut has_begun = false;
        if stacks && self.stacks.is_none() && !self.stacks_failed {
            self.stacks = open_stacks(&self.config.profile);
            self.stacks_failed = self.stacks.is_none();
            has_begun = true;
        }
        if host_events && self.host_events.is_none() && !self.host_events_failed {
            self.host_events = open_host_events(&self.config.events);
            self.host_events_failed = self.host_events.is_none();
            has_begun = true;
        }
        if has_begun {
            self.yield_to_other_agent();
        }
    }

    /// Pauses or resumes the sampling clock immediately, without reloading.
    fn pause_sampling(&mut self, is_paused: bool) {
        let Some(stacks) = &mut self.stacks else { return };
        stacks.is_paused = is_paused;
        if is_paused {
            stacks.probes.stop_clock();
        } else if let Err(problem) = stacks.probes.start_clock(self.config.profile.frequency) {
            tracing::warn!(problem, "eBPF: failed to resume stack sampling; reloading the programs");
            self.stacks = None;
        }
    }

    /// If two agents start simultaneously, one of them backs off here.
    fn yield_to_other_agent(&mut self) {
        let stacks = self.stacks.iter().flat_map(|stacks| stacks.probes.program_ids());
        let host_events = self.host_events.iter().flat_map(|watched| watched.probes.program_ids());
        let own: Vec<u32> = stacks.chain(host_events).collect();
        if !own.is_empty() && probes::is_in_use(&own) {
            tracing::warn!(
                "another agent observes this host: disabling stack sampling and process events in this one"
            );
            (self.stacks, self.host_events, self.is_only_agent) = (None, None, false);
        }
    }

    fn read(&mut self) {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let Self { stacks, host_events, output, metrics, inventory, short_lived, oom_kills, .. } = self;
        let mut taken = 0;
        if let Some(StackSampler { probes, profile, symbols, waits, names, .. }) = stacks {
            let inventory = Arc::clone(&inventory.borrow());
            symbols.tick(now_ms);
            taken += probes.poll(&mut |record| match records::read(record) {
                Ok(Event::Stack(stack)) => {
                    *waits += u64::from(stack.state == records::ThreadState::OffCpu);
                    names.entry(stack.pid).or_insert_with(|| name(&inventory, stack.pid));
                    profile.stack(stack, symbols);
                }
                Ok(Event::StackCopy(copy)) => profile.stack_copy(copy),
                Ok(Event::Wake { time, thread }) => profile.wake(thread, time),
                Ok(Event::File(_) | Event::Lifecycle(_)) => {}
                Err(error) => tracing::trace!(%error, "failed to decode record"),
            });
            for (pid, interpreter) in symbols.take_interpreters() {
                probes.set_interpreter(pid, interpreter);
            }
        }
        if let Some(HostEventMonitor { probes, host_events, began, .. }) = host_events {
            taken += probes.poll(&mut |record| match records::read(record) {
                Ok(Event::File(call)) => output.files.extend(host_events.file(call)),
                Ok(Event::Lifecycle(event)) => {
                    if matches!(event.transition, Transition::Start | Transition::Exec { .. }) {
                        *began = Instant::now();
                        short_lived.record(&process_change(&event), host_inventory::process);
                    }
                    if matches!(event.transition, Transition::OutOfMemory) {
                        oom_kills.push(event.pid);
                    }
                    output.lifecycle_events.extend(host_events.lifecycle_event(event));
                }
                Ok(Event::Stack(_) | Event::StackCopy(_) | Event::Wake { .. }) => {}
                Err(error) => tracing::trace!(%error, "failed to decode record"),
            });
        }
        Metrics::add(&metrics.events, taken as u64);
    }

    /// Runs once a second: counts losses, updates verdicts and the off-CPU sampling rate, and checks whether
    /// another agent has exited.
    fn refresh(&mut self) {
        self.is_only_agent = self.is_only_agent || is_only_agent();
        let inventory = Arc::clone(&self.inventory.borrow());
        let Self { stacks, host_events, metrics, config, .. } = self;
        if let Some(stacks) = stacks {
            let profile = &config.profile;
            stacks.verdicts.update(
                &mut stacks.probes,
                &inventory,
                &profile.only_processes,
                &profile.excluded_processes,
            );
            let dropped = stacks.probes.dropped();
            let lost = dropped.saturating_sub(stacks.dropped);
            if lost > 0 {
                stacks.profile.clear_waits();
            }
            metrics.record_loss(reason::HOST_EVENT_DROPS, lost + stacks.profile.take_excess());
            if probes::copies_stacks() {
                metrics.record_loss(reason::SHALLOW_STACKS, stacks.profile.take_uncopied());
            }
            stacks.dropped = dropped;
            let reported = std::mem::take(&mut stacks.waits) + lost;
            let odds = profiling::off_cpu_rate(stacks.odds, reported, profile.off_cpu_budget);
            if odds != stacks.odds {
                stacks.odds = odds;
                stacks.probes.set_off_cpu_rate(odds);
            }
        }
        if let Some(watched) = host_events {
            watched.host_events.set_clock(clock::wall_minus_monotonic_us());
            watched.verdicts.update(&mut watched.probes, &inventory, &[], &[]);
            let dropped = watched.probes.dropped();
            let lost = dropped.saturating_sub(watched.dropped) + watched.host_events.take_excess();
            metrics.record_loss(reason::HOST_EVENT_DROPS, lost);
            watched.dropped = dropped;
        }
    }

    fn read_devices(&mut self) {
        if self.devices_read_at.is_some_and(|refreshed_at| refreshed_at.elapsed() < DEVICES_INTERVAL) {
            return;
        }
        self.devices_read_at = Some(Instant::now());
        // An unreadable file yields no rows.
        let disks = std::fs::read_to_string("/proc/diskstats").unwrap_or_default();
        let interfaces = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
        let block_devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let names: HashSet<_> = block_devices.map(|device| device.file_name()).collect();
        let is_disk = |name: &str| names.contains(OsStr::new(name));
        self.output.devices.extend(self.devices.sample(clock::now(), &disks, &interfaces, is_disk));
    }

    /// Converts the samples to rows at the end of a period, or immediately with `force`.
    fn end_period(&mut self, force: bool) {
        let Self { stacks: Some(stacks), output, inventory, config, .. } = self else { return };
        if !force && stacks.began.elapsed() < config.profile.interval {
            return;
        }
        let now_us = clock::now();
        let period = [std::mem::replace(&mut stacks.began_us, now_us), now_us];
        stacks.began = Instant::now();
        let inventory = Arc::clone(&inventory.borrow());
        let StackSampler { profile, names, .. } = stacks;
        let rows = profile.take(clock::monotonic_ns(), period, proc::has_thread, |pid| {
            let known = names.get(&pid).filter(|_| !inventory.processes.contains_key(&pid));
            known.map_or_else(|| name(&inventory, pid), Arc::clone)
        });
        names.clear();
        output.stacks.extend(rows);
    }

    fn flush(&mut self) {
        self.flushed_at = Instant::now();
        let output = std::mem::take(&mut self.output);
        let count = output.rows();
        if count == 0 {
            return;
        }
        let chunk = OutputChunk { output, traffic_now: clock::now(), end: false };
        match self.queue.try_send(chunk) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.metrics.record_loss(reason::EMIT_BACKLOG, count as u64),
            Err(TrySendError::Disconnected(_)) => self.is_closed = true,
        }
    }
}

fn process_change(event: &records::Lifecycle) -> ProcessChange<'_> {
    ProcessChange {
        pid: event.pid,
        parent: event.parent,
        command: &event.name,
        is_exec: event.transition != Transition::Start,
        second: (event.time / 1_000).saturating_add_signed(clock::wall_minus_monotonic_us()) / 1_000_000,
    }
}

fn open_stacks(config: &ProfileConfig) -> Option<StackSampler> {
    let ProfileConfig { on_cpu, off_cpu, frequency, only_processes, jvm_attach, .. } = config;
    let settings = ProfileSettings {
        on_cpu: *on_cpu,
        off_cpu: *off_cpu,
        frequency: *frequency,
        only_listed: !only_processes.is_empty(),
    };
    let (probes, report) = HostProbes::profile(&settings);
    log_capabilities(report);
    let mut probes = probes?;
    probes.set_off_cpu_rate(u32::MAX);
    Some(StackSampler {
        probes,
        is_paused: false,
        profile: Profile::new(*frequency),
        symbols: Symbols::new(*jvm_attach),
        verdicts: SentVerdicts::default(),
        dropped: 0,
        odds: u32::MAX,
        waits: 0,
        names: FxHashMap::default(),
        began: Instant::now(),
        began_us: clock::now(),
    })
}

fn open_host_events(config: &Events) -> Option<HostEventMonitor> {
    let Events { processes, files, file_latency_min } = config;
    let from = u32::try_from(file_latency_min.as_micros()).unwrap_or(u32::MAX);
    let settings = EventSettings { processes: *processes, files_from_us: files.then_some(from) };
    let (probes, report) = HostProbes::events(&settings);
    // Loading parses the kernel's types, which leaves megabytes of free pages behind.
    super::heap::trim();
    log_capabilities(report);
    let mut host_events = HostEventRows::default();
    host_events.set_clock(clock::wall_minus_monotonic_us());
    Some(HostEventMonitor {
        probes: probes?,
        host_events,
        verdicts: SentVerdicts::default(),
        dropped: 0,
        began: Instant::now(),
    })
}

fn log_capabilities(report: Vec<Capability>) {
    for Capability { name, problem, lost } in report {
        match problem {
            Some(problem) => tracing::warn!(problem, lost, "eBPF: capability unavailable: {name}"),
            None => tracing::info!("eBPF: {name}"),
        }
    }
}

/// Returns a process's name from the inventory, or from `/proc` if it is not in the inventory yet.
fn name(inventory: &Snapshot, pid: u32) -> Arc<str> {
    if let Some(process) = inventory.processes.get(&pid) {
        return process.name.as_str().into();
    }
    let own = proc::text(pid, "comm", 64).unwrap_or_default();
    own.trim_end().into()
}

/// The process verdicts installed in the eBPF programs, derived from the configured name lists.
#[derive(Default)]
struct SentVerdicts(FxHashMap<u32, Verdict>);

impl SentVerdicts {
    fn update(
        &mut self,
        probes: &mut HostProbes,
        inventory: &Snapshot,
        only: &[String],
        excluded: &[String],
    ) {
        for (pid, process) in &inventory.processes {
            let name = process.name.as_str();
            let verdict = if OWN_PROGRAMS.contains(&name) || inventory.is_listed(excluded, process) {
                Some(Verdict::Ignore)
            } else {
                inventory.is_listed(only, process).then_some(Verdict::Listed)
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
            let exists = inventory.processes.contains_key(pid);
            if !exists {
                probes.set_process_verdict(*pid, None);
            }
            exists
        });
    }
}
