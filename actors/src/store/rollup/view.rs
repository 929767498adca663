//! Reads the [`StoreView`], and reads it again when it has changed.
//!
//! This process knows of its own changes. [`Store::follow_view`] looks for those of other nodes.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use metaflow_query::{
    StoreView,
    rollup::{Findings, Progress, table_name},
    view::{Contents, Fact},
};
use metaflow_schema::{
    ddl::DROPPED,
    tables::rollup::{MANIFEST, PROGRESS},
};
use tokio::{
    sync::{Mutex, watch},
    time::{sleep, timeout},
};

use super::{Error, HOUR, MissingShards, Store, number, row};

/// Enough to find out that a region is unreachable.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// A busy store may take longer than a reader waits.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const DAY: u32 = 24 * HOUR;
/// The periods whose findings one statement reads.
const PERIODS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct SharedView {
    view: watch::Sender<StoreView>,
    /// How many changes of the store this process has noticed.
    changes: AtomicU64,
    /// Locked while the view is read.
    reading: Mutex<Reading>,
}

/// What the view was last read from.
#[derive(Debug, Default)]
struct Reading {
    /// The number of changes until then, and the shards that were missing.
    as_of: Option<(u64, Vec<String>)>,
    /// By the start of their period.
    periods: BTreeMap<u32, Period>,
}

/// An hour or a day with published minutes.
#[derive(Debug)]
struct Period {
    end: u32,
    /// Changes with each publication of one of them.
    digest: u64,
    findings: Arc<Findings>,
}

impl Store {
    /// The view as it was last read, without a request. It has the default retention.
    pub fn known_view(&self) -> StoreView {
        let (view, topology) = (self.shared.rollups.view.view.borrow().clone(), self.topology());
        StoreView {
            rollups: view.rollups.map(|progress| Progress { late_since: self.late_since(), ..progress }),
            is_one_region: topology.region_shards() == topology.shards(),
            ..view
        }
    }

    /// The view for counting the rows before a Unix second. It needs no request unless something has changed.
    pub async fn current_view(&self, until: u32) -> StoreView {
        self.decide_for_reader(until).await;
        self.updated_view().await
    }

    /// Reads the view now, whether or not a change has been noticed.
    pub async fn refresh_view(&self) -> StoreView {
        self.outdate_view();
        self.updated_view().await
    }

    /// Keeps the view up to date, until dropped.
    pub async fn follow_view(&self) -> Infallible {
        let sql = format!(
            "SELECT 0, count() FROM {} UNION ALL SELECT 1, sum(version) FROM {} UNION ALL SELECT 2, \
             sum(version) FROM {DROPPED} UNION ALL SELECT 3, cityHash64(*) FROM ({})",
            table_name(&MANIFEST),
            table_name(&PROGRESS),
            Findings::select_open(),
        );
        let mut known = None;
        loop {
            if !self.is_embedded() {
                let rows = timeout(TIMEOUT, self.rows_of_shards(&sql, &MissingShards::default())).await;
                let mut marks = rows.ok().and_then(Result::ok);
                marks.iter_mut().for_each(|rows| rows.sort_unstable());
                if marks.is_none() || marks != known {
                    self.outdate_view();
                }
                known = marks;
            }
            let result = timeout(UPDATE_TIMEOUT, self.update_view()).await;
            if !matches!(result, Ok(Ok(()))) {
                tracing::debug!(?result, "failed to read the state of the rollups");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) fn outdate_view(&self) {
        self.shared.rollups.view.changes.fetch_add(1, Ordering::AcqRel);
    }

    async fn updated_view(&self) -> StoreView {
        let is_updated = matches!(timeout(TIMEOUT, self.update_view()).await, Ok(Ok(())));
        let view = self.known_view();
        if is_updated || view.rollups.is_some() && !self.is_distributed() {
            return view;
        }
        // Regions that have just met again may disagree. Raw rows cover less time than rollups, so a result
        // that must do without them needs the warning.
        StoreView { rollups: Some(Progress::default()), ..view }
    }

    async fn update_view(&self) -> Result<(), Error> {
        let shared = &self.shared.rollups.view;
        let mut reading = shared.reading.lock().await;
        let as_of = Some((shared.changes.load(Ordering::Acquire), self.topology().missing_shards()));
        if reading.as_of != as_of {
            shared.view.send_replace(self.read_view(&mut reading.periods).await?);
            reading.as_of = as_of;
        }
        Ok(())
    }

    /// The job publishes a minute before it leaves it out of the open ones. Reading them in the opposite
    /// order misses none.
    async fn read_view(&self, periods: &mut BTreeMap<u32, Period>) -> Result<StoreView, Error> {
        let missing = &MissingShards::default();
        let rollups = self.read_progress().await?;
        let mut contents = Contents::default();
        if let Some(cells) = self.rows_of_shards(&Findings::select_open(), missing).await?.pop() {
            contents.open = Findings::parse(&row(cells)?);
        }
        if let Some(progress) = rollups {
            let hours_from = (progress.minutes_until / DAY).saturating_sub(1) * DAY;
            contents.last_minute = self.read_periods(periods, hours_from).await?;
            let closed =
                periods.iter().map(|(start, period)| (*start..period.end, Arc::clone(&period.findings)));
            contents.closed = Some(closed.collect());
        }
        let needs_join =
            contents.open.need_join() || periods.values().any(|period| period.findings.need_join());
        for cells in self.rows_of_shards(&Fact::select(needs_join), missing).await? {
            let [fact, table, value] = row(cells)?;
            contents.facts.insert((number(&fact)?, number(&table)?), number(&value)?);
        }
        Ok(StoreView { rollups, contents: Arc::new(contents), ..StoreView::default() })
    }

    /// Reads the findings of the periods that have changed, and returns the last published minute.
    async fn read_periods(&self, periods: &mut BTreeMap<u32, Period>, hours_from: u32) -> Result<u32, Error> {
        let missing = &MissingShards::default();
        let (mut stored, mut last_minute) = (BTreeMap::<u32, (u32, u64)>::new(), 0);
        for cells in self.rows_of_shards(&Findings::select_periods(hours_from), missing).await? {
            let [start, length, digest, last] = row(cells)?;
            let start = number(&start)?;
            stored.insert(start, (start + number::<u32>(&length)?, number(&digest)?));
            last_minute = last_minute.max(number(&last)?);
        }
        periods.retain(|start, period| stored.get(start) == Some(&(period.end, period.digest)));
        stored.retain(|start, _| !periods.contains_key(start));
        let changed: Vec<Range<u32>> = stored.iter().map(|(start, (end, _))| *start..*end).collect();
        for some in changed.chunks(PERIODS_MAX) {
            let sql = Findings::select_closed(some, hours_from, self.is_distributed());
            for cells in self.rows_of_shards(&sql, missing).await? {
                let [start, findings @ ..] = row::<5>(cells)?;
                if let Some((&start, &(end, digest))) = stored.get_key_value(&number(&start)?) {
                    periods.insert(
                        start,
                        Period { end, digest, findings: Arc::new(Findings::parse(&findings)) },
                    );
                }
            }
        }
        Ok(last_minute)
    }
}
