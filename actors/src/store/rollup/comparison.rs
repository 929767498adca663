//! Compares the sides of each link, in all regions.

use std::{collections::BTreeMap, ops::Range, pin::pin};

use futures::TryStreamExt as _;
use metaflow_query::rollup::{
    matches::{self, Matches},
    observations::{self, Comparison, Difference, Observation},
    sidecars::MeshedLinks,
    sides::{APART_SECONDS, Chooser, Departure, Restarts},
};
use metaflow_schema::{Table, rollup::Rollup};
use tokio::time::timeout;

use super::{Error, MINUTE, MissingShards, STATEMENT_TIMEOUT, Store, limits, number, row, timed_out};

/// The links that one statement lists, which take up to 3.5 MB.
const STATEMENT_LINKS_MAX: usize = 40_000;
/// How far from a range its requests are searched for on the other side.
const SKEW_SECONDS_MAX: u32 = 1_800;
/// After this many, other tasks get a turn.
const ROWS_PER_YIELD: usize = 1_024;

/// Compares whole minutes.
pub(super) struct Comparer<'a> {
    store: &'a Store,
    range: Range<u32>,
    missing: &'a MissingShards,
    restarts: Restarts,
    matches: Matches,
    meshed: MeshedLinks,
}

/// With the number of their table.
pub(super) type Departures = Vec<(u32, Departure)>;

impl<'a> Comparer<'a> {
    pub(super) async fn new(
        store: &'a Store,
        range: Range<u32>,
        missing: &'a MissingShards,
    ) -> Result<Self, Error> {
        let mut restarts = Restarts::default();
        for_each_row(store, Restarts::select(&range), missing, |row| restarts.decode(row)).await?;
        let mut matches = Matches::default();
        for_each_row(store, Matches::select(&range), missing, |row| matches.decode(row)).await?;
        let mut meshed = MeshedLinks::default();
        for_each_row(store, MeshedLinks::select(&range), missing, |row| meshed.decode(row)).await?;
        Ok(Self { store, range, missing, restarts, matches, meshed })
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
        for_each_row(self.store, sql, self.missing, |row| links.push(Difference::decode(row))).await?;
        Ok(links)
    }

    /// Only the observations of one group of servers are in memory at a time.
    async fn choose(&self, table: &'static Table, differences: &[Difference]) -> Result<Departures, Error> {
        let Self { restarts, matches, .. } = self;
        let chooser =
            Chooser { comparison: Comparison::of(table), range: self.range.clone(), restarts, matches };
        let mut departures = vec![];
        let mut undecided = Vec::from_iter(matches.links());
        for links in differences.chunks(ROWS_PER_YIELD) {
            for link in links {
                match link.only_side.filter(|_| !matches.has_server(link.server)) {
                    Some(side) => chooser.choose_only_side(link, side, &mut departures),
                    None => undecided.push(*link),
                }
            }
            tokio::task::yield_now().await;
        }
        // A link that is forwarded to may be listed twice, and must not be read by two statements.
        undecided.sort_unstable_by_key(|link| (matches.group(link.server), link.server, link.client));
        undecided.dedup_by_key(|link| (link.server, link.client));
        // A group's links may continue in the next statement.
        let mut of_group = Vec::<Observation>::new();
        for links in undecided.chunks(STATEMENT_LINKS_MAX) {
            let sql = observations::select(table, &self.range, links, matches);
            for_each_row(self.store, sql, self.missing, |row| {
                let observation = Observation::decode(row);
                let group = matches.group(observation.server);
                if of_group.first().is_some_and(|first| matches.group(first.server) != group) {
                    chooser.choose(&of_group, &mut departures);
                    of_group.clear();
                }
                of_group.push(observation);
            })
            .await?;
        }
        chooser.choose(&of_group, &mut departures);
        if table.field("sidecar_hop").is_some() {
            departures.iter_mut().for_each(|departure| self.meshed.correct(departure));
        }
        Ok(departures.into_iter().map(|it| (table.number, it)).collect())
    }
}

/// Extends whole minutes by those in which the other side of a link has stamped their requests. Agents
/// correct their clocks, but cannot know that of a recording.
pub(super) async fn with_skewed_minutes(
    store: &Store,
    range: Range<u32>,
    until: u32,
    missing: &MissingShards,
) -> Result<Range<u32>, Error> {
    let length_max = observations::RANGE_SECONDS_MAX - 2 * APART_SECONDS;
    let reach = length_max.saturating_sub(range.end.saturating_sub(range.start)).min(SKEW_SECONDS_MAX);
    let horizon = range.start.saturating_sub(reach)..range.end.saturating_add(reach).min(until);
    let mut shifted = BTreeMap::<u64, Range<u32>>::new();
    for cells in store.rows_of_shards(&matches::select_shifted_links(&range, &horizon), missing).await? {
        let [link, first, last] = row(cells)?;
        shifted.insert(number(&link)?, number(&first)?..number::<u32>(&last)? + MINUTE);
    }
    if shifted.is_empty() {
        return Ok(range);
    }
    let sql = matches::select_skewed_links(&range, &horizon, shifted.keys().copied().collect());
    let mut extended = range;
    for link in store.rows_of_shards(&sql, missing).await?.concat() {
        if let Some(minutes) = shifted.get(&number(&link)?) {
            extended = extended.start.min(minutes.start)..extended.end.max(minutes.end);
        }
    }
    Ok(extended.start..extended.end.min(extended.start + length_max))
}

async fn for_each_row<const BYTES: usize>(
    store: &Store,
    sql: String,
    missing: &MissingShards,
    visit: impl FnMut(&[u8; BYTES]),
) -> Result<(), Error> {
    timeout(STATEMENT_TIMEOUT, stream_rows(store, sql, missing, visit)).await.map_err(|_| timed_out())?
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
