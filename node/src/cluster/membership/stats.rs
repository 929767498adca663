//! Gossip counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{authentication::Refusal, member};
use crate::monitoring::metrics::Reading;

/// Why gossip was restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    /// Our code, or library code that it called, panicked.
    Panicked,
    /// The library's task exited, by panic or otherwise.
    Ended,
    /// Gossip failed to start.
    Failed,
    /// The cluster grew or shrank enough to need a different interval.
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

/// This process's gossip counters.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) datagrams_in: AtomicU64,
    pub(super) datagrams_out: AtomicU64,
    pub(super) bytes_in: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    /// Size of the largest datagram sent.
    pub(super) largest_out: AtomicU64,
    pub(super) socket_errors: AtomicU64,
    pub(super) seeds_unresolved: AtomicU64,
    refused: [AtomicU64; Refusal::ALL.len()],
    restarts: [AtomicU64; Restart::ALL.len()],
    malformed: [AtomicU64; member::KEYS.len()],
    /// Members whose ID is not a valid node ID.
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
            let reading =
                Reading::counter("gossip_datagrams", "Gossip datagrams, by direction", get(counter));
            out.push(reading.label("direction", direction));
        }
        for (direction, counter) in [("in", &self.bytes_in), ("out", &self.bytes_out)] {
            let reading = Reading::counter("gossip_bytes", "Gossip bytes, by direction", get(counter));
            out.push(reading.label("direction", direction));
        }
        let help = "Gossip datagrams that the socket failed to send or receive";
        out.push(Reading::counter("gossip_socket_errors", help, get(&self.socket_errors)));
        let help = "Failed attempts to resolve a seed name";
        out.push(Reading::counter("gossip_seeds_unresolved", help, get(&self.seeds_unresolved)));
        for refusal in Refusal::ALL {
            let help = "Rejected gossip datagrams, by reason";
            let reading = Reading::counter("gossip_refused", help, self.refused(refusal));
            out.push(reading.label("reason", refusal.name()));
        }
        for reason in Restart::ALL {
            let help = "Gossip restarts, by reason";
            let reading = Reading::counter("gossip_restarts", help, self.restarts(reason));
            out.push(reading.label("reason", reason.name()));
        }
        let keys = member::KEYS.iter().zip(&self.malformed);
        for (key, counter) in keys.chain([(&"node_id", &self.foreign_ids)]) {
            let help = "Malformed member values, by key";
            out.push(Reading::counter("cluster_values_malformed", help, get(counter)).label("key", *key));
        }
    }
}
