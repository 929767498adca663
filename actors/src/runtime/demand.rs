//! Signals to the writer that somebody is waiting for the rows that it buffers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use futures::future::join_all;
use metaflow_schema::{TABLES, rows::BUFFER_SECONDS};
use tokio::{sync::watch, time::timeout};

/// The longest that a writer may keep rows that nobody reads. The rollup job reads them this often.
pub const UNREAD_AGE_MAX: Duration = Duration::from_secs(60);
/// Readers go on without rows whose insert takes longer. By then, responses warn that storage is behind: that
/// takes a lag of over 15 s, which a node measures every 5 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(25);

/// The number of waiting senders by table number, for the tables that have any.
pub(crate) type Senders = BTreeMap<u32, usize>;

/// The signal. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    requests: watch::Sender<Requests>,
    senders: watch::Sender<Senders>,
    /// The state of each table's writer, by table number. Empty unless it keeps rows that nobody reads.
    tables: watch::Sender<BTreeMap<u32, TableState>>,
}

/// What has been asked of the writer so far.
#[derive(Debug, Default)]
pub struct Requests {
    pub(crate) is_draining: bool,
    /// How often the rows of each table have been requested, by table number.
    pub(crate) counts: BTreeMap<u32, u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TableState {
    /// Since when the writer has kept rows only because nobody has read them.
    pub(crate) unread_since: Option<Instant>,
    /// Since when it has been inserting without a break.
    pub(crate) busy_since: Option<Instant>,
}

impl TableState {
    /// Whether a reader who came at `now` waits for this table. None waits for a timely insert.
    fn is_due(self, now: Instant) -> bool {
        let kept_until = self.busy_since.map_or(now, |since| since.min(now));
        let age = Duration::from_secs(BUFFER_SECONDS.into());
        self.unread_since.is_some_and(|since| kept_until >= since + age) && self.deadline(now) > now
    }

    /// When a reader who came at `now` stops waiting.
    fn deadline(self, now: Instant) -> Instant {
        self.busy_since.unwrap_or(now) + CATCH_UP_TIMEOUT
    }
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
    /// Ends the buffering of the rows that the writer has now, in the tables whose number `reads` accepts.
    /// This never causes more than one insert per table and [`age_min`](crate::writer::Config::age_min),
    /// however often it is called.
    pub fn request(&self, reads: impl Fn(u32) -> bool) {
        let numbers = Vec::from_iter(TABLES.iter().map(|it| it.number).filter(|number| reads(*number)));
        self.requests.send_if_modified(|requests| {
            numbers.iter().for_each(|number| *requests.counts.entry(*number).or_default() += 1);
            !numbers.is_empty()
        });
    }

    /// Ends the buffering of all further rows, because the node is stopping.
    pub fn drain(&self) {
        self.requests.send_modify(|requests| requests.is_draining = true);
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
        let mut due = self.tables.borrow().clone();
        due.retain(|table, state| state.is_due(now) && reads(*table));
        let waits = due.into_iter().map(async |(table, state)| {
            let (_waiting, mut tables) = (self.wait_for(table), self.tables.subscribe());
            let stored = tables.wait_for(|all| all.get(&table).is_none_or(|it| !it.is_due(now)));
            timeout(state.deadline(now) - now, stored).await.ok();
        });
        join_all(Vec::from_iter(waits)).await;
    }

    /// Like [`catch_up`](Self::catch_up), for a reader of names. New names wait for the first rows that have
    /// them, so this runs `flush_names` if any rows are due, and leaves those rows buffered.
    pub async fn catch_up_names<F: Future>(&self, flush_names: impl FnOnce() -> F) {
        let now = Instant::now();
        let is_due = self.tables.borrow().values().any(|it| it.is_due(now));
        // Names are flushed before every insert, so they may be what is stuck.
        let deadline = self.tables.borrow().values().map(|it| it.deadline(now)).min();
        if let Some(deadline) = deadline.filter(|deadline| is_due && *deadline > now) {
            timeout(deadline - now, flush_names()).await.ok();
        }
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

    /// Changes with every request and drain.
    pub fn requests(&self) -> watch::Receiver<Requests> {
        self.requests.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn state(unread_since: Option<Instant>, busy_since: Option<Instant>) -> TableState {
        TableState { unread_since, busy_since }
    }

    #[tokio::test]
    async fn names_are_flushed_while_rows_are_due_and_no_insert_is_stuck() {
        let (demand, now) = (Demand::default(), Instant::now());
        let ago = |seconds| now.checked_sub(Duration::from_secs(seconds));
        let flushes = |unread, busy_since| {
            demand.set_writer(1, state(ago(unread), None));
            demand.set_writer(2, state(None, busy_since));
            demand.catch_up_names(std::future::pending::<()>).now_or_never().is_none()
        };
        assert_eq!([flushes(1, None), flushes(30, ago(0)), flushes(30, ago(26))], [false, true, false]);
    }

    #[tokio::test]
    async fn a_reader_waits_for_buffered_rows_but_not_for_a_stuck_insert() {
        let (demand, now) = (Demand::default(), Instant::now());
        let ago = |seconds| now.checked_sub(Duration::from_secs(seconds));
        let waits = |unread, busy_since| {
            demand.set_writer(1, state(ago(unread), busy_since));
            demand.catch_up(|_| true).now_or_never().is_none()
        };
        assert_eq!([waits(1, None), waits(30, None), waits(30, ago(0))], [false, true, true]);
        assert!(waits(55, ago(10)), "nothing warns of this slow insert yet");
        assert!(!waits(55, ago(26)), "responses warn of this one");
        assert!(!waits(11, ago(10)), "these rows were not kept for lack of a reader");
    }

    #[test]
    fn only_the_wait_for_the_store_is_a_lag() {
        let (demand, now, second) = (Demand::default(), Instant::now(), Duration::from_secs(1));
        let lag = || demand.buffering().lag(5 * second).as_secs();
        assert_eq!(lag(), 5);
        let ago = |seconds: u32| now.checked_sub(seconds * second);
        demand.set_writer(1, state(ago(5), None));
        assert_eq!(lag(), 0);
        demand.set_writer(1, state(ago(5), ago(3)));
        assert_eq!(lag(), 3);
        demand.set_writer(2, state(ago(5), None));
        assert_eq!(lag(), 3, "another table's buffering hides the lag");
    }
}
