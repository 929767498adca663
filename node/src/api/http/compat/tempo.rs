//! The Tempo HTTP API under `/tempo`. `metaflow_traceql` implements searches, and they run like PromQL.
//!
//! Grafana takes any status but 200 for a failure, so partial results are marked in their body and a header.

use axum::{
    Router,
    extract::{Path, Query, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::get,
};
use metaflow_actors::querier::trace::{self as traces, Seed, TimeSpan};
use metaflow_api::OptStatus;
use metaflow_otlp::{
    ids,
    messages::{self, ResourceSpans},
};
use metaflow_query::language::{Error, Parameters};
use metaflow_traceql::{
    Assembled,
    api::{Request, time_range},
};
use serde::{Deserialize, Serialize};

use super::{
    otlp::{self, TraceResponse, Traces},
    prometheus::{Blocking, evaluate, json, refused_as_text, tenant},
};
use crate::api::http::{Services, api, caveats::Caveats, v1::trace};
use crate::clock;

const TRUNCATED: &str = "the trace exceeds the limits of trace assembly";

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route("/tempo/api/echo", get(async || "echo"))
        .route("/tempo/api/{*endpoint}", get(serve))
        .route("/api/traces/{id}", get(by_trace_id))
}

async fn serve(
    State(services): State<Services>,
    Path(endpoint): Path<String>,
    request: axum::extract::Request,
) -> Response {
    let parameters = Parameters::parse(b"", request.uri().query().unwrap_or_default());
    let (parameters, headers) =
        (parameters.with(Parameters::TENANT, &tenant(&request)), request.into_parts().0.headers);
    let unversioned = endpoint.strip_prefix("v2/");
    if let Some(id) = unversioned.unwrap_or(&endpoint).strip_prefix("traces/") {
        return by_id(&services, id.to_owned(), parameters, unversioned.is_some(), &headers).await;
    }
    let work = move |backend: &Blocking| {
        Request { parameters: &parameters, backend, now_seconds: clock::seconds() }.handle(&endpoint)
    };
    match api::with_caveats(&services, refused_as_text, |it| evaluate(&services, it, None, work)).await {
        Ok((result, Caveats { partial, store_lag, .. })) => {
            let sampled_since = result.sampled_since();
            let mut response =
                json(StatusCode::OK, result.into_body(partial.is_some() || store_lag.is_some()));
            if let Some(second) = sampled_since {
                response.headers_mut().insert("metaflow-sampled-since", second.into());
            }
            api::add_note_headers(response, partial, store_lag)
        }
        Err(response) => response,
    }
}

async fn by_id(
    services: &Services,
    id: String,
    parameters: Parameters,
    is_v2: bool,
    headers: &HeaderMap,
) -> Response {
    let work = move |backend: &Blocking| Some(find(backend, &id, &parameters));
    let found = api::with_caveats(services, refused_as_text, |it| evaluate(services, it, None, work));
    let (found, caveats) = match found.await {
        Ok(found) => found,
        Err(response) => return response,
    };
    if let Some((traces, is_truncated)) = found.as_ref().filter(|_| !is_v2) {
        return respond_v1(headers, traces, *is_truncated, caveats);
    }
    let partial = caveats.partial.clone();
    let missing = caveats.into_partial().map(|partial| partial.message);
    let Some((traces, is_truncated)) = found else {
        let text = ["trace not found".to_owned()].into_iter().chain(missing).collect::<Vec<_>>().join("; ");
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    let response = TraceResponse::new(traces, missing.or_else(|| is_truncated.then(|| TRUNCATED.to_owned())));
    api::add_note_headers(encode(headers, &response), partial, [])
}

/// The trace, and whether it is truncated.
fn find(backend: &Blocking, id: &str, parameters: &Parameters) -> Result<Option<(Traces, bool)>, Error> {
    let invalid = || Error::Invalid("a trace ID has 1 to 32 hexadecimal digits".to_owned());
    let (number, range) = (ids::parse(id).ok_or_else(invalid)?, time_range(parameters)?);
    if !metaflow_traceql::is_visible(backend, parameters, id)? {
        return Ok(None);
    }
    let trace =
        backend.call(async |querier| traces::find_by_id(querier, id, range, clock::seconds()).await)?;
    Ok((!trace.spans.is_empty()).then(|| (Traces::new(number, &trace), trace.truncated)))
}

impl metaflow_traceql::Backend for Blocking {
    fn assemble(&self, seed: metaflow_traceql::Seed<'_>) -> Result<Assembled, Error> {
        let metaflow_traceql::Seed { row_id, trace_id, seconds: [from, to] } = seed;
        let trace = self.call(async |querier| {
            // A trace ID also covers the rows that nothing links, such as the two sides of a queue.
            let seed = match Seed::parse(trace_id) {
                Ok(Seed::TraceId(id)) if id == trace_id => Seed::TraceId(id),
                _ => Seed::parse(row_id)?,
            };
            traces::find(querier, &seed, TimeSpan { from, to }, clock::seconds()).await
        })?;
        let rows = trace.spans.iter().map(|span| (span.row.id().to_string(), span.parent.map(|(at, _)| at)));
        Ok(Assembled { rows: rows.collect(), is_truncated: trace.truncated })
    }
}

#[derive(Debug, Deserialize)]
struct Range {
    start: Option<u64>,
    end: Option<u64>,
}

/// Returns a trace in the format that the client accepts. Grafana's data source requests protobuf.
async fn by_trace_id(
    State(services): State<Services>,
    Path(id): Path<String>,
    Query(Range { start, end }): Query<Range>,
    headers: HeaderMap,
) -> Response {
    let ((seed, trace), caveats) = match trace::find(&services, &id, start, end).await {
        Ok(found) => found,
        Err(response) => return response,
    };
    if trace.spans.is_empty() {
        let partial = caveats.into_partial();
        let advice = partial.as_ref().map_or("set start and end in Unix seconds", |partial| &partial.message);
        let text = format!("no trace {id} found in that time range; {advice}");
        return api::failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &text);
    }
    let traces = Traces::new(otlp::trace_id(&seed), &trace);
    respond_v1(&headers, &traces, trace.truncated, caveats)
}

/// Version 1 of the API has no place in its body to say that spans are missing.
fn respond_v1(headers: &HeaderMap, traces: &Traces, is_truncated: bool, caveats: Caveats) -> Response {
    let notes = caveats.store_lag.into_iter().chain(is_truncated.then(|| TRUNCATED.to_owned()));
    api::mark_partial(encode(headers, traces), caveats.partial, notes)
}

/// Responds with protobuf or JSON.
fn encode(
    headers: &HeaderMap,
    message: &(impl prost::Message + Serialize + AsRef<[ResourceSpans]>),
) -> Response {
    match accepts_protobuf(headers) {
        true => ([(header::CONTENT_TYPE, otlp::PROTOBUF)], message.encode_to_vec()).into_response(),
        false => json(StatusCode::OK, messages::json(message, message.as_ref()).into_bytes()),
    }
}

/// Whether `Accept` lists protobuf, and not after JSON.
fn accepts_protobuf(headers: &HeaderMap) -> bool {
    let named = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut types = named.flat_map(|value| value.split(',')).map(|value| {
        let name = value.split(';').next().unwrap_or_default();
        name.trim().to_ascii_lowercase()
    });
    types
        .find(|name| name == otlp::PROTOBUF || name == "application/json")
        .is_some_and(|name| name == otlp::PROTOBUF)
}
