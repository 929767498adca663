//! Compares the sides of each link, in all regions.

use std::{ops::Range, pin::pin};

use futures::TryStreamExt as _;
use metaflow_query::rollup::{
    observations::{self, Comparison, Difference, Observation},
    sides::{Chooser, Departure, Restarts},
};
use metaflow_schema::{Table, rollup::Rollup};
use tokio::time::timeout;

use super::{Error, MissingShards, STATEMENT_TIMEOUT, Store, limits, timed_out};

/// The links that one statement lists, which take up to 2 MB.
const STATEMENT_LINKS_MAX: usize = 50_000;
/// After this many, other tasks get a turn.
const ROWS_PER_YIELD: usize = 1_024;

/// Compares whole minutes.
pub(super) struct Comparer<'a> {
    store: &'a Store,
    range: Range<u32>,
    missing: &'a MissingShards,
    restarts: Restarts,
}

/// With the number of their table.
pub(super) type Departures = Vec<(u32, Departure)>;

impl<'a> Comparer<'a> {
    pub(super) async fn new(
        store: &'a Store,
        range: Range<u32>,
        missing: &'a MissingShards,
    ) -> Result<Self, Error> {
        let comparer = Self { store, range, missing, restarts: Restarts::default() };
        let mut restarts = Restarts::default();
        comparer.for_each_row(Restarts::select(&comparer.range), |row| restarts.decode(row)).await?;
        Ok(Self { restarts, ..comparer })
    }

    pub(super) async fn departures(&self, table: &'static Table) -> Result<Departures, Error> {
        self.choose(table, &self.differences(table).await?).await
    }

    /// The departures of both raw tables, if they have the same traffic in each minute. The per-minute rows
    /// then usually show for both which links differ, at a third of the cost.
    pub(super) async fn departures_of_both(&self, rollup: &Rollup) -> Result<Departures, Error> {
        let mut differences = self.differences(rollup.raw_minutes).await?;
        let mut departures = self.choose(rollup.raw_minutes, &differences).await?;
        let sql = observations::have_same_links(rollup, &self.range);
        if self.store.rows_of_shards(&sql, self.missing).await?.concat() != ["1"] {
            differences = self.differences(rollup.raw_seconds).await?;
        }
        departures.extend(self.choose(rollup.raw_seconds, &differences).await?);
        Ok(departures)
    }

    async fn differences(&self, table: &'static Table) -> Result<Vec<Difference>, Error> {
        let (sql, mut links) =
            (observations::differences(table, &self.range, self.restarts.agents()), vec![]);
        self.for_each_row(sql, |row| links.push(Difference::decode(row))).await?;
        Ok(links)
    }

    /// Only one server's observations are in memory at a time.
    async fn choose(&self, table: &'static Table, differences: &[Difference]) -> Result<Departures, Error> {
        let (comparison, restarts) = (Comparison::of(table), &self.restarts);
        let chooser = Chooser { comparison, range: self.range.clone(), restarts };
        let (mut departures, mut undecided) = (vec![], vec![]);
        for links in differences.chunks(ROWS_PER_YIELD) {
            for link in links.iter().filter(|it| !it.agrees) {
                match link.only_side {
                    Some(side) => chooser.choose_only_side(link, side, &mut departures),
                    None => undecided.push(*link),
                }
            }
            tokio::task::yield_now().await;
        }
        // A link that is forwarded to may be listed twice, and must not be read by two statements.
        undecided.sort_unstable_by_key(|link| (link.server, link.client));
        undecided.dedup_by_key(|link| (link.server, link.client));
        // A server's links may continue in the next statement.
        let mut of_server = Vec::<Observation>::new();
        for links in undecided.chunks(STATEMENT_LINKS_MAX) {
            self.for_each_row(observations::select(table, &self.range, links), |row| {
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
        Ok(departures.into_iter().map(|it| (table.number, it)).collect())
    }

    async fn for_each_row<const BYTES: usize>(
        &self,
        sql: String,
        visit: impl FnMut(&[u8; BYTES]),
    ) -> Result<(), Error> {
        timeout(STATEMENT_TIMEOUT, stream_rows(self.store, sql, self.missing, visit))
            .await
            .map_err(|_| timed_out())?
    }
}

/// Streams a result whose binary rows have a fixed length.
pub(super) async fn stream_rows<const BYTES: usize>(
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
        for rows in rows.chunks(ROWS_PER_YIELD) {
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
