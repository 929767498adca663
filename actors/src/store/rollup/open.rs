//! Decides provisionally what counts in the minutes that have not closed.
//!
//! In a store that several nodes write to, one of them does that after each window. An embedded engine's only
//! writer knows when there are new rows, and leaves them undecided until somebody reads them.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use metaflow_query::rollup::{Findings, Progress, open_sides, select_open_links};
use metaflow_schema::{
    Table,
    rollup::{COUNTED_TABLES, INPUT_TABLES, ROLLUPS},
    tables::rollup::OPEN_MINUTES,
};
use tokio::{sync::Mutex, task::spawn_blocking, time::timeout};

use super::{
    Error, MINUTE, MissingShards, Part, Store,
    comparison::stream_rows,
    findings,
    minutes::index,
    schedule::{self, Inputs},
};

/// The source of the row with the findings.
const FINDINGS: u32 = 0;
/// By then, the next windows are waiting.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A reader goes on with the earlier decisions after this long.
const READER_TIMEOUT: Duration = Duration::from_secs(10);

/// What this process has decided.
#[derive(Debug, Default)]
pub(super) struct OpenMinutes {
    /// The earliest Unix second among the rows that it has inserted since. At first, any may be undecided.
    undecided_from: AtomicU32,
    /// Whether it has published minutes since, whose sides the open ones continue.
    is_outdated: AtomicBool,
    /// Locked while it decides.
    last: Mutex<Option<Decided>>,
}

#[derive(Debug, Default)]
struct Decided {
    start: u32,
    inputs: Inputs,
    /// The cells that were written for each source, after its version.
    cells: BTreeMap<u32, String>,
}

impl OpenMinutes {
    pub(super) fn record_insert(&self, second: u32) {
        self.undecided_from.fetch_min(second, Ordering::AcqRel);
    }
}

impl Store {
    /// Decides for the open minutes, up to a Unix second and for any rows after it. Without new rows, it only
    /// counts them.
    pub async fn decide_open_minutes(&self, until: u32) -> Result<(), Error> {
        self.decide(&mut *self.shared.rollups.open.last.lock().await, until).await
    }

    /// Has the job decide on an embedded engine's new rows before a Unix second.
    pub(super) async fn decide_for_reader(&self, until: u32) {
        if !self.is_embedded() {
            return;
        }
        let store = self.clone();
        // Other readers wait for the same round, so it must outlive this one.
        let round = tokio::spawn(async move {
            let open = &store.shared.rollups.open;
            let mut last = open.last.lock().await;
            if open.undecided_from.load(Ordering::Acquire) < until
                && let Err(error) = store.decide(&mut last, until).await
            {
                tracing::warn!(%error, "failed to decide what counts in the open minutes");
            }
        });
        timeout(READER_TIMEOUT, round).await.ok();
    }

    pub(super) fn outdate_open_minutes(&self) {
        self.shared.rollups.open.is_outdated.store(true, Ordering::Release);
        self.shared.rollups.open.record_insert(0);
    }

    async fn decide(&self, last: &mut Option<Decided>, until: u32) -> Result<(), Error> {
        let open = &self.shared.rollups.open;
        open.undecided_from.store(u32::MAX, Ordering::Release);
        let known = last.take().filter(|_| !open.is_outdated.swap(false, Ordering::AcqRel));
        let result = timeout(TIMEOUT, self.write_decisions(known, until)).await;
        let result = result.unwrap_or_else(|_| Err(Error::Unknown(format!("timed out after {TIMEOUT:?}"))));
        // The readers of the next window try again.
        *last = Some(result.inspect_err(|_| open.record_insert(until))?);
        Ok(())
    }

    async fn write_decisions(&self, known: Option<Decided>, until: u32) -> Result<Decided, Error> {
        let (store, missing) = (&self.complete_server()?, &MissingShards::default());
        let (version, progress) = store.next_generation().await?;
        // The minutes of a backlog follow the decisions for the latest ones.
        let earliest = (until / MINUTE * MINUTE).saturating_sub(Progress::LAG_SECONDS_MAX);
        let start = progress.map_or(0, |progress| progress.minutes_until).max(earliest);
        let ranges = INPUT_TABLES.map(|_| Vec::from([start..u32::MAX; 1]));
        let minutes = schedule::rows_by_minute(store, &ranges, missing).await?;
        let inputs: Inputs = std::array::from_fn(|at| minutes.values().map(|rows| rows[at]).sum());
        let Some(last_minute) = minutes.keys().next_back() else { return Ok(Decided::default()) };
        let range = start..last_minute.saturating_add(MINUTE);
        let known = known.filter(|known| known.start == start).unwrap_or_default();
        if known.inputs == inputs {
            return Ok(known);
        }
        let mut cells = BTreeMap::new();
        for table in COUNTED_TABLES {
            if inputs[index(table)] != known.inputs[index(table)] {
                let [edges, services] = choose_sides(store, table, &range, missing).await?;
                cells.insert(table.number, format!("{edges:?}\t{services:?}\t\t\t[]"));
            }
        }
        let mut findings = Findings::default();
        for rollup in ROLLUPS.iter().filter(|rollup| findings::has_rows(rollup, &inputs)) {
            let has_seconds = inputs[index(rollup.raw_seconds)] > 0;
            let metrics = if has_seconds { rollup.raw_seconds } else { rollup.raw_minutes };
            findings.merge(&findings::find(store, metrics, &range, missing).await?);
        }
        cells.insert(FINDINGS, format!("[]\t[]\t{findings}"));
        cells.retain(|source, new| known.cells.get(source) != Some(new));
        if !cells.is_empty() {
            let lines = cells.iter().map(|(source, new)| format!("{source}\t{version}\t{new}\n"));
            let lines = &Vec::from_iter(lines);
            let insert =
                |server: Self| async move { server.insert_lines(&OPEN_MINUTES, lines.concat()).await };
            self.mirrored(Part::Rollups.into(), insert).await?;
        }
        if cells.contains_key(&FINDINGS) {
            self.outdate_view();
        }
        Ok(Decided { start, inputs, cells: known.cells.into_iter().chain(cells).collect() })
    }
}

async fn choose_sides(
    store: &Store,
    table: &'static Table,
    range: &Range<u32>,
    missing: &MissingShards,
) -> Result<[Vec<u64>; 2], Error> {
    let (sql, mut links) = (select_open_links(table, range, store.is_distributed()), vec![]);
    stream_rows(store, sql, missing, |row| links.push(open_sides::Link::decode(row))).await?;
    spawn_blocking(|| open_sides::choose(links)).await.map_err(|error| Error::Unknown(error.to_string()))
}
