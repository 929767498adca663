//! Remembers for which kinds of statements a shortcut has failed, so that it is not tried each time.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// A page that reloads every ten seconds then repeats one statement in sixty.
const BACKOFF_MIN: Duration = Duration::from_secs(600);
/// Otherwise a page that is opened a few times a day would repeat its statements each time.
const BACKOFF_MAX: Duration = Duration::from_secs(86_400);
const BACKOFF_FACTOR: u32 = 12;
const SHAPES_MAX: usize = 4_096;

/// When each shape, a hash that similar statements share, last failed, and for how long it is skipped.
#[derive(Debug, Default)]
pub(super) struct FailedShapes(Mutex<HashMap<u64, (Instant, Duration)>>);

impl FailedShapes {
    pub(super) fn contains(&self, shape: u64, now: Instant) -> bool {
        self.shapes().get(&shape).is_some_and(|(time, backoff)| now < *time + *backoff)
    }

    pub(super) fn record_failure(&self, shape: u64, now: Instant) {
        let mut shapes = self.shapes();
        let backoff = match shapes.get(&shape) {
            None => BACKOFF_MIN,
            // Statements that started together have failed for one reason.
            Some((time, backoff)) if now < *time + *backoff => return,
            Some((_, backoff)) => BACKOFF_MAX.min(*backoff * BACKOFF_FACTOR),
        };
        if shapes.len() >= SHAPES_MAX {
            shapes.clear();
        }
        shapes.insert(shape, (now, backoff));
    }

    /// Resets a backoff that has ended.
    pub(super) fn record_success(&self, shape: u64, now: Instant) {
        if !self.contains(shape, now) {
            self.shapes().remove(&shape);
        }
    }

    fn shapes(&self) -> MutexGuard<'_, HashMap<u64, (Instant, Duration)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shape_is_skipped_for_longer_each_time_until_it_succeeds() {
        let (shapes, mut now) = (FailedShapes::default(), Instant::now());
        for minutes in [10, 120, 1_440, 1_440] {
            shapes.record_failure(1, now);
            shapes.record_failure(1, now);
            now += Duration::from_secs(60 * minutes);
            assert!(
                shapes.contains(1, now - Duration::from_secs(1)) && !shapes.contains(1, now),
                "{minutes}"
            );
        }
        shapes.record_success(1, now);
        shapes.record_failure(1, now);
        assert!(!shapes.contains(1, now + BACKOFF_MIN));
    }
}
