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
    sync::Arc,
};

use metaflow_query::{Compiled, Coverage, Statement, StoreView, compile_with, names::fingerprints};
use serde::de::DeserializeOwned;
use serde_json::{Value, value::RawValue};
use tokio::{sync::Mutex, task::spawn_blocking};

use super::{Error, Querier, QueryBackend, request_at};
use crate::store::regions::MissingShards;
pub(super) use breakdown::{Breakdown, CLIENT, Cell, Figures, Measure, PROTOCOL, Period, SERVER, step_for};
use cache::{Cache, Loaded, Version};
use level::Level;
use loader::{Loader, Windows};

/// What the readers of a node share.
pub(super) struct Shared {
    windows: Windows,
    /// The results of statements, by their SQL. They have a part of their own, so that they evict no windows.
    results: Cache<String, Vec<Box<RawValue>>>,
    names: Mutex<Names>,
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
        }
    }
}

impl<S: QueryBackend> Reader<S> {
    pub(super) async fn new(querier: &Querier<S>, now: u32) -> Result<Self, Error> {
        let reachable = querier.source.reachable_shards();
        let view = querier.view(&querier.needs("application_map", now)).await;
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
            Some(level) => Box::pin(self.fold(level, breakdown, &plan.coverage)).await,
            None => Ok(None),
        };
        let mut cells = match folded {
            Ok(Some(cells)) => cells,
            // Unlike a window, the breakdown's own result is limited to the busiest groups.
            Ok(None) | Err(Error::TooLarge(_)) => {
                let has_lasting_names = level::has_only_lasting_names(breakdown);
                let version =
                    self.version(&plan.coverage.seconds, (!has_lasting_names).then(|| self.counted_until()));
                let rows: Vec<Vec<Value>> = self.cached_rows(&plan.sql, version).await?;
                rows.into_iter().map(|row| breakdown.cell(row)).collect::<Result<_, _>>()?
            }
            Err(error) => return Err(error),
        };
        cells.sort_unstable_by(|one, other| one.rank().cmp(&other.rank()));
        cells.truncate(breakdown.limit);
        Ok(Cells { cells, plan })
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
        let request = request_at(self.now);
        let view = self.view.clone();
        let compiled =
            self.querier.compile(move || compile_with(&text, &request, view)).await.map_err(unplaced)?;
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
    ) -> Result<Option<Vec<Cell>>, Error> {
        let windows = Loader::new(self, level, breakdown, coverage).windows().await?;
        let breakdown = breakdown.clone();
        let lease = self.querier.evaluator().await?;
        let cells = spawn_blocking(move || {
            let _lease = lease;
            fold::cells(level, &breakdown, &windows)
        });
        cells
            .await
            .map(Some)
            .map_err(|error| Error::Unavailable(format!("failed to add up windows: {error}")))
    }

    async fn cached_rows<R: DeserializeOwned>(&self, sql: &str, version: Version) -> Result<Vec<R>, Error> {
        let cache = &self.querier.shared.results;
        let key = sql.to_owned();
        let turn = self.querier.ticket.until_killed(cache.turns.take(key.clone())).await?;
        let loaded = match cache.get(&key, version) {
            Some(loaded) => loaded,
            None => {
                let missing = MissingShards::default();
                let querier = self.querier.recording(&missing);
                let mut rows = Box::pin(querier.query(sql, &request_at(self.now))).await.map_err(unplaced)?;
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
    let mut names = querier.ticket.until_killed(querier.shared.names.lock()).await?;
    if names.checked_at != Some(counted_until) {
        let querier = querier.recording(&MissingShards::default());
        let rows: Vec<(u64,)> = querier.run(fingerprints()).await?.collect().await?;
        let fingerprints = HashSet::from_iter(rows.into_iter().map(|(fingerprint,)| fingerprint));
        let changes = names.changes + u64::from(!names.fingerprints.is_subset(&fingerprints));
        *names = Names { checked_at: Some(counted_until), fingerprints, changes };
    }
    Ok(names.changes)
}

/// The user has not seen the SQL that an error points into.
fn unplaced(error: Error) -> Error {
    match error {
        Error::Refused(error) => Error::Refused(error.unplaced()),
        other => other,
    }
}

fn unexpected(reason: impl std::fmt::Display) -> Error {
    Error::Store(format!("failed to read the figures of a page: {reason}"))
}
