//! Adds up delta metrics into counters.
//!
//! Every delta counts, whatever its order and however many senders share its series. It is stored as the rise
//! between two samples that are at most a minute apart, from which PromQL computes exact increases. So a sum
//! starts with a zero, and is repeated after a pause. Each run of a producer has series of its own.
//!
//! A sum includes a delta before it is known whether its request will be stored. So samples are repeated with
//! every later delta, until a request that has them is stored.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState},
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
/// Expired sums in each of two generations, in about 13 MB together.
const EXPIRED_MAX: usize = 200_000;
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
    /// Set once all its batches are confirmed.
    pub(crate) is_stored: Arc<AtomicBool>,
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
    /// See [`Attempt::is_stored`].
    pub(crate) is_stored: Arc<AtomicBool>,
}

/// What can be added up.
pub(crate) trait Amount: Clone {
    const SERIES_MAX: usize;
    /// Limit on the unconfirmed samples before a sum's last one. It is at least 3: the first of them, a delta
    /// that may have been retried to another node, and the one that ends a pause.
    const EARLIER_MAX: usize;

    fn zero(&self) -> Self;

    fn added_to(self, sum: &Self) -> Result<Self, &'static str>;
}

#[derive(Debug, Default)]
pub(crate) struct Totals<V> {
    by_series: HashMap<u64, Total<V>>,
    /// For recently expired series, the time of their last sample and whether it was stored.
    expired: [HashMap<u64, (i64, bool)>; 2],
    expired_at: u32,
}

#[derive(Debug)]
struct Total<V> {
    /// The samples that were not known to be stored when `last` was added.
    earlier: Vec<Sum<V>>,
    last: Sum<V>,
    seen_at: u32,
}

/// A sample of a total.
#[derive(Debug)]
struct Sum<V> {
    time_ms: i64,
    value: V,
    /// Whether it repeats the sum after a pause, without which the next delta would not count.
    ends_pause: bool,
    /// That of the latest attempt to store it, which also has the samples before it.
    is_stored: Arc<AtomicBool>,
}

impl Deltas {
    /// `None` if the request has no deltas. `source` returns what identifies a series besides its labels. The
    /// sender's address would not do, because a retry may come through another proxy.
    ///
    /// Two workers with one resource can send equal requests, unless their times are more precise than
    /// milliseconds. So an equal request is a retry only then, or if the earlier one has failed.
    pub(crate) fn begin(
        &self,
        groups: &[Group],
        source: impl Fn(&Group, &Series) -> String,
    ) -> Option<Arc<Attempt>> {
        let (mut hasher, mut has_deltas, mut is_unique) = (self.hasher.build_hasher(), false, false);
        for group in groups.iter().filter(|group| group.series.iter().any(|series| series.is_delta)) {
            has_deltas = true;
            names_and_values(&group.resource).for_each(|text| text.hash(&mut hasher));
            for series in group.series.iter().filter(|series| series.is_delta) {
                (source(group, series), &group.tenant, &series.name, series.interval_ns).hash(&mut hasher);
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
            failures.try_update(Relaxed, Relaxed, |count| count.checked_sub(1)).is_ok() || is_unique
        });
        let failures = known.unwrap_or_default();
        new.insert(key, Arc::clone(&failures));
        let (is_stored, has_failed) = Default::default();
        Some(Arc::new(Attempt { is_retry, is_stored, has_failed, failures }))
    }
}

/// Whether its times are more precise than milliseconds. One that has passed through a float is off by up to
/// 256 ns.
pub(crate) fn has_precise_times(series: &Series) -> bool {
    series.interval_ns.iter().any(|ns| (500..999_500).contains(&(ns % 1_000_000)))
}

impl Drop for Attempt {
    /// Every batch holds the attempt until it is confirmed or has failed.
    fn drop(&mut self) {
        self.is_stored.store(!self.has_failed.load(Relaxed), Relaxed);
    }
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
    pub(crate) fn add(&mut self, mut delta: Delta<V>, now: u32) -> Result<Vec<(i64, V)>, &'static str> {
        self.expire(now);
        delta.start_ms = delta.start_ms.clamp(delta.end_ms - INTERVAL_MS_MAX, delta.end_ms - 1);
        if let Some(total) = self.by_series.get_mut(&delta.series_id) {
            total.seen_at = now;
            return total.add(delta);
        }
        if self.by_series.len() >= V::SERIES_MAX {
            return Err("exceeds the limit on delta series");
        }
        let Delta { series_id, mut start_ms, end_ms, value, is_retry, is_stored } = delta;
        if let Some(&(last_ms, was_stored)) = self.expired.iter().find_map(|all| all.get(&series_id)) {
            if is_retry && was_stored && end_ms <= last_ms {
                return Ok(vec![]);
            }
            // The zero must not replace a stored sample. PromQL would take the next millisecond for a late
            // delta.
            start_ms = start_ms.max(last_ms + 2);
        }
        let zero = Sum {
            time_ms: start_ms,
            value: value.zero(),
            ends_pause: false,
            is_stored: Arc::clone(&is_stored),
        };
        let last = Sum {
            time_ms: end_ms.max(start_ms + 1),
            value: value.added_to(&zero.value)?,
            ends_pause: false,
            is_stored,
        };
        let total = Total { earlier: vec![zero], last, seen_at: now };
        Ok(self.by_series.entry(series_id).or_insert(total).samples_from(0))
    }

    /// Forgets the sums of inactive series, if that is due.
    fn expire(&mut self, now: u32) {
        if now.abs_diff(self.expired_at) < EXPIRY_INTERVAL_SECONDS {
            return;
        }
        self.expired_at = now;
        let [new, old] = &mut self.expired;
        self.by_series.retain(|series_id, total| {
            let is_active = now.abs_diff(total.seen_at) < ACTIVE_SECONDS;
            if !is_active {
                if new.len() >= EXPIRED_MAX {
                    *old = std::mem::take(new);
                }
                new.insert(*series_id, (total.last.time_ms, total.last.is_stored.load(Relaxed)));
            }
            is_active
        });
    }
}

impl<V: Amount> Total<V> {
    fn add(&mut self, delta: Delta<V>) -> Result<Vec<(i64, V)>, &'static str> {
        let Delta { series_id: _, start_ms, end_ms, value, is_retry, is_stored } = delta;
        // Then the request already has the samples up to the last.
        let is_same_attempt = Arc::ptr_eq(&self.last.is_stored, &is_stored);
        // A delta that is newer than the sum cannot be part of it.
        if is_retry && end_ms <= self.last.time_ms {
            self.last.is_stored = is_stored;
            return Ok(if is_same_attempt { vec![] } else { self.samples_from(0) });
        }
        let value = value.added_to(&self.last.value)?;
        let repeated = (start_ms > self.last.time_ms + JITTER_MS).then(|| Sum {
            time_ms: start_ms,
            value: self.last.value.clone(),
            ends_pause: true,
            is_stored: Arc::clone(&is_stored),
        });
        // Stored samples cannot change, so a late delta counts right after the last one.
        let next = Sum { time_ms: end_ms.max(self.last.time_ms + 1), value, ends_pause: false, is_stored };
        self.earlier.push(std::mem::replace(&mut self.last, next));
        if let Some(at) = self.earlier.iter().rposition(|sum| sum.is_stored.load(Relaxed)) {
            self.earlier = self.earlier.split_off(at + 1);
        }
        let added = usize::from(repeated.is_some());
        self.earlier.extend(repeated);
        // The first is what the others rise from. Without one in between, its delta counts with the next.
        while self.earlier.len() > V::EARLIER_MAX {
            let at = self.earlier[1..].iter().position(|sum| !sum.ends_pause).unwrap_or(0);
            self.earlier.remove(1 + at);
        }
        self.earlier.shrink_to_fit();
        Ok(self.samples_from(if is_same_attempt { self.earlier.len() - added } else { 0 }))
    }

    /// Unix milliseconds and sums, from this index in `earlier` to the last.
    fn samples_from(&self, first: usize) -> Vec<(i64, V)> {
        self.earlier[first..].iter().chain([&self.last]).map(|sum| (sum.time_ms, sum.value.clone())).collect()
    }
}

impl Amount for f64 {
    /// The limit on active series applies.
    const SERIES_MAX: usize = usize::MAX;
    const EARLIER_MAX: usize = 7;

    fn zero(&self) -> Self {
        0.0
    }

    fn added_to(self, sum: &Self) -> Result<Self, &'static str> {
        Some(sum + self).filter(|sum| sum.is_finite()).ok_or("is not finite")
    }
}

impl Amount for NativeHistogram {
    /// In at most 220 MB.
    const SERIES_MAX: usize = 10_000;
    const EARLIER_MAX: usize = 3;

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
