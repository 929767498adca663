//! Remembers the last batches that were found at startup, so that an input which was killed while it spooled
//! a batch can find out whether it succeeded.

use std::collections::VecDeque;

use metaflow_wire::Batch;
use serde::{Deserialize, Serialize};

use super::record::RecordHeader;

/// Far more than other threads spool while an input renames a file.
const BATCHES_MAX: usize = 4_096;

/// Identifies a batch before it has a sequence number: the checksum and the size of its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint(u32, usize);

#[derive(Debug, Default)]
pub(crate) struct Recovered(VecDeque<Fingerprint>);

impl Fingerprint {
    pub(crate) fn of(batch: &Batch) -> Self {
        Self(batch.crc, batch.payload.len())
    }
}

impl Recovered {
    pub(super) fn push(&mut self, header: &RecordHeader) {
        if self.0.len() >= BATCHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Fingerprint(header.payload_crc, header.payload_bytes as usize));
    }

    pub(crate) fn contains(&self, batch: &Fingerprint) -> bool {
        self.0.contains(batch)
    }
}
