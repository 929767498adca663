//! Picks the services that are worth a close look, from coarse figures of all of them.
//!
//! This only bounds the cost. It is lenient, and `health` decides.

use std::collections::BTreeMap;

use crate::health::{ADDED_MICROS_MIN, CHRONIC_RATIO};
use crate::series::{Counts, quantile};

/// A system with up to this many services is examined whole, and does not depend on the survey.
const SMALL_SYSTEM_SERVICES: usize = 50;
pub(crate) const EXAMINED_MAX: usize = 300;
const SUSPICION_MIN: f64 = 1.5;

/// One service's requests. Recent ones may count for both sides, so only their ratios are comparable.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outline {
    pub(crate) recent: Counts,
    /// Earlier periods with requests.
    pub(crate) history: Vec<Counts>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Suspects<'a> {
    pub(crate) examined: Vec<&'a str>,
    /// Those beyond the limit, whose health is unknown.
    pub(crate) left_out: Vec<&'a str>,
}

/// Ranks the services, starting with those that are `wanted` in any case.
pub(crate) fn suspects(outlines: &BTreeMap<String, Outline>, wanted: impl Fn(&str) -> bool) -> Suspects<'_> {
    let score = |name, outline: &Outline| if wanted(name) { f64::INFINITY } else { outline.suspicion() };
    let mut ranked: Vec<_> = outlines.iter().map(|(name, it)| (score(name, it), name.as_str())).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    if ranked.len() > SMALL_SYSTEM_SERVICES {
        ranked.truncate(ranked.partition_point(|(score, _)| *score >= SUSPICION_MIN));
    }
    let mut examined: Vec<_> = ranked.into_iter().map(|(_, name)| name).collect();
    let left_out = examined.split_off(examined.len().min(EXAMINED_MAX));
    Suspects { examined, left_out }
}

impl Outline {
    /// By about which factor the service is worse than in its better periods.
    fn suspicion(&self) -> f64 {
        let Self { recent, history } = self;
        if recent.pending > 0.0 || recent.server_errors > CHRONIC_RATIO * recent.attempts() {
            return 10.0;
        }
        if recent.attempts() == 0.0 {
            let was_busy = history.iter().any(|period| period.attempts() >= 10.0);
            return if was_busy { SUSPICION_MIN } else { 0.0 };
        }
        let factor = |value: fn(&Counts) -> f64, noise: f64| {
            (value(recent) + noise) / (quantile(history.iter().map(value), 0.1) + noise)
        };
        (factor(Counts::mean_micros, ADDED_MICROS_MIN / 2.0))
            .max(factor(Counts::failure_ratio, 0.01))
            .max(factor(Counts::client_error_ratio, 0.1))
    }
}
