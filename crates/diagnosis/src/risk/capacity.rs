//! Forecasts when a resource that grows steadily will reach its limit.

use metaflow_api::diagnosis::{Cause, Evidence, Finding, State};

use super::{Memo, Risk};
use crate::samples::{self, Gauge, Neighbor, Resource, Samples, gauges};
use crate::series::ratio;
use crate::text::{bytes, code, duration, link_for, percent, plain};

/// The spans of growth that a forecast can rest on.
const SPANS_SECONDS: [u32; 3] = [FORECAST_SECONDS, 600, 300];
pub(crate) const FORECAST_SECONDS: u32 = 1_200;
/// Programs grow for a while after every start, so that means nothing far from the limit.
pub(crate) const USED_SHARE_MIN: f64 = 0.6;
/// A forecast reaches this many times as far as the growth that it rests on: four hours at most for a disk,
/// which takes longer to enlarge, and two for the others.
const DISK_REACH: f64 = 12.0;
const REACH: f64 = 6.0;
/// A known risk needs less, so that its incident does not come and go.
const KNOWN_FACTOR: f64 = 3.0;
const FULL_SHARE: f64 = 0.98;

#[derive(Debug, Default)]
pub(crate) struct Resources {
    pub(crate) samples: Vec<Samples>,
    pub(crate) neighbors: Vec<Neighbor>,
}

pub(crate) fn assess(resources: &Resources, known: &[&Memo], end: u32) -> Vec<Risk> {
    let risk = |gauge: Gauge| {
        is_current(&gauge.used, end).then_some(())?;
        let (name, share) = (gauge.name(), gauge.now() / gauge.limit);
        let known = known.iter().find(|memo| memo.subject == name);
        let forecast = forecast(&gauge, if known.is_some() { KNOWN_FACTOR } else { 1.0 });
        // Memory that stays at its limit is a cache.
        let is_full = share >= FULL_SHARE && gauge.resource != Resource::Memory;
        let has_filled = gauge.used.first().is_some_and(|(_, first)| *first < 0.9 * gauge.limit);
        let usage =
            format!("{} of {} ({})", gauge.format(gauge.now()), gauge.format(gauge.limit), percent(share));
        let text = match forecast {
            _ if is_full && (known.is_some() || has_filled) => {
                format!("{name} has run out: {usage} are used")
            }
            Some((_, per_second)) => format!(
                "{name} will run out in about {}: {usage} are used, and {} more every minute",
                duration((gauge.limit - gauge.now()).max(0.0) / per_second * 1e6),
                gauge.format(60.0 * per_second)
            ),
            None => return None,
        };
        let since = known.map(|memo| memo.since).or_else(|| Some(forecast?.0)).unwrap_or(end);
        let memo = Memo { subject: name, since, host: gauge.series.host.clone(), usual: 0.0 };
        Some(Risk { finding: finding(&gauge, text, &resources.neighbors, &memo, end), memo })
    };
    gauges(&resources.samples).into_iter().filter_map(risk).collect()
}

/// Whether a host has reported enough for a forecast. A resource that it no longer reports is gone.
pub(crate) fn is_measured(resources: &Resources, host: &str, end: u32) -> bool {
    let mut current = resources.samples.iter().filter(|it| it.host == host && is_current(&it.points, end));
    current.any(|series| SPANS_SECONDS.into_iter().any(|span| covering(&series.points, span).is_some()))
}

fn is_current(points: &[(u32, f64)], end: u32) -> bool {
    points.last().is_some_and(|(time, _)| time + 4 * samples::SAMPLE_SECONDS >= end)
}

/// The points of the last seconds, if they cover most of that span.
fn covering(points: &[(u32, f64)], span: u32) -> Option<&[(u32, f64)]> {
    let (end, _) = *points.last()?;
    let points = &points[points.partition_point(|(time, _)| time + span + 5 < end)..];
    (points.len() > 3 && 5 * (end - points[0].0) >= 4 * span).then_some(points)
}

/// Since when it has grown steadily, and by how much per second, if that will soon take it to its limit.
fn forecast(gauge: &Gauge, leniency: f64) -> Option<(u32, f64)> {
    let is_disk = matches!(gauge.resource, Resource::DiskSpace | Resource::Inodes);
    let (_, now) = *gauge.used.last().filter(|(_, now)| is_disk || *now >= USED_SHARE_MIN * gauge.limit)?;
    SPANS_SECONDS.into_iter().find_map(|span| {
        let points = covering(&gauge.used, span)?;
        let slope = |from: usize, to: usize| {
            (points[to].1 - points[from].1) / f64::from(points[to].0 - points[from].0)
        };
        let last = points.len() - 1;
        let mean = slope(0, last);
        // A step, or growth that levels off, is uneven.
        let is_steady =
            (0..3).all(|third| slope(third * last / 3, (third + 1) * last / 3) >= mean / 2.0 / leniency);
        let reach = leniency * f64::from(span) * if is_disk { DISK_REACH } else { REACH };
        (mean > 0.0 && is_steady && gauge.limit - now <= mean * reach).then_some((points[0].0, mean))
    })
}

fn finding(gauge: &Gauge, text: String, neighbors: &[Neighbor], memo: &Memo, end: u32) -> Finding {
    let Samples { host, service, .. } = gauge.series;
    let owner = if gauge.is_of_host() || service.is_empty() { host } else { service };
    let (since, first) = gauge.used.first().copied().unwrap_or_default();
    let growth = ratio(gauge.now() - first, end.saturating_sub(since).into());
    let greediest = |metric| {
        let found = samples::greediest(neighbors.iter().filter(|it| it.direction != "read"), host, metric);
        // The program that causes the growth may not be among those that the agent sees.
        found.filter(|(_, rates)| growth > 0.0 && rates.during >= growth / 4.0)
    };
    let culprit = match gauge.resource {
        Resource::DiskSpace | Resource::Inodes => greediest(samples::PROCESS_IO)
            .map(|(name, it)| format!("{} writes most on that host, {}/s", code(name), bytes(it.during))),
        Resource::HostMemory => greediest(samples::PROCESS_MEMORY).map(|(name, it)| {
            format!("{} grows most, by {} every minute", code(name), bytes(60.0 * it.during))
        }),
        Resource::Descriptors | Resource::Tasks | Resource::Memory => None,
    };
    let link = link_for("hosts", host, memo.since.saturating_sub(FORECAST_SECONDS)..end, &[]);
    let clauses = Vec::from_iter([text.clone()].into_iter().chain(culprit.clone()));
    let mut evidence = vec![Evidence { text, link: link.clone(), chart: gauge.chart() }];
    evidence.extend(culprit.map(|text| Evidence { text, link, chart: None }));
    Finding {
        summary: format!("{} is at risk: {}.", plain(owner), clauses.join("; ")),
        service: owner.clone(),
        state: State::AtRisk,
        cause: Cause::Limit,
        subject: memo.subject.clone(),
        since: memo.since,
        evidence,
        ..Finding::default()
    }
}
