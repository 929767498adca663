//! Waits for conditions that offer no notification.

use std::{fmt::Display, time::Duration};

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep, timeout};

/// Generous, because tests share the machine. Only failing tests wait this long.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_secs(3);
/// The fixed interval of [`time_until`], and the longest that one of its checks normally takes.
const RESOLUTION: Duration = Duration::from_millis(50);

/// Retries `check` until it returns a value. After `limit`, fails with `what` and the last error.
pub async fn wait_for<T, E: Display>(
    what: &str,
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let attempted = Instant::now();
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() >= limit => bail!("waited {limit:?} for {what}: {error:#}"),
            Err(_) => {}
        }
        // Many checks run a query, and would otherwise take a core from the processes that they wait for.
        let interval = (started.elapsed() / 6).max(attempted.elapsed() * 4);
        sleep(interval.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

/// Like [`wait_for`], for tests that fail by panicking.
pub async fn eventually<T, E: Display>(what: &str, check: impl AsyncFnMut() -> Result<T, E>) -> T {
    match timeout(2 * DEFAULT_TIMEOUT, wait_for(what, DEFAULT_TIMEOUT, check)).await {
        Ok(result) => result.unwrap_or_else(|error| panic!("{error}")),
        Err(_) => panic!("the check for {what} hangs"),
    }
}

/// Like [`eventually`], for a condition without a value.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually(what, async || condition().await.then_some(()).ok_or("the condition is false")).await;
}

/// Blocks the thread until the condition holds, or returns false after `limit`. The interval is short enough
/// for a condition that drains a ring buffer.
#[must_use]
pub fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let started = std::time::Instant::now();
    while !condition() {
        if started.elapsed() >= limit {
            return false;
        }
        std::thread::park_timeout(INTERVAL_MIN);
    }
    true
}

/// Retries `check` until it succeeds and returns how long that took, or fails after `limit`. If a single
/// check is unusually slow, the machine was overloaded and so were the processes under test, so the excess
/// time is not counted.
pub async fn time_until(
    what: &str,
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<()>,
) -> Result<Duration> {
    let mut total = Duration::ZERO;
    loop {
        let started = Instant::now();
        let result = check().await;
        total += started.elapsed().min(RESOLUTION);
        match result {
            Ok(()) => return Ok(total),
            Err(error) if total >= limit => bail!("timed out after {total:?} waiting for {what}: {error:#}"),
            Err(_) => sleep(RESOLUTION).await,
        }
        total += RESOLUTION;
    }
}
