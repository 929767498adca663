//! Finds out what statements must consider in some minutes; see [`Findings`].

use std::ops::Range;

use metaflow_query::rollup::{
    Findings, Spans, StandIns, count_nameable_links, find_spans, find_stand_ins, find_unnamed_clients,
};
use metaflow_schema::{
    Table,
    rollup::Rollup,
    tables::{L4_FLOW_LOG, L7_FLOW_LOG, SPANS},
};

use super::{Error, MissingShards, Store, minutes::index, number, row, schedule::Inputs};

/// Whether there is anything to find or to add up for a rollup.
pub(super) fn has_rows(rollup: &Rollup, inputs: &Inputs) -> bool {
    let spans = has_spans(rollup.raw_minutes).then_some(&SPANS);
    [rollup.raw_seconds, rollup.raw_minutes].into_iter().chain(spans).any(|table| inputs[index(table)] > 0)
}

/// The findings of whole minutes, given the raw table of a rollup that has all their traffic.
pub(super) async fn find(
    store: &Store,
    metrics: &'static Table,
    range: &Range<u32>,
    missing: &MissingShards,
) -> Result<Findings, Error> {
    let cells = async |sql: String| store.rows_of_shards(&sql, missing).await.map(|rows| rows.concat());
    let mut tables = vec![if has_spans(metrics) { &L7_FLOW_LOG } else { &L4_FLOW_LOG }, metrics];
    tables.extend(Rollup::of(metrics).map(|rollup| rollup.raw_minutes));
    tables.dedup_by_key(|table| table.number);
    let [clients, servers] = row(cells(count_nameable_links(&tables, range)).await?)?;
    let mut found =
        Findings { nameable_links: [number(&clients)?, number(&servers)?], ..Findings::default() };
    if !has_spans(metrics) {
        return Ok(found);
    }
    let derived = cells(find_spans(metrics, range)).await?.pop();
    let stored = cells(find_spans(&SPANS, range)).await?.pop();
    found.spans = Spans::parse(derived.as_deref()).max(Spans::parse(stored.as_deref()));
    found.names_clients = Spans::has_unobserved_callers(stored.as_deref())
        && cells(find_unnamed_clients(metrics, range)).await? == ["1"];
    if found.spans != Spans::None {
        let list = cells(find_stand_ins(metrics, range, found.spans)).await?.pop();
        found.stand_ins = list.map(|list| StandIns::parse(&list)).unwrap_or_default();
    }
    Ok(found)
}

fn has_spans(table: &Table) -> bool {
    table.field("span_role").is_some()
}
