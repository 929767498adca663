//! The audit log: records that every node in every region holds on disk, so that they outlive their author.
//!
//! Unlike settings, entries are not kept in memory and notify nobody. Their bodies are opaque here.

use std::collections::{BTreeMap, BTreeSet};

use super::{Error, Reach, Record, Records, Topic};

/// When the log has this many entries, the oldest tenth is deleted. At most 3 KB each, they take 60 MB.
pub const ENTRIES_MAX: usize = 20_000;
/// A node that was down for longer brings deleted entries back, and they are deleted again.
const TOMBSTONE_SECONDS: u32 = 86_400;
/// With this many tombstones, new ones expire sooner, so that a flood of changes leaves a bounded number.
const TOMBSTONES_MAX: usize = 80_000;
const FLOOD_TOMBSTONE_SECONDS: u32 = 600;

impl Records {
    /// Adds an entry, and blocks until it is durable.
    pub fn append_audit(&self, body: Vec<u8>) -> Result<Record, Error> {
        self.trim_audit(ENTRIES_MAX)?;
        let counter = self.next_counter();
        let name = [&counter.to_be_bytes()[..], &self.inner.own.get().to_be_bytes()].concat();
        let record = self.record(Topic::Audit.named(&name), counter, Some(body));
        self.publish(vec![record.clone()])?;
        Ok(record)
    }

    /// Replaces the body of an entry that [`Self::append_audit`] returned. This works only once.
    pub fn amend_audit(&self, entry: Record, body: Vec<u8>) -> Result<(), Error> {
        self.publish(vec![Record { counter: entry.counter + 1, body: Some(body), ..entry }])
    }

    /// The bodies of the newest entries, oldest first.
    pub fn read_audit(&self, limit: usize) -> Result<Vec<Vec<u8>>, Error> {
        let mut newest = BTreeMap::new();
        self.scan_audit(|topic, body| {
            newest.insert(topic, body);
            if newest.len() > limit {
                newest.pop_first();
            }
        })?;
        Ok(newest.into_values().collect())
    }

    fn trim_audit(&self, entries_max: usize) -> Result<(), Error> {
        if self.audit_len() < entries_max {
            return Ok(());
        }
        let mut topics = BTreeSet::new();
        self.scan_audit(|topic, _| topics.extend([topic]))?;
        let Some(excess) = topics.len().checked_sub(entries_max) else { return Ok(()) };
        let counter = self.next_counter();
        let is_flooded = self.audit_len() >= entries_max + TOMBSTONES_MAX;
        let ttl = if is_flooded { FLOOD_TOMBSTONE_SECONDS } else { TOMBSTONE_SECONDS };
        let tombstone = |topic| Record { ttl, ..self.record(topic, counter, None) };
        self.publish(topics.into_iter().take(excess + entries_max / 10).map(tombstone).collect())
    }

    fn scan_audit(&self, mut visit: impl FnMut(Vec<u8>, Vec<u8>)) -> Result<(), Error> {
        self.scan(&[Reach::Cluster as u8], |stored| {
            if let (Some(Topic::Audit), Some(body)) = (Topic::of(&stored.0.topic), stored.0.body) {
                visit(stored.0.topic, body);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_state::{Disk, Memory};
    use crate::metadata::ids::NodeId;

    #[test]
    fn entries_keep_their_order_and_the_oldest_are_deleted() {
        let disk = Disk::in_memory(&Memory::default());
        let records = Records::open(disk, NodeId::new(1).unwrap(), || 1_000).unwrap();
        let mut entries: Vec<_> = (0..20).map(|number| records.append_audit(vec![number]).unwrap()).collect();
        records.amend_audit(entries.swap_remove(18), vec![99]).unwrap();
        assert_eq!(records.read_audit(3).unwrap(), [[17], [99], [19]]);
        assert!(records.settings().borrow().is_empty());
        for _ in 0..2 {
            records.trim_audit(20).unwrap();
            let left = records.read_audit(100).unwrap();
            assert_eq!((left.len(), left[0][0]), (18, 2));
        }
    }
}
