//! Flame graph endpoints: a DeepFlow-compatible tree, and folded stacks.

use std::time::Instant;

use axum::{
    Json, Router,
    extract::{Query, State, rejection::JsonRejection},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use metaflow_actors::querier::flame::{FlameGraph, FlameQuery as Question, FunctionTime};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Services, api};
use crate::clock;
use crate::telemetry::metrics::QueryOutcome;

/// The default time range.
const LOOK_BACK_SECONDS: u64 = 900;
const DEFAULT_EVENT_TYPE: &str = "on-cpu";

/// A read-only POST endpoint.
pub(super) const PATH: &str = "/v1/profile/ProfileTracing";

pub(super) fn routes() -> Router<Services> {
    Router::new().route(PATH, post(tracing)).route("/v1/profile/folded", get(folded))
}

/// A profile request. Extra fields sent by other systems' clients are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ProfileRequest {
    /// The process name, or empty for all processes.
    app_service: String,
    profile_event_type: String,
    /// An additional SQL condition on tags.
    tag_filter: String,
    /// Unix seconds.
    #[serde(alias = "start")]
    time_start: Option<u64>,
    #[serde(alias = "end")]
    time_end: Option<u64>,
}

async fn tracing(
    State(services): State<Services>,
    request: Result<Json<ProfileRequest>, JsonRejection>,
) -> Response {
    let request = match request {
        Ok(Json(request)) => request,
        Err(rejection) => {
            services.metrics.refused_request();
            let text = format!(
                "expected JSON: {{\"app_service\": a process, \"profile_event_type\": \"on-cpu\" or \
                 \"off-cpu\"}}, with time_start and time_end in seconds: {}",
                rejection.body_text()
            );
            return api::failure(rejection.status(), "INVALID_PARAMETERS", &text);
        }
    };
    match find(&services, request).await {
        Ok(flame) => api::json(StatusCode::OK, &deepflow(&flame)),
        Err(response) => response,
    }
}

async fn folded(State(services): State<Services>, Query(request): Query<ProfileRequest>) -> Response {
    match find(&services, request).await {
        Ok(flame) => ([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], flame.folded()).into_response(),
        Err(response) => response,
    }
}

async fn find(services: &Services, request: ProfileRequest) -> Result<FlameGraph, Response> {
    let started = Instant::now();
    let ProfileRequest { app_service, profile_event_type, tag_filter, time_start, time_end } = request;
    let Some(querier) = services.querier.get() else {
        return Err(api::failure(StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR", "the node is starting"));
    };
    let now = clock::seconds();
    let to = time_end.unwrap_or_else(|| u64::from(now) + 1);
    let event_type =
        if profile_event_type.is_empty() { DEFAULT_EVENT_TYPE.to_owned() } else { profile_event_type };
    let query = Question {
        process: app_service,
        event_type,
        filter: tag_filter,
        from: time_start.unwrap_or_else(|| to.saturating_sub(LOOK_BACK_SECONDS)),
        to,
    };
    let (outcome, result) = match querier.flame(&query, now).await {
        Ok(flame) => (QueryOutcome::Answered, Ok(flame)),
        Err(error) => {
            let (outcome, response) = api::refused(&error);
            (outcome, Err(response))
        }
    };
    services.metrics.query(outcome, started.elapsed());
    result
}

/// DeepFlow's ProfileTracing response format. `truncated` is our extension.
fn deepflow(flame: &FlameGraph) -> Value {
    let FlameGraph { functions, nodes, truncated } = flame;
    let types: Vec<&str> = functions.iter().enumerate().map(|(at, name)| function_type(at, name)).collect();
    let times: Vec<[u64; 2]> =
        flame.times().iter().map(|FunctionTime { self_time, total }| [*self_time, *total]).collect();
    let nodes: Vec<Value> = nodes
        .iter()
        .map(|node| {
            let parent = node.parent.map_or(-1, |at| i64::try_from(at).unwrap_or(-1));
            json!([node.function, parent, node.self_time, node.total])
        })
        .collect();
    json!({
        "OPT_STATUS": "SUCCESS",
        "DESCRIPTION": "",
        "DATA": {
            "functions": functions,
            "function_types": types,
            "function_values": { "columns": ["self_value", "total_value"], "values": times },
            "node_values": {
                "columns": ["function_id", "parent_node_id", "self_value", "total_value"],
                "values": nodes,
            },
            "cut": truncated,
        },
    })
}

/// H: host, P: process, T: thread, K: kernel function, A: application function, ?: unknown.
fn function_type(at: usize, name: &str) -> &'static str {
    match name {
        "Total" if at == 0 => "H",
        _ if at == 0 => "P",
        _ if name.starts_with("[t] ") => "T",
        _ if name.starts_with("[k] ") => "K",
        _ if name.starts_with('[') => "?",
        _ => "A",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flame_graph_matches_deepflow_format() {
        let flame = FlameGraph::new("app", [("[t] main;work;[k] read", 3), ("[t] main;[libc.so.6]", 1)]);
        let data = &deepflow(&flame)["DATA"];
        assert_eq!(data["functions"], json!(["app", "[t] main", "work", "[k] read", "[libc.so.6]"]));
        assert_eq!(data["function_types"], json!(["P", "T", "A", "K", "?"]));
        assert_eq!(data["function_values"]["values"], json!([[0, 4], [0, 4], [0, 3], [3, 3], [1, 1]]));
        assert_eq!(
            data["node_values"]["values"],
            json!([[0, -1, 0, 4], [1, 0, 0, 4], [2, 1, 0, 3], [3, 2, 3, 3], [4, 1, 1, 1]])
        );
        assert_eq!(deepflow(&FlameGraph::new("Total", []))["DATA"]["function_types"], json!(["H"]));
    }
}
