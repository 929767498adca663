//! Finds out what statements must consider in some minutes; see [`Findings`].

use std::ops::Range;

use anyhow::Result;
use metaflow_schema::{
    Table,
    rollup::Rollup,
    tables::{L4_FLOW_LOG, L7_FLOW_LOG, SPANS},
};

use super::{Inputs, index};
use crate::{
    rules::{
        clients::Clients,
        findings::Findings,
        peers,
        spans::{FoundSpans, Spans},
        stand_ins::StandIns,
    },
    sql::seconds,
    store::{Reach::Shards, Store, row},
};

/// Whether there is anything to find or to add up for a rollup.
pub(super) fn has_rows(rollup: &Rollup, inputs: &Inputs) -> bool {
    let spans = has_spans(rollup.raw_minutes).then_some(&SPANS);
    [rollup.raw_seconds, rollup.raw_minutes].into_iter().chain(spans).any(|table| inputs[index(table)] > 0)
}

/// The findings of whole minutes, given the raw table of a rollup that has all their traffic.
pub(super) async fn find(
    store: &impl Store,
    metrics: &'static Table,
    range: &Range<u32>,
) -> Result<Findings> {
    let range = &seconds(range);
    let mut tables = vec![if has_spans(metrics) { &L7_FLOW_LOG } else { &L4_FLOW_LOG }, metrics];
    tables.extend(Rollup::of(metrics).map(|rollup| rollup.raw_minutes));
    tables.dedup_by_key(|table| table.number);
    let mut counts: Vec<(u32, u32)> = store.read_links(peers::count_nameable(&tables, range)).await?;
    let links = counts.pop().unwrap_or_default();
    let mut found = Findings { nameable_links: links.into(), ..Findings::default() };
    if !has_spans(metrics) {
        return Ok(found);
    }
    let derived: FoundSpans = row(store, Shards, &FoundSpans::select(metrics, range)).await?;
    let stored: FoundSpans = row(store, Shards, &FoundSpans::select(&SPANS, range)).await?;
    found.spans = derived.spans().max(stored.spans());
    if stored.is_marked {
        let sql = Clients { table: metrics, range, servers: "1" }.select_any();
        found.names_clients = row::<bool>(store, Shards, &sql).await?;
    }
    if found.spans != Spans::None {
        let list: String = row(store, Shards, &StandIns::select(metrics, range, found.spans)).await?;
        found.stand_ins = StandIns::parse(&list);
    }
    Ok(found)
}

fn has_spans(table: &Table) -> bool {
    table.field("span_role").is_some()
}
