//! Matches the requests that a sidecar forwards without keeping their endpoint, domain or span ID.
//!
//! Such a request resembles none that the application sent. It stands for one of the application's requests
//! that has no other match, has the same method and status, and encloses it in time.

use std::{collections::BTreeMap, hash::BuildHasher as _};

use metaflow_protocols::RequestRecord;
use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxBuildHasher;

use super::{ENTRIES_MAX, PERIOD_US, Recent, request_keys};
use crate::ebpf::request::ProcessRequest;

#[derive(Debug, Default)]
pub(super) struct Rewritten {
    /// The [`request_keys`] of the applications' requests.
    sent: Recent<u64, ()>,
    /// The sidecars' requests that had none of those, by pod, start and end.
    unmatched: BTreeMap<(u64, u64, u64), Vec<Forwarded>>,
    /// The latest end among them.
    latest: u64,
}

#[derive(Debug)]
struct Forwarded {
    keys: Vec<u64>,
    outcome: u64,
}

impl Rewritten {
    pub(super) fn record_sent(&mut self, pod: u64, record: &RequestRecord) {
        for key in request_keys(pod, false, record) {
            self.sent.entry(key);
        }
    }

    pub(super) fn record_forwarded(&mut self, pod: u64, record: &RequestRecord) {
        let keys = || request_keys(pod, false, record);
        if keys().any(|key| self.sent.get(&key).is_some()) {
            return;
        }
        self.latest = self.latest.max(record.end_time);
        if self.unmatched.len() >= ENTRIES_MAX {
            self.forget_older_half();
        }
        let forwarded = Forwarded { keys: keys().collect(), outcome: outcome(record) };
        self.unmatched.entry((pod, record.start_time, record.end_time)).or_default().push(forwarded);
    }

    /// Whether a sidecar's request stands for this one, and from now on for no other.
    pub(super) fn take(&mut self, pod: u64, call: &ProcessRequest) -> bool {
        let RequestRecord { start_time, end_time, .. } = *call.record;
        if call.point != ObservationPoint::ClientProcess || end_time < start_time {
            return false;
        }
        let wanted = outcome(&call.record);
        // The request that it really belongs to may have arrived after it.
        let is_match = |forwarded: &Forwarded| {
            forwarded.outcome == wanted && forwarded.keys.iter().all(|key| self.sent.get(key).is_none())
        };
        let started = self.unmatched.range_mut((pod, start_time, 0)..=(pod, end_time, end_time));
        let mut within = started.filter(|((.., end), _)| *end <= end_time);
        within.any(|(_, all)| all.iter().position(is_match).map(|at| all.swap_remove(at)).is_some())
    }

    pub(super) fn rotate(&mut self) {
        self.sent.rotate();
        self.unmatched.retain(|(.., end), all| !all.is_empty() && end + PERIOD_US > self.latest);
    }

    fn forget_older_half(&mut self) {
        let mut ends = Vec::from_iter(self.unmatched.keys().map(|(.., end)| *end));
        let (_, median, _) = ends.select_nth_unstable(self.unmatched.len() / 2);
        self.unmatched.retain(|(.., end), _| *end > *median);
    }
}

fn outcome(record: &RequestRecord) -> u64 {
    FxBuildHasher.hash_one((record.texts.request_type(), record.response_code))
}
