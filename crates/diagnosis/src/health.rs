//! Decides from one service's series whether it is down, failing, slow or without data.
//!
//! An incident is a run of bad buckets that lasts until now. It must stand out from the buckets before it in
//! size, and in a way that chance does not explain. Earlier incidents are left out of that baseline, while
//! scattered bad buckets stay in it, so that a noisy service needs a larger deviation.
//!
//! This finds steps within a minute. `trend` finds what takes longer to show, and `reading` decides whether a
//! known symptom persists.

pub(crate) mod reading;
pub(crate) mod trend;

use std::ops::Range;

use metaflow_api::diagnosis::State;
use serde::{Deserialize, Serialize};

use self::reading::{Metric, Reading};
use crate::objectives::FAST_BURN;
use crate::series::{BUCKET_SECONDS, Comparison, Counts, Series, Side, Sides, Window, quantile, surprise};

/// A smaller rise of the mean latency is within what scheduling and caches cause.
pub(crate) const ADDED_MICROS_MIN: f64 = 20_000.0;
/// This many good buckets in a row end an incident.
const RECOVERY_BUCKETS: usize = 4;
/// This many bad buckets in a row were an incident rather than noise.
const INCIDENT_BUCKETS: usize = 5;
/// The size of a baseline, in buckets with requests.
const BASELINE_BUCKETS: Range<usize> = 6..30;
/// Each range of a baseline is a condition in the queries for causes.
const BASELINE_RANGES_MAX: usize = 6;
/// A service whose last request is older is not judged by it.
const STALE_SECONDS: u32 = 120;
/// A service with a lenient objective still fails at this ratio of server errors.
const CHRONIC_RATIO: f64 = 0.8;

/// What is wrong with a service's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Signal {
    /// Server errors, timeouts and failed connections.
    Failures,
    ClientErrors,
    Latency,
    /// Requests wait without ending.
    Pending,
    Silence,
    /// Nothing, but a process has died.
    Exit,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Symptom {
    pub(crate) state: State,
    pub(crate) signal: Signal,
    /// The side that shows it.
    pub(crate) side: Side,
    pub(crate) window: Window,
    /// What was measured. Absent if the symptom is not about the service's own requests.
    pub(crate) reading: Option<Reading>,
}

/// The requests to one service.
#[derive(Debug, Clone, Default)]
pub(crate) struct Traffic {
    pub(crate) sides: Sides,
    /// The addresses to which connections fail.
    pub(crate) unreachable: Vec<Unreachable>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Unreachable {
    pub(crate) address: String,
    /// Otherwise, connections time out.
    pub(crate) is_refused: bool,
    /// Roughly when the service last responded there, which may be before its series begin.
    pub(crate) last_served: u32,
}

/// How one signal is judged.
#[derive(Clone, Copy)]
struct Measure {
    signal: Signal,
    value: fn(&Counts) -> f64,
    /// The lowest bad value, given the usual one.
    limit: fn(f64) -> f64,
    /// A bucket must also reach this fraction of the incident's level, so that noise does not blur its start.
    level_share: f64,
    bad_buckets_min: usize,
}

const FAILURES: Measure = Measure {
    signal: Signal::Failures,
    value: Counts::failure_ratio,
    limit: |usual| usual + usual.min((1.0 - usual) / 2.0).max(0.02),
    level_share: 0.4,
    bad_buckets_min: 3,
};
/// Some client errors, such as for a missing page, come and go in normal operation.
const CLIENT_ERRORS: Measure = Measure {
    signal: Signal::ClientErrors,
    value: Counts::client_error_ratio,
    limit: |usual| usual + 0.2,
    level_share: 0.4,
    bad_buckets_min: 4,
};
const LATENCY: Measure = Measure {
    signal: Signal::Latency,
    value: Counts::mean_micros,
    limit: |usual| usual + usual.max(ADDED_MICROS_MIN),
    level_share: 0.25,
    bad_buckets_min: 4,
};

/// A bucket with requests.
#[derive(Clone, Copy)]
struct Point {
    time: u32,
    counts: Counts,
}

impl Symptom {
    /// Whether its baseline is so old that the seconds behind it may be gone, which by default takes a day.
    /// Added latency cannot be followed without them, but it can still be seen to persist.
    pub(crate) fn has_expired(&self) -> bool {
        self.signal == Signal::Latency && self.window.start() + 23 * 3_600 < self.window.end
    }
}

/// The worst thing that holds at `end`, if any. `target` is the service's availability objective.
pub(crate) fn assess(traffic: &Traffic, target: f64, end: u32) -> Option<Symptom> {
    let merged = traffic.sides.merged();
    let measured = |state, signal, side, window: Window| {
        let reading = Reading::of_step(signal, &window.compare(traffic.sides.of(side)));
        Symptom { state, signal, side, window, reading }
    };
    let since = |since| window(&points(&merged), since, end);
    let symptom = |state, signal, start| {
        measured(state, signal, traffic.sides.available(Side::Client, &since(start)), since(start))
    };
    let on_either_side = |state, measure: Measure| {
        [Side::Server, Side::Client].into_iter().find_map(|side| {
            let window = deviation(&points(traffic.sides.of(side)), measure, end)?;
            let is_failing = measure.signal == Signal::Failures;
            let side = if is_failing { traffic.sides.failing(side, &window) } else { side };
            Some(measured(state, measure.signal, side, window))
        })
    };
    let missing_objective = |start| {
        let symptom = symptom(State::Failing, Signal::Failures, start);
        Symptom { reading: symptom.reading.map(|it| Reading { objective: Some(target), ..it }), ..symptom }
    };
    (down(&merged, &traffic.unreachable, end).map(|(signal, start)| symptom(State::Down, signal, start)))
        .or_else(|| {
            refusing(&merged, end)
                .map(|it| measured(State::Failing, Signal::Failures, Side::Client, since(it)))
        })
        .or_else(|| on_either_side(State::Failing, FAILURES))
        .or_else(|| chronic(&merged, target, end).map(missing_objective))
        .or_else(|| on_either_side(State::Failing, CLIENT_ERRORS))
        .or_else(|| on_either_side(State::Slow, LATENCY))
        .or_else(|| pending(&merged, end).map(|start| symptom(State::Slow, Signal::Pending, start)))
        .or_else(|| silence(&merged, end).map(|start| symptom(State::NoData, Signal::Silence, start)))
}

/// The ratio of server errors at which a service fails even if it always has.
pub(crate) fn chronic_ratio(target: f64) -> f64 {
    if target > 0.0 { (FAST_BURN.rate * (1.0 - target)).min(CHRONIC_RATIO) } else { f64::INFINITY }
}

/// The lowest bad value of a metric, given the usual one.
fn step_limit(metric: Metric, usual: f64) -> f64 {
    let measure = match metric {
        Metric::ClientErrors => CLIENT_ERRORS,
        Metric::MeanLatency => LATENCY,
        Metric::Failures | Metric::Slow { .. } | Metric::Pending => FAILURES,
    };
    (measure.limit)(usual)
}

fn points(series: &Series) -> Vec<Point> {
    let points = series.iter().map(|(&time, &counts)| Point { time, counts });
    points.filter(|point| point.counts.attempts() > 0.0).collect()
}

/// The incident that lasts until the last point, if it stands out.
fn deviation(points: &[Point], measure: Measure, end: u32) -> Option<Window> {
    let mut points = points.to_vec();
    if measure.signal == Signal::Latency {
        // Errors are often fast, so recovering from them would look like a slowdown.
        let usual = usual_limit(&points, FAILURES).max(0.2);
        points.retain(|it| it.counts.requests > 0.0 && it.counts.failure_ratio() < usual);
    }
    points.last().filter(|last| last.time + STALE_SECONDS >= end)?;
    let values: Vec<f64> = points.iter().map(|point| (measure.value)(&point.counts)).collect();
    let mut latest = values[values.len().saturating_sub(2 * RECOVERY_BUCKETS)..].to_vec();
    latest.sort_by(|a, b| b.total_cmp(a));
    let level = *latest.get(measure.bad_buckets_min - 1)?;
    let limit = usual_limit(&points, measure).max(level * measure.level_share);
    let is_bad: Vec<bool> = values.iter().map(|value| *value >= limit).collect();
    let start = run_start(&is_bad)?;

    let bad: Vec<f64> = values[start..].iter().copied().filter(|value| *value >= limit).collect();
    let in_incident = in_long_runs(&is_bad[..start]);
    let noise = || (0..start).filter(|at| !in_incident[*at]);
    let stands_out = bad.len() >= measure.bad_buckets_min
        && noise().count() >= BASELINE_BUCKETS.start
        && level >= (measure.limit)(quantile(values[..start].iter().copied(), 0.5))
        && quantile(bad.iter().copied(), 0.5) >= 1.5 * quantile(noise().map(|at| values[at]), 0.9);
    let is_significant = if measure.signal == Signal::Latency {
        let earlier = (noise().filter(|at| is_bad[*at]).count() as f64, noise().count() as f64);
        surprise((bad.len() as f64, (points.len() - start) as f64), earlier) >= 5.5
    } else {
        let before: Counts = noise().map(|at| points[at].counts).sum();
        let sample = |counts: &Counts| ((measure.value)(counts) * counts.attempts(), counts.attempts());
        // A restart's burst and a few stray errors are no incident.
        let capped = points[start..]
            .iter()
            .map(|it| sample(&it.counts))
            .map(|(bad, all)| (bad.min(2.0 * level * all), all));
        surprise(capped.fold((0.0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1)), sample(&before)) >= 10.0
    };
    let window = window(&points, points[start].time, end);
    let series = points.iter().map(|point| (point.time, point.counts)).collect();
    let Comparison { before, during } = window.compare(&series);
    let is_large = (measure.value)(&during) >= (measure.limit)((measure.value)(&before));
    (stands_out && is_significant && is_large).then_some(window)
}

/// The limit for the best tenth of the buckets, which an incident must be long to reach.
fn usual_limit(points: &[Point], measure: Measure) -> f64 {
    (measure.limit)(quantile(points.iter().map(|point| (measure.value)(&point.counts)), 0.1))
}

/// Where the mostly bad run at the end starts.
fn run_start(is_bad: &[bool]) -> Option<usize> {
    let (mut start, mut best, mut score, mut good) = (None, i32::MIN, 0, 0);
    for (at, is_bad) in is_bad.iter().enumerate().rev() {
        (score, good) = if *is_bad { (score + 3, 0) } else { (score - 1, good + 1) };
        if good == RECOVERY_BUCKETS {
            break;
        }
        if *is_bad && score > best {
            (start, best) = (Some(at), score);
        }
    }
    start
}

fn in_long_runs(is_bad: &[bool]) -> Vec<bool> {
    let runs = is_bad.chunk_by(|a, b| a == b);
    runs.flat_map(|run| run.iter().map(|is_bad| *is_bad && run.len() >= INCIDENT_BUCKETS)).collect()
}

/// An incident with the latest undisturbed buckets as its baseline.
fn window(points: &[Point], since: u32, end: u32) -> Window {
    // The bucket before the first bad one may hold the beginning.
    let earlier = &points[..points.partition_point(|point| point.time + BUCKET_SECONDS < since)];
    let is_bad = |measure: Measure, limit: f64| -> Vec<bool> {
        earlier.iter().map(|point| (measure.value)(&point.counts) >= limit).collect()
    };
    let in_incident = |measure| in_long_runs(&is_bad(measure, usual_limit(earlier, measure)));
    let typical = quantile(earlier.iter().map(|point| point.counts.mean_micros()), 0.5);
    let (slow, failing, outlier) =
        (in_incident(LATENCY), in_incident(FAILURES), is_bad(LATENCY, 5.0 * (LATENCY.limit)(typical)));
    let is_disturbed = |at: &usize| {
        slow[*at] || failing[*at] || outlier[*at] || earlier[*at].counts.failed_connections > 0.0
    };
    let mut usable: Vec<usize> = (0..earlier.len()).rev().filter(|at| !is_disturbed(at)).collect();
    if usable.len() < BASELINE_BUCKETS.start / 2 {
        usable = (0..earlier.len()).rev().collect();
    }
    usable.truncate(BASELINE_BUCKETS.end);
    let runs = usable.chunk_by(|later, at| *later == at + 1).take(BASELINE_RANGES_MAX);
    let baseline = runs.map(|run| earlier[run[run.len() - 1]].time..earlier[run[0]].time + BUCKET_SECONDS);
    Window { since, end, baseline: baseline.collect(), is_sparse: false }
}

/// Since when a service that used to respond has responded to none of the calls to it.
fn down(series: &Series, unreachable: &[Unreachable], end: u32) -> Option<(Signal, u32)> {
    let responded = series.iter().rev().find(|(_, counts)| counts.responses > 0.0).map(|(time, _)| *time);
    let last = responded.or_else(|| unreachable.iter().map(|it| it.last_served).max())?;
    // Shorter outages are restarts.
    if last + 3 * BUCKET_SECONDS > end {
        return None;
    }
    let after = || series.range(last + 1..);
    let total: Counts = after().map(|(_, counts)| *counts).sum();
    let is_recent = |count: fn(&Counts) -> f64| {
        after().any(|(time, counts)| count(counts) > 0.0 && time + STALE_SECONDS >= end)
    };
    if total.unanswered() >= 3.0 && is_recent(Counts::unanswered) {
        // Without steady traffic, the last response says little about when the service ended.
        let failed = series.range(last..).find(|(_, counts)| counts.unanswered() > 0.0);
        let is_exact = responded.is_none() || is_steady(series, last);
        return Some((Signal::Failures, if is_exact { last } else { *failed?.0 }));
    }
    (is_recent(|counts| counts.pending) && is_steady(series, last)).then_some((Signal::Pending, last))
}

/// Whether nearly all buckets in the 90 seconds up to `last` have requests.
fn is_steady(series: &Series, last: u32) -> bool {
    let buckets = series.range(last.saturating_sub(9 * BUCKET_SECONDS)..=last);
    buckets.filter(|(_, counts)| counts.attempts() > 0.0).count() >= 8
}

/// Since when connections have kept failing. A load balancer tries a dead instance too rarely for a ratio.
fn refusing(series: &Series, end: u32) -> Option<u32> {
    let points = points(series);
    points.last().filter(|last| last.time + STALE_SECONDS >= end)?;
    let is_bad: Vec<bool> = points.iter().map(|point| point.counts.failed_connections > 0.0).collect();
    let start = run_start(&is_bad)?;
    let bad = |buckets: &[bool]| buckets.iter().filter(|is_bad| **is_bad).count();
    let is_new = start >= BASELINE_BUCKETS.start && 2 * bad(&is_bad[..start]) < start;
    (is_new && bad(&is_bad[start..]) >= 4).then_some(points[start].time)
}

/// Since when so many responses have been server errors that no baseline is needed.
fn chronic(series: &Series, target: f64, end: u32) -> Option<u32> {
    let points = points(series);
    points.last().filter(|last| last.time + STALE_SECONDS >= end)?;
    let limit = chronic_ratio(target);
    let is_bad = |point: &&Point| point.counts.server_errors >= limit * point.counts.attempts();
    let run: Vec<_> = points.iter().rev().take_while(is_bad).collect();
    let errors: f64 = run.iter().map(|point| point.counts.server_errors).sum();
    run.last().filter(|_| run.len() >= BASELINE_BUCKETS.start && errors >= 10.0).map(|first| first.time)
}

/// Since about when unusually many requests have been pending.
fn pending(series: &Series, end: u32) -> Option<u32> {
    let first = *series.keys().next()?;
    let minutes = (first / 60 + 1..=end.saturating_sub(2) / 60).map(|minute| minute * 60);
    let around = |minute: u32| series.range(minute - BUCKET_SECONDS..=minute).map(|(_, it)| it.pending).sum();
    let counts: Vec<(u32, f64)> = minutes.map(|minute| (minute, around(minute))).collect();
    let start = counts.iter().rposition(|(_, count)| *count < 3.0)? + 1;
    let (minute, _) = counts.get(start)?;
    let usual = quantile(counts[..start].iter().map(|(_, count)| *count), 0.9);
    (counts.last()?.1 >= 3.0 * usual).then_some(minute - 3 * BUCKET_SECONDS)
}

/// Since when steady traffic has been absent, and for longer than in earlier pauses.
fn silence(series: &Series, end: u32) -> Option<u32> {
    let times: Vec<u32> = points(series).iter().map(|point| point.time).collect();
    let last = *times.last()?;
    let pause = times.windows(2).map(|pair| pair[1] - pair[0]).max()?;
    let since = last + BUCKET_SECONDS;
    (end >= since + (2 * pause).max(60) && is_steady(series, last)).then_some(since)
}
