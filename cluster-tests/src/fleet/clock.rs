//! The machine's clock, which the fleet's processes share.

use std::time::{Duration, UNIX_EPOCH};

use metaflow_counting::view::{seconds_to_next_window, window_end};

/// The job decides on a window as soon as that has ended.
const DECISION_TIME: Duration = Duration::from_secs(1);

/// The end of the figures that pages show now.
pub fn counted_until() -> u32 {
    window_end(seconds())
}

/// Waits until [`counted_until`] has advanced.
pub async fn next_window() {
    let now = seconds();
    let start = Duration::from_secs((now + seconds_to_next_window(now)).into());
    tokio::time::sleep((start + DECISION_TIME).saturating_sub(unix_time())).await;
}

pub(super) fn seconds() -> u32 {
    unix_time().as_secs() as u32
}

pub(super) fn micros() -> u64 {
    unix_time().as_micros() as u64
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
