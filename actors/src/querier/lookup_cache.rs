//! Caches what is looked up for a statement, so that the queries of all pages and dashboards share it:
//! the results of preflights.
//!
//! A lookup serves all queries that arrived before it started, such as a dashboard's panels that wait for
//! their turn: it has seen everything that they must see. Later queries use it only if it may be stale.
//! Entries expire instead of being invalidated, because any node may write to the store. What counts is when
//! a query arrived, so that a busy store does not get more lookups than an idle one.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

const KEY_BYTES_MAX: usize = 8_192;
/// How long an expired entry is kept for the queries that arrived in time. This is their default timeout.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The result of a lookup.
pub(super) trait Cached: Clone {
    /// Whether queries that arrive after the lookup may use it until it expires.
    fn may_be_stale(&self) -> bool;
}

#[derive(Debug)]
struct Entry<T> {
    started: Instant,
    result: Arc<OnceLock<T>>,
}

#[derive(Debug)]
pub(super) struct LookupCache<T, const ENTRIES_MAX: usize> {
    entries: Mutex<HashMap<String, Entry<T>>>,
    ttl: Duration,
}

impl<T: Cached> Entry<T> {
    fn serves(&self, arrival: Instant, ttl: Duration) -> bool {
        arrival < self.started
            || arrival < self.started + ttl && self.result.get().is_none_or(T::may_be_stale)
    }
}

impl<T: Cached, const ENTRIES_MAX: usize> LookupCache<T, ENTRIES_MAX> {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { entries: Mutex::default(), ttl }
    }

    /// The cached result of a statement, or else that of `look_up`.
    /// `None` if the statement is too long for a key, in which case `look_up` does not run.
    pub(super) async fn get<E>(
        &self,
        sql: &str,
        since_arrival: Range<Instant>,
        look_up: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>, E> {
        let Some(cell) = self.entry(sql, since_arrival) else { return Ok(None) };
        if let Some(result) = cell.get() {
            return Ok(Some(result.clone()));
        }
        // Another caller's lookup may be stuck in that caller's queue. Once it runs, the two share it.
        let result = look_up.await?;
        cell.get_or_init(|| result.clone());
        Ok(Some(result))
    }

    /// The result of a lookup that has finished, if it serves a query with this arrival.
    pub(super) fn known(&self, sql: &str, arrival: Instant) -> Option<T> {
        self.entries().get(sql).filter(|entry| entry.serves(arrival, self.ttl))?.result.get().cloned()
    }

    fn entry(
        &self,
        sql: &str,
        Range { start: arrival, end: now }: Range<Instant>,
    ) -> Option<Arc<OnceLock<T>>> {
        let mut entries = self.entries();
        entries.retain(|_, entry| now < entry.started + self.ttl + WAIT_MAX);
        if let Some(entry) = entries.get(sql).filter(|entry| entry.serves(arrival, self.ttl)) {
            return Some(Arc::clone(&entry.result));
        }
        if sql.len() > KEY_BYTES_MAX {
            return None;
        }
        if entries.len() >= ENTRIES_MAX {
            // A result that is of no use to later queries makes way, or else the oldest entry.
            let rank = |entry: &Entry<T>| (entry.serves(now, self.ttl), entry.started);
            let key = entries.iter().min_by_key(|(_, entry)| rank(entry))?.0.clone();
            entries.remove(&key);
        }
        let result = Arc::default();
        entries.insert(sql.to_owned(), Entry { started: now, result: Arc::clone(&result) });
        Some(result)
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, Entry<T>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
