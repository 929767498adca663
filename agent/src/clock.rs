//! The only place where this process reads the system clocks.

use std::time::{SystemTime, UNIX_EPOCH};

/// Unix time in microseconds; 0 if the clock is before 1970.
#[allow(clippy::disallowed_methods, reason = "the one exception to the ban")]
pub fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

/// The monotonic clock used in kernel records, in nanoseconds. It does not advance during suspend.
pub fn monotonic_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}

/// Difference between the wall clock and the monotonic clock, in microseconds.
pub fn wall_minus_monotonic_us() -> i64 {
    let difference = i128::from(now()) - i128::from(monotonic_ns() / 1_000);
    i64::try_from(difference).unwrap_or(0)
}

/// The host's boot time in Unix seconds, according to the current wall clock.
pub fn boot_time() -> u64 {
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    (now() / 1_000_000).saturating_sub(u64::try_from(uptime.tv_sec).unwrap_or(0))
}
