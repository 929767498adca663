//! Adds up the minutes of each hour and the hours of each day, again whenever one has a new generation.

use anyhow::Result;
use metaflow_schema::{
    rollup::{Period, ROLLUPS, Rollup},
    tables::rollup::MANIFEST,
};
use serde::Deserialize;

use super::{HOUR, MINUTE, progress, rows_disappeared};
use crate::{
    choice::sides::APART_SECONDS,
    sql::{table_name, within},
    store::{Reach, Row, Store, row, rows},
    sums::{add_up_period, copy_period, sources_with_rows},
};

/// Hours, and days, per round.
const PERIODS_MAX: usize = 48;

/// Some minutes of an hour or hours of a day, as one bit each.
type Sources = u64;

/// A period's last publication.
#[derive(Row, Deserialize)]
struct Publication {
    /// For each rollup.
    included: Vec<Sources>,
    /// Those that were computed again since.
    changed: Sources,
}

/// Returns the number of hours that were published, and the second before which all hours and whole days are
/// up to date.
pub(super) async fn compute(store: &impl Store, minutes_until: u32) -> Result<(usize, u32)> {
    // The last minutes may still get other sides.
    let until = minutes_until.saturating_sub(APART_SECONDS + MINUTE) / HOUR * HOUR;
    let (hours, next_hour) = compute_due(store, Period::Hour, until).await?;
    let until = next_hour.unwrap_or(until);
    let (_, next_day) = compute_due(store, Period::Day, until).await?;
    Ok((hours, next_day.unwrap_or(until)))
}

/// Returns the number of periods that were published, and the start of the first that was left for later.
async fn compute_due(store: &impl Store, period: Period, until: u32) -> Result<(usize, Option<u32>)> {
    let (width, source) = (period.seconds(), period.source_seconds());
    let (generation, _) = progress::next_generation(store).await?;
    let sql = format!(
        "SELECT toUInt32(intDiv(toUInt32(time), {width}) * {width}) AS start, \
         sumIf(latest, width = {source}) AS sources \
         FROM (SELECT time, width, max(generation) AS latest, argMax(digest, generation) AS added \
         FROM {} WHERE width IN ({source}, {width}) AND {} GROUP BY time, width) GROUP BY start \
         HAVING sources != 0 AND sources != sumIf(added, width = {width}) ORDER BY start LIMIT {}",
        table_name(&MANIFEST),
        within(&(0..until / width * width)),
        PERIODS_MAX + 1,
    );
    let due: Vec<(u32, u64)> = rows(store, Reach::Server, &sql).await?;
    let (due, later) = due.split_at(due.len().min(PERIODS_MAX));
    let mut lines = String::new();
    for &(start, digest) in due {
        let inputs = add_up(store, period, start, generation).await?;
        lines += &format!("{start}\t{width}\t{generation}\t{inputs:?}\t{digest}\t0\t\t\t[]\n");
    }
    store.insert(&MANIFEST, &lines).await?;
    Ok((due.len(), later.first().map(|(start, _)| *start)))
}

/// Writes a generation of a period, and returns the sources that it includes for each rollup.
///
/// A period outlives its sources. Once some of them have been deleted, it keeps its rows.
async fn add_up(store: &impl Store, period: Period, start: u32, generation: u64) -> Result<Vec<Sources>> {
    let Publication { included, changed } = last_publication(store, period, start).await?;
    let mut inputs = vec![];
    for (at, rollup) in ROLLUPS.iter().enumerate() {
        let (stored, included) =
            (stored_sources(store, rollup, period, start).await?, included.get(at).copied().unwrap_or(0));
        let target = table_name(period.table(rollup));
        if included & !changed & !stored == 0 {
            store.execute(&add_up_period(rollup, period, start, &target, generation)).await?;
            if stored != 0 && stored & !stored_sources(store, rollup, period, start).await? != 0 {
                return Err(rows_disappeared());
            }
            inputs.push(stored);
        } else {
            tracing::warn!(start, table = target, "late rows left out: the period's sources are deleted");
            store.execute(&copy_period(rollup, period, start, &target, generation)).await?;
            inputs.push(included);
        }
    }
    Ok(inputs)
}

async fn stored_sources(store: &impl Store, rollup: &Rollup, period: Period, start: u32) -> Result<Sources> {
    row(store, Reach::Server, &sources_with_rows(rollup, period, start)).await
}

async fn last_publication(store: &impl Store, period: Period, start: u32) -> Result<Publication> {
    let (width, source) = (period.seconds(), period.source_seconds());
    let rows = format!("FROM {} WHERE {}", table_name(&MANIFEST), within(&(start..start + width)));
    let sql = format!(
        "SELECT argMaxIf(inputs, generation, width = {width}) AS included, groupBitOrIf({}, width = {source} \
         AND generation > assumeNotNull((SELECT max(generation) {rows} AND width = {width}))) AS changed \
         {rows}",
        period.source_bit(),
    );
    row(store, Reach::Server, &sql).await
}
