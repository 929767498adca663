//! Decides provisionally what counts in the minutes that have not closed.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use metaflow_schema::{
    Table,
    rollup::{COUNTED_TABLES, INPUT_TABLES, ROLLUPS},
    tables::rollup::OPEN_MINUTES,
};
use tokio::task::spawn_blocking;

use super::{Inputs, MINUTE, findings, index, progress, schedule};
use crate::{
    choice::open::{Link, choose, unusual_servers},
    rules::{
        Generations, Links,
        findings::Findings,
        open::{select_links, select_unusual_links},
    },
    sql::seconds,
    store::{LinkQuery, Store},
    view::Progress,
};

/// The source of the row with the findings.
const FINDINGS: u32 = 0;

/// What a process has last written.
#[derive(Debug, Default)]
pub struct Decided {
    start: u32,
    inputs: Inputs,
    /// The cells that were written for each source, after its version.
    cells: BTreeMap<u32, String>,
}

/// Decides for the open minutes, up to a Unix second and for any rows after it. Without other rows than
/// `known` has seen, it only counts them.
pub async fn decide(store: &impl Store, known: Option<Decided>, until: u32) -> Result<Decided> {
    let (version, progress) = progress::next_generation(store).await?;
    // The minutes of a backlog follow the decisions for the latest ones.
    let earliest = (until / MINUTE * MINUTE).saturating_sub(Progress::LAG_SECONDS_MAX);
    let start = progress.map_or(0, |progress| progress.minutes_until).max(earliest);
    let ranges = INPUT_TABLES.map(|_| Vec::from([start..u32::MAX; 1]));
    let minutes = schedule::rows_by_minute(store, &ranges).await?;
    let inputs: Inputs = std::array::from_fn(|at| minutes.values().map(|rows| rows[at]).sum());
    let Some(last_minute) = minutes.keys().next_back() else { return Ok(Decided::default()) };
    let range = start..last_minute.saturating_add(MINUTE);
    let known = known.filter(|known| known.start == start).unwrap_or_default();
    if known.inputs == inputs {
        return Ok(known);
    }
    let mut cells = BTreeMap::new();
    for table in COUNTED_TABLES {
        if inputs[index(table)] != known.inputs[index(table)] {
            let [edges, services] = choose_sides(store, table, &range).await?;
            cells.insert(table.number, format!("{edges:?}\t{services:?}\t\t\t[]"));
        }
    }
    let mut findings = Findings::default();
    for rollup in &ROLLUPS {
        if findings::has_rows(rollup, &inputs) {
            let has_seconds = inputs[index(rollup.raw_seconds)] > 0;
            let metrics = if has_seconds { rollup.raw_seconds } else { rollup.raw_minutes };
            findings.merge(&findings::find(store, metrics, &range).await?);
        }
    }
    cells.insert(FINDINGS, format!("[]\t[]\t{findings}"));
    cells.retain(|source, new| known.cells.get(source) != Some(new));
    if !cells.is_empty() {
        let lines =
            String::from_iter(cells.iter().map(|(source, new)| format!("{source}\t{version}\t{new}\n")));
        store.insert_mirrored(&OPEN_MINUTES, &lines).await?;
    }
    if cells.contains_key(&FINDINGS) {
        store.outdate_view();
    }
    Ok(Decided { start, inputs, cells: known.cells.into_iter().chain(cells).collect() })
}

async fn choose_sides(
    store: &impl Store,
    table: &'static Table,
    range: &Range<u32>,
) -> Result<[Vec<u64>; 2]> {
    let generations = Generations::Published { is_distributed: store.shards().is_distributed() };
    let (links, range) = (Links(table), &seconds(range));
    let merged = |unusual: Option<Vec<Link>>| {
        select_links(links, range, generations, unusual.map(unusual_servers).as_deref())
    };
    let regional = select_unusual_links(links, range, generations);
    let links = store.read_links(LinkQuery { regional, merged: Box::new(merged) }).await?;
    Ok(spawn_blocking(|| choose(links)).await?)
}
