//! A shared memory budget for responses that clients have not finished reading.
//!
//! A query result can be 64 MiB, so 512 slow clients could exhaust the machine's memory. A response is
//! written to the socket in chunks and holds its share of the budget until the last one. Clients that read
//! nothing at all are disconnected by `connections`. Responses of unknown length are exempt, because they are
//! generated as they are read.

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
use metaflow_quota::Lease;

use crate::api::http::quotas::{Quota, RESPONSE_BYTES_MAX};

/// The chunk size. Responses up to this size bypass the budget, so that a node with slow clients can still
/// report its status.
const CHUNK_BYTES: usize = 64 << 10;

/// Middleware that reserves memory for a response, or returns 429 if the caller's share is used up.
pub(crate) async fn limit_memory(State(budget): State<Quota>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    let length = response.body().size_hint().exact().unwrap_or(0);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if length <= CHUNK_BYTES {
        return response;
    }
    // Otherwise, no retry of a response beyond the largest share could succeed.
    match budget.acquire(length.min(RESPONSE_BYTES_MAX / 2)) {
        Ok(lease) => response.map(|body| Body::new(BudgetedBody { body, rest: Bytes::new(), _lease: lease })),
        Err(refusal) => refusal.into_response(),
    }
}

/// A chunked body, so that the server only drops it once nearly all of it has been read.
struct BudgetedBody {
    body: Body,
    /// Data that has not been forwarded yet.
    rest: Bytes,
    _lease: Lease,
}

impl HttpBody for BudgetedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(ctx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let length = self.rest.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
        let hint = self.body.size_hint();
        let mut all = SizeHint::new();
        all.set_lower(hint.lower() + rest);
        if let Some(upper) = hint.upper() {
            all.set_upper(upper + rest);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, body::to_bytes, http::StatusCode, middleware, routing::get};
    use tower_service::Service as _;

    use super::*;

    #[tokio::test]
    async fn unread_responses_hold_the_budget_until_dropped() {
        let budget = Quota::new("memory", 2 << 20, Default::default());
        let mut router = Router::new()
            .route("/large", get(|| async { vec![7; 700_000] }))
            .route("/small", get(|| async { "small" }))
            .layer(middleware::from_fn_with_state(budget, limit_memory));
        let mut send_get = async |path: &str| {
            let request = Request::builder().uri(path).body(Body::empty()).unwrap();
            let Ok(response) = router.call(request).await;
            response
        };
        let unread = send_get("/large").await;
        assert_eq!(unread.headers()["content-length"], "700000");
        assert_eq!(send_get("/large").await.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(send_get("/small").await.status(), StatusCode::OK);
        let body = to_bytes(unread.into_body(), usize::MAX).await.unwrap();
        assert!(body.len() == 700_000 && body.iter().all(|byte| *byte == 7));
        assert_eq!(send_get("/large").await.status(), StatusCode::OK);
    }
}
