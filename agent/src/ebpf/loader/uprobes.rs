//! Manages uprobes in executables and libraries: scans for new files incrementally, probes each file once,
//! and detaches the probes when no process runs the file anymore.

mod binary;
mod file_leases;
mod java_agents;
mod mapped_files;
mod nodejs_agents;
mod probed_file;
mod uprobe_multi;
mod worker_threads;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::LazyLock;

use aya::Ebpf;
use aya::maps::{HashMap as KernelMap, MapData};
use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported, is_perf_link_supported};

use super::costs::VerifierStats;
use super::{Settings, explain};
use crate::host::inventory::{self, OWN_PROGRAMS, is_listed};
use crate::observed::proc;
use binary::BinaryAnalysis;
use java_agents::JavaAgents;
use mapped_files::{FileKey, LoadedBinary};
use nodejs_agents::NodejsAgents;
use probed_file::{PendingDetach, ProbeLinks, ProbedFile, attach};
use uprobe_multi::Programs;
use worker_threads::{AnalyzedFile, WorkerThreads, detach};

/// Processes to scan per step, which takes at most a millisecond.
const PROCESSES_PER_STEP: usize = 8;
/// Files to probe per step. Each has about twenty probes, at 0.1 ms per probe.
const FILES_PER_STEP: usize = 2;
/// How often the process list is read.
const LIST_INTERVAL_MS: u64 = 1_000;
/// A new process loads its libraries one by one, so it is rescanned at these ages.
const RESCAN_AGES_MS: [u64; 6] = [30, 100, 200, 400, 1_000, 3_000];
/// A server takes a while to start listening, so a process without a network socket is rescanned at this
/// interval, up to this age.
const NO_SOCKET_RESCAN_MS: u64 = 1_000;
const NO_SOCKET_AGE_MAX_MS: u64 = 60_000;
/// Rescan interval after that, because a process may load a library late.
const RESCAN_INTERVAL_MS: u64 = 10_000;
/// Maximum number of tracked files. Most of them need no probes.
const FILES_MAX: usize = 16_384;
/// Maximum probe points across all files. Each uses memory in the agent and in the kernel.
const POINTS_MAX: usize = 1 << 17;
/// File descriptor limit to request. Before Linux 6.6, each probe takes one.
const DESCRIPTOR_LIMIT: u64 = 65_536;

/// A tracked process and its files.
struct Process {
    /// When it was first seen running its current executable.
    began_ms: u64,
    /// The files that may be probed for it.
    files: Vec<FileKey>,
    /// The main executable, once the process has a network socket.
    program: Option<FileKey>,
    /// Whether it is registered with the eBPF programs as a Go process.
    is_go: bool,
}

/// The state of a file that some process runs.
enum FileState {
    /// Analysis is in progress.
    Analyzing,
    /// The file needs no probes or cannot be probed.
    Skipped,
    Probed(Box<ProbedFile>),
}

impl FileState {
    fn into_pending_detach(self) -> Option<PendingDetach> {
        match self {
            Self::Analyzing | Self::Skipped => None,
            Self::Probed(file) => Some(file.into_pending_detach()),
        }
    }
}

/// Selects the processes to probe by name. Empty lists select all.
struct ProcessFilter {
    only: Vec<String>,
    excluded: Vec<String>,
}

impl ProcessFilter {
    fn matches_all(&self) -> bool {
        self.only.is_empty() && self.excluded.is_empty()
    }

    fn has(&self, pid: u32) -> bool {
        if self.matches_all() {
            return true;
        }
        let Some(is_in) = name_matcher(pid) else { return false };
        !is_in(&self.excluded) && (self.only.is_empty() || is_in(&self.only))
    }
}

/// Returns a test of whether a configured list names a process, unless that has exited.
fn name_matcher(pid: u32) -> Option<impl Fn(&[String]) -> bool> {
    let process = inventory::process(pid)?;
    let command = proc::text(pid, "comm", 64).unwrap_or_default();
    Some(move |names: &[String]| is_listed(names, &process.name, command.trim_end()))
}

/// All probed files, and the search for new ones.
pub(super) struct Uprobes {
    programs: Programs,
    workers: WorkerThreads,
    go_processes: KernelMap<MapData, u32, u64>,
    filter: ProcessFilter,
    java_agents: JavaAgents,
    nodejs_agents: NodejsAgents,
    processes: HashMap<u32, Process>,
    /// When to scan each process next.
    due: BTreeMap<(u64, u32), ()>,
    listed_ms: Option<u64>,
    files: HashMap<FileKey, FileState>,
    /// Processes with unobserved TLS, and whether each has been scanned since.
    unseen_tls: HashMap<u32, bool>,
    /// Number of files being analyzed.
    waiting: usize,
    is_full: bool,
    unseen_go: u64,
}

/// Since Linux 6.11, a return probe on x86-64 makes the process issue a system call. Until that was exempted
/// from seccomp, a filter that does not know it, such as a container runtime's, crashed the process.
fn filters_return_probes(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>());
    let version = [(); 3].map(|()| numbers.next().and_then(Result::ok).unwrap_or(0));
    matches!(version, [6, 11, _] | [6, 12, 0..=13] | [6, 13, 0..=2])
}

impl Uprobes {
    /// Loads the programs. Call before taking maps out of `ebpf`. The second value holds the reasons why the
    /// probes for TLS libraries, Go, tokio, rustls, Python and the runtime agents do not work.
    pub(super) fn load(ebpf: &mut Ebpf, settings: &Settings) -> Result<(Self, [Option<String>; 6]), String> {
        let mut programs = Programs::open(ebpf, &binary::PROGRAMS)?;
        let parts = [
            &binary::GO_PROGRAMS[..],
            &binary::TOKIO_PROGRAMS[..],
            &binary::RUST_PROGRAMS[..],
            &binary::PYTHON_PROGRAMS[..],
            &binary::RUNTIME_AGENT_PROGRAMS[..],
        ];
        let [go, tokio, rust, python, java] = parts.map(|part| programs.load(ebpf, part).err());
        let java_agents = JavaAgents::new(if java.is_none() { &settings.java_agent } else { &[] });
        let nodejs_agents = NodejsAgents::new(if java.is_none() { &settings.nodejs_agent } else { &[] });
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let problems = if cfg!(target_arch = "x86_64") && filters_return_probes(&release) {
            programs.disable(&binary::PROGRAMS);
            programs.disable(&binary::RUST_PROGRAMS);
            programs.disable(&binary::PYTHON_PROGRAMS);
            let reason = "return probes crash processes that use seccomp: upgrade to Linux 6.12.14 or 6.14";
            let problem = || Some(reason.to_owned());
            [problem(), go, tokio, problem(), problem(), java]
        } else {
            [None, go, tokio, rust, python, java]
        };
        programs.finish_loading();
        let map = ebpf.take_map("GO_PROCESSES").ok_or("map GO_PROCESSES not found in the eBPF object")?;
        raise_descriptor_limit();
        let Settings { tls, only_processes, excluded_processes, .. } = settings;
        let search = Self {
            programs,
            workers: WorkerThreads::start(*tls).map_err(|error| explain(&error))?,
            go_processes: KernelMap::try_from(map).map_err(|error| explain(&error))?,
            filter: ProcessFilter { only: only_processes.clone(), excluded: excluded_processes.clone() },
            java_agents,
            nodejs_agents,
            processes: HashMap::new(),
            due: BTreeMap::new(),
            listed_ms: None,
            files: HashMap::new(),
            unseen_tls: HashMap::new(),
            waiting: 0,
            is_full: false,
            unseen_go: 0,
        };
        Ok((search, problems))
    }

    pub(super) fn has_uprobes(&self, pid: u32) -> bool {
        let files = self.processes.get(&pid).map_or(&[][..], |process| &process.files);
        let states = || files.iter().filter_map(|key| self.files.get(key));
        let is_probed = |state: &FileState| match state {
            FileState::Probed(file) => file.is_probed_in(pid) && !file.analysis.is_auxiliary(),
            FileState::Analyzing | FileState::Skipped => false,
        };
        states().any(is_probed) && !states().any(|state| matches!(state, FileState::Analyzing))
    }

    /// The probed files, each with its number of probes and of file descriptors holding them.
    pub(super) fn probed(&self) -> impl Iterator<Item = (&Path, usize, usize)> {
        self.files.values().filter_map(|state| match state {
            FileState::Probed(file) => {
                Some((file.name.as_path(), file.analysis.points.len(), file.descriptors()))
            }
            FileState::Analyzing | FileState::Skipped => None,
        })
    }

    /// Number of Go programs that cannot be probed.
    pub(super) fn unseen_go(&self) -> u64 {
        self.unseen_go
    }

    pub(super) fn on_exec(&mut self, pid: u32, now_ms: u64) {
        self.untrack(pid);
        self.track(pid, now_ms);
    }

    /// Schedules an immediate scan of a process whose executable was skipped because it had no socket.
    pub(super) fn on_new_socket(&mut self, pid: u32, now_ms: u64) {
        if self.processes.get(&pid).is_some_and(|process| process.program.is_none()) {
            self.scan_at(pid, now_ms);
        }
    }

    /// Schedules an immediate scan of a process that may have loaded a TLS library since the last one.
    pub(super) fn on_unseen_tls(&mut self, pid: u32, now_ms: u64) {
        if self.processes.contains_key(&pid) && self.has_tls_probes(pid) != Some(true) {
            self.unseen_tls.entry(pid).or_default();
            self.scan_at(pid, now_ms);
        }
    }

    pub(super) fn take_unprobeable(&mut self) -> Vec<u32> {
        let scanned = self.unseen_tls.iter().filter(|(_, is_scanned)| **is_scanned);
        let known: Vec<_> = scanned.filter_map(|(pid, _)| Some((*pid, self.has_tls_probes(*pid)?))).collect();
        self.unseen_tls.retain(|pid, _| known.iter().all(|(other, _)| other != pid));
        known.into_iter().filter(|(_, has_probes)| !has_probes).map(|(pid, _)| pid).collect()
    }

    /// Whether a process runs a file with TLS probes. `None` until all of its files have been analyzed.
    fn has_tls_probes(&self, pid: u32) -> Option<bool> {
        let process = self.processes.get(&pid).filter(|process| !process.files.is_empty())?;
        process.files.iter().try_fold(false, |found, key| match self.files.get(key)? {
            FileState::Analyzing => None,
            FileState::Skipped => Some(found),
            FileState::Probed(file) => Some(found || file.analysis.has_tls),
        })
    }

    fn scan_at(&mut self, pid: u32, due_ms: u64) {
        self.due.retain(|(_, other), ()| *other != pid);
        self.due.insert((due_ms, pid), ());
    }

    /// Whether a process scan is due soon or a file is being analyzed.
    pub(super) fn is_searching(&self, now_ms: u64) -> bool {
        let is_due = |((due, _), ()): (&(u64, u32), &())| *due <= now_ms + RESCAN_AGES_MS[0];
        self.waiting > 0 || self.due.first_key_value().is_some_and(is_due)
    }

    /// Runs one step of the search.
    pub(super) fn search(&mut self, ebpf: &mut Ebpf, now_ms: u64) {
        self.release_contended_files();
        if self.listed_ms.is_none_or(|listed| now_ms >= listed + LIST_INTERVAL_MS) {
            let first = self.listed_ms.is_none();
            self.listed_ms = Some(now_ms);
            self.list(now_ms, first);
        }
        for _ in 0..PROCESSES_PER_STEP {
            let Some(((due, pid), ())) = self.due.first_key_value().map(|(key, value)| (*key, *value)) else {
                break;
            };
            if due > now_ms {
                break;
            }
            self.due.remove(&(due, pid));
            self.scan_process(ebpf, pid, now_ms);
        }
        let mut probed = 0;
        while probed < FILES_PER_STEP
            && let Some(examined) = self.workers.next()
        {
            self.waiting = self.waiting.saturating_sub(1);
            probed += usize::from(self.probe(ebpf, examined));
        }
    }

    /// Reconciles the tracked processes with the current process list.
    fn list(&mut self, now_ms: u64, is_first: bool) {
        let here: HashSet<u32> = proc::pids().collect();
        let gone: Vec<u32> = self.processes.keys().filter(|pid| !here.contains(pid)).copied().collect();
        let any_gone = !gone.is_empty();
        for pid in gone {
            self.untrack(pid);
        }
        for pid in here {
            if !self.processes.contains_key(&pid) {
                // Processes older than the agent have already loaded their libraries, so one scan is enough.
                let on_exec = if is_first { now_ms.saturating_sub(RESCAN_INTERVAL_MS) } else { now_ms };
                self.track(pid, on_exec);
            }
        }
        if any_gone {
            self.detach_unused();
        }
    }

    fn track(&mut self, pid: u32, began_ms: u64) {
        let process = Process { began_ms, files: Vec::new(), program: None, is_go: false };
        self.processes.insert(pid, process);
        self.due.insert((began_ms, pid), ());
    }

    fn untrack(&mut self, pid: u32) {
        self.due.retain(|(_, other), ()| *other != pid);
        self.unseen_tls.remove(&pid);
        self.java_agents.remove(pid);
        self.nodejs_agents.remove(pid);
        let Some(process) = self.processes.remove(&pid) else { return };
        if process.is_go {
            // If the eBPF programs see process exits, they have already removed the entry.
            self.go_processes.remove(&pid).ok();
        }
        self.release(pid, &process.files);
    }

    /// Detaches this process's per-process probes from the files.
    fn release(&mut self, pid: u32, files: &[FileKey]) {
        for key in files {
            let Some(FileState::Probed(file)) = self.files.get_mut(key) else { continue };
            let links = file.take(pid);
            if !links.is_empty() {
                self.workers.detach(PendingDetach { links, lease: None });
            }
        }
    }

    fn scan_process(&mut self, ebpf: &mut Ebpf, pid: u32, now_ms: u64) {
        // The agent does not report on itself, and probes would slow it down.
        if pid == std::process::id() {
            return;
        }
        let found = self.files_to_probe(pid);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let is_attaching =
            self.java_agents.step(pid, &found, now_ms) || self.nodejs_agents.step(pid, &found, now_ms);
        let files = found.iter().map(|mapped| mapped.key.clone()).collect();
        let before = std::mem::replace(&mut process.files, files);
        process.program = found.iter().find(|mapped| mapped.is_program).map(|mapped| mapped.key.clone());
        let over: Vec<FileKey> = before.into_iter().filter(|key| !process.files.contains(key)).collect();
        let age = now_ms.saturating_sub(process.began_ms);
        // Spread later scans over the interval by process ID.
        let due = match RESCAN_AGES_MS.iter().find(|young| **young > age) {
            _ if is_attaching => now_ms + java_agents::STEP_INTERVAL_MS,
            Some(young) => process.began_ms + young,
            None if process.program.is_none() && age < NO_SOCKET_AGE_MAX_MS => now_ms + NO_SOCKET_RESCAN_MS,
            None => now_ms + RESCAN_INTERVAL_MS + u64::from(pid % 1_000),
        };
        self.due.insert((due, pid), ());
        self.release(pid, &over);
        for mapped in found {
            self.probe_process(ebpf, &mapped.key, pid);
            self.analyze(mapped, pid);
        }
        self.add_go_process(pid);
        self.unseen_tls.entry(pid).and_modify(|is_scanned| *is_scanned = !is_attaching);
    }

    /// Returns the files of a process that are candidates for probing.
    fn files_to_probe(&self, pid: u32) -> Vec<LoadedBinary> {
        let mut found = mapped_files::of_process(pid);
        // Read the name last, because the process may have just called exec.
        if !self.filter.has(pid) {
            return Vec::new();
        }
        let known = self.processes.get(&pid).and_then(|process| process.program.as_ref());
        found.retain(|LoadedBinary { key, is_program, .. }| {
            !is_program
                || known == Some(key)
                || matches!(self.files.get(key), Some(FileState::Skipped))
                || mapped_files::has_network_socket(pid)
        });
        found
    }

    /// Attaches the probes of a file that is probed per process.
    fn probe_process(&mut self, ebpf: &mut Ebpf, key: &FileKey, pid: u32) {
        let Some(FileState::Probed(file)) = self.files.get_mut(key) else { return };
        let ProbeLinks::PerProcess(links) = &mut file.probes else { return };
        if links.contains_key(&pid) {
            return;
        }
        let links = links.entry(pid).or_default();
        let path = file.lease.path();
        if let Err(problem) = attach(&self.programs, ebpf, &path, &file.analysis, Some(pid), links) {
            tracing::debug!(path = %file.name.display(), pid, problem, "failed to probe process");
        }
    }

    fn analyze(&mut self, mapped: LoadedBinary, pid: u32) {
        // MetaFlow's own programs are not reported, so they need no probes.
        if self.files.contains_key(&mapped.key) || mapped.is_named(&OWN_PROGRAMS) {
            return;
        }
        if self.files.len() >= FILES_MAX {
            if !std::mem::replace(&mut self.is_full, true) {
                tracing::warn!(
                    files = FILES_MAX,
                    "too many executables and libraries: the agent is not analyzing further files"
                );
            }
            return;
        }
        if self.workers.analyze(mapped.key.clone(), pid, mapped.file) {
            self.files.insert(mapped.key, FileState::Analyzing);
            self.waiting += 1;
        }
    }

    /// Returns whether the file had anything to probe.
    fn probe(&mut self, ebpf: &mut Ebpf, AnalyzedFile { key, result }: AnalyzedFile) -> bool {
        if let Ok((BinaryAnalysis { go_problem: Some(problem), .. }, lease)) = &result {
            self.unseen_go += 1;
            let name = lease.file().name();
            tracing::warn!(
                path = %name.display(),
                problem,
                "cannot probe Go program: its TLS traffic is not observed, and its outgoing requests are not \
                 linked to incoming ones"
            );
        }
        let (analysis, lease) = match result {
            Ok(found) if !found.0.points.is_empty() => found,
            // The file is being written, or the process that mapped it has exited. It may be found again
            // later.
            Err(binary::Error::Io(_)) => {
                self.files.remove(&key);
                return false;
            }
            Ok(_) => {
                self.files.insert(key, FileState::Skipped);
                return false;
            }
            Err(problem) => {
                tracing::debug!(%problem, ?key, "failed to analyze file");
                self.files.insert(key, FileState::Skipped);
                return false;
            }
        };
        let name = lease.file().name();
        if self.probed().map(|(_, points, _)| points).sum::<usize>() + analysis.points.len() > POINTS_MAX {
            tracing::warn!(path = %name.display(), "a file is not probed: the agent has too many probes");
            self.files.insert(key, FileState::Skipped);
            return false;
        }
        let pids: Vec<u32> = self
            .processes
            .iter()
            .filter(|(_, process)| process.files.contains(&key))
            .map(|(pid, _)| *pid)
            .collect();
        let is_program = self.processes.values().any(|process| process.program.as_ref() == Some(&key));
        let is_for_each = !self.filter.matches_all() || (is_program && analysis.has_c_library());
        let mut probes = if is_for_each {
            ProbeLinks::PerProcess(HashMap::new())
        } else {
            ProbeLinks::AllProcesses(Vec::new())
        };
        if let ProbeLinks::AllProcesses(links) = &mut probes
            && let Err(problem) = attach(&self.programs, ebpf, &lease.path(), &analysis, None, links)
        {
            tracing::debug!(path = %name.display(), problem, "failed to probe file");
            self.workers.detach(PendingDetach { links: std::mem::take(links), lease: Some(lease) });
            self.files.insert(key, FileState::Skipped);
            return true;
        }
        let BinaryAnalysis { has_tls, ref go, .. } = analysis;
        tracing::info!(path = %name.display(), tls = has_tls, go = go.is_some(), "attached probes to file");
        let file = ProbedFile { name, analysis, probes, lease };
        self.files.insert(key.clone(), FileState::Probed(Box::new(file)));
        for pid in pids {
            self.probe_process(ebpf, &key, pid);
            self.add_go_process(pid);
        }
        true
    }

    /// Number of instructions that the verifier checked for each program.
    pub(super) fn verified(&self) -> impl Iterator<Item = VerifierStats> {
        let values = self.programs.fdinfo_values("verified_insns");
        values.map(|(program, instructions)| VerifierStats { program: program.to_owned(), instructions })
    }

    /// Kernel IDs of the programs.
    pub(super) fn program_ids(&self) -> impl Iterator<Item = u32> {
        self.programs.fdinfo_values("prog_id").map(|(_, id)| id)
    }

    /// Passes the Go runtime offsets to the eBPF programs if the process runs Go.
    fn add_go_process(&mut self, pid: u32) {
        let Self { processes, files, go_processes, programs, .. } = self;
        if !programs.has(binary::GO_PROGRAMS[0]) {
            return;
        }
        let Some(process) = processes.get_mut(&pid).filter(|process| !process.is_go) else { return };
        let offsets = process.files.iter().find_map(|key| match files.get(key) {
            Some(FileState::Probed(file)) => file.analysis.go,
            _ => None,
        });
        let Some(offsets) = offsets else { return };
        match go_processes.insert(&pid, &offsets, 0) {
            Ok(()) => process.is_go = true,
            Err(error) => tracing::debug!(%error, pid, "failed to register process for goroutine tracking"),
        }
    }

    /// Detaches the probes from files that no process runs anymore.
    fn detach_unused(&mut self) {
        let used: HashSet<&FileKey> = self.processes.values().flat_map(|process| &process.files).collect();
        let is_unused = |key: &FileKey, state: &mut FileState| {
            !used.contains(key) && !matches!(state, FileState::Analyzing)
        };
        let unused = self.files.extract_if(|key, state| is_unused(key, state));
        unused
            .filter_map(|(_, state)| state.into_pending_detach())
            .for_each(|held| self.workers.detach(held));
        self.is_full = false;
    }

    /// Detaches the probes from files that have a waiting writer. The files are analyzed again at the next
    /// scan of a process that runs them.
    fn release_contended_files(&mut self) {
        let is_wanted = |state: &mut FileState| match state {
            FileState::Probed(file) => file.lease.has_waiting_writer(),
            _ => false,
        };
        let wanted = self.files.extract_if(|_, state| is_wanted(state));
        wanted
            .filter_map(|(_, state)| state.into_pending_detach())
            .for_each(|held| self.workers.detach(held));
    }
}

impl Drop for Uprobes {
    fn drop(&mut self) {
        detach(self.files.drain().filter_map(|(_, state)| state.into_pending_detach()));
    }
}

/// Whether this kernel supports BPF cookies on probes (Linux 5.15 and later).
pub(super) fn has_cookies() -> bool {
    static HAS_COOKIES: LazyLock<bool> = LazyLock::new(|| {
        is_helper_supported(ProgramType::KProbe, BpfHelper::BPF_FUNC_get_attach_cookie).unwrap_or(false)
            && is_perf_link_supported().unwrap_or(false)
    });
    *HAS_COOKIES
}

/// Raises this process's file descriptor limit as far as allowed.
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(DESCRIPTOR_LIMIT, |maximum| maximum.min(DESCRIPTOR_LIMIT));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::debug!(%error, "failed to raise the file descriptor limit");
    }
}
