//! Names JIT-compiled code from the list that its compiler writes to `/tmp/perf-PID.map`, and optionally
//! requests that list from a JVM.

use std::sync::Arc;

use super::{
    maps::{self, Mapping},
    names::{DISPLAY_NAME_MAX, NAME_OVERHEAD_BYTES, demangled},
};
use crate::observed::{Root, jvm, nodejs, proc};

const PERF_MAP_BYTES_MAX: u64 = 16 << 20;
/// How often the file is checked if an address is missing from it.
const MISSING_INTERVAL_MS: u64 = 1_000;
/// How often it is checked otherwise, because compilers reuse addresses.
const REFRESH_INTERVAL_MS: u64 = 10_000;
/// A JVM compiles most of its code early, so the interval between requests doubles up to this limit.
const ATTACH_INTERVAL_FIRST_MS: u64 = 1_000;
const ATTACH_INTERVAL_MAX_MS: u64 = 60_000;

/// The compiler that a process contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Compiler {
    Jvm,
    Node,
    #[default]
    Other,
}

impl Compiler {
    pub(super) fn of(mappings: &[Mapping]) -> Self {
        let mut names = mappings.iter().map(Mapping::file_name);
        if jvm::is_hotspot(names.clone()) {
            Self::Jvm
        } else if names.any(nodejs::is_runtime) {
            Self::Node
        } else {
            Self::Other
        }
    }

    /// The frame for code without a name. Nodes choose their hints by these names.
    pub(super) fn placeholder(self, map: &PerfMap) -> &'static str {
        match self {
            Self::Jvm | Self::Node if !map.functions.is_empty() => "[newly compiled code]",
            Self::Jvm => "[JVM code]",
            Self::Node => "[Node.js code]",
            Self::Other => "[anonymous memory]",
        }
    }
}

/// The compiled functions of one process.
#[derive(Debug, Default)]
pub(super) struct PerfMap {
    /// `(address, size, name)`. Empty if the process has no perf map.
    functions: Vec<(u64, u64, Arc<str>)>,
    file_bytes: u64,
    checked_ms: Option<u64>,
    /// Memory usage.
    pub(super) bytes: usize,
}

impl PerfMap {
    pub(super) fn name(&self, address: u64) -> Option<String> {
        self.find(address).map(demangled)
    }

    /// Rereads the file if that is due and it has changed. Returns the number of bytes read.
    pub(super) fn refresh(&mut self, pid: u32, address: u64, now_ms: u64) -> u64 {
        let interval = if self.find(address).is_some() { REFRESH_INTERVAL_MS } else { MISSING_INTERVAL_MS };
        if self.checked_ms.is_some_and(|checked| now_ms < checked + interval) {
            return 0;
        }
        self.checked_ms = Some(now_ms);
        self.read(pid).unwrap_or(0)
    }

    fn find(&self, address: u64) -> Option<&str> {
        let after = self.functions.partition_point(|(start, _, _)| *start <= address);
        let (start, size, name) = self.functions.get(after.checked_sub(1)?)?;
        (address - start < *size).then_some(name)
    }

    fn read(&mut self, pid: u32) -> Option<u64> {
        let root = Root::of(pid).ok()?;
        // Any user can create this file for another user's process.
        let file =
            root.open(format!("/tmp/perf-{}.map", proc::own_pid(pid))).ok().filter(|file| root.owns(file))?;
        if file.size() == self.file_bytes {
            return None;
        }
        let text = file.last_lines(PERF_MAP_BYTES_MAX)?;
        self.file_bytes = file.size();
        let entries = maps::perf_map(&text).into_iter();
        let kept = |name: &str| name[..name.floor_char_boundary(4 * DISPLAY_NAME_MAX)].into();
        self.functions = entries.map(|(start, size, name)| (start, size, kept(name))).collect();
        self.bytes = self.functions.iter().map(|(_, _, name)| NAME_OVERHEAD_BYTES + name.len()).sum();
        Some(text.len() as u64)
    }
}

/// Makes one JVM write its perf map at intervals. No step waits for the JVM.
#[derive(Debug, Default)]
pub(super) struct JvmAttach {
    next_ms: u64,
    interval_ms: u64,
    pub(super) jvm: jvm::Attach,
    pub(super) has_java_agent: bool,
    is_failure_logged: bool,
}

impl JvmAttach {
    /// A JVM with the Java agent already listens for commands. Any process can map a file with that name, so
    /// this never leads to a signal.
    pub(super) fn notice_java_agent(&mut self, mappings: &[Mapping]) {
        self.has_java_agent = mappings.iter().any(|mapping| mapping.file_name() == jvm::AGENT_LIBRARY);
        self.jvm.is_signaled |= self.has_java_agent;
    }

    pub(super) fn step(&mut self, pid: u32, now_ms: u64) {
        if now_ms < self.next_ms {
            return;
        }
        self.interval_ms = (2 * self.interval_ms).clamp(ATTACH_INTERVAL_FIRST_MS, ATTACH_INTERVAL_MAX_MS);
        self.next_ms = now_ms + self.interval_ms;
        let result = self.jvm.connect(pid).and_then(|jvm| match jvm {
            Some(jvm) => jvm.request_perf_map(),
            None if self.jvm.is_signaled && self.interval_ms == ATTACH_INTERVAL_MAX_MS => {
                self.jvm.give_up();
                Err(std::io::Error::other("it did not start its attach listener"))
            }
            None => Ok(()),
        });
        if let Err(error) = result
            && !std::mem::replace(&mut self.is_failure_logged, true)
        {
            tracing::warn!(%error, pid, "failed to attach to a JVM: its profile lacks method names");
        }
    }
}
