//! Finds CPython in a process, and names the frames that the kernel copies from its threads.
//!
//! The eBPF program walks the frames when it takes a sample, and reports the addresses of their code objects.
//! Their names are read later from the process's memory, once each. The process is never stopped.

mod code;
mod layout;
#[cfg(test)]
mod tests;

use std::{ops::Range, sync::Arc};

use rustc_hash::{FxHashMap, FxHashSet};

use self::layout::{DEBUG_OFFSETS_BYTES, Layout};
use super::names::{NAME_OVERHEAD_BYTES, NAMES_MAX, sanitize};
use crate::ebpf::events::host::python as abi;
use crate::observed::{elf::Elf, proc};

/// Placeholder for a function whose code object could not be read.
const UNKNOWN: &str = "[Python function]";
/// The kernel may evict an interpreter from its map, so it is registered again if samples have no frames.
const REGISTER_INTERVAL_MS: u64 = 10_000;

/// The interpreter in an executable or library.
#[derive(Debug, Clone, Copy)]
pub(super) struct Build {
    /// The address of `_PyRuntime` in the file.
    runtime: u64,
    layout: Layout,
}

impl Build {
    /// Needs only symbols that are exported for extension modules, so stripped files work.
    pub(super) fn find(elf: &Elf) -> Option<Self> {
        let [runtime, version, since_3_8] =
            elf.exports(["_PyRuntime", "Py_Version", "PyConfig_InitPythonConfig"]).ok()?;
        let runtime = runtime?;
        let minor = match version {
            Some(version) => *elf.at_address(version, 4).ok()?.get(2)?,
            // That symbol was added in 3.11. The three versions before it have the same layout.
            None => since_3_8.map(|_| 8)?,
        };
        let start = elf.at_address(runtime, DEBUG_OFFSETS_BYTES).unwrap_or_default();
        Some(Self { runtime, layout: Layout::of(minor, &start)? })
    }
}

/// The interpreter in a process.
#[derive(Debug)]
pub(super) struct Interpreter {
    /// The address of `_PyRuntime` in the process.
    runtime: u64,
    layout: Layout,
    /// The interpreter's own machine code.
    pub(super) code: Range<u64>,
    /// By frame, as the kernel reports it. Empty for the frames that are left out.
    names: FxHashMap<u64, Arc<str>>,
    names_bytes: usize,
    /// Frames that could not be read. Retrying them with every sample would use up all processes' reads.
    failed: FxHashSet<u64>,
    registered_ms: Option<u64>,
}

impl Interpreter {
    /// `bias` is the difference between addresses in the process and in the file.
    pub(super) fn new(build: Build, bias: u64, code: Range<u64>) -> Self {
        Self {
            runtime: build.runtime.wrapping_add(bias),
            layout: build.layout,
            code,
            names: FxHashMap::default(),
            names_bytes: 0,
            failed: FxHashSet::default(),
            registered_ms: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.names_bytes + self.failed.capacity() * size_of::<u64>()
    }

    /// Allows another attempt at the frames that could not be read, since a read may have timed out.
    pub(super) fn retry_failed(&mut self) {
        self.failed = FxHashSet::default();
    }

    /// Returns what the eBPF program needs to walk the stacks, unless it was returned recently.
    pub(super) fn registration(&mut self, space: u64, now_ms: u64) -> Option<abi::Interpreter> {
        if self.registered_ms.is_some_and(|registered| now_ms < registered + REGISTER_INTERVAL_MS) {
            return None;
        }
        self.registered_ms = Some(now_ms);
        let layout = &self.layout;
        let mut all = [0; abi::COUNT];
        all[abi::SPACE] = space;
        all[abi::MAIN_INTERPRETER] = self.runtime.wrapping_add(layout.interpreters + 8);
        all[abi::THREADS] = layout.threads;
        all[abi::THREAD_NEXT] = layout.thread_next;
        all[abi::THREAD_ID] = layout.thread_id;
        all[abi::THREAD_FRAME] = layout.thread_frame;
        all[abi::CFRAME_FRAME] = layout.cframe_frame.unwrap_or(abi::ABSENT);
        all[abi::FRAME_PREVIOUS] = layout.frame_previous;
        all[abi::FRAME_CODE] = layout.frame_code;
        all[abi::CODE_NAME] = layout.code_name;
        all[abi::STRING_HASH] = layout.string_hash();
        Some(all)
    }

    /// Names the frames, or returns `None` if none of them has a name. Each code object that is read takes
    /// one from `reads_left`.
    pub(super) fn names(
        &mut self,
        pid: u32,
        frames: &[u64],
        reads_left: &mut usize,
    ) -> Option<Vec<Arc<str>>> {
        if self.names.len() >= NAMES_MAX {
            (self.names, self.names_bytes) = (FxHashMap::default(), 0);
        }
        if self.failed.len() >= NAMES_MAX {
            self.retry_failed();
        }
        let is_missing = |frame: &u64| !self.names.contains_key(frame) && !self.failed.contains(frame);
        let mut missing: Vec<u64> = frames.iter().copied().filter(is_missing).collect();
        missing.sort_unstable();
        missing.dedup();
        missing.truncate(*reads_left);
        *reads_left -= missing.len();
        if !missing.is_empty() {
            self.failed.extend(missing.iter().copied());
            for (frame, name) in read_names(pid, self.layout, missing) {
                self.failed.remove(&frame);
                self.names_bytes += NAME_OVERHEAD_BYTES + name.len();
                self.names.insert(frame, name);
            }
        }
        let names = frames.iter().map(|frame| self.names.get(frame));
        let names = names.filter(|name| name.is_none_or(|name| !name.is_empty()));
        let is_named = names.clone().any(|name| name.is_some());
        is_named.then(|| names.map(|name| name.map_or_else(|| UNKNOWN.into(), Arc::clone)).collect())
    }
}

fn read_names(pid: u32, layout: Layout, frames: Vec<u64>) -> Vec<(u64, Arc<str>)> {
    let read = proc::memory(pid, move |memory| {
        let name = |frame: u64| {
            let code = frame & abi::ADDRESS_MASK;
            let name = code::function_name(memory, &layout, code, |hash| abi::frame(code, hash) == frame)?;
            Some((frame, sanitize(&name).into()))
        };
        frames.into_iter().filter_map(name).collect()
    });
    read.unwrap_or_default()
}
