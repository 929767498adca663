//! Reads the [`StoreView`].

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use anyhow::Result;
use metaflow_schema::{
    ddl::DROPPED,
    tables::rollup::{MANIFEST, PROGRESS},
};

use super::{HOUR, progress};
use crate::{
    rules::findings::{Findings, Period, Record},
    sql::table_name,
    store::{Reach::Shards, Store, rows},
    view::{Contents, Fact, StoreView},
};

const DAY: u32 = 24 * HOUR;
/// The periods whose findings one statement reads.
const PERIODS_MAX: usize = 32;

/// Reads a period's findings again only when it has changed.
#[derive(Debug, Default)]
pub struct Reader {
    /// By their start.
    periods: BTreeMap<u32, (Period, Arc<Findings>)>,
}

/// Numbers that are cheap to read, and change when the view does.
pub async fn marks(store: &impl Store) -> Result<Vec<(u8, u64)>> {
    let sql = format!(
        "SELECT 0, count() FROM {} UNION ALL SELECT 1, sum(version) FROM {} UNION ALL SELECT 2, \
         sum(version) FROM {DROPPED} UNION ALL SELECT 3, cityHash64(*) FROM ({})",
        table_name(&MANIFEST),
        table_name(&PROGRESS),
        Findings::select_open(),
    );
    let mut marks: Vec<(u8, u64)> = rows(store, Shards, &sql).await?;
    marks.sort_unstable();
    Ok(marks)
}

impl Reader {
    /// The job publishes a minute before it leaves it out of the open ones. Reading them in the opposite
    /// order misses none.
    pub async fn read(&mut self, store: &impl Store) -> Result<StoreView> {
        let rollups = progress::read(store).await?;
        let mut contents = Contents::default();
        if let Some(record) = rows::<Record>(store, Shards, &Findings::select_open()).await?.pop() {
            contents.open = Findings::from(&record);
        }
        if let Some(progress) = rollups {
            let hours_from = (progress.minutes_until / DAY).saturating_sub(1) * DAY;
            contents.last_minute = self.read_periods(store, hours_from).await?;
            let closed =
                self.periods.values().map(|(period, findings)| (period.seconds(), Arc::clone(findings)));
            contents.closed = Some(closed.collect());
        }
        let needs_join =
            contents.open.need_join() || self.periods.values().any(|(_, findings)| findings.need_join());
        for (fact, key, value) in rows::<(u8, u32, i64)>(store, Shards, &Fact::select(needs_join)).await? {
            contents.facts.insert((fact, key), value);
        }
        Ok(StoreView { rollups, contents: Arc::new(contents), ..StoreView::default() })
    }

    /// Reads the findings of the periods that have changed, and returns the last published minute.
    async fn read_periods(&mut self, store: &impl Store, hours_from: u32) -> Result<u32> {
        let stored: Vec<Period> = rows(store, Shards, &Findings::select_periods(hours_from)).await?;
        let last_minute = stored.iter().map(|period| period.last_minute).max().unwrap_or(0);
        let mut stored = BTreeMap::from_iter(stored.into_iter().map(|period| (period.start, period)));
        self.periods.retain(|start, (period, _)| stored.get(start) == Some(&*period));
        stored.retain(|start, _| !self.periods.contains_key(start));
        let changed: Vec<Range<u32>> = stored.values().map(Period::seconds).collect();
        for some in changed.chunks(PERIODS_MAX) {
            let sql = Findings::select_closed(some, hours_from, store.shards().is_distributed());
            for record in rows::<Record>(store, Shards, &sql).await? {
                if let Some(period) = stored.remove(&record.start) {
                    self.periods.insert(record.start, (period, Arc::new(Findings::from(&record))));
                }
            }
        }
        Ok(last_minute)
    }
}
