//! The list of services, and when each was active.

use std::collections::HashMap;

use metaflow_api::incidents::Period;
use metaflow_api::services::{ActiveService, ActiveServices, Page, ServiceList, ServiceSummary};
use metaflow_query::ROWS_MAX;

use super::{Error, LATEST_SECONDS, Pages, QueryBackend, keys, limit_note};
use crate::querier::cells::{Breakdown, CLIENT, Cell, Cells, Measure, SERVER};

const SERVICES_MAX: usize = 5_000;
const KEPT: &str = "5,000 busiest services";
const SPARKLINES_MAX: usize = 300;
const SPARKLINE_POINTS: u32 = 30;
const ACTIVITY_POINTS: usize = 360;
const CALLERS_NAMED: usize = 3;
const CALLS_MAX: usize = 200_000;
/// Up to this many services are named in a query for their callers, which then skips the others' rows.
const NAMED_MAX: usize = 100;

impl<S: QueryBackend> Pages<S> {
    pub async fn services(mut self) -> Result<Page<ServiceList>, Error> {
        self.limit_scan(None).await?;
        let Cells { cells, plan } =
            self.reader.cells(&self.breakdown(&[SERVER], Measure::All, SERVICES_MAX)).await?;
        let is_latency_exact = self.filter.needs_request_log();
        // No rollup has such calls, which could cost far more than the rest.
        let has_raw_calls =
            self.filter.is_finer_than_edges() && !is_latency_exact && !self.filter.has_client_tag();
        let callers_seconds =
            Some(LATEST_SECONDS).filter(|latest| has_raw_calls && *latest < self.period.length);
        let mut services = vec![];
        if !cells.is_empty() {
            let (mut rates, mut callers, instances) = tokio::try_join!(
                Box::pin(self.rates(&cells)),
                Box::pin(self.callers(&cells, callers_seconds)),
                Box::pin(self.instances()),
            )?;
            services.extend(cells.iter().map(|cell| {
                let [name] = keys(cell);
                let callers = callers.remove(name).unwrap_or_default();
                ServiceSummary {
                    name: name.to_owned(),
                    figures: cell.figures.over(plan.coverage.rate_seconds()),
                    protocols: cell.figures.protocols().collect(),
                    has_pending: cell.figures.pending > 0,
                    last_minute: cell.figures.last / 60 * 60,
                    instances: instances.get(name).copied().unwrap_or(0),
                    callers_count: callers.len(),
                    callers: callers.into_iter().take(CALLERS_NAMED).collect(),
                    rates: rates.remove(name).unwrap_or_default(),
                }
            }));
        }
        let list = ServiceList { services, is_latency_exact, callers_seconds };
        Ok(self.page(list, plan, limit_note(&cells, SERVICES_MAX, KEPT)))
    }

    pub async fn active_services(self) -> Result<Page<ActiveServices>, Error> {
        let breakdown = self.breakdown(&[SERVER], Measure::Requests, SERVICES_MAX);
        let Cells { cells, plan } = self.reader.cells(&breakdown).await?;
        let mut steps = self.breakdown(&[SERVER], Measure::Requests, ROWS_MAX as usize);
        let points = (CALLS_MAX / cells.len().max(1)).min(ACTIVITY_POINTS) as u32;
        let step = self.period.fleet_step(points).max(60);
        steps.step = Some(step);
        let mut periods: HashMap<String, Vec<Period>> = HashMap::new();
        for Cell { time, keys, figures } in self.reader.cells(&steps).await?.cells {
            if figures.requests == 0 {
                continue;
            }
            let to = (time + step).min(plan.coverage.seconds.end).max(time);
            let own = periods.entry(keys.concat()).or_default();
            let from = own.pop_if(|last| last.to >= time).map_or(time, |last| last.from);
            own.push(Period { from, to });
        }
        let service = |name: String| Some(ActiveService { periods: periods.remove(&name)?, name });
        let services = cells.iter().map(|cell| cell.keys.concat()).filter_map(service).collect();
        Ok(self.page(ActiveServices { services }, plan, limit_note(&cells, SERVICES_MAX, KEPT)))
    }

    /// The sparklines of the busiest services.
    async fn rates(&self, listed: &[Cell]) -> Result<HashMap<String, Vec<f64>>, Error> {
        let busiest = names(&listed[..listed.len().min(SPARKLINES_MAX)]);
        let mut breakdown = self.breakdown(&[SERVER], Measure::Requests, CALLS_MAX).among(SERVER, busiest);
        breakdown.step = Some(self.period.fleet_step(SPARKLINE_POINTS));
        let Cells { cells, plan } = self.reader.cells(&breakdown).await?;
        let mut times = Vec::from_iter(plan.coverage.buckets());
        // No agent may have been running before the first request. A third of the range stays.
        let idle = times.partition_point(|time| cells.first().is_some_and(|first| *time < first.time));
        times.drain(..idle.min(times.len() * 2 / 3));
        let mut rates = HashMap::new();
        for Cell { time, keys, figures } in cells {
            let Ok(at) = times.binary_search(&time) else { continue };
            let own = rates.entry(keys.concat()).or_insert_with(|| vec![0.0; times.len()]);
            own[at] = figures.over(plan.coverage.bucket_seconds(time)).rate;
        }
        Ok(rates)
    }

    /// The named callers of each service, the busiest first.
    async fn callers(
        &self,
        listed: &[Cell],
        seconds: Option<u32>,
    ) -> Result<HashMap<String, Vec<String>>, Error> {
        let mut breakdown = self.breakdown(&[SERVER, CLIENT], Measure::Requests, CALLS_MAX);
        if let Some(seconds) = seconds {
            breakdown.period = self.latest(seconds);
        }
        if listed.len() <= NAMED_MAX {
            breakdown = breakdown.among(SERVER, names(listed));
        }
        let mut callers: HashMap<String, Vec<String>> = HashMap::new();
        for cell in self.reader.cells(&breakdown).await?.cells {
            let [server, client] = keys(&cell);
            callers
                .entry(server.to_owned())
                .or_default()
                .extend((!client.is_empty()).then(|| client.to_owned()));
        }
        Ok(callers)
    }

    async fn instances(&self) -> Result<HashMap<String, u64>, Error> {
        let distinct = vec!["auto_instance_1".to_owned()];
        let breakdown = Breakdown { distinct, ..self.breakdown(&[SERVER], Measure::Requests, CALLS_MAX) };
        let count = |cell: &Cell| {
            let [name, count] = keys(cell);
            Some((name.to_owned(), count.parse().ok()?))
        };
        Ok(self.census(breakdown).await?.cells.iter().filter_map(count).collect())
    }
}

fn names(services: &[Cell]) -> Vec<String> {
    services.iter().map(|cell| cell.keys.concat()).collect()
}
