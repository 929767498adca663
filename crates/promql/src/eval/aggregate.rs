//! Aggregation operators, such as `sum by` and `topk`.

use std::collections::{HashMap, hash_map::Entry};

use metaflow_query::language::{Each, Error};

use super::{
    Context, math, native,
    reduce::Groups,
    select,
    vector::{self, Track},
};
use crate::{
    Needed, Steps,
    syntax::{Aggregation, Aggregator, Grouping, function::Reducer},
};

/// Series that `topk` collects before it first discards the losers.
const RANKED_MIN: usize = 64;

pub(super) fn evaluate(ctx: &Context<'_>, all: &Aggregation, steps: Steps) -> Result<Vec<Track>, Error> {
    let Aggregation { aggregator, grouping, parameter, input } = all;
    let numbers = || parameter.as_ref().map_or_else(|| Ok(vec![]), |it| ctx.scalar(it, steps));
    let takes_histograms =
        matches!(aggregator, Aggregator::Reduce(Reducer::Sum | Reducer::Avg | Reducer::Count | Reducer::One));
    let needed = match (aggregator, grouping) {
        (Aggregator::Reduce(Reducer::Sum), Grouping::Only(_)) if select::is_increase_of_selector(input) => {
            Needed::Summed
        }
        (Aggregator::Reduce(_) | Aggregator::CountValues, Grouping::Only(_)) => Needed::Named,
        _ => Needed::All,
    };
    let input = |each: Each<'_, Track>| {
        ctx.stream(input, steps, needed, &mut |mut track| {
            if !takes_histograms && !track.values.take_histograms().is_empty() {
                ctx.inform(native::IGNORED);
            }
            each(track)
        })
    };
    match *aggregator {
        Aggregator::Reduce(reducer) => {
            let (levels, mut groups) = (numbers()?, Groups::new(reducer, steps));
            ctx.check_quantiles(&levels);
            input(&mut |track| groups.add(ctx, grouping.key(&track.labels), track))?;
            groups.finish(ctx, &levels)
        }
        Aggregator::Top { is_descending } => top(ctx, input, grouping, is_descending, &numbers()?),
        Aggregator::CountValues => {
            let label = parameter.as_ref().map_or("", |it| it.text());
            count_values(ctx, ctx.collect(input)?, grouping, label, steps)
        }
    }
}

/// Keeps the first `counts[step]` values of each group, and orders its series by the first step.
fn top(
    ctx: &Context<'_>,
    input: impl FnOnce(Each<'_, Track>) -> Result<(), Error>,
    grouping: &Grouping,
    is_descending: bool,
    counts: &[f64],
) -> Result<Vec<Track>, Error> {
    if counts.iter().any(|count| count.is_nan()) {
        return Err(Error::Execution("the parameter of topk or bottomk is NaN".to_owned()));
    }
    let rank = |tracks: Vec<Track>| {
        ctx.release(tracks.iter().map(Track::bytes).sum());
        ctx.scoped(|| keep_first(ctx, tracks, grouping, is_descending, counts))
    };
    let (mut tracks, mut ranked_at) = (vec![], RANKED_MIN);
    input(&mut |track| {
        ctx.reserve(track.bytes())?;
        tracks.push(track);
        if tracks.len() >= ranked_at {
            tracks = rank(std::mem::take(&mut tracks))?;
            // Doubling keeps the total work proportional to the input.
            ranked_at = RANKED_MIN.max(2 * tracks.len());
        }
        Ok(())
    })?;
    let mut groups = vector::group(ctx, rank(tracks)?, |track| grouping.key(&track.labels))?;
    groups.iter_mut().for_each(|(_, members)| sort(members, is_descending));
    Ok(groups.into_iter().flat_map(|(_, members)| members).collect())
}

/// Removes all but the first `counts[step]` values of each group. The earlier series wins a tie.
fn keep_first(
    ctx: &Context<'_>,
    mut tracks: Vec<Track>,
    grouping: &Grouping,
    is_descending: bool,
    counts: &[f64],
) -> Result<Vec<Track>, Error> {
    let mut ranked = vec![];
    for (_, mut members) in vector::group(ctx, &mut tracks, |track| grouping.key(&track.labels))? {
        for (step, count) in counts.iter().enumerate() {
            ctx.work(members.len())?;
            ranked.clear();
            ranked.extend(members.iter().enumerate().filter_map(|(at, it)| Some((at, it.values.get(step)?))));
            ranked.sort_by(|(_, left), (_, right)| math::rank(*left, *right, is_descending));
            ranked.iter().skip(*count as usize).for_each(|(at, _)| members[*at].values.set(step, None));
        }
    }
    Ok(tracks)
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
