//! The clock of another machine, as a second opinion on this one's.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;

/// Continues the last reading with the monotonic clock, so a step of the local wall clock does not affect it.
/// Clones share the reading.
#[derive(Debug, Clone, Default)]
pub struct RemoteClock {
    reading: Arc<Mutex<Option<(Instant, u32)>>>,
}

impl RemoteClock {
    /// Records the remote time, in Unix seconds.
    pub fn set(&self, seconds: u32) {
        *self.reading.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), seconds));
    }

    /// The remote time in Unix seconds, or `None` before the first reading.
    pub fn seconds(&self) -> Option<u32> {
        let (at, seconds) = (*self.reading.lock().unwrap_or_else(PoisonError::into_inner))?;
        Some(seconds.saturating_add(at.elapsed().as_secs().try_into().unwrap_or(u32::MAX)))
    }
}
