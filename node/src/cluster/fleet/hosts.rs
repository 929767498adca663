//! Every node knows every host: each asks the others what has changed with the hosts of their agents.
//!
//! What is told and kept is decided in `metaflow_actors::controller`; this file asks and answers. A node that
//! does not answer for a while is lost: its agents are gone until another node tells of them.

use std::{
    collections::HashMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_wire::{HostsRequest, HostsResponse};
use tokio::time::timeout;
use tonic::Status;

use super::Fleet;

/// Between two questions. A service that starts has its name everywhere this much later.
const ASK_EVERY: Duration = Duration::from_millis(500);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// A node that did not answer for so long is lost.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// The same for one that gossip says is alive. It is probably busy, and would be more so if it had to tell
/// of all its hosts again.
const ALIVE_LOST_AFTER: Duration = Duration::from_secs(60);

/// How far this node has heard of another one's hosts.
struct Heard {
    life: u64,
    revision: u64,
    at: Instant,
    is_lost: bool,
}

impl Fleet {
    /// Asks the others until it is aborted.
    pub(crate) async fn follow_hosts(self) {
        let mut heard: HashMap<NodeId, Heard> = HashMap::new();
        let mut rounds = tokio::time::interval(ASK_EVERY);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let others: HashMap<_, _> = self.peers.others().into_iter().collect();
            for node in others.keys() {
                let first = || Heard { life: 0, revision: 0, at: Instant::now(), is_lost: false };
                heard.entry(*node).or_insert_with(first);
            }
            // At a time, so that one that is silent does not keep the others waiting for long.
            let asked = heard.iter_mut().map(|(node, heard)| self.ask(*node, others.get(node), heard));
            futures::future::join_all(asked).await;
        }
    }

    async fn ask(&self, node: NodeId, address: Option<&SocketAddr>, heard: &mut Heard) {
        if let Some(address) = address {
            match self.catch_up(node, *address, heard).await {
                Ok(()) => {
                    (heard.at, heard.is_lost) = (Instant::now(), false);
                    return;
                }
                Err(status) => tracing::debug!(%address, %status, "a node does not tell of its hosts"),
            }
        }
        let timeout = if address.is_some() { ALIVE_LOST_AFTER } else { LOST_AFTER };
        if !heard.is_lost && heard.at.elapsed() >= timeout {
            heard.is_lost = self.controller.merge_hosts(node, None).await.is_ok();
            // Should it still be there, it tells everything again.
            heard.life = 0;
        }
    }

    /// Asks a node until there is nothing new, or the others have waited long enough.
    async fn catch_up(&self, node: NodeId, address: SocketAddr, heard: &mut Heard) -> Result<(), Status> {
        let mut client = self.peers.fleet(address)?;
        let begin = Instant::now();
        loop {
            let Heard { life, revision: after, .. } = *heard;
            let response = timeout(ANSWER_WITHIN, client.hosts(HostsRequest { life, after })).await;
            let response =
                response.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner();
            let HostsResponse { life, revision, hosts } = response;
            let failed = |error: metaflow_actors::controller::Error| Status::unavailable(error.to_string());
            if life != heard.life {
                self.controller.merge_hosts(node, None).await.map_err(failed)?;
            }
            let is_all = hosts.is_empty();
            if !is_all {
                self.controller.merge_hosts(node, Some(hosts)).await.map_err(failed)?;
            }
            (heard.life, heard.revision) = (life, revision);
            if is_all || begin.elapsed() > ANSWER_WITHIN {
                return Ok(());
            }
        }
    }

    /// Answers another node.
    pub(crate) async fn own_hosts(&self, request: HostsRequest) -> Result<HostsResponse, Status> {
        let failed = |error: metaflow_actors::controller::Error| Status::unavailable(error.to_string());
        let response = self.controller.hosts(request.after).await.map_err(failed)?;
        if response.life == request.life || request.after == 0 {
            return Ok(response);
        }
        // The revision was one of a former life.
        self.controller.hosts(0).await.map_err(failed)
    }
}
