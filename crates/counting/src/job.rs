//! The rollup job: chooses the side that counts in each closed minute, and adds up its rows.
//!
//! Everything it writes is a function of the stored rows, and its only state is in the store, so any node of
//! a region's first shard can run it at any time. It reads all shards, and writes to one server of that
//! one, from which the others copy the result. Each run writes a new *generation* of some windows, and then
//! publishes it in the manifest. Readers take a window's highest generation, which is the run that started
//! last: a crash leaves nothing half visible, and a paused node cannot replace a newer result.
//!
//! `schedule` finds the minutes whose rows have become more, `minutes` and `periods` compute them, and
//! [`progress`] records their watermark. [`open`] decides provisionally for the minutes after it, and
//! [`view`] reads all that for the planner. `superseded` deletes old generations.

mod aliases;
mod comparison;
mod findings;
mod minutes;
pub mod open;
mod periods;
pub mod progress;
mod schedule;
mod superseded;
pub mod view;

use std::time::Duration;

use anyhow::{Result, anyhow};
use metaflow_schema::{Table, rollup::INPUT_TABLES};
use tokio::time::Instant;

use crate::{store::Store, view::Progress};
use schedule::{Allowance, Scope};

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
/// An older minute that was computed without a shard is computed again only if that shard has rows in it.
const PARTIAL_AGE_SECONDS_MAX: u32 = 7 * 86_400;
/// A generation is a time in milliseconds, followed by this many random bits that tell nodes apart.
const RANDOM_BITS: u32 = 20;
/// Orders a minute's manifest rows. A generation has a second one after [`schedule::settle`].
const RECENCY: &str = "(generation, -missing_regions)";

/// The number of rows in each of [`INPUT_TABLES`].
type Inputs = [u64; INPUT_TABLES.len()];

/// The rollup job of one node.
#[derive(Debug)]
pub struct Job {
    next_sweep: Instant,
}

/// What one round did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Round {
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

/// The end of the last minute that can be computed at a time of the store's clock, and the seconds until
/// the next one can.
pub fn closed_until(now_seconds: u32) -> (u32, u32) {
    let settled = now_seconds.saturating_sub(CLOSE_DELAY_SECONDS);
    (settled / MINUTE * MINUTE, MINUTE - settled % MINUTE)
}

impl Default for Job {
    fn default() -> Self {
        Self { next_sweep: Instant::now() }
    }
}

impl Job {
    /// Computes the minutes before `until` that have new rows in this region, and the hours that they are in.
    /// Those from `arrived` on stay open, because nodes have yet to store some of their rows.
    pub async fn run(&mut self, store: &impl Store, until: u32, arrived: u32) -> Result<Round> {
        let started = Instant::now();
        let (version, known) = progress::next_generation(store).await?;
        let is_sweep = started >= self.next_sweep
            || known.is_none_or(|progress| progress.stale != (0, 0) && !store.shards().has_missed_own);
        let reached = known.unwrap_or_default();
        let until = until.min(arrived.max(reached.minutes_until));
        let scope = if is_sweep { Scope::All } else { Scope::Since(reached.minutes_until) };
        let mut due = schedule::due_minutes(store, until, scope).await?;
        let search_pause = started.elapsed() * SEARCH_PAUSE_FACTOR;
        if is_sweep {
            self.next_sweep = Instant::now() + search_pause.clamp(SWEEP_INTERVAL_MIN, SWEEP_INTERVAL_MAX);
        }
        // The pause follows the cost of checking recent minutes, which a sweep does not show.
        let pause = if is_sweep { Duration::ZERO } else { search_pause };
        let mut round = Round { pause, is_sweep, ..Round::default() };
        let mut allowance = Allowance::new(Instant::now() + ROUND_DURATION_MAX);
        while let Some(batch) = allowance.next_batch(&mut due, Instant::now()) {
            let revised = due.revised_by(&batch, until);
            round.minutes += minutes::compute(store, revised, until).await?;
            schedule::settle(store, &due, &batch).await?;
            store.outdate_view();
        }
        let minutes_until = due.first_missing().unwrap_or(until);
        let mut hours_until = reached.hours_until;
        if round.minutes > 0 || minutes_until != reached.minutes_until {
            (round.hours, hours_until) = periods::compute(store, minutes_until).await?;
        }
        let mut stale = due.stale();
        if store.shards().has_missed_own {
            // It may have rows for any minute, even one without a manifest row that could be marked as
            // partial. Queries that reach it warn until a sweep has included it.
            let starts = [stale, reached.stale].into_iter().filter(|it| *it != (0, 0)).map(|it| it.0);
            stale = (starts.fold(until.saturating_sub(PARTIAL_AGE_SECONDS_MAX), u32::min), until);
        }
        round.progress = Progress { minutes_until, hours_until, stale, late_since: None };
        round.has_backlog = !due.is_empty();
        // A query that was planned by one server's progress may end up on another.
        if is_sweep || round.minutes > 0 || known != Some(round.progress) {
            store.share_generations().await?;
        }
        if known != Some(round.progress) {
            progress::record(store, version, &round.progress).await?;
        }
        if round.minutes > 0 || known != Some(round.progress) {
            store.outdate_open_minutes();
            store.outdate_view();
        }
        if hours_until != reached.hours_until {
            for replica in store.replicas() {
                superseded::delete(&replica, hours_until).await?;
            }
        }
        Ok(round)
    }
}

/// A table's place in [`Inputs`].
fn index(table: &Table) -> usize {
    INPUT_TABLES.iter().position(|it| it.number == table.number).expect("rollups read counted tables")
}

/// The next round sees what is left of them.
fn rows_disappeared() -> anyhow::Error {
    anyhow!("rows disappeared while they were added up")
}
