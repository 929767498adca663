//! Statistics of floats, with compensated summation and PromQL's rules for NaN and infinity.

use std::cmp::Ordering;

use crate::syntax::function::Reducer;

/// A Kahan-Neumaier sum.
#[derive(Default, Clone, Copy)]
struct Sum {
    high: f64,
    /// What `high` lost to rounding.
    low: f64,
}

/// Reduces at least one value. `parameter` is the level of a quantile.
pub(super) fn reduce(reducer: Reducer, values: &[f64], parameter: f64) -> f64 {
    let all = values.iter().copied();
    match reducer {
        Reducer::Avg => mean(values),
        Reducer::Count => values.len() as f64,
        Reducer::Max => all.fold(f64::NAN, f64::max),
        Reducer::Min => all.fold(f64::NAN, f64::min),
        Reducer::One => 1.0,
        Reducer::Quantile => invalid_quantile(parameter).unwrap_or_else(|| quantile(values, parameter)),
        Reducer::Stddev => variance(values).sqrt(),
        Reducer::Stdvar => variance(values),
        Reducer::Sum => sum(all),
    }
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

fn mean(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let Sum { high, low } = values.iter().copied().fold(Sum::default(), Sum::plus);
    // Dividing first is less precise, but cannot overflow.
    if high.is_finite() { high / count + low / count } else { sum(values.iter().map(|value| value / count)) }
}

/// Welford's algorithm.
fn variance(values: &[f64]) -> f64 {
    let (mut mean, mut squares) = (Sum::default(), Sum::default());
    for (seen, value) in values.iter().enumerate() {
        let distance = value - mean.total();
        mean = mean.plus(distance / (seen + 1) as f64);
        squares = squares.plus(distance * (value - mean.total()));
    }
    squares.total() / values.len() as f64
}

fn quantile(values: &[f64], level: f64) -> f64 {
    let mut sorted = values.to_vec();
    // Ascending, with NaN first.
    sorted.sort_unstable_by(|left, right| rank(*right, *left, true));
    let position = level * (sorted.len() - 1) as f64;
    let (below, weight) = (position as usize, position.fract());
    sorted[below] * (1.0 - weight) + sorted[(below + 1).min(sorted.len() - 1)] * weight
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
