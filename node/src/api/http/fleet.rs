//! Endpoints for the cluster's agents and agent groups.

use axum::{
    Router,
    extract::{Path, Query, State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::controller::groups::{Change, Group, GroupError, MatchRules, Rollout, Version};
use serde::{Deserialize, Serialize};

use super::{
    Services,
    api::{failure, json},
};
use crate::cluster::client::ClusterClient;
use crate::cluster::fleet::{Agent, CLONES_ADVICE, Fleet, MissingNode, clones};

pub(super) fn routes() -> Router<Services> {
    Router::new()
        .route("/v1/cluster/agents", get(agents))
        .route("/v1/cluster/agents/{name}", get(agent))
        .route("/v1/agent-groups", get(groups).post(change))
        .route("/v1/agent-groups/{name}", get(group))
}

/// Selects agents. All given fields must match.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Filter {
    /// Includes subgroups.
    group: Option<String>,
    region: Option<String>,
    status: Option<String>,
}

#[derive(Serialize)]
struct AgentsResponse {
    agents: Vec<AgentWithNode>,
    missing: Vec<MissingNode>,
    /// Problems with the cluster's agents, and how to fix them.
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct GroupsResponse {
    groups: Vec<GroupSummary>,
    missing: Vec<MissingNode>,
}

/// A group and the configuration state of its agents.
#[derive(Serialize)]
struct GroupSummary {
    name: String,
    parent: String,
    matches: MatchRules,
    is_off: bool,
    current: u64,
    rollout: Option<Rollout>,
    /// The number of agents in the group and its subgroups, followed by counts per configuration state.
    agents: usize,
    applied: usize,
    waiting: usize,
    restart: usize,
    refused: usize,
    silent: usize,
}

/// A group with all its details.
#[derive(Serialize)]
struct GroupDetail {
    #[serde(flatten)]
    shown: GroupSummary,
    versions: Vec<Version>,
    /// The settings as TOML, including those inherited from parent groups.
    effective: String,
    missing: Vec<MissingNode>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangeRequest {
    change: Change,
    #[serde(default)]
    dry_run: bool,
}

/// An agent and the name of its node.
#[derive(Serialize)]
struct AgentWithNode {
    #[serde(flatten)]
    agent: Agent,
    node: String,
}

fn with_node_names(cluster: &ClusterClient, agents: impl Iterator<Item = Agent>) -> Vec<AgentWithNode> {
    let view = cluster.view();
    let name = |node_id: u16| {
        view.member(node_id).map_or_else(|| node_id.to_string(), |member| member.metadata.name.clone())
    };
    agents.map(|agent| AgentWithNode { node: name(agent.node_id), agent }).collect()
}

async fn gather(fleet: &Fleet) -> Result<crate::cluster::fleet::ClusterAgents, Response> {
    fleet
        .agents()
        .await
        .map_err(|status| failure(StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR", status.message()))
}

async fn agents(fleet: Fleet, State(cluster): State<ClusterClient>, filter: Query<Filter>) -> Response {
    let groups = fleet.registry.groups();
    let Filter { group, region, status } = filter.0;
    if let Some(name) = group.as_deref().filter(|name| groups.group(name).is_none()) {
        return failure(StatusCode::NOT_FOUND, "NOT_FOUND", &format!("unknown group {name:?}"));
    }
    match gather(&fleet).await {
        Ok(gathered) => {
            let is_selected = |agent: &Agent| {
                group.as_deref().is_none_or(|group| groups.is_within(&agent.group, group))
                    && region.as_deref().is_none_or(|region| agent.region == region)
                    && status
                        .as_deref()
                        .is_none_or(|status| agent.status == status || agent.config_state == status)
            };
            let clones = clones(&gathered.agents).into_iter();
            let warnings = clones.map(|clones| format!("{clones}: {CLONES_ADVICE}")).collect();
            let agents = with_node_names(&cluster, gathered.agents.into_iter().filter(is_selected));
            json(StatusCode::OK, &AgentsResponse { agents, missing: gathered.missing, warnings })
        }
        Err(refused) => refused,
    }
}

async fn agent(fleet: Fleet, State(cluster): State<ClusterClient>, Path(name): Path<String>) -> Response {
    match gather(&fleet).await {
        Ok(gathered) => {
            let agents = with_node_names(
                &cluster,
                gathered.agents.into_iter().filter(|agent| agent.matches_name(&name)),
            );
            if agents.is_empty() {
                let text = format!("no node knows an agent with the ID, machine ID or host name {name:?}");
                return failure(StatusCode::NOT_FOUND, "NOT_FOUND", &text);
            }
            json(StatusCode::OK, &AgentsResponse { agents, missing: gathered.missing, warnings: vec![] })
        }
        Err(refused) => refused,
    }
}

fn shown(fleet: &Fleet, name: &str, group: &Group, agents: &[Agent]) -> GroupSummary {
    let groups = fleet.registry.groups();
    let members: Vec<&Agent> = agents.iter().filter(|agent| groups.is_within(&agent.group, name)).collect();
    let alive = |state: &str| {
        members.iter().filter(|agent| agent.status != "silent" && agent.config_state == state).count()
    };
    let Group { parent: _, matches, versions: _, current, rollout, is_off } = group.clone();
    GroupSummary {
        name: name.to_owned(),
        parent: if name == metaflow_actors::controller::groups::ROOT {
            String::new()
        } else {
            group.parent().to_owned()
        },
        matches,
        is_off,
        current,
        rollout,
        agents: members.len(),
        applied: alive("applied"),
        waiting: alive("waiting"),
        restart: alive("restart"),
        refused: alive("refused"),
        silent: members.iter().filter(|agent| agent.status == "silent").count(),
    }
}

async fn groups(fleet: Fleet) -> Response {
    match gather(&fleet).await {
        Ok(gathered) => {
            let groups = fleet.registry.groups();
            let all: Vec<GroupSummary> =
                groups.iter().map(|(name, group)| shown(&fleet, name, group, &gathered.agents)).collect();
            json(StatusCode::OK, &GroupsResponse { groups: all, missing: gathered.missing })
        }
        Err(refused) => refused,
    }
}

async fn group(fleet: Fleet, Path(name): Path<String>) -> Response {
    let groups = fleet.registry.groups();
    let Some(group) = groups.group(&name) else {
        return failure(StatusCode::NOT_FOUND, "NOT_FOUND", &format!("unknown group {name:?}"));
    };
    match gather(&fleet).await {
        Ok(gathered) => {
            let detail = GroupDetail {
                shown: shown(&fleet, &name, group, &gathered.agents),
                versions: group.versions.clone(),
                effective: groups.settings(&name).to_toml(),
                missing: gathered.missing,
            };
            json(StatusCode::OK, &detail)
        }
        Err(refused) => refused,
    }
}

async fn change(fleet: Fleet, request: Result<axum::Json<ChangeRequest>, JsonRejection>) -> Response {
    let ChangeRequest { change, dry_run } = match request {
        Ok(request) => request.0,
        Err(rejection) => return failure(rejection.status(), "INVALID_PARAMETERS", &rejection.body_text()),
    };
    match fleet.change(change, dry_run).await {
        Ok(changed) => json(StatusCode::OK, &changed),
        Err(refusal) => {
            let (status, name) = match &refusal {
                GroupError::Invalid(_) | GroupError::Settings(_) => {
                    (StatusCode::BAD_REQUEST, "INVALID_PARAMETERS")
                }
                GroupError::Unknown(_) => (StatusCode::NOT_FOUND, "NOT_FOUND"),
                GroupError::Unsafe(_) => (StatusCode::CONFLICT, "UNSAFE"),
                GroupError::Documents(_) => (StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR"),
            };
            failure(status, name, &refusal.to_string())
        }
    }
}
