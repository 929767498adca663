//! Loads and attaches the eBPF programs and reads their records. Only this module uses the eBPF library
//! (aya).
//!
//! Kernel support is detected by loading programs, never from the kernel version, and the best mechanism is
//! tried first ([`HookMode`]). All programs are held by this process's file descriptors, so the kernel
//! removes them however the process exits. The records are interpreted in `events` and `sockets`.

mod btf;
mod capability;
mod constants;
mod costs;
pub mod host;
mod loopback;
mod maps;
mod other_agents;
mod ring;
mod tracepoints;
mod uprobes;
mod verdicts;

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use aya::{
    Btf, Ebpf, EbpfLoader,
    maps::{Array, HashMap, MapData, PerCpuArray},
};
use bpf_abi::counter;

pub use self::capability::Capability;
pub use self::costs::{ProgramCost, RunTimeMeter, VerifierStats, program_costs};

use self::btf::Types;
use self::capability::{
    ALL_LOST, GO, GO_FIRST, GO_FIRST_LOST, GO_LOST, IO_URING, IO_URING_LOST, JAVA, JAVA_LOST, PYTHON,
    PYTHON_LOST, RUST, RUST_LOST, TLS, TLS_LOST, TOKIO, TOKIO_LOST, explain,
};
pub use self::loopback::Loopback;
use self::maps::{sum, take_map};
pub use self::other_agents::{OtherAgent, holder, loaded_program_ids};
use self::ring::Ring;
use self::tracepoints::{Link, trace_btf, trace_raw};
use self::uprobes::Uprobes;
pub use self::verdicts::Verdict;
use self::verdicts::{SAMPLED_WORDS, WISH_WORDS, set_rules};
use crate::{clock, config};

/// The eBPF programs, built by `./dev bpf` from `bpf/probes`.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../bpf/object/probes.o");

/// Maximum number of records per read, so that the thread's other work is not starved.
pub const RECORDS_MAX: usize = 16_384;

/// Result of polling the ring buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingPoll {
    pub records: usize,
    /// All records before this time (monotonic, nanoseconds) have been read. `None` while more are pending.
    pub seen_until: Option<u64>,
}

/// Configures what the eBPF programs observe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Ring buffer size; a power of two.
    pub ring_bytes: u32,
    /// Maximum payload bytes to copy per transfer.
    pub payload_max: u32,
    pub excluded_ports: Vec<u16>,
    /// If not empty, only traffic from or to these ports is observed.
    pub only_ports: Vec<u16>,
    /// Whether only processes with [`Verdict::Listed`] are observed.
    pub only_listed: bool,
    /// If not empty, only the programs and libraries of processes with these names are probed.
    pub only_processes: Vec<String>,
    /// The executables of processes with these names are not probed, nor are the libraries in them.
    pub excluded_processes: Vec<String>,
    /// The Java agent is loaded into JVMs with these names.
    pub java_agent: Vec<String>,
    /// The Node.js agent is loaded into processes with these names.
    pub nodejs_agent: Vec<String>,
    /// Whether to probe TLS libraries for plaintext.
    pub tls: bool,
    /// The first mechanism to try.
    pub first_hook_mode: HookMode,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            ring_bytes: 8 << 20,
            payload_max: 256 << 10,
            excluded_ports: Vec::new(),
            only_ports: Vec::new(),
            only_listed: false,
            only_processes: Vec::new(),
            excluded_processes: Vec::new(),
            java_agent: Vec::new(),
            nodejs_agent: Vec::new(),
            tls: true,
            first_hook_mode: HookMode::SocketLayer,
        }
    }
}

impl Settings {
    /// Builds the settings from the configuration file.
    pub fn new(config: &config::Ebpf, excluded_ports: Vec<u16>) -> Self {
        let config::Ebpf {
            enabled: _,
            tls,
            payload_max,
            ring,
            sockets_max: _,
            only_ports,
            only_processes,
            excluded_processes,
            java_agent,
            nodejs_agent,
        } = config;
        let default = Self::default();
        Self {
            ring_bytes: u32::try_from(ring.0).unwrap_or(default.ring_bytes),
            payload_max: u32::try_from(payload_max.0).unwrap_or(default.payload_max),
            excluded_ports,
            only_ports: only_ports.clone(),
            only_listed: !only_processes.is_empty(),
            only_processes: only_processes.clone(),
            excluded_processes: excluded_processes.clone(),
            java_agent: java_agent.clone(),
            nodejs_agent: nodejs_agent.clone(),
            tls: *tls,
            first_hook_mode: default.first_hook_mode,
        }
    }
}

/// Mechanisms for observing socket data, best first. If none works, only packet capture remains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookMode {
    /// Socket-layer tracepoints. Other system calls are not slowed down.
    SocketLayer,
    /// Exit of every system call.
    SyscallExit,
    /// Entry and exit of every system call, for kernels whose tracepoints cannot use BTF.
    SyscallEnterExit,
}

impl HookMode {
    /// All mechanisms, in the order in which they are tried.
    pub const ALL: [Self; 3] = [Self::SocketLayer, Self::SyscallExit, Self::SyscallEnterExit];

    pub fn name(self) -> &'static str {
        match self {
            Self::SocketLayer => "socket tracepoints (sock_send_length, sock_recv_length)",
            Self::SyscallExit => "system call exit (sys_exit)",
            Self::SyscallEnterExit => "system call entry and exit (raw sys_enter, sys_exit)",
        }
    }

    /// The cost of falling back from this mechanism to the next.
    fn lost(self) -> &'static str {
        match self {
            Self::SocketLayer => {
                "the agent hooks the exit of every system call instead, which costs about 0.1 us each"
            }
            Self::SyscallExit => "the agent also hooks system call entry, which costs about twice as much",
            Self::SyscallEnterExit => ALL_LOST,
        }
    }
}

/// What the probes have missed since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    /// Records dropped because the ring buffer was full.
    pub dropped: u64,
    /// Transfers whose bytes could not be read.
    pub unseen: u64,
    /// Transfers on non-stream Unix sockets, which are not supported.
    pub unix_datagrams: u64,
    /// io_uring submissions on kernels that do not expose which of them are transfers.
    pub submitted: u64,
    /// Long transfers of which only the start and end were copied, because the ring buffer was filling up.
    pub shortened: u64,
    /// Go programs that cannot be probed.
    pub unseen_go: u64,
}

/// The loaded eBPF programs.
pub struct Probes {
    ebpf: Ebpf,
    ring: Ring,
    sockets: HashMap<MapData, u64, [u32; WISH_WORDS]>,
    brief: HashMap<MapData, u64, u32>,
    processes: HashMap<MapData, u32, u32>,
    sampled: Array<MapData, [u32; SAMPLED_WORDS]>,
    sample: Array<MapData, u32>,
    counters: PerCpuArray<MapData, u64>,
    lost: HashMap<MapData, [u64; 2], u32>,
    /// Unix sockets whose path has been reported.
    named: HashMap<MapData, u64, u64>,
    hook_mode: HookMode,
    /// Links of the programs that run on every transfer; empty while paused.
    transfers: Vec<Link>,
    uprobes: Option<Uprobes>,
    /// Processes for which thread wakeups are reported. `None` if the kernel does not support this.
    thread_pools: Option<HashMap<MapData, u32, u8>>,
    /// Attached only once such a process exists, because it runs on every thread wakeup.
    wakes: Option<Link>,
}

impl Probes {
    /// Tries each mechanism in order. Reports whether each capability works, even if no probes could be
    /// loaded.
    pub fn open(settings: &Settings) -> (Option<Self>, Vec<Capability>) {
        let mut report = Vec::new();
        // Kernels before 5.11 charge maps against this limit. If it cannot be raised, loading fails with an
        // error message.
        let unlimited = rustix::process::Rlimit { current: None, maximum: None };
        rustix::process::setrlimit(rustix::process::Resource::Memlock, unlimited).ok();
        let btf = match kernel_types() {
            Ok(btf) => btf,
            Err(problem) => {
                report.push(Capability {
                    name: "kernel types (BTF)",
                    problem: Some(problem),
                    lost: ALL_LOST,
                });
                return (None, report);
            }
        };
        let mut found = None;
        for hook_mode in
            HookMode::ALL.into_iter().skip_while(|hook_mode| *hook_mode != settings.first_hook_mode)
        {
            let result = Self::load(settings, hook_mode, &btf);
            let problem = result.as_ref().err().cloned();
            report.push(Capability { name: hook_mode.name(), problem, lost: hook_mode.lost() });
            found = result.ok();
            if found.is_some() {
                break;
            }
        }
        let Some((mut probes, problems)) = found else { return (None, report) };
        let problem = Types::parse(&btf.bytes).and_then(|types| constants::unix(&types)).err();
        report.push(Capability {
            name: "Unix stream sockets",
            problem: problem.map(|error| error.to_string()),
            lost: "requests over Unix sockets are not observed",
        });
        let problem = match probes.hook_mode {
            HookMode::SocketLayer => {
                trace_btf(&mut probes.ebpf, "uring_submits", "io_uring_submit_req", &btf.library).err()
            }
            HookMode::SyscallExit | HookMode::SyscallEnterExit => {
                Some("requires the socket tracepoints".to_owned())
            }
        };
        report.push(Capability { name: IO_URING, problem, lost: IO_URING_LOST });
        probes.attach_threads(&btf.library, &mut report);
        probes.load_wakes(&btf.library, &mut report);
        let inside = [
            (TLS, TLS_LOST),
            (GO, GO_LOST),
            (TOKIO, TOKIO_LOST),
            (RUST, RUST_LOST),
            (PYTHON, PYTHON_LOST),
            (JAVA, JAVA_LOST),
        ];
        for ((name, lost), problem) in inside.into_iter().zip(problems) {
            report.push(Capability { name, problem, lost });
        }
        let problem = (!uprobes::has_cookies()).then(|| "BPF cookies require Linux 5.15".to_owned());
        report.push(Capability { name: GO_FIRST, problem, lost: GO_FIRST_LOST });
        (Some(probes), report)
    }

    /// The second value holds the reasons why each group of uprobes fails ([`Uprobes::load`]).
    fn load(
        settings: &Settings,
        hook_mode: HookMode,
        btf: &KernelTypes,
    ) -> Result<(Self, [Option<String>; 6]), String> {
        let by_address = hook_mode != HookMode::SocketLayer;
        let constants = Types::parse(&btf.bytes)
            .and_then(|types| constants::constants(&types, settings, std::process::id(), by_address))
            .map_err(|error| error.to_string())?;
        let go_registers = constants::go_registers(uprobes::has_cookies());
        let (excluded, included) =
            (constants::port_set(&settings.excluded_ports), constants::port_set(&settings.only_ports));
        let mut ebpf = EbpfLoader::new()
            .btf(&btf.library)
            .override_global("CONSTANTS", &constants[..], true)
            .override_global("EXCLUDED_PORTS", &excluded[..], true)
            .override_global("INCLUDED_PORTS", &included[..], true)
            .override_global("GO_REGISTERS", &go_registers[..], true)
            .map_max_entries("EVENTS", settings.ring_bytes)
            .load(OBJECT)
            .map_err(|error| explain(&error))?;
        tracepoints::load(&mut ebpf, hook_mode, &btf.library)?;
        let (uprobes, problems) = match Uprobes::load(&mut ebpf, settings) {
            Ok((uprobes, problems)) => (Some(uprobes), problems),
            Err(problem) => (None, [(); 6].map(|()| Some(problem.clone()))),
        };
        let transfers = tracepoints::transfers(&mut ebpf, hook_mode)?;
        set_rules(&mut ebpf)?;
        let probes = Self {
            ring: Ring::open(&mut ebpf)?,
            sockets: take_map(&mut ebpf, "SOCKETS")?,
            brief: take_map(&mut ebpf, "BRIEF")?,
            processes: take_map(&mut ebpf, "PROCESSES")?,
            sampled: take_map(&mut ebpf, "SAMPLED")?,
            sample: take_map(&mut ebpf, "SAMPLE")?,
            counters: take_map(&mut ebpf, "COUNTERS")?,
            lost: take_map(&mut ebpf, "LOST")?,
            named: take_map(&mut ebpf, "NAMED")?,
            ebpf,
            hook_mode,
            transfers,
            uprobes,
            thread_pools: None,
            wakes: None,
        };
        Ok((probes, problems))
    }

    fn attach_threads(&mut self, btf: &Btf, report: &mut Vec<Capability>) {
        let ebpf = &mut self.ebpf;
        let result = match self.hook_mode {
            HookMode::SocketLayer | HookMode::SyscallExit => {
                trace_btf(ebpf, "thread_exit", "sched_process_exit", btf)
                    .and_then(|()| trace_btf(ebpf, "exec", "sched_process_exec", btf))
            }
            HookMode::SyscallEnterExit => trace_raw(ebpf, "thread_exit_raw", "sched_process_exit")
                .and_then(|()| trace_raw(ebpf, "exec_raw", "sched_process_exec")),
        };
        report.push(Capability {
            name: "thread exit and exec (sched_process_exit, sched_process_exec)",
            problem: result.err(),
            lost: "memory for exited threads is freed later, and TLS libraries of new programs are detected \
                 up to a second later",
        });
    }

    fn load_wakes(&mut self, btf: &Btf, report: &mut Vec<Capability>) {
        let loaded = tracepoints::load_btf(&mut self.ebpf, "wakes", "sched_waking", btf)
            .and_then(|()| take_map(&mut self.ebpf, "THREAD_POOLS"));
        let problem = loaded.as_ref().err().cloned();
        self.thread_pools = loaded.ok();
        report.push(Capability {
            name: "work handoff between threads (sched_waking)",
            problem,
            lost: "work done by a thread pool is not linked to its request",
        });
    }

    /// Starts reporting thread wakeups for this process.
    pub fn watch_thread_pool(&mut self, pid: u32) {
        let Some(pools) = &mut self.thread_pools else { return };
        let result = pools.insert(&pid, &1, 0).map_err(|error| explain(&error)).and_then(|()| {
            if self.wakes.is_none() {
                self.wakes = Some(tracepoints::link_btf(&mut self.ebpf, "wakes")?);
            }
            Ok(())
        });
        if let Err(error) = result {
            tracing::debug!(error, pid, "failed to watch thread pool");
        }
    }

    pub fn hook_mode(&self) -> HookMode {
        self.hook_mode
    }

    /// Immediately detaches the programs that run on every transfer. All state is kept.
    pub fn pause(&mut self) {
        self.transfers.clear();
        self.wakes = None;
    }

    pub fn is_paused(&self) -> bool {
        self.transfers.is_empty()
    }

    /// Undoes [`pause`](Self::pause). If this fails, the programs must be reloaded.
    pub fn resume(&mut self) -> Result<(), String> {
        self.transfers = tracepoints::transfers(&mut self.ebpf, self.hook_mode)?;
        Ok(())
    }

    /// Passes pending records to `each`, up to a limit or until `each` breaks.
    pub fn poll(&mut self, each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> RingPoll {
        let began_ns = clock::monotonic_ns();
        for records in 0..RECORDS_MAX {
            let Some(record) = self.ring.next() else {
                return RingPoll { records, seen_until: Some(began_ns) };
            };
            if each(&record).is_break() {
                return RingPoll { records: records + 1, seen_until: None };
            }
        }
        RingPoll { records: RECORDS_MAX, seen_until: None }
    }

    /// Waits for at most `time` until there are many records or an urgent one.
    pub fn wait(&mut self, time: Duration) {
        self.ring.wait(time);
    }

    /// Handles an exec: schedules a scan of the process's libraries.
    pub fn on_exec(&mut self, pid: u32, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.on_exec(pid, now_ms);
        }
    }

    /// Records that a process is using a new socket.
    pub fn on_new_socket(&mut self, pid: u32, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.on_new_socket(pid, now_ms);
        }
    }

    /// Records that no probe reported the plaintext of a process's TLS connection.
    pub fn on_unseen_tls(&mut self, pid: u32, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.on_unseen_tls(pid, now_ms);
        }
    }

    /// Returns those of these processes that turned out to have no TLS functions that can be probed. For the
    /// others, the probes were only late.
    pub fn take_unprobeable(&mut self) -> Vec<u32> {
        self.uprobes.as_mut().map(Uprobes::take_unprobeable).unwrap_or_default()
    }

    /// Continues the incremental search for executables and libraries to probe. `now_ms` is monotonic.
    pub fn search_libraries(&mut self, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.search(&mut self.ebpf, now_ms);
        }
    }

    /// Whether the search has pending work.
    pub fn is_searching(&self, now_ms: u64) -> bool {
        self.uprobes.as_ref().is_some_and(|uprobes| uprobes.is_searching(now_ms))
    }

    /// The probed files, each with its number of probes and of file descriptors holding them.
    pub fn probed_files(&self) -> impl Iterator<Item = (&Path, usize, usize)> {
        self.uprobes.iter().flat_map(Uprobes::probed)
    }

    /// Whether any of the process's files is probed.
    pub fn has_uprobes(&self, pid: u32) -> bool {
        self.uprobes.as_ref().is_some_and(|uprobes| uprobes.has_uprobes(pid))
    }

    /// Like [`open`](Self::open), but fails if another agent has its programs loaded, because both would
    /// report the same events.
    pub fn open_exclusive(settings: &Settings) -> Result<(Option<Self>, Vec<Capability>), OtherAgent> {
        if let Some(other_agent) = OtherAgent::find() {
            return Err(other_agent);
        }
        let (probes, report) = Self::open(settings);
        // If two agents start simultaneously, the one with the lower program IDs wins.
        let own = probes.as_ref().map(Self::program_ids).unwrap_or_default();
        match own.iter().min().and_then(|first| other_agents::find(&own, *first)) {
            Some(other_agent) => Err(other_agent),
            None => Ok((probes, report)),
        }
    }

    /// Kernel IDs of the loaded programs.
    pub fn program_ids(&self) -> Vec<u32> {
        let inside = self.uprobes.iter().flat_map(Uprobes::program_ids);
        other_agents::ids(&self.ebpf).into_iter().chain(inside).collect()
    }

    /// Number of instructions that the verifier checked for each program.
    pub fn verified(&self) -> Vec<VerifierStats> {
        let inside = self.uprobes.iter().flat_map(Uprobes::verified);
        costs::verified(&self.ebpf).into_iter().chain(inside).collect()
    }

    /// Returns the sockets (paired with 0) and TLS sessions (paired with their process) that lost records
    /// since the last call.
    pub fn take_lost(&mut self) -> Vec<[u64; 2]> {
        let lost: Vec<[u64; 2]> = self.lost.keys().flatten().collect();
        for key in &lost {
            // Only user space removes entries.
            self.lost.remove(key).ok();
        }
        lost
    }

    pub fn losses(&self) -> Losses {
        Losses {
            dropped: sum(&self.counters, counter::DROPPED),
            unseen: sum(&self.counters, counter::UNSEEN),
            unix_datagrams: sum(&self.counters, counter::UNIX_DATAGRAMS),
            submitted: sum(&self.counters, counter::SUBMITTED),
            shortened: sum(&self.counters, counter::SHORTENED),
            unseen_go: self.uprobes.as_ref().map_or(0, Uprobes::unseen_go),
        }
    }
}

struct KernelTypes {
    bytes: Vec<u8>,
    library: Btf,
}

fn kernel_types() -> Result<KernelTypes, String> {
    const PATH: &str = "/sys/kernel/btf/vmlinux";
    let bytes = std::fs::read(PATH)
        .map_err(|error| format!("{PATH}: {error} (requires a kernel with CONFIG_DEBUG_INFO_BTF)"))?;
    let library = Btf::parse(&bytes, aya::Endianness::default()).map_err(|error| explain(&error))?;
    Ok(KernelTypes { bytes, library })
}
