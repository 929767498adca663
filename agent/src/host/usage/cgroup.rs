//! Interprets the files of a container's or a unit's cgroup, in version 1 or 2. No I/O.

use super::groups::{Counters, Quota, Reading};
use super::{TICKS_PER_SECOND, number, stalled_seconds};

/// Version 1 shows a huge number instead of `max`.
const LIMIT_BYTES_MAX: f64 = (1_u64 << 60) as f64;

/// The usage and the number of OOM kills. `file` reads a file such as `cpu.stat`. Returns `None` if the
/// cgroup is gone.
pub(super) fn read(file: &dyn Fn(&'static str) -> Option<String>) -> Option<(Reading, u64)> {
    let single = |name| file(name)?.trim().parse::<f64>().ok();
    let text = |name| file(name).unwrap_or_default();
    let get = |text: &str, name: &str| number(text, name).unwrap_or(0.0);
    let (cpu, memory_stat) = (text("cpu.stat"), text("memory.stat"));
    let (mut counters, memory, inactive, limit, events) = if let Some(user) = number(&cpu, "user_usec") {
        let io = text("io.stat");
        let sum = |name: &str| {
            let values = io.split_ascii_whitespace().filter_map(|word| word.strip_prefix(name));
            values.filter_map(|value| value.parse::<f64>().ok()).sum()
        };
        let [system, throttled] = ["system_usec", "throttled_usec"].map(|name| get(&cpu, name) / 1e6);
        let counters = Counters {
            user: user / 1e6,
            system,
            throttled,
            read: sum("rbytes="),
            written: sum("wbytes="),
            ..Counters::default()
        };
        (counters, "memory.current", "inactive_file", "memory.max", "memory.events")
    } else {
        // A unit is in only some of the hierarchies.
        ["cpuacct.stat", "memory.usage_in_bytes", "pids.current", "cpu.pressure"]
            .into_iter()
            .find_map(file)?;
        let (ticks, io) = (text("cpuacct.stat"), text("blkio.throttle.io_service_bytes_recursive"));
        let sum = |name: &str| io.lines().filter_map(|line| number(line.split_once(' ')?.1, name)).sum();
        let [user, system] = ["user", "system"].map(|name| get(&ticks, name) / TICKS_PER_SECOND);
        let throttled = get(&cpu, "throttled_time") / 1e9;
        let counters = Counters {
            user,
            system,
            throttled,
            read: sum("Read"),
            written: sum("Write"),
            ..Counters::default()
        };
        let limit = "memory.limit_in_bytes";
        (counters, "memory.usage_in_bytes", "total_inactive_file", limit, "memory.oom_control")
    };
    let memory = single(memory).unwrap_or(0.0);
    let stalled = ["cpu.pressure", "memory.pressure", "io.pressure"].map(|name| stalled_seconds(&text(name)));
    counters.stalled = stalled.map(|seconds| seconds.unwrap_or(0.0));
    let quota = match file("cpu.max") {
        Some(text) => text
            .trim()
            .split_once(' ')
            .and_then(|(quota, period)| quota.parse().ok().zip(period.parse().ok())),
        None => single("cpu.cfs_quota_us").zip(single("cpu.cfs_period_us")),
    };
    let reading = Reading {
        counters,
        memory,
        working_set: (memory - get(&memory_stat, inactive)).max(0.0),
        memory_limit: single(limit).filter(|limit| *limit < LIMIT_BYTES_MAX).unwrap_or(0.0),
        cpu_limit: quota.map_or(0.0, |(quota, period): (f64, f64)| (quota / period).max(0.0)),
        tasks: single("pids.max")
            .zip(single("pids.current"))
            .map(|(limit, used)| Quota { used, limit })
            .unwrap_or_default(),
        has_pressure: stalled[0].is_some(),
        ..Reading::default()
    };
    Some((reading, get(&text(events), "oom_kill") as u64))
}
