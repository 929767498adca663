//! Cluster-wide information that the serving node gathers from all nodes.

use std::time::Duration;

use axum::{extract::State, http::StatusCode, response::Response};
use futures::future::join_all;
use metaflow_api::cluster::{MemberState, PingResult, Reachability};
use metaflow_api::endpoints::REACHABILITY;
use metaflow_wire::ForwardRequest;
use serde::Deserialize;

use crate::api::http::{api::json, middleware::forward::forward_request};
use crate::cluster::client::ClusterClient;
use crate::cluster::membership::Member;

/// Timeout for a node to ping all others and respond.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(6);

/// This node's connectivity.
pub(crate) async fn local_reachability(State(cluster): State<ClusterClient>) -> Response {
    json(StatusCode::OK, &local_row(&cluster).await)
}

/// The connectivity of every known node, as reported by that node.
pub(crate) async fn reachability(State(cluster): State<ClusterClient>) -> Response {
    let view = cluster.view();
    let rows = view
        .members
        .iter()
        .filter(|member| member.state() != MemberState::Left)
        .map(|member| row(&cluster, member));
    json(StatusCode::OK, &join_all(rows).await)
}

async fn row(cluster: &ClusterClient, member: &Member) -> Reachability {
    if member.node_id == cluster.own_id() {
        return local_row(cluster).await;
    }
    match get_from_member(cluster, member, REACHABILITY.path, REACHABILITY_TIMEOUT).await {
        Ok(row) => row,
        Err(error) => Reachability {
            node_id: member.node_id,
            name: member.metadata.name.clone(),
            error: Some(error),
            reaches: vec![],
        },
    }
}

async fn local_row(cluster: &ClusterClient) -> Reachability {
    let view = cluster.view();
    let own = cluster.own_id();
    let others =
        view.members.iter().filter(|member| member.node_id != own && member.state() != MemberState::Left);
    let reaches = join_all(others.map(async |member| {
        let reached = reach(cluster, member).await;
        let (milliseconds, error) = match reached {
            Ok(time) => (Some(time.as_secs_f64() * 1e3), None),
            Err(error) => (None, Some(error)),
        };
        PingResult { node_id: member.node_id, name: member.metadata.name.clone(), milliseconds, error }
    }))
    .await;
    let name = view.member(own).map(|own| own.metadata.name.clone()).unwrap_or_default();
    Reachability { node_id: own, name, error: None, reaches }
}

async fn reach(cluster: &ClusterClient, member: &Member) -> Result<Duration, String> {
    let peers = cluster.peers.require()?;
    let address = member.metadata.grpc.ok_or("it has not advertised a gRPC address")?;
    peers.ping(member.node_id, address).await
}

/// Sends a GET request to another node and parses the response.
pub(crate) async fn get_from_member<T: for<'a> Deserialize<'a>>(
    cluster: &ClusterClient,
    member: &Member,
    path: &str,
    timeout: Duration,
) -> Result<T, String> {
    let request = ForwardRequest { method: "GET".to_owned(), path: path.to_owned(), ..Default::default() };
    let response = forward_request(cluster, member, request, timeout).await?.0;
    let name = &member.metadata.name;
    if response.status != 200 {
        return Err(format!(
            "node {name} returned {}: {}",
            response.status,
            String::from_utf8_lossy(&response.body)
        ));
    }
    serde_json::from_slice(&response.body)
        .map_err(|error| format!("node {name} returned an invalid response: {error}"))
}
