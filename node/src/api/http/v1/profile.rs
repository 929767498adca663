//! Flame graph endpoints: a DeepFlow-compatible tree, and folded stacks.

mod hints;

use axum::{
    Json, Router,
    extract::{Query, State, rejection::JsonRejection},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use metaflow_actors::querier::flame::{self, FlameGraph, FlameQuery, FunctionTime};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{Profile, ProfileRequest, Success, Table};
use metaflow_query::filter::{Filter, Scope};

use super::diagnosis::refuse;
use crate::api::http::{Services, api, caveats::Caveats};
use crate::clock;

/// The default time range.
const LOOK_BACK_SECONDS: u64 = 900;
const DEFAULT_EVENT_TYPE: &str = "on-cpu";

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::PROFILE.path, post(tracing)).route(v1::FOLDED_STACKS.path, get(folded))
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
            return api::failure(rejection.status(), OptStatus::InvalidParameters, &text);
        }
    };
    match find(&services, request).await {
        Ok((flame, caveats)) => {
            api::json(StatusCode::OK, &Success::new(deepflow(flame), caveats.into_partial()))
        }
        Err(response) => response,
    }
}

async fn folded(State(services): State<Services>, Query(request): Query<ProfileRequest>) -> Response {
    match find(&services, request).await {
        Ok((flame, caveats)) => {
            let response = ([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], flame.folded());
            api::mark_partial(response.into_response(), caveats.partial, caveats.store_lag)
        }
        Err(response) => response,
    }
}

async fn find(services: &Services, request: ProfileRequest) -> Result<(FlameGraph, Caveats), Response> {
    let ProfileRequest { app_service, profile_event_type, tag_filter, filter, time_start, time_end } =
        request;
    let filter = Filter::from_parameters(&filter, false, Scope::Services);
    let mut conditions = filter.map_err(|error| refuse(services, &error.to_string()))?.conditions();
    // Alone, it keeps its positions in errors.
    let own = if conditions.is_empty() { tag_filter.clone() } else { format!("({tag_filter}\n)") };
    conditions.extend((!tag_filter.trim().is_empty()).then_some(own));
    let now = clock::seconds();
    let to = time_end.unwrap_or_else(|| u64::from(now) + 1);
    let event_type =
        if profile_event_type.is_empty() { DEFAULT_EVENT_TYPE.to_owned() } else { profile_event_type };
    let query = FlameQuery {
        process: app_service,
        event_type,
        filter: conditions.join(" AND "),
        from: time_start.unwrap_or_else(|| to.saturating_sub(LOOK_BACK_SECONDS)),
        to,
    };
    api::with_caveats(
        services,
        api::refused,
        |querier| async move { flame::read(&querier, &query, now).await },
    )
    .await
}

/// Converts to DeepFlow's ProfileTracing response format.
fn deepflow(flame: FlameGraph) -> Profile {
    let times = flame.times();
    let hints =
        hints::hints(flame.functions.iter().zip(&times).map(|(name, time)| (&**name, time.self_time)));
    let times = times.into_iter().map(|FunctionTime { self_time, total }| (self_time, total));
    let FlameGraph { functions, nodes, truncated } = flame;
    let nodes = nodes
        .iter()
        .map(|node| (node.function, node.parent.map_or(-1, |at| at as i64), node.self_time, node.total));
    Profile {
        function_types: functions
            .iter()
            .enumerate()
            .map(|(at, name)| function_type(at, name).to_owned())
            .collect(),
        functions,
        function_values: Table::new(&["self_value", "total_value"], times),
        node_values: Table::new(&["function_id", "parent_node_id", "self_value", "total_value"], nodes),
        truncated,
        hints,
    }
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
    use serde_json::json;

    use super::*;

    #[test]
    fn flame_graph_matches_deepflow_format() {
        let flame = FlameGraph::new("app", [("[t] main;work;[k] read", 3), ("[t] main;[libc.so.6]", 1)]);
        let data = &json!(Success::new(deepflow(flame), None))["DATA"];
        assert_eq!(data["functions"], json!(["app", "[t] main", "work", "[k] read", "[libc.so.6]"]));
        assert_eq!(data["function_types"], json!(["P", "T", "A", "K", "?"]));
        assert_eq!(data["function_values"]["values"], json!([[0, 4], [0, 4], [0, 3], [3, 3], [1, 1]]));
        assert_eq!(
            data["node_values"]["values"],
            json!([[0, -1, 0, 4], [1, 0, 0, 4], [2, 1, 0, 3], [3, 2, 3, 3], [4, 1, 1, 1]])
        );
        assert_eq!(deepflow(FlameGraph::new("Total", [])).function_types, ["H"]);
    }
}
