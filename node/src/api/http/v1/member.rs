//! Endpoints to show, drain and remove a cluster member.
//!
//! The path identifies the node by ID or name. Requests about another node are forwarded to it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use futures::future::join_all;
use metaflow_api::OptStatus;
use metaflow_api::cluster::{MemberOptions, Removed};
use metaflow_wire::ForwardRequest;

use crate::api::http::{
    api::{failure, json},
    middleware::forward::{find, forward_request},
};
use crate::cluster::client::ClusterClient;
use crate::cluster::drain;
use crate::cluster::membership::{self, Member};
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
    let plan = match tokio::task::spawn_blocking(move || drain::plan(&view, standing)).await {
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

/// Removes a dead node from every live node's view. It rejoins if it comes back.
pub(crate) async fn remove(
    State(cluster): State<ClusterClient>,
    Path(name): Path<String>,
    Query(options): Query<MemberOptions>,
) -> Response {
    let member = match find(&cluster, &name) {
        Ok(member) => member,
        Err(refused) => return refused,
    };
    let name = &member.metadata.name;
    if member.live {
        let state = member.state();
        let text =
            format!("node {name} is {state}, not dead; drain it with `metaflow ctl member drain {name}`");
        return failure(StatusCode::CONFLICT, OptStatus::Unsafe, &text);
    }
    let view = cluster.view();
    let own = cluster.own_id();
    let (notified, failed, would_notify) = (vec![], vec![], vec![]);
    let mut removed = Removed { node_id: member.node_id, name: name.clone(), notified, failed, would_notify };
    if options.dry_run {
        removed.would_notify = view.live().map(|other| other.metadata.name.clone()).collect();
        return json(StatusCode::OK, &removed);
    }
    cluster.membership.forget(member.node_id, member.generation);
    let others: Vec<&Member> = view.live().filter(|other| other.node_id != own).collect();
    let responses = join_all(others.iter().map(|other| send_forget(&cluster, other, &member))).await;
    removed.notified.extend(view.member(own).map(|own| own.metadata.name.clone()));
    for (other, response) in others.iter().zip(responses) {
        match response {
            Ok(()) => removed.notified.push(other.metadata.name.clone()),
            Err(reason) => removed.failed.push(reason),
        }
    }
    json(StatusCode::OK, &removed)
}

async fn send_forget(cluster: &ClusterClient, other: &Member, dead: &Member) -> Result<(), String> {
    let request = ForwardRequest {
        method: "POST".to_owned(),
        path: format!("/v1/forget/{}/{}", dead.node_id, dead.generation),
        ..Default::default()
    };
    let response = forward_request(cluster, other, request, RESPONSE_TIMEOUT).await?.0;
    if response.status == 204 {
        return Ok(());
    }
    Err(format!("node {} returned {}", other.metadata.name, response.status))
}

/// Removes a dead node from this node's view only.
pub(crate) async fn forget(
    State(cluster): State<ClusterClient>,
    Path((node_id, generation)): Path<(u16, u64)>,
) -> StatusCode {
    let membership = cluster.membership;
    let is_known = membership.view().borrow().member(node_id).is_some();
    if is_known && !membership.forget(node_id, generation) {
        StatusCode::CONFLICT
    } else {
        StatusCode::NO_CONTENT
    }
}
