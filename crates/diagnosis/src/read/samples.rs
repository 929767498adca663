//! Reads the metrics that agents and third parties report about a service and its hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use metaflow_query::selection::{Aggregate, Expr, Operator, Predicate, Selection, field};

use super::{Reader, SERIES_ROWS_MAX, between, is_within, step};
use crate::Source;
use crate::samples::{self, HOST_METRICS, Neighbor, SAMPLE_SECONDS, Samples};
use crate::series::{Window, ratio};

const SERIES_MAX: u64 = 1_500;
const NEIGHBORS_MAX: u64 = 1_000;
/// The labels by which exporters that no agent has tagged name a service.
const SERVICE_LABELS: [&str; 4] = ["label.service", "label.service_name", "label.container", "label.app"];

impl<S: Source> Reader<'_, S> {
    /// The series of a service on these hosts or on none, and those of the hosts.
    pub(super) async fn service_samples(
        &self,
        service: &str,
        hosts: &[&str],
        window: &Window,
    ) -> Result<Vec<Samples>, S::Error> {
        let tags = ["auto_service", "app_service"].into_iter().chain(SERVICE_LABELS);
        let mut wanted = Predicate::Any(tags.map(|tag| field(tag).equals(service)).collect());
        if !hosts.is_empty() {
            let is_near = || field("host").is_in(hosts.iter().copied());
            let is_on_none = Predicate::Exists(field("host")).negated();
            wanted = Predicate::Any(vec![
                Predicate::All(vec![wanted, Predicate::Any(vec![is_near(), is_on_none])]),
                Predicate::All(vec![is_near(), field("metric").is_in(HOST_METRICS)]),
            ]);
        }
        let is_detail = field("metric").compare(Operator::Match, "_(bucket|created|info)$");
        let during = window.during();
        let mut periods = Vec::from_iter(window.baseline_span());
        periods.push(during.start.saturating_sub(SAMPLE_SECONDS + 5)..during.end);
        self.samples(Predicate::All(vec![wanted, is_detail.negated()]), &periods).await
    }

    /// The series that match, with their samples in these periods, of which the earliest comes first.
    pub(super) async fn samples(
        &self,
        wanted: Predicate,
        periods: &[Range<u32>],
    ) -> Result<Vec<Samples>, S::Error> {
        let range = between(periods.iter().map(|it| it.start).min().unwrap_or(self.end), self.end);
        let series = Selection::new("series")
            .range(range)
            .filter(wanted)
            .select(["series_id", "metric", "host", "auto_service", "label"].map(field))
            .order_by(field("metric"))
            .limit(SERIES_MAX);
        let series: Vec<(u64, String, String, String, String)> =
            self.all("series of a service", series).await?;
        let new = |(id, metric, host, service, labels): (_, _, _, _, String)| {
            let labels = serde_json::from_str(&labels).unwrap_or_default();
            (id, Samples { metric, host, service, labels, points: vec![] })
        };
        let mut all = BTreeMap::from_iter(series.into_iter().map(new));
        let names = BTreeSet::from_iter(all.values().map(|it| &it.metric));
        let points = Selection::new("samples")
            .range(range)
            .filter(field("metric").is_in(names))
            .filter(field("series_id").is_in(all.keys().copied()))
            .filter(Predicate::Any(periods.iter().map(is_within).collect()))
            .group_by([field("series_id")])
            .step(step(SAMPLE_SECONDS))
            .select([Aggregate::Max("time".into()), Aggregate::Max("value".into())])
            .limit(SERIES_ROWS_MAX);
        for (id, _, time, value) in
            self.rows_if::<(u64, u32, f64, Option<f64>)>(!all.is_empty(), points).await?
        {
            all.entry(id).and_modify(|series| series.points.extend(value.map(|value| (time as u32, value))));
        }
        all.values_mut().for_each(|series| series.points.sort_by_key(|(time, _)| *time));
        Ok(all.into_values().filter(|series| !series.points.is_empty()).collect())
    }

    /// The CPU time, disk I/O and memory growth of the busiest programs on these hosts.
    pub(super) async fn neighbors(
        &self,
        hosts: &[&str],
        baseline: Option<Range<u32>>,
        during: Range<u32>,
    ) -> Result<Vec<Neighbor>, S::Error> {
        type Row = (
            u64,
            String,
            String,
            String,
            String,
            String,
            Option<f64>,
            Option<f64>,
            Option<f64>,
            Option<f64>,
            Option<f64>,
            Option<f64>,
        );
        let during = during.start.saturating_sub(SAMPLE_SECONDS)..during.end;
        let baseline = baseline.unwrap_or(during.start..during.start);
        let growth = |period: &Range<u32>| Aggregate::Spread("value".into()).filter(is_within(period));
        let figures = |period: &Range<u32>| -> [Expr; 3] {
            let time = |aggregate: fn(_) -> Aggregate| aggregate("time".into()).filter(is_within(period));
            [growth(period), time(Aggregate::Min), time(Aggregate::Max)]
        };
        let keys = [
            "series_id",
            "metric",
            "host",
            "auto_service",
            "label.process_executable_name",
            "label.disk_io_direction",
        ];
        let selection = Selection::new("samples")
            .range(between(baseline.start.min(during.start), self.end))
            .filter(field("metric").is_in([
                samples::PROCESS_CPU,
                samples::PROCESS_IO,
                samples::PROCESS_MEMORY,
            ]))
            .filter(field("label.job").equals(samples::AGENT_JOB))
            .filter(field("host").is_in(hosts.iter().copied()))
            .group_by(keys.map(field))
            .select(figures(&baseline))
            .select(figures(&during))
            .having(growth(&during).compare(Operator::GreaterEqual, 1))
            .order_by_descending(growth(&during))
            .limit(NEIGHBORS_MAX);
        let rate = |growth: Option<f64>, first: Option<f64>, last: Option<f64>| {
            ratio(growth.unwrap_or(0.0), last.unwrap_or(0.0) - first.unwrap_or(0.0))
        };
        let rows: Vec<Row> = self.rows_if(!hosts.is_empty(), selection).await?;
        let convert = |(_, metric, host, service, process, direction, a, b, c, d, e, f): Row| Neighbor {
            metric,
            host,
            service,
            process,
            direction,
            before: rate(a, b, c),
            during: rate(d, e, f),
        };
        Ok(rows.into_iter().map(convert).collect())
    }
}
