//! The HTTP server: SQL queries, third-party telemetry, the node's own metrics and health checks.
//!
//! It limits connections, body size, the time to receive headers and body, and the size of unread responses
//! (`response_budget`). The querier limits queries. A client disconnect cancels its query, because the
//! connection's future is dropped.

mod admin;
mod alerts;
mod api;
mod audit;
mod authorization;
mod cluster;
mod connection;
mod cross_site;
mod diagnosis;
mod endpoints;
mod fleet;
mod forward;
mod in_progress;
mod inspect;
mod loki;
mod mcp;
mod member;
mod observe;
mod overview;
mod profile;
mod prometheus;
mod proxy_login;
mod receivers;
mod response_budget;
mod state;
mod tags;
mod top;
mod trace;
mod ui;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    http::{StatusCode, header},
    middleware,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use metaflow_actors::runtime::memory::Budget;
use metaflow_api::endpoints as v1;

use crate::inspect::Inspector;
use crate::monitoring::metrics::Metrics;

pub(crate) use authorization::Authorizer;
pub(crate) use connection::serve;
pub(crate) use cross_site::AllowedHosts;
pub(crate) use forward::{HEADER as MEMBER_HEADER, handle_forwarded};
pub(crate) use loki::Tails;
pub(crate) use prometheus::Evaluators;
pub(crate) use state::Services;

/// Queries are limited to 64 KiB, and form encoding can triple that.
const BODY_BYTES_MAX: usize = 3 * metaflow_query::QUERY_BYTES_MAX + 4096;
/// Timeout for a client to send its announced request.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The query endpoint without its trailing slash.
const QUERY_ALIAS: &str = "/v1/query";

/// All routes, with authorization.
pub(crate) fn router(services: Services) -> Router {
    local_routes(services.clone())
        .layer(middleware::from_fn_with_state(services.cluster.clone(), forward::to_member))
        .layer(middleware::from_fn_with_state(services.clone(), audit::record))
        .layer(middleware::from_fn_with_state(services.clone(), receivers::intercept))
        .layer(middleware::from_fn_with_state(
            Budget::new(response_budget::BYTES_MAX),
            response_budget::limit_memory,
        ))
        .layer(middleware::from_fn(in_progress::protect))
        .layer(middleware::from_fn_with_state(services, authorization::check))
}

/// This node's routes without authorization or forwarding.
pub(crate) fn local_routes(services: Services) -> Router {
    routes().with_state(services)
}

fn routes() -> Router<Services> {
    Router::new()
        .merge(ui::routes())
        .route(QUERY_ALIAS, get(api::query_get).post(api::query_post))
        .route(v1::QUERY.path, get(api::query_get).post(api::query_post))
        .route(v1::AGENTS.path, get(api::agents))
        .route(v1::MEMBERS.path, get(api::members))
        .route(v1::MEMBER.path, get(member::show).delete(member::remove))
        .route(v1::DRAIN.path, post(member::drain))
        .route(v1::FORGET_MEMBER.path, post(member::forget))
        .route(v1::CLUSTER_STATUS.path, get(overview::overview))
        .route(v1::CLUSTER_REACHABILITY.path, get(cluster::reachability))
        .route(v1::REACHABILITY.path, get(cluster::local_reachability))
        .route(v1::STATUS.path, get(api::status))
        .route(v1::OPENAPI.path, get(async || axum::Json(metaflow_api::openapi())))
        .merge(admin::routes())
        .merge(inspect::routes())
        .merge(fleet::routes())
        .merge(tags::routes())
        .merge(alerts::routes())
        .merge(mcp::routes())
        .merge(observe::routes())
        .merge(trace::routes())
        .merge(profile::routes())
        .merge(top::routes())
        .merge(diagnosis::routes())
        .merge(prometheus::routes())
        .merge(loki::routes())
        .route("/metrics", get(metrics))
        .route("/health/live", get(|| async { "alive\n" }))
        .route(receivers::INFLUX_PING, get(|| async { StatusCode::NO_CONTENT }))
        .route("/health/ready", get(ready))
        .fallback(not_found)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn not_found() -> Response {
    let text = "not found: the UI is at /, and /v1/ lists the API endpoints\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn ready(State(inspector): State<Arc<Inspector>>) -> Response {
    let problems = inspector.problems().await;
    if problems.is_empty() {
        return "ready\n".into_response();
    }
    let reasons = problems.join("\n");
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready\n{reasons}\n")).into_response()
}

async fn metrics(State(metrics): State<Arc<Metrics>>) -> Response {
    match metrics.encode() {
        Ok(text) => {
            let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, content_type)], text).into_response()
        }
        Err(error) => {
            tracing::error!(%error, "failed to encode metrics");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn routes_and_openapi_have_the_same_paths() {
        // A router lists its paths only in its debug output.
        let router = format!("{:?}", routes());
        // `/v1/` is the HTML index.
        let is_endpoint = |path: &&str| path.starts_with("/v1/") && !["/v1/", QUERY_ALIAS].contains(path);
        let routed: BTreeSet<&str> = router.split('"').filter(is_endpoint).collect();
        let document = metaflow_api::openapi();
        assert_eq!(routed, document.paths.paths.keys().map(String::as_str).collect());
    }
}
