//! The heap, garbage collections and safepoints of JVMs, read from their performance counters. This needs no
//! attachment, and the JVM does not notice it.

mod perf_data;
#[cfg(test)]
mod tests;

use perf_data::{Gauges, Pauses, SAFEPOINTS};

use super::series::{Metric, Writer};
use crate::observed::{Budget, MappedFile, Root, proc};

/// A JVM has at least this many threads, which rules out most processes without reading their mappings.
const THREADS_MIN: f64 = 8.0;
const MAPS_BYTES_MAX: u64 = 4 << 20;
/// The file has 32 or 64 KiB, of which the counters take less than half.
const FILE_BYTES_MAX: u64 = 64 << 10;

const USED: Metric = ("jvm_memory_used_bytes", "Memory in use");
const COMMITTED: Metric = ("jvm_memory_committed_bytes", "Memory that the JVM has allocated");
const LIMIT: Metric = ("jvm_memory_limit_bytes", "Maximum size of the heap");
const THREADS: Metric = ("jvm_thread_count", "Platform threads");
const GC: [Metric; 2] = [
    ("jvm_gc_collections_total", "Garbage collections"),
    ("jvm_gc_time_seconds_total", "Time in garbage collections"),
];
const SAFEPOINT: [Metric; 2] = [
    ("jvm_safepoints_total", "Safepoints, at which all Java threads stop"),
    ("jvm_safepoint_time_seconds_total", "Time at safepoints"),
];

/// A process that may be a JVM.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    is_examined: bool,
    file: Option<Box<MappedFile>>,
    /// `None` until a first reading has set the baseline.
    last: Option<Pauses>,
}

/// The sums of a group's JVMs.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// `None` if no JVM was read in this sample.
    pub(super) gauges: Option<Gauges>,
    pauses: Pauses,
}

impl Candidate {
    /// All pauses of a process count if it `is_new`, that is, if it started after the first sample.
    pub(super) fn new(is_new: bool) -> Self {
        Self { last: is_new.then(Pauses::default), ..Self::default() }
    }

    /// After a process has changed its name, it may run another program.
    pub(super) fn renamed(self) -> Self {
        Self { last: self.last, ..Self::default() }
    }

    /// Adds a process to this sample if it is a JVM. It must be old enough to have created its file.
    pub(super) fn add_to(&mut self, totals: &mut Option<Box<Totals>>, pid: u32, threads: f64) {
        if threads >= THREADS_MIN && !std::mem::replace(&mut self.is_examined, true) {
            self.file = find_file(pid).map(Box::new);
        }
        if let Some((gauges, pauses)) = self.file.as_ref().and_then(|file| read(pid, file)) {
            totals.get_or_insert_default().add(&gauges, &pauses, self.last.get_or_insert(pauses));
        }
    }
}

impl Totals {
    fn add(&mut self, gauges: &Gauges, pauses: &Pauses, last: &mut Pauses) {
        let sums = self.gauges.get_or_insert_default();
        for at in 0..gauges.used.len() {
            sums.used[at] += gauges.used[at];
            sums.committed[at] += gauges.committed[at];
        }
        sums.heap_limit += gauges.heap_limit;
        sums.threads += gauges.threads;
        let counters = self.pauses.as_flattened_mut().iter_mut().zip(last.as_flattened_mut());
        for ((sum, last), now) in counters.zip(pauses.as_flattened()) {
            *sum += (now - *last).max(0.0);
            *last = now.max(*last);
        }
    }

    pub(super) fn write(&self, writer: &mut Writer) {
        if let Some(Gauges { used, committed, heap_limit, threads }) = self.gauges {
            let pools = [("heap", "young"), ("heap", "old"), ("non_heap", "metaspace")];
            for (at, (kind, pool)) in pools.into_iter().enumerate() {
                let labels = [("jvm_memory_type", kind), ("jvm_memory_pool_name", pool)];
                writer.add(USED, &labels, used[at]);
                writer.add(COMMITTED, &labels, committed[at]);
            }
            writer.add(LIMIT, &[("jvm_memory_type", "heap")], heap_limit);
            writer.add(THREADS, &[], threads);
        }
        for (at, (gc, safepoint)) in GC.into_iter().zip(SAFEPOINT).enumerate() {
            for (kind, pauses) in ["young", "full", "concurrent"].into_iter().zip(self.pauses) {
                writer.add(gc, &[("jvm_gc_kind", kind)], pauses[at]);
            }
            writer.add(safepoint, &[], self.pauses[SAFEPOINTS][at]);
        }
    }
}

/// The directory's name has that of the user, so the file is found among the process's mappings.
fn find_file(pid: u32) -> Option<MappedFile> {
    let maps = proc::text(pid, "maps", MAPS_BYTES_MAX)?;
    // Tools such as `jstat` map the files of other JVMs, but only for reading.
    let lines = maps.lines().filter(|line| line.contains("/hsperfdata_"));
    lines.filter_map(MappedFile::parse).find(|(permissions, _)| *permissions == "rw-s").map(|(_, file)| file)
}

fn read(pid: u32, mapped: &MappedFile) -> Option<(Gauges, Pauses)> {
    let file = Root::of(pid).ok()?.open_mapped(mapped).ok()?;
    perf_data::parse(&file.read(0, file.size().min(FILE_BYTES_MAX), &Budget::new(u64::MAX)).ok()?)
}
