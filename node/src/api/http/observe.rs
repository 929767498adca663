//! Streams live requests over HTTP, one JSON object per line, until the client disconnects.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::Query,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use serde::Serialize;
use tokio::sync::mpsc;

use super::{Services, api::failure};
use crate::cluster::fleet::Fleet;
use crate::cluster::live_requests::{Filter, LiveUpdate, RequestLine};

/// Interval of keepalive lines on an idle stream, which also detect disconnected clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Router<Services> {
    Router::new().route("/v1/observe", get(observe))
}

/// A line that is not a request.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Notice<'a> {
    /// Requests dropped because they arrived faster than they were read.
    Dropped {
        node_id: u16,
        calls: u64,
    },
    Missing {
        node_id: u16,
        address: String,
        reason: &'a str,
    },
    Alive {},
}

async fn observe(fleet: Fleet, filter: Query<Filter>) -> Response {
    match fleet.calls(filter.0) {
        Ok(parts) => {
            let content_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
            (content_type, Body::from_stream(lines(parts))).into_response()
        }
        Err(status) if status.code() == tonic::Code::InvalidArgument => {
            failure(StatusCode::BAD_REQUEST, "INVALID_PARAMETERS", status.message())
        }
        Err(status) => failure(StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR", status.message()),
    }
}

fn lines(parts: mpsc::Receiver<LiveUpdate>) -> impl futures::Stream<Item = Result<Bytes, Infallible>> {
    futures::stream::unfold(parts, async |mut parts| {
        let mut text = Vec::new();
        match tokio::time::timeout(KEEPALIVE_INTERVAL, parts.recv()).await {
            Err(_) => line(&mut text, &Notice::Alive {}),
            Ok(Some(LiveUpdate::Calls { node, calls, dropped })) => {
                for call in calls {
                    line(&mut text, &RequestLine::new(node, call));
                }
                if dropped > 0 {
                    line(&mut text, &Notice::Dropped { node_id: node.get(), calls: dropped });
                }
            }
            Ok(Some(LiveUpdate::Missing { node, address, reason })) => {
                let address = address.to_string();
                line(&mut text, &Notice::Missing { node_id: node.get(), address, reason: &reason });
            }
            Ok(None) => return None,
        }
        Some((Ok(text.into()), parts))
    })
}

fn line(text: &mut Vec<u8>, value: &impl Serialize) {
    match serde_json::to_writer(&mut *text, value) {
        Ok(()) => text.push(b'\n'),
        Err(error) => tracing::error!(%error, "failed to serialize an observed request as JSON"),
    }
}
