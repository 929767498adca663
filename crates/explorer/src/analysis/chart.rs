//! The chart above a list: a heat map of durations, or the volume of logs by level. Its cost follows what it
//! shows, not the number of rows.

use std::collections::BTreeMap;

use metaflow_api::explore::{HeatMap, RowChart, RowSelection, Signal};
use metaflow_query::filter::scan::SCANNED_MAX;
use metaflow_schema::enums::LogLevel;

use super::rollups;
use crate::{
    Reader, Store,
    reader::Count,
    selection::{Selected, panel_sql},
};

const BUCKETS: u32 = 90;
/// Reading this many single requests takes ClickHouse about 0.2 s.
const DRAWN_MAX: u64 = 500_000;
/// Facets count this many rows, however many others must be read to find them.
const COUNTED_MIN: u64 = 2_000;
/// The heat map's rows: one below 10 µs, and then four per decade, up to half an hour.
const ROWS: usize = 31;
/// Fewer rows would be drawn too high.
const SHOWN_ROWS_MIN: usize = 4;

/// A bucket of the heat map.
#[derive(Debug, Default)]
struct Column {
    counts: [u64; ROWS],
    errors: u64,
}

pub async fn chart<S: Store>(reader: &Reader<S>, selection: RowSelection) -> Result<RowChart, S::Error> {
    let mut selected = Selected::new(&selection, reader.now)?;
    let mut part_seconds = None;
    if selection.page.limit_scan {
        part_seconds = rollups::scanned_part(reader, &selected.period, &selected.filter).await?;
    }
    if let Some(seconds) = part_seconds {
        selected.period = selected.period.end(seconds, reader.now);
    }
    let mut chart = match selection.signal {
        Signal::Requests => match histogram_table(reader, &selected).await? {
            Some((table, share)) => {
                RowChart { share: Some(share), ..from_histograms(reader, &selected, table).await? }
            }
            None => from_rows(reader, &selected).await?,
        },
        Signal::Spans => from_rows(reader, &selected).await?,
        Signal::Logs => volume(reader, &selected).await?,
    };
    if selection.signal != Signal::Requests {
        chart.share = stored_share(reader, &selected, chart.totals.iter().sum()).await?;
    }
    let metrics = match selection.signal {
        Signal::Logs => levels(&selected),
        _ => format!("Percentile({}, 0.95) AS p95", selected.table.scope.field("duration")),
    };
    let panel_sql = panel_sql(&metrics, selection.signal.name(), selected.conditions());
    Ok(RowChart { part_seconds, panel_sql, ..chart })
}

/// The lower bound of a row in microseconds, or for the row after the last, that one's upper bound. A
/// duration of 0 means that there was no response. The store counts spans by these same bounds.
fn bound(row: usize) -> u64 {
    match row {
        0 => 1,
        ROWS => 10 * bound(ROWS - 1),
        _ => 10_f64.powf(1.0 + (row - 1) as f64 / 4.0).round() as u64,
    }
}

/// The metrics to draw from if there are too many single requests to read, and the share of those that pass
/// the filter.
async fn histogram_table<S: Store>(
    reader: &Reader<S>,
    Selected { period, filter, more, .. }: &Selected,
) -> Result<Option<(&'static str, f64)>, S::Error> {
    if filter.needs_request_log() || !more.is_empty() {
        return Ok(None);
    }
    let matching = rollups::count(reader, rollups::cheapest(filter), period, filter).await?;
    // The filter may select probes, which only the request log has.
    if matching == 0 {
        return Ok(None);
    }
    let servers = filter.service_terms();
    let scanned = match servers == *filter {
        true => matching,
        false => rollups::count(reader, rollups::SERVERS, period, &servers).await?,
    };
    let table =
        if matching <= DRAWN_MAX { rollups::of_listed_side(filter) } else { rollups::cheapest(filter) };
    let share = matching as f64 / scanned.max(matching) as f64;
    Ok((matching > DRAWN_MAX || scanned > SCANNED_MAX).then_some((table, share)))
}

async fn from_histograms<S: Store>(
    reader: &Reader<S>,
    selected: &Selected,
    table: &str,
) -> Result<RowChart, S::Error> {
    let width = selected.period.rollup_bucket_seconds(BUCKETS);
    let counts = Vec::from_iter((1..ROWS).map(|row| format!("CountUpTo(rrt, {0}) AS up_to_{0}", bound(row))));
    let sql = format!(
        "SELECT time(time, {width}, 1, 0) AS t, Sum(error) + Sum(timeout) AS errors, {}\n{}\n\
         GROUP BY t ORDER BY t",
        counts.join(", "),
        rollups::overview_clauses(table, &selected.period, &selected.filter),
    );
    let rows: Vec<Vec<Count>> = reader.rows(&sql).await?;
    let columns = rows.iter().map(|cells| {
        let mut column = Column { errors: cells[1].0, ..Column::default() };
        let mut below = 0;
        for (count, Count(up_to)) in column.counts.iter_mut().zip(&cells[2..]) {
            *count = up_to.saturating_sub(below);
            below = *up_to;
        }
        (cells[0].0 as u32, column)
    });
    let heat =
        HeatMap { is_estimated: true, is_client_side: table != rollups::SERVERS, ..HeatMap::default() };
    Ok(RowChart { width, sql, ..drawn(&columns.collect(), heat) })
}

async fn from_rows<S: Store>(reader: &Reader<S>, selected: &Selected) -> Result<RowChart, S::Error> {
    let width = selected.period.bucket_seconds(BUCKETS);
    let bounds = Vec::from_iter((0..ROWS).map(bound));
    // The stored counts of spans have no weights.
    let are_requests = selected.table.signal == Signal::Requests;
    let duration = if are_requests { "response_duration" } else { "duration_bucket" };
    let [all, failed] = selected.table.counts(are_requests);
    let sql = format!(
        "SELECT time(time, {width}, 1, 0) AS t,\n  roundDown({duration}, {:?}) AS bound,\n  \
         {all} AS found, {failed} AS errors\n{}\nGROUP BY t, bound ORDER BY t",
        [&[0], &bounds[..]].concat(),
        selected.clauses(),
    );
    let mut columns = BTreeMap::<u32, Column>::new();
    for (time, Count(least), Count(found), Count(errors)) in reader.rows(&sql).await? {
        let column = columns.entry(time).or_default();
        column.errors += errors;
        if let Ok(row) = bounds.binary_search(&least) {
            column.counts[row] += found;
        }
    }
    let is_client_side = are_requests && selected.filter.lists_client_side();
    Ok(RowChart { width, sql, ..drawn(&columns, HeatMap { is_client_side, ..HeatMap::default() }) })
}

/// Leaves out the empty rows at the top and the bottom.
fn drawn(columns: &BTreeMap<u32, Column>, heat: HeatMap) -> RowChart {
    let is_used = |row: &usize| columns.values().any(|column| column.counts[*row] > 0);
    let first = (0..ROWS).find(is_used).unwrap_or(0);
    let end = (0..ROWS).rfind(is_used).map_or(0, |last| last + 1).max(first + SHOWN_ROWS_MIN).min(ROWS);
    let counts = columns.values().map(|column| column.counts[first..end].to_vec()).collect();
    RowChart {
        times: columns.keys().copied().collect(),
        // A timeout has no duration.
        totals: columns.values().map(|column| column.errors.max(column.counts.iter().sum())).collect(),
        errors: columns.values().map(|column| column.errors).collect(),
        heat: Some(HeatMap { edges: (first..=end).map(bound).collect(), counts, ..heat }),
        ..RowChart::default()
    }
}

fn levels(selected: &Selected) -> String {
    format!(
        "countIf({}) AS errors, countIf(level = {warning}) AS warnings, countIf(level < {warning}) AS others",
        selected.table.is_error(),
        warning = LogLevel::Warn as u8,
    )
}

async fn volume<S: Store>(reader: &Reader<S>, selected: &Selected) -> Result<RowChart, S::Error> {
    let width = selected.period.bucket_seconds(BUCKETS);
    let sql = format!(
        "SELECT time(time, {width}, 1, 0) AS t, {}\n{}\nGROUP BY t ORDER BY t",
        levels(selected),
        selected.clauses()
    );
    let mut chart = RowChart { width, ..RowChart::default() };
    for (time, Count(errors), Count(warnings), Count(others)) in reader.rows(&sql).await? {
        chart.times.push(time);
        chart.totals.push(errors + warnings + others);
        chart.errors.push(errors);
        chart.warnings.push(warnings);
    }
    Ok(RowChart { sql, ..chart })
}

/// The share of the logs or spans that pass the filter. The store has counted all by service.
async fn stored_share<S: Store>(
    reader: &Reader<S>,
    selected: &Selected,
    matching: u64,
) -> Result<Option<f64>, S::Error> {
    let services = Selected { filter: selected.filter.service_terms(), more: vec![], ..selected.clone() };
    if services.filter == selected.filter || matching <= COUNTED_MIN {
        return Ok(None);
    }
    let stored = reader.count(&format!("SELECT count() {}", services.clauses())).await?;
    Ok((stored > SCANNED_MAX).then(|| matching as f64 / stored.max(matching) as f64))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::reader::tests::{reader, request, run};

    /// The chart of a fleet with this many requests, of which `matching` pass any filter.
    fn load(all: u64, matching: u64, filter: &str, last: u32) -> RowChart {
        let store = reader(|sql| {
            let up_to =
                (1..ROWS).map(|row| 90 * u64::from(bound(row) > 700) + 4 * u64::from(bound(row) > 7_000));
            if sql.contains("CountUpTo") {
                json!([Value::from_iter([0, 3].into_iter().chain(up_to))])
            } else if sql.contains("roundDown") {
                json!([[0, 562, 90, 1], [0, 5_623, 4, 0], [10, 562, 6, 0], [10, 0, 2, 9]])
            } else {
                json!([[if sql.contains(" = '") { matching } else { all }]])
            }
        });
        run(chart(&store, request(json!({ "signal": "requests", "filter": filter, "last": last }))))
    }

    #[test]
    fn single_requests_and_histograms_give_the_same_cells() {
        let edges = vec![562, 1_000, 1_778, 3_162, 5_623, 10_000];
        let exact = load(100, 100, "", 900);
        let counts = vec![vec![90, 0, 0, 0, 4], vec![6, 0, 0, 0, 0]];
        assert_eq!(exact.heat, Some(HeatMap { edges: edges.clone(), counts, ..HeatMap::default() }));
        assert_eq!((exact.totals, exact.errors), (vec![94, 9], vec![1, 9]));
        // Only whole hours can come from the hourly rollups.
        let estimated = load(10_000_000, 0, "", 86_400);
        let counts = vec![vec![90, 0, 0, 0, 4]];
        assert_eq!(
            estimated.heat,
            Some(HeatMap { edges, counts, is_estimated: true, is_client_side: false })
        );
        assert_eq!((estimated.width, estimated.errors), (3_600, vec![3]));
    }

    #[test]
    fn a_large_fleet_is_drawn_from_histograms_unless_the_filter_needs_single_requests() {
        for (filter, matching, table, is_client_side) in [
            ("namespace=shop", 10_000, "application_map", true),
            ("namespace=shop", 1_000_000, "application_map", true),
            ("zone=a", 1_000_000, "application", false),
            ("endpoint=/cart", 10_000, "application", false),
            ("server=shop", 1_000_000, "application", false),
            ("server=shop", 10_000, "requests", false),
            ("endpoint=/healthz", 0, "requests", false),
            ("code=500", 1_000_000, "requests", false),
            ("shop", 1_000_000, "requests", true),
        ] {
            let chart = load(10_000_000, matching, filter, 900);
            assert!(chart.sql.contains(&format!("FROM {table} ")), "{filter}: {}", chart.sql);
            assert_eq!(chart.heat.unwrap().is_client_side, is_client_side, "{filter}");
        }
    }

    #[test]
    fn a_long_scan_is_limited_on_request() {
        let part = |limit_scan| {
            let store =
                reader(|sql| if sql.contains("roundDown") { json!([]) } else { json!([[9_000_000]]) });
            let selection = json!({ "signal": "requests", "filter": "shop", "limit_scan": limit_scan });
            let chart = run(chart(&store, request(selection)));
            (chart.part_seconds, chart.sql.contains("now() - 300"))
        };
        assert_eq!([true, false].map(part), [(Some(300), true), (None, false)]);
    }
}
