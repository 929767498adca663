//! Finds the rows behind a hexadecimal trace ID, as searches return it: one that was sent, with or without
//! leading zeros, or one that stands for a row.

use std::collections::BTreeSet;

use metaflow_otlp::ids;
use metaflow_query::selection::{Predicate, Selection, TimeRange, field};

use super::{Error, Querier, QueryBackend, ROW_SECONDS_MAX, Seed, TimeSpan, Trace, find};

/// The trace with this ID, which is empty if there is none. An open range covers the whole retention.
pub async fn find_by_id(
    querier: &Querier<impl QueryBackend>,
    text: &str,
    range: TimeRange,
    now: u32,
) -> Result<Trace, Error> {
    let Some(id) = ids::parse(text) else { return Ok(Trace::default()) };
    let (spellings, range) = match marked_row(querier, id, now).await? {
        Some((row_id, trace_id, time)) if trace_id.is_empty() => {
            return find(querier, &Seed::parse(&row_id)?, TimeSpan { from: time, to: time + 1 }, now).await;
        }
        Some((_, trace_id, _)) => (BTreeSet::from([trace_id]), TimeRange::default()),
        None => (ids::spellings(text), range),
    };
    let rows = locate(querier, field("trace_id").is_in(spellings), range, now).await?;
    let times = || rows.iter().map(|(.., time)| *time);
    let Some(((_, id, _), (from, last))) = rows.first().zip(times().min().zip(times().max())) else {
        return Ok(Trace::default());
    };
    find(querier, &Seed::TraceId(id.clone()), TimeSpan { from, to: last + 1 }, now).await
}

/// The row that an ID stands for. One in 65,536 random IDs also has the marker.
async fn marked_row(
    querier: &Querier<impl QueryBackend>,
    id: u128,
    now: u32,
) -> Result<Option<Located>, Error> {
    let Some(start_us) = ids::marked_start_us(id) else { return Ok(None) };
    let second = start_us / 1_000_000;
    for range in [TimeRange::between(second, second + ROW_SECONDS_MAX), TimeRange::since(second)] {
        let rows = locate(querier, field("start_time").equals(start_us), range, now).await?;
        if let Some(row) = rows.into_iter().find(|(row_id, ..)| ids::of_row(row_id) == id) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

async fn locate(
    querier: &Querier<impl QueryBackend>,
    filter: Predicate,
    range: TimeRange,
    now: u32,
) -> Result<Vec<Located>, Error> {
    let mut rows = vec![];
    for (table, row_id) in
        [("spans", metaflow_query::selection::span_row_id()), ("l7_flow_log", field("_id"))]
    {
        let selection = Selection::new(table).range(range).filter(filter.clone());
        rows.extend(
            querier
                .select_all::<Located>(selection.select([row_id, field("trace_id"), field("time")]), now)
                .await?,
        );
    }
    Ok(rows)
}

/// A row's ID, trace ID and time.
type Located = (String, String, u64);
