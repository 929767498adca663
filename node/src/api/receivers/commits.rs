//! Keeps the requests that wait for the store from piling up.
//!
//! A batch that times out stays in the WAL and is stored later, while its sender retries. So requests are
//! refused before they are decoded, for as long as they would only time out as well.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metaflow_actors::runtime::demand::{Demand, WaitingSender};
use metaflow_actors::store::Store;
use metaflow_intake_server::Refusal;
use metaflow_quota::Principal;

/// The shortest timeout that senders have by default: that of the OpenTelemetry Collector's exporters.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Commits {
    store: Store,
    demand: Demand,
    /// The number of overdue batches of each principal that has any.
    overdue: Mutex<HashMap<Principal, usize>>,
}

impl Commits {
    pub(super) fn new(store: Store, demand: Demand) -> Self {
        Self { store, demand, overdue: Mutex::default() }
    }

    pub(super) fn admit(&self, principal: &Principal) -> Result<(), Refusal> {
        if self.store.down_for().is_some() {
            return Err(Refusal::Unavailable("the node's store is not responding"));
        }
        if self.store.topology().is_draining() {
            return Err(Refusal::Unavailable("the node's store shard is draining: send to another node"));
        }
        if self.overdue().contains_key(principal) {
            return Err(Refusal::Unavailable("the store has yet to commit an earlier request"));
        }
        Ok(())
    }

    /// Has the table with this number written promptly, until the result is dropped.
    pub(super) fn hasten(&self, table: u32) -> WaitingSender {
        self.demand.wait_for(table)
    }

    /// Awaits a commit, and refuses the principal's other requests while it is overdue. Must not be canceled.
    pub(super) async fn watch<T>(&self, principal: &Principal, commit: impl Future<Output = T>) -> T {
        let mut commit = pin!(commit);
        if let Ok(outcome) = tokio::time::timeout(OVERDUE_AFTER, &mut commit).await {
            return outcome;
        }
        *self.overdue().entry(principal.clone()).or_default() += 1;
        let outcome = commit.await;
        let mut overdue = self.overdue();
        if let Some(others) = overdue.remove(principal).map(|count| count - 1).filter(|count| *count > 0) {
            overdue.insert(principal.clone(), others);
        }
        outcome
    }

    fn overdue(&self) -> MutexGuard<'_, HashMap<Principal, usize>> {
        self.overdue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
