//! ClickHouse's HTTP interface, read-only and over MetaFlow's tables.
//!
//! Statements take the same way as all others, through the compiler and the querier. Only `POST` runs one:
//! browsers name the origin of every such request, so that no other site can have one sent.

use axum::{
    Router,
    body::Bytes,
    extract::{FromRequest as _, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
    routing::post,
};
use metaflow_actors::querier;
use metaflow_query::{Export, Format, language::Parameters};
use tokio::time::timeout;

use crate::api::http::{RECEIVE_TIMEOUT, Services, api, caller};
use crate::api::receivers::credentials;
use crate::monitoring::metrics::QueryOutcome;

pub(crate) const PATH: &str = "/";

/// The parameters that are read.
const KNOWN: &str = "query database default_format session_timezone skip_unavailable_shards password";
/// Parameters and settings that do not change a result. All others are refused.
const IGNORED: &str = "user query_id quota_key session_id session_timeout session_check wait_end_of_query \
    buffer_size client_protocol_version enable_http_compression send_progress_in_http_headers readonly \
    http_headers_progress_interval_ms cancel_http_readonly_queries_on_client_close max_execution_time \
    max_threads max_block_size max_memory_usage log_comment output_format_arrow_string_as_string";

/// ClickHouse's number and name of an error.
type Code = (u16, &'static str);
const BAD_ARGUMENTS: Code = (36, "BAD_ARGUMENTS");
const UNAVAILABLE: Code = (279, "ALL_CONNECTION_TRIES_FAILED");

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(PATH, post(serve))
}

/// Middleware that precedes authorization, and presents a client's password as its token.
pub(crate) async fn adapt(mut request: Request, next: Next) -> Response {
    if request.uri().path() != PATH {
        return next.run(request).await;
    }
    let parameters = Parameters::parse(b"", request.uri().query().unwrap_or_default());
    if request.method() == Method::POST {
        let own = text(request.headers(), "x-clickhouse-key").or_else(|| parameters.get("password"));
        let standard = || text(request.headers(), "authorization").and_then(credentials::standard);
        let token = own.map(str::to_owned).or_else(standard).filter(|token| !token.is_empty());
        if let Some(Ok(bearer)) = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))) {
            request.headers_mut().insert(header::AUTHORIZATION, bearer);
        }
    } else if parameters.get("query").is_some() {
        // The client would otherwise take the UI for a result.
        return exception(StatusCode::METHOD_NOT_ALLOWED, BAD_ARGUMENTS, "send queries with POST");
    }
    next.run(request).await
}

async fn serve(State(services): State<Services>, request: Request) -> Response {
    let parameters = Parameters::parse(b"", request.uri().query().unwrap_or_default());
    let export = match read(&parameters, request).await {
        Ok(export) => export,
        Err(problem) => {
            services.metrics.refused_request();
            return exception(StatusCode::BAD_REQUEST, BAD_ARGUMENTS, &problem);
        }
    };
    caller::set_description(&export.sql);
    match api::run_export(&services, refused, export).await {
        // Drivers show neither headers nor the status.
        Ok((_, Some(partial))) if parameters.get("skip_unavailable_shards") != Some("1") => {
            let message = format!("{}; set skip_unavailable_shards=1 to accept that", partial.message);
            exception(StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE, &message)
        }
        Ok((exported, partial)) => {
            let zone = parameters.get("session_timezone").unwrap_or("UTC");
            let headers = [("x-clickhouse-format", exported.format.name), ("x-clickhouse-timezone", zone)];
            (StatusCode::OK, headers, api::file(exported, partial)).into_response()
        }
        Err(response) => response,
    }
}

async fn read(parameters: &Parameters, request: Request) -> Result<Export, String> {
    let (headers, mut values) = (request.headers().clone(), vec![]);
    for (name, value) in form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()) {
        if let Some(name) = name.strip_prefix("param_") {
            values.push((name.to_owned(), value.into_owned()));
        } else if !KNOWN.split(' ').chain(IGNORED.split(' ')).any(|known| known == name) {
            return Err(format!("the setting {name:.80} is not supported; remove it"));
        }
    }
    let is_form = text(&headers, "content-type").is_some_and(|kind| kind.starts_with("multipart/"));
    let body = timeout(RECEIVE_TIMEOUT, Bytes::from_request(request, &())).await;
    let body = body.ok().and_then(Result::ok).ok_or("the body is too large, truncated or too slow")?;
    let body =
        str::from_utf8(&body).ok().filter(|_| !is_form && !headers.contains_key(header::CONTENT_ENCODING));
    let body = body.ok_or("the body must be a read-only statement in plain text, not a form or data")?;
    let either = |parameter, header| parameters.get(parameter).or_else(|| text(&headers, header));
    let format =
        either("default_format", "x-clickhouse-format").map_or(Ok(Format::TAB_SEPARATED), Format::named);
    Ok(Export {
        sql: parameters.get("query").map_or_else(|| body.to_owned(), |start| format!("{start}\n{body}")),
        database: either("database", "x-clickhouse-database").map(str::to_owned),
        timezone: parameters.get("session_timezone").map(str::to_owned),
        format: format.map_err(|error| error.to_string())?,
        parameters: values,
    })
}

fn refused(error: &querier::Error) -> (QueryOutcome, Response) {
    let (outcome, status, _) = api::classify(error);
    let code = match outcome {
        QueryOutcome::Refused => (80, "INCORRECT_QUERY"),
        QueryOutcome::TooLarge => (396, "TOO_MANY_ROWS_OR_BYTES"),
        QueryOutcome::Busy => (202, "TOO_MANY_SIMULTANEOUS_QUERIES"),
        QueryOutcome::TimedOut => (159, "TIMEOUT_EXCEEDED"),
        _ => (1002, "UNKNOWN_EXCEPTION"),
    };
    // Drivers repeat a query on status 504.
    let status = if outcome == QueryOutcome::TimedOut { StatusCode::REQUEST_TIMEOUT } else { status };
    (outcome, exception(status, code, &error.to_string()))
}

fn exception(status: StatusCode, (number, name): Code, message: &str) -> Response {
    let body = format!("Code: {number}. DB::Exception: {message}. ({name})\n");
    (status, [("x-clickhouse-exception-code", number.to_string())], body).into_response()
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().filter(|text| !text.is_empty())
}
