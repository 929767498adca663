//! Serves the HTTP receivers for third-party telemetry at their standard paths.
//!
//! This is middleware rather than routes, because `POST /v1/logs` and `POST /v1/metrics` share their paths
//! with the node's own API, and because these requests are never forwarded to another node.

use std::sync::Arc;

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use futures::StreamExt as _;
use metaflow_receivers::{Counts, Error, Protocol, Rejected};

use super::Services;
use crate::api::receivers::{BODY_TIMEOUT, Buffer, Receivers, Refusal, SenderAddress};

/// Influx clients check this before they write. Like a health check, it needs no token.
pub(super) const INFLUX_PING: &str = "/ping";
const RETRY_AFTER_SECONDS: u32 = 5;

/// The protocol of a request, if it is for a receiver.
pub(super) fn protocol(method: &Method, path: &str) -> Option<Protocol> {
    Protocol::for_path(path).filter(|_| method == Method::POST)
}

/// Middleware that serves the receivers and passes other requests on.
pub(super) async fn intercept(State(services): State<Services>, request: Request, next: Next) -> Response {
    let Some(protocol) = protocol(request.method(), request.uri().path()) else {
        return next.run(request).await;
    };
    let content_type = text(request.headers(), header::CONTENT_TYPE);
    let stored = match services.receivers.get() {
        Some(receivers) => store(receivers, protocol, request).await,
        None => Err(Refusal::Unavailable("the node is starting")),
    };
    let refusal = match stored {
        Ok((accepted, rejected)) => return convert(protocol.respond(&content_type, accepted, &rejected)),
        Err(refusal) => refusal,
    };
    services.metrics.receivers().refused(protocol, refusal.name());
    let refuse = |status| convert(protocol.refuse(&content_type, status, &refusal.to_string()));
    match &refusal {
        Refusal::Invalid(error) => refuse(error.http_status()),
        Refusal::Unavailable(_) => {
            let mut response = refuse(StatusCode::SERVICE_UNAVAILABLE.as_u16());
            response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
            response
        }
    }
}

async fn store(
    receivers: &Arc<Receivers>,
    protocol: Protocol,
    request: Request,
) -> Result<(Counts, Rejected), Refusal> {
    let (head, body) = request.into_parts();
    let sender = head.extensions.get().copied();
    let SenderAddress(sender) = sender.ok_or(Refusal::Unavailable("the sender's address is unknown"))?;
    let buffer = tokio::time::timeout(BODY_TIMEOUT, read(receivers, body)).await;
    let buffer = buffer.map_err(|_| Refusal::Unavailable("the body arrived too slowly"))??;
    let decode = move |now_ns, limits: &_| {
        // Moves the permit into the closure along with the bytes.
        let buffer = buffer;
        let request = metaflow_receivers::Request {
            body: &buffer.bytes,
            content_type: &text(&head.headers, header::CONTENT_TYPE),
            content_encoding: &text(&head.headers, header::CONTENT_ENCODING),
            query: head.uri.query().unwrap_or_default(),
            now_ns,
        };
        protocol.decode(&request, limits)
    };
    receivers.store(protocol, sender, decode).await
}

async fn read(receivers: &Receivers, body: Body) -> Result<Buffer, Refusal> {
    let limit = receivers.limits.body_bytes_max;
    let too_large = || Refusal::Invalid(Error::TooLarge { what: "body", limit });
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large());
    }
    let (mut chunks, mut buffer) = (body.into_data_stream(), Buffer::default());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| Refusal::Unavailable("the body is incomplete"))?;
        if buffer.bytes.len() + chunk.len() > limit {
            return Err(too_large());
        }
        receivers.append(&mut buffer, &chunk)?;
    }
    Ok(buffer)
}

fn text(headers: &HeaderMap, name: HeaderName) -> String {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
}

fn convert(metaflow_receivers::Response { status, headers, body }: metaflow_receivers::Response) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, Body::from(body)).into_response();
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
