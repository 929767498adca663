//! Loads the eBPF programs into the kernel, attaches them, and reads their records. Only these files use the
//! library for eBPF (aya).
//!
//! What a kernel supports is found out by loading, never by its version, and the best way is tried first
//! ([`Step`]). All programs are held by file descriptors of this process, so the kernel removes them when it
//! ends, however it ends. Leaves out: what the records mean (`events`, `sockets`).

mod binary;
mod btf;
mod capability;
mod constants;
mod costs;
mod file_leases;
pub mod host;
mod loopback;
mod mapped_files;
mod maps;
mod other_agents;
mod probed_file;
mod ring;
mod tracepoints;
mod uprobe_multi;
mod uprobes;
mod verdicts;
mod worker_threads;

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use aya::{
    Btf, Ebpf, EbpfLoader,
    maps::{Array, HashMap, MapData, PerCpuArray},
};
use bpf_abi::counter;

pub use self::capability::Capability;
pub use self::costs::{ProgramCost, RunTime, Verified, program_costs};

use self::btf::Types;
use self::capability::{
    ALL_LOST, GO, GO_FIRST, GO_FIRST_LOST, GO_LOST, IO_URING, IO_URING_LOST, RUST, RUST_LOST, TLS, TLS_LOST,
    TOKIO, TOKIO_LOST, explain,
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
static OBJECT: &[u8] = aya::include_bytes_aligned!("../../bpf/object/probes.o");

/// Most records to read at once, so that the thread's other work does not wait too long.
pub const RECORDS_MAX: usize = 16_384;

/// How much was read from the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    pub records: usize,
    /// All records from before this time (monotonic, nanoseconds) have been read; none while more are
    /// waiting.
    pub seen_until: Option<u64>,
}

/// What the programs look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Memory for records that wait to be read; a power of two.
    pub ring_bytes: u32,
    /// Most bytes of payload to copy of one transfer.
    pub payload_max: u32,
    pub excluded_ports: Vec<u16>,
    /// If not empty, only traffic from or to these ports is seen.
    pub only_ports: Vec<u16>,
    /// Whether only processes with [`Verdict::Listed`] are seen.
    pub only_listed: bool,
    /// If not empty, only the programs and libraries of processes with these names are probed.
    pub only_processes: Vec<String>,
    /// The programs of processes with these names are not probed, nor the libraries in them.
    pub excluded_processes: Vec<String>,
    /// Whether to probe TLS libraries for plain text.
    pub tls: bool,
    /// The first step to try.
    pub first_step: Step,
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
            tls: true,
            first_step: Step::SocketLayer,
        }
    }
}

impl Settings {
    /// The settings of the configuration file.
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
            tls: *tls,
            first_step: default.first_step,
        }
    }
}

/// Ways to see the data of sockets, best first. If none works, only packets are left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Tracepoints of the socket layer. Other system calls are not slowed down.
    SocketLayer,
    /// The end of every system call.
    CallEnd,
    /// Beginning and end of every system call, for kernels where tracepoints cannot use the kernel's types.
    CallBoth,
}

impl Step {
    /// In the order in which they are tried.
    pub const ALL: [Self; 3] = [Self::SocketLayer, Self::CallEnd, Self::CallBoth];

    pub fn name(self) -> &'static str {
        match self {
            Self::SocketLayer => "socket tracepoints (sock_send_length, sock_recv_length)",
            Self::CallEnd => "end of system calls (sys_exit)",
            Self::CallBoth => "beginning and end of system calls (raw sys_enter, sys_exit)",
        }
    }

    /// What it costs if this step does not work and the next one is taken.
    fn lost(self) -> &'static str {
        match self {
            Self::SocketLayer => {
                "the agent uses the end of every system call instead, which costs about 0.1 us each"
            }
            Self::CallEnd => "the agent also uses their beginning, which costs about twice as much",
            Self::CallBoth => ALL_LOST,
        }
    }
}

/// What the probes could not see since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    /// Records for which the ring had no room.
    pub dropped: u64,
    /// Transfers whose bytes could not be read.
    pub unseen: u64,
    /// Transfers of Unix sockets other than streams, which are not supported.
    pub unix_datagrams: u64,
    /// Operations given to io_uring, on kernels that do not show which of them are transfers.
    pub submitted: u64,
    /// Long transfers of which only the ends were copied, because the ring was filling up.
    pub shortened: u64,
    /// Programs in Go that cannot be probed.
    pub unseen_go: u64,
}

/// The loaded programs.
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
    /// Unix sockets whose path was reported.
    named: HashMap<MapData, u64, u64>,
    step: Step,
    /// Attachments of the programs that run with each transfer; empty while paused.
    transfers: Vec<Link>,
    uprobes: Option<Uprobes>,
    /// Processes of which it is told which thread wakes which. None where the kernel cannot tell.
    thread_pools: Option<HashMap<MapData, u32, u8>>,
    /// Attached once there is such a process, because it runs whenever any thread is woken.
    wakes: Option<Link>,
}

impl Probes {
    /// Tries the steps in order. Reports for each ability whether it works, even if there are no probes in
    /// the end.
    pub fn open(settings: &Settings) -> (Option<Self>, Vec<Capability>) {
        let mut report = Vec::new();
        // Kernels before 5.11 count maps against this limit. If it may not be raised, loading fails with a
        // message.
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
        for step in Step::ALL.into_iter().skip_while(|step| *step != settings.first_step) {
            let result = Self::load(settings, step, &btf);
            let problem = result.as_ref().err().cloned();
            report.push(Capability { name: step.name(), problem, lost: step.lost() });
            found = result.ok();
            if found.is_some() {
                break;
            }
        }
        let Some((mut probes, problems)) = found else { return (None, report) };
        let problem = Types::parse(&btf.bytes).and_then(|types| constants::unix(&types)).err();
        report.push(Capability {
            name: "streams of Unix sockets",
            problem: problem.map(|error| error.to_string()),
            lost: "requests over Unix sockets are not seen",
        });
        let problem = match probes.step {
            Step::SocketLayer => {
                trace_btf(&mut probes.ebpf, "uring_submits", "io_uring_submit_req", &btf.library).err()
            }
            Step::CallEnd | Step::CallBoth => Some("only the socket tracepoints report it".to_owned()),
        };
        report.push(Capability { name: IO_URING, problem, lost: IO_URING_LOST });
        probes.attach_threads(&btf.library, &mut report);
        probes.load_wakes(&btf.library, &mut report);
        let inside = [(TLS, TLS_LOST), (GO, GO_LOST), (TOKIO, TOKIO_LOST), (RUST, RUST_LOST)];
        for ((name, lost), problem) in inside.into_iter().zip(problems) {
            report.push(Capability { name, problem, lost });
        }
        let problem =
            (!uprobes::has_cookies()).then(|| "probes carry no numbers before Linux 5.15".to_owned());
        report.push(Capability { name: GO_FIRST, problem, lost: GO_FIRST_LOST });
        (Some(probes), report)
    }

    /// The second result says why probes inside programs do not work: TLS libraries, Go, tokio, rustls.
    fn load(
        settings: &Settings,
        step: Step,
        btf: &KernelTypes,
    ) -> Result<(Self, [Option<String>; 4]), String> {
        let by_address = step != Step::SocketLayer;
        let constants = Types::parse(&btf.bytes)
            .and_then(|types| constants::constants(&types, settings, std::process::id(), by_address))
            .map_err(|error| error.to_string())?;
        let go_registers = constants::go_registers(uprobes::has_cookies());
        let (excluded, included) =
            (constants::port_set(&settings.excluded_ports), constants::port_set(&settings.only_ports));
        let mut ebpf = EbpfLoader::new()
            .btf(Some(&btf.library))
            .override_global("CONSTANTS", &constants[..], true)
            .override_global("EXCLUDED_PORTS", &excluded[..], true)
            .override_global("INCLUDED_PORTS", &included[..], true)
            .override_global("GO_REGISTERS", &go_registers[..], true)
            .map_max_entries("EVENTS", settings.ring_bytes)
            .load(OBJECT)
            .map_err(|error| explain(&error))?;
        tracepoints::load(&mut ebpf, step, &btf.library)?;
        let (uprobes, problems) = match Uprobes::load(&mut ebpf, settings) {
            Ok((uprobes, [go, tokio, rust])) => (Some(uprobes), [None, go, tokio, rust]),
            Err(problem) => (None, [(); 4].map(|()| Some(problem.clone()))),
        };
        let transfers = tracepoints::transfers(&mut ebpf, step)?;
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
            step,
            transfers,
            uprobes,
            thread_pools: None,
            wakes: None,
        };
        Ok((probes, problems))
    }

    fn attach_threads(&mut self, btf: &Btf, report: &mut Vec<Capability>) {
        let ebpf = &mut self.ebpf;
        let result = match self.step {
            Step::SocketLayer | Step::CallEnd => trace_btf(ebpf, "thread_exit", "sched_process_exit", btf)
                .and_then(|()| trace_btf(ebpf, "exec", "sched_process_exec", btf)),
            Step::CallBoth => trace_raw(ebpf, "thread_exit_raw", "sched_process_exit")
                .and_then(|()| trace_raw(ebpf, "exec_raw", "sched_process_exec")),
        };
        report.push(Capability {
            name: "ends of threads, new programs (sched_process_exit, sched_process_exec)",
            problem: result.err(),
            lost: "memory for ended threads is freed later, and TLS libraries of new programs are found up \
                to a second later",
        });
    }

    fn load_wakes(&mut self, btf: &Btf, report: &mut Vec<Capability>) {
        let loaded = tracepoints::load_btf(&mut self.ebpf, "wakes", "sched_waking", btf)
            .and_then(|()| take_map(&mut self.ebpf, "THREAD_POOLS"));
        let problem = loaded.as_ref().err().cloned();
        self.thread_pools = loaded.ok();
        report.push(Capability {
            name: "work that threads pass to one another (sched_waking)",
            problem,
            lost: "what a pool of threads does for a request is not linked to it",
        });
    }

    /// From now on it is told which thread of this process wakes which.
    pub fn watch_thread_pool(&mut self, pid: u32) {
        let Some(pools) = &mut self.thread_pools else { return };
        let result = pools.insert(pid, 1, 0).map_err(|error| explain(&error)).and_then(|()| {
            if self.wakes.is_none() {
                self.wakes = Some(tracepoints::link_btf(&mut self.ebpf, "wakes")?);
            }
            Ok(())
        });
        if let Err(error) = result {
            tracing::debug!(error, pid, "failed to watch a pool of threads");
        }
    }

    pub fn step(&self) -> Step {
        self.step
    }

    /// Detaches the programs that run with each transfer, at once. Everything that is known stays.
    pub fn pause(&mut self) {
        self.transfers.clear();
        self.wakes = None;
    }

    pub fn is_paused(&self) -> bool {
        self.transfers.is_empty()
    }

    /// Ends [`pause`](Self::pause). If this fails, the programs must be loaded anew.
    pub fn resume(&mut self) -> Result<(), String> {
        self.transfers = tracepoints::transfers(&mut self.ebpf, self.step)?;
        Ok(())
    }

    /// Hands the waiting records to `each`, up to a limit or until `each` stops it.
    pub fn poll(&mut self, each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Taken {
        let began_ns = clock::monotonic_ns();
        for records in 0..RECORDS_MAX {
            let Some(record) = self.ring.next() else { return Taken { records, seen_until: Some(began_ns) } };
            if each(&record).is_break() {
                return Taken { records: records + 1, seen_until: None };
            }
        }
        Taken { records: RECORDS_MAX, seen_until: None }
    }

    /// Waits until there are many records or an urgent one, but no longer than `time`.
    pub fn wait(&mut self, time: Duration) {
        self.ring.wait(time);
    }

    /// A process has begun to run a program, whose libraries are looked at soon.
    pub fn began(&mut self, pid: u32, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.began(pid, now_ms);
        }
    }

    /// A process uses a new socket.
    pub fn speaks(&mut self, pid: u32, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.speaks(pid, now_ms);
        }
    }

    /// Does a part of the search for programs and libraries to probe. `now_ms` is a clock that never goes
    /// back.
    pub fn search_libraries(&mut self, now_ms: u64) {
        if let Some(uprobes) = &mut self.uprobes {
            uprobes.search(&mut self.ebpf, now_ms);
        }
    }

    /// Whether there is more to search now.
    pub fn is_searching(&self, now_ms: u64) -> bool {
        self.uprobes.as_ref().is_some_and(|uprobes| uprobes.is_searching(now_ms))
    }

    /// The probed files, with the number of probes in each and of file descriptors that hold them.
    pub fn probed_files(&self) -> impl Iterator<Item = (&Path, usize, usize)> {
        self.uprobes.iter().flat_map(Uprobes::probed)
    }

    /// Whether a file of a process is probed.
    pub fn looks_into(&self, pid: u32) -> bool {
        self.uprobes.as_ref().is_some_and(|uprobes| uprobes.looks_into(pid))
    }

    /// Like [`open`](Self::open), unless another agent has its programs in the kernel: both would report
    /// everything twice.
    pub fn open_alone(settings: &Settings) -> Result<(Option<Self>, Vec<Capability>), OtherAgent> {
        if let Some(rival) = OtherAgent::find() {
            return Err(rival);
        }
        let (probes, report) = Self::open(settings);
        // If two agents start at the same moment, the one whose programs have the smaller ids stays.
        let own = probes.as_ref().map(Self::program_ids).unwrap_or_default();
        match own.iter().min().and_then(|first| other_agents::find(&own, *first)) {
            Some(rival) => Err(rival),
            None => Ok((probes, report)),
        }
    }

    /// The kernel's ids of the loaded programs.
    pub fn program_ids(&self) -> Vec<u32> {
        let inside = self.uprobes.iter().flat_map(Uprobes::program_ids);
        other_agents::ids(&self.ebpf).into_iter().chain(inside).collect()
    }

    /// How many instructions of each program the verifier checked.
    pub fn verified(&self) -> Vec<Verified> {
        let inside = self.uprobes.iter().flat_map(Uprobes::verified);
        costs::verified(&self.ebpf).into_iter().chain(inside).collect()
    }

    /// Sockets (with a 0) and TLS sessions (with their process) of which records were lost since the last
    /// call.
    pub fn take_lost(&mut self) -> Vec<[u64; 2]> {
        let lost: Vec<[u64; 2]> = self.lost.keys().flatten().collect();
        for key in &lost {
            // Only this side removes entries.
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
        .map_err(|error| format!("{PATH}: {error} (a kernel with CONFIG_DEBUG_INFO_BTF is needed)"))?;
    let library = Btf::parse(&bytes, object::Endianness::default()).map_err(|error| explain(&error))?;
    Ok(KernelTypes { bytes, library })
}
