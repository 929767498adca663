//! Tracks accepted batches that are not yet stored, with their age and the streams to acknowledge.
//!
//! No I/O. This module does not know whether a batch is already in ClickHouse; the writer checks that.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use super::{AckSender, TRACKING_BYTES};
use crate::ingester::wal::EntryRef;
use crate::runtime::memory::Permit;
use crate::runtime::rows::BatchId;

/// Maximum streams waiting for one batch: the original and those that resent it. The oldest is dropped first,
/// since it is probably broken.
const REPLIES_MAX: usize = 4;

/// Rejections kept for batch status lookups. Older ones are only in the agent's log output.
const REJECTIONS_MAX: usize = 1_024;

/// A batch's status on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchStatus {
    /// Never seen, or already stored.
    Unknown,
    /// Being written to the WAL, with its age.
    Logging(Duration),
    /// In the WAL but not yet in ClickHouse, with its age.
    Logged(Duration),
    /// Permanently rejected.
    Rejected(String),
}

/// What to do with an incoming batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// New: append it to the WAL.
    Accept,
    /// New, but the WAL is full.
    WalFull,
    /// Already being written to the WAL.
    Logging,
    /// Already in the WAL.
    Logged,
}

#[derive(Debug)]
struct TrackedBatch {
    entry: EntryRef,
    is_logged: bool,
    /// It may already have been stored, by this node or another.
    maybe_duplicate: bool,
    replies: Vec<AckSender>,
    /// When it arrived, or when the ingester started if it was recovered from the WAL.
    since: Instant,
    /// The memory permit for this entry.
    tracking_permit: Permit,
}

/// One agent's WAL usage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) batches: usize,
    pub(super) bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct InFlight {
    batches: HashMap<BatchId, TrackedBatch>,
    /// Usage by agent. Agents without in-flight batches have no entry.
    usage: HashMap<u32, Usage>,
    /// Recent rejections, oldest first.
    rejected: VecDeque<(BatchId, String)>,
}

impl InFlight {
    /// Starts with the batches that a previous run left in the WAL, which may already be stored.
    pub(super) fn new(recovered: &[EntryRef], now: Instant) -> Self {
        let known = |entry: &EntryRef| TrackedBatch {
            entry: *entry,
            is_logged: true,
            maybe_duplicate: true,
            replies: Vec::new(),
            since: now,
            tracking_permit: Permit::default(),
        };
        let mut in_flight = Self::default();
        recovered.iter().for_each(|entry| in_flight.insert(known(entry)));
        in_flight
    }

    pub(super) fn usage(&self, agent_id: u32) -> Usage {
        self.usage.get(&agent_id).copied().unwrap_or_default()
    }

    fn insert(&mut self, taken: TrackedBatch) {
        let id = taken.entry.id();
        self.remove(id);
        let usage = self.usage.entry(id.agent_id).or_default();
        usage.batches += 1;
        usage.bytes += taken.entry.bytes;
        self.batches.insert(id, taken);
    }

    /// Splits a permit among the tracked batches.
    pub(super) fn track_recovered(&mut self, mut permit: Permit) {
        for known in self.batches.values_mut() {
            known.tracking_permit = permit.split(TRACKING_BYTES);
        }
    }

    /// A batch's status.
    pub(super) fn find(&self, id: BatchId, now: Instant) -> BatchStatus {
        if let Some(known) = self.batches.get(&id) {
            let age = now.saturating_duration_since(known.since);
            return if known.is_logged { BatchStatus::Logged(age) } else { BatchStatus::Logging(age) };
        }
        let rejected = self.rejected.iter().rfind(|(rejected, _)| *rejected == id);
        rejected.map_or(BatchStatus::Unknown, |(_, reason)| BatchStatus::Rejected(reason.clone()))
    }

    /// Age of the oldest unstored batch, if any.
    pub(super) fn oldest(&self, now: Instant) -> Option<Duration> {
        let since = self.batches.values().map(|known| known.since).min()?;
        Some(now.saturating_duration_since(since))
    }

    /// Whether a batch may be a duplicate; `None` if it is not tracked.
    pub(super) fn is_maybe_duplicate(&self, id: BatchId) -> Option<bool> {
        self.batches.get(&id).map(|known| known.maybe_duplicate)
    }

    /// Marks all batches in the WAL as possible duplicates, since their progress is unknown, and returns them
    /// in arrival order.
    pub(super) fn prepare_replay(&mut self) -> VecDeque<EntryRef> {
        let logged = self.batches.values_mut().filter(|known| known.is_logged);
        let mut all: Vec<_> = logged
            .map(|known| {
                known.maybe_duplicate = true;
                known.entry
            })
            .collect();
        all.sort_unstable_by_key(|entry| entry.key);
        all.into()
    }

    /// Records that a batch was rejected, and why.
    pub(super) fn reject(&mut self, id: BatchId, reason: &str) {
        if self.rejected.len() >= REJECTIONS_MAX {
            self.rejected.pop_front();
        }
        self.rejected.push_back((id, reason.to_owned()));
    }

    pub(super) fn offer(&mut self, id: BatchId, reply: &AckSender, has_capacity: bool) -> Decision {
        let Some(known) = self.batches.get_mut(&id) else {
            return if has_capacity { Decision::Accept } else { Decision::WalFull };
        };
        if !known.replies.iter().any(|other| other.is_same_stream(reply)) {
            if known.replies.len() >= REPLIES_MAX {
                known.replies.remove(0);
            }
            known.replies.push(reply.clone());
        }
        if known.is_logged { Decision::Logged } else { Decision::Logging }
    }

    pub(super) fn accept(
        &mut self,
        entry: EntryRef,
        maybe_duplicate: bool,
        tracking_permit: Permit,
        reply: AckSender,
        now: Instant,
    ) {
        let known = TrackedBatch {
            entry,
            is_logged: false,
            maybe_duplicate,
            replies: vec![reply],
            since: now,
            tracking_permit,
        };
        self.insert(known);
    }

    /// Marks a batch as durable and returns the streams to acknowledge.
    pub(super) fn logged(&mut self, id: BatchId) -> Vec<AckSender> {
        self.batches.get_mut(&id).map_or_else(Vec::new, |known| {
            known.is_logged = true;
            known.replies.clone()
        })
    }

    /// Removes a finished batch, and returns its WAL position and the streams to acknowledge.
    pub(super) fn remove(&mut self, id: BatchId) -> Option<(EntryRef, Vec<AckSender>)> {
        let TrackedBatch { entry, replies, .. } = self.batches.remove(&id)?;
        match self.usage.get_mut(&id.agent_id) {
            Some(usage) if usage.batches > 1 => {
                usage.batches -= 1;
                usage.bytes -= entry.bytes;
            }
            _ => drop(self.usage.remove(&id.agent_id)),
        }
        Some((entry, replies))
    }
}
