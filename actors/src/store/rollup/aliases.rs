//! Finds the servers that spans and agents know by different names, and turns those into departures.

use std::{collections::BTreeSet, ops::Range};

use metaflow_query::rollup::{
    Side, Spans,
    aliases::{self, Alias, Match, RECORD, Volumes},
    find_spans,
    sides::Departure,
};
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG, SPANS};

use super::{Error, MINUTE, MissingShards, Store, comparison::Departures, number, row};

/// The aliases in whole minutes, each with its minute.
pub(super) async fn find(
    store: &Store,
    range: &Range<u32>,
    missing: &MissingShards,
) -> Result<Vec<(u32, Alias)>, Error> {
    let spans = store.rows_of_shards(&find_spans(&L7_FLOW_LOG, range), missing).await?.concat();
    if !Spans::may_have_aliases(spans.first().map(String::as_str)) {
        return Ok(vec![]);
    }
    let mut matches = vec![];
    for cells in store.rows_of_shards(&Match::select(range), missing).await? {
        let mut numbers = [0; 13];
        for (value, cell) in numbers.iter_mut().zip(row::<13>(cells)?) {
            *value = number(&cell)?;
        }
        matches.push(Match::from_row(numbers));
    }
    if matches.is_empty() {
        return Ok(vec![]);
    }
    let mut volumes = Volumes::new();
    for cells in store.rows_of_shards(&aliases::select_volumes(range, &matches), missing).await? {
        let [minute, server, client, requests] = row(cells)?;
        volumes.insert((number(&minute)?, number(&server)?, number(&client)?), number(&requests)?);
    }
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
