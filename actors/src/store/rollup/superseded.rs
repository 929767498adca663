//! Deletes the generations that newer ones have replaced, which would otherwise be stored and scanned until
//! they expire.

use metaflow_query::rollup::{table_name, within};
use metaflow_schema::{
    rollup::ROLLUPS,
    tables::rollup::{DEPARTURES, MANIFEST},
};

use super::{Error, HOUR, MINUTE, RANDOM_BITS, Store, number, qualified, row};

/// A deletion rewrites a partition, which pays only if this share of a day's minutes was computed again.
const SUPERSEDED_SHARE_MIN: f64 = 0.1;

/// Cleans up the oldest day before `until` that needs it.
pub(super) async fn delete(store: &Store, until: u32) -> Result<(), Error> {
    // No query still reads a generation that was replaced an hour ago.
    let sql = format!(
        "SELECT toUInt32(toStartOfDay(time)) AS day, groupArrayIf(toUInt32(time), width = {MINUTE}), \
         groupArrayIf(latest, width = {MINUTE}), groupArrayIf(toUInt32(time), width = {HOUR}), \
         groupArrayIf(latest, width = {HOUR}), maxIf(latest, width > {HOUR}) \
         FROM (SELECT time, width, count() AS generations, \
         max(generation) AS latest FROM {} WHERE time < toStartOfDay(toDateTime({until}, 'UTC')) \
         GROUP BY time, width) GROUP BY day HAVING avg(generations) > 1 + {SUPERSEDED_SHARE_MIN} AND \
         bitShiftRight(max(latest), {RANDOM_BITS}) < (toUInt64(now()) - {HOUR}) * 1000 ORDER BY day LIMIT 1",
        table_name(&MANIFEST),
    );
    let Some(cells) = store.rows(&sql).await?.pop() else { return Ok(()) };
    let [day, minutes, of_minutes, hours, of_hours, of_day] = row(cells)?;
    let [old_minute, old_hour] = [(minutes, of_minutes), (hours, of_hours)].map(|(windows, latest)| {
        format!(
            "generation < transform(toUInt32(time), CAST({windows} AS Array(UInt32)), CAST({latest} AS \
                 Array(UInt64)), toUInt64(0))"
        )
    });
    let old_day = format!("generation < {of_day}");
    let old_window =
        format!("multiIf(width = {MINUTE}, {old_minute}, width = {HOUR}, {old_hour}, {old_day})");
    let rollups =
        ROLLUPS.iter().flat_map(|it| [(it.minutes, &old_minute), (it.hours, &old_hour), (it.days, &old_day)]);
    let day = number::<u32>(&day).map(|start| within(&(start..start + 24 * HOUR)))?;
    // The manifest goes last, because it shows that the day is still to be done.
    for (table, condition) in rollups.chain([(&DEPARTURES, &old_minute), (&MANIFEST, &old_window)]) {
        let sql = format!("ALTER TABLE {} DELETE WHERE {day} AND {condition}", qualified(table));
        store.execute(&sql, &[]).await?;
    }
    Ok(())
}
