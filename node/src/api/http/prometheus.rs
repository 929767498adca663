//! The Prometheus HTTP API under `/prometheus`. `metaflow_promql` implements it; this module runs that on a
//! blocking thread, connects it to the querier, and stops it on a timeout or disconnect.

use std::{cell::Cell, sync::Arc, time::Duration};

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
use metaflow_promql::{
    Error,
    api::{Parameters, Reply, error_body, handle},
    store::{Backend, Each, SampleRow},
};
use metaflow_query::Selection;
use serde::de::DeserializeOwned;
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{RECEIVE_TIMEOUT, Services, api};
use crate::clock;
use crate::telemetry::metrics::QueryOutcome;

/// All endpoints below this path are read-only.
pub(super) const PREFIX: &str = "/prometheus/api/v1/";

/// Requests that are evaluated at a time, each on a thread and with its own memory limit. Others wait.
const EVALUATING_MAX: usize = 4;

/// Limits the number of concurrent evaluations.
#[derive(Clone)]
pub(crate) struct Evaluators(Arc<Semaphore>);

/// Why a request failed.
enum Failure {
    Language(Error),
    Querier(querier::Error),
    UnknownEndpoint,
}

/// The querier as a blocking backend.
struct Blocking {
    querier: Querier<Store>,
    runtime: Handle,
    canceled: CancellationToken,
    /// Why the querier interrupted the evaluation.
    error: Cell<Option<querier::Error>>,
}

impl Default for Evaluators {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(EVALUATING_MAX)))
    }
}

pub(super) fn routes() -> Router<Services> {
    Router::new().route(&format!("{PREFIX}{{*endpoint}}"), get(serve).post(serve))
}

async fn serve(State(services): State<Services>, Path(endpoint): Path<String>, request: Request) -> Response {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let refuse = |status, message| {
        services.metrics.refused_request();
        json(status, error_body("bad_data", message))
    };
    let parameters = match timeout(RECEIVE_TIMEOUT, Bytes::from_request(request, &())).await {
        Ok(Ok(body)) => Parameters::parse(&body, &query),
        Ok(Err(rejection)) => return refuse(rejection.status(), "the body is too large or was truncated"),
        Err(_) => return refuse(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    };
    let run = |querier| evaluate(&services, querier, endpoint, parameters);
    match api::with_querier_or(&services, refused, run).await {
        Ok((mut reply, partial)) => {
            reply.notes.warnings.extend(partial.map(|partial| partial.message));
            json(StatusCode::OK, reply.into_body())
        }
        Err(response) => response,
    }
}

async fn evaluate(
    services: &Services,
    querier: Querier<Store>,
    endpoint: String,
    parameters: Parameters,
) -> Result<Reply, Failure> {
    let requested = parameters.timeout().map_err(Failure::Language)?;
    let limit = requested.unwrap_or(Duration::MAX).min(services.diagnostics.config.query.timeout);
    let (runtime, canceled) = (Handle::current(), CancellationToken::new());
    // A disconnect drops this future.
    let _cancel_on_drop = canceled.clone().drop_guard();
    let work = async {
        let permit = Arc::clone(&services.evaluators.0).acquire_owned().await;
        let thread = spawn_blocking(move || {
            // Held here, because the thread outlives a canceled request until it notices.
            let _permit = permit;
            let backend = Blocking { querier, runtime, canceled, error: Cell::new(None) };
            let now_ms = i64::try_from(clock::milliseconds()).unwrap_or(i64::MAX);
            let result = handle(&endpoint, &parameters, &backend, now_ms).ok_or(Failure::UnknownEndpoint)?;
            result.map_err(|error| backend.error.take().map_or(Failure::Language(error), Failure::Querier))
        });
        thread.await
    };
    match timeout(limit, work).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => {
            Err(Failure::Querier(querier::Error::Unavailable(format!("failed to evaluate: {error}"))))
        }
        Err(_) => Err(Failure::Querier(querier::Error::TimedOut(limit))),
    }
}

/// Uses Prometheus' statuses where it has one, because Grafana shows the message only for those.
fn refused(failure: &Failure) -> (QueryOutcome, Response) {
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
        (_, QueryOutcome::TimedOut) => (StatusCode::SERVICE_UNAVAILABLE, "timeout"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
    };
    (outcome, json(status, error_body(kind, &message)))
}

fn json(status: StatusCode, body: Vec<u8>) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

impl Blocking {
    fn select<R: DeserializeOwned>(&self, selection: Selection, each: Each<'_, R>) -> Result<(), Error> {
        let interrupt = |error| {
            self.error.set(Some(error));
            Error::Interrupted
        };
        let read = async {
            let mut rows = self.querier.select::<R>(selection, clock::seconds()).await.map_err(interrupt)?;
            while let Some(row) = rows.next().await.map_err(interrupt)? {
                each(row)?;
            }
            Ok(())
        };
        self.runtime.block_on(self.canceled.run_until_cancelled(read)).unwrap_or(Err(Error::Interrupted))
    }
}

impl Backend for Blocking {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<serde_json::Value>>) -> Result<(), Error> {
        self.select(selection, each)
    }

    fn samples(&self, selection: Selection, each: Each<'_, SampleRow>) -> Result<(), Error> {
        self.select(selection, each)
    }

    fn check_canceled(&self) -> Result<(), Error> {
        if self.canceled.is_cancelled() { Err(Error::Interrupted) } else { Ok(()) }
    }

    fn retention(&self) -> metaflow_schema::retention::Retention {
        self.querier.retention()
    }
}
