//! Limits the total cost of parsing one file.
//!
//! A limit on each table is not enough, since a small file can refer to the same bytes many times.

use std::{cell::Cell, io, time::Duration};

use rustix::time::{ClockId, clock_gettime};

use crate::watchdog;

/// The largest real programs take about a second. This is CPU time, so a busy host does not use it up.
const CPU_TIME_MAX: Duration = Duration::from_secs(5);
/// Reading the CPU clock is a system call, so only one in this many steps does it.
const STEPS_PER_CHECK: u32 = 256;
/// Reads of this size take long enough to check the clock each time.
const SLOW_READ_BYTES: u64 = 64 << 10;
/// Minimum charge per read, which limits the number of small reads.
const READ_BYTES_MIN: u64 = 1_024;
/// Allocations up to this size are allowed even when the agent is near its memory limit.
const SMALL_BYTES: u64 = 1 << 20;

/// The remaining bytes and thread CPU time that a parser may use.
///
/// Exceeding the budget returns [`io::ErrorKind::QuotaExceeded`], which is permanent for that file.
/// [`io::ErrorKind::OutOfMemory`] is transient: the agent is too close to `limits.memory_max`.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: u64,
    spent: Cell<u64>,
    steps: Cell<u32>,
    cpu_deadline: Duration,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, spent: Cell::new(0), steps: Cell::new(0), cpu_deadline: cpu_time() + CPU_TIME_MAX }
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// Checks that `bytes` may be allocated, without spending them.
    pub(crate) fn check(&self, bytes: u64) -> io::Result<()> {
        if bytes >= SLOW_READ_BYTES {
            self.steps.set(STEPS_PER_CHECK);
        }
        self.step()?;
        if bytes > self.bytes_max.saturating_sub(self.spent()) {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        // The parsed data needs about as much memory as the raw bytes.
        if bytes > SMALL_BYTES && bytes > watchdog::memory_headroom() / 2 {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(())
    }

    pub(crate) fn spend(&self, bytes: u64) -> io::Result<()> {
        self.check(bytes)?;
        self.spent.set(self.spent().saturating_add(bytes.max(READ_BYTES_MIN)));
        Ok(())
    }

    /// Call in each iteration of a loop whose length depends on the file's contents.
    pub(crate) fn step(&self) -> io::Result<()> {
        // The counter stays at the limit once the time is up, so that every later step fails as well.
        if self.steps.get() < STEPS_PER_CHECK {
            self.steps.set(self.steps.get() + 1);
        } else if cpu_time() < self.cpu_deadline {
            self.steps.set(0);
        } else {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        Ok(())
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_cpu_time_are_totals() {
        let budget = Budget::new(10_000);
        assert_eq!([4_000; 3].map(|bytes| budget.spend(bytes).is_ok()), [true, true, false]);
        let late = Budget { cpu_deadline: Duration::ZERO, ..Budget::new(10_000) };
        assert!((0..=STEPS_PER_CHECK).any(|_| late.step().is_err()));
        assert_eq!(late.spend(1).unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
    }
}
