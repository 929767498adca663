//! The endpoints behind `metaflow diagnose`, the UI's first screen and the markers on its charts.

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_api::OptStatus;
use metaflow_api::diagnosis::{ChangesRequest, Diagnosis, DiagnosisRequest, ServiceChanges};
use metaflow_api::endpoints as v1;

use crate::api::http::{Services, api};
use crate::clock;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::DIAGNOSIS.path, get(diagnosis)).route(v1::CHANGES.path, get(changes))
}

async fn diagnosis(
    State(services): State<Services>,
    request: Result<Query<DiagnosisRequest>, QueryRejection>,
) -> Response {
    let request = match request {
        Ok(Query(request)) => request,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    if let Some(zone) = request.timezone.as_ref().filter(|zone| !metaflow_query::is_timezone(zone)) {
        return refuse(&services, &format!("{zone:?} is not an IANA time zone, such as Europe/Berlin"));
    }
    let now = clock::seconds();
    let diagnosis = api::with_querier(&services, |querier| async move {
        let mut diagnosis = querier.diagnose(&request, now).await?;
        diagnosis.notes.extend(querier.freshness().overlap);
        Ok(diagnosis)
    });
    match diagnosis.await {
        Ok((diagnosis, partial)) => api::json(StatusCode::OK, &Diagnosis { partial, ..diagnosis }),
        Err(response) => response,
    }
}

async fn changes(
    State(services): State<Services>,
    request: Result<Query<ChangesRequest>, QueryRejection>,
) -> Response {
    let request = match request {
        Ok(Query(request)) => request,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    let now = clock::seconds();
    if request.from.is_some_and(|from| from > request.to.unwrap_or(now)) {
        return refuse(&services, "the parameter from must not be later than to");
    }
    match api::with_querier(&services, |querier| async move { querier.changes(&request, now).await }).await {
        Ok((changes, partial)) => api::json(StatusCode::OK, &ServiceChanges { partial, ..changes }),
        Err(response) => response,
    }
}

pub(super) fn refuse(services: &Services, text: &str) -> Response {
    services.metrics.refused_request();
    api::failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, text)
}
