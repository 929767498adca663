//! Compares the sides of one table's links, in all regions.

use std::{ops::Range, pin::pin};

use futures::TryStreamExt as _;
use metaflow_query::rollup::{
    observations::{self, Comparison, Difference, Observation},
    sides::{Chooser, Departure},
};
use metaflow_schema::Table;

use super::{Error, MissingShards, Store, limits};

/// The links that one statement lists, which take up to 2 MB.
const STATEMENT_LINKS_MAX: usize = 50_000;

/// Only one server's observations are in memory at a time.
pub(super) async fn departures(
    store: &Store,
    table: &'static Table,
    range: Range<u32>,
    missing: &MissingShards,
) -> Result<Vec<Departure>, Error> {
    let chooser = Chooser { comparison: Comparison::of(table), range: range.clone() };
    let (mut departures, mut undecided) = (vec![], vec![]);
    for_each_row(store, observations::differences(table, &range), missing, |row| {
        let link = Difference::decode(row);
        match link.only_side {
            Some(side) => chooser.choose_only_side(&link, side, &mut departures),
            None => undecided.push(link),
        }
    })
    .await?;
    // A link that is forwarded to may be listed twice, and must not be read by two statements.
    undecided.sort_unstable_by_key(|link| (link.server, link.client));
    undecided.dedup_by_key(|link| (link.server, link.client));
    // A server's links may continue in the next statement.
    let mut of_server = Vec::<Observation>::new();
    for links in undecided.chunks(STATEMENT_LINKS_MAX) {
        for_each_row(store, observations::select(table, &range, links), missing, |row| {
            let observation = Observation::decode(row);
            if of_server.first().is_some_and(|first| first.server != observation.server) {
                chooser.choose(&of_server, &mut departures);
                of_server.clear();
            }
            of_server.push(observation);
        })
        .await?;
    }
    chooser.choose(&of_server, &mut departures);
    Ok(departures)
}

/// Streams a result whose binary rows have a fixed length.
async fn for_each_row<const BYTES: usize>(
    store: &Store,
    sql: String,
    missing: &MissingShards,
    mut visit: impl FnMut(&[u8; BYTES]),
) -> Result<(), Error> {
    let (sql, settings) = (sql + " FORMAT RowBinary", limits());
    let (mut body, mut buffer) = (pin!(store.query_shards(&sql, &settings, missing)), vec![]);
    while let Some(chunk) = body.try_next().await? {
        buffer.extend_from_slice(&chunk);
        let (rows, rest) = buffer.as_chunks::<BYTES>();
        for rows in rows.chunks(1_024) {
            rows.iter().for_each(&mut visit);
            tokio::task::yield_now().await;
        }
        buffer = rest.to_vec();
    }
    if !buffer.is_empty() {
        return Err(Error::Unknown("the observations end in the middle of a row".to_owned()));
    }
    Ok(())
}
