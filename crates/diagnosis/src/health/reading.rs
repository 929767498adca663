//! What was measured when a symptom was found, and whether it still holds.
//!
//! An incident keeps its services' readings, and with them their baselines. So a service that stays bad does
//! not become healthy when its good past drops out of view.

use serde::{Deserialize, Serialize};

use super::trend::{LADDER_MICROS, Minute, Target};
use super::{Signal, Symptom, step_limit};
use crate::series::{BUCKET_SECONDS, Comparison, Counts, Series, Side, Sides, ratio};
use crate::text::{code, duration, percent};

/// Requests that are older than this say nothing about the present.
const STALE_SECONDS: u32 = 600;
/// A look at a ratio covers enough requests for this many to be bad, so that it is rarely good by chance.
const EXPECTED_BAD: f64 = 10.0;
const LOOK_BUCKETS_MIN: usize = 4;
const LOOK_MINUTES_MIN: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Metric {
    Failures,
    ClientErrors,
    MeanLatency,
    /// The share of requests that take longer than this.
    Slow {
        micros: u32,
    },
    Pending,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) metric: Metric,
    /// If it is about one endpoint only.
    pub(crate) endpoint: Option<String>,
    #[serde(default)]
    pub(crate) method: Option<String>,
    /// The metric in the baseline, when the symptom was found, and at the latest look.
    pub(crate) usual: f64,
    pub(crate) first: f64,
    pub(crate) now: f64,
    /// The symptom persists while the metric is at least this.
    pub(crate) threshold: f64,
    /// If it was found by missing an objective rather than by a change, that objective's target.
    pub(crate) objective: Option<f64>,
}

impl Metric {
    pub(crate) fn signal(self) -> Signal {
        match self {
            Self::Failures => Signal::Failures,
            Self::ClientErrors => Signal::ClientErrors,
            Self::MeanLatency | Self::Slow { .. } => Signal::Latency,
            Self::Pending => Signal::Pending,
        }
    }

    /// The numerator and the denominator.
    pub(crate) fn sample(self, minute: &Minute) -> (f64, f64) {
        let Minute { counts, timed, slow, .. } = minute;
        match self {
            Self::Failures => (counts.failures().min(counts.attempts()), counts.attempts()),
            Self::ClientErrors => (counts.client_errors, counts.attempts()),
            Self::MeanLatency => (counts.micros, counts.requests),
            Self::Slow { micros } => (
                slow[LADDER_MICROS.iter().position(|it| *it == micros).unwrap_or(LADDER_MICROS.len())],
                *timed,
            ),
            Self::Pending => (counts.pending, 1.0),
        }
    }

    pub(crate) fn total(self, minutes: &[Minute]) -> (f64, f64) {
        minutes.iter().map(|it| self.sample(it)).fold((0.0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    pub(crate) fn value(self, minutes: &[Minute]) -> f64 {
        let (part, whole) = self.total(minutes);
        ratio(part, whole)
    }
}

impl Reading {
    /// `limit` is the lowest value that would have counted as bad.
    pub(crate) fn new(metric: Metric, usual: f64, now: f64, limit: f64) -> Self {
        let threshold = limit.min(usual.midpoint(now));
        Self { metric, endpoint: None, method: None, usual, first: now, now, threshold, objective: None }
    }

    pub(super) fn of_step(signal: Signal, Comparison { before, during }: &Comparison) -> Option<Self> {
        let metric = match signal {
            Signal::Failures => Metric::Failures,
            Signal::ClientErrors => Metric::ClientErrors,
            Signal::Latency => Metric::MeanLatency,
            Signal::Pending => Metric::Pending,
            Signal::Silence | Signal::Exit => return None,
        };
        let [usual, now] = [before, during].map(|counts| metric.value(&[Minute::of(0, *counts)]));
        Some(Self::new(metric, usual, now, step_limit(metric, usual)))
    }

    /// Whether it is measured by the minute, because a service's ten-second counts do not show it.
    pub(crate) fn needs_minutes(&self) -> bool {
        self.endpoint.is_some() || matches!(self.metric, Metric::Slow { .. })
    }

    pub(crate) fn is_same_measure(&self, other: &Self) -> bool {
        (self.metric, &self.endpoint, &self.method) == (other.metric, &other.endpoint, &other.method)
    }

    /// The requests of a service that it is about.
    pub(crate) fn target(&self, service: &str) -> Target {
        Target { service: service.to_owned(), endpoint: self.endpoint.clone(), method: self.method.clone() }
    }

    /// How much longer a bad request takes, at least.
    pub(crate) fn added_micros(&self) -> f64 {
        match self.metric {
            Metric::Slow { micros } => micros.into(),
            Metric::MeanLatency => self.now - self.usual,
            Metric::Failures | Metric::ClientErrors | Metric::Pending => 0.0,
        }
    }

    /// The figures, as a clause.
    pub(crate) fn text(&self) -> String {
        let name = Vec::from_iter(self.method.iter().chain(&self.endpoint).map(String::as_str)).join(" ");
        let to = |word| if name.is_empty() { String::new() } else { format!(" {word} {}", code(&name)) };
        let (share, usual) = (percent(self.now), percent(self.usual));
        let (figure, usual) = match self.metric {
            Metric::Failures => (format!("{share} of requests{} fail", to("to")), usual),
            Metric::ClientErrors => (format!("{share} of requests{} are rejected", to("to")), usual),
            Metric::Slow { micros } => {
                (format!("{share} of requests{} take over {}", to("to"), duration(micros.into())), usual)
            }
            Metric::MeanLatency => {
                (format!("the mean latency{} is {}", to("of"), duration(self.now)), duration(self.usual))
            }
            Metric::Pending => return "requests have been waiting for more than 10 s".to_owned(),
        };
        match self.objective {
            Some(target) => format!("{figure}, while its objective allows {}", percent(1.0 - target)),
            None => format!("{figure}, up from {usual}"),
        }
    }

    /// The start of the last bucket that was as bad as this.
    pub(crate) fn last_bad(&self, series: &Series) -> Option<u32> {
        let is_bad = |(time, counts): &(&u32, &Counts)| {
            self.metric.value(&[Minute::of(**time, **counts)]) >= self.threshold
        };
        let is_shown = !self.needs_minutes() && self.metric != Metric::Pending;
        series.iter().rev().find(is_bad).filter(|_| is_shown).map(|(time, _)| *time)
    }

    /// The metric's latest value if it is still bad. `points` are buckets or minutes.
    fn look(&self, points: &[Minute], points_min: usize, end: u32) -> Option<f64> {
        let points = Vec::from_iter(points.iter().filter(|it| self.metric.sample(it).1 > 0.0).copied());
        points.last().filter(|last| last.time + STALE_SECONDS >= end)?;
        let latest = |count: usize| &points[points.len().saturating_sub(count)..];
        // The good points of a recovery would dilute the value that stays on record.
        let last_bad = points.iter().rposition(|point| self.metric.value(&[*point]) >= self.threshold)?;
        let value =
            |count: usize| self.metric.value(&points[(last_bad + 1).saturating_sub(count)..=last_bad]);
        if self.metric == Metric::MeanLatency {
            let values = latest(points_min + 1).chunks(1).map(|point| self.metric.value(point));
            let bad = values.filter(|value| *value >= self.threshold).count();
            return (bad >= 2).then(|| value(points_min));
        }
        let is_enough = |count: &usize| self.metric.total(latest(*count)).1 * self.first >= EXPECTED_BAD;
        let looked = latest((points_min..points.len()).find(is_enough).unwrap_or(points.len()));
        let (bad, all) = self.metric.total(looked);
        (bad >= 2.0 && bad >= self.threshold * all).then(|| value(looked.len()))
    }

    /// Whether the endpoint was much worse than its whole service in its latest bad minutes. Otherwise it has
    /// only shared a problem whose end the service's own figures show sooner.
    fn stands_out(&self, minutes: &[Minute], series: &Series) -> bool {
        let is_bad = |minute: &&Minute| self.metric.value(&[**minute]) >= self.threshold;
        let bad = Vec::from_iter(minutes.iter().rev().filter(is_bad).take(3).copied());
        let of_service =
            |it: &Minute| Minute::of(it.time, series.range(it.time..it.time + 60).map(|(_, it)| *it).sum());
        self.metric.value(&bad) >= 2.0 * self.metric.value(&Vec::from_iter(bad.iter().map(of_service)))
    }

    /// Whether the service's latest seconds lack what these minutes would put there. Minutes are known later,
    /// and would prolong every incident.
    fn is_over(&self, minutes: &[Minute], series: &Series, end: u32) -> bool {
        let recent = &minutes[minutes.partition_point(|it| it.time + 300 < end)..];
        let seconds = f64::from(end.saturating_sub(recent.first().map_or(end, |first| first.time)));
        let (part, whole) = self.metric.total(recent);
        let events = if self.metric == Metric::MeanLatency { whole } else { part };
        let span = (ratio(seconds, events) * EXPECTED_BAD / 2.0).max(40.0);
        let seen: Counts = series.range(end.saturating_sub(span as u32)..).map(|(_, it)| *it).sum();
        span <= 300.0
            && match self.metric {
                Metric::MeanLatency => seen.micros_max < self.threshold,
                Metric::Slow { micros } => seen.micros_max < f64::from(micros),
                Metric::Failures | Metric::ClientErrors | Metric::Pending => seen.failures() == 0.0,
            }
    }
}

/// A known symptom with its latest figures, if it still holds at `end`. One that was found by an objective
/// has to be found again, because the objective may have changed.
pub(crate) fn persisting(known: &Symptom, sides: &Sides, minutes: &[Minute], end: u32) -> Option<Symptom> {
    let reading = known.reading.as_ref().filter(|it| it.objective.is_none())?;
    let now = if reading.needs_minutes() {
        let now = reading.look(minutes, LOOK_MINUTES_MIN, end);
        now.filter(|_| !reading.is_over(minutes, &sides.merged(), end))?
    } else if reading.metric == Metric::Pending {
        let latest = sides.merged().split_off(&end.saturating_sub(60 + BUCKET_SECONDS));
        Some(latest.values().map(|counts| counts.pending).sum()).filter(|it| *it >= 3.0)?
    } else {
        let buckets = sides.of(known.side).iter().map(|(time, counts)| Minute::of(*time, *counts));
        reading.look(&Vec::from_iter(buckets), LOOK_BUCKETS_MIN, end)?
    };
    let mut symptom = known.clone();
    (symptom.window.end, symptom.reading) = (end, Some(Reading { now, ..reading.clone() }));
    Some(symptom)
}

/// A symptom that was found in minutes, unless the seconds since then show that it is over.
pub(crate) fn confirm(found: &Symptom, sides: &Sides, minutes: &[Minute], end: u32) -> Option<Symptom> {
    let (mut symptom, reading) = (found.clone(), found.reading.as_ref()?);
    symptom.window.end = end;
    symptom.side = sides.available(Side::Server, &symptom.window);
    if found.signal == Signal::Failures {
        symptom.side = sides.failing(symptom.side, &symptom.window);
    }
    let is_shared = reading.endpoint.is_some() && !reading.stands_out(minutes, &sides.merged());
    // The minutes at hand may not have been counted with an objective's latency.
    if reading.objective.is_some() && found.signal == Signal::Latency {
        return Some(symptom);
    }
    symptom.reading = Some(Reading { objective: None, ..reading.clone() });
    let mut symptom = persisting(&symptom, sides, minutes, end).filter(|_| !is_shared)?;
    symptom.reading.as_mut()?.objective = reading.objective;
    Some(symptom)
}
