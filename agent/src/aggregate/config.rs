//! Settings of the emitter.

use std::time::Duration;

use crate::config::{CountTunnels, Requests};

/// Buffering and batching limits.
#[derive(Debug, Clone)]
pub struct Config {
    /// How long an interval waits for late data after it ends.
    pub interval_delay: Duration,
    /// A batch is cut when its oldest row reaches this age.
    pub batch_age: Duration,
    pub batch_rows: u32,
    /// Maximum estimated size of a batch before compression.
    pub batch_bytes: usize,
    /// Maximum fully detailed keys per interval, for each logical table.
    pub interval_keys: usize,
    /// Maximum flows whose endpoints and processes are cached.
    pub flows_cached_max: usize,
    /// Whether requests are also observed in processes, so that one seen in packets may already be counted.
    pub sees_processes: bool,
    /// Maximum request log rows per second, beyond which the log is sampled. 0 means unlimited.
    pub request_rows_max: u32,
    pub requests: Requests,
    pub count_tunnels: CountTunnels,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            interval_delay: Duration::from_secs(2),
            batch_age: Duration::from_secs(1),
            // A row of the request log takes about 1 KiB until its batch is encoded.
            batch_rows: 2_048,
            // Below the message size limit even if nothing compresses.
            batch_bytes: 3 << 20,
            interval_keys: 10_000,
            flows_cached_max: 100_000,
            sees_processes: false,
            request_rows_max: 0,
            requests: Requests::default(),
            count_tunnels: CountTunnels::default(),
        }
    }
}
