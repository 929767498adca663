//! Operator endpoints for inspecting the cluster through any node. See [`crate::diagnostics`].

use std::sync::Arc;

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::{IntoResponse as _, Response},
    routing::get,
};
use serde_json::Value;

use super::{Services, api};
use crate::diagnostics::{self, Arguments, Diagnostics, InspectError, Topic};

type QueryParams = Result<Query<Vec<(String, String)>>, QueryRejection>;

/// Endpoints that return each node's own response. `?node=NAME` selects one node.
const PER_NODE_ENDPOINTS: [(&str, Topic); 7] = [
    ("/v1/dictionary/stats", Topic::DictionaryStats),
    ("/v1/doctor", Topic::Doctor),
    ("/v1/events", Topic::Events),
    ("/v1/logs", Topic::Logs),
    ("/v1/metrics", Topic::Metrics),
    ("/v1/settings", Topic::Settings),
    ("/v1/wal", Topic::Wal),
];

/// The inspection routes.
pub(super) fn routes() -> Router<Services> {
    let router = Router::new()
        .route(
            "/v1/balance",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::balance(node.cluster.view(), &arguments).await)
                    .await
            }),
        )
        .route(
            "/v1/dictionary/lookup",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::lookup(&node, &arguments).await).await
            }),
        )
        .route(
            "/v1/dictionary/resolve",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::resolve(&node, &arguments).await).await
            }),
        )
        .route(
            "/v1/dictionary/verify",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::verify(&node, &arguments).await).await
            }),
        )
        .route(
            "/v1/ingest/trace",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::trace(&node, &arguments).await).await
            }),
        )
        .route(
            "/v1/shard",
            get(async |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::explain(&node, &arguments).await).await
            }),
        );
    PER_NODE_ENDPOINTS.into_iter().fold(router, |router, (path, topic)| {
        router.route(
            path,
            get(async move |State(node): State<Arc<Diagnostics>>, params: QueryParams| {
                respond(params, async |arguments| diagnostics::query_cluster(&node, topic, &arguments).await)
                    .await
            }),
        )
    })
}

async fn respond(
    params: QueryParams,
    handler: impl AsyncFnOnce(Arguments) -> Result<Value, InspectError>,
) -> Response {
    let arguments = match params {
        Ok(Query(arguments)) => Arguments::new(arguments),
        Err(rejection) => {
            return api::failure(StatusCode::BAD_REQUEST, "INVALID_PARAMETERS", &rejection.body_text());
        }
    };
    match handler(arguments).await {
        Ok(value) => axum::Json(value).into_response(),
        Err(InspectError::Invalid(reason)) => {
            api::failure(StatusCode::BAD_REQUEST, "INVALID_PARAMETERS", &reason)
        }
        Err(InspectError::Unavailable(reason)) => {
            api::failure(StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR", &reason)
        }
    }
}
