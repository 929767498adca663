//! Operator endpoints for inspecting the cluster through any node. See [`crate::inspect`].

use std::sync::Arc;

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_api::{Endpoint, PerNode, endpoints as v1, query_pairs};
use serde::{Serialize, de::DeserializeOwned};

use crate::api::http::{Services, api};
use crate::inspect::{self, Arguments, InspectError, InspectResult, Inspector, Topic};

type Params<P> = Result<Query<P>, QueryRejection>;

pub(crate) fn routes() -> Router<Services> {
    [
        route(&v1::BALANCE, |node, arguments| async move {
            inspect::balance(node.cluster.view(), &arguments).await
        }),
        route(&v1::SHARD, |node, arguments| async move { inspect::explain(&node, &arguments).await }),
        route(&v1::BATCH_TRACE, |node, arguments| async move { inspect::trace(&node, &arguments).await }),
        route(
            &v1::DICTIONARY_LOOKUP,
            |node, arguments| async move { inspect::lookup(&node, &arguments).await },
        ),
        route(
            &v1::DICTIONARY_RESOLVE,
            |node, arguments| async move { inspect::resolve(&node, &arguments).await },
        ),
        route(
            &v1::DICTIONARY_VERIFY,
            |node, arguments| async move { inspect::verify(&node, &arguments).await },
        ),
        route(&v1::DOCTOR, |node, arguments| async move { inspect::check_cluster(&node, &arguments).await }),
        per_node(&v1::DICTIONARY_STATS, Topic::DictionaryStats),
        per_node(&v1::EVENTS, Topic::Events),
        per_node(&v1::LOGS, Topic::Logs),
        per_node(&v1::METRICS, Topic::Metrics),
        per_node(&v1::SETTINGS, Topic::Settings),
        per_node(&v1::WAL, Topic::Wal),
    ]
    .into_iter()
    .fold(Router::new(), Router::merge)
}

/// An endpoint that returns each node's own response.
fn per_node<P, T>(endpoint: &Endpoint<P, PerNode<T>>, topic: Topic) -> Router<Services>
where
    P: Serialize + DeserializeOwned + Send + 'static,
    T: Serialize + DeserializeOwned + Send + 'static,
{
    route(
        endpoint,
        move |node, arguments| async move { inspect::query_cluster(&node, topic, &arguments).await },
    )
}

/// Routes an endpoint to a report with the endpoint's response type.
fn route<P, R, F>(
    endpoint: &Endpoint<P, R>,
    report: impl Fn(Arc<Inspector>, Arguments) -> F + Copy + Send + Sync + 'static,
) -> Router<Services>
where
    P: Serialize + DeserializeOwned + Send + 'static,
    R: Serialize + 'static,
    F: Future<Output = InspectResult<R>> + Send + 'static,
{
    let handler = move |State(node): State<Arc<Inspector>>, params: Params<P>| async move {
        let arguments = match params {
            Ok(Query(params)) => Arguments::new(query_pairs(&params)),
            Err(rejection) => return failure(InspectError::Invalid(rejection.body_text())),
        };
        report(node, arguments).await.map_or_else(failure, |response| api::json(StatusCode::OK, &response))
    };
    Router::new().route(endpoint.path, get(handler))
}

fn failure(error: InspectError) -> Response {
    match error {
        InspectError::Invalid(reason) => api::failure(StatusCode::BAD_REQUEST, "INVALID_PARAMETERS", &reason),
        InspectError::Unavailable(reason) => {
            api::failure(StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR", &reason)
        }
    }
}
