//! Functions of the samples in one range, such as `rate`.

use super::math;
use crate::{
    Run,
    syntax::function::{Reducer, Window},
};

/// A gap at the edge of a range that exceeds the sample interval by this factor is taken as the start or end
/// of the series.
const GAP_FACTOR: f64 = 1.1;

/// The samples of one series in one range. There is at least one.
pub(super) struct Samples<'a> {
    pub(super) times_ms: &'a [i64],
    pub(super) values: &'a [f64],
    /// See [`crate::Series::runs`].
    pub(super) runs: &'a [Run],
    /// The sample nearest to the start of the range, if the series [is exact](crate::Series::is_exact).
    pub(super) baseline: Option<(i64, f64)>,
    /// Whether the samples rise by exactly the deltas in the range.
    pub(super) is_complete: bool,
    pub(super) end_ms: i64,
    pub(super) range_ms: i64,
}

impl Samples<'_> {
    /// `time_ms` is the evaluation time, without `offset` and `@`.
    pub(super) fn apply(&self, function: Window, parameter: f64, time_ms: i64) -> Option<f64> {
        let pairs = || self.values.windows(2).map(|pair| (pair[0], pair[1]));
        match function {
            Window::Reduce(Reducer::Count) => Some(self.count_from(0) as f64),
            Window::Reduce(Reducer::Avg) if !self.runs.is_empty() => {
                let sums = math::reduce(Reducer::Avg, self.values, parameter);
                Some(sums / (self.count_from(0) as f64 / self.values.len() as f64))
            }
            Window::Reduce(reducer) => Some(math::reduce(reducer, self.values, parameter)),
            Window::First => self.values.first().copied(),
            Window::Last => self.values.last().copied(),
            Window::Changes => {
                let changes = pairs().filter(|(old, new)| old != new && !(old.is_nan() && new.is_nan()));
                Some(changes.count() as f64)
            }
            Window::Resets => Some(pairs().filter(|(old, new)| new < old).count() as f64),
            Window::Idelta => pairs().next_back().map(|(old, new)| new - old),
            Window::Irate => {
                let (old, new) = pairs().next_back()?;
                let [before_ms, last_ms] = self.times_ms.last_chunk()?;
                Some(if new < old { new } else { new - old } / seconds(last_ms - before_ms))
            }
            Window::Delta => self.change(false, 1.0),
            Window::Increase => self.change(true, 1.0),
            Window::Rate => self.change(true, seconds(self.range_ms)),
            Window::Deriv => self.regression(self.times_ms[0]).map(|(slope, _)| slope),
            Window::PredictLinear => self.regression(time_ms).map(|(slope, now)| now + slope * parameter),
        }
    }

    /// The number of samples that the points from this one on stand for.
    fn count_from(&self, first: usize) -> usize {
        match self.runs {
            [] => self.values.len() - first,
            runs => runs[first..].iter().map(|run| run.count).sum(),
        }
    }

    /// The change over the whole range, divided by `divisor`.
    fn change(&self, is_counter: bool, divisor: f64) -> Option<f64> {
        let intervals = self.values.len() - 1;
        let (first, last) = (self.values[0], self.values[intervals]);
        if let Some((baseline_ms, baseline)) = self.baseline {
            return Some((last - baseline) * self.coverage_since(baseline_ms) / divisor);
        }
        if intervals == 0 {
            return None;
        }
        let mut change = last - first;
        if is_counter {
            for at in 1..self.values.len() {
                if !self.runs.is_empty() && self.runs[at].count > 1 {
                    change += self.runs[at].resets;
                } else if self.values[at] < self.values[at - 1] {
                    change += self.values[at - 1];
                }
            }
        }
        Some(change * (self.coverage(is_counter, first, change) / divisor))
    }

    /// The factor that extrapolates the change since the [`Self::baseline`] to the whole range.
    pub(super) fn coverage_since(&self, baseline_ms: i64) -> f64 {
        self.range_ms as f64 / (self.times_ms[self.times_ms.len() - 1] - baseline_ms) as f64
    }

    /// The factor that extrapolates a change between two or more samples to the whole range.
    pub(super) fn coverage(&self, is_counter: bool, first: f64, change: f64) -> f64 {
        if self.is_complete {
            return 1.0;
        }
        let intervals = self.times_ms.len() - 1;
        let (first_ms, last_ms) = (self.times_ms[0], self.times_ms[intervals]);
        let sampled = seconds(last_ms - first_ms);
        let interval = sampled / self.count_from(1) as f64;
        let extension = |gap: f64| if gap >= interval * GAP_FACTOR { interval / 2.0 } else { gap };
        let mut before = seconds(first_ms - (self.end_ms - self.range_ms));
        // If the range starts within a run, what looks like a gap has samples.
        if self.runs.first().is_none_or(|run| run.count == 1) {
            before = extension(before);
        }
        if is_counter && change > 0.0 && first >= 0.0 {
            // A counter cannot have been negative.
            before = before.min(sampled * (first / change));
        }
        let after = extension(seconds(self.end_ms - last_ms));
        (sampled + before + after) / sampled
    }

    /// The slope per second of the least-squares line, and its value at `origin_ms`.
    fn regression(&self, origin_ms: i64) -> Option<(f64, f64)> {
        let [first, _, ..] = *self.values else { return None };
        if self.values.iter().all(|value| *value == first) {
            return Some(if first.is_finite() { (0.0, first) } else { (f64::NAN, f64::NAN) });
        }
        let points = || self.times_ms.iter().zip(self.values).map(|(ms, y)| (seconds(ms - origin_ms), *y));
        let sum = |term: fn((f64, f64)) -> f64| math::sum(points().map(term));
        let (count, x, y) = (self.values.len() as f64, sum(|(x, _)| x), sum(|(_, y)| y));
        let slope = (sum(|(x, y)| x * y) - x * y / count) / (sum(|(x, _)| x * x) - x * x / count);
        Some((slope, y / count - slope * x / count))
    }
}

pub(super) fn seconds(milliseconds: i64) -> f64 {
    milliseconds as f64 / 1e3
}
