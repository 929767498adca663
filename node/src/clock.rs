//! The wall clock. Only this module reads it; all other code takes the time as an argument.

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
