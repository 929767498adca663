//! Tries statements without ClickHouse's plan optimizer and threads, which take a third of the time of one
//! that reads few rows.
//!
//! Only ClickHouse knows how many rows its indexes leave, so a *trial* has tight limits, which it mostly
//! checks before it reads. A statement whose trial fails runs again with the usual settings, and for a while
//! those of the same shape do so at once.

use std::{
    hash::{DefaultHasher, Hasher as _},
    time::Duration,
};

use tokio::time::Instant;

use super::{BackendError, Querier, QueryBackend};

/// Indexes and projections still apply.
pub const TRIAL_SETTINGS: [(&str, &str); 6] = [
    ("max_threads", "1"),
    ("query_plan_enable_optimizations", "0"),
    ("optimize_move_to_prewhere", "0"),
    // Reading this much takes about as long as the optimizer, which might have avoided it.
    ("max_rows_to_read", "200000"),
    ("max_bytes_to_read", "8388608"),
    ("calculate_text_stack_trace", "0"),
];

/// Few rows can still be much work, as in a join whose filter has not been pushed down.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A first attempt at a statement.
pub(super) struct Trial {
    pub(super) shape: u64,
    pub(super) settings: Vec<(&'static str, String)>,
}

impl<S: QueryBackend> Querier<S> {
    /// `None` if the statement is unlikely to be small, or needs its usual plan.
    pub(super) fn trial(&self, sql: &str, usual: &[(&'static str, String)]) -> Option<Trial> {
        // The optimizer also decides what other shards filter before they send their rows. On a large fleet,
        // the trials that fail cost as much as the others save.
        if self.source.is_distributed() || self.is_large() || sql.starts_with("EXPLAIN") {
            return None;
        }
        let shape = Some(shape(sql)).filter(|it| !self.failed_trials.contains(*it, Instant::now()))?;
        let mut own = Vec::from(TRIAL_SETTINGS.map(|(name, value)| (name, value.to_owned())));
        own.push(("max_execution_time", TIMEOUT.min(self.config.timeout).as_secs_f64().to_string()));
        let mut settings = usual.to_vec();
        settings.retain(|(name, _)| own.iter().all(|(replaced, _)| name != replaced));
        settings.extend(own);
        Some(Trial { shape, settings })
    }
}

/// Whether the usual settings might avoid a trial's error. Even one in an expression may come from a row that
/// the optimizer would have filtered out before.
pub(super) fn may_be_avoidable(error: &BackendError) -> bool {
    match error {
        // TOO_MANY_SIMULTANEOUS_QUERIES.
        BackendError::Refused { code, .. } => *code != 202,
        // A timeout during analysis is reported as a cancellation, which the store takes for an outage.
        BackendError::Unavailable(message) => message.contains("Code: "),
        BackendError::TooLarge(_) => false,
    }
}

/// A hash of a statement's words, without its numbers and strings.
fn shape(sql: &str) -> u64 {
    let (mut hasher, mut is_quoted, mut bytes) = (DefaultHasher::new(), false, sql.bytes());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\'' => is_quoted = !is_quoted,
            b'\\' => drop(bytes.next()),
            _ if !is_quoted && byte.is_ascii_alphabetic() => hasher.write_u8(byte),
            _ => {}
        }
    }
    hasher.finish()
}
