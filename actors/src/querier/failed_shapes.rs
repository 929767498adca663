//! Remembers for which kinds of statements a shortcut has failed, so that it is not tried each time.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// A page that reloads every ten seconds then repeats one statement in sixty.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
const SHAPES_MAX: usize = 4_096;

/// When each shape, a hash that similar statements share, last failed.
#[derive(Debug, Default)]
pub(super) struct FailedShapes(Mutex<HashMap<u64, Instant>>);

impl FailedShapes {
    pub(super) fn contains(&self, shape: u64) -> bool {
        self.shapes().get(&shape).is_some_and(|time| time.elapsed() < RETRY_INTERVAL)
    }

    pub(super) fn insert(&self, shape: u64) {
        let mut shapes = self.shapes();
        if shapes.len() >= SHAPES_MAX {
            shapes.clear();
        }
        shapes.insert(shape, Instant::now());
    }

    fn shapes(&self) -> MutexGuard<'_, HashMap<u64, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
