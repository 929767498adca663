//! How long a process's threads have waited for a CPU and for block I/O.
//!
//! The kernel counts both per thread, and forgets those that exit. So each thread has its own baseline.

use std::{fs, sync::LazyLock};

use rustc_hash::FxHashMap;

use super::{TICKS_PER_SECOND, stat_fields};
use crate::observed::proc;

/// Reading one takes about 10 µs.
const THREADS_MAX: usize = 4_096;

/// Whether the kernel counts waits for block I/O, which is off by default since it got this switch in 5.14.
pub(super) static COUNTS_IO_DELAY: LazyLock<bool> = LazyLock::new(|| {
    fs::read_to_string("/proc/sys/kernel/task_delayacct").map_or(true, |text| text.trim() == "1")
});

/// A thread's ID, and its two delays in seconds.
pub(super) type Thread = (u32, [f64; 2]);

#[derive(Debug, Default)]
pub(super) struct Delays {
    threads: FxHashMap<u32, [f64; 2]>,
    /// Including the threads that have exited, up to their last reading.
    pub(super) total: [f64; 2],
    /// The process's CPU time at the last reading. While that stays, its threads have not left a queue.
    pub(super) cpu_seconds: Option<f64>,
}

impl Delays {
    pub(super) fn add(&mut self, threads: Vec<Thread>) {
        for (id, now) in &threads {
            let before = self.threads.get(id).copied().unwrap_or_default();
            for ((total, now), before) in self.total.iter_mut().zip(now).zip(before) {
                *total += (now - before).max(0.0);
            }
        }
        self.threads = threads.into_iter().collect();
    }
}

pub(super) fn read(pid: u32) -> Option<Vec<Thread>> {
    proc::threads(pid, THREADS_MAX, |id, file| {
        let run_ns: f64 = file("schedstat")?.split_ascii_whitespace().nth(1)?.parse().ok()?;
        let stat = COUNTS_IO_DELAY.then(|| file("stat")).flatten().unwrap_or_default();
        let io_ticks = stat_fields(&stat)(42).unwrap_or(0);
        Some((id, [run_ns / 1e9, io_ticks as f64 / TICKS_PER_SECOND]))
    })
}
