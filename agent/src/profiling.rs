//! Aggregates stack samples by process over periods of a few seconds.
//!
//! Each stack is folded into one string: the thread, then its functions from outermost to innermost. An
//! on-CPU sample counts as one clock tick. A wait counts for its full duration; one still in progress is
//! counted up to the end of each period. Does no I/O except for symbolization, which goes through
//! [`Symbolizer`]. The numbers of stacks and waits are bounded, and the excess is counted.

mod elf;
mod jit;
mod kernel;
mod maps;
mod names;
mod python;
mod symbols;
#[cfg(test)]
mod tests;
mod unwind;

use std::{ops::Range, sync::Arc};

use rustc_hash::FxHashMap;

pub use symbols::Symbols;

use crate::ebpf::events::host::{PYTHON_FRAMES, Stack, StackCopy, ThreadState};

/// Maximum number of distinct stacks per period.
const STACKS_MAX: usize = 16_384;
/// Maximum total size of the folded stacks per period; enough for real programs.
const STACKS_BYTES_MAX: usize = 32 << 20;
/// Maximum number of concurrently waiting threads.
const WAITS_MAX: usize = 32_768;
/// Maximum number of stack copies that wait for their sample. A CPU has one at a time.
const COPIES_MAX: usize = 256;
/// Kernel functions with these prefixes run the agent's own eBPF programs, so they are omitted.
const OWN_FRAMES: [&str; 4] =
    ["[k] bpf_prog_", "[k] bpf_trace_run", "[k] __bpf_trace_", "[k] bpf_trampoline_"];
/// Placeholder for an unmapped address.
const UNKNOWN: &str = "[unknown]";
/// Placeholder for the outermost frames of a stack that is too deep.
const OMITTED: &str = "[...]";
/// Maximum size of a folded stack in bytes. Longer stacks lose their outermost frames.
pub const FOLDED_MAX: usize = 16 << 10;

/// Resolves addresses to function names.
pub trait Symbolizer {
    /// Resolves a user-space address. `is_call` is true for a return address.
    fn user(&mut self, pid: u32, space: u64, address: u64, is_call: bool) -> Arc<str>;
    fn kernel(&mut self, address: u64, is_call: bool) -> Arc<str>;
    /// Returns a sample's user addresses, and whether outer ones are known to be missing.
    fn unwind(&mut self, stack: &Stack, _copy: &StackCopy) -> (Vec<u64>, bool) {
        (stack.user.clone(), false)
    }
    /// Resolves a sample's Python frames. Also called if there are none, to detect new interpreters.
    fn python(&mut self, _pid: u32, _space: u64, _frames: &[u64]) -> Option<PythonStack> {
        None
    }
}

/// The Python functions of a sample.
#[derive(Debug)]
pub struct PythonStack {
    /// Innermost first.
    functions: Vec<Arc<str>>,
    /// The addresses of the interpreter's machine code.
    interpreter: Range<u64>,
}

/// Time that a process spent in one stack.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub pid: u32,
    /// Process name.
    pub process: Arc<str>,
    pub state: ThreadState,
    pub folded: Arc<str>,
    /// Microseconds.
    pub value: u64,
    /// Start and end of the period (Unix time in microseconds).
    pub start: u64,
    pub end: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    pid: u32,
    state: ThreadState,
    folded: Arc<str>,
}

#[derive(Debug)]
struct Wait {
    since: u64,
    weight: f64,
    key: Key,
}

/// Aggregated samples for the current period.
#[derive(Debug)]
pub struct Profile {
    /// Nanoseconds between two ticks.
    tick: u64,
    folded_bytes: usize,
    /// Nanoseconds.
    sums: FxHashMap<Key, f64>,
    waits: FxHashMap<u32, Wait>,
    /// By thread.
    copies: FxHashMap<u32, StackCopy>,
    /// Samples dropped because a limit was reached.
    excess: u64,
    /// Samples of processes that came without a copy of their stack.
    uncopied: u64,
}

impl Profile {
    /// `frequency` is in samples per second.
    pub fn new(frequency: u32) -> Self {
        Self {
            tick: 1_000_000_000 / u64::from(frequency.max(1)),
            folded_bytes: 0,
            sums: FxHashMap::default(),
            waits: FxHashMap::default(),
            copies: FxHashMap::default(),
            excess: 0,
            uncopied: 0,
        }
    }

    /// Keeps the copy of a stack until its sample, which may have been dropped.
    pub fn stack_copy(&mut self, copy: StackCopy) {
        if self.copies.len() >= COPIES_MAX {
            self.copies.clear();
        }
        self.copies.insert(copy.thread, copy);
    }

    /// Adds a sample. Folded stacks are not cached, because a frame's name can improve from one sample to the
    /// next: mappings, files and perf maps are read on demand. `names` caches the names that are final.
    pub fn stack(&mut self, mut stack: Stack, names: &mut dyn Symbolizer) {
        let Stack { time, state, pid, thread, weight, .. } = stack;
        let mut is_cut = false;
        if let Some(copy) = self.copies.remove(&thread).filter(|copy| copy.time == time) {
            (stack.user, is_cut) = names.unwind(&stack, &copy);
        } else if !stack.user.is_empty() {
            self.uncopied += 1;
        }
        let Some(key) = self.admit(Key { pid, state, folded: fold(&stack, is_cut, names).into() }) else {
            self.excess += 1;
            return;
        };
        match state {
            ThreadState::OnCpu => *self.sums.entry(key).or_default() += self.tick as f64,
            // A thread that waits again must have run in between, even if that was not reported.
            ThreadState::OffCpu if self.waits.len() < WAITS_MAX || self.waits.contains_key(&thread) => {
                self.waits.insert(thread, Wait { since: time, weight, key });
            }
            ThreadState::OffCpu => self.excess += 1,
        }
    }

    /// Returns the period's shared copy of `key`, or `None` if it is new and the period is full.
    fn admit(&mut self, key: Key) -> Option<Key> {
        if let Some((known, _)) = self.sums.get_key_value(&key) {
            return Some(known.clone());
        }
        if self.sums.len() >= STACKS_MAX || self.folded_bytes >= STACKS_BYTES_MAX {
            return None;
        }
        self.folded_bytes += key.folded.len();
        self.sums.insert(key.clone(), 0.0);
        Some(key)
    }

    /// Records that a thread has stopped waiting.
    pub fn wake(&mut self, thread: u32, time: u64) {
        if let Some(wait) = self.waits.remove(&thread) {
            let Wait { since, weight, key } = wait;
            *self.sums.entry(key).or_default() += time.saturating_sub(since) as f64 * weight;
        }
    }

    /// Call after records were lost, when it is no longer known which threads are waiting.
    pub fn clear_waits(&mut self) {
        self.waits.clear();
    }

    /// Returns the number of samples dropped since the last call.
    pub fn take_excess(&mut self) -> u64 {
        std::mem::take(&mut self.excess)
    }

    /// Returns the number of samples since the last call that were unwound only by frame pointers.
    pub fn take_uncopied(&mut self) -> u64 {
        std::mem::take(&mut self.uncopied)
    }

    /// Ends the period at `now` (nanoseconds on the records' clock) and returns its rows. `thread_exists`
    /// checks whether a process's thread still exists, and `process` returns a process's name.
    pub fn take(
        &mut self,
        now: u64,
        [start, end]: [u64; 2],
        thread_exists: impl Fn(u32, u32) -> bool,
        mut process: impl FnMut(u32) -> Arc<str>,
    ) -> Vec<Row> {
        self.folded_bytes = 0;
        let Self { waits, sums, .. } = self;
        waits.retain(|thread, wait| thread_exists(wait.key.pid, *thread));
        for wait in waits.values_mut() {
            let lasted = now.saturating_sub(wait.since);
            *sums.entry(wait.key.clone()).or_default() += lasted as f64 * wait.weight;
            wait.since = now;
        }
        let mut rows: Vec<Row> = sums
            .drain()
            .map(|(Key { pid, state, folded }, nanoseconds)| {
                // The conversion saturates.
                let value = (nanoseconds / 1_000.0).round() as u64;
                Row { pid, process: process(pid), state, folded, value, start, end }
            })
            .filter(|row| row.value > 0)
            .collect();
        rows.sort_by(|a, b| (a.pid, a.state, &a.folded).cmp(&(b.pid, b.state, &b.folded)));
        rows
    }
}

/// Folds a stack into `[t] thread;outermost;...;innermost;[k] outermost kernel frame;...`. `is_cut` is
/// whether outer user frames are missing.
fn fold(stack: &Stack, is_cut: bool, names: &mut dyn Symbolizer) -> String {
    let mut frames: Vec<Arc<str>> = Vec::with_capacity(stack.kernel.len() + stack.user.len());
    // Only the innermost address is the instruction pointer. All others are return addresses.
    let kernel = stack.kernel.iter().enumerate().map(|(at, address)| names.kernel(*address, at > 0));
    frames.extend(kernel.skip_while(|name| OWN_FRAMES.iter().any(|own| name.starts_with(own))));
    let kernel_frames = frames.len();
    for (at, address) in stack.user.iter().enumerate() {
        let name = names.user(stack.pid, stack.space, *address, at > 0);
        // A function without a frame pointer used that register for something else, so all further addresses
        // are invalid.
        if at > 0 && *name == *UNKNOWN {
            break;
        }
        frames.push(name);
    }
    frames.extend(is_cut.then(|| OMITTED.into()));
    if let Some(PythonStack { functions, interpreter }) = names.python(stack.pid, stack.space, &stack.python)
    {
        // The interpreter's own time belongs to the Python function. Only the libraries that it calls remain.
        let called = stack.user.iter().take_while(|address| !interpreter.contains(address)).count();
        frames.truncate(kernel_frames + called);
        frames.extend(functions);
        frames.extend((stack.python.len() == PYTHON_FRAMES).then(|| OMITTED.into()));
    }
    let mut folded = format!("[t] {}", stack.thread_name.replace(';', ":"));
    let mut remaining = FOLDED_MAX - folded.len();
    let fit = frames.iter().take_while(|frame| {
        let fits = remaining > frame.len() + "[...];".len();
        remaining = remaining.saturating_sub(frame.len() + 1);
        fits
    });
    let fit = fit.count();
    if fit < frames.len() {
        folded.push(';');
        folded.push_str(OMITTED);
    }
    for frame in frames[..fit].iter().rev() {
        folded.push(';');
        folded.push_str(frame);
    }
    folded
}

/// Returns the probability of reporting a wait, as a fraction of 2^32, aiming at about `budget` reports per
/// second. `taken` is the number reported in the last second at probability `before`.
pub fn off_cpu_rate(before: u32, taken: u64, budget: u32) -> u32 {
    let taken = taken.max(1) as f64;
    let budget = f64::from(budget.max(1));
    let next = if taken > budget {
        f64::from(before) * budget / taken
    } else if taken < budget / 2.0 {
        // Increase gradually, because one quiet second means little.
        f64::from(before) * 2.0
    } else {
        return before;
    };
    // The conversion saturates. At probability 0, nothing would ever be reported again.
    (next as u32).max(1 << 16)
}
