//! The rollup job: chooses the side that counts in each closed minute, and adds up its rows.
//!
//! Everything it writes is a function of the stored rows, and its only state is in the store, so any node of
//! a region's first shard can run it at any time. It reads all shards, and writes to one server of that
//! one, from which the others copy the result. Each run writes a new *generation* of some windows, and then
//! publishes it in the manifest. Readers take a window's highest generation, which is the run that started
//! last: a crash leaves nothing half visible, and a paused node cannot replace a newer result.
//!
//! `schedule` finds the minutes whose rows have become more, `minutes` and `periods` compute them, and
//! `progress` records their watermark. `open` decides provisionally for the minutes after it, and `view`
//! reads all that for the planner. `superseded` deletes old generations, `turns` leaves a backlog to one
//! node, and `late` tells queries of rows that the job has yet to see.

mod aliases;
mod comparison;
mod findings;
mod late;
mod minutes;
mod open;
mod periods;
mod progress;
mod schedule;
mod summaries;
mod superseded;
mod turns;
mod view;

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::FutureExt as _;
use metaflow_query::rollup::{Progress, table_name};
use metaflow_schema::{
    Rows, Table,
    rollup::INPUT_TABLES,
    tables::rollup::{OPEN_MINUTES, PROGRESS},
};
use tokio::time::Instant;

use super::{Error, Store, Topology, client, gaps::Part, number, qualified, regions::MissingShards, row};
use schedule::{Allowance, Scope};
pub use turns::TURN_SECONDS;

const MINUTE: u32 = 60;
const HOUR: u32 = 3_600;
/// Agents and nodes have usually stored a minute's rows this long after its end. Later ones only cost another
/// computation.
const CLOSE_DELAY_SECONDS: u32 = 12;
/// After this long, a round reports its progress, and leaves the rest of a backlog to the next one.
const ROUND_DURATION_MAX: Duration = Duration::from_secs(20);
/// The least time between searches of all partitions for late rows. Recent minutes are checked in every
/// round.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(15);
/// The most time between them. A search that only waited for a busy store must not delay late rows for long.
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Within these limits, searching for late rows takes one part in this many of the time.
const SEARCH_PAUSE_FACTOR: u32 = 100;
/// A minute with more per-second rows is added up from the per-minute rows wherever they give the same sums.
/// They are 6 to 12 times fewer, but only date a group's first and last traffic to their part of the minute.
const SECOND_ROWS_MAX: u64 = 200_000;
/// Limit on one statement.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// Beyond this much memory, ClickHouse aggregates and sorts on disk.
const MEMORY_BYTES: u64 = 256 << 20;
/// An older minute that was computed without a shard is computed again only if that shard has rows in it.
const PARTIAL_AGE_SECONDS_MAX: u32 = 7 * 86_400;
/// A generation is a time in milliseconds, followed by this many random bits that tell nodes apart.
const RANDOM_BITS: u32 = 20;
/// Orders a minute's manifest rows. A generation has a second one after [`schedule::settle`].
const RECENCY: &str = "(generation, -missing_regions)";

/// What all handles of a store share about its rollups.
#[derive(Debug, Default)]
pub(super) struct State {
    late: late::LateMinutes,
    open: open::OpenMinutes,
    view: view::SharedView,
}

/// The rollup job of one node.
#[derive(Debug)]
pub struct RollupJob {
    store: Store,
    next_sweep: Instant,
    second_rows_max: u64,
}

/// What one round did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RollupRound {
    pub minutes: usize,
    pub hours: usize,
    pub progress: Progress,
    /// Whether it searched all minutes, and not only the recent ones.
    pub is_sweep: bool,
    /// Whether it left work for the next round.
    pub has_backlog: bool,
    /// How long to wait before looking for late rows again.
    pub pause: Duration,
}

impl RollupJob {
    pub fn new(store: Store) -> Self {
        Self { store, next_sweep: Instant::now(), second_rows_max: SECOND_ROWS_MAX }
    }

    /// Replaces the number of per-second rows in a minute beyond which per-minute rows are preferred.
    pub fn with_second_rows_max(self, second_rows_max: u64) -> Self {
        Self { second_rows_max, ..self }
    }

    /// The end of the last minute that can be computed at a time of the store's clock, and the seconds until
    /// the next one can.
    pub fn closed_until(now_seconds: u32) -> (u32, u32) {
        let settled = now_seconds.saturating_sub(CLOSE_DELAY_SECONDS);
        (settled / MINUTE * MINUTE, MINUTE - settled % MINUTE)
    }

    /// Computes the minutes before `until` that have new rows in this region, and the hours that they are in.
    pub async fn run(&mut self, until: u32) -> Result<RollupRound, Error> {
        let (store, started) = (&self.store.complete_server()?, Instant::now());
        let (version, known) = store.next_generation().await?;
        let (region, missing) = (store.topology().region_shards(), MissingShards::default());
        missing.extend(store.topology().route(&region, store.pinned.as_ref()).missing);
        let lacks_sibling = || region.iter().any(|it| missing.names().contains(&it.to_string()));
        let is_sweep =
            started >= self.next_sweep || known.is_none_or(|it| it.stale != (0, 0) && !lacks_sibling());
        let reached = known.unwrap_or_default();
        let scope = if is_sweep { Scope::All } else { Scope::Since(reached.minutes_until) };
        let mut due = schedule::due_minutes(store, until, scope, &missing).await?;
        let search_pause = started.elapsed() * SEARCH_PAUSE_FACTOR;
        if is_sweep {
            self.next_sweep = Instant::now() + search_pause.clamp(SWEEP_INTERVAL_MIN, SWEEP_INTERVAL_MAX);
        }
        // The pause follows the cost of checking recent minutes, which a sweep does not show.
        let pause = if is_sweep { Duration::ZERO } else { search_pause };
        let mut round = RollupRound { pause, is_sweep, ..RollupRound::default() };
        let mut allowance = Allowance::new(Instant::now() + ROUND_DURATION_MAX);
        while let Some(batch) = allowance.next_batch(&mut due, Instant::now()) {
            let revised = due.revised_by(&batch, until);
            round.minutes += minutes::compute(store, self.second_rows_max, revised, until, &missing).await?;
            schedule::settle(store, &due, &batch, &missing).await?;
            store.outdate_view();
        }
        let minutes_until = due.first_missing().unwrap_or(until);
        let mut hours_until = reached.hours_until;
        if round.minutes > 0 || minutes_until != reached.minutes_until {
            (round.hours, hours_until) = periods::compute(store, minutes_until).await?;
        }
        let mut stale = due.stale();
        if lacks_sibling() {
            // It may have rows for any minute, even one without a manifest row that could be marked as
            // partial. Queries that reach it warn until a sweep has included it.
            let starts = [stale, reached.stale].into_iter().filter(|it| *it != (0, 0)).map(|it| it.0);
            stale = (starts.fold(until.saturating_sub(PARTIAL_AGE_SECONDS_MAX), u32::min), until);
        }
        round.progress = Progress { minutes_until, hours_until, stale, late_since: None };
        round.has_backlog = !due.is_empty();
        // A query that was planned by one server's progress may end up on another.
        if is_sweep || round.minutes > 0 || known != Some(round.progress) {
            self.store.share_rollups(store).await?;
        }
        if known != Some(round.progress) {
            self.store.record_progress(version, &round.progress).await?;
        }
        if round.minutes > 0 || known != Some(round.progress) {
            self.store.outdate_open_minutes();
            self.store.outdate_view();
        }
        if is_sweep && !round.has_backlog {
            self.store.late_minutes().retain(|_, inserted| *inserted >= started);
        }
        if hours_until != reached.hours_until {
            for replica in self.store.replicas() {
                superseded::delete(&replica, hours_until).await?;
            }
        }
        Ok(round)
    }
}

impl Store {
    /// The first minute of the rows for rollups that this process has inserted since the last call.
    pub fn take_earliest_insert(&self) -> u32 {
        self.shared.earliest_insert.swap(u32::MAX, Ordering::AcqRel)
    }

    pub(super) fn record_insert(&self, rows: &Rows) {
        if INPUT_TABLES.iter().all(|it| it.number != rows.table().number) {
            return;
        }
        let Some(second) = rows.seconds().min().map(|first| u32::try_from(first).unwrap_or(0)) else {
            return;
        };
        let minute = second / MINUTE * MINUTE;
        self.shared.rollups.open.record_insert(second);
        self.shared.earliest_insert.fetch_min(minute, Ordering::AcqRel);
        if self.clock().seconds().is_some_and(|now| minute < RollupJob::closed_until(now).0) {
            self.late_minutes().insert(minute, Instant::now());
        }
    }

    /// One server that has all rows of this node's shard, for statements that build on each other.
    pub fn complete_server(&self) -> Result<Self, Error> {
        let (topology, server) = (self.topology(), self.server());
        let missing = MissingShards::default();
        missing.extend(topology.route(std::slice::from_ref(&topology.own), server.as_ref()).missing);
        missing.ensure_empty().map(|()| server.map_or_else(|| self.clone(), |url| self.at(&url)))
    }

    /// Has the other servers copy the generations that they lack from this one.
    async fn share_rollups(&self, source: &Self) -> Result<(), Error> {
        let topology = self.topology();
        let Some(from) = source.pinned.as_ref().filter(|_| !topology.internal_replication) else {
            return Ok(());
        };
        self.mirrored_from(from, Part::Rollups.into(), |server| async move {
            server.copy_rollups(from, false).await
        })
        .await
    }

    /// A generation above those of all earlier runs, even if the store's clock went back, and this region's
    /// progress.
    async fn next_generation(&self) -> Result<(u64, Option<Progress>), Error> {
        let sql = format!(
            "SELECT toUnixTimestamp64Milli(now64()), max(version), (SELECT max(version) FROM {}), {} FROM {}",
            table_name(&OPEN_MINUTES),
            progress::LATEST,
            table_name(&PROGRESS)
        );
        let [now, version, of_open, progress @ ..] =
            row::<7>(self.rows(&sql).await?.pop().unwrap_or_default())?;
        let version: u64 = number(&version)?;
        let millis = number::<u64>(&now)?.max((version.max(number(&of_open)?) >> RANDOM_BITS) + 1);
        let random = RandomState::new().hash_one(millis) >> (64 - RANDOM_BITS);
        Ok((millis << RANDOM_BITS | random, (version > 0).then(|| progress::parse(&progress)).transpose()?))
    }

    /// Runs a query over all reachable shards.
    async fn rows_of_shards(&self, sql: &str, missing: &MissingShards) -> Result<Vec<Vec<String>>, Error> {
        let settings = limits();
        let body =
            client::concat(self.query_shards(sql, &settings, missing), super::INTERNAL_RESPONSE_BYTES_MAX);
        let body = tokio::time::timeout(STATEMENT_TIMEOUT, body).await.map_err(|_| timed_out())??;
        let cells = |line: &str| line.split('\t').map(str::to_owned).collect();
        Ok(String::from_utf8_lossy(&body).lines().map(cells).collect())
    }

    /// Runs an `INSERT` that selects its rows.
    async fn insert_selected(&self, sql: &str) -> Result<(), Error> {
        let mut settings = limits();
        settings.extend(INSERT_SETTINGS.map(|(name, value)| (name, value.to_owned())));
        settings.push(("query_id", self.query_id()));
        if self.is_distributed() {
            settings.extend(super::regions::distributed_settings());
        }
        // ClickHouse would wait minutes for a server of another shard that hangs.
        let (topology, mut updates) = (self.topology(), self.shared.topology.subscribe());
        let mut others = topology.route(&topology.shards(), self.pinned.as_ref()).servers;
        others.retain(|url| !topology.own_urls().contains(url));
        let has_lost = |now: &Arc<Topology>| others.iter().any(|url| !now.is_reachable(url));
        tokio::select! {
            result = self.execute_within(sql, &settings, STATEMENT_TIMEOUT) => result.map(drop),
            () = updates.wait_for(has_lost).map(drop) => {
                Err(Error::Unknown("a server of another shard has stopped responding".to_owned()))
            }
        }
    }

    /// Inserts tab-separated lines with all columns of a table.
    pub(super) async fn insert_lines(&self, table: &Table, lines: String) -> Result<(), Error> {
        if lines.is_empty() {
            return Ok(());
        }
        let columns: Vec<_> = table.columns().iter().map(|column| column.name.as_str()).collect();
        let sql = format!("INSERT INTO {} ({}) FORMAT TabSeparated", qualified(table), columns.join(", "));
        self.request(|client| async move {
            let mut upload = client.upload(sql, &INSERT_SETTINGS);
            upload.send(lines.into()).await?;
            upload.finish().await
        })
        .await
    }
}

/// No insert is repeated, because a retry is a new generation.
const INSERT_SETTINGS: [(&str, &str); 5] = [
    ("min_free_disk_bytes_to_perform_insert", client::INSERT_FREE_BYTES_MIN),
    ("async_insert", "0"),
    ("insert_deduplicate", "0"),
    ("min_insert_block_size_bytes", "67108864"),
    // An error after the response has started would be mistaken for success.
    ("wait_end_of_query", "1"),
];

fn limits() -> Vec<(&'static str, String)> {
    vec![
        ("max_execution_time", STATEMENT_TIMEOUT.as_secs().to_string()),
        // Statements list links and services.
        ("max_query_size", (4 << 20).to_string()),
        ("max_bytes_before_external_group_by", MEMORY_BYTES.to_string()),
        ("max_bytes_before_external_sort", MEMORY_BYTES.to_string()),
        ("wait_end_of_query", "1".to_owned()),
        // Otherwise ClickHouse buffers every result in a file.
        ("buffer_size", (1 << 20).to_string()),
        ("output_format_parallel_formatting", "0".to_owned()),
    ]
}

/// The next round sees what is left of them.
fn rows_disappeared() -> Error {
    Error::Unfinished("rows disappeared while they were added up".to_owned())
}

fn timed_out() -> Error {
    Error::Unknown(format!("timed out after {STATEMENT_TIMEOUT:?}"))
}
