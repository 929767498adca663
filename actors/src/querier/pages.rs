//! The pages about services, each computed from [`super::cells`] for one request.

mod list;
mod map;
mod service;
pub mod top;
mod traffic;

use metaflow_api::{
    common::{Caveats, PageRequest},
    services::Page,
};
use metaflow_counting::view::WINDOW_SECONDS;
use metaflow_query::filter::{Filter, Scope, scan::Scan};

use super::{
    Error, Querier, QueryBackend,
    cells::{Breakdown, Cell, Cells, Measure, Period, Plan, Reader},
};

/// What describes the present, such as the instances of a service, is read from this much of a range's end.
const CENSUS_SECONDS: u32 = 300;
const LATEST_SECONDS: u32 = 3_600;

/// The pages of one time range and filter.
pub struct Pages<S> {
    reader: Reader<S>,
    period: Period,
    filter: Filter,
    limits_scan: bool,
    /// See [`Page::part_seconds`].
    part_seconds: Option<u32>,
}

impl<S: QueryBackend> Pages<S> {
    pub async fn new(querier: &Querier<S>, request: &PageRequest, now: u32) -> Result<Self, Error> {
        let mut period = Period::new(request.range(now).map_err(metaflow_query::Error::new)?);
        if request.from.is_none() {
            period.length = request.last.unwrap_or(PageRequest::LAST_DEFAULT);
            // Otherwise the first window would be another one every second.
            period.seconds.start -= period.seconds.start % WINDOW_SECONDS;
        }
        let filter = Filter::from_parameters(&request.filter, request.lenient, Scope::Services)?;
        let reader = Reader::new(querier, now).await?;
        Ok(Self { reader, period, filter, limits_scan: request.limit_scan, part_seconds: None })
    }

    fn breakdown(&self, keys: &[&str], measure: Measure, limit: usize) -> Breakdown {
        Breakdown::new(&self.period, &self.filter, limit).by(keys, measure)
    }

    /// Cuts the range to its end, if the request allows that and there are too many raw rows to read. `pairs`
    /// is the tag by which the page groups clients and servers, if it does.
    async fn limit_scan(&mut self, pairs: Option<&str>) -> Result<(), Error> {
        let until = self.period.seconds.end.min(self.reader.counted_until());
        let scan = Scan::new(&self.filter, self.period.seconds.start..until, pairs);
        let Some(scan) = scan.filter(|_| self.limits_scan) else { return Ok(()) };
        for sample in scan.samples() {
            if let [(rows @ 1..,)] = self.reader.rows::<(u64,)>(&sample).await?[..] {
                if let Some(seconds) = scan.part_seconds(rows) {
                    self.period = self.latest(seconds);
                    self.part_seconds = Some(seconds);
                }
                break;
            }
        }
        Ok(())
    }

    /// The last seconds of the range.
    fn latest(&self, seconds: u32) -> Period {
        self.period.latest(seconds, self.reader.now().saturating_add(1))
    }

    /// The cells of a breakdown in the last closed minutes, which are read only once. If those have none, as
    /// for a new service, they are those of the range's last hour.
    async fn census(&self, mut breakdown: Breakdown) -> Result<Cells, Error> {
        let until = self.period.seconds.end.min(self.reader.summed_until()) / 60 * 60;
        breakdown.period = self.period.latest(CENSUS_SECONDS, until);
        if !breakdown.period.seconds.is_empty() {
            let found = self.reader.cells(&breakdown).await?;
            if !found.cells.is_empty() {
                return Ok(found);
            }
        }
        breakdown.period = self.latest(LATEST_SECONDS);
        self.reader.cells(&breakdown).await
    }

    /// The response whose main figures follow this plan.
    fn page<T>(&self, content: T, plan: Plan, more_notes: Option<String>) -> Page<T> {
        let notes = self.reader.report(&plan).into_iter().chain(more_notes).collect();
        let caveats = Caveats { notes, ..Caveats::default() };
        Page { content, sql: plan.sql, part_seconds: self.part_seconds, caveats }
    }
}

/// A note if there are as many cells as their limit allows. `kept` describes them, as in "5,000 busiest".
fn limit_note(cells: &[Cell], limit: usize, kept: &str) -> Option<String> {
    (cells.len() >= limit).then(|| format!("only the {kept} are included"))
}

/// The keys of a cell whose breakdown has this many.
fn keys<const N: usize>(cell: &Cell) -> [&str; N] {
    std::array::from_fn(|at| cell.keys[at].as_str())
}
