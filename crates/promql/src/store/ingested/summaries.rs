//! Reads five-minute summaries instead of samples, where they give the same result.
//!
//! That takes a function that can be computed from them, and ranges that do not split them. The one exception
//! is the start of a rate's range: see [`OVERHANG_DIVISOR`].

use std::{collections::BTreeSet, ops::Range};

use metaflow_query::{
    language::{Column, Error, Read, unexpected_row},
    summaries::{self, INTERVAL_MS, Statistic},
};
use metaflow_schema::tables::SAMPLES;

use super::{
    batch::{Batch, BySeries},
    series::Found,
};
use crate::{
    Fetch, Run, STALE_BITS, Series,
    store::Store,
    syntax::function::{Reducer, Window},
};

const DAY_MS: i64 = 86_400_000;
/// Over less time, summaries do not repay their additional statements.
const SPAN_MS_MIN: i64 = DAY_MS / 4;
/// Grafana's `$__rate_interval` exceeds the step by a scrape interval, which is the last sample of a summary.
/// Such an overhang may be one part in this many of the range. If it has more samples, it is extrapolated.
const OVERHANG_DIVISOR: i64 = 10;

/// The part of a fetch that summaries serve.
pub(super) struct Plan {
    pub(super) range_ms: Range<i64>,
    statistic: Statistic,
}

struct Summary {
    /// Of the stale marker, if there are no samples.
    first_ms: i64,
    last_ms: i64,
    stale_ms: Option<i64>,
    count: usize,
    value: f64,
    /// The first value and the resets, for [`Statistic::Change`].
    change: Option<(f64, f64)>,
}

impl Plan {
    pub(super) fn new(store: Store<'_>, fetch: &Fetch<'_>) -> Result<Option<Self>, Error> {
        let Some(statistic) = statistic(fetch) else { return Ok(None) };
        let floor = |ms: i64, width: i64| ms.div_euclid(width) * width;
        // Within a day, samples and summaries do not expire at the same moment.
        let expired_ms = store.backend.retention().first_second(&SAMPLES, store.now_ms / 1_000) * 1_000;
        let start_ms = floor(fetch.start_ms + INTERVAL_MS - 1, INTERVAL_MS) + 1;
        let start_ms = start_ms.max(floor(expired_ms, DAY_MS) + DAY_MS);
        let end_ms = (floor(fetch.end_ms, INTERVAL_MS) + 1).min(floor(store.now_ms, DAY_MS));
        if end_ms - start_ms < SPAN_MS_MIN {
            return Ok(None);
        }
        // The longest sequence of days without an incomplete one.
        let (mut longest, mut since_ms) = (0..0, None);
        store.backend.blocks(Read::Statement(summaries::days().into()), &mut |block| {
            let [days_ms, are_complete] = block.as_slice() else { return Err(unexpected_row()) };
            for (&day_ms, &is_complete) in days_ms.integers()?.iter().zip(are_complete.integers()?) {
                since_ms = since_ms.or(Some(day_ms)).filter(|_| is_complete == 1);
                let Some(since_ms) = since_ms else { continue };
                let range = since_ms.max(start_ms)..(day_ms + DAY_MS).min(end_ms);
                if range.end - range.start > longest.end - longest.start {
                    longest = range;
                }
            }
            Ok(())
        })?;
        Ok((longest.end - longest.start >= SPAN_MS_MIN).then_some(Self { range_ms: longest, statistic }))
    }

    /// A series is `None` if it has to be read from samples.
    pub(super) fn read(&self, store: Store<'_>, batch: &[Found]) -> Result<Batch<Option<Series>>, Error> {
        let metric_keys = BTreeSet::from_iter(batch.iter().map(|series| series.metric_key));
        let ids = batch.iter().map(|series| series.id);
        let statement = summaries::select(metric_keys, ids, &self.range_ms, self.statistic);
        let mut all = BySeries::new(batch);
        store.backend.blocks(Read::Statement(statement.into()), &mut |block| {
            use Column::{Floats, Integers};
            let [ids, Integers(starts), Integers(firsts), Integers(lasts), rest @ ..] = &*block else {
                return Err(unexpected_row());
            };
            let [Integers(stales), Integers(counts), Floats(values), rest @ ..] = rest else {
                return Err(unexpected_row());
            };
            all.add(ids, |row| {
                let (start_ms, stale, count) = (starts[row], stales[row], counts[row] as usize);
                Summary {
                    first_ms: start_ms + if count > 0 { firsts[row] } else { stale - 1 },
                    last_ms: start_ms + lasts[row],
                    stale_ms: (stale > 0).then_some(start_ms + stale - 1),
                    count,
                    value: values[row],
                    change: match rest {
                        [Floats(firsts), Floats(resets)] => Some((firsts[row], resets[row])),
                        _ => None,
                    },
                }
            })
        })?;
        Ok(all.finish(series))
    }
}

/// What a fetch needs from summaries, if they can serve it.
fn statistic(fetch: &Fetch<'_>) -> Option<Statistic> {
    let function = fetch.function?;
    let overhang_ms_max = if function == Window::Rate { fetch.range_ms / OVERHANG_DIVISOR } else { 0 };
    // The two ends of a single range are read from samples.
    if let Some(step_ms) = fetch.step_ms
        && (step_ms % INTERVAL_MS != 0
            || fetch.end_ms % INTERVAL_MS != 0
            || fetch.range_ms % INTERVAL_MS > overhang_ms_max)
    {
        return None;
    }
    match function {
        Window::Rate | Window::Increase | Window::Delta | Window::First => Some(Statistic::Change),
        Window::Last | Window::Reduce(Reducer::Count | Reducer::One) => Some(Statistic::Last),
        Window::Reduce(Reducer::Min) => Some(Statistic::Min),
        Window::Reduce(Reducer::Max) => Some(Statistic::Max),
        Window::Reduce(Reducer::Sum | Reducer::Avg) => Some(Statistic::Sum),
        _ => None,
    }
}

/// `None` if some samples were not summarized, or if those in two stores overlap in time.
fn series(mut summaries: Vec<Summary>) -> Option<Series> {
    summaries.sort_by_key(|summary| summary.first_ms);
    let (mut series, mut end_ms) = (Series::default(), i64::MIN);
    let mut push = |time_ms, value, run| {
        series.push(time_ms, value);
        series.runs.push(run);
    };
    for Summary { first_ms, last_ms, stale_ms, count, value, change } in summaries {
        if first_ms <= end_ms || count == 0 && stale_ms.is_none() {
            return None;
        }
        if count > 0 {
            let mut run = Run { count, resets: 0.0 };
            if let Some((first, resets)) = change.filter(|_| count > 1) {
                push(first_ms, first, Run::SINGLE);
                run = Run { count: count - 1, resets };
            }
            push(last_ms, value, run);
            end_ms = last_ms;
        }
        if let Some(stale_ms) = stale_ms.filter(|stale_ms| *stale_ms > end_ms) {
            push(stale_ms, f64::from_bits(STALE_BITS), Run::SINGLE);
            end_ms = stale_ms;
        }
    }
    Some(series)
}
