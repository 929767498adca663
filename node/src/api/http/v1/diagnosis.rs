//! The endpoints behind `metaflow diagnose`, the UI's first screen and the markers on its charts.

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::{
    querier::{Querier, diagnosis},
    store::Store,
};
use metaflow_api::OptStatus;
use metaflow_api::diagnosis::{ChangesRequest, Diagnosis, DiagnosisRequest, ServiceChanges};
use metaflow_api::endpoints as v1;
use metaflow_diagnosis::{Context, DeploymentHistory, Detector, Round, incident};
use metaflow_schema::names::is_named;

use crate::api::http::{Services, api};
use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::history::History;

/// A time that a client takes for the present.
const RECENT_SECONDS: u32 = 30;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::DIAGNOSIS.path, get(diagnosis)).route(v1::CHANGES.path, get(changes))
}

async fn diagnosis(
    State(services): State<Services>,
    fleet: Fleet,
    request: Result<Query<DiagnosisRequest>, QueryRejection>,
) -> Response {
    let DiagnosisRequest { service, time, timezone, stored } = match request {
        Ok(Query(request)) => request,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    if let Err(text) = check_zone(timezone.as_deref()) {
        return refuse(&services, &text);
    }
    let (now, wanted) = (clock::seconds(), service.as_deref().filter(|name| !name.is_empty()));
    let time = time.unwrap_or(now).min(now);
    let read = History::of(&fleet).run(move |history| Ok((history.context(time)?, history.status()?)));
    let (context, status) = match read.await {
        Ok(both) => both,
        Err(error) => return unavailable(&error),
    };
    let mut diagnosis = if stored && status.is_current(now) && time + RECENT_SECONDS >= now {
        let mut diagnosis = incident::diagnosis(&context.incidents, time);
        diagnosis.services.extend(status.silent);
        Diagnosis { notes: status.notes, ..diagnosis }
    } else {
        match examine(&services, &context, (time, now), wanted).await {
            Ok(diagnosis) => diagnosis,
            Err(response) => return response,
        }
    };
    if let Some(name) = wanted {
        diagnosis.services.retain(|it| is_named(&it.service, name));
        diagnosis.findings.retain(|it| it.affected.iter().chain([&it.service]).any(|it| is_named(it, name)));
    }
    if let Some(zone) = &timezone {
        diagnosis.findings.iter_mut().for_each(|finding| metaflow_diagnosis::localize(finding, zone));
    }
    api::json(StatusCode::OK, &diagnosis)
}

/// Runs a round of the detector, which stores nothing. Where its rows have expired, the incidents stand in.
async fn examine(
    services: &Services,
    context: &Context,
    (time, now): (u32, u32),
    wanted: Option<&str>,
) -> Result<Diagnosis, Response> {
    let run = |querier: Querier<Store>| async move {
        Detector::default().examine(&diagnosis::source(&querier, now), context, (time, now), wanted).await
    };
    let (Round { mut diagnosis, .. }, caveats) = api::with_caveats(services, api::refused, run).await?;
    diagnosis.notes.extend(caveats.store_lag.into_iter().chain(caveats.warnings));
    incident::link(&mut diagnosis.findings, &context.incidents);
    if diagnosis.services.is_empty() {
        diagnosis = Diagnosis { notes: diagnosis.notes, ..incident::diagnosis(&context.incidents, time) };
    }
    Ok(Diagnosis { partial: caveats.partial, ..diagnosis })
}

async fn changes(
    State(services): State<Services>,
    fleet: Fleet,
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
    let (time, service) = (metaflow_diagnosis::changes_range(&request, now), request.service.clone());
    let read = History::of(&fleet).run(move |history| {
        let all = history.deployments(&time);
        let own = all.filter(|it| !it.as_ref().is_ok_and(|it| !is_named(&it.service, &service)));
        let deployments = own.collect::<Result<_, _>>()?;
        Ok(DeploymentHistory { deployments, unchecked: history.status()?.unchecked(&time, now) })
    });
    let history = match read.await {
        Ok(history) => history,
        Err(error) => return unavailable(&error),
    };
    let run = |querier: Querier<Store>| async move {
        metaflow_diagnosis::changes(&diagnosis::source(&querier, now), &request, &history, now).await
    };
    match api::with_querier(&services, run).await {
        Ok((changes, partial)) => api::json(StatusCode::OK, &ServiceChanges { partial, ..changes }),
        Err(response) => response,
    }
}

pub(super) fn refuse(services: &Services, text: &str) -> Response {
    services.metrics.refused_request();
    api::failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, text)
}

pub(super) fn unavailable(text: &str) -> Response {
    api::failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, text)
}

pub(super) fn check_zone(zone: Option<&str>) -> Result<(), String> {
    let unknown = zone.filter(|zone| !metaflow_query::is_timezone(zone));
    unknown.map_or(Ok(()), |zone| Err(format!("{zone:?} is not an IANA time zone, such as Europe/Berlin")))
}
