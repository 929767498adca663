//! Resolves addresses to function names using a process's mappings and the mapped files.
//!
//! All caches are bounded: mappings by address space, functions by file, and names by address. Files are
//! opened as the process sees them, whatever container it is in. An unresolved address is shown as its file
//! name in brackets.

use std::{
    fs::File,
    io::{BufReader, Read as _},
    sync::Arc,
};

use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    PythonStack, Symbolizer, UNKNOWN,
    elf::{self, Functions},
    jit::{Compiler, JvmAttach, PerfMap},
    kernel::KernelSymbols,
    maps::{self, Mapping},
    names::{NAME_OVERHEAD_BYTES, NAMES_MAX, demangled, sanitize},
    python::Interpreter,
    unwind::{self, cfi::Rule},
};
use crate::{
    ebpf::events::host::{Stack, StackCopy, python as python_abi},
    observed::{Budget, MappedFile, Root, proc},
    watchdog,
};

/// Maximum number of cached address spaces, and their TTL since last use.
const SPACES_MAX: usize = 4_096;
const SPACE_TTL_MS: u64 = 60_000;
/// How often the names of addresses are forgotten. A large program keeps reaching new addresses, so the names
/// of a few busy processes would otherwise grow to the limit below.
const NAMES_TTL_MS: u64 = 60_000;
/// Names are dropped sooner if their process has no samples, which mostly means that it has exited.
const IDLE_NAMES_TTL_MS: u64 = 10_000;
/// Memory limit for the mappings and names of all address spaces. When it is exceeded, the largest one is
/// cleared and temporarily not symbolized.
const SPACES_BYTES_MAX: usize = 64 << 20;
const EMPTIED_MS: u64 = 60_000;
/// The total is rechecked after this much growth.
const GROWTH_BYTES_MAX: usize = 1 << 20;
/// Maximum file bytes read per tick, which bounds how far the cache can exceed its limits.
const LOADED_BYTES_MAX: u64 = 64 << 20;
const FILE_BYTES_MIN: u64 = 128 << 10;
/// Budget for reading unwinding rules per tick, which is enough for a thousand new addresses.
const RULE_BYTES_MAX: u64 = 4 << 20;
/// Limits for the per-file cache of functions and unwinding rules.
const FILES_BYTES_MAX: usize = 24 << 20;
const FILES_MAX: usize = 512;
/// Longer than `NAMES_TTL_MS`, because cached names do not count as a use of their file. A cached file stays
/// open, so this also frees the disk space of deleted programs.
const FILE_TTL_MS: u64 = 300_000;
/// Loading libraries changes a process's mappings, so they are reread with exponential backoff.
const REREAD_FIRST_MS: u64 = 20;
const REREAD_AFTER_MS: u64 = 1_000;
/// Maximum reread interval while the mappings are unchanged. Code without frame pointers yields unmapped
/// addresses, each of which would otherwise trigger a read.
const REREAD_UNCHANGED_MS: u64 = 10_000;
const MAPS_BYTES_MAX: u64 = 4 << 20;
const KERNEL_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of Python code objects read per second, each with about 15 system calls.
const CODE_READS_MAX: usize = 2_048;
/// Maximum number of files per process that are searched for an interpreter because of their name.
const INTERPRETER_CANDIDATES_MAX: usize = 4;

/// Identifies a file, wherever it is mounted.
type FileKey = (String, u64);

#[derive(Debug)]
struct AddressSpace {
    pid: u32,
    mappings: Vec<Mapping>,
    read_ms: u64,
    /// Backoff before the mappings are reread.
    backoff_ms: u64,
    used_ms: u64,
    names: FxHashMap<u64, Arc<str>>,
    /// Memory of `mappings` and `names`.
    mappings_bytes: usize,
    names_bytes: usize,
    compiler: Compiler,
    perf_map: PerfMap,
    attach: JvmAttach,
    interpreter: Option<Interpreter>,
    /// Whether the current mappings were searched for an interpreter.
    is_searched: bool,
    /// Symbolization is suspended until this time, after the address space was cleared to free memory.
    emptied_until_ms: u64,
}

#[derive(Debug)]
struct CachedFile {
    /// None if the file cannot be read or has no functions.
    functions: Option<Functions>,
    /// The process for which the file could not be opened.
    unopened_for: Option<u32>,
    used_ms: u64,
}

#[derive(Debug, Default)]
struct Files {
    cached: FxHashMap<FileKey, CachedFile>,
    /// Bytes of files that were read since the last tick.
    loaded_bytes: u64,
    /// What remains of `RULE_BYTES_MAX`.
    rule_budget: u64,
}

/// Symbol caches for processes, files and the kernel.
#[derive(Debug, Default)]
pub struct Symbols {
    now_ms: u64,
    /// Keyed by process and address space, because the kernel reuses address space IDs.
    spaces: FxHashMap<(u32, u64), AddressSpace>,
    files: Files,
    /// Python code objects read since `code_reads_ms`.
    code_reads: usize,
    code_reads_ms: u64,
    /// Interpreters that the kernel has yet to learn about, by process.
    interpreters: Vec<(u32, python_abi::Interpreter)>,
    may_attach: bool,
    /// The running JVMs that were signaled. This outlasts their entries in `spaces`.
    signaled: FxHashSet<u32>,
    /// Memory added to address spaces since their total was last checked.
    growth_bytes: usize,
    names_cleared_ms: u64,
    kernel: Option<KernelSymbols>,
    kernel_names: FxHashMap<u64, Arc<str>>,
}

impl Symbols {
    /// With `may_attach`, JVMs are made to write their perf maps.
    pub fn new(may_attach: bool) -> Self {
        Self { may_attach, ..Self::default() }
    }

    /// Returns the Python interpreters that were found since the last call. Samples have Python frames only
    /// after these were passed to the eBPF programs.
    pub fn take_interpreters(&mut self) -> Vec<(u32, python_abi::Interpreter)> {
        std::mem::take(&mut self.interpreters)
    }

    /// Advances the monotonic clock and evicts stale cache entries.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        (self.files.loaded_bytes, self.files.rule_budget) = (0, RULE_BYTES_MAX);
        self.spaces.retain(|_, space| now_ms < space.used_ms + SPACE_TTL_MS);
        for space in self.spaces.values_mut().filter(|space| now_ms >= space.used_ms + IDLE_NAMES_TTL_MS) {
            (space.names, space.names_bytes) = (FxHashMap::default(), 0);
        }
        self.files.evict(now_ms);
        if now_ms >= self.names_cleared_ms + NAMES_TTL_MS {
            self.names_cleared_ms = now_ms;
            self.signaled.retain(|pid| proc::has_thread(*pid, *pid));
            for space in self.spaces.values_mut() {
                (space.names, space.names_bytes) = (FxHashMap::default(), 0);
                if let Some(interpreter) = &mut space.interpreter {
                    interpreter.retry_failed();
                }
            }
        }
        if now_ms >= self.code_reads_ms + 1_000 {
            (self.code_reads_ms, self.code_reads) = (now_ms, 0);
        }
        if self.kernel_names.len() > NAMES_MAX {
            self.kernel_names.clear();
        }
    }

    /// Reads a process's mappings while it exists, so that its addresses can be resolved after it exits.
    pub fn load_mappings(&mut self, pid: u32, space: u64) {
        let now_ms = self.now_ms;
        if space == 0 || self.spaces.contains_key(&(pid, space)) || self.spaces.len() >= SPACES_MAX {
            return;
        }
        let mut met = AddressSpace::new(pid, now_ms);
        met.read();
        let bytes = met.bytes();
        self.spaces.insert((pid, space), met);
        self.grow(bytes);
    }

    fn grow(&mut self, bytes: usize) {
        self.growth_bytes += bytes;
        if self.growth_bytes < GROWTH_BYTES_MAX {
            return;
        }
        self.growth_bytes = 0;
        while self.spaces.values().map(AddressSpace::bytes).sum::<usize>() > SPACES_BYTES_MAX
            && let Some(largest) = self.spaces.values_mut().max_by_key(|space| space.bytes())
        {
            tracing::debug!(
                pid = largest.pid,
                "the symbol cache is full: a process has no names for a while"
            );
            let emptied_until_ms = self.now_ms + EMPTIED_MS;
            *largest = AddressSpace { emptied_until_ms, ..AddressSpace::new(largest.pid, self.now_ms) };
        }
    }
}

impl Symbolizer for Symbols {
    fn user(&mut self, pid: u32, space: u64, address: u64, is_call: bool) -> Arc<str> {
        // If a call is a function's last instruction, its return address is the start of the next function,
        // so look up the preceding address.
        let address = address.wrapping_sub(u64::from(is_call));
        self.load_mappings(pid, space);
        let Self { spaces, files, now_ms, may_attach, signaled, .. } = self;
        let Some(space) = spaces.get_mut(&(pid, space)) else { return UNKNOWN.into() };
        space.used_ms = *now_ms;
        if let Some(name) = space.names.get(&address) {
            return Arc::clone(name);
        }
        if *now_ms < space.emptied_until_ms {
            return UNKNOWN.into();
        }
        watchdog::beat();
        let bytes_before = space.bytes();
        if maps::find(&space.mappings, address).is_none() && *now_ms >= space.read_ms + space.backoff_ms {
            space.read_ms = *now_ms;
            let most = if space.read() { REREAD_AFTER_MS } else { REREAD_UNCHANGED_MS };
            space.backoff_ms = (2 * space.backoff_ms).min(most);
        }
        space.attach.jvm.is_signaled |= signaled.contains(&pid);
        let (name, is_final) = space.name(address, files, *now_ms, *may_attach);
        signaled.extend(space.attach.jvm.is_signaled.then_some(pid));
        let name: Arc<str> = name.into();
        if is_final && space.names.len() < NAMES_MAX {
            space.names.insert(address, Arc::clone(&name));
            space.names_bytes += NAME_OVERHEAD_BYTES + name.len();
        }
        let growth = space.bytes().saturating_sub(bytes_before);
        self.grow(growth);
        name
    }

    fn unwind(&mut self, stack: &Stack, copy: &StackCopy) -> (Vec<u64>, bool) {
        self.load_mappings(stack.pid, stack.space);
        let Self { spaces, files, now_ms, .. } = self;
        let mappings = spaces.get(&(stack.pid, stack.space)).map_or(&[][..], |space| &space.mappings);
        unwind::unwind(copy, &stack.user, |address| {
            files.rule(stack.pid, maps::find(mappings, address)?, address, *now_ms)
        })
    }

    fn kernel(&mut self, address: u64, is_call: bool) -> Arc<str> {
        let address = address.wrapping_sub(u64::from(is_call));
        if let Some(name) = self.kernel_names.get(&address) {
            return Arc::clone(name);
        }
        let kernel = self.kernel.get_or_insert_with(|| {
            let file = File::open("/proc/kallsyms").map(|file| BufReader::new(file.take(KERNEL_BYTES_MAX)));
            let symbols = file.map(KernelSymbols::read).unwrap_or_default();
            if symbols.is_empty() {
                tracing::warn!(
                    "kernel stacks will not be symbolized: reading /proc/kallsyms requires CAP_SYSLOG"
                );
            }
            symbols
        });
        let name: Arc<str> = format!("[k] {}", kernel.name(address).unwrap_or("kernel")).into();
        self.kernel_names.insert(address, Arc::clone(&name));
        name
    }

    fn python(&mut self, pid: u32, space_id: u64, frames: &[u64]) -> Option<PythonStack> {
        let space = self.spaces.get_mut(&(pid, space_id))?;
        if !space.is_searched {
            space.is_searched = space.find_interpreter(&mut self.files, self.now_ms).is_some();
        }
        let interpreter = space.interpreter.as_mut()?;
        if frames.is_empty() {
            self.interpreters.extend(interpreter.registration(space_id, self.now_ms).map(|new| (pid, new)));
            return None;
        }
        let (bytes_before, mut reads_left) = (interpreter.bytes(), CODE_READS_MAX - self.code_reads);
        let functions = interpreter.names(pid, frames, &mut reads_left);
        self.code_reads = CODE_READS_MAX - reads_left;
        let (growth, code) = (interpreter.bytes().saturating_sub(bytes_before), interpreter.code.clone());
        self.grow(growth);
        Some(PythonStack { functions: functions?, interpreter: code })
    }
}

impl AddressSpace {
    fn new(pid: u32, now_ms: u64) -> Self {
        Self {
            pid,
            mappings: Vec::new(),
            read_ms: now_ms,
            backoff_ms: REREAD_FIRST_MS,
            used_ms: now_ms,
            names: FxHashMap::default(),
            mappings_bytes: 0,
            names_bytes: 0,
            compiler: Compiler::default(),
            perf_map: PerfMap::default(),
            attach: JvmAttach::default(),
            interpreter: None,
            is_searched: false,
            emptied_until_ms: 0,
        }
    }

    fn bytes(&self) -> usize {
        let python_bytes = self.interpreter.as_ref().map_or(0, Interpreter::bytes);
        self.mappings_bytes + self.names_bytes + self.perf_map.bytes + python_bytes
    }

    /// Rereads the mappings and returns whether they changed.
    fn read(&mut self) -> bool {
        // If the process has exited, keep its last known mappings.
        let Some(text) = proc::text(self.pid, "maps", MAPS_BYTES_MAX) else { return false };
        let mappings = maps::parse(&text);
        let is_new = !mappings.is_empty() && mappings != self.mappings;
        if is_new {
            self.mappings_bytes =
                mappings.iter().map(|mapping| 2 * size_of::<Mapping>() + mapping.path.len()).sum();
            self.compiler = Compiler::of(&mappings);
            self.attach.notice_java_agent(&mappings);
            self.is_searched = false;
            self.mappings = mappings;
        }
        is_new
    }

    /// Resolves an address. Also returns whether the result is final and can be cached.
    fn name(&mut self, address: u64, files: &mut Files, now_ms: u64, may_attach: bool) -> (String, bool) {
        let Some(mapping) = maps::find(&self.mappings, address) else {
            return (UNKNOWN.to_owned(), false);
        };
        if mapping.is_anonymous() {
            if mapping.path.starts_with("[v") {
                return (mapping.path.clone(), true);
            }
            if (may_attach || self.attach.has_java_agent) && self.compiler == Compiler::Jvm {
                self.attach.step(self.pid, now_ms);
            }
            if files.loaded_bytes < LOADED_BYTES_MAX {
                files.loaded_bytes += self.perf_map.refresh(self.pid, address, now_ms);
            }
            let name = self.perf_map.name(address);
            return (name.unwrap_or_else(|| self.compiler.placeholder(&self.perf_map).to_owned()), false);
        }
        let unnamed = || format!("[{}]", sanitize(mapping.file_name()));
        let Some(file) = files.get(self.pid, mapping, now_ms) else { return (unnamed(), false) };
        let offset = (address - mapping.start).wrapping_add(mapping.offset);
        let name = file.functions.as_ref().and_then(|functions| functions.name(offset));
        (name.map_or_else(unnamed, |name| demangled(&name)), true)
    }

    /// Looks for CPython in the program and in `libpython`. Returns `None` if that must be tried again.
    fn find_interpreter(&mut self, files: &mut Files, now_ms: u64) -> Option<()> {
        let is_python = |name: &str| name.starts_with("python") || name.starts_with("libpython");
        let named = self.mappings.iter().filter(|mapping| is_python(mapping.file_name()));
        // The program is mapped first, and may embed the interpreter under any name.
        let program = self.mappings.iter().find(|mapping| mapping.inode != 0);
        for mapping in named.take(INTERPRETER_CANDIDATES_MAX).chain(program) {
            let Some(functions) = &files.get(self.pid, mapping, now_ms)?.functions else { continue };
            let Some(build) = functions.python else { continue };
            // A mapping's first page may begin with another segment.
            let middle = mapping.end.saturating_sub(mapping.start) / 2;
            let Some(linked) = functions.address(mapping.offset.wrapping_add(middle)) else { continue };
            let same_file = self.mappings.iter().filter(|other| other.path == mapping.path);
            let code = same_file.fold(mapping.start..mapping.end, |all, other| {
                all.start.min(other.start)..all.end.max(other.end)
            });
            if self.interpreter.as_ref().is_none_or(|known| known.code != code) {
                let bias = (mapping.start + middle).wrapping_sub(linked);
                self.interpreter = Some(Interpreter::new(build, bias, code));
            }
            return Some(());
        }
        self.interpreter = None;
        Some(())
    }
}

impl Files {
    /// Returns the file that is actually mapped, even if it has since been replaced. Returns `None` if too
    /// much was read since the last tick.
    fn get(&mut self, pid: u32, mapping: &Mapping, now_ms: u64) -> Option<&mut CachedFile> {
        let key = (mapping.device.clone(), mapping.inode);
        // One process may have exited or lack access, while another can open the file.
        if self.cached.get(&key).is_none_or(|file| file.unopened_for.is_some_and(|other| other != pid)) {
            if self.loaded_bytes >= LOADED_BYTES_MAX {
                return None;
            }
            let opened = self.open(pid, mapping);
            let unopened_for = opened.is_none().then_some(pid);
            let file = CachedFile { functions: opened.flatten(), unopened_for, used_ms: now_ms };
            self.cached.insert(key.clone(), file);
        }
        let file = self.cached.get_mut(&key)?;
        file.used_ms = now_ms;
        Some(file)
    }

    /// The unwinding rule for an address in a mapping.
    fn rule(&mut self, pid: u32, mapping: &Mapping, address: u64, now_ms: u64) -> Option<Rule> {
        if mapping.is_anonymous() {
            return None;
        }
        let mut budget = self.rule_budget;
        let functions = self.get(pid, mapping, now_ms)?.functions.as_mut()?;
        let linked = functions.address((address - mapping.start).wrapping_add(mapping.offset))?;
        let rule = functions.unwind_table.as_mut()?.rule(linked, &mut budget);
        self.rule_budget = budget;
        rule
    }

    /// Returns `None` if the file cannot be opened, and `Some(None)` if it cannot be parsed.
    fn open(&mut self, pid: u32, mapping: &Mapping) -> Option<Option<Functions>> {
        let Mapping { start, end, offset: _, device, inode, path } = mapping.clone();
        let mapped =
            MappedFile { addresses: start..end, device: MappedFile::parse_device(&device)?, inode, path };
        self.loaded_bytes += FILE_BYTES_MIN;
        let root = Root::of(pid).ok()?;
        let file = root.open_mapped(&mapped).ok()?;
        let budget = Budget::new(elf::BUDGET_BYTES);
        let functions = watchdog::catch_panic(|| Functions::open(file, &root, &budget));
        self.loaded_bytes += budget.spent();
        Some(functions.flatten())
    }

    fn evict(&mut self, now_ms: u64) {
        self.cached.retain(|_, cached| now_ms < cached.used_ms + FILE_TTL_MS);
        while self.cached.len() > FILES_MAX || self.bytes() > FILES_BYTES_MAX {
            let oldest = self.cached.iter().min_by_key(|(_, cached)| cached.used_ms);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else { break };
            self.cached.remove(&key);
        }
    }

    fn bytes(&self) -> usize {
        self.cached.values().filter_map(|cached| Some(cached.functions.as_ref()?.bytes())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observed::proc::own_pid;

    #[test]
    fn functions_of_this_process_have_names() {
        let mut symbols = Symbols::default();
        let address = functions_of_this_process_have_names as fn() as usize as u64;
        let name = symbols.user(std::process::id(), 1, address, false);
        assert!(name.ends_with("symbols::tests::functions_of_this_process_have_names"), "{name}");
        assert_eq!(&*symbols.user(std::process::id(), 1, 8, false), "[unknown]");
        assert_eq!(&*symbols.user(u32::MAX, 2, address, false), "[unknown]");
        let reused = symbols.user(std::process::id(), 2, address, false);
        assert_eq!(reused, name, "another process had this number before");
    }

    #[test]
    fn names_of_a_busy_process_do_not_accumulate() {
        let (pid, mut symbols) = (std::process::id(), Symbols::default());
        let start = own_pid as fn(u32) -> u32 as usize as u64;
        for second in 0..600 {
            symbols.tick(second * 1_000);
            symbols.user(pid, 1, start + second, false);
        }
        assert!((1..=60).contains(&symbols.spaces[&(pid, 1)].names.len()));
    }

    #[test]
    fn names_and_files_of_an_idle_process_expire() {
        let (pid, mut symbols) = (std::process::id(), Symbols::default());
        symbols.user(pid, 1, own_pid as fn(u32) -> u32 as usize as u64, false);
        assert_eq!(symbols.spaces[&(pid, 1)].names.len(), 1);
        symbols.tick(IDLE_NAMES_TTL_MS);
        assert!(symbols.spaces[&(pid, 1)].names.is_empty() && !symbols.files.cached.is_empty());
        symbols.tick(FILE_TTL_MS);
        assert!(symbols.files.cached.is_empty());
    }

    #[test]
    fn jit_code_is_resolved_from_perf_map() {
        let pid = std::process::id();
        let own = own_pid(pid);
        let path = format!("/tmp/perf-{own}.map");
        let mapping = Mapping {
            start: 0x1000,
            end: 0x2000,
            offset: 0,
            device: "00:00".to_owned(),
            inode: 0,
            path: String::new(),
        };
        let mut symbols = Symbols::default();
        symbols.load_mappings(pid, 1);
        symbols.spaces.get_mut(&(pid, 1)).unwrap().mappings = vec![mapping];
        assert_eq!(&*symbols.user(pid, 1, 0x1010, false), "[anonymous memory]");
        std::fs::write(&path, "1000 20 py::work:/app.py\n").unwrap();
        symbols.tick(REREAD_AFTER_MS);
        let name = symbols.user(pid, 1, 0x1010, false);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(&*name, "py::work:/app.py");
        assert_eq!(&*symbols.user(pid, 1, 0x1030, false), "[anonymous memory]");
    }

    #[test]
    fn the_largest_address_space_is_emptied_when_all_together_exceed_the_limit() {
        let (pid, mut symbols) = (std::process::id(), Symbols::default());
        let address = own_pid as fn(u32) -> u32 as usize as u64;
        for (space, bytes) in [(1, SPACES_BYTES_MAX / 3), (2, SPACES_BYTES_MAX / 4 * 3)] {
            symbols.load_mappings(pid, space);
            symbols.spaces.get_mut(&(pid, space)).unwrap().perf_map.bytes = bytes;
            symbols.grow(bytes);
        }
        let is_named =
            |symbols: &mut Symbols, space| symbols.user(pid, space, address, false).ends_with("own_pid");
        assert!(is_named(&mut symbols, 1) && !is_named(&mut symbols, 2));
        symbols.tick(EMPTIED_MS);
        assert!(is_named(&mut symbols, 2));
    }
}
