//! The `[profile]` and `[events]` sections: continuous profiling, and process and file events.

use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

/// Which profiles to collect, and for which processes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Profile {
    /// Collect on-CPU profiles.
    pub on_cpu: bool,
    /// Collect off-CPU profiles: which functions block, and for how long.
    pub off_cpu: bool,
    /// Samples per second per CPU.
    pub frequency: u32,
    /// Maximum number of waits measured per second. Above it, waits are sampled at random.
    pub off_cpu_budget: u32,
    /// Aggregation interval of a profile row.
    #[serde(with = "humantime_serde")]
    pub interval: Duration,
    /// Attach to JVMs to make them write the names of their compiled methods.
    pub jvm_attach: bool,
    /// Only profile processes with these names. If empty, all processes.
    pub only_processes: Vec<String>,
    /// Ignore processes with these names.
    pub excluded_processes: Vec<String>,
}

/// Which process and file events to record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Events {
    /// Record process starts and exits, fatal signals and out-of-memory events.
    pub processes: bool,
    /// Record slow file reads and writes.
    pub files: bool,
    /// Latency at which a read or write counts as slow.
    #[serde(with = "humantime_serde")]
    pub file_latency_min: Duration,
}

impl Default for Profile {
    fn default() -> Self {
        Self {
            on_cpu: true,
            off_cpu: false,
            // Timers often fire at 100 or 1,000 Hz. Sampling in lockstep would see their work either always
            // or never.
            frequency: 99,
            off_cpu_budget: 1_000,
            interval: Duration::from_secs(5),
            jvm_attach: false,
            only_processes: Vec::new(),
            excluded_processes: Vec::new(),
        }
    }
}

impl Default for Events {
    fn default() -> Self {
        Self { processes: true, files: false, file_latency_min: Duration::from_millis(10) }
    }
}

impl Profile {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!((1..=1_000).contains(&self.frequency), "profile.frequency must be between 1 and 1000");
        ensure!(
            (1..=100_000).contains(&self.off_cpu_budget),
            "profile.off_cpu_budget must be between 1 and 100000"
        );
        ensure!(
            (1..=60).contains(&self.interval.as_secs()),
            "profile.interval must be between one second and one minute"
        );
        Ok(())
    }
}

impl Events {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.file_latency_min <= Duration::from_secs(60),
            "events.file_latency_min must be at most one minute"
        );
        Ok(())
    }
}
