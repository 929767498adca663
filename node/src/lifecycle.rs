//! The node's startup and shutdown state, and access to components that only exist after startup.
//!
//! HTTP, metrics and events are served while the node is still starting, so their consumers hold a
//! [`Deferred`] for each component that they need.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(crate) struct Lifecycle {
    started: Instant,
    stage: Mutex<&'static str>,
    drain: CancellationToken,
    stopping: AtomicBool,
}

/// A value that is set once during startup. Clones share it.
pub(crate) struct Deferred<T> {
    value: Arc<OnceLock<T>>,
    lifecycle: Arc<Lifecycle>,
}

impl Lifecycle {
    pub(crate) fn start() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            stage: Mutex::new("starting"),
            drain: CancellationToken::new(),
            stopping: AtomicBool::new(false),
        })
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// The current startup stage.
    pub(crate) fn stage(&self) -> &'static str {
        *self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_stage(&self, stage: &'static str) {
        tracing::debug!(stage, "start");
        *self.stage.lock().unwrap_or_else(PoisonError::into_inner) = stage;
    }

    /// Drains and stops this node, as a signal would.
    pub(crate) fn request_drain(&self) {
        self.drain.cancel();
    }

    pub(crate) async fn drain_requested(&self) {
        self.drain.cancelled().await;
    }

    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

impl<T> Deferred<T> {
    pub(crate) fn new(lifecycle: &Arc<Lifecycle>) -> Self {
        Self { value: Arc::default(), lifecycle: Arc::clone(lifecycle) }
    }

    pub(crate) fn set(&self, value: T) {
        let is_first = self.value.set(value).is_ok();
        debug_assert!(is_first, "a node starts only once");
    }

    pub(crate) fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// The value, or an error that names the current startup stage.
    pub(crate) fn require(&self) -> Result<&T, String> {
        self.get().ok_or_else(|| format!("the node is still starting: {}", self.lifecycle.stage()))
    }
}

impl<T> Clone for Deferred<T> {
    fn clone(&self) -> Self {
        Self { value: Arc::clone(&self.value), lifecycle: Arc::clone(&self.lifecycle) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_value_names_the_startup_stage_until_it_is_set() {
        let lifecycle = Lifecycle::start();
        let producer = Deferred::new(&lifecycle);
        let consumer = producer.clone();
        lifecycle.set_stage("opening the WAL");
        assert_eq!(consumer.require().unwrap_err(), "the node is still starting: opening the WAL");
        producer.set(7);
        assert_eq!(consumer.require(), Ok(&7));
    }
}
