//! Adds up the minutes of each hour, again whenever one of them has a new generation.

use metaflow_query::rollup::{add_up_hours, sides::APART_SECONDS, table_name, within};
use metaflow_schema::{rollup::ROLLUPS, tables::rollup::MANIFEST};

use super::{Error, HOUR, MINUTE, Store, number, row};

/// Hours per round.
const HOURS_MAX: usize = 48;

/// Returns the number of hours that were published, and the second before which all are up to date.
pub(super) async fn compute(store: &Store, minutes_until: u32) -> Result<(usize, u32), Error> {
    // The last minutes may still get other sides.
    let until = minutes_until.saturating_sub(APART_SECONDS + MINUTE) / HOUR * HOUR;
    let (generation, _) = store.next_generation().await?;
    let sql = format!(
        "SELECT toUInt32(toStartOfHour(time)) AS hour, sumIf(latest, width = {MINUTE}) AS minutes FROM (\
         SELECT time, width, max(generation) AS latest, argMax(digest, generation) AS added FROM {} WHERE {} \
         GROUP BY time, width) GROUP BY hour HAVING minutes != 0 AND minutes != sumIf(added, width = {HOUR}) \
         ORDER BY hour LIMIT {}",
        table_name(&MANIFEST),
        within(&(0..until)),
        HOURS_MAX + 1,
    );
    let parse = |cells| row(cells).and_then(|[hour, digest]| Ok((number(&hour)?, number(&digest)?)));
    let due: Vec<(u32, u64)> = store.rows(&sql).await?.into_iter().map(parse).collect::<Result<_, _>>()?;
    let (due, later) = due.split_at(due.len().min(HOURS_MAX));
    for (hour, _) in due {
        for rollup in &ROLLUPS {
            let target = store.local_name(rollup.hours);
            store.insert_selected(&add_up_hours(rollup, &target, &(*hour..hour + HOUR), generation)).await?;
        }
    }
    let lines = due.iter().map(|(hour, digest)| format!("{hour}\t{HOUR}\t{generation}\t[]\t{digest}\t0\n"));
    store.insert_lines(&MANIFEST, lines.collect()).await?;
    Ok((due.len(), later.first().map_or(until, |(hour, _)| *hour)))
}
