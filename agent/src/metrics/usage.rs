//! Measures the resource usage of this process from `/proc`.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

/// The memory of this process, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) resident: u64,
    /// The part of `resident` that is mapped from files or from the kernel, such as the capture rings.
    pub(crate) shared: u64,
}

/// One usage measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Percent of one CPU since the last measurement.
    pub cpu_percent: u32,
    pub memory_bytes: u64,
    /// Free space on the spool's disk, if it can be determined.
    pub disk_free_bytes: Option<u64>,
}

/// Measures usage, keeping the CPU time of the previous measurement.
#[derive(Debug)]
pub struct UsageMeter {
    ticks_per_second: u64,
    last: Option<(Instant, u64)>,
}

impl Default for UsageMeter {
    fn default() -> Self {
        Self { ticks_per_second: rustix::param::clock_ticks_per_second(), last: None }
    }
}

impl UsageMeter {
    pub fn measure(&mut self, disk: &Path) -> Usage {
        let now = Instant::now();
        let ticks = fs::read_to_string("/proc/self/stat").ok().and_then(|stat| cpu_ticks(&stat));
        let cpu_percent = match (ticks, self.last) {
            (Some(ticks), Some((then, before))) => {
                percent(ticks.saturating_sub(before), self.ticks_per_second, now.duration_since(then))
            }
            _ => 0,
        };
        self.last = ticks.map(|ticks| (now, ticks));
        Usage { cpu_percent, memory_bytes: memory().resident, disk_free_bytes: free_bytes(disk) }
    }
}

/// The total CPU time in a `stat` file.
pub(crate) fn parse_cpu_time(stat: &str) -> Option<Duration> {
    let ticks = cpu_ticks(stat)?;
    Some(Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second().max(1)))
}

pub(crate) fn memory() -> Memory {
    let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    parse_memory(&statm, rustix::param::page_size() as u64).unwrap_or_default()
}

/// Disk space available to this user.
pub fn free_bytes(directory: &Path) -> Option<u64> {
    let status = rustix::fs::statvfs(directory).ok()?;
    Some(status.f_bavail.saturating_mul(status.f_frsize))
}

fn percent(ticks: u64, ticks_per_second: u64, elapsed: Duration) -> u32 {
    let elapsed_ms = elapsed.as_millis().max(1);
    let used = u128::from(ticks) * 100_000 / u128::from(ticks_per_second.max(1));
    u32::try_from(used / elapsed_ms).unwrap_or(u32::MAX)
}

/// User plus system time (fields 14 and 15). Fields are counted from the end of the process name, which can
/// contain any character.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

fn parse_memory(statm: &str, page_bytes: u64) -> Option<Memory> {
    let mut sizes = statm.split_ascii_whitespace().map(|pages| Some(pages.parse::<u64>().ok()? * page_bytes));
    Some(Memory { resident: sizes.nth(1)??, shared: sizes.next()?? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_despite_a_hostile_name() {
        let stat = "7 (a) R 1) S 1 7 7 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 1 0 99 1000 200";
        assert_eq!(cpu_ticks(stat), Some(300));
        assert_eq!(cpu_ticks("7 (a"), None);
        assert_eq!(parse_memory("500 42 10 1 0 1 0", 2), Some(Memory { resident: 84, shared: 20 }));
        assert_eq!(percent(50, 100, Duration::from_secs(1)), 50);
        assert_eq!(percent(50, 100, Duration::ZERO), 50_000);
    }

    #[test]
    fn this_process_uses_memory_and_time() {
        let mut meter = UsageMeter::default();
        let directory = std::env::temp_dir();
        meter.measure(&directory);
        let begin = Instant::now();
        // Burn CPU until it registers, however busy the machine is.
        let usage = loop {
            let usage = meter.measure(&directory);
            if usage.cpu_percent > 0 || begin.elapsed() > Duration::from_secs(20) {
                break usage;
            }
        };
        assert!(usage.memory_bytes > 100_000 && usage.cpu_percent > 0, "{usage:?}");
        assert!(usage.disk_free_bytes.is_some());
    }
}
