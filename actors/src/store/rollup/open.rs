//! Has the job decide provisionally what counts in the minutes that have not closed.
//!
//! In a store that several nodes write to, one of them does that after each window. An embedded engine's only
//! writer knows when there are new rows, and leaves them undecided until somebody reads them.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use metaflow_counting::job::open::{self as job, Decided};
use tokio::{sync::Mutex, time::timeout};

use super::session::Session;
use crate::store::{Store, client::timed_out};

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

impl OpenMinutes {
    pub(super) fn record_insert(&self, second: u32) {
        self.undecided_from.fetch_min(second, Ordering::AcqRel);
    }
}

/// See [`Store::decide_open_minutes`].
pub(in crate::store) async fn decide_open_minutes(store: &Store, until: u32) -> anyhow::Result<()> {
    decide(store, &mut *store.shared.rollups.open.last.lock().await, until).await
}

/// Has the job decide on an embedded engine's new rows before a Unix second.
pub(super) async fn decide_for_reader(store: &Store, until: u32) {
    if !store.is_embedded() {
        return;
    }
    let store = store.clone();
    // Other readers wait for the same round, so it must outlive this one.
    let round = tokio::spawn(async move {
        let open = &store.shared.rollups.open;
        let mut last = open.last.lock().await;
        if open.undecided_from.load(Ordering::Acquire) < until
            && let Err(error) = decide(&store, &mut last, until).await
        {
            tracing::warn!(%error, "failed to decide what counts in the open minutes");
        }
    });
    timeout(READER_TIMEOUT, round).await.ok();
}

pub(super) fn outdate_open_minutes(store: &Store) {
    store.shared.rollups.open.is_outdated.store(true, Ordering::Release);
    store.shared.rollups.open.record_insert(0);
}

async fn decide(store: &Store, last: &mut Option<Decided>, until: u32) -> anyhow::Result<()> {
    let open = &store.shared.rollups.open;
    open.undecided_from.store(u32::MAX, Ordering::Release);
    let known = last.take().filter(|_| !open.is_outdated.swap(false, Ordering::AcqRel));
    let decided = Box::pin(async { job::decide(&Session::writing(store)?, known, until).await });
    let result = timeout(TIMEOUT, decided).await.unwrap_or_else(|_| Err(timed_out(TIMEOUT).into()));
    // The readers of the next window try again.
    *last = Some(result.inspect_err(|_| open.record_insert(until))?);
    Ok(())
}
