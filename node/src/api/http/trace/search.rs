//! The Tempo HTTP API under `/tempo`. `metaflow_traceql` implements searches, and they run like PromQL.
//!
//! Grafana takes any status but 200 for a failure, so partial results are marked in their body and a header.

use axum::{
    Router,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
    routing::get,
};
use metaflow_actors::querier::trace::{Seed, TimeSpan, Trace};
use metaflow_promql::{Error, api::Parameters};
use metaflow_traceql::{
    api::{Request, time_range},
    ids::{self, Location},
};

use super::{
    encode,
    tempo::{TraceResponse, Traces},
};
use crate::api::http::{
    Services, api,
    prometheus::{Blocking, evaluate, json, refused_as_text},
};
use crate::clock;

const TRUNCATED: &str = "the trace exceeds the limits of trace assembly";

pub(super) fn routes() -> Router<Services> {
    Router::new().route("/tempo/api/echo", get(async || "echo")).route("/tempo/api/{*endpoint}", get(serve))
}

async fn serve(
    State(services): State<Services>,
    Path(endpoint): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    let parameters = Parameters::parse(b"", &query.unwrap_or_default());
    let unversioned = endpoint.strip_prefix("v2/");
    if let Some(id) = unversioned.unwrap_or(&endpoint).strip_prefix("traces/") {
        return by_id(&services, id.to_owned(), parameters, unversioned.is_some(), &headers).await;
    }
    let work = move |backend: &Blocking| {
        Request { parameters: &parameters, backend, now_seconds: clock::seconds() }.handle(&endpoint)
    };
    match api::with_querier_or(&services, refused_as_text, |it| evaluate(&services, it, None, work)).await {
        Ok((result, partial)) => {
            api::name_missing_regions(json(StatusCode::OK, result.into_body(partial.is_some())), partial)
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
    let found = api::with_querier_or(services, refused_as_text, |it| evaluate(services, it, None, work));
    let (found, partial) = match found.await {
        Ok(found) => found,
        Err(response) => return response,
    };
    let missing = partial.as_ref().map(|partial| partial.message.clone());
    let Some((traces, is_truncated)) = found else {
        let text = ["trace not found".to_owned()].into_iter().chain(missing).collect::<Vec<_>>().join("; ");
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    if !is_v2 {
        return api::mark_partial(encode(headers, &traces), partial);
    }
    let response = TraceResponse::new(traces, missing.or_else(|| is_truncated.then(|| TRUNCATED.to_owned())));
    api::name_missing_regions(encode(headers, &response), partial)
}

/// The trace, and whether it is truncated.
fn find(backend: &Blocking, id: &str, parameters: &Parameters) -> Result<Option<(Traces, bool)>, Error> {
    let Some(Location { seed, first, last }) = ids::locate(backend, id, time_range(parameters)?)? else {
        return Ok(None);
    };
    let trace = assemble(backend, &seed, TimeSpan { from: first, to: last })?;
    let id = ids::parse(id).filter(|_| !trace.spans.is_empty());
    Ok(id.map(|id| (Traces::new(id, &trace), trace.truncated)))
}

fn assemble(backend: &Blocking, seed: &str, span: TimeSpan) -> Result<Trace, Error> {
    backend.call(async |querier| querier.trace(&Seed::parse(seed)?, span, clock::seconds()).await)
}

impl metaflow_traceql::Backend for Blocking {
    fn assemble(&self, row_id: &str) -> Result<Vec<(String, Option<usize>)>, Error> {
        // A row ID has its own time.
        let spans = assemble(self, row_id, TimeSpan { from: 0, to: 0 })?.spans;
        Ok(spans.iter().map(|span| (span.row.id().to_string(), span.parent.map(|(at, _)| at))).collect())
    }
}
