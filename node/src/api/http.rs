//! The HTTP server: SQL queries, third-party telemetry, the node's own metrics and health checks.
//!
//! It limits connections, body size, the time to receive headers and body, and the size of unread responses
//! (`response_budget`). The querier limits queries. A client disconnect cancels its query, because the
//! connection's future is dropped.

mod api;
mod caller;
mod caveats;
mod compat;
mod connection;
mod index;
mod join;
mod login;
mod mcp;
mod middleware;
mod quotas;
mod state;
mod ui;
mod v1;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    http::{StatusCode, header},
    middleware::{from_fn, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use metaflow_api::endpoints;

use crate::inspect::Inspector;
use crate::monitoring::metrics::Metrics;
use compat::{loki, prometheus, rules, tempo};
use middleware::{audit, authorization, browser_sdks, forward, in_progress, receivers, response_budget};
use v1::{
    admin, alerts, cluster, diagnosis, fleet, inspect, member, observe, overview, profile, tags, top, trace,
};

pub(crate) use connection::serve;
pub(crate) use middleware::authorization::Authorizer;
pub(crate) use middleware::cross_site::AllowedHosts;
pub(crate) use middleware::forward::handle_forwarded;
pub(crate) use quotas::Quotas;
pub(crate) use state::Services;

/// The longest query, with room for form encoding.
const BODY_BYTES_MAX: usize = 2 * metaflow_query::language::TEXT_BYTES_MAX;
/// Timeout for a client to send its announced request.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The query endpoint without its trailing slash.
const QUERY_ALIAS: &str = "/v1/query";
/// Where load balancers check Loki, Mimir and Tempo, and where they check Prometheus.
const READY_ALIASES: [&str; 2] = ["/ready", "/-/ready"];

/// All routes, with authorization.
pub(crate) fn router(services: Services) -> Router {
    local_routes(services.clone())
        .layer(from_fn_with_state(services.cluster.clone(), forward::to_member))
        .layer(from_fn_with_state(services.clone(), audit::record))
        .layer(from_fn_with_state(services.clone(), receivers::intercept))
        .layer(from_fn_with_state(services.quotas.response_bytes.clone(), response_budget::limit_memory))
        .layer(from_fn_with_state(services.quotas.requests.clone(), in_progress::protect))
        .layer(from_fn_with_state(services.clone(), authorization::check))
        .layer(from_fn(compat::clickhouse::adapt))
        .layer(from_fn_with_state(services, browser_sdks::allow))
}

/// This node's routes without authorization or forwarding.
pub(crate) fn local_routes(services: Services) -> Router {
    routes().with_state(services)
}

/// The description of the `/v1` endpoints, with the scopes that this node requires for them.
pub fn openapi() -> metaflow_api::OpenApi {
    metaflow_api::openapi_with_scopes(|method, path| {
        let method = match method {
            metaflow_api::Method::Get => axum::http::Method::GET,
            metaflow_api::Method::Post => axum::http::Method::POST,
            metaflow_api::Method::Delete => axum::http::Method::DELETE,
        };
        authorization::required_scope(&method, path)
    })
}

fn routes() -> Router<Services> {
    Router::new()
        .merge(ui::routes())
        .route(QUERY_ALIAS, get(api::query_get).post(api::query_post))
        .route(endpoints::QUERY.path, get(api::query_get).post(api::query_post))
        .route(endpoints::AGENTS.path, get(api::agents))
        .route(endpoints::MEMBERS.path, get(api::members))
        .route(endpoints::MEMBER.path, get(member::show).delete(member::remove))
        .route(endpoints::DRAIN.path, post(member::drain))
        .route(endpoints::READMIT_MEMBER.path, post(member::readmit))
        .route(endpoints::CLUSTER_STATUS.path, get(overview::overview))
        .route(endpoints::CLUSTER_REACHABILITY.path, get(cluster::reachability))
        .route(endpoints::REACHABILITY.path, get(cluster::local_reachability))
        .route(endpoints::STATUS.path, get(api::status))
        .route(endpoints::OPENAPI.path, get(async || axum::Json(openapi())))
        .merge(join::routes())
        .merge(login::routes())
        .merge(admin::routes())
        .merge(v1::deletion::routes())
        .merge(v1::documents::routes())
        .merge(v1::losses::routes())
        .merge(v1::stores::routes())
        .merge(inspect::routes())
        .merge(fleet::routes())
        .merge(tags::routes())
        .merge(alerts::routes())
        .merge(mcp::routes())
        .merge(observe::routes())
        .merge(trace::routes())
        .merge(profile::routes())
        .merge(top::routes())
        .merge(v1::services::routes())
        .merge(diagnosis::routes())
        .merge(v1::incidents::routes())
        .merge(v1::objectives::routes())
        .merge(v1::patterns::routes())
        .merge(v1::explore::routes())
        .merge(compat::clickhouse::routes())
        .merge(prometheus::routes())
        .merge(rules::routes())
        .merge(loki::routes())
        .merge(tempo::routes())
        .route("/metrics", get(metrics))
        .route("/health/live", get(|| async { "alive\n" }))
        .route(receivers::INFLUX_PING, get(async || receivers::influx_pong()))
        .route("/health/ready", get(ready))
        .route(READY_ALIASES[0], get(ready))
        .route(READY_ALIASES[1], get(ready))
        .fallback(not_found)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn not_found() -> Response {
    let text = "not found: the UI is at /, and /v1/ lists the API endpoints\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn ready(State(inspector): State<Arc<Inspector>>) -> Response {
    let problems = inspector.problems();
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
