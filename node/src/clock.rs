//! The wall clock. Only this module reads it; all other code takes the time as an argument.

use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How far the other nodes' and the store's clocks are ahead, while most of them contradict this one.
static CLUSTER_OFFSET_MS: AtomicI64 = AtomicI64::new(0);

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

/// The cluster's Unix time in microseconds, which agents correct their clocks by.
pub(crate) fn cluster_microseconds() -> u64 {
    let offset_us = CLUSTER_OFFSET_MS.load(Ordering::Relaxed).saturating_mul(1_000);
    (nanoseconds() / 1_000).cast_unsigned().saturating_add_signed(offset_us)
}

pub(crate) fn cluster_milliseconds() -> u64 {
    cluster_microseconds() / 1_000
}

pub(crate) fn set_cluster_offset_ms(offset_ms: i64) {
    CLUSTER_OFFSET_MS.store(offset_ms, Ordering::Relaxed);
}

/// How many seconds a test has advanced one of the clocks that pace background work: `rollups` or `uptime`.
/// Each is a file in the directory that `METAFLOW_TEST_CLOCKS` names.
pub(crate) fn lead_seconds(clock: &str) -> u32 {
    let read =
        |directory: OsString| std::fs::read_to_string(Path::new(&directory).join(clock)).ok()?.parse().ok();
    std::env::var_os("METAFLOW_TEST_CLOCKS").and_then(read).unwrap_or(0)
}
