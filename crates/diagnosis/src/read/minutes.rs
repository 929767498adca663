//! Reads closed minutes, which come from the rollups.

use std::{collections::BTreeMap, ops::Range};

use futures::try_join;
use metaflow_query::selection::{Aggregate, Expr, Operator, Predicate, Selection, field};
use serde::Deserialize;

use super::{Keyed, Reader, SERIES_ROWS_MAX, count_columns, exceeds, step, sum, within};
use crate::health::trend::{ENDPOINT_ADDED_MICROS_MIN, ENDPOINT_FAILURES_MIN, LADDER_MICROS, Minute, Target};
use crate::objectives::{FAST_BURN, SLOW_BURN};
use crate::series::{Counts, ratio};
use crate::survey::Outline;
use crate::{ServiceFigures, Source};

/// Six hours of their minutes stay below [`SERIES_ROWS_MAX`].
const TARGETS_PER_QUERY: usize = 500;
/// The rollup job starts on a minute 12 seconds after its end.
const CLOSING_SECONDS: u32 = 15;
/// The survey's latest minutes, and the time before them that it reads with every minute.
const LATEST_SECONDS: u32 = 240;
const NEAR_SECONDS: u32 = 1_800;
const OUTLINE_STEP_SECONDS: u32 = 300;
const ENDPOINTS_MAX: u64 = 100;

/// What follows the counts in a row of [`figures`].
#[derive(Deserialize)]
struct Row {
    failed_connections: f64,
    timed: f64,
    /// The requests within each of [`LADDER_MICROS`], and within an objective's latency.
    first: f64,
    second: f64,
    third: f64,
    fourth: f64,
    objective: f64,
    service: String,
    #[serde(default)]
    second_key: Option<Key>,
    #[serde(default)]
    third_key: Option<Key>,
    #[serde(default)]
    fourth_key: Option<Key>,
}

/// The keys after the service are an endpoint, a method and a time. A selection has some of them.
#[derive(Deserialize)]
#[serde(untagged)]
enum Key {
    Number(u32),
    Text(String),
}

impl<S: Source> Reader<'_, S> {
    /// The end of the last closed minute.
    pub(crate) fn closed(&self) -> u32 {
        self.end.saturating_sub(CLOSING_SECONDS) / 60 * 60
    }

    /// Coarse figures of all services for the last half hour.
    pub(crate) async fn outlines(&self) -> Result<BTreeMap<String, Outline>, S::Error> {
        let latest = self.closed().saturating_sub(LATEST_SECONDS);
        let mut outlines: BTreeMap<String, Outline> = BTreeMap::new();
        let mut each = |figures: ServiceFigures<'_>| {
            let outline = outlines.entry(figures.service.to_owned()).or_default();
            outline.has_server_side |= figures.is_server_side;
            if figures.time >= latest {
                outline.latest = plus(outline.latest, &period_of(&figures, 60));
            } else {
                append(&mut outline.history, period_of(&figures, OUTLINE_STEP_SECONDS));
            }
        };
        let near = self.closed().saturating_sub(NEAR_SECONDS)..self.closed();
        self.source.services(near, 60, &mut each).await?;
        outlines.remove("");
        Ok(outlines)
    }

    /// Coarser figures for the hours before those, which change little.
    pub(crate) async fn reference(&self) -> Result<BTreeMap<String, Vec<Minute>>, S::Error> {
        let [from, to] =
            [SLOW_BURN.long_seconds, NEAR_SECONDS / 2].map(|ago| self.closed().saturating_sub(ago));
        let mut all: BTreeMap<String, Vec<Minute>> = BTreeMap::new();
        let mut each = |figures: ServiceFigures<'_>| {
            append(all.entry(figures.service.to_owned()).or_default(), period_of(&figures, NEAR_SECONDS));
        };
        self.source.services(from..to, NEAR_SECONDS, &mut each).await?;
        Ok(all)
    }

    /// The minutes of these targets, the oldest first. `latency_ms` is that of an objective.
    pub(crate) async fn minutes(
        &self,
        targets: &[Target],
        latency_ms: Option<u32>,
        period: Range<u32>,
    ) -> Result<BTreeMap<Target, Vec<Minute>>, S::Error> {
        let mut all = self.minutes_by_name(targets, latency_ms, period).await?;
        all.retain(|target, _| targets.contains(target));
        Ok(all)
    }

    /// Also has the other combinations of those services and endpoints, and all services with those names.
    async fn minutes_by_name(
        &self,
        targets: &[Target],
        latency_ms: Option<u32>,
        period: Range<u32>,
    ) -> Result<BTreeMap<Target, Vec<Minute>>, S::Error> {
        let mut all = BTreeMap::new();
        for detail in 0..=2 {
            let some = Vec::from_iter(targets.iter().filter(|it| it.detail() == detail).cloned());
            for some in some.chunks(TARGETS_PER_QUERY) {
                let selection = of_targets(figures("application.1m", &period, latency_ms), some);
                all.extend(self.periods(selection.step(step(60))).await?);
            }
        }
        Ok(all)
    }

    /// Like [`Self::minutes_by_name`], for objectives: endpoints have their share of failed connections.
    pub(crate) async fn attempts(
        &self,
        targets: &[Target],
        latency_ms: Option<u32>,
        period: Range<u32>,
    ) -> Result<BTreeMap<Target, Vec<Minute>>, S::Error> {
        let mut all = self.minutes_by_name(targets, latency_ms, period.clone()).await?;
        let services = self.minutes_by_name(&services_of(targets, latency_ms), None, period).await?;
        let requests = |minutes: &[Minute]| minutes.iter().map(|it| it.counts.requests).sum::<f64>();
        for (target, minutes) in all.iter_mut().filter(|(it, _)| it.endpoint.is_some()) {
            let Some(whole) = services.get(&Target::whole(&target.service)) else { continue };
            let share = ratio(requests(minutes), requests(whole));
            for &Minute { time, counts, .. } in whole.iter().filter(|it| it.counts.failed_connections > 0.0) {
                let at = minutes.partition_point(|it| it.time < time);
                if minutes.get(at).is_none_or(|it| it.time != time) {
                    minutes.insert(at, Minute { time, ..Minute::default() });
                }
                minutes[at].counts.failed_connections = share * counts.failed_connections;
            }
        }
        Ok(all)
    }

    /// Like [`Self::totals`], but endpoints have their share of failed connections.
    pub(crate) async fn budgets(
        &self,
        targets: Option<&[Target]>,
        latency_ms: Option<u32>,
        days: u32,
    ) -> Result<BTreeMap<Target, [Minute; 3]>, S::Error> {
        let mut all = self.totals(targets, latency_ms, days).await?;
        let services = services_of(targets.unwrap_or_default(), latency_ms);
        if services.is_empty() {
            return Ok(all);
        }
        let services = self.totals(Some(&services), None, days).await?;
        for (target, totals) in &mut all {
            let Some(whole) = services.get(&Target::whole(&target.service)) else { continue };
            let share = ratio(totals[2].counts.requests, whole[2].counts.requests);
            for (own, whole) in totals.iter_mut().zip(whole) {
                own.counts.failed_connections = share * whole.counts.failed_connections;
            }
        }
        Ok(all)
    }

    /// The totals of the last hour, of the last six, and of some days. All `targets` have the same
    /// [`Target::detail`], and their absence means all services.
    async fn totals(
        &self,
        targets: Option<&[Target]>,
        latency_ms: Option<u32>,
        days: u32,
    ) -> Result<BTreeMap<Target, [Minute; 3]>, S::Error> {
        let total = |from: u32| {
            let selection = figures("application", &(from..self.closed()), latency_ms);
            self.periods(targets.into_iter().fold(selection, of_targets))
        };
        let ago = |seconds: u32| self.closed().saturating_sub(seconds);
        let (hour, six_hours, window) = try_join!(
            total(ago(FAST_BURN.long_seconds)),
            total(ago(SLOW_BURN.long_seconds)),
            total(ago(days * 86_400).next_multiple_of(3_600))
        )?;
        let mut all: BTreeMap<Target, [Minute; 3]> = BTreeMap::new();
        for (at, totals) in [hour, six_hours, window].into_iter().enumerate() {
            totals.into_iter().for_each(|(target, total)| all.entry(target).or_default()[at] = total[0]);
        }
        Ok(all)
    }

    /// The display names of the services with these names that had requests in a period, the oldest first.
    pub(crate) async fn display_names(
        &self,
        names: &[&str],
        period: Range<u32>,
    ) -> Result<Vec<String>, S::Error> {
        let selection = Selection::new("application")
            .range(within(&(period.start / 60 * 60..period.end.next_multiple_of(60))))
            .filter(field("auto_service").is_in(names.iter().copied()))
            .group_by([field("auto_service")])
            .order_by(Aggregate::Min("time".into()))
            .limit(SERIES_ROWS_MAX);
        Ok(self.all("names", selection).await?.into_iter().map(|(name,): (String,)| name).collect())
    }

    /// The endpoints that fail or have become slow, except those of these services.
    pub(crate) async fn suspect_endpoints(&self, except: &[&str]) -> Result<Vec<Target>, S::Error> {
        let since =
            |seconds| field("time").compare(Operator::GreaterEqual, self.closed().saturating_sub(seconds));
        let failed = |metric| {
            let failed = || sum(metric).filter(since(600));
            let is_common =
                exceeds(failed(), ENDPOINT_FAILURES_MIN / 4.0, sum("request").filter(since(600)), 0.0);
            Predicate::All(vec![failed().compare(Operator::GreaterEqual, 3), is_common])
        };
        let mean = |period| Aggregate::Avg("rrt".into()).filter(period);
        let is_slow =
            exceeds(mean(since(180)), 2.0, mean(since(180).negated()), ENDPOINT_ADDED_MICROS_MIN / 2.0);
        let mut selection = Selection::new("application.1m")
            .range(within(&(self.closed().saturating_sub(NEAR_SECONDS)..self.closed())))
            .group_by(["auto_service", "endpoint"].map(field))
            .having(Predicate::Any(vec![failed("server_error"), failed("timeout"), is_slow]))
            .order_by_descending(sum("server_error").filter(since(600)))
            .stored_tags()
            .limit(ENDPOINTS_MAX);
        if !except.is_empty() {
            selection = selection.filter(field("auto_service").is_in(except.iter().copied()).negated());
        }
        let rows: Vec<(String, String)> = self.all("failing or slow endpoints", selection).await?;
        let named =
            rows.into_iter().filter(|(service, endpoint)| !service.is_empty() && !endpoint.is_empty());
        Ok(named
            .map(|(service, endpoint)| Target { service, endpoint: Some(endpoint), method: None })
            .collect())
    }

    async fn periods(&self, selection: Selection) -> Result<BTreeMap<Target, Vec<Minute>>, S::Error> {
        let mut all: BTreeMap<Target, Vec<Minute>> = BTreeMap::new();
        for (target, period) in self.all::<Keyed<Row>>("minutes", selection).await?.into_iter().map(convert) {
            all.entry(target).or_default().push(period);
        }
        all.values_mut().for_each(|periods| periods.sort_by_key(|period| period.time));
        Ok(all)
    }
}

/// A selection of [`Row`]s by service.
fn figures(table: &str, period: &Range<u32>, latency_ms: Option<u32>) -> Selection {
    let objective = latency_ms.map_or(f64::INFINITY, |ms| f64::from(ms) * 1e3);
    let limits = [f64::INFINITY].into_iter().chain(LADDER_MICROS.map(f64::from)).chain([objective]);
    Selection::new(table)
        .range(within(period))
        .select(count_columns().chain([sum("failed_connection")]))
        .select(limits.map(|limit| Expr::from(Aggregate::CountUpTo { metric: "rrt".into(), limit })))
        .group_by([field("auto_service")])
        .stored_tags()
        .limit(SERIES_ROWS_MAX)
}

/// Narrows [`figures`] to a superset of these targets, which all have the same [`Target::detail`].
fn of_targets(selection: Selection, targets: &[Target]) -> Selection {
    let mut selection = selection.filter(field("auto_service").is_in(targets.iter().map(|it| &it.service)));
    let endpoints = Vec::from_iter(targets.iter().filter_map(|it| it.endpoint.as_ref()));
    let methods = Vec::from_iter(targets.iter().filter_map(|it| it.method.as_ref()));
    for (tag, values) in [("endpoint", endpoints), ("request_type", methods)] {
        if !values.is_empty() {
            selection = selection.filter(field(tag).is_in(values)).group_by([field(tag)]);
        }
    }
    selection
}

/// The services whose failed connections count for these endpoints. A connection does not show its endpoint,
/// so each gets the share that it has of the service's requests. They have no latency.
fn services_of(targets: &[Target], latency_ms: Option<u32>) -> Vec<Target> {
    let endpoints = targets.iter().filter(|it| it.endpoint.is_some() && latency_ms.is_none());
    endpoints.map(|it| Target::whole(&it.service)).collect()
}

fn convert(Keyed(counts, row): Keyed<Row>) -> (Target, Minute) {
    let Row { failed_connections, timed, first, second, third, fourth, objective, service, .. } = row;
    let (mut names, mut times) = (vec![], vec![]);
    for key in [row.second_key, row.third_key, row.fourth_key].into_iter().flatten() {
        match key {
            Key::Text(name) => names.push(name),
            Key::Number(time) => times.push(time),
        }
    }
    let (mut names, time) = (names.into_iter(), times.first().copied().unwrap_or(0));
    let slow = [first, second, third, fourth, objective].map(|within| (timed - within).max(0.0));
    let minute = Minute { time, counts: Counts { failed_connections, ..counts }, timed, slow };
    (Target { service, endpoint: names.next(), method: names.next() }, minute)
}

/// The figures as a part of the period of this length that has their time.
fn period_of(figures: &ServiceFigures<'_>, seconds: u32) -> Minute {
    let mut period = Minute::of(figures.time / seconds * seconds, figures.counts);
    for &(micros, count) in figures.latencies {
        period.timed += f64::from(count);
        for (slow, _) in period.slow.iter_mut().zip(LADDER_MICROS).filter(|(_, limit)| micros > *limit) {
            *slow += f64::from(count);
        }
    }
    period
}

/// Adds a part to the last of the periods, or starts the next.
fn append(periods: &mut Vec<Minute>, part: Minute) {
    match periods.last_mut().filter(|last| last.time == part.time) {
        Some(last) => *last = plus(*last, &part),
        None => periods.push(part),
    }
}

fn plus(sum: Minute, more: &Minute) -> Minute {
    let slow = std::array::from_fn(|at| sum.slow[at] + more.slow[at]);
    Minute { time: more.time, counts: sum.counts + more.counts, timed: sum.timed + more.timed, slow }
}
