//! Operator endpoints for inspecting the cluster through any node. See [`crate::inspect`].

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::{
        Query, State,
        rejection::{JsonRejection, QueryRejection},
    },
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_api::admin::KillQuery;
use metaflow_api::inspect::{EventFilter, LogFilter, NodeFilter};
use metaflow_api::{Endpoint, OptStatus, PerNode, endpoints as v1};
use serde::{Serialize, de::DeserializeOwned};

use crate::api::http::{Services, api};
use crate::inspect::{self, InspectError, InspectResult, Inspector, Topic};

type Params<P> = Result<Query<P>, QueryRejection>;

pub(crate) fn routes() -> Router<Services> {
    [
        route(
            &v1::BALANCE,
            |node, params| async move { inspect::balance(node.cluster.view(), params).await },
        ),
        route(&v1::SHARD, |node, params| async move { inspect::explain(&node, params).await }),
        route(&v1::BATCH_TRACE, |node, params| async move { inspect::trace(&node, params).await }),
        route(&v1::DICTIONARY_LOOKUP, |node, params| async move { inspect::lookup(&node, params).await }),
        route(&v1::DICTIONARY_RESOLVE, |node, params| async move { inspect::resolve(&node, params).await }),
        route(&v1::DICTIONARY_VERIFY, |node, params| async move { inspect::verify(&node, params).await }),
        route(&v1::DOCTOR, |node, params| async move { inspect::check_cluster(&node, params).await }),
        per_node(&v1::EVENTS, |EventFilter { node, kind, limit, after }| {
            (node, Topic::Events { kind, limit, after })
        }),
        per_node(&v1::LOGS, |LogFilter { node, limit }| (node, Topic::Logs { limit })),
        per_node(&v1::DICTIONARY_STATS, |NodeFilter { node }| (node, Topic::DictionaryStats)),
        per_node(&v1::METRICS, |NodeFilter { node }| (node, Topic::Metrics)),
        per_node(&v1::SETTINGS, |NodeFilter { node }| (node, Topic::Settings)),
        per_node(&v1::WAL, |NodeFilter { node }| (node, Topic::Wal)),
        per_node(&v1::RUNNING_QUERIES, |NodeFilter { node }| (node, Topic::Queries)),
        Router::new().route(v1::KILL_QUERY.path, post(kill_query)),
    ]
    .into_iter()
    .fold(Router::new(), Router::merge)
}

async fn kill_query(
    State(node): State<Arc<Inspector>>,
    request: Result<Json<KillQuery>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(request) = request.map_err(super::admin::rejected)?;
    Ok(api::json(StatusCode::OK, &inspect::kill(&node, request).await.map_err(failure)?))
}

/// An endpoint that returns each node's own response. `select` returns the node filter and the topic.
fn per_node<P, T>(
    endpoint: &Endpoint<P, PerNode<T>>,
    select: fn(P) -> (Option<String>, Topic),
) -> Router<Services>
where
    P: DeserializeOwned + Send + 'static,
    T: Serialize + DeserializeOwned + Send + 'static,
{
    route(endpoint, move |inspector, params| async move {
        let (node, topic) = select(params);
        inspect::query_cluster(&inspector, &topic, node.as_deref()).await
    })
}

/// Routes an endpoint to a report with the endpoint's response type.
fn route<P, R, F>(
    endpoint: &Endpoint<P, R>,
    report: impl Fn(Arc<Inspector>, P) -> F + Copy + Send + Sync + 'static,
) -> Router<Services>
where
    P: DeserializeOwned + Send + 'static,
    R: Serialize + 'static,
    F: Future<Output = InspectResult<R>> + Send + 'static,
{
    let handler = move |State(node): State<Arc<Inspector>>, params: Params<P>| async move {
        let params = match params {
            Ok(Query(params)) => params,
            Err(rejection) => return failure(InspectError::Invalid(rejection.body_text())),
        };
        report(node, params).await.map_or_else(failure, |response| api::json(StatusCode::OK, &response))
    };
    Router::new().route(endpoint.path, get(handler))
}

fn failure(error: InspectError) -> Response {
    match error {
        InspectError::Invalid(reason) => {
            api::failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, &reason)
        }
        InspectError::Unavailable(reason) => {
            api::failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, &reason)
        }
    }
}
