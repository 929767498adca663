//! Totals of the lost rows and unparsed traffic reported by this node's agents, for the node's metrics.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use metaflow_wire::{Heartbeat, Loss, Unread};

use crate::monitoring::metrics::Reading;

/// Cardinality limit, needed because agents choose the reason labels.
const SERIES_MAX: usize = 512;

/// Whether the total is of lost rows (rather than unparsed traffic), the protocol and the reason.
type Key = (bool, String, String);

/// Totals over all connected agents. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub(crate) struct AgentTotals(Arc<Mutex<BTreeMap<Key, u64>>>);

/// One agent's contribution, which is subtracted when the agent disconnects.
pub(crate) struct AgentContribution {
    sums: AgentTotals,
    part: Vec<(Key, u64)>,
}

impl AgentTotals {
    pub(crate) fn register(&self) -> AgentContribution {
        AgentContribution { sums: self.clone(), part: Vec::new() }
    }

    pub(crate) fn readings(&self) -> Vec<Reading> {
        let sums = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let reading = |((is_row, protocol, reason), sum): (&Key, &u64)| {
            if *is_row {
                let help = "Rows lost by connected agents since they started, by reason";
                return Reading::gauge("agents_lost_rows", help, *sum as f64).label("reason", reason);
            }
            let help = "Traffic that connected agents saw but did not parse since they started, by protocol \
                 and reason";
            Reading::gauge("agents_unparsed", help, *sum as f64)
                .label("protocol", protocol)
                .label("reason", reason)
        };
        sums.iter().map(reading).collect()
    }
}

impl AgentContribution {
    /// Replaces the agent's previous report.
    pub(crate) fn update(&mut self, heartbeat: &Heartbeat) {
        let losses = heartbeat
            .losses
            .iter()
            .map(|Loss { reason, rows }| ((true, String::new(), reason.clone()), *rows));
        let mut part: Vec<(Key, u64)> = losses.collect();
        if heartbeat.unread.is_empty() {
            part.extend(self.part.iter().filter(|((is_row, ..), _)| !is_row).cloned());
        } else {
            part.extend(heartbeat.unread.iter().map(|Unread { protocol, reason, count, .. }| {
                ((false, protocol.clone(), reason.clone()), *count)
            }));
        }
        if part != self.part {
            self.replace(part);
        }
    }

    fn replace(&mut self, part: Vec<(Key, u64)>) {
        let mut sums = self.sums.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (key, count) in std::mem::take(&mut self.part) {
            if let Some(sum) = sums.get_mut(&key) {
                *sum = sum.saturating_sub(count);
            }
        }
        for (mut key, count) in part {
            if sums.len() >= SERIES_MAX && !sums.contains_key(&key) {
                key = (key.0, String::new(), "other".to_owned());
            }
            let sum = sums.entry(key.clone()).or_default();
            *sum = sum.saturating_add(count);
            self.part.push((key, count));
        }
    }
}

impl Drop for AgentContribution {
    fn drop(&mut self) {
        self.replace(Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_cover_only_connected_agents() {
        let sums = AgentTotals::default();
        let reported = |count| Heartbeat {
            losses: vec![Loss { reason: "spool_full".into(), rows: 2 }],
            unread: vec![Unread { protocol: "HTTP".into(), reason: "gap".into(), program: "".into(), count }],
            ..Heartbeat::default()
        };
        let values = || sums.readings().iter().map(|reading| reading.value).collect::<Vec<_>>();
        let (mut one, mut other) = (sums.register(), sums.register());
        one.update(&reported(3));
        other.update(&reported(4));
        assert_eq!(values(), [7.0, 4.0]);
        one.update(&reported(5));
        one.update(&Heartbeat { unread: vec![], ..reported(0) });
        assert_eq!(values(), [9.0, 4.0], "no word about it means that nothing changed");
        drop(other);
        assert_eq!(values(), [5.0, 2.0]);
    }
}
