//! Counters for the telemetry that the agent takes in. They mirror those of a node's receivers.

use std::sync::PoisonError;

use super::Metrics;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReceiverCounter {
    Items,
    RejectedItems,
    RefusedRequests,
}

/// A counter, a protocol, and the value of the counter's own label.
pub(crate) type Key = (ReceiverCounter, &'static str, &'static str);

impl ReceiverCounter {
    /// The metric's name, its own label, and its description.
    pub(crate) fn describe(self) -> [&'static str; 3] {
        match self {
            Self::Items => ["metaflow_agent_receiver_items_total", "kind", "Items made durable"],
            Self::RejectedItems => {
                ["metaflow_agent_receiver_rejected_items_total", "reason", "Items left out"]
            }
            Self::RefusedRequests => {
                ["metaflow_agent_receiver_refused_requests_total", "reason", "Requests refused as a whole"]
            }
        }
    }
}

impl Metrics {
    pub(crate) fn count_received(
        &self,
        counter: ReceiverCounter,
        protocol: &'static str,
        label: &'static str,
        count: u64,
    ) {
        if count > 0 {
            let mut all = self.received.lock().unwrap_or_else(PoisonError::into_inner);
            *all.entry((counter, protocol, label)).or_default() += count;
        }
    }

    pub(crate) fn received(&self) -> Vec<(Key, u64)> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner).clone().into_iter().collect()
    }
}
