//! Waits for canceled queries to end.
//!
//! ClickHouse checks for cancellation and timeouts only between function calls, and one call on long strings
//! can take minutes. Such a query must keep its slot, or a client could start any number of them.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep, timeout};

use super::Store;

/// The setting that marks a query. Unlike a query ID, it may be repeated when the query is retried.
pub(crate) const MARK_SETTING: &str = "log_comment";

/// Lets a request that was still in transit show up as running.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(30);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A query that this many polls have not found is taken to have ended.
const UNSEEN_POLLS_MAX: u64 = 3;
/// Ordinary queries notice their cancellation after one block, which takes milliseconds.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(20);
/// A restart affects everybody, and a block of several gigabytes can take a minute on a busy machine.
const RESTART_DELAY: Duration = Duration::from_secs(70);
/// The time that embedded ClickHouse may need to start again.
const RESTART_DURATION: Duration = Duration::from_secs(30);
/// For how long an overdue query is reported after it has ended.
const REPORT_DURATION: Duration = Duration::from_secs(600);

/// See [`Store::wait_for_canceled`].
pub(super) async fn wait_for_canceled(store: &Store, mark: &str, on_overdue: impl Fn()) {
    let sql = format!("SELECT 1 FROM system.processes WHERE Settings['{MARK_SETTING}'] = '{mark}'");
    let (deadline, mut interval) = (Instant::now() + CANCEL_TIMEOUT, POLL_INTERVAL_MIN);
    let (mut engine, mut was_seen, mut is_overdue) = (engine_process(store), false, false);
    for attempt in 1_u64.. {
        sleep(interval).await;
        interval = (2 * interval).min(POLL_INTERVAL_MAX);
        match timeout(POLL_TIMEOUT, store.select::<u8>(&sql)).await {
            Ok(Ok(rows)) if !rows.is_empty() => was_seen = true,
            // The query itself may be what overloads ClickHouse.
            Err(_) | Ok(Err(super::Error::Transient { .. })) if was_seen => {}
            // The query may not have been parsed yet, or one poll may have failed.
            _ if !was_seen && attempt < UNSEEN_POLLS_MAX => continue,
            _ => return,
        }
        if Instant::now() >= deadline {
            store.shared.last_overdue.send_replace(Some(Instant::now()));
            if !std::mem::replace(&mut is_overdue, true) {
                tracing::warn!(mark, "ClickHouse is still running a query that was canceled");
                on_overdue();
            }
            if deadline.elapsed() >= RESTART_DELAY {
                restart_engine(store, engine.take());
            }
        }
    }
}

/// Whether a query has outlived its cancellation in the last ten minutes.
pub fn had_overdue_query(store: &Store) -> bool {
    store.shared.last_overdue.borrow().is_some_and(|last| last.elapsed() < REPORT_DURATION)
}

/// See [`Store::is_restarting`].
pub(super) fn is_restarting(store: &Store) -> bool {
    let is_recent = |last: Instant| last.elapsed() < RESTART_DURATION;
    store.shared.process.is_some() && store.shared.last_overdue.borrow().is_some_and(is_recent)
}

fn engine_process(store: &Store) -> Option<Pid> {
    let pid = (*store.shared.process.as_ref()?.borrow())?;
    Pid::from_raw(pid.try_into().ok()?)
}

/// Kills embedded ClickHouse if it is still this process. Its supervisor starts another.
fn restart_engine(store: &Store, engine: Option<Pid>) {
    let Some(pid) = engine.filter(|_| engine == engine_process(store)) else { return };
    match kill_process(pid, Signal::KILL) {
        Ok(()) => tracing::warn!("restarting embedded ClickHouse to end an overdue query"),
        Err(error) => tracing::error!(%error, "failed to restart embedded ClickHouse"),
    }
}
