//! Garbage collection of tag values that no row references.
//!
//! Nothing tracks when the last row that references a container, program or path expires. Instead, time is
//! divided into epochs, and a node that uses an ID reports it to ClickHouse once per epoch; the ID's row in
//! `flow_tag.dictionary` records the latest one. An ID that has been unused for longer than the row retention
//! is unreferenced. It is dropped from ClickHouse first, and then by all nodes.
//!
//! Queries use the same record to skip the pods and containers that ended before their range.

use crate::enums::Kind;

/// Length of an epoch in days.
const EPOCH_DAYS: u32 = 10;
/// Epochs that an ID is kept beyond the row retention: it is used until the end of the epoch in which it was
/// reported, and for one more if a node's clock is wrong or nothing triggers a check.
const MARGIN_EPOCHS: u32 = 2;
/// An unused ID is kept for at least this many epochs, however short the retention.
const KEPT_EPOCHS_MIN: u32 = 5;

/// How far a row's time may be ahead of the last report of its IDs: one epoch for a report that was late or
/// overwritten, and two days for clocks and rounded ranges.
const REPORT_AGE_DAYS_MAX: u32 = EPOCH_DAYS + 2;

/// The kinds of which far more have ended than exist.
pub const SHORT_LIVED_KINDS: [Kind; 2] = [Kind::Pod, Kind::Container];

/// The earliest epoch in which the IDs on some rows can have been reported last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsedSince(u32);

impl UsedSince {
    /// For the rows from a Unix second on.
    pub const fn new(second: u32) -> Self {
        Self(epoch_of(second.saturating_sub(REPORT_AGE_DAYS_MAX * 86_400)))
    }

    /// A SQL condition that matches at least one dictionary row of each of those IDs.
    pub(crate) fn dictionary_condition(self) -> String {
        let kinds = SHORT_LIVED_KINDS.map(|kind| (kind as u8).to_string()).join(", ");
        format!("(kind NOT IN ({kinds}) OR term = 0 OR term >= {})", self.0)
    }

    /// The start of the epoch, in Unix milliseconds.
    pub(crate) fn start_ms(self) -> u64 {
        u64::from(self.0 * EPOCH_DAYS) * 86_400_000
    }
}

/// Epochs until an unused ID is dropped, if rows exist for up to `row_days`.
fn kept_epochs(row_days: u32) -> u32 {
    (row_days.div_ceil(EPOCH_DAYS) + MARGIN_EPOCHS).max(KEPT_EPOCHS_MIN)
}

/// Days after a resource is deleted until no row can reference its ID.
pub fn deleted_days(row_days: u32) -> u32 {
    kept_epochs(row_days) * EPOCH_DAYS
}

/// The epoch that contains a Unix second.
pub const fn epoch_of(seconds: u32) -> u32 {
    seconds / (EPOCH_DAYS * 86_400)
}

/// Whether an ID last reported in epoch `last_used` has expired under the shortest retention.
pub const fn may_be_expired(last_used: u32, now: u32) -> bool {
    last_used + KEPT_EPOCHS_MIN < now
}

/// A SQL condition that matches expired dictionary rows. Epoch 0 never expires.
pub fn expired_condition(now: u32, row_days: u32) -> String {
    format!("term > 0 AND term + {} < {now}", kept_epochs(row_days))
}

/// The garbage-collected kinds as a SQL list of numbers.
pub fn collectable_kinds() -> String {
    let kinds = Kind::ALL.iter().filter(|kind| kind.is_collectable());
    kinds.map(|kind| (*kind as u8).to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_outlive_the_rows_that_reference_them() {
        for rows in 0..=crate::retention::DAYS_MAX {
            // An ID may be used for one epoch after it was reported, and is kept for the epochs in between.
            assert!(rows <= (kept_epochs(rows) - 2) * EPOCH_DAYS, "rows are kept for {rows} days");
        }
    }
}
