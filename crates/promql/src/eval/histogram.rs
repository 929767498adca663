//! Quantiles and fractions of classic histograms, which are series of cumulative counts with an `le` label.

use metaflow_query::language::{Error, NAME};

use super::{
    Context, math,
    vector::{self, Track},
};
use crate::Steps;

/// Counts that differ by less than this fraction of their sum differ only by rounding.
const ROUNDING: f64 = 1e-12;

#[derive(Debug, Clone, Copy)]
pub(super) struct Bucket {
    upper: f64,
    /// The observations up to `upper`.
    count: f64,
}

/// Applies `function` to each histogram at each step. Its buckets ascend and end with `+Inf`.
pub(super) fn evaluate(
    ctx: &Context<'_>,
    tracks: Vec<Track>,
    steps: Steps,
    function: impl Fn(usize, &mut [Bucket]) -> f64,
) -> Result<Vec<Track>, Error> {
    let with_bound = |track: Track| {
        let upper = track.labels.get("le").parse::<f64>().ok().filter(|upper| !upper.is_nan());
        if upper.is_none() {
            ctx.warn(&format!(
                "series of {:?} without a numeric le label are ignored",
                track.labels.get(NAME)
            ));
        }
        Some((upper?, track))
    };
    let bounded = tracks.into_iter().filter_map(with_bound);
    let (mut results, mut buckets) = (vec![], Vec::<Bucket>::new());
    for (labels, mut members) in
        vector::group(ctx, bounded, |(_, it)| it.labels.filtered(|name| name != "le"))?
    {
        members.sort_by(|(left, _), (right, _)| left.total_cmp(right));
        let mut result = ctx.track(labels, true, steps)?;
        for step in 0..steps.count() {
            ctx.work(members.len())?;
            buckets.clear();
            for (upper, count) in members.iter().filter_map(|(le, it)| Some((*le, it.values.get(step)?))) {
                match buckets.last_mut() {
                    // Such as `1` and `1.0`.
                    Some(last) if last.upper == upper => last.count += count,
                    _ => buckets.push(Bucket { upper, count }),
                }
            }
            let is_complete = buckets.last().map(|last| last.upper == f64::INFINITY);
            result
                .values
                .set(step, is_complete.map(|it| if it { function(step, &mut buckets) } else { f64::NAN }));
        }
        results.push(result);
    }
    Ok(results)
}

pub(super) fn quantile(ctx: &Context<'_>, buckets: &mut [Bucket], level: f64) -> f64 {
    if let Some(result) = math::invalid_quantile(level) {
        return result;
    }
    for at in 1..buckets.len() {
        let (below, count) = (buckets[at - 1].count, buckets[at].count);
        let is_rounding = (count - below).abs() < ROUNDING * (count.abs() + below.abs()).min(f64::MAX);
        if count < below && !is_rounding {
            ctx.inform("histogram_quantile raised bucket counts that were below those of smaller buckets");
        }
        if count < below || is_rounding {
            buckets[at].count = below;
        }
    }
    let [finite @ .., highest, all] = &*buckets else { return f64::NAN };
    if all.count == 0.0 {
        return f64::NAN;
    }
    let rank = level * all.count;
    let Some(at) = finite.iter().chain([highest]).position(|bucket| bucket.count >= rank) else {
        return highest.upper;
    };
    let Bucket { upper, count } = buckets[at];
    let below = match at.checked_sub(1) {
        Some(at) => buckets[at],
        None if upper <= 0.0 => return upper,
        None => Bucket { upper: 0.0, count: 0.0 },
    };
    below.upper + (upper - below.upper) * ((rank - below.count) / (count - below.count))
}

/// The share of observations between `lower` and `upper`.
pub(super) fn fraction(buckets: &[Bucket], lower: f64, upper: f64) -> f64 {
    let all = buckets[buckets.len() - 1].count;
    if all == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper { 0.0 } else { (rank(buckets, upper).min(all) - rank(buckets, lower).min(all)) / all }
}

/// The interpolated number of observations up to `bound`.
fn rank(buckets: &[Bucket], bound: f64) -> f64 {
    let lowest = if buckets[0].upper > 0.0 { 0.0 } else { f64::NEG_INFINITY };
    let mut below = Bucket { upper: lowest, count: 0.0 };
    for bucket in buckets {
        if bound <= below.upper {
            break;
        }
        if bound < bucket.upper && below.upper.is_finite() {
            let share = (bound - below.upper) / (bucket.upper - below.upper);
            return below.count + (bucket.count - below.count) * share;
        }
        below = *bucket;
    }
    below.count
}
