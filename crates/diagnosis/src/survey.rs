//! Picks the services that are worth a close look, from coarse figures of all of them.
//!
//! This only bounds the cost. It is lenient, and `health` decides.

use std::collections::BTreeMap;

use crate::health::reading::Metric;
use crate::health::trend::{LADDER_MICROS, Minute, TAIL_SHARE_MIN, latency_limit};
use crate::health::{ADDED_MICROS_MIN, chronic_ratio};
use crate::objectives::{Book, SLOW_BURN};
use crate::series::{Counts, quantile, ratio};

/// A system with up to this many services is examined whole, and does not depend on the survey.
const SMALL_SYSTEM_SERVICES: usize = 50;
pub(crate) const EXAMINED_MAX: usize = 300;
/// Each has hours of minutes read.
const TRENDS_MAX: usize = 100;
const SUSPICION_MIN: f64 = 1.5;

/// One service's requests in closed minutes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outline {
    /// The last few minutes.
    pub(crate) latest: Minute,
    /// Earlier periods with requests.
    pub(crate) history: Vec<Minute>,
    /// Whether the rollup job has counted any of its own observations, instead of its clients'.
    pub(crate) has_server_side: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Suspects<'a> {
    pub(crate) examined: Vec<&'a str>,
    /// Those beyond the limit, whose health is unknown.
    pub(crate) left_out: Vec<&'a str>,
}

/// Ranks the services by their `recent` requests, starting with those that are `wanted` in any case. Recent
/// requests may count for both sides, so only their ratios are comparable.
pub(crate) fn suspects<'a>(
    recent: &'a BTreeMap<String, Counts>,
    outlines: &BTreeMap<String, Outline>,
    book: &Book,
    wanted: impl Fn(&str) -> bool,
) -> Suspects<'a> {
    let none = Outline::default();
    let score = |name: &str, counts| match wanted(name) {
        true => f64::INFINITY,
        false => outlines.get(name).unwrap_or(&none).suspicion(counts, book.availability(name)),
    };
    let scores = recent.iter().map(|(name, counts)| (score(name, counts), name.as_str()));
    let is_small = recent.len() <= SMALL_SYSTEM_SERVICES;
    worst(scores.filter(|(score, _)| is_small || *score >= SUSPICION_MIN), EXAMINED_MAX)
}

/// The services whose last minutes may be part of a trend, or may miss their objective.
pub(crate) fn trending<'a>(outlines: &'a BTreeMap<String, Outline>, book: &Book) -> Suspects<'a> {
    let scores = outlines.iter().map(|(name, it)| (it.drift(book.availability(name)), name.as_str()));
    worst(scores.filter(|(score, _)| *score >= 0.8), TRENDS_MAX)
}

fn worst<'a>(scores: impl Iterator<Item = (f64, &'a str)>, count: usize) -> Suspects<'a> {
    let mut ranked = Vec::from_iter(scores);
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    let mut examined: Vec<_> = ranked.into_iter().map(|(_, name)| name).collect();
    let left_out = examined.split_off(examined.len().min(count));
    Suspects { examined, left_out }
}

impl Outline {
    /// By about which factor the service is worse than in its better periods.
    fn suspicion(&self, recent: &Counts, target: f64) -> f64 {
        if recent.pending > 0.0 || recent.server_errors > chronic_ratio(target) * recent.attempts() {
            return 10.0;
        }
        let periods = || self.history.iter().chain([&self.latest]).map(|it| &it.counts);
        if recent.attempts() == 0.0 {
            return if periods().any(|period| period.attempts() >= 10.0) { SUSPICION_MIN } else { 0.0 };
        }
        let factor = |value: fn(&Counts) -> f64, noise: f64| {
            let values = periods().filter(|it| it.attempts() > 0.0).map(value);
            (value(recent) + noise) / (quantile(values, 0.1) + noise)
        };
        (factor(Counts::mean_micros, ADDED_MICROS_MIN / 2.0))
            .max(factor(Counts::failure_ratio, 0.01))
            .max(factor(Counts::client_error_ratio, 0.1))
    }

    /// The last minutes' worst metric, relative to where it becomes bad.
    fn drift(&self, target: f64) -> f64 {
        let usual = |metric: Metric| quantile(self.history.chunks(1).map(|period| metric.value(period)), 0.1);
        let share = |metric: Metric, limit: f64| {
            let (bad, all) = metric.sample(&self.latest);
            if bad >= 3.0 { ratio(bad, all) / limit } else { 0.0 }
        };
        let failures_max =
            (2.0 * usual(Metric::Failures)).max(0.02).min(SLOW_BURN.rate * (1.0 - target) / 2.0);
        let tails = LADDER_MICROS.map(|micros| Metric::Slow { micros });
        let tails = tails.map(|metric| share(metric, (3.0 * usual(metric)).max(TAIL_SHARE_MIN)));
        let latency = match self.history.is_empty() {
            true => 0.0,
            false => self.latest.counts.mean_micros() / latency_limit(usual(Metric::MeanLatency)),
        };
        tails.into_iter().fold(latency.max(share(Metric::Failures, failures_max)), f64::max)
    }
}
