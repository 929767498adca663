//! Signals to the writer that somebody is waiting for the rows that it buffers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use metaflow_schema::rows::BUFFER_SECONDS;
use tokio::{sync::watch, time::timeout};

/// The longest that a writer may keep rows that nobody reads. The rollup job reads them this often.
pub const UNREAD_AGE_MAX: Duration = Duration::from_secs(60);
/// A reader goes on without rows whose insert takes longer, as it does with any other slow insert.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of waiting senders by table number, for the tables that have any.
pub(crate) type Senders = BTreeMap<u32, usize>;

/// The signal. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    is_draining: watch::Sender<bool>,
    senders: watch::Sender<Senders>,
    /// The state of each table's writer, by table number. Empty unless it keeps rows that nobody reads.
    tables: watch::Sender<BTreeMap<u32, TableState>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableState {
    /// Since when the writer has kept rows only because nobody has read them.
    pub(crate) unread_since: Option<Instant>,
    /// Since when it has been inserting without a break.
    pub(crate) busy_since: Option<Instant>,
}

/// The longest that any table's writer has kept unread rows, and that any has been inserting.
#[derive(Debug, Clone, Copy)]
pub struct Buffering {
    kept: Duration,
    busy: Duration,
}

impl Buffering {
    /// How much of the time that the oldest batch has `waited` is a lag. Rows that nobody reads have none.
    pub fn lag(self, waited: Duration) -> Duration {
        // The buffering of one table must not hide that another is stuck.
        waited.saturating_sub(self.kept).max(waited.min(self.busy))
    }
}

/// A sender that waits for its rows to be committed, until this is dropped.
#[derive(Debug)]
pub struct WaitingSender {
    senders: watch::Sender<Senders>,
    table: u32,
}

impl Drop for WaitingSender {
    fn drop(&mut self) {
        self.senders.send_if_modified(|senders| {
            senders.entry(self.table).and_modify(|count| *count -= 1);
            senders.get(&self.table) == Some(&0) && senders.remove(&self.table).is_some()
        });
    }
}

impl Demand {
    /// Ends the buffering of the rows that the writer has now. This never causes more than one insert per
    /// table and [`age_min`](crate::writer::Config::age_min), however often it is called.
    pub fn request(&self) {
        self.is_draining.send_modify(|_| {});
    }

    /// Ends the buffering of all further rows, because the node is stopping.
    pub fn drain(&self) {
        self.is_draining.send_replace(true);
    }

    /// Shortens the buffering of the table with this number, because a request stays open until its rows are
    /// committed.
    pub fn wait_for(&self, table: u32) -> WaitingSender {
        self.senders
            .send_if_modified(|senders| *senders.entry(table).and_modify(|it| *it += 1).or_insert(1) == 1);
        WaitingSender { senders: self.senders.clone(), table }
    }

    /// Waits until the rows that have been buffered for longer than [`BUFFER_SECONDS`] are stored, in the
    /// tables whose number `reads` accepts. Every reader of recent rows must call this first.
    pub async fn catch_up(&self, reads: impl Fn(u32) -> bool) {
        let now = Instant::now();
        let is_older = |since: Option<Instant>, age| since.is_some_and(|it| now >= it + age);
        let is_due = |(table, state): &(&u32, &TableState)| {
            // An insert that is stuck must not delay every reader.
            is_older(state.unread_since, Duration::from_secs(BUFFER_SECONDS.into()))
                && !is_older(state.busy_since, CATCH_UP_TIMEOUT)
                && reads(**table)
        };
        let mut tables = self.tables.subscribe();
        let due: Vec<u32> = tables.borrow().iter().filter(is_due).map(|(table, _)| *table).collect();
        let _waiting: Vec<_> = due.into_iter().map(|table| self.wait_for(table)).collect();
        timeout(CATCH_UP_TIMEOUT, tables.wait_for(|all| !all.iter().any(|it| is_due(&it)))).await.ok();
    }

    /// A batch is reported as stored a moment after its buffering ends, so call this before measuring it.
    pub fn buffering(&self) -> Buffering {
        let (now, mut kept, mut busy) = (Instant::now(), Duration::ZERO, Duration::ZERO);
        for TableState { unread_since, busy_since } in self.tables.borrow().values() {
            let busy_since = busy_since.unwrap_or(now);
            kept = kept.max(busy_since.saturating_duration_since(unread_since.unwrap_or(now)));
            busy = busy.max(now.saturating_duration_since(busy_since));
        }
        Buffering { kept, busy }
    }

    pub(crate) fn set_writer(&self, table: u32, state: TableState) {
        self.tables.send_if_modified(|all| all.insert(table, state) != Some(state));
    }

    /// Changes when a table gets its first waiting sender or loses its last.
    pub(crate) fn senders(&self) -> watch::Receiver<Senders> {
        self.senders.subscribe()
    }

    /// Changes with every request and drain. The value is whether the node is draining.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_draining.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_reader_waits_for_buffered_rows_but_not_for_a_stuck_insert() {
        let (demand, now) = (Demand::default(), Instant::now());
        let ago = |seconds| now.checked_sub(Duration::from_secs(seconds));
        let waits = |unread, busy_since| {
            demand.set_writer(1, TableState { unread_since: ago(unread), busy_since });
            demand.catch_up(|_| true).now_or_never().is_none()
        };
        assert_eq!(
            [waits(1, None), waits(30, None), waits(30, ago(0)), waits(30, ago(3))],
            [false, true, true, false]
        );
    }

    #[test]
    fn only_the_wait_for_the_store_is_a_lag() {
        let (demand, now, second) = (Demand::default(), Instant::now(), Duration::from_secs(1));
        let lag = || demand.buffering().lag(5 * second).as_secs();
        assert_eq!(lag(), 5);
        let ago = |seconds: u32| now.checked_sub(seconds * second);
        demand.set_writer(1, TableState { unread_since: ago(5), busy_since: None });
        assert_eq!(lag(), 0);
        demand.set_writer(1, TableState { unread_since: ago(5), busy_since: ago(3) });
        assert_eq!(lag(), 3);
        demand.set_writer(2, TableState { unread_since: ago(5), busy_since: None });
        assert_eq!(lag(), 3, "another table's buffering hides the lag");
    }
}
