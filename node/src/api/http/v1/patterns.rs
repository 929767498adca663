//! The endpoint behind the UI's log patterns.

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::querier::patterns::read;
use metaflow_api::endpoints as v1;
use metaflow_api::patterns::{LogPatterns, LogPatternsRequest};

use super::diagnosis::refuse;
use crate::api::http::{Services, api};
use crate::clock;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::LOG_PATTERNS.path, get(patterns))
}

async fn patterns(
    State(services): State<Services>,
    request: Result<Query<LogPatternsRequest>, QueryRejection>,
) -> Response {
    let (filter, now) = match request {
        Ok(Query(request)) => (request.filter, clock::seconds()),
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    match api::with_querier(&services, |querier| async move { read(&querier, filter, now).await }).await {
        Ok((patterns, partial)) => api::json(StatusCode::OK, &LogPatterns { partial, ..patterns }),
        Err(response) => response,
    }
}
