//! An exporter's counters and current problems, for `/metrics` and `doctor`.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use metaflow_schema::texts::shortened;

use crate::clock;

/// Losses are logged at most this often.
const LOG_INTERVAL_SECONDS: u32 = 60;
/// Limit on a message, which may come from the back end.
const MESSAGE_BYTES_MAX: usize = 300;

/// Why rows were not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    QueueFull,
    /// The back end refused them for good.
    Rejected,
    /// They are samples whose series was not found.
    UnknownSeries,
    /// The protocol cannot represent them, like some native histograms in OTLP.
    Unsupported,
    /// Their file in the queue could not be read.
    Damaged,
}

/// The name of each [`Loss`] in metrics.
pub const LOSS_NAMES: [&str; 5] = ["queue_full", "rejected", "unknown_series", "unsupported", "damaged"];

#[derive(Debug)]
pub struct Status {
    pub name: String,
    /// The disk space of the queue.
    pub(super) queued_bytes: AtomicU64,
    state: Mutex<State>,
}

/// Counts are of rows, since the node started.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub sent: u64,
    /// By [`Loss`].
    pub lost: [u64; LOSS_NAMES.len()],
    /// The last loss, with its Unix time and its cause.
    pub last_loss: Option<(Loss, u32, String)>,
    /// Why the current attempt is a retry.
    pub failure: Option<String>,
    pub retries: u64,
    logged_seconds: u32,
}

impl Status {
    pub(super) fn new(name: String) -> Self {
        Self { name, queued_bytes: AtomicU64::new(0), state: Mutex::default() }
    }

    pub fn state(&self) -> State {
        self.lock().clone()
    }

    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Relaxed)
    }

    /// Records that an attempt needs no retry, and the rows that it delivered.
    pub(super) fn finish(&self, sent: usize) {
        let mut state = self.lock();
        state.sent += sent as u64;
        state.failure = None;
    }

    pub(super) fn retry(&self, cause: &str) {
        let (mut state, cause) = (self.lock(), shortened(cause, MESSAGE_BYTES_MAX).into_owned());
        if state.failure.is_none() {
            tracing::warn!(exporter = self.name, cause, "an export failed, retrying");
        }
        state.retries += 1;
        state.failure = Some(cause);
    }

    pub(super) fn lose(&self, loss: Loss, rows: usize, cause: &str) {
        if rows == 0 {
            return;
        }
        let (mut state, now) = (self.lock(), clock::seconds());
        let cause = shortened(cause, MESSAGE_BYTES_MAX).into_owned();
        if now.abs_diff(state.logged_seconds) >= LOG_INTERVAL_SECONDS {
            state.logged_seconds = now;
            tracing::warn!(exporter = self.name, rows, cause, "rows lost: they were not exported");
        }
        state.lost[loss as usize] += rows as u64;
        state.last_loss = Some((loss, now, cause));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
