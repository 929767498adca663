//! Adds up the sums of one series' deltas that several processes, nodes or runs of a node have kept.
//!
//! A delta that was retried to another node is in two sums. Its source, time and value identify it, if its
//! sender's times are precise and it arrived in order. Otherwise it counts twice, with a warning.

use std::{collections::HashSet, sync::Arc};

use metaflow_query::language::Error;
use metaflow_schema::{native_histogram::NativeHistogram, tables::telemetry::COARSE_DELTAS};

use crate::Series;

const BYTES_MAX: usize = 64 << 20;
/// OpenTelemetry's Collector gives up retrying after this long.
const RETRY_MS_MAX: i64 = 300_000;
/// A late delta is compared with at most this many before it.
const COMPARED_MAX: usize = 200;

#[derive(Default)]
pub(super) struct Sum<'a> {
    /// The first samples together, which count from the start because they are no increase.
    base: Amount,
    deltas: Vec<Delta<'a>>,
    sums: usize,
    bytes: usize,
}

struct Delta<'a> {
    time_ms: i64,
    amount: Amount,
    /// The sum that it was computed from, which limits its precision.
    total: f64,
    /// The index of that sum, and its sender up to the node's name.
    sum: usize,
    source: &'a str,
    is_coarse: bool,
    /// Whether it was stored right after a newer one, and so has lost its time.
    is_late: bool,
}

/// Whether a sum has a delta that arrived after a newer or simultaneous one.
pub(super) fn has_late(series: &Series) -> bool {
    series.times_ms.windows(2).any(|pair| pair[0] + 1 == pair[1])
}

/// A float, unless there is a histogram.
#[derive(Clone, Default)]
struct Amount(f64, Option<Arc<NativeHistogram>>);

impl<'a> Sum<'a> {
    /// If `is_counter`, a decrease means that the series has started again.
    pub(super) fn add(&mut self, sender: &'a str, series: &Series, is_counter: bool) -> Result<(), Error> {
        charge(&mut self.bytes, series.bytes() + series.values.len() * size_of::<Delta<'_>>())?;
        let source = sender.rsplit_once('@').map_or(sender, |(source, _)| source);
        let (sum, is_coarse) = (self.sums, sender.ends_with(COARSE_DELTAS));
        self.sums += 1;
        let mut previous = None;
        for (at, value) in series.values.iter().enumerate() {
            let current = match series.histogram(at) {
                Some(histogram) => Amount(histogram.count, Some(Arc::clone(histogram))),
                None if value.is_nan() => continue,
                None => Amount(*value, None),
            };
            let (time_ms, total) = (series.times_ms[at], current.0);
            let amount = match previous.replace(current.clone()) {
                Some(Amount(before, _)) if current.0 < before && (is_counter || current.1.is_some()) => {
                    current
                }
                Some(before) => current.plus(&before, -1.0),
                None => {
                    self.base = self.base.plus(&current, 1.0);
                    Amount::default()
                }
            };
            let is_late = at > 0 && series.times_ms[at - 1] + 1 == time_ms;
            self.deltas.push(Delta { time_ms, amount, total, sum, source, is_coarse, is_late });
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Series, Error> {
        let Self { base: mut total, mut deltas, sums: _, mut bytes } = self;
        deltas.sort_by_key(|delta| delta.time_ms);
        let may_repeat = remove_retries(&mut deltas);
        // Sums that only follow each other, as after a restart, are one sender's.
        let mut turns = Vec::from_iter(deltas.iter().filter(|it| it.amount.0 != 0.0).map(|it| it.sum));
        turns.dedup();
        let is_merged = turns.len() > HashSet::<&usize>::from_iter(&turns).len();
        let mut series = Series { is_delta: true, may_repeat, is_merged, ..Series::default() };
        for same_time in deltas.chunk_by(|left, right| left.time_ms == right.time_ms) {
            total = same_time.iter().fold(total, |total, delta| total.plus(&delta.amount, 1.0));
            series.push(same_time[0].time_ms, total.0);
            if let Some(histogram) = &total.1 {
                charge(&mut bytes, 16 * histogram.size())?;
                series.set_histogram(series.values.len() - 1, Arc::clone(histogram));
            }
        }
        Ok(series)
    }
}

/// Empties the deltas that are retries of earlier ones. Returns whether others may be.
fn remove_retries(deltas: &mut [Delta<'_>]) -> bool {
    let mut may_repeat = false;
    for at in 0..deltas.len() {
        let (earlier, [delta, ..]) = deltas.split_at_mut(at) else { break };
        let since_ms = delta.time_ms - if delta.is_late { RETRY_MS_MAX } else { 0 };
        let mut recent = earlier.iter().rev().take(COMPARED_MAX).take_while(|it| it.time_ms >= since_ms);
        let Some(first) = recent.find(|it| delta.may_repeat(it)) else { continue };
        if delta.is_coarse || delta.is_late || first.is_late {
            may_repeat = true;
        } else {
            delta.amount = Amount::default();
        }
    }
    may_repeat
}

impl Delta<'_> {
    /// A node recognizes the retries of its own precise deltas.
    fn may_repeat(&self, first: &Self) -> bool {
        let error = 4.0 * f64::EPSILON * (self.total.abs() + first.total.abs());
        self.source == first.source
            && (self.sum != first.sum || self.is_coarse)
            && self.amount.0.abs() > error
            && (self.amount.0 - first.amount.0).abs() <= error
    }
}

impl Amount {
    fn plus(&self, other: &Self, factor: f64) -> Self {
        let histogram = match (&self.1, &other.1) {
            (Some(own), Some(other)) => own.plus(other, factor).map(Arc::new),
            (own, other) => own.clone().or_else(|| other.clone()),
        };
        Self(self.0 + factor * other.0, histogram)
    }
}

fn charge(bytes: &mut usize, more: usize) -> Result<(), Error> {
    *bytes += more;
    if *bytes > BYTES_MAX {
        return Err(Error::TooLarge(format!("the deltas of one series exceed {} MiB", BYTES_MAX >> 20)));
    }
    Ok(())
}
