//! Counters for third-party telemetry.

use metaflow_intake_formats::{Counts, Protocol, Rejected};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

use super::offenses::Offenses;

type Counters = Family<[(&'static str, &'static str); 2], Counter>;

/// Clones share the counts.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceiverMetrics {
    accepted: Counters,
    rejected: Counters,
    refused: Counters,
    pub(crate) offenses: Offenses,
}

impl ReceiverMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, counters) in [
            ("receiver_items", "Third-party items made durable, by protocol and kind", &metrics.accepted),
            (
                "receiver_rejected_items",
                "Third-party items left out, by protocol and reason",
                &metrics.rejected,
            ),
            (
                "receiver_refused_requests",
                "Requests refused as a whole, by protocol and reason",
                &metrics.refused,
            ),
        ] {
            registry.register(name, help, counters.clone());
        }
        metrics
    }

    pub(crate) fn stored(&self, protocol: Protocol, accepted: Counts, rejected: &Rejected) {
        let Counts { samples, histograms, exemplars, logs, spans } = accepted;
        let kinds = ["sample", "histogram", "exemplar", "log", "span"];
        for (kind, items) in kinds.into_iter().zip([samples, histograms, exemplars, logs, spans]) {
            add(&self.accepted, protocol, ("kind", kind), items);
        }
        for (reason, items) in rejected.iter() {
            add(&self.rejected, protocol, ("reason", reason.name()), items);
        }
    }

    pub(crate) fn refused(&self, protocol: Protocol, reason: &'static str) {
        add(&self.refused, protocol, ("reason", reason), 1);
    }
}

fn add(counters: &Counters, protocol: Protocol, label: (&'static str, &'static str), count: u64) {
    if count > 0 {
        counters.get_or_create(&[("protocol", protocol.name()), label]).inc_by(count);
    }
}
