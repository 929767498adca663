//! Paces the plugin modules that this node sends. A new plugin is requested by all agents of a group within a
//! few seconds, and each copy stays in memory until its agent has read it.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A hundred large modules, or a few thousand small ones.
const BYTES_PER_SECOND: usize = 16 << 20;

/// The start of the current second, and the bytes sent in it.
#[derive(Debug, Default)]
pub(crate) struct PluginPacer(Mutex<Option<(Instant, usize)>>);

impl PluginPacer {
    /// Whether a module may be sent now. If not, the agent's next heartbeat requests it again.
    pub(super) fn admit(&self, bytes: usize, now: Instant) -> bool {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        window.take_if(|(start, _)| now.saturating_duration_since(*start) >= Duration::from_secs(1));
        let (_, sent) = window.get_or_insert((now, 0));
        let is_admitted = *sent < BYTES_PER_SECOND;
        *sent += if is_admitted { bytes } else { 0 };
        is_admitted
    }
}
