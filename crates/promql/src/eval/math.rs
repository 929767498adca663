//! Statistics of floats, with compensated summation and PromQL's rules for NaN and infinity.

use std::cmp::Ordering;

use crate::syntax::function::Reducer;

/// Values that are divided by 2^64 keep their precision, and their sum cannot overflow.
const OVERFLOW_SCALE: f64 = (1_u128 << 64) as f64;

/// A Kahan-Neumaier sum.
#[derive(Default, Clone, Copy)]
struct Sum {
    high: f64,
    /// What `high` lost to rounding.
    low: f64,
}

/// The state of a reducer that has seen some values. A quantile has none: it needs all of them.
#[derive(Default, Clone, Copy)]
pub(super) struct Running {
    pub(super) count: usize,
    /// The sum, the extreme, or the mean for a variance.
    value: Sum,
    /// The scaled sum for an average, or the squared distances from the mean for a variance.
    other: Sum,
}

/// Reduces at least one value. `parameter` is the level of a quantile.
pub(super) fn reduce(reducer: Reducer, values: &[f64], parameter: f64) -> f64 {
    if reducer == Reducer::Quantile {
        return invalid_quantile(parameter).unwrap_or_else(|| quantile(values, parameter));
    }
    let mut running = Running::default();
    values.iter().for_each(|value| running.add(reducer, *value));
    running.result(reducer)
}

pub(super) fn sum(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(Sum::default(), Sum::plus).total()
}

/// The result for a level outside 0 to 1.
pub(super) fn invalid_quantile(level: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&level)).then_some(level * f64::INFINITY)
}

/// Orders values for `sort` and `topk`, with NaN last in both directions.
pub(super) fn rank(left: f64, right: f64, is_descending: bool) -> Ordering {
    let order = if is_descending { right.partial_cmp(&left) } else { left.partial_cmp(&right) };
    order.unwrap_or_else(|| left.is_nan().cmp(&right.is_nan()))
}

/// Formats a value without an exponent, and infinity as Go does.
pub(crate) fn format(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    }
}

fn quantile(values: &[f64], level: f64) -> f64 {
    let mut sorted = values.to_vec();
    // Ascending, with NaN first.
    sorted.sort_unstable_by(|left, right| rank(*right, *left, true));
    let position = level * (sorted.len() - 1) as f64;
    let (below, weight) = (position as usize, position.fract());
    sorted[below] * (1.0 - weight) + sorted[(below + 1).min(sorted.len() - 1)] * weight
}

impl Running {
    pub(super) fn add(&mut self, reducer: Reducer, value: f64) {
        self.count += 1;
        match reducer {
            Reducer::Count | Reducer::One | Reducer::Quantile => {}
            Reducer::Max | Reducer::Min if self.count == 1 => self.value.high = value,
            Reducer::Max => self.value.high = self.value.high.max(value),
            Reducer::Min => self.value.high = self.value.high.min(value),
            Reducer::Sum => self.value = self.value.plus(value),
            Reducer::Avg => {
                (self.value, self.other) = (self.value.plus(value), self.other.plus(value / OVERFLOW_SCALE));
            }
            // Welford's algorithm.
            Reducer::Stddev | Reducer::Stdvar => {
                let distance = value - self.value.total();
                self.value = self.value.plus(distance / self.count as f64);
                self.other = self.other.plus(distance * (value - self.value.total()));
            }
        }
    }

    /// The result for at least one value.
    pub(super) fn result(&self, reducer: Reducer) -> f64 {
        let (count, Sum { high, low }) = (self.count as f64, self.value);
        match reducer {
            Reducer::Avg if high.is_finite() => high / count + low / count,
            Reducer::Avg => self.other.total() / count * OVERFLOW_SCALE,
            Reducer::Count => count,
            Reducer::Max | Reducer::Min => high,
            Reducer::One => 1.0,
            Reducer::Quantile => f64::NAN,
            Reducer::Stddev => (self.other.total() / count).sqrt(),
            Reducer::Stdvar => self.other.total() / count,
            Reducer::Sum => self.value.total(),
        }
    }
}

impl Sum {
    fn plus(self, value: f64) -> Self {
        let high = self.high + value;
        let (large, small) =
            if self.high.abs() >= value.abs() { (self.high, value) } else { (value, self.high) };
        Self { high, low: if high.is_infinite() { 0.0 } else { self.low + ((large - high) + small) } }
    }

    fn total(self) -> f64 {
        self.high + self.low
    }
}
