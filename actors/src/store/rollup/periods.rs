//! Adds up the minutes of each hour and the hours of each day, again whenever one has a new generation.

use metaflow_query::rollup::{
    add_up_period, copy_period, sides::APART_SECONDS, sources_with_rows, table_name, within,
};
use metaflow_schema::{
    rollup::{Period, ROLLUPS, Rollup},
    tables::rollup::MANIFEST,
};

use super::{Error, HOUR, MINUTE, Store, number, qualified, row, rows_disappeared};

/// Hours, and days, per round.
const PERIODS_MAX: usize = 48;

/// Some minutes of an hour or hours of a day, as one bit each.
type Sources = u64;

/// Returns the number of hours that were published, and the second before which all hours and whole days are
/// up to date.
pub(super) async fn compute(store: &Store, minutes_until: u32) -> Result<(usize, u32), Error> {
    // The last minutes may still get other sides.
    let until = minutes_until.saturating_sub(APART_SECONDS + MINUTE) / HOUR * HOUR;
    let (hours, next_hour) = compute_due(store, Period::Hour, until).await?;
    let until = next_hour.unwrap_or(until);
    let (_, next_day) = compute_due(store, Period::Day, until).await?;
    Ok((hours, next_day.unwrap_or(until)))
}

/// Returns the number of periods that were published, and the start of the first that was left for later.
async fn compute_due(store: &Store, period: Period, until: u32) -> Result<(usize, Option<u32>), Error> {
    let (width, source) = (period.seconds(), period.source_seconds());
    let (generation, _) = store.next_generation().await?;
    let sql = format!(
        "SELECT intDiv(toUInt32(time), {width}) * {width} AS start, sumIf(latest, width = {source}) AS \
         sources FROM (SELECT time, width, max(generation) AS latest, argMax(digest, generation) AS added \
         FROM {} WHERE width IN ({source}, {width}) AND {} GROUP BY time, width) GROUP BY start \
         HAVING sources != 0 AND sources != sumIf(added, width = {width}) ORDER BY start LIMIT {}",
        table_name(&MANIFEST),
        within(&(0..until / width * width)),
        PERIODS_MAX + 1,
    );
    let parse = |cells| row(cells).and_then(|[start, digest]| Ok((number(&start)?, number(&digest)?)));
    let due: Vec<(u32, u64)> = store.rows(&sql).await?.into_iter().map(parse).collect::<Result<_, _>>()?;
    let (due, later) = due.split_at(due.len().min(PERIODS_MAX));
    let mut lines = String::new();
    for &(start, digest) in due {
        let inputs = add_up(store, period, start, generation).await?;
        lines += &format!("{start}\t{width}\t{generation}\t{inputs:?}\t{digest}\t0\t\t\t[]\n");
    }
    store.insert_lines(&MANIFEST, lines).await?;
    Ok((due.len(), later.first().map(|(start, _)| *start)))
}

/// Writes a generation of a period, and returns the sources that it includes for each rollup.
///
/// A period outlives its sources. Once some of them have been deleted, it keeps its rows.
async fn add_up(store: &Store, period: Period, start: u32, generation: u64) -> Result<Vec<Sources>, Error> {
    let (included, changed) = last_publication(store, period, start).await?;
    let mut inputs = vec![];
    for (at, rollup) in ROLLUPS.iter().enumerate() {
        let (stored, included) =
            (stored_sources(store, rollup, period, start).await?, included.get(at).copied().unwrap_or(0));
        let target = qualified(period.table(rollup));
        if included & !changed & !stored == 0 {
            store.insert_selected(&add_up_period(rollup, period, start, &target, generation)).await?;
            if stored != 0 && stored & !stored_sources(store, rollup, period, start).await? != 0 {
                return Err(rows_disappeared());
            }
            inputs.push(stored);
        } else {
            tracing::warn!(start, table = target, "late rows left out: the period's sources are deleted");
            store.insert_selected(&copy_period(rollup, period, start, &target, generation)).await?;
            inputs.push(included);
        }
    }
    Ok(inputs)
}

async fn stored_sources(
    store: &Store,
    rollup: &Rollup,
    period: Period,
    start: u32,
) -> Result<Sources, Error> {
    let [stored] =
        row(store.rows(&sources_with_rows(rollup, period, start)).await?.pop().unwrap_or_default())?;
    number(&stored)
}

/// The sources that a period includes for each rollup, and those that were computed again since.
async fn last_publication(
    store: &Store,
    period: Period,
    start: u32,
) -> Result<(Vec<Sources>, Sources), Error> {
    let (width, source) = (period.seconds(), period.source_seconds());
    let rows = format!("FROM {} WHERE {}", table_name(&MANIFEST), within(&(start..start + width)));
    let sql = format!(
        "SELECT arrayStringConcat(argMaxIf(inputs, generation, width = {width}), ' '), groupBitOrIf({}, \
         width = {source} AND generation > (SELECT max(generation) {rows} AND width = {width})) {rows}",
        period.source_bit(),
    );
    let [included, changed] = row(store.rows(&sql).await?.pop().unwrap_or_default())?;
    Ok((included.split_whitespace().map(number).collect::<Result<_, _>>()?, number(&changed)?))
}
