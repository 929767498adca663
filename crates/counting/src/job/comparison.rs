//! Compares the sides of each link, in all regions.

use std::{collections::BTreeSet, ops::Range};

use anyhow::Result;
use metaflow_schema::{Table, rollup::Rollup, tables::APPLICATION_MAP_1M};

use super::MINUTE;
use crate::{
    choice::{
        matches::{self, Matches, Pair, ShiftedLink, Source},
        observations::{self, Comparison, Difference, Observation},
        sidecars::MeshedLinks,
        sides::{APART_SECONDS, Chooser, Departure, Restart, Restarts},
    },
    store::{Reach::Shards, Store, row, rows},
};

/// The links that one statement lists, which take up to 3.5 MB.
const STATEMENT_LINKS_MAX: usize = 40_000;
/// How far from a range its requests are searched for on the other side.
const SKEW_SECONDS_MAX: u32 = 1_800;
/// After this many, other tasks get a turn.
const ROWS_PER_YIELD: usize = 1_024;

/// Compares whole minutes.
pub(super) struct Comparer<'a, S> {
    store: &'a S,
    range: Range<u32>,
    restarts: Restarts,
    /// Those of the per-minute request metrics.
    request_differences: Vec<Difference>,
    matches: Matches,
    meshed: MeshedLinks,
}

/// With the number of their table.
pub(super) type Departures = Vec<(u32, Departure)>;

impl<'a, S: Store> Comparer<'a, S> {
    pub(super) async fn new(store: &'a S, range: Range<u32>) -> Result<Self> {
        let mut restarts = Restarts::default();
        store.read(Shards, &Restarts::select(&range), &mut |row: Restart| restarts.add(row)).await?;
        let query = observations::differences(&APPLICATION_MAP_1M, range.clone(), restarts.agents());
        let request_differences = store.read_links(query).await?;
        let mut matches = Matches::default();
        for source in Source::all() {
            let servers: Vec<u64> = store.read_links(source.select_servers(&range)).await?;
            for servers in servers.chunks(STATEMENT_LINKS_MAX) {
                let sql = source.select_pairs(&range, servers);
                store.read(Shards, &sql, &mut |row: Pair| matches.add(row)).await?;
            }
        }
        let meshed = rows(store, Shards, &MeshedLinks::select(&range)).await?;
        let meshed = MeshedLinks(meshed.into_iter().collect());
        Ok(Self { store, range, restarts, request_differences, matches, meshed })
    }

    /// Extends some of its minutes by those in which the other side of a link has stamped their requests.
    /// Agents correct their clocks, but cannot know that of a recording. Only sides that differ can be that
    /// far apart.
    pub(super) async fn with_skewed_minutes(&self, range: Range<u32>, until: u32) -> Result<Range<u32>> {
        let length_max = observations::RANGE_SECONDS_MAX - 2 * APART_SECONDS;
        let reach = length_max.saturating_sub(range.end.saturating_sub(range.start)).min(SKEW_SECONDS_MAX);
        let horizon = range.start.saturating_sub(reach)..range.end.saturating_add(reach).min(until);
        let servers = BTreeSet::from_iter(self.request_differences.iter().map(|link| link.server_key));
        let servers = Vec::from_iter(servers);
        let mut extended = range.clone();
        for servers in servers.chunks(STATEMENT_LINKS_MAX) {
            let sql = matches::select_shifted_links(&range, &horizon, servers.iter().copied().collect());
            let shifted: Vec<ShiftedLink> = rows(self.store, Shards, &sql).await?;
            if shifted.is_empty() {
                continue;
            }
            let sql =
                matches::select_skewed_links(&range, &horizon, shifted.iter().map(|it| it.link).collect());
            let skewed: Vec<u64> = rows(self.store, Shards, &sql).await?;
            for link in shifted.iter().filter(|shifted| skewed.contains(&shifted.link)) {
                extended = extended.start.min(link.first_minute)..extended.end.max(link.last_minute + MINUTE);
            }
        }
        Ok(extended.start..extended.end.min(extended.start + length_max))
    }

    pub(super) async fn departures(&self, table: &'static Table) -> Result<Departures> {
        self.choose(table, &self.differences(table).await?).await
    }

    /// The departures of both raw tables, if they have the same traffic in each minute. The per-minute rows
    /// then usually show for both which links differ, at a third of the cost.
    pub(super) async fn departures_of_both(&self, rollup: &Rollup) -> Result<Departures> {
        let mut differences = self.differences(rollup.raw_minutes).await?;
        let mut departures = self.choose(rollup.raw_minutes, &differences).await?;
        let sql = observations::have_same_links(rollup, &self.range);
        if !row::<bool>(self.store, Shards, &sql).await? {
            differences = self.differences(rollup.raw_seconds).await?;
        }
        departures.extend(self.choose(rollup.raw_seconds, &differences).await?);
        Ok(departures)
    }

    async fn differences(&self, table: &'static Table) -> Result<Vec<Difference>> {
        if table.number == APPLICATION_MAP_1M.number {
            return Ok(self.request_differences.clone());
        }
        self.store
            .read_links(observations::differences(table, self.range.clone(), self.restarts.agents()))
            .await
    }

    /// Only the observations of one group of servers are in memory at a time.
    async fn choose(&self, table: &'static Table, differences: &[Difference]) -> Result<Departures> {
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
            let mut add = |observation: Observation| {
                let group = matches.group(observation.server);
                if of_group.first().is_some_and(|first| matches.group(first.server) != group) {
                    chooser.choose(&of_group, &mut departures);
                    of_group.clear();
                }
                of_group.push(observation);
            };
            self.store.read(Shards, &sql, &mut add).await?;
        }
        chooser.choose(&of_group, &mut departures);
        if table.field("sidecar_hop").is_some() {
            departures.iter_mut().for_each(|departure| self.meshed.correct(departure));
        }
        Ok(departures.into_iter().map(|it| (table.number, it)).collect())
    }
}
