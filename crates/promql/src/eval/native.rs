//! Operators and range functions on native histograms. `distribution` has the statistics of a single one.

use std::sync::Arc;

use metaflow_query::language::Error;
use metaflow_schema::native_histogram::NativeHistogram;

use super::{
    Context,
    math::Running,
    vector::Point,
    window::{Samples, seconds},
};
use crate::{
    Series,
    syntax::{
        OnHistograms,
        function::{Reducer, Window},
    },
};

/// A series that has histograms, prepared for one range function.
pub(super) struct Mixed<'a> {
    series: &'a Series,
    function: Window,
    /// For each sample, whether it is a counter reset. Empty if the function does not need that.
    resets: Vec<bool>,
}

/// The sum or average of some histograms.
#[derive(Default)]
pub(super) struct Total {
    /// `None` before the first histogram, and after one that could not be added.
    buckets: Option<NativeHistogram>,
    counts: Running,
    sums: Running,
}

impl Total {
    pub(super) fn add(
        &mut self,
        ctx: &Context<'_>,
        reducer: Reducer,
        histogram: &NativeHistogram,
    ) -> Result<(), Error> {
        ctx.work(self.size() + histogram.size())?;
        self.buckets = match &self.buckets {
            Some(buckets) => plus(ctx, buckets, histogram, 1.0),
            None => (self.counts.count == 0).then(|| histogram.clone()),
        };
        self.counts.add(reducer, histogram.count);
        self.sums.add(reducer, histogram.sum);
        Ok(())
    }

    /// The result for `points` values, which must all have been histograms.
    pub(super) fn result(self, ctx: &Context<'_>, reducer: Reducer, points: usize) -> Option<Point> {
        if self.counts.count != points {
            ctx.warn(MIXED);
            return None;
        }
        let mut result = self.buckets?;
        if reducer == Reducer::Avg {
            result.map(|count| count / points as f64);
        }
        (result.count, result.sum) = (self.counts.result(reducer), self.sums.result(reducer));
        Some(result.into())
    }

    /// The approximate memory use.
    pub(super) fn bytes(&self) -> usize {
        if self.counts.count == 0 { 0 } else { 2 * size_of::<Self>() + 16 * self.size() }
    }

    fn size(&self) -> usize {
        self.buckets.as_ref().map_or(0, NativeHistogram::size)
    }
}

impl<'a> Mixed<'a> {
    pub(super) fn new(ctx: &Context<'_>, series: &'a Series, function: Window) -> Result<Self, Error> {
        let mut resets = vec![];
        if matches!(function, Window::Rate | Window::Increase | Window::Irate | Window::Resets) {
            for at in 0..series.values.len() {
                ctx.work(series.histogram(at).map_or(1, |it| it.size()))?;
                resets
                    .push(at > 0 && !series.is_exact && is_reset(&point(series, at - 1), &point(series, at)));
            }
        }
        Ok(Self { series, function, resets })
    }

    /// Applies the function to `samples`, which start at the index `first`. `on_floats` does that for floats.
    pub(super) fn apply(
        &self,
        ctx: &Context<'_>,
        first: usize,
        samples: &Samples<'_>,
        on_floats: impl Fn(&Samples<'_>) -> Option<f64>,
    ) -> Result<Option<Point>, Error> {
        let (series, end) = (self.series, first + samples.values.len());
        let is_instant = matches!(self.function, Window::Irate | Window::Idelta);
        let range = if is_instant { first.max(end.saturating_sub(2))..end } else { first..end };
        let points = || range.clone().map(|at| point(series, at));
        let histograms: Vec<&NativeHistogram> =
            range.clone().filter_map(|at| Some(&**series.histogram(at)?)).collect();
        let count = |count: usize| Some(Point::Float(count as f64));
        Ok(match self.function {
            _ if histograms.is_empty() => on_floats(samples).map(Point::Float),
            Window::Reduce(Reducer::Count | Reducer::One) => on_floats(samples).map(Point::Float),
            Window::First => points().next(),
            Window::Last => points().next_back(),
            Window::Resets => count(self.resets[first + 1..end].iter().filter(|it| **it).count()),
            Window::Changes => {
                ctx.work(histograms.iter().map(|it| it.size()).sum())?;
                count(points().zip(points().skip(1)).filter(|(old, new)| !is_same(old, new)).count())
            }
            Window::Reduce(reducer @ (Reducer::Sum | Reducer::Avg)) => {
                let mut total = Total::default();
                histograms.iter().try_for_each(|histogram| total.add(ctx, reducer, histogram))?;
                total.result(ctx, reducer, range.len())
            }
            Window::Rate | Window::Increase | Window::Delta if samples.baseline.is_some() => {
                self.measured_change(ctx, samples, end - 1)?.map(Point::from)
            }
            Window::Rate | Window::Increase | Window::Delta | Window::Irate | Window::Idelta => {
                if histograms.len() < range.len() {
                    ctx.warn(MIXED);
                    return Ok(None);
                }
                let resets = self.resets.get(range.clone()).unwrap_or_default();
                let work = resets.iter().filter(|it| **it).count() + 1;
                ctx.work(work * histograms.iter().map(|it| it.size()).max().unwrap_or(0))?;
                self.change(ctx, samples, &histograms, resets).map(Point::from)
            }
            Window::Reduce(_) | Window::Deriv | Window::PredictLinear => {
                let floats = range.clone().filter(|at| series.histogram(*at).is_none());
                let (times_ms, values): (Vec<_>, Vec<_>) =
                    floats.map(|at| (series.times_ms[at], series.values[at])).unzip();
                if values.is_empty() {
                    return Ok(None);
                }
                ctx.inform(IGNORED);
                on_floats(&Samples { times_ms: &times_ms, values: &values, ..*samples }).map(Point::Float)
            }
        })
    }

    /// The change from the [`Samples::baseline`] to the sample with the index `last`.
    fn measured_change(
        &self,
        ctx: &Context<'_>,
        samples: &Samples<'_>,
        last: usize,
    ) -> Result<Option<NativeHistogram>, Error> {
        let Some((baseline_ms, _)) = samples.baseline else { return Ok(None) };
        let first = self.series.times_ms.partition_point(|time_ms| *time_ms < baseline_ms);
        let Some((old, new)) = self.series.histogram(first).zip(self.series.histogram(last)) else {
            return Ok(None);
        };
        ctx.work(new.size())?;
        let divisor = if self.function == Window::Rate { seconds(samples.range_ms) } else { 1.0 };
        let factor = samples.coverage_since(baseline_ms) / divisor;
        Ok(plus(ctx, new, old, -1.0).map(|mut change| {
            change.map(|count| count * factor);
            NativeHistogram { is_gauge: true, ..change }
        }))
    }

    /// `resets` has an entry for each histogram, or is empty if they are not counters.
    fn change(
        &self,
        ctx: &Context<'_>,
        samples: &Samples<'_>,
        histograms: &[&NativeHistogram],
        resets: &[bool],
    ) -> Option<NativeHistogram> {
        let ([first, .., last], is_counter) = (histograms, !resets.is_empty()) else { return None };
        if histograms.iter().any(|it| it.is_gauge == is_counter) {
            ctx.warn(if is_counter {
                "a native histogram is not a counter"
            } else {
                "a native histogram is not a gauge"
            });
        }
        // What was counted before an immediate reset does not matter, not even its bounds.
        let is_restarted = resets.get(1) == Some(&true);
        let start = if is_restarted { Some((*last).clone()) } else { plus(ctx, last, first, -1.0) };
        let mut before_resets = histograms.iter().zip(resets.iter().skip(1)).skip(1).filter(|(_, it)| **it);
        let mut change = before_resets.try_fold(start?, |sum, (it, _)| plus(ctx, &sum, it, 1.0))?;
        let factor = match self.function {
            Window::Idelta => 1.0,
            Window::Irate => {
                samples.times_ms.last_chunk().map(|[before, last]| 1.0 / seconds(last - before))?
            }
            Window::Rate => samples.coverage(true, first.count, change.count) / seconds(samples.range_ms),
            _ => samples.coverage(is_counter, first.count, change.count),
        };
        change.map(|count| count * factor);
        Some(NativeHistogram { is_gauge: true, ..change })
    }
}

pub(super) const IGNORED: &str = "native histograms were ignored where only floats apply";
const MIXED: &str = "floats and native histograms cannot be combined";

/// Like [`NativeHistogram::plus`], but reports what is lost.
fn plus(
    ctx: &Context<'_>,
    left: &NativeHistogram,
    right: &NativeHistogram,
    factor: f64,
) -> Option<NativeHistogram> {
    if left.is_custom() != right.is_custom() {
        ctx.warn("native histograms with exponential and with custom buckets cannot be combined");
    } else if left.custom_bounds != right.custom_bounds {
        ctx.inform("native histograms with different custom buckets were reduced to their common bounds");
    }
    left.plus(right, factor)
}

/// Applies a binary operator of which at least one operand is a histogram. A comparison returns 1 or 0.
pub(super) fn combine(
    ctx: &Context<'_>,
    operator: OnHistograms,
    left: &Point,
    right: &Point,
) -> Option<Point> {
    use {
        OnHistograms::*,
        Point::{Float, Histogram},
    };
    match (operator, left, right) {
        (Add | Subtract, Histogram(left), Histogram(right)) => {
            let sum = plus(ctx, left, right, if operator == Add { 1.0 } else { -1.0 });
            sum.map(|sum| NativeHistogram { is_gauge: sum.is_gauge || operator == Subtract, ..sum }.into())
        }
        (Multiply, Histogram(histogram), Float(factor)) | (Multiply, Float(factor), Histogram(histogram)) => {
            Some(scaled(histogram, *factor < 0.0, |count| count * factor))
        }
        (Divide, Histogram(histogram), Float(divisor)) if *divisor == 0.0 => {
            let totals = NativeHistogram { positive: vec![], negative: vec![], ..(**histogram).clone() };
            Some(scaled(&totals, false, |count| count / divisor))
        }
        (Divide, Histogram(histogram), Float(divisor)) => {
            Some(scaled(histogram, *divisor < 0.0, |count| count / divisor))
        }
        (Equal | NotEqual, Histogram(_), Histogram(_)) => {
            Some(Float((is_same(left, right) == (operator == Equal)).into()))
        }
        _ => {
            ctx.inform("an operator does not apply to native histograms");
            None
        }
    }
}

/// A histogram with negative counts is no longer a counter.
pub(super) fn scaled(histogram: &NativeHistogram, is_negated: bool, apply: impl Fn(f64) -> f64) -> Point {
    let mut result = NativeHistogram { is_gauge: histogram.is_gauge || is_negated, ..histogram.clone() };
    result.map(apply);
    result.into()
}

pub(super) fn point(series: &Series, at: usize) -> Point {
    series
        .histogram(at)
        .map_or_else(|| Point::Float(series.values[at]), |it| Point::Histogram(Arc::clone(it)))
}

fn is_same(left: &Point, right: &Point) -> bool {
    let equal = |left: f64, right: f64| left == right || left.is_nan() && right.is_nan();
    match (left, right) {
        (Point::Float(left), Point::Float(right)) => equal(*left, *right),
        (Point::Histogram(left), Point::Histogram(right)) => {
            let rest = |it: &NativeHistogram| NativeHistogram { sum: 0.0, is_gauge: false, ..it.clone() };
            equal(left.sum, right.sum) && rest(left) == rest(right)
        }
        _ => false,
    }
}

/// A counter's buckets only grow, and its resolution only falls.
fn is_reset(old: &Point, new: &Point) -> bool {
    match (old, new) {
        (Point::Float(old), Point::Float(new)) => new < old,
        (Point::Histogram(old), Point::Histogram(new)) => new.plus(old, -1.0).is_none_or(|change| {
            let buckets = change.positive.iter().chain(&change.negative).map(|(_, count)| *count);
            (change.schema, change.zero_threshold) != (new.schema, new.zero_threshold)
                || buckets.chain([change.count, change.zero_count]).any(|count| count < 0.0)
        }),
        _ => true,
    }
}
