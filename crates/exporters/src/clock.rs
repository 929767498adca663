//! The wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Unix time in seconds.
#[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
pub(crate) fn seconds() -> u32 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}
