//! Keeps the results of a large fleet's statements for some seconds, so that a page costs the same for any
//! number of viewers.
//!
//! Their pages reload at different moments, so they rarely share an execution, and each would read all rows
//! of the open minute again. On a small fleet that is cheap.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use tokio::time::Instant;

use super::preflights::TTL;
use crate::store::regions::MissingShards;

/// The most that all entries take, with their statements.
const BYTES_MAX: usize = 32 << 20;
/// One large result must not evict those of all pages.
const ENTRY_BYTES_MAX: usize = BYTES_MAX / 8;
/// Bounds the time for a search.
const ENTRIES_MAX: usize = 1_024;

/// A statement and its settings.
pub(super) type Key<'a> = (&'a str, &'a [(&'static str, String)]);

/// A result has seen all rows that were stored [`TTL`] ago. The preflights that are part of its statement
/// have seen those that were stored that long before the query arrived.
#[derive(Default)]
pub(super) struct RecentResults(Mutex<VecDeque<Entry>>);

struct Entry {
    sql: String,
    settings: Vec<(&'static str, String)>,
    started: Instant,
    body: Bytes,
    missing: MissingShards,
}

impl RecentResults {
    /// The response body, and the shards that it lacks.
    pub(super) fn get(&self, key: Key<'_>) -> Option<(Bytes, MissingShards)> {
        let entries = self.entries();
        let found = entries.iter().find(|entry| (entry.sql.as_str(), entry.settings.as_slice()) == key)?;
        Some((found.body.clone(), found.missing.clone()))
    }

    /// Records a complete response to an execution that started at this time.
    pub(super) fn insert(
        &self,
        (sql, settings): Key<'_>,
        started: Instant,
        chunks: &[&[u8]],
        missing: &MissingShards,
    ) {
        if sql.len() + chunks.iter().map(|chunk| chunk.len()).sum::<usize>() > ENTRY_BYTES_MAX {
            return;
        }
        let (sql, settings, body) = (sql.to_owned(), settings.to_vec(), chunks.concat().into());
        let mut entries = self.entries();
        entries.push_back(Entry { sql, settings, started, body, missing: missing.clone() });
        while entries.len() > ENTRIES_MAX || entries.iter().map(Entry::bytes).sum::<usize>() > BYTES_MAX {
            entries.pop_front();
        }
    }

    /// The entries that have not expired.
    fn entries(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        let (mut entries, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        entries.retain(|entry| now < entry.started + TTL);
        entries
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        self.sql.len() + self.body.len()
    }
}
