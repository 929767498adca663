//! Compiles an operator's request to delete rows.
//!
//! A filter may look up names on all shards, which a mutation cannot. So one statement finds the *keys* of
//! the matching rows, and the mutations only compare keys.

mod erasure;

use std::ops::Range;

use metaflow_counting::sql::within;
use metaflow_schema::{
    Table,
    enums::ObservationPoint,
    tables::{EXEMPLARS, L7_FLOW_LOG, SAMPLES, SERIES, SPANS, summaries::SUMMARIES},
};

use crate::{
    error::Error,
    plan,
    request::Request,
    selection::{Selection, TimeRange},
};
pub use erasure::{ERASED, Erasure, SPAN_METRICS, SPAN_NAME_KEY};

const DAY: u32 = 86_400;
const SUMMARY_SECONDS: u32 = 300;

/// What can be deleted, and the table whose tags its filter uses.
pub const SIGNALS: [(&str, &str); 9] = [
    ("requests", "l7_flow_log"),
    ("flows", "l4_flow_log"),
    ("spans", "spans"),
    ("logs", "logs"),
    ("samples", "series"),
    ("profiles", "in_process"),
    ("file-events", "file_event"),
    ("process-events", "process_event"),
    ("devices", "device"),
];

/// The statements that delete some rows.
#[derive(Debug, Clone)]
pub struct Deletion {
    /// A query for one `UInt64` per matching row, or for samples per series.
    pub keys: String,
    pub targets: Vec<Target>,
}

/// The rows of a table that are deleted if they have one of the keys.
#[derive(Debug, Clone)]
pub struct Target {
    pub table: &'static Table,
    pub key: String,
    pub condition: String,
    /// Tables with the same key. A row stays if one of them has its key on its day, within `condition`.
    pub kept_by: Vec<&'static Table>,
}

impl Deletion {
    /// `filter` is a SQL condition on the tags that rows are stored with, and `seconds` is not empty.
    pub fn compile(
        signal: &str,
        filter: Option<&str>,
        seconds: Range<u32>,
        request: &Request<'_>,
    ) -> Result<Self, Error> {
        let Some((_, table)) = SIGNALS.into_iter().find(|(name, _)| *name == signal) else {
            let names = SIGNALS.map(|(name, _)| name).join(", ");
            return Err(
                Error::new(format!("{signal:?} cannot be deleted")).hint(format!("choose one of {names}"))
            );
        };
        let Range { start, end } = seconds;
        let range = TimeRange::between(start.into(), end.saturating_sub(1).into());
        let selection = Selection::new(table).range(range).stored_tags();
        let selection =
            filter.into_iter().try_fold(selection, |it, filter| it.sql_filter(filter, request))?;
        let (table, keys) = plan::row_keys(selection, request, key)?;
        let target = |table, key: &str, seconds| Target {
            table,
            key: key.to_owned(),
            condition: within(&seconds),
            kept_by: vec![],
        };
        let targets = if std::ptr::eq(table, &SERIES) {
            // Summaries that are only partly in the range are computed again. Series are kept by day.
            let summaries = start - start % SUMMARY_SECONDS..end;
            let days = target(&SERIES, "series_id", start - start % DAY..end.next_multiple_of(DAY));
            let tables = [(&SAMPLES, start..end), (&EXEMPLARS, start..end), (&SUMMARIES, summaries)];
            let samples = tables.map(|(table, seconds)| target(table, "series_id", seconds));
            samples.into_iter().chain([Target { kept_by: vec![&SAMPLES, &SUMMARIES], ..days }]).collect()
        } else if std::ptr::eq(table, &SPANS) {
            // A span's row in the request log has the span's key, and may have its other end's time.
            let mut copies =
                target(&L7_FLOW_LOG, "flow_id", start.saturating_sub(DAY)..end.saturating_add(DAY));
            copies.condition += &format!(" AND observation_point >= {}", ObservationPoint::ClientApp as u8);
            vec![target(table, "span_key", start..end), copies]
        } else {
            vec![target(table, &key(table), start..end)]
        };
        Ok(Self { keys, targets })
    }
}

/// Rows with the same key all match a filter, or none does.
fn key(table: &Table) -> String {
    if std::ptr::eq(table, &SERIES) {
        "series_id".to_owned()
    } else if std::ptr::eq(table, &SPANS) {
        "span_key".to_owned()
    } else {
        // Unlike the faster hashes, this one cannot be made to collide by whoever sent a row.
        let columns: Vec<_> = table.columns().iter().map(|column| format!("`{}`", column.name)).collect();
        format!("sipHash64(toString(({})))", columns.join(", "))
    }
}
