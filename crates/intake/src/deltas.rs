//! Adds up delta metrics into counters.
//!
//! Every delta counts, whatever its order and however many senders share its series. It is stored as the rise
//! between two samples that are at most a minute apart, from which PromQL computes exact increases. So a sum
//! starts with a zero, and is repeated after a pause. Each run of a producer has series of its own.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
};

use metaflow_intake_formats::{Group, Series};
use metaflow_schema::native_histogram::NativeHistogram;

use crate::series::{ACTIVE_SECONDS, EXPIRY_INTERVAL_SECONDS};
use crate::{lock, names_and_values};

/// A delta over a longer or unknown time counts for the end of it. With the jitter that is tolerated between
/// consecutive deltas, this must stay below PromQL's `DELTA_LOOKBACK_MS`.
const INTERVAL_MS_MAX: i64 = 60_000;
const JITTER_MS: i64 = 1_000;
/// Requests in each of two generations, in about 10 MB together.
const REQUESTS_MAX: usize = 100_000;
/// OpenTelemetry's default of 160 buckets for each sign.
const BUCKETS_MAX: usize = 320;

#[derive(Debug, Default)]
pub(crate) struct Deltas {
    pub(crate) floats: Mutex<Totals<f64>>,
    pub(crate) histograms: Mutex<Totals<NativeHistogram>>,
    /// Distinguishes this process's sums from those before a restart.
    pub(crate) incarnation: OnceLock<String>,
    /// For recent requests by their hash, the failures that have not been retried.
    requests: Mutex<[HashMap<u64, Arc<AtomicU32>>; 2]>,
    hasher: RandomState,
}

/// An attempt to store a request with deltas.
#[derive(Debug)]
pub(crate) struct Attempt {
    /// Whether the sums already include the request.
    pub(crate) is_retry: bool,
    has_failed: AtomicBool,
    failures: Arc<AtomicU32>,
}

/// A batch of an attempt, which has failed if this is dropped.
#[derive(Debug)]
pub(crate) struct Unconfirmed(Option<Arc<Attempt>>);

pub(crate) struct Delta<V> {
    pub(crate) series_id: u64,
    pub(crate) start_ms: i64,
    pub(crate) end_ms: i64,
    pub(crate) value: V,
    pub(crate) is_retry: bool,
}

/// What can be added up.
pub(crate) trait Amount: Clone {
    const SERIES_MAX: usize;

    fn zero(&self) -> Self;

    fn added_to(self, sum: &Self) -> Result<Self, &'static str>;
}

#[derive(Debug, Default)]
pub(crate) struct Totals<V> {
    by_series: HashMap<u64, Total<V>>,
    expired_at: u32,
}

/// Samples are Unix milliseconds and sums.
#[derive(Debug)]
struct Total<V> {
    /// The sample that ended the last pause, which a retry must store again.
    base: (i64, V),
    last: (i64, V),
    seen_at: u32,
}

impl Deltas {
    /// `None` if the request has no deltas.
    ///
    /// Two workers with one resource can send equal requests, unless their times are more precise than
    /// milliseconds. So an equal request is a retry only then, or if the earlier one has failed.
    pub(crate) fn begin(&self, sender: IpAddr, groups: &[Group]) -> Option<Arc<Attempt>> {
        let (mut hasher, mut has_deltas, mut is_unique) = (self.hasher.build_hasher(), false, false);
        for group in groups.iter().filter(|group| group.series.iter().any(|series| series.is_delta)) {
            has_deltas = true;
            names_and_values(&group.resource).for_each(|text| text.hash(&mut hasher));
            for series in group.series.iter().filter(|series| series.is_delta) {
                (sender, &group.tenant, &series.name, series.interval_ns).hash(&mut hasher);
                names_and_values(&series.labels).for_each(|text| text.hash(&mut hasher));
                let sums = series.histograms.iter().flat_map(|it| [(it.time_ms, it.count), (0, it.sum)]);
                for (time_ms, value) in series.samples.iter().map(|it| (it.time_ms, it.value)).chain(sums) {
                    (time_ms, value.to_bits()).hash(&mut hasher);
                }
                is_unique |= has_precise_times(series);
            }
        }
        let key = has_deltas.then(|| hasher.finish())?;
        let [new, old] = &mut *lock(&self.requests);
        if new.len() >= REQUESTS_MAX {
            *old = std::mem::take(new);
        }
        let known = new.remove(&key).or_else(|| old.remove(&key));
        let is_retry = known.as_ref().is_some_and(|failures| {
            failures.fetch_update(Relaxed, Relaxed, |count| count.checked_sub(1)).is_ok() || is_unique
        });
        let failures = known.unwrap_or_default();
        new.insert(key, Arc::clone(&failures));
        Some(Arc::new(Attempt { is_retry, has_failed: AtomicBool::new(false), failures }))
    }
}

/// Whether its times are more precise than milliseconds. One that has passed through a float is off by up to
/// 256 ns.
pub(crate) fn has_precise_times(series: &Series) -> bool {
    series.interval_ns.iter().any(|ns| (500..999_500).contains(&(ns % 1_000_000)))
}

impl Unconfirmed {
    pub(crate) fn new(attempt: Arc<Attempt>) -> Self {
        Self(Some(attempt))
    }

    pub(crate) fn confirm(mut self) {
        self.0 = None;
    }
}

impl Drop for Unconfirmed {
    fn drop(&mut self) {
        if let Some(attempt) = self.0.take().filter(|attempt| !attempt.has_failed.swap(true, Relaxed)) {
            attempt.failures.fetch_add(1, Relaxed);
        }
    }
}

impl<V: Amount> Totals<V> {
    /// Returns the samples to store.
    pub(crate) fn add(&mut self, delta: Delta<V>, now: u32) -> Result<Vec<(i64, V)>, &'static str> {
        if now.abs_diff(self.expired_at) >= EXPIRY_INTERVAL_SECONDS {
            self.expired_at = now;
            self.by_series.retain(|_, total| now.abs_diff(total.seen_at) < ACTIVE_SECONDS);
        }
        let Delta { series_id, start_ms, end_ms, value, is_retry } = delta;
        let start_ms = start_ms.clamp(end_ms - INTERVAL_MS_MAX, end_ms - 1);
        let is_full = self.by_series.len() >= V::SERIES_MAX;
        let Some(total) = self.by_series.get_mut(&series_id) else {
            if is_full {
                return Err("exceeds the limit on delta series");
            }
            let base = (start_ms, value.zero());
            let last = (end_ms, value.added_to(&base.1)?);
            self.by_series.insert(series_id, Total { base: base.clone(), last: last.clone(), seen_at: now });
            return Ok(vec![base, last]);
        };
        total.seen_at = now;
        let follows_pause = start_ms > total.last.0 + JITTER_MS;
        // A delta that is newer than the sum cannot be part of it.
        if !is_retry || end_ms > total.last.0 {
            // Stored samples cannot change, so a late delta counts right after the last one.
            let next = (end_ms.max(total.last.0 + 1), value.added_to(&total.last.1)?);
            let (_, before) = std::mem::replace(&mut total.last, next);
            if follows_pause {
                total.base = (start_ms, before);
            }
        }
        let base = (follows_pause || is_retry).then(|| total.base.clone());
        Ok(base.into_iter().chain([total.last.clone()]).collect())
    }
}

impl Amount for f64 {
    /// The limit on active series applies.
    const SERIES_MAX: usize = usize::MAX;

    fn zero(&self) -> Self {
        0.0
    }

    fn added_to(self, sum: &Self) -> Result<Self, &'static str> {
        Some(sum + self).filter(|sum| sum.is_finite()).ok_or("is not finite")
    }
}

impl Amount for NativeHistogram {
    /// In at most 110 MB.
    const SERIES_MAX: usize = 10_000;

    fn zero(&self) -> Self {
        Self { count: 0.0, sum: 0.0, zero_count: 0.0, positive: vec![], negative: vec![], ..self.clone() }
    }

    fn added_to(self, sum: &Self) -> Result<Self, &'static str> {
        let mut sum = sum.plus(&self, 1.0).unwrap_or(self);
        if !sum.shrink_to(BUCKETS_MAX) {
            return Err("has too many buckets");
        }
        [&mut sum.positive, &mut sum.negative].into_iter().for_each(Vec::shrink_to_fit);
        Ok(sum)
    }
}
