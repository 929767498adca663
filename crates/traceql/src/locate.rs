//! Finds the rows behind a hexadecimal trace ID, which is all that Tempo's API can carry.

use std::collections::BTreeSet;

use metaflow_otlp::ids::{marked_start_us, of_row, parse};
use metaflow_query::language::{Backend, Error, text, unexpected_row};
use metaflow_query::selection::{Predicate, Selection, TimeRange, field};
use serde_json::Value;

use crate::view::View;

/// How long after its start a row is searched for, as in trace assembly.
const ROW_SECONDS_MAX: u64 = 600;

/// Where trace assembly can start.
#[derive(Debug, PartialEq, Eq)]
pub struct Location {
    /// A trace ID as it is stored, or a row ID.
    pub seed: String,
    /// The Unix seconds between which the rows that were found ended.
    pub first: u64,
    pub last: u64,
}

/// Finds a trace. An open range covers the whole retention.
pub fn locate(backend: &dyn Backend, text: &str, range: TimeRange) -> Result<Option<Location>, Error> {
    let id =
        parse(text).ok_or_else(|| Error::Invalid("a trace ID has 1 to 32 hexadecimal digits".to_owned()))?;
    let mut spellings = BTreeSet::from([format!("{id:032x}"), format!("{id:016x}"), format!("{id:x}")]);
    spellings.insert(text.to_owned());
    let mut range = range;
    if let Some(start_us) = marked_start_us(id) {
        let second = start_us / 1_000_000;
        let around = TimeRange::between(second, second + ROW_SECONDS_MAX);
        let rows = find(backend, field("start_time").equals(start_us), around)?;
        match rows.into_iter().find(|(row_id, ..)| of_row(row_id) == id) {
            Some((seed, trace_id, time)) if trace_id.is_empty() => {
                return Ok(Some(Location { seed, first: time, last: time + 1 }));
            }
            Some((_, trace_id, _)) => (spellings, range) = ([trace_id].into(), TimeRange::default()),
            // One in 65,536 random IDs also has the marker.
            None => {}
        }
    }
    let rows = find(backend, field("trace_id").is_in(spellings), range)?;
    let times = || rows.iter().map(|(.., time)| *time);
    let found = rows.first().zip(times().min().zip(times().max()));
    Ok(found.map(|((_, seed, _), (first, last))| Location { seed: seed.clone(), first, last: last + 1 }))
}

/// The row ID, trace ID and time of matching rows.
fn find(
    backend: &dyn Backend,
    filter: Predicate,
    range: TimeRange,
) -> Result<Vec<(String, String, u64)>, Error> {
    let mut rows = vec![];
    // Both tables are read whole, whatever the side of a row.
    for view in [View::Spans, View::Servers] {
        let selection = Selection::new(view.table()).range(range).filter(filter.clone());
        backend.rows(selection.select([view.row_id(), field("trace_id"), field("time")]), &mut |row| {
            let [row_id, trace_id, time] = <[Value; 3]>::try_from(row).map_err(|_| unexpected_row())?;
            rows.push((text(row_id), text(trace_id), time.as_u64().ok_or_else(unexpected_row)?));
            Ok(())
        })?;
    }
    Ok(rows)
}
