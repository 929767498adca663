//! Deletes the generations that newer ones have replaced, which would otherwise be stored and scanned until
//! they expire.

use anyhow::Result;
use metaflow_schema::{
    rollup::ROLLUPS,
    tables::rollup::{DEPARTURES, MANIFEST},
};
use serde::Deserialize;

use super::{HOUR, MINUTE, RANDOM_BITS};
use crate::{
    sql::{table_name, within},
    store::{Reach, Row, Store, rows},
};

/// A deletion rewrites a partition, which pays only if this share of a day's minutes was computed again.
const SUPERSEDED_SHARE_MIN: f64 = 0.1;

/// The windows of a day, and their latest generations.
#[derive(Row, Deserialize)]
struct Day {
    day: u32,
    minutes: Vec<u32>,
    of_minutes: Vec<u64>,
    hours: Vec<u32>,
    of_hours: Vec<u64>,
    of_day: u64,
}

/// Cleans up the oldest day before `until` that needs it.
pub(super) async fn delete(store: &impl Store, until: u32) -> Result<()> {
    // No query still reads a generation that was replaced an hour ago.
    let sql = format!(
        "SELECT toUInt32(toStartOfDay(time)) AS day, groupArrayIf(toUInt32(time), width = {MINUTE}) AS \
         minutes, groupArrayIf(latest, width = {MINUTE}) AS of_minutes, groupArrayIf(toUInt32(time), width = \
         {HOUR}) AS hours, groupArrayIf(latest, width = {HOUR}) AS of_hours, maxIf(latest, width > {HOUR}) \
         AS of_day FROM (SELECT time, width, count() AS generations, \
         max(generation) AS latest FROM {} WHERE time < toStartOfDay(toDateTime({until}, 'UTC')) \
         GROUP BY time, width) GROUP BY day HAVING avg(generations) > 1 + {SUPERSEDED_SHARE_MIN} AND \
         bitShiftRight(max(latest), {RANDOM_BITS}) < (toUInt64(now()) - {HOUR}) * 1000 ORDER BY day LIMIT 1",
        table_name(&MANIFEST),
    );
    let Some(Day { day, minutes, of_minutes, hours, of_hours, of_day }) =
        rows(store, Reach::Server, &sql).await?.pop()
    else {
        return Ok(());
    };
    let [old_minute, old_hour] = [(minutes, of_minutes), (hours, of_hours)].map(|(windows, latest)| {
        format!(
            "generation < transform(toUInt32(time), CAST({windows:?} AS Array(UInt32)), CAST({latest:?} AS \
                 Array(UInt64)), toUInt64(0))"
        )
    });
    let old_day = format!("generation < {of_day}");
    let old_window =
        format!("multiIf(width = {MINUTE}, {old_minute}, width = {HOUR}, {old_hour}, {old_day})");
    let rollups =
        ROLLUPS.iter().flat_map(|it| [(it.minutes, &old_minute), (it.hours, &old_hour), (it.days, &old_day)]);
    let day = within(&(day..day + 24 * HOUR));
    // The manifest goes last, because it shows that the day is still to be done.
    for (table, condition) in rollups.chain([(&DEPARTURES, &old_minute), (&MANIFEST, &old_window)]) {
        let sql = format!("ALTER TABLE {} DELETE WHERE {day} AND {condition}", table_name(table));
        store.execute(&sql).await?;
    }
    Ok(())
}
