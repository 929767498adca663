//! Counters of gossip.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{authentication::Refusal, member};
use crate::metrics::Reading;

/// Why gossip was restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    /// Our code, or what it calls in the library, panicked.
    Panicked,
    /// The library's task ended, because of a panic or something else.
    Ended,
    /// It could not be started.
    Failed,
    /// The cluster has grown or shrunk so much that it needs another interval.
    Timing,
}

impl Restart {
    const ALL: [Self; 4] = [Self::Panicked, Self::Ended, Self::Failed, Self::Timing];

    fn name(self) -> &'static str {
        match self {
            Self::Panicked => "panicked",
            Self::Ended => "ended",
            Self::Failed => "failed",
            Self::Timing => "pace",
        }
    }
}

/// Counters of this process's gossip.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) datagrams_in: AtomicU64,
    pub(super) datagrams_out: AtomicU64,
    pub(super) bytes_in: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    /// Size of the largest datagram that was sent.
    pub(super) largest_out: AtomicU64,
    pub(super) socket_errors: AtomicU64,
    pub(super) seeds_unresolved: AtomicU64,
    refused: [AtomicU64; Refusal::ALL.len()],
    restarts: [AtomicU64; Restart::ALL.len()],
    malformed: [AtomicU64; member::KEYS.len()],
    /// Members whose id is not a valid node number.
    pub(super) foreign_ids: AtomicU64,
}

pub(super) fn add(counter: &AtomicU64, number: u64) {
    counter.fetch_add(number, Relaxed);
}

pub(super) fn raise(counter: &AtomicU64, number: u64) {
    counter.fetch_max(number, Relaxed);
}

impl Stats {
    pub(super) fn refuse(&self, refusal: Refusal) {
        add(&self.refused[refusal as usize], 1);
    }

    pub(super) fn restart(&self, reason: Restart) {
        add(&self.restarts[reason as usize], 1);
    }

    pub(super) fn malformed(&self, key: &'static str) {
        if let Some(index) = member::KEYS.iter().position(|known| *known == key) {
            add(&self.malformed[index], 1);
        }
    }

    pub(super) fn refused(&self, refusal: Refusal) -> u64 {
        self.refused[refusal as usize].load(Relaxed)
    }

    pub(super) fn restarts(&self, reason: Restart) -> u64 {
        self.restarts[reason as usize].load(Relaxed)
    }

    pub(super) fn read(&self, out: &mut Vec<Reading>) {
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        for (direction, counter) in [("in", &self.datagrams_in), ("out", &self.datagrams_out)] {
            let reading = Reading::counter("gossip_datagrams", "Datagrams of gossip", get(counter));
            out.push(reading.label("direction", direction));
        }
        for (direction, counter) in [("in", &self.bytes_in), ("out", &self.bytes_out)] {
            let reading = Reading::counter("gossip_bytes", "Bytes of gossip", get(counter));
            out.push(reading.label("direction", direction));
        }
        let help = "Gossip datagrams that the socket failed to send or receive";
        out.push(Reading::counter("gossip_socket_errors", help, get(&self.socket_errors)));
        let help = "Failed attempts to resolve a seed's name";
        out.push(Reading::counter("gossip_seeds_unresolved", help, get(&self.seeds_unresolved)));
        for refusal in Refusal::ALL {
            let help = "Refused gossip datagrams, by reason";
            let reading = Reading::counter("gossip_refused", help, self.refused(refusal));
            out.push(reading.label("reason", refusal.name()));
        }
        for reason in Restart::ALL {
            let help = "Restarts of gossip, by reason";
            let reading = Reading::counter("gossip_restarts", help, self.restarts(reason));
            out.push(reading.label("reason", reason.name()));
        }
        let keys = member::KEYS.iter().zip(&self.malformed);
        for (key, counter) in keys.chain([(&"node_id", &self.foreign_ids)]) {
            let help = "Unreadable values of members, by key";
            out.push(Reading::counter("cluster_values_malformed", help, get(counter)).label("key", *key));
        }
    }
}
