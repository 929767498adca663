//! The wall clock. Only this module reads it; all other code takes the time as an argument.

use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Time since the Unix epoch, or zero if the clock is set earlier than that.
#[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Unix time in seconds.
pub(crate) fn seconds() -> u32 {
    u32::try_from(unix_time().as_secs()).unwrap_or(u32::MAX)
}

/// Unix time in nanoseconds.
pub(crate) fn nanoseconds() -> i64 {
    i64::try_from(unix_time().as_nanos()).unwrap_or(i64::MAX)
}

/// Unix time in milliseconds.
pub(crate) fn milliseconds() -> u64 {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

/// How many seconds a test has advanced one of the clocks that pace background work: `rollups` or `uptime`.
/// Each is a file in the directory that `METAFLOW_TEST_CLOCKS` names.
pub(crate) fn lead_seconds(clock: &str) -> u32 {
    let read =
        |directory: OsString| std::fs::read_to_string(Path::new(&directory).join(clock)).ok()?.parse().ok();
    std::env::var_os("METAFLOW_TEST_CLOCKS").and_then(read).unwrap_or(0)
}
