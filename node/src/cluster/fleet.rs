//! The operator's view of all agents in the cluster: their state, their configuration and the requests that
//! they observe.
//!
//! Any node can respond for the whole cluster by querying the others, and reports those that did not respond.
//! An operator's change is stored locally and pushed to the other nodes immediately. Anti-entropy lets a node
//! that was down catch up. Groups are defined in `metaflow_actors::controller::groups`, and agent connections
//! are handled in `grpc/sync`.

mod agent;
mod clones;
mod rollouts;
mod search;
mod silent;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use metaflow_actors::controller::Controller;
use metaflow_actors::controller::groups::{Change, GroupError, Groups, Registry};
use metaflow_actors::labeler::tap::Tap;
use metaflow_actors::metadata::dictionary::{Dictionary, NodeId};
use metaflow_actors::metadata::overrides;
use metaflow_api::agents::{Agent, MissingNode};
use metaflow_api::groups::ChangeResult;
use metaflow_wire::{AgentState, ListAgentsRequest, ListAgentsResponse};
use tonic::Status;

use crate::clock;
use crate::cluster::peers::Peers;
use crate::monitoring::events::{self, Events};
use crate::monitoring::offenses::Offenses;

pub(crate) use agent::matches_name;
pub(crate) use clones::{ADVICE as CLONES_ADVICE, clones, format_hosts};
pub(crate) use search::search;

/// Number of agents per message. Each takes a few hundred bytes.
pub(crate) const AGENTS_PER_MESSAGE: usize = 2_000;
/// Timeout for another node to send its full agent list.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent that is refused tries again well within this time.
const REFUSAL_SECONDS: u32 = 60;

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct Fleet {
    pub(crate) own: NodeId,
    pub(crate) registry: Registry,
    pub(crate) controller: Controller,
    pub(crate) dictionary: Dictionary,
    pub(crate) tap: Arc<Tap>,
    pub(crate) peers: Peers,
    pub(crate) events: Events,
    /// The clients that this node's port for agents has refused.
    pub(crate) refused: Offenses,
}

/// The agents of all nodes, sorted by ID, and the nodes that did not respond.
#[derive(Debug)]
pub(crate) struct ClusterAgents {
    pub(crate) agents: Vec<Agent>,
    pub(crate) missing: Vec<MissingNode>,
    /// The nodes that are refusing agents, each with its [`Fleet::local_refusals`].
    pub(crate) refusals: Vec<(NodeId, String)>,
}

impl Fleet {
    /// The agents known to this node, in wire format.
    pub(crate) async fn local_agents(&self) -> Result<Vec<AgentState>, Status> {
        let agents =
            self.controller.agents().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(agents.into_iter().map(agent::to_wire).collect())
    }

    /// The addresses whose agents this node is refusing, with the causes. Nothing else is known of those.
    pub(crate) fn local_refusals(&self) -> String {
        let recent = self.refused.within(REFUSAL_SECONDS);
        recent.map(|(count, list)| format!("{count} address(es): {list}")).unwrap_or_default()
    }

    /// All agents in the cluster.
    pub(crate) async fn agents(&self) -> Result<ClusterAgents, Status> {
        self.agents_with_timeout(LIST_TIMEOUT).await
    }

    /// Like `agents`. Nodes that take longer than `timeout` count as missing.
    pub(crate) async fn agents_with_timeout(&self, timeout: Duration) -> Result<ClusterAgents, Status> {
        let own = ListAgentsResponse { agents: self.local_agents().await?, refused: self.local_refusals() };
        let others = self.peers.others();
        let requests = others.into_iter().map(async |(node, address)| {
            let response = tokio::time::timeout(timeout, self.fetch_agents(address)).await;
            let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")));
            response
                .map_err(|status| MissingNode {
                    node_id: node.get(),
                    address,
                    reason: status.message().to_owned(),
                })
                .map(|list| (node, list))
        });
        let responses = futures::future::join_all(requests).await;
        let (mut reported, mut missing, mut refusals) = (vec![], vec![], vec![]);
        for response in [Ok((self.own, own))].into_iter().chain(responses) {
            match response {
                Ok((node, ListAgentsResponse { agents, refused })) => {
                    reported.extend(agents.into_iter().map(|state| (node, state)));
                    refusals.extend((!refused.is_empty()).then_some((node, refused)));
                }
                Err(node) => missing.push(node),
            }
        }
        let groups = self.registry.groups();
        Ok(ClusterAgents { agents: agent::merged(reported.into_iter(), &groups), missing, refusals })
    }

    async fn fetch_agents(&self, address: SocketAddr) -> Result<ListAgentsResponse, Status> {
        let mut client = self.peers.fleet(address)?;
        let mut stream = client.list_agents(ListAgentsRequest {}).await?.into_inner();
        let mut list = ListAgentsResponse::default();
        while let Some(part) = stream.message().await? {
            list.agents.extend(part.agents);
            list.refused += &part.refused;
        }
        Ok(list)
    }

    /// Applies a change, or only previews its effect if `is_dry_run` is set.
    pub(crate) async fn change(&self, change: Change, is_dry_run: bool) -> Result<ChangeResult, GroupError> {
        let before = self.registry.groups();
        let (registry, now) = (self.registry.clone(), clock::seconds());
        let work = move || {
            if is_dry_run {
                let (plan, after) = registry.preview(&change, now)?;
                return Ok::<_, GroupError>((plan, after.into(), vec![]));
            }
            let (plan, written) = registry.change(&change, now)?;
            Ok((plan, registry.groups(), written))
        };
        let (plan, after, written) = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| GroupError::Invalid(format!("the change panicked: {error}")))??;
        if !is_dry_run {
            self.events.record(
                events::Kind::Config,
                plan.group.as_deref().unwrap_or("agents"),
                plan.summary.join("; "),
            );
        }
        // Notify the other nodes first: disabling agents must not wait until they are counted.
        let mut missing = self.peers.broadcast(written).await;
        let agents = self.agents().await.map_or(0, |gathered| {
            missing.extend(gathered.missing.into_iter().filter(|_| is_dry_run));
            affected(&gathered.agents, &before, &after)
        });
        Ok(ChangeResult { summary: plan.summary, group: plan.group, agents, is_done: !is_dry_run, missing })
    }
}

impl Fleet {
    /// Applies a change to static tags or services. Returns the nodes that could not be reached; they receive
    /// it later.
    pub(crate) async fn change_overrides(
        &self,
        change: overrides::Change,
    ) -> Result<Vec<MissingNode>, overrides::OverrideError> {
        let records = self.dictionary.records().clone();
        let work = move || records.update_settings(|kept| overrides::plan(kept, &change));
        let written = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| overrides::OverrideError::Invalid(format!("the change panicked: {error}")))??;
        Ok(self.peers.broadcast(written).await)
    }
}

fn affected(agents: &[Agent], before: &Groups, after: &Groups) -> usize {
    let version =
        |groups: &Groups, agent: &Agent| groups.desired_config(&agent::identity(agent)).config.version;
    agents.iter().filter(|agent| version(before, agent) != version(after, agent)).count()
}
