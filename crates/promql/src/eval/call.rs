//! Function calls. The parser has checked the number and types of the arguments.

use std::collections::BTreeSet;

use jiff::{Timestamp, civil::DateTime, tz::Offset};
use metaflow_query::language::{Each, Error, Labels, NAME, Pattern};
use metaflow_schema::native_histogram::NativeHistogram;

use super::{
    Context, aggregate, distribution, histogram, relabel, select,
    vector::{self, Point, Track},
    window::seconds,
};
use crate::{
    Needed, Series, Steps,
    syntax::{
        Expr, Kind, Node, RangeInput,
        function::{Function, Reducer, Window},
    },
};

pub(super) fn evaluate(
    ctx: &Context<'_>,
    function: Function,
    arguments: &[Expr],
    steps: Steps,
    needed: Needed,
    each: Each<'_, Track>,
) -> Result<(), Error> {
    let mut numbers = vec![];
    for argument in arguments.iter().filter(|argument| argument.kind == Kind::Scalar) {
        numbers.push(ctx.scalar(argument, steps)?);
    }
    let needed = if is_per_series(function) { needed } else { Needed::All };
    let input = |each: Each<'_, Track>| stream_input(ctx, function, arguments, &numbers, steps, needed, each);
    let apply = |tracks| apply(ctx, function, arguments, &numbers, tracks, steps);
    if is_per_series(function) {
        input(&mut |track| ctx.emit(each, || apply(vec![track])))
    } else {
        ctx.emit(each, || apply(ctx.collect(input)?))
    }
}

/// Whether each series of the result depends on only one series of the input.
fn is_per_series(function: Function) -> bool {
    matches!(
        function,
        Function::Window(_)
            | Function::Map(_)
            | Function::Date(_)
            | Function::Clamp
            | Function::ClampMax
            | Function::ClampMin
            | Function::NativeHistogram(_)
            | Function::Round
            | Function::Timestamp
    )
}

/// Evaluates the vector argument, which defaults to the evaluation time. A range is reduced to one value per
/// step.
fn stream_input(
    ctx: &Context<'_>,
    function: Function,
    arguments: &[Expr],
    numbers: &[Vec<f64>],
    steps: Steps,
    needed: Needed,
    each: Each<'_, Track>,
) -> Result<(), Error> {
    let Some(input) = arguments.iter().find(|it| matches!(it.kind, Kind::Vector | Kind::Matrix)) else {
        let value = |step: usize| match function {
            Function::Pi => std::f64::consts::PI,
            Function::Vector => numbers[0][step],
            _ => seconds(steps.time_ms(step)),
        };
        return ctx.emit(each, || ctx.generate(steps, |step| Some(value(step))));
    };
    match (function, &input.node) {
        (Function::Timestamp, Node::Selector(matchers, shift)) => {
            let time = |series: &Series, at: usize| Point::Float(seconds(series.times_ms[at]));
            select::instant(ctx, matchers, *shift, steps, needed, time, each)
        }
        (Function::Window(window), Node::Range(range)) => select::windows(
            ctx,
            range,
            window,
            numbers.first().map_or(&[], Vec::as_slice),
            steps,
            needed,
            each,
        ),
        (_, Node::Range(range)) => select::windows(ctx, range, Window::Last, &[], steps, needed, each),
        _ => ctx.stream(input, steps, needed, each),
    }
}

/// Applies a function to the floats and native histograms of its input. `numbers` holds the scalar arguments.
fn apply(
    ctx: &Context<'_>,
    function: Function,
    arguments: &[Expr],
    numbers: &[Vec<f64>],
    mut tracks: Vec<Track>,
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    let mut results = match function {
        Function::NativeHistogram(statistic) => {
            return of_histograms(ctx, &mut tracks, steps, |_, it| distribution::statistic(it, statistic));
        }
        Function::HistogramQuantile => of_histograms(ctx, &mut tracks, steps, |step, it| {
            distribution::quantile(checked(ctx, it), numbers[0][step])
        })?,
        Function::HistogramFraction => of_histograms(ctx, &mut tracks, steps, |step, histogram| {
            distribution::fraction(checked(ctx, histogram), numbers[0][step], numbers[1][step])
        })?,
        Function::Map(_)
        | Function::Date(_)
        | Function::Clamp
        | Function::ClampMax
        | Function::ClampMin
        | Function::Round
        | Function::Scalar
        | Function::Sort { .. } => {
            tracks.iter_mut().for_each(|track| drop(track.values.take_histograms()));
            vec![]
        }
        _ => vec![],
    };
    if results.is_empty() {
        return transform(ctx, function, arguments, numbers, tracks, steps);
    }
    tracks.retain(|track| track.values.iter().next().is_some());
    results.extend(transform(ctx, function, arguments, numbers, tracks, steps)?);
    for (labels, mut pair) in vector::group(ctx, &mut results, |track| track.labels.clone())? {
        let [native, classic] = &mut pair[..] else { continue };
        for step in 0..steps.count() {
            if native.values.get(step).is_some() && classic.values.get(step).is_some() {
                ctx.warn(&format!("{labels} is both a classic and a native histogram, and is ignored"));
                native.values.set(step, None);
                classic.values.set(step, None);
            }
        }
    }
    Ok(results)
}

/// Reports observations that are in no bucket.
fn checked<'a>(ctx: &Context<'_>, histogram: &'a NativeHistogram) -> &'a NativeHistogram {
    if histogram.sum.is_nan()
        && distribution::buckets(histogram).map(|it| it.count).sum::<f64>() < histogram.count
    {
        ctx.inform("a native histogram has observations of NaN, which rank above all others");
    }
    histogram
}

/// Removes the native histograms from `tracks`, and returns a function of each, given its step.
fn of_histograms(
    ctx: &Context<'_>,
    tracks: &mut [Track],
    steps: Steps,
    apply: impl Fn(usize, &NativeHistogram) -> f64,
) -> Result<Vec<Track>, Error> {
    let mut results = vec![];
    for track in tracks.iter_mut().filter(|track| track.values.may_have_histograms()) {
        let mut result = ctx.track(track.labels.clone(), true, steps)?;
        for (step, histogram) in track.values.take_histograms() {
            ctx.work(histogram.size())?;
            result.values.set(step, Some(apply(step, &histogram)));
        }
        results.push(result);
    }
    Ok(results)
}

/// The part of [`apply`] that is not specific to native histograms.
fn transform(
    ctx: &Context<'_>,
    function: Function,
    arguments: &[Expr],
    numbers: &[Vec<f64>],
    mut tracks: Vec<Track>,
    steps: Steps,
) -> Result<Vec<Track>, Error> {
    match function {
        Function::Window(Window::Reduce(Reducer::Quantile)) => {
            ctx.check_quantiles(&numbers[0]);
            Ok(tracks)
        }
        Function::Window(_) | Function::Pi | Function::Time | Function::Vector => Ok(tracks),
        Function::Map(apply) => ctx.map(tracks, |_, value| Some(apply(value))),
        Function::Date(part) => {
            ctx.map(tracks, |_, it| Some(date(it).map_or(f64::NAN, |it| part(it).into())))
        }
        Function::Timestamp if matches!(arguments[0].node, Node::Selector(..)) => {
            ctx.map(tracks, |_, time| Some(time))
        }
        Function::Timestamp => ctx.map(tracks, |step, _| Some(seconds(steps.time_ms(step)))),
        Function::Clamp => ctx.map(tracks, |step, value| clamp(value, numbers[0][step], numbers[1][step])),
        Function::ClampMax => ctx.map(tracks, |step, it| clamp(it, f64::NEG_INFINITY, numbers[0][step])),
        Function::ClampMin => ctx.map(tracks, |step, value| clamp(value, numbers[0][step], f64::INFINITY)),
        Function::Round => ctx.map(tracks, |step, value| {
            let scale = numbers.first().map_or(1.0, |multiples| 1.0 / multiples[step]);
            Some((value * scale + 0.5).floor() / scale)
        }),
        Function::Absent | Function::AbsentOverTime => {
            let counts = vector::counts(ctx, &tracks, steps)?;
            let mut absent = ctx.generate(steps, |step| (counts[step] == 0).then_some(1.0))?;
            absent[0].labels = implied_labels(&arguments[0]);
            Ok(absent)
        }
        Function::Scalar => {
            let counts = vector::counts(ctx, &tracks, steps)?;
            let mut scalar = ctx.generate(steps, |_| Some(f64::NAN))?;
            for (step, value) in tracks.iter().flat_map(|track| track.values.iter()) {
                scalar[0].values.set(step, Some(if counts[step] == 1 { value } else { f64::NAN }));
            }
            Ok(scalar)
        }
        Function::Sort { is_descending } => {
            if !ctx.query.steps.is_instant() {
                ctx.warn("sorting has no effect in a range query");
            }
            aggregate::sort(&mut tracks, is_descending);
            Ok(tracks)
        }
        Function::HistogramQuantile => {
            ctx.check_quantiles(&numbers[0]);
            histogram::evaluate(ctx, tracks, steps, |step, it| histogram::quantile(ctx, it, numbers[0][step]))
        }
        Function::HistogramFraction => histogram::evaluate(ctx, tracks, steps, |step, buckets| {
            histogram::fraction(buckets, numbers[0][step], numbers[1][step])
        }),
        Function::NativeHistogram(_) => Ok(vec![]),
        Function::LabelJoin => relabel::join(ctx, tracks, &arguments[1..]),
        Function::LabelReplace => relabel::replace(ctx, tracks, &arguments[1..]),
    }
}

fn date(unix_seconds: f64) -> Option<DateTime> {
    let time = Timestamp::from_second(unix_seconds as i64).ok().filter(|_| !unix_seconds.is_nan())?;
    Some(Offset::UTC.to_datetime(time))
}

fn clamp(value: f64, min: f64, max: f64) -> Option<f64> {
    if min.is_nan() || max.is_nan() { Some(f64::NAN) } else { (min <= max).then(|| value.clamp(min, max)) }
}

/// The labels that a selector's series would have for certain.
fn implied_labels(expr: &Expr) -> Labels {
    let matchers = match &expr.node {
        Node::Selector(matchers, _) => matchers.as_slice(),
        Node::Range(range) => match &range.input {
            RangeInput::Selector(matchers) => matchers.as_slice(),
            RangeInput::Subquery { .. } => &[],
        },
        _ => &[],
    };
    let mut seen = BTreeSet::new();
    let pairs = matchers.iter().filter(|matcher| matcher.name != NAME).map(|matcher| {
        let is_equality = matches!(matcher.pattern, Pattern::Equal) && !matcher.is_negated;
        (matcher.name.as_str(), if is_equality && seen.insert(&matcher.name) { &*matcher.text } else { "" })
    });
    pairs.collect()
}
