//! The eBPF programs for host data other than requests: thread stacks, slow file operations and process
//! lifecycle events.
//!
//! They are loaded separately from the request programs, and each group has its own ring buffer. One group
//! can therefore be disabled or unsupported while others work, and a settings change affects only its own
//! group. Maps that a group does not use are shrunk to the minimum size.

use std::time::{Duration, Instant};

use aya::{
    Btf, Ebpf, EbpfLoader,
    maps::{Array, HashMap, MapData, PerCpuArray},
    programs::{
        PerfEvent,
        perf_event::{PerfEventConfig, PerfEventScope, SamplePolicy, SoftwareEvent},
    },
    util::online_cpus,
};
use bpf_abi::{
    counter,
    host::{Sample, StackCopy, constant, python},
};

use super::btf::{Error, Types};
use super::constants;
use super::maps::{shrink, sum, take_map};
use super::ring::Ring;
use super::tracepoints::{Link, find, trace_btf, trace_raw};
use super::{
    Capability, KernelTypes, OBJECT, Settings, Verdict, VerifierStats, costs, explain, kernel_types,
    other_agents,
};

/// Programs that reveal another agent that samples stacks or reports process events.
const PROFILER: &str = "on_cpu";
const PROCESS_EXIT_PROGRAM: &str = "process_exit";
/// Maximum number of records per read.
const RECORDS_MAX: usize = 8_192;
/// The ring buffer holds this many milliseconds of samples while the agent is busy elsewhere.
const RING_CAPACITY_MS: u64 = 800;
/// The same for copies of stacks, which are much larger. A busy host's buffer is polled more often instead.
const COPIES_CAPACITY_MS: u64 = 200;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Which stacks are sampled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProfileSettings {
    pub on_cpu: bool,
    pub off_cpu: bool,
    /// Samples per second and CPU.
    pub frequency: u32,
    /// Whether only processes with [`Verdict::Listed`] are sampled.
    pub only_listed: bool,
}

/// Which host events are reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSettings {
    pub processes: bool,
    /// Minimum duration of reported file operations, in microseconds. `None` disables them.
    pub files_from_us: Option<u32>,
}

/// A group of loaded programs.
pub struct HostProbes {
    ebpf: Ebpf,
    /// Links of the sampling program, one per CPU; empty while paused.
    clock: Vec<Link>,
    ring: Ring,
    ring_bytes: u32,
    polled_at: Instant,
    /// How long the records of the last poll would have taken to fill the ring buffer.
    fill_time: Duration,
    processes: HashMap<MapData, u32, u32>,
    interpreters: HashMap<MapData, u32, python::Interpreter>,
    off_cpu_rate: Array<MapData, u32>,
    counters: PerCpuArray<MapData, u64>,
}

impl HostProbes {
    /// Loads the stack samplers. Reports whether each capability works, and returns no probes if none does.
    pub fn profile(settings: &ProfileSettings) -> (Option<Self>, Vec<Capability>) {
        let ProfileSettings { on_cpu, off_cpu, frequency, only_listed } = *settings;
        let cpus = online_cpus().map_or(1, |cpus| cpus.len() as u64);
        // Off-CPU samples have their own per-second limit.
        let samples =
            cpus * u64::from(frequency) * RING_CAPACITY_MS / 1_000 + if off_cpu { 1_024 } else { 0 };
        let copies = if copies_stacks() { samples * COPIES_CAPACITY_MS / RING_CAPACITY_MS } else { 0 };
        let bytes = samples * size_of::<Sample>() as u64 + copies * size_of::<StackCopy>() as u64;
        let bytes = bytes.clamp(256 << 10, 16 << 20).next_power_of_two();
        let wanted = Settings { only_listed, ..Settings::default() };
        let maps = ["PROCESSES", "WAITING", "INTERPRETERS"];
        let loaded = Self::load(&wanted, u32::try_from(bytes).unwrap_or(1 << 20), 0, &maps);
        let parts: [(bool, &'static str, &'static str, Attach); 2] = [
            (
                on_cpu,
                "on-CPU profiling (perf_event: cpu-clock)",
                "on-CPU flame graphs are unavailable",
                |probes, _, frequency| probes.attach_clock(frequency),
            ),
            (
                off_cpu,
                "off-CPU profiling (sched_switch)",
                "off-CPU flame graphs are unavailable",
                |probes, btf, _| trace_btf(&mut probes.ebpf, "off_cpu", "sched_switch", btf),
            ),
        ];
        attach_all(loaded, parts, frequency)
    }

    /// Loads the programs for slow file operations and process lifecycle events.
    pub fn events(settings: &EventSettings) -> (Option<Self>, Vec<Capability>) {
        let EventSettings { processes, files_from_us } = *settings;
        let maps = ["PROCESSES", "FILE_CALLS"];
        let loaded = Self::load(&Settings::default(), 512 << 10, files_from_us.unwrap_or(u32::MAX), &maps);
        let parts: [(bool, &'static str, &'static str, Attach); 3] = [
            (
                processes,
                "process lifecycle events (sched_process_fork, sched_process_exec, sched_process_exit, \
                 signal_generate)",
                "process events are not reported",
                |probes, btf, _| {
                    trace_btf(&mut probes.ebpf, "process_start", "sched_process_fork", btf)?;
                    trace_btf(&mut probes.ebpf, "process_exec", "sched_process_exec", btf)?;
                    trace_btf(&mut probes.ebpf, "process_exit", "sched_process_exit", btf)?;
                    trace_btf(&mut probes.ebpf, "process_signal", "signal_generate", btf)
                },
            ),
            (
                processes,
                "OOM kills (mark_victim)",
                "an OOM kill is reported as an ordinary kill",
                |probes, _, _| trace_raw(&mut probes.ebpf, "process_oom", "mark_victim"),
            ),
            (
                files_from_us.is_some(),
                "slow file operations (sys_enter, sys_exit)",
                "file events are not reported",
                |probes, _, _| {
                    trace_raw(&mut probes.ebpf, "file_enter", "sys_enter")?;
                    trace_raw(&mut probes.ebpf, "file_exit", "sys_exit")
                },
            ),
        ];
        attach_all(loaded, parts, 0)
    }

    /// `maps` names the large maps that the group uses.
    fn load(
        settings: &Settings,
        ring_bytes: u32,
        file_latency_us: u32,
        maps: &[&str],
    ) -> Result<(Self, Btf), String> {
        let KernelTypes { bytes, library } = kernel_types()?;
        let (constants, own) = Types::parse(&bytes)
            .and_then(|types| {
                let constants = constants::constants(&types, settings, std::process::id(), false)?;
                Ok((constants, host_constants(&types, file_latency_us)?))
            })
            .map_err(|error| error.to_string())?;
        // Frees several megabytes before the programs are loaded.
        drop(bytes);
        let mut loader = EbpfLoader::new();
        loader
            .btf(&library)
            .override_global("CONSTANTS", &constants[..], true)
            .override_global("HOST_CONSTANTS", &own[..], true)
            .map_max_entries("EVENTS", ring_bytes);
        shrink(&mut loader, maps);
        let mut ebpf = loader.load(OBJECT).map_err(|error| explain(&error))?;
        let probes = Self {
            ring: Ring::open(&mut ebpf)?,
            ring_bytes,
            polled_at: Instant::now(),
            fill_time: Duration::MAX,
            processes: take_map(&mut ebpf, "PROCESSES")?,
            interpreters: take_map(&mut ebpf, "INTERPRETERS")?,
            off_cpu_rate: take_map(&mut ebpf, "ODDS")?,
            counters: take_map(&mut ebpf, "COUNTERS")?,
            clock: Vec::new(),
            ebpf,
        };
        Ok((probes, library))
    }

    fn attach_clock(&mut self, frequency: u32) -> Result<(), String> {
        let program: &mut PerfEvent = find(&mut self.ebpf, PROFILER)?;
        program.load().map_err(|error| explain(&error))?;
        self.start_clock(frequency)
    }

    /// Starts sampling with the software clock, which is available on every machine, including VMs, and uses
    /// no hardware counter.
    pub fn start_clock(&mut self, frequency: u32) -> Result<(), String> {
        let cpus = online_cpus().map_err(|(_, error)| error.to_string())?;
        let program: &mut PerfEvent = find(&mut self.ebpf, PROFILER)?;
        let period = SamplePolicy::Period(1_000_000_000 / u64::from(frequency.max(1)));
        let config = PerfEventConfig::Software(SoftwareEvent::CpuClock);
        self.clock = cpus
            .into_iter()
            .map(|cpu| {
                let scope = PerfEventScope::AllProcessesOneCpu { cpu };
                let link = program.attach(config, scope, period, false).and_then(|id| program.take_link(id));
                link.map(|link| Box::new(link) as Link).map_err(|error| explain(&error))
            })
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Stops sampling immediately, leaving everything else in place.
    pub fn stop_clock(&mut self) {
        self.clock.clear();
    }

    /// Passes pending records to `each`, up to a limit, and returns their count.
    pub fn poll(&mut self, each: &mut dyn FnMut(&[u8])) -> usize {
        let (mut taken, mut bytes) = (0, 1);
        while taken < RECORDS_MAX
            && let Some(record) = self.ring.next()
        {
            each(&record);
            (taken, bytes) = (taken + 1, bytes + record.len() as u32);
        }
        let passed = std::mem::replace(&mut self.polled_at, Instant::now()).elapsed();
        self.fill_time = passed.saturating_mul(self.ring_bytes) / bytes;
        taken
    }

    /// When to poll again, so that the ring buffer stays below the half at which stacks are no longer copied.
    pub fn poll_interval_max(&self) -> Duration {
        (self.fill_time / 3).max(POLL_INTERVAL_MIN)
    }

    /// See [`super::Probes::wait`].
    pub fn wait(&mut self, time: Duration) {
        self.ring.wait(time);
    }

    /// See [`super::Probes::set_process_verdict`].
    pub fn set_process_verdict(&mut self, pid: u32, verdict: Option<Verdict>) {
        let result = match verdict {
            Some(verdict) => self.processes.insert(&pid, &verdict.number(), 0),
            None => self.processes.remove(&pid),
        };
        if let Err(error) = result {
            tracing::debug!(%error, pid, "failed to set process verdict");
        }
    }

    /// Makes the samples of a process include its Python frames.
    pub fn set_interpreter(&mut self, pid: u32, interpreter: python::Interpreter) {
        if let Err(error) = self.interpreters.insert(&pid, &interpreter, 0) {
            tracing::debug!(%error, pid, "failed to register a Python interpreter");
        }
    }

    /// Sets the probability of reporting a wait, as a fraction of 2^32.
    pub fn set_off_cpu_rate(&mut self, off_cpu_rate: u32) {
        if let Err(error) = self.off_cpu_rate.set(0, &off_cpu_rate, 0) {
            tracing::debug!(%error, "failed to set off-CPU sampling rate");
        }
    }

    /// Records dropped because the ring buffer was full.
    pub fn dropped(&self) -> u64 {
        sum(&self.counters, counter::DROPPED)
    }

    /// Kernel IDs of the loaded programs.
    pub fn program_ids(&self) -> Vec<u32> {
        other_agents::ids(&self.ebpf)
    }

    /// Number of instructions that the verifier checked for each program.
    pub fn verified(&self) -> Vec<VerifierStats> {
        costs::verified(&self.ebpf)
    }
}

/// Attaches one part of a group. The last argument is the sampling frequency.
type Attach = fn(&mut HostProbes, &Btf, u32) -> Result<(), String>;

/// Tries to attach each enabled part. Returns the group if at least one works.
fn attach_all<const PARTS: usize>(
    loaded: Result<(HostProbes, Btf), String>,
    parts: [(bool, &'static str, &'static str, Attach); PARTS],
    frequency: u32,
) -> (Option<HostProbes>, Vec<Capability>) {
    let mut report = Vec::new();
    let mut loaded = loaded;
    let mut works = false;
    for (is_wanted, name, lost, attach) in parts {
        if !is_wanted {
            continue;
        }
        let problem = match &mut loaded {
            Ok((probes, btf)) => attach(probes, btf, frequency).err(),
            Err(problem) => Some(problem.clone()),
        };
        works |= problem.is_none();
        report.push(Capability { name, problem, lost });
    }
    (loaded.ok().filter(|_| works).map(|(probes, _)| probes), report)
}

/// Whether another agent samples stacks or reports process events on this host. If this agent has programs
/// loaded, only an agent with lower program IDs counts, so that one of two agents starting simultaneously
/// wins.
pub fn is_in_use(own: &[u32]) -> bool {
    let first = own.iter().min().copied().unwrap_or(u32::MAX);
    other_agents::matching_program(&[PROFILER, PROCESS_EXIT_PROGRAM], own, first).is_some()
}

/// System call numbers of pread64, pwrite64, preadv, pwritev, preadv2, pwritev2, fsync, fdatasync.
#[cfg(target_arch = "x86_64")]
const FILE_CALLS: [u32; 8] = [17, 18, 295, 296, 327, 328, 74, 75];
#[cfg(target_arch = "aarch64")]
const FILE_CALLS: [u32; 8] = [67, 68, 69, 70, 286, 287, 82, 83];

/// Builds the programs' `HOST_CONSTANTS` array.
fn host_constants(types: &Types<'_>, file_latency_us: u32) -> Result<[u32; constant::COUNT], Error> {
    let mut all = [0; constant::COUNT];
    for (index, forms) in FIELDS {
        let mut found = Err(Error::Format("a field has no candidate names"));
        for (structure, field) in forms {
            found = found.or_else(|_| types.offset(structure, field));
        }
        all[index] = found?;
    }
    all[constant::NR_PREAD..][..FILE_CALLS.len()].copy_from_slice(&FILE_CALLS);
    all[constant::FILE_LATENCY_US] = file_latency_us;
    if copies_stacks() {
        all[constant::FRAME_POINTER] = types.offset("pt_regs", "bp")?;
    }
    Ok(all)
}

/// Programs for AArch64 have frame pointers. Access to a task's registers came with cookies, in Linux 5.15.
pub(crate) fn copies_stacks() -> bool {
    cfg!(target_arch = "x86_64") && super::uprobes::has_cookies()
}

/// The kernel field for each constant. If a field was renamed, the first name that exists is used.
const FIELDS: [(usize, &[(&str, &str)]); 20] = [
    (constant::TASK_PID, &[("task_struct", "pid")]),
    (constant::TASK_TGID, &[("task_struct", "tgid")]),
    (constant::TASK_COMM, &[("task_struct", "comm")]),
    (constant::TASK_PARENT, &[("task_struct", "real_parent")]),
    (constant::TASK_EXIT_CODE, &[("task_struct", "exit_code")]),
    (constant::TASK_START_TIME, &[("task_struct", "start_time")]),
    (constant::TASK_MM, &[("task_struct", "mm")]),
    (constant::TASK_STATE, &[("task_struct", "__state"), ("task_struct", "state")]),
    (constant::TASK_SIGNAL, &[("task_struct", "signal")]),
    (
        constant::TASK_THREAD_POINTER,
        &[("task_struct", "thread.fsbase"), ("task_struct", "thread.uw.tp_value")],
    ),
    (constant::SIGNAL_LIVE, &[("signal_struct", "live")]),
    (constant::BPRM_FILENAME, &[("linux_binprm", "filename")]),
    (constant::FILE_DENTRY, &[("file", "f_path.dentry")]),
    (constant::FILE_MOUNT, &[("file", "f_path.mnt")]),
    (constant::DENTRY_PARENT, &[("dentry", "d_parent")]),
    (constant::DENTRY_NAME, &[("dentry", "d_name.name")]),
    (constant::VFSMOUNT_ROOT, &[("vfsmount", "mnt_root")]),
    (constant::MOUNT_VFSMOUNT, &[("mount", "mnt")]),
    (constant::MOUNT_PARENT, &[("mount", "mnt_parent")]),
    (constant::MOUNT_MOUNTPOINT, &[("mount", "mnt_mountpoint")]),
];
