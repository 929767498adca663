//! Protects a connection from eviction while it has a request in progress.
//!
//! That time runs from the end of the request's body to the end of the response's body, so a client that
//! sends slowly counts as idle. A principal can protect only its share of the connections.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use hyper::body::{Frame, SizeHint};
use metaflow_intake_server::{Refusal, http};
use metaflow_quota::Lease;

use super::authorization;
use crate::api::connections::{Rank, Slot};
use crate::api::http::quotas::{OverQuota, Quota};

/// Middleware for requests that have passed authorization.
pub(crate) async fn protect(State(quota): State<Quota>, request: Request, next: Next) -> Response {
    let slot = request.extensions().get::<Slot>().cloned().unwrap_or_default();
    let is_public = authorization::required_scope(request.method(), request.uri().path()).is_none();
    let rank = if is_public { Rank::Public } else { Rank::Authorized };
    let lease = if is_public { Ok(Lease::default()) } else { quota.acquire(1) };
    let lease = match (lease, http::protocol(request.method(), request.uri().path())) {
        (Ok(lease), _) => lease,
        (Err(refusal), None) => return refusal.into_response(),
        (Err(OverQuota { principal, resource }), Some(protocol)) => {
            let refusal = Refusal::OverQuota { principal, resource };
            return http::refuse(protocol, request.headers(), &refusal).map(Body::new);
        }
    };
    if request.body().is_end_stream() {
        slot.set(rank);
    }
    let request =
        request.map(|body| Body::new(Watched { body, slot: slot.clone(), rank_at_end: rank, _lease: None }));
    let response = next.run(request).await;
    response.map(|body| Body::new(Watched { body, slot, rank_at_end: Rank::Idle, _lease: Some(lease) }))
}

/// A body whose end changes the rank of its connection.
struct Watched {
    body: Body,
    slot: Slot,
    rank_at_end: Rank,
    _lease: Option<Lease>,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(ctx));
        if frame.is_none() {
            self.slot.set(self.rank_at_end);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        // The server drops a response body of known length without polling its end.
        if self.rank_at_end == Rank::Idle {
            self.slot.set(Rank::Idle);
        }
    }
}
