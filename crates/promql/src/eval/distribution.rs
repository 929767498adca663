//! Statistics of one native histogram. Observations are taken to be spread evenly over a bucket, on a
//! logarithmic scale if it is an exponential one.

use metaflow_schema::native_histogram::NativeHistogram;

use super::math;
use crate::syntax::function::Statistic;

/// A bucket that has observations.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bucket {
    pub(crate) lower: f64,
    pub(crate) upper: f64,
    pub(crate) count: f64,
}

/// All buckets in ascending order.
pub(crate) fn buckets(histogram: &NativeHistogram) -> impl DoubleEndedIterator<Item = Bucket> {
    let threshold = histogram.zero_threshold;
    let positive = move |&(index, count): &(i32, f64)| {
        let (lower, upper) = histogram.bounds(index);
        Bucket { lower: if histogram.is_custom() { lower } else { lower.max(threshold) }, upper, count }
    };
    let negated = |it: Bucket| Bucket { lower: -it.upper, upper: -it.lower, ..it };
    let zero = Bucket { lower: -threshold, upper: threshold, count: histogram.zero_count };
    (histogram.negative.iter().rev().map(positive).map(negated))
        .chain((zero.count != 0.0).then_some(zero))
        .chain(histogram.positive.iter().map(positive))
}

pub(super) fn statistic(histogram: &NativeHistogram, statistic: Statistic) -> f64 {
    let mean = histogram.sum / histogram.count;
    let deviation = |Bucket { lower, upper, count }| {
        let middle = match () {
            () if histogram.is_custom() => (lower + upper) / 2.0,
            () if lower <= 0.0 && upper >= 0.0 => 0.0,
            () => (lower * upper).sqrt().copysign(upper),
        };
        count * (middle - mean).powi(2)
    };
    let variance = || math::sum(buckets(histogram).map(deviation)) / histogram.count;
    match statistic {
        Statistic::Avg => mean,
        Statistic::Count => histogram.count,
        Statistic::Stddev => variance().sqrt(),
        Statistic::Stdvar => variance(),
        Statistic::Sum => histogram.sum,
    }
}

pub(super) fn quantile(histogram: &NativeHistogram, level: f64) -> f64 {
    if let Some(result) = math::invalid_quantile(level) {
        return result;
    }
    // Observations of NaN are in the count and the sum, but in no bucket. They rank above all others.
    let is_forward = level < 0.5 || histogram.sum.is_nan();
    let mut all: Vec<Bucket> = buckets(histogram).map(|bucket| narrowed(histogram, bucket)).collect();
    if !is_forward {
        all.reverse();
    }
    let mut rest = histogram.count * if is_forward { level } else { 1.0 - level };
    for (at, bucket @ &Bucket { lower, upper, count }) in all.iter().enumerate() {
        // Rounding must not take the rank beyond the last bucket.
        let is_last = at + 1 == all.len() && !histogram.sum.is_nan();
        if histogram.count != 0.0 && (rest <= count || is_last) {
            let share = (rest / count).min(1.0);
            let share = if is_forward { share } else { 1.0 - share };
            return match (lower, upper) {
                (f64::NEG_INFINITY, _) => upper,
                (_, f64::INFINITY) => lower,
                _ if is_linear(histogram, bucket) => lower + (upper - lower) * share,
                _ => lower * (upper / lower).powf(share),
            };
        }
        rest -= count;
    }
    f64::NAN
}

/// The share of observations between `lower` and `upper`.
pub(super) fn fraction(histogram: &NativeHistogram, lower: f64, upper: f64) -> f64 {
    if histogram.count == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    let rank = |bound: f64| {
        let below = |bucket: Bucket| {
            let Bucket { lower, upper, count } = bucket;
            match () {
                () if bound <= lower => 0.0,
                () if bound >= upper || lower == f64::NEG_INFINITY => count,
                () if is_linear(histogram, &bucket) => count * (bound - lower) / (upper - lower),
                () => count * (bound / lower).ln() / (upper / lower).ln(),
            }
        };
        let all = buckets(histogram).map(|bucket| narrowed(histogram, bucket));
        math::sum(all.map(below)).min(histogram.count)
    };
    if lower >= upper { 0.0 } else { (rank(upper) - rank(lower)) / histogram.count }
}

/// A bucket around zero ends at zero on the side on which the histogram has no observations.
fn narrowed(histogram: &NativeHistogram, bucket: Bucket) -> Bucket {
    let (has_negative, has_positive) = (!histogram.negative.is_empty(), !histogram.positive.is_empty());
    match () {
        () if bucket.lower >= 0.0 || bucket.upper <= 0.0 => bucket,
        () if histogram.is_custom() && bucket.lower.is_finite() => bucket,
        () if has_positive && !has_negative => Bucket { lower: 0.0, ..bucket },
        () if has_negative && !has_positive => Bucket { upper: 0.0, ..bucket },
        () => bucket,
    }
}

fn is_linear(histogram: &NativeHistogram, bucket: &Bucket) -> bool {
    histogram.is_custom() || bucket.lower <= 0.0 && bucket.upper >= 0.0
}
