//! Aggregation operators, such as `sum by` and `topk`.

use std::collections::{HashMap, hash_map::Entry};

use metaflow_query::language::Error;

use super::{
    Context, math, native,
    vector::{self, Track},
};
use crate::{
    Steps,
    syntax::{Aggregation, Aggregator, Grouping, function::Reducer},
};

pub(super) fn evaluate(ctx: &Context<'_>, all: &Aggregation, steps: Steps) -> Result<Vec<Track>, Error> {
    let Aggregation { aggregator, grouping, parameter, input } = all;
    let numbers = || parameter.as_ref().map_or_else(|| Ok(vec![]), |it| ctx.scalar(it, steps));
    let mut tracks = ctx.vector(input, steps)?;
    let takes_histograms =
        matches!(aggregator, Aggregator::Reduce(Reducer::Sum | Reducer::Avg | Reducer::Count | Reducer::One));
    if !takes_histograms && vector::keep_floats(&mut tracks) {
        ctx.inform(native::IGNORED);
    }
    match *aggregator {
        Aggregator::Reduce(reducer) => reduce(ctx, tracks, grouping, reducer, &numbers()?, steps),
        Aggregator::Top { is_descending } => top(ctx, tracks, grouping, is_descending, &numbers()?),
        Aggregator::CountValues => {
            count_values(ctx, tracks, grouping, parameter.as_ref().map_or("", |it| it.text()), steps)
        }
    }
}

fn reduce(
    ctx: &Context<'_>,
    tracks: Vec<Track>,
    grouping: &Grouping,
    reducer: Reducer,
    levels: &[f64],
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    ctx.check_quantiles(levels);
    let (mut results, mut values) = (vec![], vec![]);
    for (labels, members) in vector::group(ctx, tracks, |track| grouping.key(&track.labels))? {
        let mut result = ctx.track(labels, members.iter().any(|track| track.drops_name), steps)?;
        let adds_histograms = matches!(reducer, Reducer::Sum | Reducer::Avg)
            && members.iter().any(|track| track.values.may_have_histograms());
        for step in 0..steps.count() {
            ctx.work(members.len())?;
            values.clear();
            values.extend(members.iter().filter_map(|track| track.values.get(step)));
            if adds_histograms {
                let all: Vec<_> =
                    members.iter().filter_map(|it| Some(&**it.values.histogram(step)?)).collect();
                if !all.is_empty() {
                    result.values.put(ctx, step, native::reduce(ctx, reducer, &all, values.len())?)?;
                    continue;
                }
            }
            let level = levels.get(step).copied().unwrap_or_default();
            result.values.set(step, (!values.is_empty()).then(|| math::reduce(reducer, &values, level)));
        }
        ctx.release(members.iter().map(Track::bytes).sum());
        results.push(result);
    }
    Ok(results)
}

/// Keeps the first `counts[step]` values of each group, and orders its series by the first step.
fn top(
    ctx: &Context<'_>,
    tracks: Vec<Track>,
    grouping: &Grouping,
    is_descending: bool,
    counts: &[f64],
) -> Result<Vec<Track>, Error> {
    if counts.iter().any(|count| count.is_nan()) {
        return Err(Error::Execution("the parameter of topk or bottomk is NaN".to_owned()));
    }
    let (mut results, mut ranked) = (vec![], vec![]);
    for (_, mut members) in vector::group(ctx, tracks, |track| grouping.key(&track.labels))? {
        for (step, count) in counts.iter().enumerate() {
            ctx.work(members.len())?;
            ranked.clear();
            ranked.extend(members.iter().enumerate().filter_map(|(at, it)| Some((at, it.values.get(step)?))));
            ranked.sort_by(|(_, left), (_, right)| math::rank(*left, *right, is_descending));
            ranked.iter().skip(*count as usize).for_each(|(at, _)| members[*at].values.set(step, None));
        }
        sort(&mut members, is_descending);
        results.extend(members);
    }
    Ok(results)
}

/// Sorts series by their value at the first step.
pub(super) fn sort(tracks: &mut [Track], is_descending: bool) {
    let first = |track: &Track| track.values.get(0).unwrap_or(f64::NAN);
    tracks.sort_by(|left, right| math::rank(first(left), first(right), is_descending));
}

fn count_values(
    ctx: &Context<'_>,
    tracks: Vec<Track>,
    grouping: &Grouping,
    label: &str,
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    if label.is_empty() {
        return Err(Error::Execution("the label name of count_values is empty".to_owned()));
    }
    let key = |track: &Track| grouping.key(&track.labels).filtered(|name| name != label);
    let is_excluded = matches!(grouping, Grouping::Except(names) if names.contains(label));
    let mut results: Vec<Track> = vec![];
    for (labels, members) in vector::group(ctx, tracks, key)? {
        let mut positions = HashMap::new();
        let drops_name =
            label != metaflow_query::language::NAME && members.iter().any(|track| track.drops_name);
        for member in &members {
            ctx.work(steps.count())?;
            for (step, value) in member.values.iter() {
                let at = match positions.entry((!is_excluded).then_some(value.to_bits())) {
                    Entry::Occupied(entry) => *entry.get(),
                    Entry::Vacant(entry) => {
                        let mut labels = labels.clone();
                        if !is_excluded {
                            labels.set(label, &math::format(value));
                        }
                        results.push(ctx.track(labels, drops_name, steps)?);
                        *entry.insert(results.len() - 1)
                    }
                };
                let counts = &mut results[at].values;
                counts.set(step, Some(counts.get(step).unwrap_or(0.0) + 1.0));
            }
        }
    }
    Ok(results)
}
