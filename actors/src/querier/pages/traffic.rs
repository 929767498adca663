//! The requests of a service or of a box on the map, over time.

use std::collections::HashMap;

use metaflow_api::services::{ChartQueries, Page, PendingPoint, ServiceTraffic, TrafficParams, TrafficPoint};
use metaflow_query::{ROWS_DEFAULT, selection::step_for};

use super::{
    Error, Pages, QueryBackend,
    map::{BY_SERVICE, grouping},
};
use crate::querier::cells::{Breakdown, CLIENT, Cells, Figures, Measure, SERVER};

const POINTS: u32 = 120;
/// A group of services has the steps of the sparklines, whose windows it shares.
const GROUP_POINTS: u32 = 30;
/// From this length on, charts have whole minutes, which the rollups serve.
const RAW_SECONDS_MAX: u32 = 3_600;
/// Pending requests are sampled this often.
const PENDING_SECONDS: u32 = 60;

impl<S: QueryBackend> Pages<S> {
    pub async fn traffic(self, params: &TrafficParams) -> Result<Page<ServiceTraffic>, Error> {
        let mut breakdown = self.over_time(params, SERVER);
        let mut found = self.reader.cells(&breakdown).await?;
        let is_outbound = found.cells.is_empty() && !params.as_clients;
        let mut pending = vec![];
        if is_outbound {
            breakdown = self.over_time(params, CLIENT);
            found = self.reader.cells(&breakdown).await?;
        } else if found.cells.iter().any(|cell| cell.figures.pending > 0) && !params.as_clients {
            let step = breakdown.step.max(Some(PENDING_SECONDS));
            let peaks = self
                .reader
                .cells(&Breakdown { step, measure: Measure::Pending, ..breakdown.clone() })
                .await?;
            pending.extend(
                filled(&peaks).map(|(time, figures)| PendingPoint { time, pending: figures.pending }),
            );
        }
        let coverage = &found.plan.coverage;
        let point = |(time, figures): (u32, Figures)| TrafficPoint {
            time,
            figures: figures.over(coverage.bucket_seconds(time)),
        };
        let traffic = ServiceTraffic {
            is_outbound,
            is_client_side: coverage.is_client_side,
            is_latency_exact: self.filter.needs_request_log(),
            points: filled(&found).map(point).collect(),
            pending,
            charts: chart_queries(&breakdown),
        };
        Ok(self.page(traffic, found.plan, None))
    }

    /// The requests that it received as a [`SERVER`], or sent as a [`CLIENT`].
    fn over_time(&self, params: &TrafficParams, role: &'static str) -> Breakdown {
        let name = params.name.clone();
        let mut breakdown = self.breakdown(&[], Measure::All, ROWS_DEFAULT as usize);
        breakdown.as_clients = params.as_clients;
        if let Some((_, tag)) =
            params.group.as_deref().and_then(grouping).filter(|group| *group != BY_SERVICE)
        {
            breakdown.step = Some(self.period.fleet_step(GROUP_POINTS));
            return breakdown
                .among(&format!("{tag}{}", if role == CLIENT { "_0" } else { "_1" }), vec![name]);
        }
        breakdown.focus = Some((role, name));
        // Raw rows are stored by server, so only its own observations are cheap to read by the second.
        let has_seconds = role == SERVER && !params.as_clients && self.period.length < RAW_SECONDS_MAX;
        breakdown.step = Some(if has_seconds {
            step_for(self.period.length, POINTS)
        } else {
            self.period.fleet_step(POINTS)
        });
        breakdown
    }
}

/// The figures of each step, including those without requests.
fn filled(Cells { cells, plan }: &Cells) -> impl Iterator<Item = (u32, Figures)> {
    let mut by_time: HashMap<_, _> = cells.iter().map(|cell| (cell.time, cell.figures.clone())).collect();
    plan.coverage.buckets().map(move |time| (time, by_time.remove(&time).unwrap_or_default()))
}

/// An alert that is created from one uses its first figure.
fn chart_queries(breakdown: &Breakdown) -> ChartQueries {
    let source = format!("{} {}", breakdown.table(), breakdown.conditions("$__timeFilter"));
    let of =
        |figures: &str| format!("SELECT $__timeGroup AS t, {figures}\nFROM {source} GROUP BY t ORDER BY t");
    ChartQueries {
        requests: of("Avg(request) AS requests"),
        errors: of("(Sum(server_error) + Sum(timeout)) / Sum(request) AS server_errors,\n  \
                    Sum(client_error) / Sum(request) AS client_errors"),
        latency: of(
            "Percentile(rrt, 0.95) AS p95, Percentile(rrt, 0.5) AS p50, Percentile(rrt, 0.99) AS p99",
        ),
        pending: of("Max(pending) AS waiting"),
    }
}
