//! The identity of the agent on a connection.
//!
//! An agent sends Hello on its `Sync` stream and rows on `Ingest` over the same connection. The identity
//! established by Hello therefore covers its rows. A machine may have several agent IDs that all resolve to
//! it in the dictionary, so this stores the machine ID.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::sync::watch;
use tonic::{Request, Status};

use super::message_memory::ConnectionLock;
use crate::api::connections::{Rank, Slot};

/// How long a connection's first rows wait for the host inventory needed to label them. Agents send it
/// immediately.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(1);

/// The agent on one connection. Each stream holds a clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    machine_id: Arc<OnceLock<Box<str>>>,
    /// Whether the agent has sent its host inventory.
    has_inventory: Arc<watch::Sender<bool>>,
    slot: Slot,
    /// Separate, so that a batch that waits for memory does not delay the control stream.
    pub(super) batch_lock: ConnectionLock,
    pub(super) control_lock: ConnectionLock,
}

impl Caller {
    pub(super) fn new(slot: Slot) -> Self {
        Self { slot, ..Self::default() }
    }

    /// The caller of a request.
    pub(super) fn from_request<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get().cloned();
        caller.ok_or_else(|| Status::internal("the stream has no associated connection"))
    }

    /// Binds the connection to one agent for the rest of its lifetime.
    pub(super) fn bind(&self, machine_id: &str) -> Result<(), Status> {
        let known = self.machine_id.get_or_init(|| machine_id.into());
        if **known == *machine_id {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "another agent already sent Hello on this connection: each agent needs its own connection",
        ))
    }

    /// Only connections of authorized agents are exempt from eviction at the connection limit.
    pub(super) fn set_authorized(&self, is_authorized: bool) {
        self.slot.set(if is_authorized { Rank::Peer } else { Rank::Idle });
    }

    /// Records an authorized call to a receiver. Its connection is evicted only after all idle ones, and
    /// after those of senders that called less recently.
    pub(super) fn mark_sender(&self) {
        self.slot.raise(Rank::Authorized);
    }

    /// Records that the host inventory has arrived.
    pub(super) fn mark_inventory_received(&self) {
        self.has_inventory.send_if_modified(|received| !std::mem::replace(received, true));
    }

    /// Waits for the host inventory. An agent that has been disconnected for a long time sends many rows at
    /// once, which would otherwise go unlabeled.
    pub(super) async fn wait_for_inventory(&self) {
        let mut has_inventory = self.has_inventory.subscribe();
        let received = has_inventory.wait_for(|received| *received);
        // On timeout, rows are labeled with the previously known inventory.
        drop(tokio::time::timeout(INVENTORY_TIMEOUT, received).await);
    }

    /// Whether an agent has been accepted on this connection.
    pub(super) fn is_identified(&self) -> bool {
        self.machine_id.get().is_some()
    }

    pub(super) fn is_machine(&self, machine_id: &str) -> bool {
        self.machine_id.get().is_some_and(|known| **known == *machine_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_bound_to_its_first_agent() {
        let caller = Caller::default();
        assert!(!caller.is_identified() && !caller.is_machine(""));
        let stream = caller.clone();
        caller.bind("machine-1").unwrap();
        caller.bind("machine-1").unwrap();
        assert_eq!(caller.bind("machine-2").unwrap_err().code(), tonic::Code::FailedPrecondition);
        assert!(stream.is_identified() && stream.is_machine("machine-1") && !stream.is_machine("machine-2"));
    }

    #[tokio::test]
    async fn rows_wait_for_inventory_until_the_timeout() {
        let caller = Caller::default();
        let names = caller.wait_for_inventory();
        tokio::pin!(names);
        assert!(futures::poll!(&mut names).is_pending());
        caller.clone().mark_inventory_received();
        let begin = std::time::Instant::now();
        names.await;
        assert!(begin.elapsed() < INVENTORY_TIMEOUT, "{:?}", begin.elapsed());
        Caller::default().wait_for_inventory().await;
    }
}
