//! Finds the servers that spans and agents know by different names, and turns those into departures.

use std::{collections::BTreeSet, ops::Range};

use anyhow::Result;
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG, SPANS};

use super::{MINUTE, comparison::Departures};
use crate::{
    choice::{
        aliases::{self, Alias, Match, Volumes},
        sides::Departure,
    },
    rules::{Side, aliases::RECORD, spans::FoundSpans},
    sql::seconds,
    store::{Reach, Store, row, rows},
};

/// The aliases in whole minutes, each with its minute.
pub(super) async fn find(store: &impl Store, range: &Range<u32>) -> Result<Vec<(u32, Alias)>> {
    let sql = FoundSpans::select(&L7_FLOW_LOG, &seconds(range));
    if !row::<FoundSpans>(store, Reach::Shards, &sql).await?.is_marked {
        return Ok(vec![]);
    }
    let matches: Vec<Match> = rows(store, Reach::Shards, &Match::select(range)).await?;
    if matches.is_empty() {
        return Ok(vec![]);
    }
    let mut volumes = Volumes::new();
    let mut add = |(minute, server, client, requests): (u32, u64, u32, f64)| {
        volumes.insert((minute, server, client), requests);
    };
    store.read(Reach::Shards, &aliases::select_volumes(range, &matches), &mut add).await?;
    Ok(aliases::find(&matches, &volumes))
}

/// A minute's departures, given those of its agents' rows alone.
///
/// Spans that replace an address are its server's side, which has no other rows, so that side wins.
pub(super) fn departures(minute: u32, of_agents: &Departures, aliases: &[Alias]) -> Departures {
    let departure = |server, client, preferred| {
        let seconds = minute..minute + MINUTE;
        Departure { server, client, preferred, winner: Side::Server, seconds, is_idle: false }
    };
    let is_replaced = |(table, it): &&(u32, Departure)| {
        [&APPLICATION_MAP_1S, &APPLICATION_MAP_1M, &L7_FLOW_LOG].iter().any(|it| it.number == *table)
            && aliases.contains(&Alias::Address { server: it.server })
    };
    let (replaced, kept): (Vec<_>, Vec<_>) = of_agents.iter().partition(is_replaced);
    let mut all = Departures::from_iter(kept.into_iter().cloned());
    let links = BTreeSet::from_iter(replaced.into_iter().map(|(table, it)| (*table, it.server, it.client)));
    for (table, server, client) in links {
        all.extend([Side::Client, Side::Server].map(|side| (table, departure(server, client, side))));
    }
    for alias in aliases {
        if let Alias::Spans { service, host } = *alias {
            all.push((SPANS.number, departure(service.into(), host, RECORD)));
        }
    }
    all
}
