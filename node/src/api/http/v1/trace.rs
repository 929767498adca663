//! The trace endpoint: a DeepFlow-compatible span tree.

use std::collections::BTreeMap;

use axum::{
    Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::post,
};
use metaflow_actors::querier::trace::{self, Row, Seed, Span, TimeSpan, Timing, Trace, timings};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{ServiceTime, Success, TraceRequest, TraceSpan, TraceTree};
use metaflow_query::selection::TimeRange;
use metaflow_schema::enums::ObservationPoint;

use crate::api::http::{Services, api, caveats::Caveats};
use crate::clock;

/// By default, search traces that ended in the last hour.
const LOOK_BACK_SECONDS: u64 = 3_600;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::TRACE.path, post(flow_tracing))
}

async fn flow_tracing(
    State(services): State<Services>,
    request: Result<Json<TraceRequest>, JsonRejection>,
) -> Response {
    let TraceRequest { id, trace_id, time_start, time_end } = match request {
        Ok(Json(request)) => request,
        Err(rejection) => {
            services.metrics.refused_request();
            let text = format!(
                "expected JSON: {{\"trace_id\": ...}} or {{\"_id\": a row ID}}, with time_start and time_end \
                 in seconds: {}",
                rejection.body_text()
            );
            return api::failure(rejection.status(), OptStatus::InvalidParameters, &text);
        }
    };
    let id = if id.is_empty() { &trace_id } else { &id };
    match find(&services, id, time_start, time_end).await {
        Ok(((_, trace), caveats)) => {
            api::json(StatusCode::OK, &Success::new(deepflow(&trace), caveats.into_partial()))
        }
        Err(response) => response,
    }
}

pub(in crate::api::http) async fn find(
    services: &Services,
    id: &str,
    from: Option<u64>,
    to: Option<u64>,
) -> Result<((Seed, Trace), Caveats), Response> {
    let now = clock::seconds();
    let to = to.unwrap_or_else(|| u64::from(now) + 1);
    let from = from.unwrap_or_else(|| to.saturating_sub(LOOK_BACK_SECONDS));
    api::with_caveats(services, api::refused, |querier| async move {
        let seed = Seed::parse(id)?;
        let mut trace = trace::find(&querier, &seed, TimeSpan { from, to }, now).await?;
        // An ID from a search may stand for a row, or be older than the range of the client that opens it.
        if trace.spans.is_empty() {
            trace = trace::find_by_id(&querier, id.trim(), TimeRange::default(), now).await?;
        }
        Ok((seed, trace))
    })
    .await
}

/// Converts to DeepFlow's L7FlowTracing response format.
fn deepflow(trace: &Trace) -> TraceTree<&Row> {
    let timings = timings(&trace.spans);
    let mut children: Vec<Vec<usize>> = vec![Vec::new(); trace.spans.len()];
    for (at, span) in trace.spans.iter().enumerate() {
        if let Some((above, _)) = span.parent {
            children[above].push(at);
        }
    }
    let tracing = (trace.spans.iter().zip(&timings).zip(children).enumerate())
        .map(|(at, ((span, timing), children))| deepflow_span(at, span, *timing, children))
        .collect();
    let mut services: BTreeMap<&str, u64> = BTreeMap::new();
    for (span, timing) in trace.spans.iter().zip(&timings) {
        *services.entry(service(&span.row)).or_default() += timing.self_time;
    }
    let total: u64 = services.values().sum::<u64>().max(1);
    let services = services.into_iter().map(|(name, duration)| ServiceTime {
        service_uid: name.to_owned(),
        service_uname: name.to_owned(),
        duration,
        duration_ratio: format!("{:.2}", duration as f64 * 100.0 / total as f64),
    });
    TraceTree { services: services.collect(), tracing, rounds: trace.rounds, truncated: trace.truncated }
}

fn deepflow_span(id: usize, span: &Span, timing: Timing, children: Vec<usize>) -> TraceSpan<&Row> {
    let Span { row, parent, depth, start, end } = span;
    TraceSpan {
        id,
        parent_id: parent.map_or(-1, |(parent, _)| parent as i64),
        reason: parent.map(|(_, reason)| reason),
        children,
        level: *depth,
        row_id: row.id().to_string(),
        tap_side: row.observed_at().name().to_owned(),
        start_time_us: *start,
        end_time_us: *end,
        duration: end - start,
        self_time: timing.self_time,
        gap: timing.gap,
        service_uname: service(row).to_owned(),
        row,
    }
}

/// The service that a span belongs to: the client if it was observed there, otherwise the server.
pub(crate) fn service(row: &Row) -> &str {
    let (name, instance, ip) = if is_client(row) {
        (&row.auto_service_0, &row.auto_instance_0, &row.ip_0)
    } else {
        (&row.auto_service_1, &row.auto_instance_1, &row.ip_1)
    };
    [name, instance, ip].into_iter().find(|name| !name.is_empty()).map_or("unknown", String::as_str)
}

pub(crate) fn is_client(row: &Row) -> bool {
    ObservationPoint::CLIENT_SIDE.contains(&row.observed_at())
}
