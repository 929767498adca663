//! The status of each discovery provider, for heartbeats and the agent's status file.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use serde::Serialize;

/// A failing discovery provider is always retried within this time.
const PROVIDER_FAILURE_TTL: Duration = Duration::from_secs(120);

/// Status of a discovery provider since the agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DiscoveryProviderStatus {
    /// Current number of resources.
    pub resources: u64,
    /// Number of resource updates: additions, changes and deletions.
    pub reported: u64,
    /// The last error, or empty if it has never failed.
    pub last_error: String,
    #[serde(skip)]
    failed_at: Option<Instant>,
}

/// Counters shared between the providers' tasks and the agent.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Keyed by provider name.
    sources: Mutex<BTreeMap<String, DiscoveryProviderStatus>>,
    last_error: Mutex<Option<String>>,
}

impl Metrics {
    pub(crate) fn record_provider_updates(&self, source: &str, resources: u64, reported: u64) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.resources = resources;
        status.reported += reported;
    }

    /// Records a discovery provider's error. Returns whether it differs from the previous one.
    pub(crate) fn record_provider_error(&self, source: &str, error: &str) -> bool {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(format!("{source}: {error}"));
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.failed_at = Some(Instant::now());
        let is_new = status.last_error != error;
        error.clone_into(&mut status.last_error);
        is_new
    }

    /// Records that a discovery provider has recovered.
    pub(crate) fn record_provider_recovery(&self, source: &str) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(status) = sources.get_mut(source) {
            status.failed_at = None;
        }
    }

    /// Removes the placeholder entry of a provider that was unreachable at first and is now tracked under its
    /// real name.
    pub(crate) fn remove_provider_placeholder(&self, setting: &str) {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).remove(setting);
    }

    /// Returns the currently failing discovery providers and their errors.
    pub fn failing_providers(&self) -> HashMap<String, String> {
        let sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let fails = |status: &DiscoveryProviderStatus| {
            status.failed_at.is_some_and(|at| at.elapsed() < PROVIDER_FAILURE_TTL)
        };
        let failing = sources.iter().filter(|(_, status)| fails(status));
        failing.map(|(source, status)| (source.clone(), status.last_error.clone())).collect()
    }

    pub fn sources(&self) -> BTreeMap<String, DiscoveryProviderStatus> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the most recent error of any provider since the last call.
    pub fn take_last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
