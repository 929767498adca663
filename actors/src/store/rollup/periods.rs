//! Adds up the minutes of each hour, again whenever one of them has a new generation.

use metaflow_query::rollup::{
    add_up_hours, copy_hours, minutes_with_rows, sides::APART_SECONDS, table_name, within,
};
use metaflow_schema::{rollup::ROLLUPS, tables::rollup::MANIFEST};

use super::{Error, HOUR, MINUTE, Store, number, row};

/// Hours per round.
const HOURS_MAX: usize = 48;

/// Some minutes of an hour, as one bit each.
type Minutes = u64;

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
    let mut lines = String::new();
    for &(hour, digest) in due {
        let inputs = add_up(store, hour, generation).await?;
        lines += &format!("{hour}\t{HOUR}\t{generation}\t{inputs:?}\t{digest}\t0\n");
    }
    store.insert_lines(&MANIFEST, lines).await?;
    Ok((due.len(), later.first().map_or(until, |(hour, _)| *hour)))
}

/// Writes a generation of an hour, and returns the minutes that it includes for each rollup.
///
/// An hour outlives its minutes. Once some of them have been deleted, it keeps its rows.
async fn add_up(store: &Store, hour: u32, generation: u64) -> Result<Vec<Minutes>, Error> {
    let (range, mut inputs) = (hour..hour + HOUR, vec![]);
    let (included, changed) = last_publication(store, hour).await?;
    for (at, rollup) in ROLLUPS.iter().enumerate() {
        let [stored] = row(store.rows(&minutes_with_rows(rollup, &range)).await?.pop().unwrap_or_default())?;
        let (stored, included) = (number::<Minutes>(&stored)?, included.get(at).copied().unwrap_or(0));
        let target = store.local_name(rollup.hours);
        if included & !changed & !stored == 0 {
            store.insert_selected(&add_up_hours(rollup, &target, &range, generation)).await?;
            inputs.push(stored);
        } else {
            tracing::warn!(
                hour,
                table = rollup.hours.name,
                "late rows left out: the hour's minutes are deleted"
            );
            store.insert_selected(&copy_hours(rollup, &target, &range, generation)).await?;
            inputs.push(included);
        }
    }
    Ok(inputs)
}

/// The minutes that an hour includes for each rollup, and those that were computed again since.
async fn last_publication(store: &Store, hour: u32) -> Result<(Vec<Minutes>, Minutes), Error> {
    let rows = format!("FROM {} WHERE {}", table_name(&MANIFEST), within(&(hour..hour + HOUR)));
    let sql = format!(
        "SELECT arrayStringConcat(argMaxIf(inputs, generation, width = {HOUR}), ' '), \
         groupBitOrIf(bitShiftLeft(toUInt64(1), toMinute(time)), \
         generation > (SELECT max(generation) {rows} AND width = {HOUR})) {rows}"
    );
    let [included, changed] = row(store.rows(&sql).await?.pop().unwrap_or_default())?;
    Ok((included.split_whitespace().map(number).collect::<Result<_, _>>()?, number(&changed)?))
}
