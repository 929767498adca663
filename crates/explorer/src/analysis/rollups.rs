//! Tells when a page has too many single requests to read, and which metrics have the same ones.

use metaflow_query::filter::{Filter, scan::Scan};

use crate::{
    Reader, Store,
    selection::{clauses, period::Period},
};

/// From this length on, an overview can do without the open minutes.
pub(crate) const OVERVIEW_SECONDS: u32 = 900;
pub(crate) const SERVERS: &str = "application";
const CALLS: &str = "application_map";

/// The metrics that have the same side's requests as the list.
pub(crate) fn of_listed_side(filter: &Filter) -> &'static str {
    if filter.lists_client_side() { CALLS } else { SERVERS }
}

/// Like [`of_listed_side`], but the servers' if only their rollups serve the filter.
pub(crate) fn cheapest(filter: &Filter) -> &'static str {
    if filter.is_finer_than_edges() && !filter.has_client_tag() { SERVERS } else { of_listed_side(filter) }
}

pub(crate) fn overview_clauses(table: &str, period: &Period, filter: &Filter) -> String {
    clauses(table, [vec![period.closed_from(OVERVIEW_SECONDS)], filter.conditions()].concat())
}

pub(crate) async fn count<S: Store>(
    reader: &Reader<S>,
    table: &str,
    period: &Period,
    filter: &Filter,
) -> Result<u64, S::Error> {
    reader.count(&format!("SELECT Sum(request) {}", overview_clauses(table, period, filter))).await
}

/// The length of the period's end that has few enough raw rows to read, or `None` if all of it has.
pub(crate) async fn scanned_part<S: Store>(
    reader: &Reader<S>,
    period: &Period,
    filter: &Filter,
) -> Result<Option<u32>, S::Error> {
    let Some(scan) = Scan::new(filter, period.past(reader.now), None) else { return Ok(None) };
    let [end, middle] = scan.samples();
    let rows = match reader.count(&end).await? {
        0 => reader.count(&middle).await?,
        rows => rows,
    };
    Ok(scan.part_seconds(rows))
}
