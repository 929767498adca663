//! The request figures that pages are made of.
//!
//! ```text
//! Breakdown --a level has its tags--> windows (cache, loader) --fold--> cells
//!     '-------otherwise-------------> its own SQL (cache) --------------^
//! ```
//!
//! A [`Breakdown`] means what its SQL means. The planner says what that covers and is subject to, so both
//! paths agree on ranges, rates and notes. Everything is cached by the [`Version`] of its rows and names, and
//! so never expires. [`Reader::cells`] is the only place where a filter meets the windows, which have none.

mod breakdown;
mod cache;
mod fold;
mod level;
mod loader;
mod window;

use std::{
    collections::{BTreeSet, HashSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
    ops::Range,
    sync::{Arc, Mutex},
};

use metaflow_query::{Compiled, Coverage, Request, Statement, StoreView, compile_with, names::fingerprints};
use serde::de::DeserializeOwned;
use serde_json::{Value, value::RawValue};
use tokio::task::spawn_blocking;

use super::{Error, Querier, QueryBackend, lock, planning};
use crate::store::regions::MissingShards;
pub(super) use breakdown::{Breakdown, CLIENT, Cell, Figures, Measure, PROTOCOL, Period, SERVER, UNFILTERED};
use cache::{Cache, Loaded, Turns, Version};
use level::Level;
use loader::{Loader, Windows};
pub(super) use window::Sums;
use window::Window;

/// What the readers of a node share.
pub(super) struct Shared {
    windows: Windows,
    /// The results of statements, by their SQL. They have a part of their own, so that they evict no windows.
    results: Cache<String, Vec<Box<RawValue>>>,
    names: Mutex<Names>,
    name_checks: Turns<()>,
}

/// Notices when names change, which windows have in place of IDs.
#[derive(Default)]
struct Names {
    /// The counted end at which they were last compared.
    checked_at: Option<i64>,
    fingerprints: HashSet<u64>,
    changes: u64,
}

/// Reads the store as it is at one time.
pub(super) struct Reader<S> {
    querier: Querier<S>,
    now: u32,
    view: StoreView,
    name_changes: u64,
    reachable: Vec<String>,
}

/// A query of a period, which has not run yet.
pub(super) struct Plan {
    /// Its range is the one that the figures cover.
    pub(super) sql: String,
    pub(super) coverage: Coverage,
    statement: Statement,
}

/// The result of a breakdown.
pub(super) struct Cells {
    /// By time, and then the busiest first.
    pub(super) cells: Vec<Cell>,
    pub(super) plan: Plan,
}

impl Shared {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            windows: Windows::new(bytes_max / 8 * 7),
            results: Cache::new(bytes_max / 8),
            names: Mutex::default(),
            name_checks: Turns::new(),
        }
    }
}

impl<S: QueryBackend> Reader<S> {
    pub(super) async fn new(querier: &Querier<S>, now: u32) -> Result<Self, Error> {
        let reachable = querier.source.reachable_shards();
        let view = planning::view(querier, "application_map", now).await;
        let name_changes = name_changes(querier, view.counted_until(now)).await?;
        Ok(Self { querier: querier.clone(), now, view, name_changes, reachable })
    }

    pub(super) fn now(&self) -> u32 {
        self.now
    }

    pub(super) fn counted_until(&self) -> u32 {
        u32::try_from(self.view.counted_until(self.now)).unwrap_or(u32::MAX)
    }

    pub(super) fn summed_until(&self) -> u32 {
        self.view.summed_until()
    }

    /// Makes the response subject to what a plan is, and returns its notes.
    pub(super) fn report(&self, plan: &Plan) -> Vec<String> {
        self.querier.record_freshness(&plan.statement);
        plan.statement.notes.clone()
    }

    pub(super) async fn cells(&self, breakdown: &Breakdown) -> Result<Cells, Error> {
        let mut plan = self.plan(&breakdown.period, |range| breakdown.sql(range, false)).await?;
        if !plan.coverage.has_level && breakdown.may_read_minutes(&plan.coverage) {
            plan = self.plan(&breakdown.period, |range| breakdown.sql(range, true)).await?;
        }
        let folded = match Level::serving(breakdown) {
            Some(level) => Some(Box::pin(self.fold(level, breakdown, &plan.coverage)).await),
            None => None,
        };
        let mut cells = match folded {
            // Unlike a window, the breakdown's own result is limited to the busiest groups.
            None | Some(Err(Error::TooLarge(_))) => {
                let has_lasting_names = level::has_only_lasting_names(breakdown);
                let version =
                    self.version(&plan.coverage.seconds, (!has_lasting_names).then(|| self.counted_until()));
                let rows: Vec<Vec<Value>> = self.cached_rows(&plan.sql, version).await?;
                rows.into_iter().map(|row| breakdown.cell(row)).collect::<Result<_, _>>()?
            }
            Some(cells) => cells?,
        };
        cells.sort_unstable_by(|one, other| one.rank().cmp(&other.rank()));
        cells.truncate(breakdown.limit);
        Ok(Cells { cells, plan })
    }

    /// The windows of all services in whole minutes, each with the start of its step, the oldest first.
    pub(super) async fn attempts(
        &self,
        seconds: Range<u32>,
        step: u32,
    ) -> Result<Vec<(u32, Arc<Window>)>, Error> {
        let all = Breakdown::new(&Period::new(seconds), &UNFILTERED, 1);
        let breakdown = Breakdown { step: Some(step), ..all.by(&[SERVER], Measure::Requests) };
        let plan = self.plan(&breakdown.period, |range| breakdown.sql(range, true)).await?;
        self.querier.record_freshness(&plan.statement);
        Loader::new(self, &level::ATTEMPTS, &breakdown, &plan.coverage).windows().await
    }

    /// Plans the query that `sql` makes of a condition on the time.
    pub(super) async fn plan(
        &self,
        period: &Period,
        sql: impl Fn(&str) -> String + Send,
    ) -> Result<Plan, Error> {
        let Range { start, end } = period.seconds;
        let within = |Range { start, end }: &Range<u32>| format!("time >= {start} AND time < {end}");
        // With an end, a range that reaches the present would be said to be rounded.
        let text = sql(&if end > self.now { format!("time >= {start}") } else { within(&period.seconds) });
        let request = Request::at(self.now);
        let view = self.view.clone();
        let compiled = self
            .querier
            .compile(move || compile_with(&text, &request, view))
            .await
            .map_err(Error::unplaced)?;
        let Compiled::Select(statement) = compiled else { return Err(unexpected("no SELECT")) };
        let coverage = statement.coverage.clone().ok_or_else(|| unexpected("no time range"))?;
        Ok(Plan { sql: sql(&within(&coverage.seconds)), coverage, statement })
    }

    /// The rows of any query, which are shared until the counted end advances.
    pub(super) async fn rows<R: DeserializeOwned>(&self, sql: &str) -> Result<Vec<R>, Error> {
        self.cached_rows(sql, self.version(&(0..u32::MAX), ())).await
    }

    /// The same for a query that only needs to be repeated when another minute has closed.
    pub(super) async fn rows_by_minute<R: DeserializeOwned>(&self, sql: &str) -> Result<Vec<R>, Error> {
        self.cached_rows(sql, self.version(&(0..0), self.summed_until())).await
    }

    async fn fold(
        &self,
        level: &'static Level,
        breakdown: &Breakdown,
        coverage: &Coverage,
    ) -> Result<Vec<Cell>, Error> {
        let windows = Loader::new(self, level, breakdown, coverage).windows().await?;
        let breakdown = breakdown.clone();
        let lease = self.querier.evaluator().await?;
        let cells = spawn_blocking(move || {
            let _lease = lease;
            fold::cells(level, &breakdown, &windows)
        });
        cells.await.map_err(|error| Error::Unavailable(format!("failed to add up windows: {error}")))
    }

    async fn cached_rows<R: DeserializeOwned>(&self, sql: &str, version: Version) -> Result<Vec<R>, Error> {
        let cache = &self.querier.shared.results;
        let key = sql.to_owned();
        let turn = cache.turns.take(&self.querier, key.clone()).await?;
        let loaded = match cache.get(&key, version) {
            Some(loaded) => loaded,
            None => {
                let missing = MissingShards::default();
                let querier = self.querier.recording(&missing);
                let mut rows =
                    Box::pin(querier.query(sql, &Request::at(self.now))).await.map_err(Error::unplaced)?;
                let content: Vec<Box<RawValue>> = rows.collect().await?;
                let bytes = content.iter().map(|row| row.get().len() + 2 * size_of_val(row)).sum::<usize>();
                let loaded = Arc::new(Loaded { content, missing: missing.names() });
                if self.is_as_expected(&loaded.missing) {
                    cache.insert(key, version, Arc::clone(&loaded), bytes + sql.len());
                }
                loaded
            }
        };
        drop(turn);
        self.querier.missing.extend(loaded.missing.iter().cloned());
        loaded.content.iter().map(|row| serde_json::from_str(row.get()).map_err(unexpected)).collect()
    }

    /// The version of what is read from a range, and also depends on `more`.
    fn version(&self, range: &Range<u32>, more: impl Hash) -> Version {
        let parts = (self.view.version(range, self.now), self.name_changes, &self.reachable, more);
        Version(BuildHasherDefault::<DefaultHasher>::default().hash_one(parts))
    }

    /// Whether a result lacks only shards that its version knows to be missing.
    fn is_as_expected(&self, missing: &BTreeSet<String>) -> bool {
        self.reachable.iter().all(|shard| !missing.contains(shard))
    }
}

/// How often names have changed. They are compared once for each counted end.
async fn name_changes<S: QueryBackend>(querier: &Querier<S>, counted_until: i64) -> Result<u64, Error> {
    let shared = &querier.shared;
    let _turn = shared.name_checks.take(querier, ()).await?;
    if lock(&shared.names).checked_at != Some(counted_until) {
        let querier = querier.recording(&MissingShards::default());
        let rows: Vec<(u64,)> = querier.run(fingerprints()).await?.collect().await?;
        let fingerprints = HashSet::from_iter(rows.into_iter().map(|(fingerprint,)| fingerprint));
        let mut names = lock(&shared.names);
        let changes = names.changes + u64::from(!names.fingerprints.is_subset(&fingerprints));
        *names = Names { checked_at: Some(counted_until), fingerprints, changes };
    }
    Ok(lock(&shared.names).changes)
}

fn unexpected(reason: impl std::fmt::Display) -> Error {
    Error::Store(format!("failed to read the figures of a page: {reason}"))
}
