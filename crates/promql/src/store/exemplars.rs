//! Exemplars, which link a series to traces: those that senders attached to their samples, and slow requests
//! from the request log for the computed latency histograms.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use metaflow_query::language::{Each, Error, Labels, NAME, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Expr, Literal, Step, field},
};
use metaflow_schema::catalog::REQUESTS;
use serde_json::Value;

use super::{Search, Store, computed::Scan, families::FAMILIES, ingested, seconds};
use crate::Needed;

/// Maximum series per statement, whose IDs and metric names must fit into its text.
const BATCH_SERIES_MAX: usize = 1_000;
/// The number of parts into which a time range is divided. Each gets at most one request as an exemplar.
const INTERVALS: i64 = 60;
/// In seconds. Whole days would be aligned to a time zone.
const WIDTH_MAX: i64 = 43_200;
const REQUEST_LOG: &str = "l7_flow_log";

/// An observation, and the series that it belongs to.
pub(crate) struct Exemplar {
    pub(crate) series: Labels,
    pub(crate) labels: Labels,
    pub(crate) time_ms: i64,
    pub(crate) value: f64,
}

impl Store<'_> {
    pub(crate) fn exemplars(self, search: &Search<'_>, each: Each<'_, Exemplar>) -> Result<(), Error> {
        ingested::find(self, search, Needed::All, &mut |page| stored(self, search, page, each))?;
        for family in FAMILIES.iter().filter(|family| family.is_request_latency()) {
            if let Some(scan) = Scan::new(family, search.matchers, search.named_labels, |_| true)? {
                slow_requests(self, search, &scan, each)?;
            }
        }
        Ok(())
    }
}

fn stored(
    store: Store<'_>,
    search: &Search<'_>,
    page: Vec<ingested::Found>,
    each: Each<'_, Exemplar>,
) -> Result<(), Error> {
    let all: BTreeMap<u64, Labels> = page.into_iter().map(|series| (series.id, series.labels)).collect();
    for batch in Vec::from_iter(&all).chunks(BATCH_SERIES_MAX) {
        let metrics = BTreeSet::from_iter(batch.iter().map(|(_, series)| series.get(NAME)));
        let selection = Selection::new("exemplars")
            .range(seconds(search.start_ms, search.end_ms))
            .filter(field("metric").is_in(metrics))
            .filter(field("series_id").is_in(batch.iter().map(|(id, _)| **id)))
            .select(["series_id", "end_time", "value", "label"].map(field));
        store.rows(selection, &mut |row| {
            let [id, time_us, value, labels] = <[Value; 4]>::try_from(row).map_err(|_| unexpected_row())?;
            let series = id.as_u64().and_then(|id| all.get(&id));
            let (series, time_us) = series.zip(time_us.as_i64()).ok_or_else(unexpected_row)?;
            let labels: BTreeMap<String, String> = match text(labels).as_str() {
                "" => BTreeMap::new(),
                json => serde_json::from_str(json).map_err(|_| unexpected_row())?,
            };
            each(Exemplar {
                series: series.clone(),
                labels: labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect(),
                time_ms: time_us / 1_000,
                // JSON has null for a number that is not finite.
                value: value.as_f64().unwrap_or(f64::NAN),
            })
        })?;
    }
    Ok(())
}

/// Finds the highest latency of each interval, and then a request that has it.
fn slow_requests(
    store: Store<'_>,
    search: &Search<'_>,
    scan: &Scan<'_>,
    each: Each<'_, Exemplar>,
) -> Result<(), Error> {
    let (start_ms, end_ms) = (search.start_ms.max(0), search.end_ms.min(store.now_ms));
    if end_ms < start_ms {
        return Ok(());
    }
    let width = ((end_ms - start_ms) / 1_000 / INTERVALS + 1).min(WIDTH_MAX);
    let rows = |table| scan.filter(Selection::new(table).range(seconds(start_ms, end_ms)));
    let key_count = scan.keys().count();

    let step = Step { width: Duration::from_secs(width.unsigned_abs()), fill: None };
    let maxima = rows(REQUESTS).group_by(scan.keys()).step(step).select([Aggregate::Max("rrt".into())]);
    let mut slowest = BTreeMap::<i64, u64>::new();
    store.rows(maxima, &mut |row| {
        let (keys, [start, latency_us]) = split(row, key_count)?;
        let start = start.as_i64().ok_or_else(unexpected_row)?;
        let latency_us = latency_us.as_f64().unwrap_or(0.0) as u64;
        if latency_us > *slowest.get(&start).unwrap_or(&0) && !scan.series(store, &keys)?.is_empty() {
            slowest.insert(start, latency_us);
        }
        Ok(())
    })?;
    if slowest.is_empty() {
        return Ok(());
    }

    // One list of intervals with their latencies is several times cheaper than a condition for each.
    let number = |value: i64| Expr::from(Literal::from(value));
    let interval = Expr::call("toUInt64", [Expr::call("intDiv", [field("time"), number(width)])]);
    let pair = Expr::call("bitOr", [Expr::call("bitShiftLeft", [interval, number(32)]), field("rrt")]);
    let pairs = slowest.iter().map(|(start, latency_us)| (start / width).unsigned_abs() << 32 | latency_us);
    // The latency picks the observation, whichever side counts.
    let candidates = rows(REQUEST_LOG)
        .filter(field("rrt").is_in(slowest.values().copied()))
        .filter(pair.is_in(pairs))
        .select(scan.keys())
        .select(["time", "end_time", "trace_id", "_id"].map(field));
    store.rows(candidates, &mut |row| {
        let (keys, [time, end_us, trace_id, row_id]) = split(row, key_count)?;
        let (time, end_us) = time.as_i64().zip(end_us.as_i64()).ok_or_else(unexpected_row)?;
        let series = scan.series(store, &keys)?;
        let Some(latency_us) =
            (!series.is_empty()).then(|| slowest.remove(&(time / width * width))).flatten()
        else {
            return Ok(());
        };
        let value = latency_us as f64 / 1e6;
        // Buckets are in ascending order, and the other series have no bound.
        let fits = |series: &Labels| series.get("le").parse().ok().is_none_or(|bound: f64| value <= bound);
        let Some((_, series)) = series.into_iter().find(|(_, series)| fits(series)) else { return Ok(()) };
        let labels = [("row_id", &*text(row_id)), ("trace_id", &*text(trace_id))].into_iter().collect();
        each(Exemplar { series, labels, time_ms: end_us / 1_000, value })
    })
}

/// Splits a row into its first `count` cells, as label values, and the rest.
fn split<const REST: usize>(row: Vec<Value>, count: usize) -> Result<(Vec<String>, [Value; REST]), Error> {
    let mut cells = row.into_iter();
    let keys = cells.by_ref().take(count).map(text).collect();
    Ok((keys, Vec::from_iter(cells).try_into().map_err(|_| unexpected_row())?))
}
