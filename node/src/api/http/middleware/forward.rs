//! Forwards requests to the node named, by ID or name, in the `metaflow-node` header.
//!
//! The receiving node checks the token, and the cluster secret authenticates the hop between nodes. The
//! request and response must each fit in one gRPC message. Streams are not forwarded; request them from their
//! node directly.

use std::time::Duration;

use axum::{
    Router,
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use metaflow_api::{MEMBER_HEADER, OptStatus, response_timeout};
use metaflow_quota::Principal;
use metaflow_wire::{ForwardRequest, ForwardResponse, MESSAGE_BYTES_MAX};
use tower_service::Service as _;

use crate::api::http::{BODY_BYTES_MAX, api, caller};
use crate::cluster::client::ClusterClient;
use crate::cluster::membership::Member;

/// Message overhead in addition to the body.
const ENVELOPE_BYTES: usize = 4096;

/// Middleware that forwards requests meant for another node.
pub(crate) async fn to_member(
    State(cluster): State<ClusterClient>,
    request: Request,
    next: Next,
) -> Response {
    let Some(name) = request.headers().get(MEMBER_HEADER) else { return next.run(request).await };
    let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
    let member = match find(&cluster, &name) {
        Ok(member) => member,
        Err(refused) => return refused,
    };
    if member.node_id == cluster.own_id() {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else {
        return error_response(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large or was truncated");
    };
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let request = ForwardRequest {
        method: parts.method.to_string(),
        path: parts.uri.path_and_query().map_or_else(String::new, ToString::to_string),
        content_type: content_type.unwrap_or_default().to_owned(),
        body: body.into(),
        principal: caller::principal().to_string(),
    };
    match forward_request(&cluster, &member, request, response_timeout(parts.uri.path())).await {
        Ok(response) => response.into_response(),
        Err(reason) => error_response(StatusCode::BAD_GATEWAY, &reason),
    }
}

/// Finds the member named in a path or header.
pub(crate) fn find(cluster: &ClusterClient, name: &str) -> Result<Member, Response> {
    let view = cluster.view();
    view.find(name).cloned().ok_or_else(|| {
        let known: Vec<&str> = view.members.iter().map(|member| member.metadata.name.as_str()).collect();
        error_response(
            StatusCode::NOT_FOUND,
            &format!("unknown node {name:?}; the nodes are {}", known.join(", ")),
        )
    })
}

/// Forwards a request to another node. Errors name that node.
pub(crate) async fn forward_request(
    cluster: &ClusterClient,
    member: &Member,
    request: ForwardRequest,
    timeout: Duration,
) -> Result<Forwarded, String> {
    let name = &member.metadata.name;
    let peers = cluster.peers.require()?;
    let address =
        member.metadata.grpc.ok_or_else(|| format!("node {name} has not advertised a gRPC address"))?;
    if !member.live {
        return Err(format!("node {name} is {}", member.state()));
    }
    let response = peers.forward(address, request, timeout).await;
    response.map(Forwarded).map_err(|reason| format!("node {name} ({address}) did not respond: {reason}"))
}

/// Another node's response.
pub(crate) struct Forwarded(pub(crate) ForwardResponse);

impl IntoResponse for Forwarded {
    fn into_response(self) -> Response {
        let ForwardResponse { status, content_type, body } = self.0;
        let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
        let content_type = HeaderValue::from_str(&content_type);
        let content_type =
            content_type.unwrap_or_else(|_| HeaderValue::from_static("application/octet-stream"));
        (status.unwrap_or(StatusCode::BAD_GATEWAY), [(header::CONTENT_TYPE, content_type)], body)
            .into_response()
    }
}

/// Handles a request forwarded by another node. Fails if the response does not fit in one message.
pub(crate) async fn handle_forwarded(
    mut routes: Router,
    request: ForwardRequest,
) -> Result<ForwardResponse, String> {
    let ForwardRequest { method, path, content_type, body, principal } = request;
    let principal = if principal.is_empty() { caller::principal() } else { Principal::named(&principal) };
    let mut request = Request::builder().method(method.as_str()).uri(path);
    if !content_type.is_empty() {
        request = request.header(header::CONTENT_TYPE, content_type);
    }
    let request = request.body(Body::from(body)).map_err(|error| error.to_string())?;
    let Ok(response) = caller::scope(principal, caller::describe(&request), routes.call(request)).await;
    let (parts, body) = response.into_parts();
    let limit = MESSAGE_BYTES_MAX - ENVELOPE_BYTES;
    let body: Bytes = to_bytes(body, limit)
        .await
        .map_err(|_| format!("the response exceeds {limit} bytes: query the node directly"))?;
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    Ok(ForwardResponse {
        status: parts.status.as_u16().into(),
        content_type: content_type.unwrap_or_default().to_owned(),
        body: body.into(),
    })
}

fn error_response(status: StatusCode, description: &str) -> Response {
    let name = if status.is_client_error() { OptStatus::InvalidParameters } else { OptStatus::ServerError };
    api::failure(status, name, description)
}
