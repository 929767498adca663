//! Endpoints to show, drain, remove and readmit a cluster member.
//!
//! The path identifies the node by ID or name. Requests to drain another node are forwarded to it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use metaflow_actors::{
    metadata::dictionary::NodeId,
    store::{Store, removals::record_removals},
};
use metaflow_api::OptStatus;
use metaflow_api::agents::MissingNode;
use metaflow_api::cluster::{MemberOptions, Removed};
use metaflow_wire::ForwardRequest;
use tokio::task::spawn_blocking;

use super::admin::server_error;
use crate::api::http::{
    api::{failure, json},
    middleware::forward::{find, forward_request},
};
use crate::cluster::client::ClusterClient;
use crate::cluster::{drain, fleet::Fleet, membership, removals};
use crate::inspect::Inspector;
use crate::lifecycle::Lifecycle;

/// Timeout for a node to return its plan or start the operation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn show(State(cluster): State<ClusterClient>, Path(name): Path<String>) -> Response {
    match find(&cluster, &name) {
        Ok(member) => json(StatusCode::OK, &member.report(Instant::now())),
        Err(refused) => refused,
    }
}

/// Drains and stops a node. Responds with the plan while the drain continues in the background.
pub(crate) async fn drain(
    State(cluster): State<ClusterClient>,
    State(inspector): State<Arc<Inspector>>,
    State(lifecycle): State<Arc<Lifecycle>>,
    Path(name): Path<String>,
    Query(options): Query<MemberOptions>,
) -> Response {
    let member = match find(&cluster, &name) {
        Ok(member) => member,
        Err(refused) => return refused,
    };
    if member.node_id == cluster.own_id() {
        return drain_self(&inspector, &lifecycle, options).await;
    }
    if member.metadata.state == membership::State::Drained {
        return json(StatusCode::OK, &drain::plan_for_departed(&member));
    }
    if !member.live {
        let (name, state) = (&member.metadata.name, member.state());
        let text = format!(
            "node {name} is {state} and cannot be drained: its WAL is stored when it restarts; if it is gone \
             for good, run `metaflow ctl member remove {name}`"
        );
        return failure(StatusCode::CONFLICT, OptStatus::Unsafe, &text);
    }
    let MemberOptions { dry_run, force } = options;
    let request = ForwardRequest {
        method: "POST".to_owned(),
        path: format!("/v1/cluster/members/{}/drain?dry_run={dry_run}&force={force}", member.node_id),
        ..Default::default()
    };
    match forward_request(&cluster, &member, request, RESPONSE_TIMEOUT).await {
        Ok(response) => response.into_response(),
        Err(reason) => failure(StatusCode::BAD_GATEWAY, OptStatus::ServerError, &reason),
    }
}

async fn drain_self(
    inspector: &Inspector,
    lifecycle: &Lifecycle,
    MemberOptions { dry_run, force }: MemberOptions,
) -> Response {
    let Some(standing) = inspector.drain_status().await else {
        return failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, "the node is starting");
    };
    let view = inspector.cluster.view();
    let name = view.member(view.own).map(|own| own.metadata.name.clone()).unwrap_or_default();
    let plan = match spawn_blocking(move || drain::plan(&view, standing)).await {
        Ok(plan) => plan,
        Err(error) => {
            return failure(StatusCode::INTERNAL_SERVER_ERROR, OptStatus::ServerError, &error.to_string());
        }
    };
    if dry_run {
        return json(StatusCode::OK, &plan);
    }
    if !plan.risks.is_empty() && !force {
        let risks = plan.risks.join("; ");
        let text = format!("draining {name} is not safe: {risks}; use --force to proceed anyway");
        return failure(StatusCode::CONFLICT, OptStatus::Unsafe, &text);
    }
    lifecycle.request_drain();
    json(StatusCode::ACCEPTED, &plan)
}

/// Removes a node from the cluster for good.
pub(crate) async fn remove(
    State(cluster): State<ClusterClient>,
    fleet: Fleet,
    store: Store,
    Path(name): Path<String>,
    Query(MemberOptions { dry_run, force }): Query<MemberOptions>,
) -> Result<Response, Response> {
    let refuse = |text: String| Err(failure(StatusCode::CONFLICT, OptStatus::Unsafe, &text));
    let (node_id, name) = match (find(&cluster, &name), name.parse().ok().and_then(NodeId::new)) {
        (Ok(member), _) if member.node_id == cluster.own_id() => {
            return refuse(format!("node {name} cannot remove itself: connect to another node"));
        }
        (Ok(member), _) if member.live && !force => {
            let (name, state) = (&member.metadata.name, member.state());
            return refuse(format!(
                "node {name} is {state}, not dead; drain it with `metaflow ctl member drain {name}`, or use \
                 --force to stop it at once"
            ));
        }
        (Ok(member), _) => (member.node_id, member.metadata.name),
        // The view forgets a node that has left or has been dead for long, which could still come back.
        (Err(_), Some(node)) if force => (node.get(), format!("node {name}")),
        (Err(_), Some(_)) => {
            return refuse(format!("no listed node has the ID {name}; use --force to bar it"));
        }
        (Err(unknown), None) => return Err(unknown),
    };
    let mut outcome = Removed { node_id, name, ..Removed::default() };
    if dry_run {
        let view = cluster.view();
        let others = view.live().filter(|other| other.node_id != node_id);
        outcome.would_notify = others.map(|other| other.metadata.name.clone()).collect();
        return Ok(json(StatusCode::OK, &outcome));
    }
    decide(&cluster, &fleet, &store, outcome, true).await
}

/// Undoes a removal.
pub(crate) async fn readmit(
    State(cluster): State<ClusterClient>,
    fleet: Fleet,
    store: Store,
    Path(id): Path<String>,
) -> Result<Response, Response> {
    let known = removals::known(&fleet.dictionary.records().settings().borrow(), &store);
    let removed = Vec::from_iter(known.iter().filter(|(_, it)| it.is_removed).map(|(node_id, _)| *node_id));
    let Some(node_id) = id.parse().ok().filter(|node_id| removed.contains(node_id)) else {
        let text = format!("{id:?} is not the ID of a removed node; those are {removed:?}");
        return Err(failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &text));
    };
    let outcome = Removed { node_id, name: format!("node {node_id}"), ..Removed::default() };
    decide(&cluster, &fleet, &store, outcome, false).await
}

/// Records the decision about the node in `outcome`, and adds who has received it.
async fn decide(
    cluster: &ClusterClient,
    fleet: &Fleet,
    store: &Store,
    mut outcome: Removed,
    is_removed: bool,
) -> Result<Response, Response> {
    let (node_id, records) = (outcome.node_id, fleet.dictionary.records());
    let (own_records, own_store) = (records.clone(), store.clone());
    let written =
        spawn_blocking(move || removals::decide(&own_records, &own_store, node_id, is_removed)).await;
    let written = written.map_err(|error| server_error(&error.to_string()))?;
    let written = written.map_err(|error| server_error(&error.to_string()))?;
    let known = removals::apply(&records.settings().borrow(), store, &cluster.membership);
    let (missing, recorded) = tokio::join!(fleet.peers.broadcast(written), record_removals(store, &known));
    for member in cluster.view().live().filter(|member| member.node_id != node_id) {
        let name = member.metadata.name.clone();
        match missing.iter().find(|it| it.node_id == member.node_id) {
            Some(MissingNode { reason, .. }) => outcome.failed.push(format!("node {name}: {reason}")),
            None => outcome.notified.push(name),
        }
    }
    outcome.failed.extend(recorded.err().map(|error| format!("the store: {error}")));
    Ok(json(StatusCode::OK, &outcome))
}
