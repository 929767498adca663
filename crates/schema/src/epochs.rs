//! Garbage collection of tag values that no row references.
//!
//! Nothing tracks when the last row that references a container, program or path expires. Instead, time is
//! divided into epochs, and a node that uses an ID reports it to ClickHouse once per epoch; the ID's row in
//! `flow_tag.dictionary` records the latest one. An ID that has been unused for longer than the row retention
//! is unreferenced. It is dropped from ClickHouse first, and then by all nodes.

use crate::enums::Kind;

/// Length of an epoch in days.
const EPOCH_DAYS: u32 = 10;
/// Epochs until an unused ID is dropped. Rows are retained for three, and a node may keep using an ID for one
/// more if its clock is wrong or nothing triggers a check.
const RETENTION_EPOCHS: u32 = 5;

/// Days after a resource is deleted until no row can reference its ID.
pub const DELETED_RETENTION_DAYS: u32 = RETENTION_EPOCHS * EPOCH_DAYS;

/// The epoch that contains a Unix second.
pub const fn epoch_of(seconds: u32) -> u32 {
    seconds / (EPOCH_DAYS * 86_400)
}

/// Whether an ID last reported in epoch `last_used` has expired.
pub const fn is_expired(last_used: u32, now: u32) -> bool {
    last_used + RETENTION_EPOCHS < now
}

/// A SQL condition that matches expired dictionary rows. Epoch 0 never expires.
pub fn expired_condition(now: u32) -> String {
    format!("term > 0 AND term + {RETENTION_EPOCHS} < {now}")
}

/// The garbage-collected kinds as a SQL list of numbers.
pub fn collectable_kinds() -> String {
    let kinds = Kind::ALL.iter().filter(|kind| kind.is_collectable());
    kinds.map(|kind| (*kind as u8).to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TABLES;

    #[test]
    fn ids_outlive_the_rows_that_reference_them() {
        let rows = TABLES.iter().filter_map(|table| table.ttl_days).max().unwrap();
        // An ID may be used for one epoch after it was reported, and is kept for the epochs in between.
        assert!(rows <= (RETENTION_EPOCHS - 2) * EPOCH_DAYS, "rows are kept for {rows} days");
    }
}
