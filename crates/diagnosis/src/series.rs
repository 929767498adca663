//! Request counts over time, and the comparison of an incident with its baseline.

use std::{collections::BTreeMap, iter::Sum, ops::Add, ops::Range};

use serde::{Deserialize, Serialize};

/// Short enough to see an incident in several buckets within a minute.
pub(crate) const BUCKET_SECONDS: u32 = 10;
/// Causes are looked for in the latest part of an incident, which bounds the cost of a long one.
const DURING_SECONDS_MAX: u32 = 180;
const SPARSE_SECONDS_MAX: u32 = 600;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Counts {
    pub requests: f64,
    pub responses: f64,
    pub server_errors: f64,
    pub client_errors: f64,
    pub timeouts: f64,
    /// The sum of the latencies.
    pub micros: f64,
    pub micros_max: f64,
    /// Counted once a minute.
    pub pending: f64,
    /// Connections that were refused or timed out.
    pub failed_connections: f64,
}

/// Counts by the start of their bucket. Empty buckets are absent.
pub(crate) type Series = BTreeMap<u32, Counts>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Side {
    Client,
    Server,
}

/// The same requests as each side observed them. A side without an agent is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sides {
    pub(crate) client: Series,
    pub(crate) server: Series,
    /// Whether the server's side is from its spans, although its host has an agent.
    pub(crate) is_from_spans: bool,
}

/// An incident's time, in Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Window {
    pub(crate) since: u32,
    pub(crate) end: u32,
    /// Undisturbed periods before `since`, the latest first.
    pub(crate) baseline: Vec<Range<u32>>,
    /// Whether only a few requests are bad, so that it takes longer to collect enough of them.
    pub(crate) is_sparse: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Comparison {
    pub(crate) before: Counts,
    pub(crate) during: Counts,
}

impl Counts {
    pub(crate) fn attempts(&self) -> f64 {
        self.requests.max(self.responses) + self.failed_connections
    }

    pub(crate) fn unanswered(&self) -> f64 {
        self.timeouts + self.failed_connections
    }

    pub(crate) fn failures(&self) -> f64 {
        self.server_errors + self.unanswered()
    }

    pub(crate) fn failure_ratio(&self) -> f64 {
        ratio(self.failures(), self.attempts()).min(1.0)
    }

    pub(crate) fn client_error_ratio(&self) -> f64 {
        ratio(self.client_errors, self.attempts()).min(1.0)
    }

    pub(crate) fn mean_micros(&self) -> f64 {
        ratio(self.micros, self.requests)
    }
}

impl Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            responses: self.responses + other.responses,
            server_errors: self.server_errors + other.server_errors,
            client_errors: self.client_errors + other.client_errors,
            timeouts: self.timeouts + other.timeouts,
            micros: self.micros + other.micros,
            micros_max: self.micros_max.max(other.micros_max),
            pending: self.pending + other.pending,
            failed_connections: self.failed_connections + other.failed_connections,
        }
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

impl Sides {
    pub(crate) fn of(&self, side: Side) -> &Series {
        match side {
            Side::Client => &self.client,
            Side::Server => &self.server,
        }
    }

    pub(crate) fn add(&mut self, side: Side, time: u32, counts: Counts) {
        let series = match side {
            Side::Client => &mut self.client,
            Side::Server => &mut self.server,
        };
        let bucket = series.entry(time).or_default();
        *bucket = *bucket + counts;
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.client.extend(other.client);
        self.server.extend(other.server);
    }

    /// The preferred side, unless it observed no request in the baseline and the other side did.
    pub(crate) fn available(&self, preferred: Side, window: &Window) -> Side {
        let other = if preferred == Side::Client { Side::Server } else { Side::Client };
        let rank = |side| {
            let Comparison { before, during } = window.compare(self.of(side));
            (before.requests > 0.0, before.requests + during.requests > 0.0)
        };
        if rank(other) > rank(preferred) { other } else { preferred }
    }

    /// The side whose failures describe a window. A server that responds after its client gave up has none.
    pub(crate) fn failing(&self, preferred: Side, window: &Window) -> Side {
        let [client, server] = [&self.client, &self.server].map(|series| window.compare(series).during);
        // The sides differ a little anyway, because they stamp a request at different times.
        let only_client = (client.timeouts - server.timeouts).min(client.failures() - server.failures());
        if only_client >= (0.25 * server.failures()).max(2.0) { Side::Client } else { preferred }
    }

    /// In each bucket, the side that observed more.
    pub(crate) fn merged(&self) -> Series {
        let mut merged = self.client.clone();
        for (time, server) in &self.server {
            let client = merged.entry(*time).or_default();
            let Counts { pending, failed_connections, responses, .. } = *client;
            if server.requests > client.requests {
                *client = Counts { failed_connections, ..*server };
            }
            client.pending = pending.max(server.pending);
            client.responses = responses.max(server.responses);
        }
        merged
    }
}

impl Window {
    pub(crate) fn during(&self) -> Range<u32> {
        let seconds = if self.is_sparse { SPARSE_SECONDS_MAX } else { DURING_SECONDS_MAX };
        let latest = bucket(self.end.saturating_sub(seconds));
        self.since.max(latest).min(self.end)..self.end.saturating_add(1)
    }

    /// The earliest second of the baseline and the incident.
    pub(crate) fn start(&self) -> u32 {
        self.baseline.last().map_or_else(|| self.during().start, |range| range.start)
    }

    /// From the baseline's first second to its last, with the disturbed periods between them.
    pub(crate) fn baseline_span(&self) -> Option<Range<u32>> {
        Some(self.baseline.last()?.start..self.baseline.first()?.end)
    }

    /// The points in the baseline, and from shortly before the onset or the latest part. The last bucket is
    /// left out, because it is not over.
    pub(crate) fn around(&self, points: impl Iterator<Item = (u32, f64)>) -> Vec<(u32, f64)> {
        let (span, recent) = (self.baseline_span().unwrap_or_default(), self.end.saturating_sub(1_800));
        let is_shown =
            |time: &u32| span.contains(time) || *time >= self.since.saturating_sub(300).max(recent);
        points.filter(|(time, _)| is_shown(time) && time + BUCKET_SECONDS <= self.end).collect()
    }

    pub(crate) fn during_seconds(&self) -> f64 {
        self.during().len() as f64
    }

    pub(crate) fn before_seconds(&self) -> f64 {
        self.baseline.iter().map(|range| range.len() as f64).sum()
    }

    pub(crate) fn compare(&self, series: &Series) -> Comparison {
        let total = |range: &Range<u32>| series.range(range.clone()).map(|(_, counts)| *counts).sum();
        Comparison { before: self.baseline.iter().map(total).sum(), during: total(&self.during()) }
    }
}

impl Comparison {
    /// The failures beyond those that the baseline predicts.
    pub(crate) fn added_failures(&self) -> f64 {
        (self.during.failure_ratio() - self.before.failure_ratio()).max(0.0) * self.during.attempts()
    }

    pub(crate) fn added_client_errors(&self) -> f64 {
        let rise = self.during.client_error_ratio() - self.before.client_error_ratio();
        rise.max(0.0) * self.during.attempts()
    }

    /// The rise of the mean latency.
    pub(crate) fn added_mean_micros(&self) -> f64 {
        (self.during.mean_micros() - self.before.mean_micros()).max(0.0)
    }

    pub(crate) fn added_micros(&self) -> f64 {
        self.added_mean_micros() * self.during.requests
    }

    pub(crate) fn is_slower(&self) -> bool {
        self.before.requests > 0.0 && self.during.mean_micros() >= 1.5 * self.before.mean_micros()
    }

    /// Whether most failures are of the kind that `count` selects.
    pub(crate) fn fails_by(&self, count: fn(&Counts) -> f64) -> bool {
        count(&self.during) > 0.0 && 2.0 * count(&self.during) >= self.added_failures()
    }
}

pub(crate) const fn bucket(time: u32) -> u32 {
    time - time % BUCKET_SECONDS
}

/// A quotient that is 0 if there is nothing to divide by.
pub(crate) fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

/// The value at this fraction of the sorted values, or 0 if there are none.
pub(crate) fn quantile(values: impl IntoIterator<Item = f64>, level: f64) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let at = (values.len().saturating_sub(1) as f64 * level).round() as usize;
    values.get(at).copied().unwrap_or(0.0)
}

/// The log-likelihood ratio for "hits are more frequent in the first sample". Each is a number of hits and
/// of trials. The probability of reaching `x` by chance is below `exp(-x)`.
pub(crate) fn surprise(first: (f64, f64), second: (f64, f64)) -> f64 {
    let likelihood = |(hits, trials): (f64, f64)| {
        let term = |count: f64| if count > 0.0 { count * (count / trials).ln() } else { 0.0 };
        term(hits.min(trials)) + term(trials - hits)
    };
    if ratio(first.0, first.1) <= ratio(second.0, second.1) {
        return 0.0;
    }
    likelihood(first) + likelihood(second) - likelihood((first.0 + second.0, first.1 + second.1))
}

/// Joins the ranges that are at most `gap` apart. The earliest comes first.
pub(crate) fn join_ranges(ranges: impl IntoIterator<Item = Range<u32>>, gap: u32) -> Vec<Range<u32>> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_by_key(|range| range.start);
    let mut joined: Vec<Range<u32>> = vec![];
    for range in ranges {
        match joined.last_mut().filter(|last| range.start <= last.end.saturating_add(gap)) {
            Some(last) => last.end = last.end.max(range.end),
            None => joined.push(range),
        }
    }
    joined
}
