//! End-to-end test harness for MetaFlow: real processes, real embedded ClickHouse, and agents that track what
//! they sent.
//!
//! The processes are this workspace's binaries, located next to the running test. Every node and agent has
//! its own directory and ports, and is killed when the test ends. Fault injection is in `metaflow-chaos`.

pub mod cluster;
pub mod fixture;
pub mod hosts;
pub mod ledger;
pub mod network;
pub mod process;
pub mod sandbox;
pub mod simulation;
pub mod store_proxy;
pub mod store_server;
pub mod synthetic_traces;
pub mod trace_quality;
pub mod virtual_agents;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, bail};
pub use serde_json::Value;

/// Number of test iterations: `usually`, or `in_all` if `./dev test all` has set `METAFLOW_TEST_ALL`.
pub fn rounds(usually: u32, in_all: u32) -> u32 {
    if std::env::var_os("METAFLOW_TEST_ALL").is_some() { in_all } else { usually }
}

/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest that a check normally takes.
const CHECK_DURATION_MAX: Duration = Duration::from_millis(50);

/// Retries `check` until it returns a value. After `deadline`, fails with `what` and the last error.
pub async fn wait_for<T, E: std::fmt::Display>(
    what: &str,
    deadline: Duration,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T> {
    let end = tokio::time::Instant::now() + deadline;
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if tokio::time::Instant::now() >= end => {
                bail!("waited {deadline:?} for {what}: {error}")
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Retries `check` until it succeeds and returns how long that took, or fails after `limit`. If a single
/// check is unusually slow, the machine was overloaded and so were the processes under test, so the excess
/// time is not counted.
pub async fn time_until(
    what: &str,
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<()>,
) -> Result<Duration> {
    let mut taken = Duration::ZERO;
    loop {
        let begun = tokio::time::Instant::now();
        let result = check().await;
        taken += begun.elapsed().min(CHECK_DURATION_MAX);
        match result {
            Ok(()) => return Ok(taken),
            Err(error) if taken >= limit => bail!("timed out after {taken:?} waiting for {what}: {error:#}"),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
        taken += POLL_INTERVAL;
    }
}

/// The directory of third-party captures, from `METAFLOW_CORPUS`.
pub fn corpus() -> PathBuf {
    let default = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../shared/corpus");
    let path = std::env::var_os("METAFLOW_CORPUS").map_or(default, PathBuf::from);
    assert!(path.is_dir(), "no corpus at {}: set METAFLOW_CORPUS to its directory", path.display());
    path
}
