//! Adds up the rows of windows to the cells of a breakdown.

use std::{cmp::Reverse, sync::Arc};

use foldhash::HashMap;
use metaflow_counting::rules::Side;

use super::{
    breakdown::{Breakdown, Cell, Figures, Measure, PROTOCOLS_MAX},
    level::Level,
    window::{Row, Window},
};

/// The rows of one cell.
#[derive(Default)]
struct Total<'a> {
    figures: Figures,
    protocols: Vec<(&'a str, u64)>,
    preferred: Latencies,
    others: Latencies,
    has_client_timeouts: bool,
}

#[derive(Default)]
struct Latencies {
    /// Microseconds in ascending order, each with its count.
    counts: Vec<(u32, u64)>,
    micros_max: u64,
}

/// `windows` have the start of their step, and only the rows of the breakdown's focus.
pub(super) fn cells(level: &Level, breakdown: &Breakdown, windows: &[(u32, Arc<Window>)]) -> Vec<Cell> {
    let preferred = if breakdown.names_clients() { Side::Client } else { Side::Server };
    let positions = Vec::from_iter(breakdown.keys.iter().filter_map(|key| level.position(key)));
    let mut numbers: HashMap<Vec<&str>, usize> = HashMap::default();
    let mut groups = vec![];
    // The group and the protocol of each key that passes the filter. Most keys are in every window.
    let mut known: HashMap<&[u8], Option<(usize, &str)>> = HashMap::default();
    let mut totals: HashMap<(usize, u32), Total<'_>> = HashMap::default();
    for (start, window) in windows {
        let time = breakdown.step.map_or(0, |_| *start);
        for row in &window.content {
            let found = *known.entry(&row.key).or_insert_with(|| {
                let values = Vec::from_iter(row.values());
                breakdown.filter.matches(|comparison| level.holds(comparison, &values)).then(|| {
                    let keys = Vec::from_iter(positions.iter().map(|at| values[*at]));
                    let number = numbers.entry(keys).or_insert_with_key(|keys| {
                        groups.push(keys.clone());
                        groups.len() - 1
                    });
                    (*number, values[0])
                })
            });
            let Some((group, protocol)) = found else { continue };
            let total = totals.entry((group, time)).or_default();
            total.add_requests(row);
            if breakdown.measure == Measure::All {
                total.add_rest(row, protocol, preferred);
            }
        }
    }
    totals.retain(|_, total| total.figures.requests > 0 || total.figures.pending > 0);
    let cell = |((group, time), total): ((usize, u32), Total<'_>)| {
        let keys = groups[group].iter().map(|key| (*key).to_owned()).collect();
        Cell { time, keys, figures: total.finish(preferred) }
    };
    totals.into_iter().map(cell).collect()
}

impl<'a> Total<'a> {
    fn add_requests(&mut self, Row { sums, .. }: &Row) {
        let figures = &mut self.figures;
        figures.requests = figures.requests.saturating_add(sums.requests);
        figures.pending = figures.pending.saturating_add(sums.pending);
        figures.first = if figures.last == 0 { sums.first } else { figures.first.min(sums.first) };
        figures.last = figures.last.max(sums.last);
    }

    fn add_rest(&mut self, Row { sums, histogram, .. }: &Row, protocol: &'a str, preferred: Side) {
        let figures = &mut self.figures;
        figures.client_errors = figures.client_errors.saturating_add(sums.client_errors);
        figures.server_errors = figures.server_errors.saturating_add(sums.server_errors);
        figures.timeouts = figures.timeouts.saturating_add(sums.timeouts);
        match self.protocols.iter_mut().find(|(name, _)| *name == protocol) {
            Some((_, requests)) => *requests = requests.saturating_add(sums.requests),
            None => self.protocols.push((protocol, sums.requests)),
        }
        self.has_client_timeouts |= sums.side == Side::Client as u8 && sums.timeouts > 0;
        let latencies = if sums.side == preferred as u8 { &mut self.preferred } else { &mut self.others };
        let counts = histogram.iter().map(|(micros, count)| (*micros, u64::from(*count)));
        latencies.add(counts, sums.micros_max.unwrap_or(0));
    }

    /// Chooses among the sides' latencies as the planner does in `aggregate_one_side`.
    fn finish(mut self, preferred: Side) -> Figures {
        let mut latencies = self.preferred;
        if latencies.counts.is_empty() || preferred == Side::Server && self.has_client_timeouts {
            latencies.add(self.others.counts.into_iter(), self.others.micros_max);
        }
        let [p50, p95, p99] = [0.5, 0.95, 0.99].map(|level| latencies.percentile(level));
        self.protocols.sort_unstable_by_key(|(name, requests)| (Reverse(*requests), *name));
        let protocols = Vec::from_iter(self.protocols.iter().take(PROTOCOLS_MAX).map(|(name, _)| *name));
        Figures { p50, p95, p99, protocols: protocols.join(","), ..self.figures }
    }
}

impl Latencies {
    fn add(&mut self, counts: impl Iterator<Item = (u32, u64)>, micros_max: u64) {
        self.micros_max = self.micros_max.max(micros_max);
        for (micros, count) in counts {
            match self.counts.binary_search_by_key(&micros, |(known, _)| *known) {
                Ok(at) => self.counts[at].1 += count,
                Err(at) => self.counts.insert(at, (micros, count)),
            }
        }
    }

    /// A bucket's midpoint may exceed the slowest request.
    fn percentile(&self, level: f64) -> Option<f64> {
        let rank = (self.counts.iter().map(|(_, count)| count).sum::<u64>() as f64 * level).ceil();
        let mut seen: u64 = 0;
        let (micros, _) = self.counts.iter().find(|(_, count)| {
            seen += count;
            seen as f64 >= rank
        })?;
        Some(self.micros_max.min((*micros).into()) as f64)
    }
}
