//! Which agent is at the other end of a connection.
//!
//! An agent says Hello on its stream `Sync`, and brings rows on `Ingest` over the same connection. So what it
//! proved with Hello counts for its rows, and agents of earlier releases need to say nothing more. A machine
//! may have several ids, each of which names it in the dictionary: what is kept here is the machine's
//! identity.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::sync::watch;
use tonic::{Request, Status};

use crate::connections::{Rank, Slot};

/// How long the first rows of a connection wait for the facts that name them. An agent sends these at once.
const FACTS_WITHIN: Duration = Duration::from_secs(1);

/// The agent of one connection; clones are for its streams.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    machine_id: Arc<OnceLock<Box<str>>>,
    /// Whether the agent has told what its host has.
    has_told: Arc<watch::Sender<bool>>,
    slot: Slot,
}

impl Caller {
    pub(super) fn new(slot: Slot) -> Self {
        Self { slot, ..Self::default() }
    }

    /// The caller of a request.
    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get().cloned();
        caller.ok_or_else(|| Status::internal("the stream belongs to no connection"))
    }

    /// The agent was welcomed. A connection belongs to one agent for as long as it lasts.
    pub(super) fn welcome(&self, machine_id: &str) -> Result<(), Status> {
        let known = self.machine_id.get_or_init(|| machine_id.into());
        if **known == *machine_id {
            self.slot.set(Rank::Peer);
            return Ok(());
        }
        Err(Status::failed_precondition(
            "another agent said Hello on this connection: each agent needs a connection of its own",
        ))
    }

    /// The facts of the agent's host have come.
    pub(super) fn tell(&self) {
        self.has_told.send_if_modified(|told| !std::mem::replace(told, true));
    }

    /// Waits until the facts of the host have come. An agent that was long without a node brings very many
    /// rows at once, which would get no names.
    pub(super) async fn facts_came(&self) {
        let mut has_told = self.has_told.subscribe();
        let told = has_told.wait_for(|told| *told);
        // Without facts, rows have the names that were known before.
        drop(tokio::time::timeout(FACTS_WITHIN, told).await);
    }

    /// Whether an agent was welcomed on this connection.
    pub(super) fn is_known(&self) -> bool {
        self.machine_id.get().is_some()
    }

    pub(super) fn is(&self, machine_id: &str) -> bool {
        self.machine_id.get().is_some_and(|known| **known == *machine_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_belongs_to_the_first_agent_that_is_welcomed_on_it() {
        let caller = Caller::default();
        assert!(!caller.is_known() && !caller.is(""));
        let stream = caller.clone();
        caller.welcome("machine-1").unwrap();
        caller.welcome("machine-1").unwrap();
        assert_eq!(caller.welcome("machine-2").unwrap_err().code(), tonic::Code::FailedPrecondition);
        assert!(stream.is_known() && stream.is("machine-1") && !stream.is("machine-2"));
    }

    #[tokio::test]
    async fn rows_wait_for_the_facts_of_their_host_but_not_for_ever() {
        let caller = Caller::default();
        let names = caller.facts_came();
        tokio::pin!(names);
        assert!(futures::poll!(&mut names).is_pending());
        caller.clone().tell();
        let begin = std::time::Instant::now();
        names.await;
        assert!(begin.elapsed() < FACTS_WITHIN, "{:?}", begin.elapsed());
        Caller::default().facts_came().await;
    }
}
