//! The Loki HTTP API under `/loki`. `metaflow_logql` implements it, and it runs like PromQL.

mod tail;

use axum::{
    Router,
    extract::{Path, Request, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
    routing::get,
};
use metaflow_logql::api as logql;

use super::prometheus::{Blocking, evaluate, json, read_parameters, refused_as_text};
use crate::api::http::{Services, api};
use crate::clock;

/// Except for the receiver, all endpoints below these paths are read-only. Clients append `/loki/api/v1` to
/// their URL, which may also end in `/loki` by analogy with the other APIs.
pub(crate) const PREFIXES: [&str; 2] = ["/loki/api/v1/", "/loki/loki/api/v1/"];

pub(crate) fn routes() -> Router<Services> {
    PREFIXES.into_iter().fold(Router::new(), |router, prefix| {
        router
            .route(&format!("{prefix}tail"), get(tail::open))
            .route(&format!("{prefix}{{*endpoint}}"), get(serve).post(serve))
    })
}

async fn serve(State(services): State<Services>, Path(endpoint): Path<String>, request: Request) -> Response {
    let flags = request.headers().get("x-loki-response-encoding-flags").and_then(|it| it.to_str().ok());
    let categorizes_labels = flags.is_some_and(|flags| flags.contains("categorize-labels"));
    let parameters = match read_parameters(&services, request).await {
        Ok(parameters) => parameters,
        Err(refusal) => return refusal.into_response(),
    };
    let work = move |backend: &Blocking| {
        logql::Request { parameters: &parameters, categorizes_labels, backend, now_ns: clock::nanoseconds() }
            .handle(&endpoint)
    };
    match api::with_caveats(&services, refused_as_text, |it| evaluate(&services, it, None, work)).await {
        Ok((logql::Response::Wrapped(mut reply), caveats)) => {
            reply.notes.warnings.extend(caveats.store_lag.into_iter().chain(caveats.warnings));
            reply.notes.warnings.extend(caveats.partial.map(|partial| partial.message));
            json(StatusCode::OK, reply.into_body())
        }
        Ok((logql::Response::Plain(body), caveats)) => {
            api::mark_partial(json(StatusCode::OK, body), caveats.partial, caveats.store_lag)
        }
        Err(response) => response,
    }
}
