//! The coarse tier of third-party metrics. `summaries` in `metaflow_query` writes and reads it.

use super::{Engine, SAMPLES, Table, rollup::DATABASE};
use crate::column::{Declared, columns};

const SUMMARY: &[Declared] = columns! {
    /// hash of the metric name
    _ => metric_key: U32 Plain, "ZSTD(1)";
    /// the series that the samples belong to
    _ => series_id: U64 Plain, "ZSTD(1)";
    /// first millisecond of the interval
    _ => time: Millis Time;
    /// number of distinct samples and stale markers, which grows when late ones arrive
    _ => version: U32 Plain;
    /// number of samples; 0 if they are not all finite, and cannot be summarized
    _ => sample_count: U32 Plain;
    /// milliseconds from the start of the interval to the first sample
    _ => first_offset: U32 Plain, "ZSTD(1)";
    /// milliseconds to the last sample
    _ => last_offset: U32 Plain, "ZSTD(1)";
    /// milliseconds to the last stale marker, plus 1; 0 if there is none or the samples cannot be summarized
    _ => stale_offset: U32 Plain, "ZSTD(1)";
    /// value of the first sample
    _ => first: F64 Amount, "Delta(8), ZSTD(1)";
    /// value of the last sample
    _ => last: F64 Amount, "Delta(8), ZSTD(1)";
    /// lowest value; infinity if it is the first or last, which saves space for counters
    _ => lowest: F64 Amount;
    /// highest value; negative infinity if it is the first or last
    _ => highest: F64 Amount;
    /// sum of the values
    _ => total: F64 Amount, "Delta(8), ZSTD(1)";
    /// sum of the values that precede a lower one: what a counter lost in resets
    _ => resets: F64 Amount;
};

const DAY: &[Declared] = columns! {
    /// start of the day (UTC)
    _ => time: Seconds Time;
    /// rows that the day had in samples when its summaries were verified; 0 if they do not match
    _ => source_rows: U64 Plain;
    /// hash of the state that the partitions of the samples and summaries had then
    _ => digest: U64 Plain;
};

pub static SUMMARIES: Table = Table {
    database: DATABASE,
    name: "samples.5m",
    family: "summaries",
    doc: "Summaries of the samples of each series, per five minutes.",
    number: 0,
    engine: Engine::VersionedReplacingMergeTree,
    order_by: &["metric_key", "series_id", "time"],
    parts: &[(SUMMARY, 0)],
    indexes: &[],
    metrics: &[],
    ..SAMPLES
};

/// Publishes summaries. Its name sorts before theirs, so a day is withdrawn before a full disk drops them.
pub static DAYS: Table = Table {
    name: "sample_days",
    doc: "The days whose samples are summarized.",
    engine: Engine::ReplacingMergeTree,
    order_by: &["time"],
    parts: &[(DAY, 0)],
    ..SUMMARIES
};
