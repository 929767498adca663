//! The Prometheus HTTP API under `/prometheus`. `metaflow_promql` implements it; this module runs that on a
//! blocking thread, connects it to the querier, and stops it on a timeout or disconnect. LogQL and
//! TraceQL, which build on that crate, run the same way.

use std::{cell::Cell, time::Duration};

use axum::{
    Router,
    body::Bytes,
    extract::{FromRequest as _, Path, Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use metaflow_actors::{
    querier::{self, Querier},
    store::Store,
};
use metaflow_alerts::settings::{self, Settings};
use metaflow_intake_server::TENANT_HEADER;
use metaflow_promql::api::{error_body, handle};
use metaflow_query::Selection;
use metaflow_query::language::{Backend, Block, Each, Error, Parameters, Read, Regex};
use tokio::{runtime::Handle, sync::watch, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::api::http::{RECEIVE_TIMEOUT, Services, api, caller, caveats::Caveats};
use crate::clock;
use crate::monitoring::metrics::QueryOutcome;

/// All endpoints below this path are read-only.
pub(crate) const PREFIX: &str = "/prometheus/api/v1/";

/// Why a request failed.
pub(crate) enum Failure {
    Language(Error),
    Querier(querier::Error),
    UnknownEndpoint,
}

impl From<querier::Error> for Failure {
    fn from(error: querier::Error) -> Self {
        Self::Querier(error)
    }
}

/// The querier as a blocking backend.
pub(crate) struct Blocking {
    querier: Querier<Store>,
    settings: Option<watch::Receiver<Settings>>,
    runtime: Handle,
    canceled: CancellationToken,
    /// Why the querier interrupted the evaluation.
    error: Cell<Option<querier::Error>>,
}

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(&format!("{PREFIX}{{*endpoint}}"), get(serve).post(serve))
}

async fn serve(State(services): State<Services>, Path(endpoint): Path<String>, request: Request) -> Response {
    let parameters = match read_parameters(&services, request).await {
        Ok(parameters) => parameters,
        Err((status, message)) => return json(status, error_body("bad_data", message)),
    };
    let run = async |querier: Querier<Store>| {
        let requested = parameters.timeout().map_err(Failure::Language)?;
        let work = move |backend: &Blocking| {
            let now_ms = i64::try_from(clock::milliseconds()).unwrap_or(i64::MAX);
            handle(&endpoint, &parameters, backend, now_ms)
        };
        evaluate(&services, querier, requested, work).await
    };
    match api::with_caveats(&services, refused, run).await {
        Ok((mut reply, Caveats { partial, store_lag, late, warnings, .. })) => {
            reply.notes.infos.extend(late);
            reply.notes.warnings.extend(store_lag.into_iter().chain(warnings));
            reply.notes.warnings.extend(partial.map(|partial| partial.message));
            json(StatusCode::OK, reply.into_body())
        }
        Err(response) => response,
    }
}

/// Reads the query string, the form body and the tenants.
pub(crate) async fn read_parameters(
    services: &Services,
    request: Request,
) -> Result<Parameters, (StatusCode, &'static str)> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let tenant = tenant(&request);
    let refusal = match timeout(RECEIVE_TIMEOUT, Bytes::from_request(request, &())).await {
        Ok(Ok(body)) => {
            let parameters = Parameters::parse(&body, &query).with(Parameters::TENANT, &tenant);
            parameters
                .get("query")
                .or_else(|| parameters.get("q"))
                .into_iter()
                .for_each(caller::set_description);
            return Ok(parameters);
        }
        Ok(Err(rejection)) => (rejection.status(), "the body is too large or was truncated"),
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    };
    services.metrics.refused_request();
    Err(refusal)
}

pub(super) fn tenant(request: &Request) -> String {
    let header = request.headers().get(TENANT_HEADER);
    header.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
}

/// Runs `serve` on a blocking thread, for at most the `requested` time. It returns `None` for an unknown
/// endpoint.
pub(crate) async fn evaluate<T: Send + 'static>(
    services: &Services,
    querier: Querier<Store>,
    requested: Option<Duration>,
    serve: impl FnOnce(&Blocking) -> Option<Result<T, Error>> + Send + 'static,
) -> Result<T, Failure> {
    let limit = requested.unwrap_or(Duration::MAX).min(services.inspector.config.query.timeout);
    let (runtime, canceled) = (Handle::current(), CancellationToken::new());
    // A disconnect drops this future.
    let _cancel_on_drop = canceled.clone().drop_guard();
    let ticket = querier.ticket();
    let settings = services.fleet.require().ok().map(|fleet| fleet.dictionary.records().settings());
    let work = async {
        let permit = querier.evaluator().await?;
        let thread = spawn_blocking(move || {
            // Held here, because the thread outlives a canceled request until it notices.
            let _permit = permit;
            let backend = Blocking { querier, settings, runtime, canceled, error: Cell::new(None) };
            let result = Regex::with_budget(Regex::QUERY_BUDGET_BYTES, || serve(&backend));
            let result = result.ok_or(Failure::UnknownEndpoint)?;
            result.map_err(|error| backend.error.take().map_or(Failure::Language(error), Failure::Querier))
        });
        ticket
            .until_killed(thread)
            .await?
            .map_err(|error| querier::Error::Unavailable(format!("failed to evaluate: {error}")))
    };
    timeout(limit, work).await.unwrap_or(Err(querier::Error::TimedOut(limit))).map_err(Failure::Querier)?
}

fn refused(failure: &Failure) -> (QueryOutcome, Response) {
    let (outcome, status, kind, message) = classify(failure);
    (outcome, json(status, error_body(kind, &message)))
}

/// Like [`refused`], for Loki's and Tempo's APIs, whose errors are plain text.
pub(crate) fn refused_as_text(failure: &Failure) -> (QueryOutcome, Response) {
    let (outcome, status, _, message) = classify(failure);
    (outcome, (status, message).into_response())
}

/// A failure's outcome, status, error type and message. Uses Prometheus' statuses where it has one, because
/// Grafana shows the message only for those.
pub(crate) fn classify(failure: &Failure) -> (QueryOutcome, StatusCode, &'static str, String) {
    let (outcome, message) = match failure {
        Failure::Language(error @ Error::TooLarge(_)) => (QueryOutcome::TooLarge, error.to_string()),
        Failure::Language(error) => (QueryOutcome::Refused, error.to_string()),
        Failure::Querier(error) => (api::classify(error).0, error.to_string()),
        Failure::UnknownEndpoint => (QueryOutcome::Refused, "this endpoint is not supported".to_owned()),
    };
    let (status, kind) = match (failure, outcome) {
        (Failure::UnknownEndpoint, _) => (StatusCode::NOT_FOUND, "not_found"),
        (Failure::Language(Error::Invalid(_)), _) => (StatusCode::BAD_REQUEST, "bad_data"),
        (_, QueryOutcome::Refused | QueryOutcome::TooLarge) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "execution")
        }
        (_, QueryOutcome::Busy) => (StatusCode::TOO_MANY_REQUESTS, "unavailable"),
        (_, QueryOutcome::TimedOut) => (StatusCode::SERVICE_UNAVAILABLE, "timeout"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
    };
    (outcome, status, kind, message)
}

pub(crate) fn json(status: StatusCode, body: Vec<u8>) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

impl Blocking {
    /// Blocks on a call of the querier.
    pub(crate) fn call<T>(
        &self,
        call: impl AsyncFnOnce(&Querier<Store>) -> Result<T, querier::Error>,
    ) -> Result<T, Error> {
        let result = self.runtime.block_on(self.canceled.run_until_cancelled(call(&self.querier)));
        result.ok_or(Error::Interrupted)?.map_err(|error| self.interrupt(error))
    }

    fn interrupt(&self, error: querier::Error) -> Error {
        self.error.set(Some(error));
        Error::Interrupted
    }

    fn block_on(&self, read: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        self.runtime.block_on(self.canceled.run_until_cancelled(read)).unwrap_or(Err(Error::Interrupted))
    }
}

impl Backend for Blocking {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<serde_json::Value>>) -> Result<(), Error> {
        let interrupt = |error| self.interrupt(error);
        self.block_on(async {
            let mut rows = self.querier.select(selection, clock::seconds()).await.map_err(interrupt)?;
            while let Some(row) = rows.next().await.map_err(interrupt)? {
                each(row)?;
            }
            Ok(())
        })
    }

    fn blocks(&self, read: Read, each: Each<'_, Block>) -> Result<(), Error> {
        let interrupt = |error| self.interrupt(error);
        self.block_on(async {
            let mut blocks =
                querier::blocks::read(&self.querier, read, clock::seconds()).await.map_err(interrupt)?;
            while let Some(block) = blocks.next().await.map_err(interrupt)? {
                each(block)?;
            }
            Ok(())
        })
    }

    fn check_canceled(&self) -> Result<(), Error> {
        if self.canceled.is_cancelled() { Err(Error::Interrupted) } else { Ok(()) }
    }

    fn retention(&self) -> metaflow_schema::retention::Retention {
        self.querier.retention()
    }

    fn is_recorded(&self, metric: &str) -> bool {
        self.settings.as_ref().is_some_and(|it| settings::records_own_data(&it.borrow(), metric))
    }
}
