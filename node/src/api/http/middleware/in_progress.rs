//! Protects a connection from eviction while it has a request in progress.
//!
//! That time runs from the end of the request's body to the end of the response's body, so a client that
//! sends slowly counts as idle.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Request,
    middleware::Next,
    response::Response,
};
use hyper::body::{Frame, SizeHint};

use super::authorization;
use crate::api::connections::{Rank, Slot};

/// Middleware for requests that have passed authorization.
pub(crate) async fn protect(request: Request, next: Next) -> Response {
    let slot = request.extensions().get::<Slot>().cloned().unwrap_or_default();
    let is_public = authorization::required_scope(request.method(), request.uri().path()).is_none();
    let rank = if is_public { Rank::Public } else { Rank::Authorized };
    if request.body().is_end_stream() {
        slot.set(rank);
    }
    let request = request.map(|body| Body::new(Watched { body, slot: slot.clone(), rank_at_end: rank }));
    let response = next.run(request).await;
    response.map(|body| Body::new(Watched { body, slot, rank_at_end: Rank::Idle }))
}

/// A body whose end changes the rank of its connection.
struct Watched {
    body: Body,
    slot: Slot,
    rank_at_end: Rank,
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
