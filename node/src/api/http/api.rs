//! The JSON API: DeepFlow-compatible SQL queries, agents and status.
//!
//! A response's `OPT_STATUS` is SUCCESS or an error code that matches the HTTP status. On failure,
//! `DESCRIPTION` gives the error's position and a hint. On success, it holds notes on how to interpret the
//! result.

use std::{sync::Arc, time::Instant};

use axum::{
    body::Bytes,
    extract::{
        Form, FromRequest, Query, Request, State,
        rejection::{BytesRejection, FormRejection},
    },
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use metaflow_actors::{
    querier::{self, Querier, Rows, export::Exported},
    store::{Store, regions::MissingShards},
};
use metaflow_api::query::{ColumnSchema, LabelType, Partial, QueryRequest, QueryResponse, ResultSet};
use metaflow_api::{ErrorResponse, OptStatus};
use metaflow_query::{ColumnKind, Export, Format, ROWS_DEFAULT};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{RECEIVE_TIMEOUT, Services, caller, caveats::Caveats, quotas};
use crate::clock;
use crate::cluster::client::ClusterClient;
use crate::inspect::Inspector;
use crate::monitoring::metrics::QueryOutcome;

pub(super) async fn query_get(
    State(services): State<Services>,
    headers: HeaderMap,
    params: Query<QueryRequest>,
) -> Response {
    response(&services, params.0, accepted_format(&headers)).await
}

pub(super) async fn query_post(State(services): State<Services>, request: Request) -> Response {
    let accepted = accepted_format(request.headers());
    let params = match tokio::time::timeout(RECEIVE_TIMEOUT, read(request)).await {
        Ok(Ok(params)) => params,
        Ok(Err(refused)) => {
            services.metrics.refused_request();
            return refused;
        }
        Err(_) => {
            services.metrics.refused_request();
            return failure(
                StatusCode::REQUEST_TIMEOUT,
                OptStatus::InvalidParameters,
                "timed out reading the request body",
            );
        }
    };
    response(&services, params, accepted).await
}

/// Parses the request body as a form or a JSON object.
async fn read(request: Request) -> std::result::Result<QueryRequest, Response> {
    let refuse = |text: &str| failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, text);
    let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if content_type.is_some_and(|value| value.starts_with("application/json")) {
        let body = Bytes::from_request(request, &()).await.map_err(too_large)?;
        return serde_json::from_slice(&body)
            .map_err(|error| refuse(&format!("expected a body like {{\"db\":..., \"sql\":...}}: {error}")));
    }
    match Form::<QueryRequest>::from_request(request, &()).await {
        Ok(Form(params)) => Ok(params),
        Err(FormRejection::InvalidFormContentType(_)) => {
            Err(refuse("send a form: curl -d db=flow_metrics --data-urlencode 'sql=SHOW TABLES' ..."))
        }
        Err(FormRejection::BytesRejection(rejection)) => Err(too_large(rejection)),
        Err(rejection) => Err(refuse(&format!("invalid form: {}", rejection.body_text()))),
    }
}

fn too_large(rejection: BytesRejection) -> Response {
    failure(rejection.status(), OptStatus::InvalidParameters, "the body is too large or was truncated")
}

/// The file format that the client lists first.
fn accepted_format(headers: &HeaderMap) -> Option<Format> {
    match headers.get(header::ACCEPT)?.to_str().ok()?.split([',', ';']).next()?.trim() {
        "text/csv" => Some(Format::CSV),
        "application/vnd.apache.parquet" | "application/x-parquet" => Some(Format::PARQUET),
        _ => None,
    }
}

async fn export(services: &Services, params: QueryRequest, format: Format) -> Response {
    let [database, timezone] = [params.db, params.timezone].map(|it| Some(it).filter(|it| !it.is_empty()));
    let export = Export { sql: params.sql, database, timezone, format, parameters: vec![] };
    match run_export(services, refused, export).await {
        Ok((exported, partial)) => file(exported, partial),
        Err(response) => response,
    }
}

/// Exports a result with the same notes that it would have as JSON.
pub(super) async fn run_export(
    services: &Services,
    refused: fn(&querier::Error) -> (QueryOutcome, Response),
    export: Export,
) -> Result<(Exported, Option<Partial>), Response> {
    let run = async |querier: Querier<Store>| querier::export::run(&querier, export, clock::seconds()).await;
    let (mut exported, caveats) = with_caveats(services, refused, run).await?;
    exported.notes.extend(caveats.delays());
    Ok((exported, caveats.partial))
}

/// A response with an exported result, whose notes are headers.
pub(super) fn file(Exported { format, content, notes }: Exported, partial: Option<Partial>) -> Response {
    let headers = [(header::CONTENT_TYPE, format.content_type), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    mark_partial((headers, content).into_response(), partial, notes)
}

/// Like [`add_note_headers`], and marks a partial result with status 206, as Tempo does.
pub(super) fn mark_partial(
    mut response: Response,
    partial: Option<Partial>,
    notes: impl IntoIterator<Item = String>,
) -> Response {
    if partial.is_some() {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    add_note_headers(response, partial, notes)
}

/// For a format that has no place for them, adds headers with the notes and the regions that a result lacks.
pub(super) fn add_note_headers(
    mut response: Response,
    partial: Option<Partial>,
    notes: impl IntoIterator<Item = String>,
) -> Response {
    let all = partial.iter().map(|partial| partial.message.clone()).chain(notes);
    for note in all.flat_map(HeaderValue::try_from) {
        response.headers_mut().append("metaflow-note", note);
    }
    if let Some(Ok(regions)) = partial.map(|it| HeaderValue::try_from(it.missing_regions.join(","))) {
        response.headers_mut().insert("metaflow-missing-regions", regions);
    }
    response
}

async fn response(services: &Services, params: QueryRequest, accepted: Option<Format>) -> Response {
    if params.sql.trim().is_empty() {
        services.metrics.refused_request();
        return failure(
            StatusCode::BAD_REQUEST,
            OptStatus::InvalidParameters,
            "the parameter sql is missing",
        );
    }
    let format = match params.format.to_ascii_lowercase().as_str() {
        "" => accepted,
        "json" => None,
        "csv" => Some(Format::CSV),
        "parquet" => Some(Format::PARQUET),
        _ => {
            let text = "the parameter format must be json, csv or parquet";
            return failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, text);
        }
    };
    if let Some(format) = format {
        return export(services, params, format).await;
    }
    let request = metaflow_query::Request {
        database: Some(params.db.as_str()).filter(|name| !name.is_empty()),
        now_seconds: clock::seconds(),
        timezone: Some(params.timezone.as_str()).filter(|name| !name.is_empty()),
        is_distributed: false,
    };
    match with_caveats(services, refused, |querier| result_set(querier, &params.sql, &request)).await {
        Ok(((result, notes), caveats)) => {
            // Clients that do not know `partial` may still show the description.
            let warning = caveats.partial.iter().map(|partial| partial.message.clone());
            let notes: Vec<_> = warning.chain(notes).chain(caveats.delays()).collect();
            let Caveats { partial, counted_until, provisional_since, .. } = caveats;
            let (opt_status, description) = (OptStatus::Success, notes.join("; "));
            json(
                StatusCode::OK,
                &QueryResponse { opt_status, description, result, partial, counted_until, provisional_since },
            )
        }
        Err(response) => response,
    }
}

/// Like [`with_caveats`], for a response that has no notes. The caller must pass on that it is partial.
pub(super) async fn with_querier<T, F: Future<Output = Result<T, querier::Error>>>(
    services: &Services,
    query: impl FnOnce(Querier<Store>) -> F,
) -> Result<(T, Option<Partial>), Response> {
    with_querier_or(services, refused, query).await
}

/// Like [`with_querier`], for an API with its own errors, which `refused` converts.
pub(super) async fn with_querier_or<T, E, F: Future<Output = Result<T, E>>>(
    services: &Services,
    refused: fn(&E) -> (QueryOutcome, Response),
    query: impl FnOnce(Querier<Store>) -> F,
) -> Result<(T, Option<Partial>), Response> {
    with_caveats(services, refused, query).await.map(|(value, caveats)| (value, caveats.into_partial()))
}

/// Runs a query, records its outcome and latency, and has `refused` convert an error to a response.
pub(super) async fn with_caveats<T, E, F: Future<Output = Result<T, E>>>(
    services: &Services,
    refused: fn(&E) -> (QueryOutcome, Response),
    query: impl FnOnce(Querier<Store>) -> F,
) -> Result<(T, Caveats), Response> {
    let started = Instant::now();
    let Some((querier, components)) = services.querier.get().zip(services.inspector.components.get()) else {
        return Err(failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, "the node is starting"));
    };
    let missing = MissingShards::default();
    let querier = querier.admit(caller::principal(), &caller::description()).recording(&missing);
    let (outcome, result) = match Box::pin(query(querier.clone())).await {
        Ok(value) => {
            let (view, topology) = (services.cluster.view(), components.store.topology());
            (
                QueryOutcome::Answered,
                Ok((value, Caveats::new(&view, &topology, &components.fleet, &missing, querier.freshness()))),
            )
        }
        Err(error) => match refused(&error) {
            (QueryOutcome::Busy, response) => {
                services.metrics.quotas.record(&caller::principal(), "queries");
                (QueryOutcome::Busy, Err(quotas::retryable(response)))
            }
            (outcome, response) => (outcome, Err(response)),
        },
    };
    services.metrics.query(outcome, started.elapsed());
    result
}

/// Collects all rows before responding, because the status precedes them. Rows are not decoded, so numbers
/// reach the client exactly as ClickHouse wrote them.
async fn result_set(
    querier: Querier<Store>,
    sql: &str,
    request: &metaflow_query::Request<'_>,
) -> Result<(ResultSet<Box<RawValue>>, Vec<String>), querier::Error> {
    let mut rows: Rows<Box<RawValue>> = querier.query(sql, request).await?;
    let values = rows.collect().await?;
    if values.len() as u64 == ROWS_DEFAULT {
        rows.notes.push(format!("there may be more than these {ROWS_DEFAULT} rows: set a higher LIMIT"));
    }
    let columns = rows.columns.iter().map(|column| column.name.clone()).collect();
    let schemas = rows
        .columns
        .iter()
        .map(|column| ColumnSchema {
            r#type: u8::from(column.kind == ColumnKind::Metric),
            label_type: match column.kind {
                ColumnKind::Tag => LabelType::Tag,
                ColumnKind::Time => LabelType::Time,
                ColumnKind::Metric => LabelType::Metric,
            },
            value_type: column.value_type.to_string(),
            unit: column.unit.to_string(),
            pre_as: String::new(),
        })
        .collect();
    Ok((ResultSet { columns, values, schemas }, rows.notes))
}

pub(super) fn refused(error: &querier::Error) -> (QueryOutcome, Response) {
    let (outcome, status, name) = classify(error);
    (outcome, failure(status, name, &error.to_string()))
}

/// An error's outcome, HTTP status and `OPT_STATUS`. Logs the error if it is not the client's fault.
pub(super) fn classify(error: &querier::Error) -> (QueryOutcome, StatusCode, OptStatus) {
    use querier::Error;
    let (outcome, status, name) = match error {
        Error::Refused(_) | Error::InvalidTraceSeed(_) | Error::Killed => {
            (QueryOutcome::Refused, StatusCode::BAD_REQUEST, OptStatus::InvalidParameters)
        }
        Error::TooLarge(_) => {
            (QueryOutcome::TooLarge, StatusCode::UNPROCESSABLE_ENTITY, OptStatus::InvalidParameters)
        }
        Error::Busy { .. } | Error::Suspended { .. } => {
            (QueryOutcome::Busy, StatusCode::TOO_MANY_REQUESTS, OptStatus::ServerError)
        }
        Error::TimedOut(_) => (QueryOutcome::TimedOut, StatusCode::GATEWAY_TIMEOUT, OptStatus::ServerError),
        Error::Unavailable(_) => {
            (QueryOutcome::Failed, StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError)
        }
        Error::Store(_) => (QueryOutcome::Failed, StatusCode::INTERNAL_SERVER_ERROR, OptStatus::ServerError),
    };
    if outcome == QueryOutcome::Failed {
        tracing::warn!(%error, "query failed");
    }
    (outcome, status, name)
}

pub(super) fn failure(status: StatusCode, opt_status: OptStatus, description: &str) -> Response {
    json(status, &ErrorResponse { opt_status, description: description.to_owned() })
}

pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_vec(value) {
        Ok(body) => (status, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => {
            tracing::error!(%error, "failed to serialize response as JSON");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

pub(super) async fn agents(State(inspector): State<Arc<Inspector>>) -> Response {
    match inspector.agents().await {
        Ok(agents) => json(StatusCode::OK, &agents),
        Err(reason) => failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, &reason),
    }
}

pub(super) async fn members(State(cluster): State<ClusterClient>) -> Response {
    let view = cluster.view();
    json(StatusCode::OK, &view.report(Instant::now()))
}

pub(super) async fn status(State(inspector): State<Arc<Inspector>>) -> Response {
    json(StatusCode::OK, &inspector.status().await)
}
