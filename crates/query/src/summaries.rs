//! The statements of the coarse tier, which summarizes the samples of each series per five minutes.
//!
//! Like a range in PromQL, an interval includes its end and not its start. Hours are summarized separately,
//! so a sample exactly on the hour has a summary of its own. `docs/design/queries.md` describes the whole.

use std::ops::Range;

use metaflow_counting::sql::table_name;
use metaflow_schema::tables::{
    SAMPLES,
    summaries::{DAYS, SUMMARIES},
    telemetry::STALE_MARKER_BITS,
};

use crate::{request::ROWS_MAX, statement::Statement};

pub const INTERVAL_MS: i64 = 300_000;

/// What to read from summaries, in addition to the times and number of their samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Statistic {
    /// The last value, the first value, and what a counter lost in resets between them.
    Change,
    Last,
    Min,
    Max,
    Sum,
}

/// Summarizes whole hours. `samples` and `summaries` name the tables of one store.
pub fn insert(samples: &str, summaries: &str, hours_ms: &Range<i64>) -> String {
    let is_stale = format!("reinterpretAsUInt64(value) = {STALE_MARKER_BITS}");
    let groups = format!(
        "WITH toUnixTimestamp64Milli(time) AS ms SELECT metric_key, series_id, \
         if(ms % 3600000 = 0, ms, ms - (ms - 1) % {INTERVAL_MS}) AS start, count() AS version, \
         maxIf(ms - start + 1, {is_stale}) AS stale, \
         groupArrayIf(toUInt32(ms - start), NOT {is_stale}) AS offsets, \
         arraySort((v, o) -> o, groupArrayIf(value, NOT {is_stale}), offsets) AS vs \
         FROM {samples} FINAL WHERE {} GROUP BY metric_key, series_id, start",
        within(hours_ms)
    );
    format!(
        "INSERT INTO {summaries} (metric_key, series_id, time, version, sample_count, first_offset, \
         last_offset, stale_offset, first, last, lowest, highest, total, resets) \
         SELECT metric_key, series_id, fromUnixTimestamp64Milli(start), version, \
         length(vs) * isFinite(total), arrayMin(offsets), arrayMax(offsets), stale * isFinite(total), \
         vs[1] AS first, vs[-1] AS last, if(arrayMin(vs) < least(first, last), arrayMin(vs), inf), \
         if(arrayMax(vs) > greatest(first, last), arrayMax(vs), -inf), arrayReduce('sumKahan', vs) AS total, \
         arraySum((old, new) -> if(new < old, old, 0), arrayPopBack(vs), arrayPopFront(vs)) FROM ({groups})"
    )
}

/// Lists the hours of one store whose summaries are out of date: the first millisecond of each, its number of
/// distinct samples, and the number that is summarized.
pub fn differing_hours(samples: &str, summaries: &str, range_ms: &Range<i64>) -> String {
    let hour = "toInt64(toStartOfHour(time)) * 1000 AS hour";
    let rows = format!("FINAL WHERE {} GROUP BY hour", within(range_ms));
    format!(
        "SELECT hour, sum(stored), sum(summarized) FROM (\
         SELECT {hour}, count() AS stored, 0 AS summarized FROM {samples} {rows} UNION ALL \
         SELECT {hour}, 0, sum(version) FROM {summaries} {rows}) \
         GROUP BY hour HAVING sum(stored) != sum(summarized) ORDER BY hour"
    )
}

/// Lists the days that have samples or summaries, in order: the first millisecond of each, and 1 if its
/// summaries are complete in all stores. ClickHouse counts the rows of a partition without reading them.
pub fn days() -> Statement {
    let sql = format!(
        "SELECT toInt64(day) * 1000, sum(stored) = sum(verified) AND sum(stored) > 0 FROM (\
         SELECT toStartOfDay(time) AS day, count() AS stored, 0 AS verified FROM {} GROUP BY day UNION ALL \
         SELECT time, 0, source_rows FROM {} FINAL) GROUP BY day ORDER BY day",
        table_name(&SAMPLES),
        table_name(&DAYS),
    );
    Statement::new(sql, vec![], ROWS_MAX)
}

/// Lists up to [`ROWS_MAX`] summaries, in no order: the series ID, the interval's first millisecond, the
/// offsets of the first sample, last sample and stale marker, the number of samples, and the statistic.
pub fn select(
    metric_keys: impl IntoIterator<Item = u64>,
    series_ids: impl IntoIterator<Item = u64>,
    range_ms: &Range<i64>,
    statistic: Statistic,
) -> Statement {
    let values = match statistic {
        Statistic::Change => "last, first, resets",
        Statistic::Last => "last",
        Statistic::Min => "least(first, last, lowest)",
        Statistic::Max => "greatest(first, last, highest)",
        Statistic::Sum => "total",
    };
    let sql = format!(
        "SELECT series_id, toUnixTimestamp64Milli(time), first_offset, last_offset, stale_offset, \
         sample_count, {values} FROM {} FINAL WHERE metric_key IN {} AND series_id IN {} AND {} \
         LIMIT {ROWS_MAX}",
        table_name(&SUMMARIES),
        array(metric_keys),
        array(series_ids),
        within(range_ms),
    );
    Statement::new(sql, vec![], ROWS_MAX)
}

/// ClickHouse analyzes one string much faster than a list of numbers.
fn array(numbers: impl IntoIterator<Item = u64>) -> String {
    format!("CAST('{:?}', 'Array(UInt64)')", Vec::from_iter(numbers))
}

fn within(Range { start, end }: &Range<i64>) -> String {
    let time = |ms| format!("fromUnixTimestamp64Milli(toInt64({ms}), 'UTC')");
    format!("time >= {} AND time < {}", time(start), time(end))
}
