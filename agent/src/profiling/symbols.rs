//! Resolves addresses to function names using a process's mappings and the mapped files.
//!
//! All caches are bounded: mappings by address space, functions by file, and names by address. Files are
//! opened as the process sees them, whatever container it is in. An unresolved address is shown as its file
//! name in brackets.

use std::{
    fmt::{self, Write as _},
    fs::File,
    io::{BufReader, Read as _},
    sync::Arc,
};

use rustc_hash::FxHashMap;

use super::{
    Symbolizer, UNKNOWN,
    elf::{self, Functions},
    kernel::KernelSymbols,
    maps::{self, Mapping},
};
use crate::{
    observed::{Budget, MappedFile, Root, proc},
    watchdog,
};

/// Maximum number of cached address spaces, and their TTL since last use.
const SPACES_MAX: usize = 4_096;
const SPACE_TTL_MS: u64 = 60_000;
/// Maximum number of cached names per address space.
const NAMES_MAX: usize = 16_384;
/// Memory limit for the mappings and names of all address spaces. When it is exceeded, the largest one is
/// cleared and temporarily not symbolized.
const SPACES_BYTES_MAX: usize = 64 << 20;
const EMPTIED_MS: u64 = 60_000;
/// The total is rechecked after this much growth.
const GROWTH_BYTES_MAX: usize = 1 << 20;
/// Estimated memory of a cached name besides its text.
const NAME_OVERHEAD_BYTES: usize = 64;
/// Maximum file bytes read per tick, which bounds how far the cache can exceed its limits.
const LOADED_BYTES_MAX: u64 = 64 << 20;
const FILE_BYTES_MIN: u64 = 128 << 10;
/// Limits for the per-file function cache.
const FILES_BYTES_MAX: usize = 16 << 20;
const FILES_MAX: usize = 512;
/// Loading libraries changes a process's mappings, so they are reread with exponential backoff.
const REREAD_FIRST_MS: u64 = 20;
const REREAD_AFTER_MS: u64 = 1_000;
/// Maximum reread interval while the mappings are unchanged. Code without frame pointers yields unmapped
/// addresses, each of which would otherwise trigger a read.
const REREAD_UNCHANGED_MS: u64 = 10_000;
const MAPS_BYTES_MAX: u64 = 4 << 20;
const PERF_MAP_BYTES_MAX: u64 = 16 << 20;
const KERNEL_BYTES_MAX: u64 = 64 << 20;
/// Maximum length of a displayed name.
const DISPLAY_NAME_MAX: usize = 256;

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
    /// JIT symbols as `(address, size, name)`. Empty if the process has no perf map.
    compiled: Vec<(u64, u64, Arc<str>)>,
    compiled_bytes: u64,
    /// When the perf map was last checked.
    compiled_ms: Option<u64>,
    /// Memory of `mappings`, `names` and `compiled`.
    bytes: [usize; 3],
    /// Symbolization is suspended until this time, after the address space was cleared to free memory.
    emptied_until_ms: u64,
}

#[derive(Debug)]
struct CachedFile {
    /// None if the file cannot be read or has no functions.
    functions: Option<Functions>,
    used_ms: u64,
}

/// Symbol caches for processes, files and the kernel.
#[derive(Debug, Default)]
pub struct Symbols {
    now_ms: u64,
    /// Keyed by process and address space, because the kernel reuses address space IDs.
    spaces: FxHashMap<(u32, u64), AddressSpace>,
    files: FxHashMap<FileKey, CachedFile>,
    /// Bytes of files that were read since the last tick.
    loaded_bytes: u64,
    /// Memory added to address spaces since their total was last checked.
    growth_bytes: usize,
    kernel: Option<KernelSymbols>,
    kernel_names: FxHashMap<u64, Arc<str>>,
}

impl Symbols {
    /// Advances the monotonic clock and evicts stale cache entries.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.loaded_bytes = 0;
        self.spaces.retain(|_, space| now_ms < space.used_ms + SPACE_TTL_MS);
        while self.files.len() > FILES_MAX || self.file_bytes() > FILES_BYTES_MAX {
            let oldest = self.files.iter().min_by_key(|(_, cached)| cached.used_ms);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else { break };
            self.files.remove(&key);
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

    fn file_bytes(&self) -> usize {
        self.files.values().filter_map(|cached| Some(cached.functions.as_ref()?.bytes())).sum()
    }
}

impl Symbolizer for Symbols {
    fn user(&mut self, pid: u32, space: u64, address: u64, is_call: bool) -> Arc<str> {
        // If a call is a function's last instruction, its return address is the start of the next function,
        // so look up the preceding address.
        let address = address.wrapping_sub(u64::from(is_call));
        self.load_mappings(pid, space);
        let Self { spaces, files, now_ms, loaded_bytes, .. } = self;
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
        let (name, is_final) = space.name(address, files, loaded_bytes, *now_ms);
        let name: Arc<str> = name.into();
        if is_final && space.names.len() < NAMES_MAX {
            space.names.insert(address, Arc::clone(&name));
            space.bytes[1] += NAME_OVERHEAD_BYTES + name.len();
        }
        let growth = space.bytes().saturating_sub(bytes_before);
        self.grow(growth);
        name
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
            compiled: Vec::new(),
            compiled_bytes: 0,
            compiled_ms: None,
            bytes: [0; 3],
            emptied_until_ms: 0,
        }
    }

    fn bytes(&self) -> usize {
        self.bytes.iter().sum()
    }

    /// Rereads the mappings and returns whether they changed.
    fn read(&mut self) -> bool {
        // If the process has exited, keep its last known mappings.
        let Some(text) = proc::text(self.pid, "maps", MAPS_BYTES_MAX) else { return false };
        let mappings = maps::parse(&text);
        let is_new = !mappings.is_empty() && mappings != self.mappings;
        if is_new {
            self.bytes[0] =
                mappings.iter().map(|mapping| 2 * size_of::<Mapping>() + mapping.path.len()).sum();
            self.mappings = mappings;
        }
        is_new
    }

    /// Resolves an address. Also returns whether the result is final and can be cached.
    fn name(
        &mut self,
        address: u64,
        files: &mut FxHashMap<FileKey, CachedFile>,
        loaded_bytes: &mut u64,
        now_ms: u64,
    ) -> (String, bool) {
        let Some(mapping) = maps::find(&self.mappings, address) else {
            return (UNKNOWN.to_owned(), false);
        };
        // JIT code has no backing file, or one without a real path.
        if mapping.inode == 0 || mapping.path.starts_with("/memfd:") || mapping.path.starts_with("/dev/zero")
        {
            if mapping.path.starts_with("[v") {
                return (mapping.path.clone(), true);
            }
            return (self.compiled(address, loaded_bytes, now_ms), false);
        }
        let mapping = mapping.clone();
        let key = (mapping.device.clone(), mapping.inode);
        let unnamed = || format!("[{}]", sanitize(mapping.file_name()));
        if *loaded_bytes >= LOADED_BYTES_MAX && !files.contains_key(&key) {
            return (unnamed(), false);
        }
        let cached = files.entry(key).or_insert_with(|| CachedFile {
            functions: open_file(self.pid, &mapping, loaded_bytes),
            used_ms: now_ms,
        });
        cached.used_ms = now_ms;
        let offset = (address - mapping.start).wrapping_add(mapping.offset);
        let name = cached.functions.as_ref().and_then(|functions| functions.name(offset));
        (name.map_or_else(unnamed, |name| demangled(&name)), true)
    }

    /// Resolves a JIT-compiled function, if the compiler lists it in `/tmp/perf-PID.map`.
    fn compiled(&mut self, address: u64, loaded_bytes: &mut u64, now_ms: u64) -> String {
        let find = |entries: &[(u64, u64, Arc<str>)]| {
            let after = entries.partition_point(|(start, _, _)| *start <= address);
            let (start, size, name) = entries.get(after.checked_sub(1)?)?;
            (address - start < *size).then(|| demangled(name))
        };
        if let Some(name) = find(&self.compiled) {
            return name;
        }
        if *loaded_bytes < LOADED_BYTES_MAX
            && self.compiled_ms.is_none_or(|looked| now_ms >= looked + REREAD_AFTER_MS)
        {
            self.compiled_ms = Some(now_ms);
            *loaded_bytes += self.read_compiled().unwrap_or(0);
        }
        find(&self.compiled).unwrap_or_else(|| "[anonymous memory]".to_owned())
    }

    /// Returns the number of bytes read.
    fn read_compiled(&mut self) -> Option<u64> {
        // The compiler uses the PID from its own namespace.
        let status = proc::text(self.pid, "status", 64 << 10);
        let own = status.as_deref().and_then(innermost_pid).unwrap_or(self.pid);
        let root = Root::of(self.pid).ok()?;
        // Any user can create this file for another user's process.
        let file = root.open(format!("/tmp/perf-{own}.map")).ok().filter(|file| root.owns(file))?;
        if file.size() == self.compiled_bytes {
            return None;
        }
        let text = file.text(PERF_MAP_BYTES_MAX)?;
        self.compiled_bytes = file.size();
        let entries = maps::perf_map(&text).into_iter();
        let kept = |name: &str| name[..name.floor_char_boundary(4 * DISPLAY_NAME_MAX)].into();
        self.compiled = entries.map(|(start, size, name)| (start, size, kept(name))).collect();
        self.bytes[2] = self.compiled.iter().map(|(_, _, name)| NAME_OVERHEAD_BYTES + name.len()).sum();
        Some(text.len() as u64)
    }
}

/// A process's PID in its innermost namespace.
fn innermost_pid(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    line.split_ascii_whitespace().last()?.parse().ok()
}

/// Opens the file that is actually mapped, even if it has since been replaced.
fn open_file(pid: u32, mapping: &Mapping, loaded_bytes: &mut u64) -> Option<Functions> {
    let Mapping { start, end, offset: _, device, inode, path } = mapping.clone();
    let mapped =
        MappedFile { addresses: start..end, device: MappedFile::parse_device(&device)?, inode, path };
    *loaded_bytes += FILE_BYTES_MIN;
    let root = Root::of(pid).ok()?;
    let file = root.open_mapped(&mapped).ok()?;
    let budget = Budget::new(elf::BUDGET_BYTES);
    let functions = watchdog::catch_panic(|| Functions::open(file, &root, &budget));
    *loaded_bytes += budget.spent();
    functions?
}

/// Demangles a symbol name.
fn demangled(name: &str) -> String {
    let mut plain = Demangled(String::new());
    let result = watchdog::catch_panic(|| {
        if let Ok(rust) = rustc_demangle::try_demangle(name) {
            write!(plain, "{rust:#}")
        } else if name.starts_with("_Z") {
            let options = cpp_demangle::DemangleOptions::new().no_params().no_return_type();
            cpp_demangle::Symbol::new(name).map_err(|_| fmt::Error)?.structured_demangle(&mut plain, &options)
        } else {
            // Strip the version suffix of a C library symbol.
            plain.write_str(name.split('@').next().unwrap_or(name))
        }
    });
    sanitize(if result == Some(Ok(())) || plain.is_full() { &plain.0 } else { name })
}

/// A size-limited output buffer for demanglers, whose output can grow exponentially through back references.
struct Demangled(String);

impl Demangled {
    fn is_full(&self) -> bool {
        self.0.len() >= 4 * DISPLAY_NAME_MAX
    }
}

impl fmt::Write for Demangled {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.push_str(text);
        if self.is_full() { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Replaces characters that separate frames or lines.
fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c == ';' || c.is_control() { ':' } else { c }).take(DISPLAY_NAME_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_demangled() {
        for (name, expected) in [
            ("_ZN4core3fmt5write17h0123456789abcdefE", "core::fmt::write"),
            ("_RNvC6_123foo3bar", "123foo::bar"),
            ("_ZN5Shape4areaEid", "Shape::area"),
            ("main", "main"),
            ("memcpy@@GLIBC_2.14", "memcpy"),
            ("lambda;1\n", "lambda:1:"),
            ("_Znonsense", "_Znonsense"),
        ] {
            assert_eq!(demangled(name), expected);
        }
    }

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
    fn jit_code_is_resolved_from_perf_map() {
        let pid = std::process::id();
        let own = innermost_pid(&std::fs::read_to_string("/proc/self/status").unwrap()).unwrap();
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
    fn a_name_that_doubles_with_each_back_reference_is_cut_off() {
        let levels = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ".chars().skip(1);
        let doubling: String = levels.map(|level| format!("S0_IS{level}_S{level}_E")).collect();
        let name = demangled(&format!("_Z1fI1aIiiE{doubling}Evv"));
        assert!(name.starts_with("f<a<int, int>, a<a<int, int>") && name.len() == DISPLAY_NAME_MAX, "{name}");
    }

    #[test]
    fn the_largest_address_space_is_emptied_when_all_together_exceed_the_limit() {
        let (pid, mut symbols) = (std::process::id(), Symbols::default());
        let address = innermost_pid as fn(&str) -> Option<u32> as usize as u64;
        for (space, bytes) in [(1, SPACES_BYTES_MAX / 3), (2, SPACES_BYTES_MAX / 4 * 3)] {
            symbols.load_mappings(pid, space);
            symbols.spaces.get_mut(&(pid, space)).unwrap().bytes[2] = bytes;
            symbols.grow(bytes);
        }
        let is_named = |symbols: &mut Symbols, space| {
            symbols.user(pid, space, address, false).ends_with("innermost_pid")
        };
        assert!(is_named(&mut symbols, 1) && !is_named(&mut symbols, 2));
        symbols.tick(EMPTIED_MS);
        assert!(is_named(&mut symbols, 2));
    }

    #[test]
    fn innermost_namespace_pid_is_used() {
        assert_eq!(innermost_pid("Name:\tx\nNSpid:\t4711\t12\t1\n"), Some(1));
        assert_eq!(innermost_pid("Name:\tx\n"), None);
    }
}
