//! Resource limiter: keeps the agent within its CPU, memory and disk limits so that it never harms its host.
//!
//! [`ResourceLimiter`] derives the load shedding level from usage measurements. While a limit is exceeded, it
//! escalates one level at a time: first it sheds requests on new connections, then most flows, then the
//! entire capture. Once usage has stayed well below the limits, it recovers one level at a time. A nearly
//! full disk only stops the spool from growing. Measurements are scheduled in `runtime`.

use std::{
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

use crate::metrics::usage::{Usage, parse_cpu_time};
use crate::observed::proc;

/// Load shedding level. Each level includes the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum SheddingLevel {
    Normal = 0,
    /// New flows and sockets are not parsed for requests, and new processes are detected later.
    NoRequests = 1,
    /// Only a sample of flows is tracked, and nothing is observed in processes.
    Sample = 2,
    /// Nothing is captured.
    Stop = 3,
}

impl SheddingLevel {
    const ALL: [Self; 4] = [Self::Normal, Self::NoRequests, Self::Sample, Self::Stop];

    fn up(self) -> Self {
        Self::ALL[(self as usize + 1).min(3)]
    }

    fn down(self) -> Self {
        Self::ALL[(self as usize).saturating_sub(1)]
    }
}

/// The current shedding level, shared between threads.
#[derive(Debug, Default)]
pub struct Shedding(AtomicU8);

impl Shedding {
    pub fn level(&self) -> SheddingLevel {
        SheddingLevel::ALL[usize::from(self.0.load(Ordering::Relaxed)).min(3)]
    }

    pub fn set(&self, level: SheddingLevel) {
        self.0.store(level as u8, Ordering::Relaxed);
    }
}

/// Resource limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceLimits {
    /// Kill switch: `false` stops the capture immediately.
    pub enabled: bool,
    /// Percent of one CPU.
    pub cpu_percent: u32,
    pub memory_bytes: u64,
    pub disk_free_bytes: u64,
}

/// Consecutive checks above a limit before escalating one level. A single busy second is not enough.
const ESCALATION_CHECKS: u32 = 3;
/// CPU usage is ignored for this many checks after the start. The agent then loads its eBPF programs and
/// analyzes every running executable, which takes seconds of CPU that shedding requests would not save.
const STARTUP_CHECKS: u32 = 15;
/// Consecutive checks well below the limits before recovering one level. Grows after a premature recovery.
const RECOVERY_CHECKS: u32 = 10;
const RECOVERY_CHECKS_MAX: u32 = 640;
/// Percentage of a limit that counts as "well below". This hysteresis prevents flapping.
const RECOVERY_PERCENT: u64 = 70;
/// Load shedding starts at this percentage of the memory limit, because the watchdog terminates the agent at
/// the limit itself.
const MEMORY_SHED_PERCENT: u64 = 80;
const MEMORY_EMERGENCY_PERCENT: u64 = 90;
/// How often the resource limiter checks usage.
pub const USAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Determines the shedding level at each check. Does no I/O.
#[derive(Debug)]
pub struct ResourceLimiter {
    level: SheddingLevel,
    startup_checks_left: u32,
    above: u32,
    below: u32,
    /// Checks below the limits required for the next step down. Doubles after each premature step down, so
    /// that a steady load does not cause flapping.
    recovery_checks: u32,
    /// Checks since the last step down.
    since_down: u32,
}

impl Default for ResourceLimiter {
    fn default() -> Self {
        Self {
            level: SheddingLevel::Normal,
            startup_checks_left: STARTUP_CHECKS,
            above: 0,
            below: 0,
            recovery_checks: RECOVERY_CHECKS,
            since_down: u32::MAX,
        }
    }
}

impl ResourceLimiter {
    pub fn check(&mut self, usage: &Usage, limits: &ResourceLimits) -> SheddingLevel {
        let Usage { cpu_percent, memory_bytes, disk_free_bytes: _ } = *usage;
        let cpu_percent = if self.startup_checks_left > 0 { 0 } else { cpu_percent };
        self.startup_checks_left = self.startup_checks_left.saturating_sub(1);
        let pairs = [
            (u64::from(cpu_percent), u64::from(limits.cpu_percent)),
            (memory_bytes, limits.memory_bytes / 100 * MEMORY_SHED_PERCENT),
        ];
        let is_above = pairs.iter().any(|(used, limit)| used > limit);
        let is_below = pairs.iter().all(|(used, limit)| used * 100 <= limit * RECOVERY_PERCENT);
        self.above = if is_above { self.above + 1 } else { 0 };
        self.below = if is_below { self.below + 1 } else { 0 };
        self.since_down = self.since_down.saturating_add(1);
        // This close to the memory limit, the next check may be too late.
        let is_emergency = memory_bytes > limits.memory_bytes / 100 * MEMORY_EMERGENCY_PERCENT;
        if self.above >= ESCALATION_CHECKS || is_emergency {
            self.above = 0;
            self.recovery_checks = match self.since_down {
                since if since <= self.recovery_checks => (self.recovery_checks * 2).min(RECOVERY_CHECKS_MAX),
                _ => RECOVERY_CHECKS,
            };
            self.level = self.level.up();
        } else if self.below >= self.recovery_checks && self.level > SheddingLevel::Normal {
            (self.below, self.since_down) = (0, 0);
            self.level = self.level.down();
        }
        if limits.enabled { self.level } else { SheddingLevel::Stop }
    }
}

/// Whether the disk has enough free space for the spool to grow.
pub fn has_disk_space(usage: &Usage, limits: &ResourceLimits) -> bool {
    usage.disk_free_bytes.is_none_or(|free| free >= limits.disk_free_bytes)
}

/// Total CPU time of a process, or `None` if it has exited.
pub fn cpu_time(pid: u32) -> Option<Duration> {
    parse_cpu_time(&proc::text(pid, "stat", 4_096)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ResourceLimits =
        ResourceLimits { enabled: true, cpu_percent: 50, memory_bytes: 1_000, disk_free_bytes: 100 };

    fn usage(cpu_percent: u32, memory_bytes: u64) -> Usage {
        Usage { cpu_percent, memory_bytes, disk_free_bytes: Some(1_000) }
    }

    fn run_checks(limiter: &mut ResourceLimiter, usage: Usage, count: usize) -> Vec<u8> {
        (0..count).map(|_| limiter.check(&usage, &LIMITS) as u8).collect()
    }

    #[test]
    fn escalates_on_sustained_load_and_recovers_well_below_limit() {
        let mut limiter = ResourceLimiter::default();
        assert_eq!(run_checks(&mut limiter, usage(200, 0), 15), [0; 15], "the agent is starting");
        assert_eq!(run_checks(&mut limiter, usage(80, 0), 2), [0, 0]);
        assert_eq!(run_checks(&mut limiter, usage(40, 0), 1), [0], "a busy moment is over");
        assert_eq!(run_checks(&mut limiter, usage(80, 0), 9), [0, 0, 1, 1, 1, 2, 2, 2, 3]);
        assert_eq!(run_checks(&mut limiter, usage(45, 0), 30), [3; 30], "below, but not well below");
        assert_eq!(run_checks(&mut limiter, usage(30, 0), 10)[8..], [3, 2]);
    }

    #[test]
    fn shedding_starts_before_the_memory_limit_is_reached() {
        assert_eq!(run_checks(&mut ResourceLimiter::default(), usage(0, 801), 3), [0, 0, 1]);
        assert_eq!(run_checks(&mut ResourceLimiter::default(), usage(0, 901), 3), [1, 2, 3]);
    }

    #[test]
    fn steady_load_does_not_cause_flapping() {
        let mut limiter = ResourceLimiter { startup_checks_left: 0, ..ResourceLimiter::default() };
        // The load exceeds the limit unless one level is shed.
        let levels: Vec<u8> = (0..3_600)
            .scan(SheddingLevel::Normal, |level, _| {
                let used = if *level == SheddingLevel::Normal { 80 } else { 20 };
                *level = limiter.check(&usage(used, 0), &LIMITS);
                Some(*level as u8)
            })
            .collect();
        let changes = levels.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!(changes <= 24, "{changes} changes in an hour");
        assert!(levels.iter().filter(|level| **level == 0).count() < 60, "it is mostly within its limits");
    }

    #[test]
    fn kill_switch_is_immediate_and_full_disk_only_stops_the_spool() {
        let mut limiter = ResourceLimiter::default();
        let off = ResourceLimits { enabled: false, ..LIMITS };
        assert_eq!(limiter.check(&usage(0, 0), &off), SheddingLevel::Stop);
        assert_eq!(limiter.check(&usage(0, 0), &LIMITS), SheddingLevel::Normal);
        let full = Usage { disk_free_bytes: Some(99), ..usage(0, 0) };
        assert_eq!(
            (limiter.check(&full, &LIMITS), has_disk_space(&full, &LIMITS)),
            (SheddingLevel::Normal, false)
        );
        assert!(has_disk_space(&Usage { disk_free_bytes: None, ..usage(0, 0) }, &LIMITS));
    }
}
