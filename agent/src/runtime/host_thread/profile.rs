//! The profile thread: turns stack samples into rows.
//!
//! Reading the symbols of the kernel and of large programs can take seconds on a busy host. That is why this
//! is not done in the host thread, which must inspect new processes before they exit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::SyncSender,
    },
    thread::JoinHandle,
    time::Instant,
};

use metaflow_protocols::unread;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::{HostWorker, POLL_INTERVAL, REFRESH_INTERVAL, SentVerdicts, log_capabilities, send};
use crate::aggregate::Input;
use crate::config::Profile as ProfileConfig;
use crate::ebpf::events::host::{self as records, Event};
use crate::ebpf::loader::host::{self as probes, HostProbes, ProfileSettings};
use crate::host::inventory::Snapshot;
use crate::metrics::{Metrics, reason};
use crate::observed::proc;
use crate::profiling::{self, Profile, Symbols};
use crate::runtime::limiter::{Shedding, SheddingLevel};
use crate::runtime::pipeline::OutputChunk;
use crate::{clock, watchdog};

/// The running thread. Dropping this waits until it has sent its last rows and unloaded its programs.
pub(super) struct ProfileThread {
    thread: Option<JoinHandle<()>>,
    halt: Arc<AtomicBool>,
    program_ids: Vec<u32>,
}

/// The loaded sampling programs, and the samples of the current period.
pub(super) struct StackSampler {
    config: ProfileConfig,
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
    opened: Instant,
    /// When this period began.
    began: Instant,
    began_us: u64,
}

struct ProfileWorker {
    sampler: StackSampler,
    inventory: watch::Receiver<Arc<Snapshot>>,
    queue: SyncSender<OutputChunk>,
    metrics: Arc<Metrics>,
    shedding: Arc<Shedding>,
}

impl ProfileThread {
    pub(super) fn spawn(sampler: StackSampler, host: &HostWorker) -> std::io::Result<Self> {
        let (program_ids, halt) = (sampler.program_ids(), Arc::new(AtomicBool::new(false)));
        let worker = ProfileWorker {
            sampler,
            inventory: host.inventory.clone(),
            queue: host.queue.clone(),
            metrics: Arc::clone(&host.metrics),
            shedding: Arc::clone(&host.shedding),
        };
        let halted = Arc::clone(&halt);
        let thread = std::thread::Builder::new().name("profile".to_owned());
        Ok(Self { thread: Some(thread.spawn(move || worker.run(&halted))?), halt, program_ids })
    }

    /// Makes the thread read its samples now.
    pub(super) fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    /// Whether the thread gave up, so that the programs must be loaded again.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub(super) fn program_ids(&self) -> &[u32] {
        &self.program_ids
    }
}

impl Drop for ProfileThread {
    fn drop(&mut self) {
        self.halt.store(true, Ordering::Relaxed);
        self.wake();
        if let Some(thread) = self.thread.take() {
            // The watchdog has already handled a panic.
            thread.join().ok();
        }
    }
}

impl ProfileWorker {
    fn run(mut self, halt: &AtomicBool) {
        let _watched = watchdog::watch("profile");
        let mut refreshed_at: Option<Instant> = None;
        loop {
            watchdog::beat();
            let is_shedding = self.shedding.level() >= SheddingLevel::NoRequests;
            let is_last = halt.load(Ordering::Relaxed) || !self.sampler.set_paused(is_shedding);
            let inventory = Arc::clone(&self.inventory.borrow());
            Metrics::add(&self.metrics.events, self.sampler.read(&inventory) as u64);
            if refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= REFRESH_INTERVAL) {
                refreshed_at = Some(Instant::now());
                self.sampler.refresh(&inventory, &self.metrics);
            }
            if is_last || self.sampler.began.elapsed() >= self.sampler.config.interval {
                send(self.sampler.end_period(&inventory), &self.queue, &self.metrics);
            }
            if is_last {
                return;
            }
            drop(inventory);
            std::thread::park_timeout(POLL_INTERVAL.min(self.sampler.probes.poll_interval_max()));
        }
    }
}

impl StackSampler {
    /// Loads the programs, and logs which of them work. Returns `None` if none does.
    pub(super) fn open(config: &ProfileConfig) -> Option<Self> {
        let ProfileConfig { on_cpu, off_cpu, frequency, ref only_processes, jvm_attach, .. } = *config;
        let settings =
            ProfileSettings { on_cpu, off_cpu, frequency, only_listed: !only_processes.is_empty() };
        let (probes, report) = HostProbes::profile(&settings);
        log_capabilities(report);
        let mut probes = probes?;
        probes.set_off_cpu_rate(u32::MAX);
        Some(Self {
            config: config.clone(),
            probes,
            is_paused: false,
            profile: Profile::new(frequency),
            symbols: Symbols::new(jvm_attach),
            verdicts: SentVerdicts::default(),
            dropped: 0,
            odds: u32::MAX,
            waits: 0,
            names: FxHashMap::default(),
            opened: Instant::now(),
            began: Instant::now(),
            began_us: clock::now(),
        })
    }

    pub(super) fn program_ids(&self) -> Vec<u32> {
        self.probes.program_ids()
    }

    /// Pauses or resumes the sampling clock without reloading. Returns false if that failed.
    fn set_paused(&mut self, is_paused: bool) -> bool {
        if !self.config.on_cpu || std::mem::replace(&mut self.is_paused, is_paused) == is_paused {
            return true;
        }
        if is_paused {
            self.probes.stop_clock();
        } else if let Err(problem) = self.probes.start_clock(self.config.frequency) {
            tracing::warn!(problem, "eBPF: failed to resume stack sampling; reloading the programs");
            return false;
        }
        true
    }

    /// Processes the pending records and returns their count.
    fn read(&mut self, inventory: &Snapshot) -> usize {
        let Self { probes, profile, symbols, waits, names, opened, .. } = self;
        symbols.tick(u64::try_from(opened.elapsed().as_millis()).unwrap_or(u64::MAX));
        let taken = probes.poll(&mut |record| match records::read(record) {
            Ok(Event::Stack(stack)) => {
                *waits += u64::from(stack.state == records::ThreadState::OffCpu);
                names.entry(stack.pid).or_insert_with(|| name(inventory, stack.pid));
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
        taken
    }

    /// Runs once a second: counts losses, and updates verdicts and the off-CPU sampling rate.
    fn refresh(&mut self, inventory: &Snapshot, metrics: &Metrics) {
        let ProfileConfig { only_processes, excluded_processes, off_cpu_budget, .. } = &self.config;
        self.verdicts.update(&mut self.probes, inventory, only_processes, excluded_processes);
        let dropped = self.probes.dropped();
        let lost = dropped.saturating_sub(std::mem::replace(&mut self.dropped, dropped));
        if lost > 0 {
            self.profile.clear_waits();
        }
        metrics.record_loss(reason::HOST_EVENT_DROPS, lost + self.profile.take_excess());
        if probes::copies_stacks() {
            metrics.count_unparsed(unread::SHALLOW_STACKS, self.profile.take_uncopied());
        }
        let reported = std::mem::take(&mut self.waits) + lost;
        let odds = profiling::off_cpu_rate(self.odds, reported, *off_cpu_budget);
        if odds != self.odds {
            self.odds = odds;
            self.probes.set_off_cpu_rate(odds);
        }
    }

    /// Converts the period's samples to rows, and starts the next one.
    fn end_period(&mut self, inventory: &Snapshot) -> Input {
        let now_us = clock::now();
        let period = [std::mem::replace(&mut self.began_us, now_us), now_us];
        self.began = Instant::now();
        let Self { profile, names, .. } = self;
        let stacks = profile.take(clock::monotonic_ns(), period, proc::has_thread, |pid| {
            let known = names.get(&pid).filter(|_| !inventory.processes.contains_key(&pid));
            known.map_or_else(|| name(inventory, pid), Arc::clone)
        });
        names.clear();
        Input { stacks, ..Input::default() }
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
