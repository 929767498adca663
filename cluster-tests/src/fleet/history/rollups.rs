//! Ages the rollups by repeating what the job has computed for the fleet's first minutes.
//!
//! Hours reach back 30 days, and minutes one day. All their rows would take longer to generate than the rest
//! of the fleet, so a window is complete only where a page about all services reads it. Elsewhere, it has the
//! rows by service, and the others only for the first services.

use std::ops::Range;

use metaflow_counting::{
    sql::{table_name, within},
    sums::add_up_period,
};
use metaflow_schema::{
    Table,
    rollup::{COUNTED_TABLES, Level, Period, ROLLUPS},
    tables::rollup::MANIFEST,
};

use super::DAY;
use crate::fleet::{Size, size::PODS_MAX, sql::Insert, traffic::Traffic};

/// The length of the pattern that is repeated. It ends before an agent's gap.
pub(in crate::fleet) const PATTERN_SECONDS: u32 = 240;
const HOUR: u32 = 3_600;
const DAYS: u32 = 30;
/// The services that have all rows in all windows.
const DETAILED_SERVICES: u32 = Size::TINY.services;
/// Lower than those of the job, which adds up an hour again only if its minutes' generations have changed.
const GENERATION: u64 = 1;

/// Some rows of a table, which are copied into the past.
struct Pattern {
    table: &'static Table,
    condition: String,
    seconds: Range<u32>,
    /// The time that the copies fill.
    since: u32,
    /// The recent copies are complete from this time on.
    complete_since: u32,
}

/// The condition for the published rows of some minutes.
pub(in crate::fleet) fn published(seconds: &Range<u32>) -> String {
    let (manifest, range) = (table_name(&MANIFEST), within(seconds));
    format!(
        "{range} AND (time, generation) IN \
         (SELECT time, max(generation) FROM {manifest} WHERE width = 60 AND {range} GROUP BY time)"
    )
}

/// SQL for the number of the pod in a row by instance.
pub(super) fn pod_number() -> String {
    format!("toUInt32(toUInt128(ip_1) % {PODS_MAX})")
}

/// An insert of a table's own columns, except for those that `replace` has another value for.
pub(super) fn copy(table: &Table, replace: impl Fn(&str) -> Option<String>) -> Insert {
    table.columns().iter().fold(Insert::default(), |insert, column| {
        insert.set(&column.name, replace(&column.name).unwrap_or_else(|| column.name.clone()))
    })
}

/// The statements that fill the time before the first request. Each stage reads what the previous one has
/// written.
pub(in crate::fleet) fn stages(traffic: Traffic) -> Vec<Vec<String>> {
    let first_second = traffic.first_second;
    let (last_hour, yesterday) = (first_second / HOUR * HOUR - HOUR, first_second / DAY * DAY - DAY);
    let (minutes_since, since) = (last_hour - DAY, yesterday + DAY - DAYS * DAY);
    let mut statements = vec![publish(first_second, 60, &(minutes_since..first_second), 0)];
    for rollup in &ROLLUPS {
        let seconds = first_second..first_second + PATTERN_SECONDS;
        let (table, condition) = (rollup.minutes, published(&seconds));
        let pattern = Pattern { table, condition, seconds, since: minutes_since, complete_since: last_hour };
        statements.extend(pattern.repeat(traffic, since));
    }
    let mut stages = vec![statements];
    for (period, last, complete_since) in
        [(Period::Hour, last_hour, yesterday), (Period::Day, yesterday, since)]
    {
        let width = period.seconds();
        let digest = u64::from(width / period.source_seconds()) * GENERATION;
        let mut sums = vec![];
        let mut copies = vec![publish(first_second, width, &(since..last + width), digest)];
        for rollup in &ROLLUPS {
            let (table, condition) = (period.table(rollup), format!("time = {last}"));
            sums.push(add_up_period(rollup, period, last, &table_name(table), GENERATION));
            let pattern = Pattern { table, condition, seconds: last..last + width, since, complete_since };
            copies.extend(pattern.repeat(traffic, since));
        }
        stages.extend([sums, copies]);
    }
    stages
}

/// Publishes the windows of a range, with what the job has found in the first minute.
fn publish(first_second: u32, width: u32, range: &Range<u32>, digest: u64) -> String {
    let (manifest, findings) = (table_name(&MANIFEST), "span_kinds, stand_ins, nameable_links");
    format!(
        "INSERT INTO {manifest} (time, width, generation, digest, inputs, {findings}) \
         SELECT {} + number * {width}, {width}, {GENERATION}, {digest}, {:?}, {findings} \
         FROM numbers({}) AS windows CROSS JOIN (SELECT {findings} FROM {manifest} \
         WHERE width = 60 AND time = {first_second} ORDER BY generation DESC LIMIT 1) AS found",
        range.start,
        [0; COUNTED_TABLES.len()],
        (range.end - range.start) / width
    )
}

impl Pattern {
    /// The statements for the complete copies and for the others. Each copy has the pods of its day. The
    /// longest range starts on `first_day`, whose hours it reads.
    fn repeat(&self, Traffic { size, first_second }: Traffic, first_day: u32) -> [String; 2] {
        let Self { table, condition, seconds, since, complete_since } = self;
        let (name, pod, length) = (table_name(table), pod_number(), seconds.end - seconds.start);
        let detailed = format!(
            "(SELECT auto_service_id_1 FROM {name} WHERE {condition} AND level = {} \
             AND {pod} BETWEEN 1 AND {})",
            Level::Instance as u8,
            DETAILED_SERVICES * size.pods_per_service
        );
        let is_kept = format!(
            "(level = {} OR auto_service_id_1 IN {detailed} OR auto_service_id_0 IN {detailed})",
            Level::Service as u8
        );
        let is_complete =
            format!("({0} - shift > {complete_since} OR {0} - shift <= {1})", seconds.end, first_day + DAY);
        [(is_complete.clone(), "1"), (format!("NOT {is_complete}"), is_kept.as_str())].map(
            |(copies, rows)| {
                let insert = copy(table, |column| match column {
                    "generation" => Some(GENERATION.to_string()),
                    "time" | "first_time" | "last_time" => Some(format!("{column} - shift")),
                    "pod_id_1" | "auto_instance_id_1" => {
                        Some(format!("if(pod_id_1 = 0 OR age = 0, {column}, {pod} + age * {})", size.pods()))
                    }
                    _ => None,
                });
                let source = format!(
                    "(SELECT number * {length} AS shift FROM numbers(1, {}) WHERE {copies}) AS shifts \
                 CROSS JOIN (SELECT * FROM {name} WHERE {condition} AND {rows}) AS pattern \
                 WHERE time - shift >= {since}",
                    (seconds.start - since).div_ceil(length)
                );
                let age =
                    format!("toUInt32(greatest(intDiv({first_second} + shift - toUInt32(time), {DAY}), 0))");
                insert.into_sql(&name, &format!("{age} AS age"), &source)
            },
        )
    }
}
