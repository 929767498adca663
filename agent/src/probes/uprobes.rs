//! Manages the probes inside programs and libraries. Looks for new files in small steps, probes each file
//! once, and removes the probes when no process runs the file any more.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use aya::Ebpf;
use aya::maps::{HashMap as KernelMap, MapData};

use super::binary::{self, Findings};
use super::costs::Verified;
use super::mapped_files::{self, FileKey, Mapped};
use super::probed_file::{Held, Links, ProbedFile, attach};
use super::uprobe_multi::Programs;
use super::worker_threads::{Examined, WorkerThreads, detach};
use super::{Settings, explain};
use crate::facts::{self, OWN, is_listed};
use crate::observed::proc;

/// Processes to look at in one step, which takes a millisecond at most.
const SLICE: usize = 8;
/// Files to probe in one step: about twenty probes each, at 0.1 ms a probe.
const PROBED_SLICE: usize = 2;
/// How often the list of processes is read.
const LIST_EVERY_MS: u64 = 1_000;
/// A new process loads its libraries one by one, so it is looked at again at these ages.
const YOUNG_AGES_MS: [u64; 6] = [30, 100, 200, 400, 1_000, 3_000];
/// A program that is about to serve needs time until it listens, so it is looked at in this interval and up
/// to this age.
const SILENT_EVERY_MS: u64 = 1_000;
const SILENT_MS: u64 = 60_000;
/// After that it is looked at in this interval, since it may load a library late.
const OLD_EVERY_MS: u64 = 10_000;
/// Most files to remember; most of them need no probes.
const FILES_MAX: usize = 16_384;
/// Most places that are probed in all files together. Each takes memory here and in the kernel.
const POINTS_MAX: usize = 1 << 17;
/// File descriptors that this process asks for: before Linux 6.6 each probe takes one.
const DESCRIPTORS: u64 = 65_536;

/// A process whose files are known.
struct Process {
    /// When it was first seen to run its present program.
    began_ms: u64,
    /// The files that may be probed for it.
    files: Vec<FileKey>,
    /// The program itself, once it has a network socket.
    program: Option<FileKey>,
    /// Whether the eBPF programs know that it runs Go.
    is_go: bool,
}

/// A file that some process runs.
enum State {
    /// It is being examined.
    Waiting,
    /// It needs no probes, or cannot be probed.
    Nothing,
    Probed(Box<ProbedFile>),
}

impl State {
    fn into_held(self) -> Option<Held> {
        match self {
            Self::Waiting | Self::Nothing => None,
            Self::Probed(file) => Some(file.into_held()),
        }
    }
}

/// Which processes may be probed, by name. Empty lists choose all.
struct Chosen {
    only: Vec<String>,
    excluded: Vec<String>,
}

impl Chosen {
    fn is_everything(&self) -> bool {
        self.only.is_empty() && self.excluded.is_empty()
    }

    fn has(&self, pid: u32) -> bool {
        if self.is_everything() {
            return true;
        }
        let Some(process) = facts::process(pid) else { return false };
        !is_listed(&self.excluded, &process.name)
            && (self.only.is_empty() || is_listed(&self.only, &process.name))
    }
}

/// All probed files, and the search for new ones.
pub(super) struct Uprobes {
    programs: Programs,
    workers: WorkerThreads,
    go_processes: KernelMap<MapData, u32, u64>,
    chosen: Chosen,
    processes: HashMap<u32, Process>,
    /// When to look at each process next.
    due: BTreeMap<(u64, u32), ()>,
    listed_ms: Option<u64>,
    files: HashMap<FileKey, State>,
    /// Number of files that are being examined.
    waiting: usize,
    is_full: bool,
    unseen_go: u64,
}

impl Uprobes {
    /// Loads the programs, before maps are taken out of `ebpf`. The second result says why Go, tokio and
    /// rustls do not work.
    pub(super) fn load(ebpf: &mut Ebpf, settings: &Settings) -> Result<(Self, [Option<String>; 3]), String> {
        let mut programs = Programs::open(ebpf, &binary::PROGRAMS)?;
        let parts = [&binary::GO_PROGRAMS[..], &binary::TOKIO_PROGRAMS[..], &binary::RUST_PROGRAMS[..]];
        let problems = parts.map(|part| programs.load(ebpf, part).err());
        programs.all_loaded();
        let map = ebpf.take_map("GO_PROCESSES").ok_or("the object has no map GO_PROCESSES")?;
        allow_descriptors();
        let Settings { tls, only_processes, excluded_processes, .. } = settings;
        let search = Self {
            programs,
            workers: WorkerThreads::start(*tls).map_err(|error| explain(&error))?,
            go_processes: KernelMap::try_from(map).map_err(|error| explain(&error))?,
            chosen: Chosen { only: only_processes.clone(), excluded: excluded_processes.clone() },
            processes: HashMap::new(),
            due: BTreeMap::new(),
            listed_ms: None,
            files: HashMap::new(),
            waiting: 0,
            is_full: false,
            unseen_go: 0,
        };
        Ok((search, problems))
    }

    pub(super) fn looks_into(&self, pid: u32) -> bool {
        let files = self.processes.get(&pid).map_or(&[][..], |process| &process.files);
        files
            .iter()
            .any(|key| matches!(self.files.get(key), Some(State::Probed(file)) if file.is_probed_in(pid)))
    }

    /// The probed files, with the number of probes in each and of file descriptors that hold them.
    pub(super) fn probed(&self) -> impl Iterator<Item = (&Path, usize, usize)> {
        self.files.values().filter_map(|state| match state {
            State::Probed(file) => {
                Some((file.name.as_path(), file.findings.points.len(), file.descriptors()))
            }
            State::Waiting | State::Nothing => None,
        })
    }

    /// Programs in Go that cannot be probed.
    pub(super) fn unseen_go(&self) -> u64 {
        self.unseen_go
    }

    pub(super) fn began(&mut self, pid: u32, now_ms: u64) {
        self.forget(pid);
        self.expect(pid, now_ms);
    }

    /// Looks at a process now that it uses a socket, if its program was not looked at for want of one.
    pub(super) fn speaks(&mut self, pid: u32, now_ms: u64) {
        if self.processes.get(&pid).is_some_and(|process| process.program.is_none()) {
            self.due.retain(|(_, other), ()| *other != pid);
            self.due.insert((now_ms, pid), ());
        }
    }

    /// Whether a process is to be looked at soon, or a file is being examined.
    pub(super) fn is_searching(&self, now_ms: u64) -> bool {
        let is_due = |((due, _), ()): (&(u64, u32), &())| *due <= now_ms + YOUNG_AGES_MS[0];
        self.waiting > 0 || self.due.first_key_value().is_some_and(is_due)
    }

    /// Does one step of the search.
    pub(super) fn search(&mut self, ebpf: &mut Ebpf, now_ms: u64) {
        self.release_wanted_files();
        if self.listed_ms.is_none_or(|listed| now_ms >= listed + LIST_EVERY_MS) {
            let first = self.listed_ms.is_none();
            self.listed_ms = Some(now_ms);
            self.list(now_ms, first);
        }
        for _ in 0..SLICE {
            let Some(((due, pid), ())) = self.due.first_key_value().map(|(key, value)| (*key, *value)) else {
                break;
            };
            if due > now_ms {
                break;
            }
            self.due.remove(&(due, pid));
            self.look(ebpf, pid, now_ms);
        }
        let mut probed = 0;
        while probed < PROBED_SLICE
            && let Some(examined) = self.workers.next()
        {
            self.waiting = self.waiting.saturating_sub(1);
            probed += usize::from(self.probe(ebpf, examined));
        }
    }

    /// Compares the list of processes with the known ones.
    fn list(&mut self, now_ms: u64, is_first: bool) {
        let here: HashSet<u32> = proc::pids().collect();
        let gone: Vec<u32> = self.processes.keys().filter(|pid| !here.contains(pid)).copied().collect();
        let any_gone = !gone.is_empty();
        for pid in gone {
            self.forget(pid);
        }
        for pid in here {
            if !self.processes.contains_key(&pid) {
                // Processes that are older than the agent have loaded their libraries: one look now is
                // enough.
                let began = if is_first { now_ms.saturating_sub(OLD_EVERY_MS) } else { now_ms };
                self.expect(pid, began);
            }
        }
        if any_gone {
            self.detach_unused();
        }
    }

    fn expect(&mut self, pid: u32, began_ms: u64) {
        let process = Process { began_ms, files: Vec::new(), program: None, is_go: false };
        self.processes.insert(pid, process);
        self.due.insert((began_ms, pid), ());
    }

    fn forget(&mut self, pid: u32) {
        self.due.retain(|(_, other), ()| *other != pid);
        let Some(process) = self.processes.remove(&pid) else { return };
        if process.is_go {
            // If the eBPF programs see processes end, they have removed it themselves.
            self.go_processes.remove(&pid).ok();
        }
        self.release(pid, &process.files);
    }

    /// Removes the probes that files have for this process alone.
    fn release(&mut self, pid: u32, files: &[FileKey]) {
        for key in files {
            let Some(State::Probed(file)) = self.files.get_mut(key) else { continue };
            let links = file.take(pid);
            if !links.is_empty() {
                self.workers.detach(Held { links, lease: None });
            }
        }
    }

    fn look(&mut self, ebpf: &mut Ebpf, pid: u32, now_ms: u64) {
        // The agent reports nothing about itself, and probes would slow it down.
        if pid == std::process::id() {
            return;
        }
        let found = self.files_to_probe(pid);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let files = found.iter().map(|mapped| mapped.key.clone()).collect();
        let before = std::mem::replace(&mut process.files, files);
        process.program = found.iter().find(|mapped| mapped.is_program).map(|mapped| mapped.key.clone());
        let over: Vec<FileKey> = before.into_iter().filter(|key| !process.files.contains(key)).collect();
        let age = now_ms.saturating_sub(process.began_ms);
        // Later looks are spread over the interval by process id.
        let due = match YOUNG_AGES_MS.iter().find(|young| **young > age) {
            Some(young) => process.began_ms + young,
            None if process.program.is_none() && age < SILENT_MS => now_ms + SILENT_EVERY_MS,
            None => now_ms + OLD_EVERY_MS + u64::from(pid % 1_000),
        };
        self.due.insert((due, pid), ());
        self.release(pid, &over);
        for mapped in found {
            self.probe_process(ebpf, &mapped.key, pid);
            self.examine(mapped, pid);
        }
        self.add_go_process(pid);
    }

    /// The files that a process runs, without those in which nothing is to be probed for it.
    fn files_to_probe(&self, pid: u32) -> Vec<Mapped> {
        let mut found = mapped_files::of_process(pid);
        // The name is read last, since the process may just have started another program.
        if !self.chosen.has(pid) {
            return Vec::new();
        }
        let known = self.processes.get(&pid).and_then(|process| process.program.as_ref());
        found.retain(|Mapped { key, is_program, .. }| {
            !is_program
                || known == Some(key)
                || matches!(self.files.get(key), Some(State::Nothing))
                || mapped_files::has_network_socket(pid)
        });
        found
    }

    /// Attaches the probes of a file that has its own for each process.
    fn probe_process(&mut self, ebpf: &mut Ebpf, key: &FileKey, pid: u32) {
        let Some(State::Probed(file)) = self.files.get_mut(key) else { return };
        let Links::OfProcess(links) = &mut file.probes else { return };
        if links.contains_key(&pid) {
            return;
        }
        let links = links.entry(pid).or_default();
        let path = file.lease.path();
        if let Err(problem) = attach(&self.programs, ebpf, &path, &file.findings, Some(pid), links) {
            tracing::debug!(path = %file.name.display(), pid, problem, "failed to probe a process");
        }
    }

    fn examine(&mut self, mapped: Mapped, pid: u32) {
        // MetaFlow's own programs are not reported, so they need no probes.
        if self.files.contains_key(&mapped.key) || mapped.is_named(&OWN) {
            return;
        }
        if self.files.len() >= FILES_MAX {
            if !std::mem::replace(&mut self.is_full, true) {
                tracing::warn!(files = FILES_MAX, "processes run more files than the agent examines");
            }
            return;
        }
        if self.workers.examine(mapped.key.clone(), pid, mapped.file) {
            self.files.insert(mapped.key, State::Waiting);
            self.waiting += 1;
        }
    }

    /// True if the file had something to probe.
    fn probe(&mut self, ebpf: &mut Ebpf, Examined { key, result }: Examined) -> bool {
        if let Ok((Findings { go_problem: Some(problem), .. }, lease)) = &result {
            self.unseen_go += 1;
            let name = lease.file().name();
            tracing::warn!(
                path = %name.display(),
                problem,
                "a program in Go cannot be probed: its TLS is not seen, and the requests that it sends are \
                 not linked to those that it serves"
            );
        }
        let (findings, lease) = match result {
            Ok(found) if !found.0.points.is_empty() => found,
            // Somebody is writing the file, or the process that led to it has ended. It may be found again.
            Err(binary::Error::Io(_)) => {
                self.files.remove(&key);
                return false;
            }
            Ok(_) => {
                self.files.insert(key, State::Nothing);
                return false;
            }
            Err(problem) => {
                tracing::debug!(%problem, ?key, "failed to examine a file");
                self.files.insert(key, State::Nothing);
                return false;
            }
        };
        let name = lease.file().name();
        if self.probed().map(|(_, points, _)| points).sum::<usize>() + findings.points.len() > POINTS_MAX {
            tracing::warn!(path = %name.display(), "a file is not probed: the agent has too many probes");
            self.files.insert(key, State::Nothing);
            return false;
        }
        let having: Vec<u32> = self
            .processes
            .iter()
            .filter(|(_, process)| process.files.contains(&key))
            .map(|(pid, _)| *pid)
            .collect();
        let is_program = self.processes.values().any(|process| process.program.as_ref() == Some(&key));
        let is_for_each = !self.chosen.is_everything() || (is_program && findings.has_c_library());
        let mut probes =
            if is_for_each { Links::OfProcess(HashMap::new()) } else { Links::OfAll(Vec::new()) };
        if let Links::OfAll(links) = &mut probes
            && let Err(problem) = attach(&self.programs, ebpf, &lease.path(), &findings, None, links)
        {
            tracing::debug!(path = %name.display(), problem, "failed to probe a file");
            self.workers.detach(Held { links: std::mem::take(links), lease: Some(lease) });
            self.files.insert(key, State::Nothing);
            return true;
        }
        let Findings { has_tls, ref go, .. } = findings;
        tracing::info!(path = %name.display(), tls = has_tls, go = go.is_some(), "file is probed");
        let file = ProbedFile { name, findings, probes, lease };
        self.files.insert(key.clone(), State::Probed(Box::new(file)));
        for pid in having {
            self.probe_process(ebpf, &key, pid);
            self.add_go_process(pid);
        }
        true
    }

    /// How many instructions of each program the verifier checked.
    pub(super) fn verified(&self) -> impl Iterator<Item = Verified> {
        let told = self.programs.told("verified_insns");
        told.map(|(program, instructions)| Verified { program: program.to_owned(), instructions })
    }

    /// The kernel's ids of the programs.
    pub(super) fn program_ids(&self) -> impl Iterator<Item = u32> {
        self.programs.told("prog_id").map(|(_, id)| id)
    }

    /// If a process runs Go, passes the offsets of Go's runtime to the eBPF programs.
    fn add_go_process(&mut self, pid: u32) {
        let Self { processes, files, go_processes, programs, .. } = self;
        if !programs.has(binary::GO_PROGRAMS[0]) {
            return;
        }
        let Some(process) = processes.get_mut(&pid).filter(|process| !process.is_go) else { return };
        let offsets = process.files.iter().find_map(|key| match files.get(key) {
            Some(State::Probed(file)) => file.findings.go,
            _ => None,
        });
        let Some(offsets) = offsets else { return };
        match go_processes.insert(pid, offsets, 0) {
            Ok(()) => process.is_go = true,
            Err(error) => tracing::debug!(%error, pid, "failed to register a process for its goroutines"),
        }
    }

    /// Removes the probes from files that no process runs any more.
    fn detach_unused(&mut self) {
        let used: HashSet<&FileKey> = self.processes.values().flat_map(|process| &process.files).collect();
        let is_unused =
            |key: &FileKey, state: &mut State| !used.contains(key) && !matches!(state, State::Waiting);
        let unused = self.files.extract_if(|key, state| is_unused(key, state));
        unused.filter_map(|(_, state)| state.into_held()).for_each(|held| self.workers.detach(held));
        self.is_full = false;
    }

    /// Removes the probes from files that somebody waits to write. They are examined again at the next look
    /// at a process that runs them.
    fn release_wanted_files(&mut self) {
        let is_wanted = |state: &mut State| matches!(state, State::Probed(file) if file.lease.is_wanted());
        let wanted = self.files.extract_if(|_, state| is_wanted(state));
        wanted.filter_map(|(_, state)| state.into_held()).for_each(|held| self.workers.detach(held));
    }
}

impl Drop for Uprobes {
    fn drop(&mut self) {
        detach(self.files.drain().filter_map(|(_, state)| state.into_held()));
    }
}

/// Whether this kernel's probes can carry a number (since Linux 5.15).
pub(super) fn has_cookies() -> bool {
    let features = aya::features();
    features.bpf_cookie() && features.bpf_perf_link()
}

/// Raises this process's limit of file descriptors as far as allowed.
fn allow_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(DESCRIPTORS, |maximum| maximum.min(DESCRIPTORS));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::debug!(%error, "failed to raise the limit of file descriptors");
    }
}
