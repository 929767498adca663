//! All agents of the cluster, for operators: their state, their configuration, and the requests that they
//! see.
//!
//! Any node can answer for the whole cluster: it asks the others and names those that did not answer. A
//! change by an operator is stored on this node and sent to the others at once. Nodes also compare their
//! documents regularly, so a node that was away learns of the change, too. The meaning of groups is in
//! `metaflow_actors::groups`, the connections to agents are in `grpc/sync`.

mod agent;
mod clones;
mod document_sync;
mod hosts;
mod rollouts;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use metaflow_actors::{
    by_hand,
    controller::Controller,
    dictionary::{Dictionary, NodeId},
    groups::{Change, Groups, Refusal, Registry},
    tap::Tap,
};
use metaflow_wire::{AgentState, ListAgentsRequest};
use serde::Serialize;
use tonic::Status;

use crate::{
    clock,
    events::{self, Events},
    peers::Peers,
};

pub(crate) use agent::Agent;
pub(crate) use clones::{ADVICE as CLONES_ADVICE, clones, named};

/// Number of agents in one message. Each takes a few hundred bytes.
pub(crate) const AGENTS_A_MESSAGE: usize = 2_000;
/// Time that another node has to send all of its agents.
const LIST_WITHIN: Duration = Duration::from_secs(5);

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
}

/// A node that did not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Missing {
    pub(crate) node_id: u16,
    pub(crate) address: SocketAddr,
    pub(crate) reason: String,
}

/// The agents of all nodes, by id, and the nodes that did not answer.
#[derive(Debug, Serialize)]
pub(crate) struct Gathered {
    pub(crate) agents: Vec<Agent>,
    pub(crate) missing: Vec<Missing>,
}

/// The result of a change.
#[derive(Debug, Serialize)]
pub(crate) struct Changed {
    pub(crate) says: Vec<String>,
    /// The group whose agents are affected.
    pub(crate) group: Option<String>,
    /// Number of agents that get a different configuration.
    pub(crate) agents: usize,
    pub(crate) is_done: bool,
    /// Nodes that could not be told. They and their agents learn of the change later.
    pub(crate) missing: Vec<Missing>,
}

impl Fleet {
    /// The agents that this node knows, in the form that other nodes get.
    pub(crate) async fn own_agents(&self) -> Result<Vec<AgentState>, Status> {
        let agents =
            self.controller.agents().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(agents.into_iter().map(agent::to_wire).collect())
    }

    /// The agents of the whole cluster.
    pub(crate) async fn agents(&self) -> Result<Gathered, Status> {
        self.agents_with_timeout(LIST_WITHIN).await
    }

    /// Like `agents`. Nodes that take longer than `timeout` count as missing.
    pub(crate) async fn agents_with_timeout(&self, timeout: Duration) -> Result<Gathered, Status> {
        let own = self.own_agents().await?.into_iter().map(|state| (self.own, state)).collect();
        let others = self.peers.others();
        let asked = others.into_iter().map(async |(node, address)| {
            let answer = tokio::time::timeout(timeout, self.agents_of(address)).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer came in time")));
            answer
                .map_err(|status| Missing {
                    node_id: node.get(),
                    address,
                    reason: status.message().to_owned(),
                })
                .map(|states| states.into_iter().map(|state| (node, state)).collect())
        });
        let answers: Vec<Result<Vec<_>, Missing>> = futures::future::join_all(asked).await;
        let (mut told, mut missing) = (vec![own], Vec::new());
        for answer in answers {
            match answer {
                Ok(states) => told.push(states),
                Err(node) => missing.push(node),
            }
        }
        let groups = self.registry.groups();
        Ok(Gathered { agents: agent::merged(told.into_iter().flatten(), &groups), missing })
    }

    async fn agents_of(&self, address: SocketAddr) -> Result<Vec<AgentState>, Status> {
        let mut client = self.peers.fleet(address)?;
        let mut stream = client.list_agents(ListAgentsRequest {}).await?.into_inner();
        let mut states = Vec::new();
        while let Some(part) = stream.message().await? {
            states.extend(part.agents);
        }
        Ok(states)
    }

    /// Performs a change, or only computes its effect if `is_dry` is set.
    pub(crate) async fn change(&self, change: Change, is_dry: bool) -> Result<Changed, Refusal> {
        let before = self.registry.groups();
        let (registry, now) = (self.registry.clone(), clock::seconds());
        let work = move || {
            if is_dry {
                let (plan, after) = registry.preview(&change, now)?;
                return Ok::<_, Refusal>((plan, after.into(), vec![]));
            }
            let (plan, written) = registry.change(&change, now)?;
            Ok((plan, registry.groups(), written))
        };
        let (plan, after, written) = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| Refusal::Wrong(format!("the change ended with a defect: {error}")))??;
        if !is_dry {
            self.events.record(
                events::Kind::Config,
                plan.group.as_deref().unwrap_or("agents"),
                plan.says.join("; "),
            );
        }
        // Tell the nodes first: turning agents off must not wait until they are counted.
        let mut missing = self.tell(written).await;
        let agents = self.agents().await.map_or(0, |gathered| {
            missing.extend(gathered.missing.into_iter().filter(|_| is_dry));
            affected(&gathered.agents, &before, &after)
        });
        Ok(Changed { says: plan.says, group: plan.group, agents, is_done: !is_dry, missing })
    }
}

impl Fleet {
    /// Performs a change of tags or services. Answers the nodes that could not be told; they learn of it
    /// later.
    pub(crate) async fn change_by_hand(
        &self,
        change: by_hand::Change,
    ) -> Result<Vec<Missing>, by_hand::Refusal> {
        let documents = self.registry.documents().clone();
        let work = move || documents.update(|kept| by_hand::plan(kept, &change));
        let written = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| by_hand::Refusal::Wrong(format!("the change ended with a defect: {error}")))??;
        Ok(self.tell(written).await)
    }
}

fn affected(agents: &[Agent], before: &Groups, after: &Groups) -> usize {
    let version = |groups: &Groups, agent: &Agent| groups.wanted(&agent.who()).config.version;
    agents.iter().filter(|agent| version(before, agent) != version(after, agent)).count()
}
