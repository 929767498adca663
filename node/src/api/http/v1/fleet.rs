//! Endpoints for the cluster's agents and agent groups.

use std::collections::BTreeMap;

use axum::{
    Router,
    extract::{DefaultBodyLimit, Path, Query, State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_actors::controller::groups::{Group, GroupError, Groups};
use metaflow_api::OptStatus;
use metaflow_api::agents::{Agent, AgentFilter, AgentStatus, AgentWithNode, AgentsResponse, ConfigState};
use metaflow_api::endpoints as v1;
use metaflow_api::groups::{
    ChangeRequest, GroupDetail, GroupSummary, GroupsResponse, PluginSummary, PluginsResponse,
};

use crate::api::http::{
    Services,
    api::{failure, json},
};
use crate::cluster::client::ClusterClient;
use crate::cluster::fleet::{CLONES_ADVICE, Fleet, clones, matches_name, search};

/// A change can include a plugin in Base64.
const CHANGE_BYTES_MAX: usize = 2 * metaflow_plugin_host::MODULE_BYTES_MAX;

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::CLUSTER_AGENTS.path, get(agents))
        .route(v1::CLUSTER_AGENT.path, get(agent))
        .route(v1::GROUPS.path, get(groups))
        .route(v1::CHANGE_GROUPS.path, post(change).layer(DefaultBodyLimit::max(CHANGE_BYTES_MAX)))
        .route(v1::GROUP.path, get(group))
        .route(v1::PLUGINS.path, get(plugins))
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
        .map_err(|status| failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, status.message()))
}

async fn agents(fleet: Fleet, State(cluster): State<ClusterClient>, filter: Query<AgentFilter>) -> Response {
    let groups = fleet.registry.groups();
    if let Some(name) = filter.group.as_deref().filter(|name| groups.group(name).is_none()) {
        return failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &format!("unknown group {name:?}"));
    }
    match gather(&fleet).await {
        Ok(gathered) => {
            let clones = clones(&gathered.agents).into_iter();
            let refusals = gathered.refusals.iter().map(|(node, refused)| {
                format!("node {} refuses the agents at {refused}; their logs have the fix", node.get())
            });
            let warnings =
                clones.map(|clones| format!("{clones}: {CLONES_ADVICE}")).chain(refusals).collect();
            let (page, counts) = search(gathered.agents, &filter, &groups);
            let agents = with_node_names(&cluster, page.into_iter());
            json(StatusCode::OK, &AgentsResponse { agents, missing: gathered.missing, warnings, counts })
        }
        Err(refused) => refused,
    }
}

async fn agent(fleet: Fleet, State(cluster): State<ClusterClient>, Path(name): Path<String>) -> Response {
    match gather(&fleet).await {
        Ok(gathered) => {
            let agents = with_node_names(
                &cluster,
                gathered.agents.into_iter().filter(|agent| matches_name(agent, &name)),
            );
            if agents.is_empty() {
                let text = format!("no node knows an agent with the ID, machine ID or host name {name:?}");
                return failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &text);
            }
            let missing = gathered.missing;
            json(StatusCode::OK, &AgentsResponse { agents, missing, ..AgentsResponse::default() })
        }
        Err(refused) => refused,
    }
}

fn summarize(fleet: &Fleet, name: &str, group: &Group, agents: &[Agent]) -> GroupSummary {
    let groups = fleet.registry.groups();
    let members: Vec<&Agent> = agents.iter().filter(|agent| groups.is_within(&agent.group, name)).collect();
    let alive = |state: ConfigState| {
        members
            .iter()
            .filter(|agent| agent.status != AgentStatus::Silent && agent.config_state == state)
            .count()
    };
    let Group { parent: _, matches, versions: _, current, rollout, is_off } = group.clone();
    GroupSummary {
        name: name.to_owned(),
        parent: if name == metaflow_api::groups::ROOT { String::new() } else { group.parent().to_owned() },
        matches,
        is_off,
        current,
        rollout,
        agents: members.len(),
        applied: alive(ConfigState::Applied),
        waiting: alive(ConfigState::Waiting),
        restart: alive(ConfigState::Restart),
        refused: alive(ConfigState::Refused),
        silent: members.iter().filter(|agent| agent.status == AgentStatus::Silent).count(),
    }
}

async fn groups(fleet: Fleet) -> Response {
    match gather(&fleet).await {
        Ok(gathered) => {
            let groups = fleet.registry.groups();
            let all: Vec<GroupSummary> =
                groups.iter().map(|(name, group)| summarize(&fleet, name, group, &gathered.agents)).collect();
            json(StatusCode::OK, &GroupsResponse { groups: all, missing: gathered.missing })
        }
        Err(refused) => refused,
    }
}

async fn group(fleet: Fleet, Path(name): Path<String>) -> Response {
    let groups = fleet.registry.groups();
    let Some(group) = groups.group(&name) else {
        return failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &format!("unknown group {name:?}"));
    };
    match gather(&fleet).await {
        Ok(gathered) => {
            let detail = GroupDetail {
                summary: summarize(&fleet, &name, group, &gathered.agents),
                versions: group.versions.clone(),
                effective: groups.settings(&name).to_toml(),
                problems: fleet.registry.problems(&name),
                missing: gathered.missing,
            };
            json(StatusCode::OK, &detail)
        }
        Err(refused) => refused,
    }
}

async fn plugins(fleet: Fleet) -> Response {
    match gather(&fleet).await {
        Ok(gathered) => {
            let plugins = summarize_plugins(&fleet.registry.groups(), &gathered.agents);
            json(StatusCode::OK, &PluginsResponse { plugins, missing: gathered.missing })
        }
        Err(refused) => refused,
    }
}

fn summarize_plugins(groups: &Groups, agents: &[Agent]) -> Vec<PluginSummary> {
    let mut summaries = BTreeMap::new();
    for (group, name, plugin) in groups.all_plugins() {
        let summary = PluginSummary {
            name: name.to_owned(),
            kind: plugin.kind,
            group: group.to_owned(),
            bytes: plugin.module.len(),
            checksum: plugin.checksum.clone(),
            ..PluginSummary::default()
        };
        summaries.insert((name, group), summary);
    }
    for agent in agents.iter().filter(|agent| agent.status != AgentStatus::Silent) {
        for (name, (group, _)) in groups.plugins_of(&agent.group) {
            let Some(summary) = summaries.get_mut(&(name, group)) else { continue };
            summary.agents += 1;
            let problem = match agent.plugin_problems.get(name) {
                _ if agent.config_state == ConfigState::Waiting => "waiting for the configuration",
                _ if agent.config_error.contains("plugins.modules") => {
                    "plugins.allow_remote refuses a module"
                }
                Some(problem) => problem,
                None => {
                    summary.running += 1;
                    continue;
                }
            };
            summary.problem = format!("{}: {problem}", agent.host);
        }
    }
    summaries.into_values().collect()
}

async fn change(fleet: Fleet, request: Result<axum::Json<ChangeRequest>, JsonRejection>) -> Response {
    let ChangeRequest { change, dry_run } = match request {
        Ok(request) => request.0,
        Err(rejection) => {
            return failure(rejection.status(), OptStatus::InvalidParameters, &rejection.body_text());
        }
    };
    match fleet.change(change, dry_run).await {
        Ok(changed) => json(StatusCode::OK, &changed),
        Err(refusal) => {
            let (status, name) = match &refusal {
                GroupError::Invalid(_) | GroupError::Settings(_) => {
                    (StatusCode::BAD_REQUEST, OptStatus::InvalidParameters)
                }
                GroupError::Unknown(_) => (StatusCode::NOT_FOUND, OptStatus::NotFound),
                GroupError::Unsafe(_) => (StatusCode::CONFLICT, OptStatus::Unsafe),
                GroupError::Documents(_) => (StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError),
            };
            failure(status, name, &refusal.to_string())
        }
    }
}
