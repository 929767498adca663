//! Streams live requests over HTTP, one JSON object per line, until the client disconnects.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::live::{LiveFilter, LiveLine, Notice};
use metaflow_quota::Lease;
use tokio::sync::mpsc;

use crate::api::http::{Services, api::failure};
use crate::cluster::fleet::Fleet;
use crate::cluster::live_requests::{LiveUpdate, observed_request};

/// Interval of keepalive lines on an idle stream, which also detect disconnected clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::OBSERVE.path, get(observe))
}

async fn observe(State(services): State<Services>, fleet: Fleet, filter: Query<LiveFilter>) -> Response {
    let lease = match services.quotas.live_streams.acquire(1) {
        Ok(lease) => lease,
        Err(refusal) => return refusal.into_response(),
    };
    match fleet.calls(filter.0) {
        Ok(parts) => {
            let content_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
            (content_type, Body::from_stream(lines(parts, lease))).into_response()
        }
        Err(status) if status.code() == tonic::Code::InvalidArgument => {
            failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, status.message())
        }
        Err(status) => failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, status.message()),
    }
}

fn lines(
    parts: mpsc::Receiver<LiveUpdate>,
    lease: Lease,
) -> impl futures::Stream<Item = Result<Bytes, Infallible>> {
    futures::stream::unfold((parts, lease), async |(mut parts, lease)| {
        let mut text = Vec::new();
        match tokio::time::timeout(KEEPALIVE_INTERVAL, parts.recv()).await {
            Err(_) => line(&mut text, &LiveLine::Notice(Notice::Alive {})),
            Ok(Some(LiveUpdate::Calls { node, calls, dropped })) => {
                for call in calls {
                    line(&mut text, &LiveLine::Request(Box::new(observed_request(node, call))));
                }
                if dropped > 0 {
                    let notice = Notice::Dropped { node_id: node.get(), requests: dropped };
                    line(&mut text, &LiveLine::Notice(notice));
                }
            }
            Ok(Some(LiveUpdate::Missing { node, address, reason })) => {
                let address = address.to_string();
                line(&mut text, &LiveLine::Notice(Notice::Missing { node_id: node.get(), address, reason }));
            }
            Ok(None) => return None,
        }
        Some((Ok(text.into()), (parts, lease)))
    })
}

fn line(text: &mut Vec<u8>, value: &LiveLine) {
    match serde_json::to_writer(&mut *text, value) {
        Ok(()) => text.push(b'\n'),
        Err(error) => tracing::error!(%error, "failed to serialize an observed request as JSON"),
    }
}
