//! Endpoints for service level objectives, which are replicated settings.

use axum::{
    Json, Router,
    extract::{
        Query, State,
        rejection::{JsonRejection, QueryRejection},
    },
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_actors::metadata::records::{revisions, settings::Error as SettingsError};
use metaflow_actors::{
    querier::{Querier, diagnosis},
    store::Store,
};
use metaflow_api::alerts::ChangeResponse;
use metaflow_api::objectives::{Objective, ObjectiveChange, ObjectivePreview, Objectives, ObjectivesRequest};
use metaflow_api::{OptStatus, endpoints as v1};
use metaflow_diagnosis::objectives::{self, Book};

use super::diagnosis::{refuse, unavailable};
use crate::api::http::{Services, api};
use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::history::History;
use crate::monitoring::events::Kind;

#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
    #[error(transparent)]
    Settings(#[from] SettingsError),
}

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::OBJECTIVES.path, get(show).post(change))
        .route(v1::PREVIEW_OBJECTIVE.path, post(preview))
}

async fn show(
    State(services): State<Services>,
    fleet: Fleet,
    request: Result<Query<ObjectivesRequest>, QueryRejection>,
) -> Response {
    let service = match request {
        Ok(Query(request)) => request.service.filter(|name| !name.is_empty()),
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    let (book, now) = (History::of(&fleet).objectives(), clock::seconds());
    let run = |querier: Querier<Store>| async move {
        objectives::status(&diagnosis::source(&querier, now), &book, service.as_deref(), now).await
    };
    match api::with_querier(&services, run).await {
        Ok((mut objectives, partial)) => {
            let settings = fleet.dictionary.records().settings();
            objectives.notes.extend(revisions::all_overwritten(&settings.borrow(), objectives::SETTING_KEY));
            api::json(StatusCode::OK, &Objectives { partial, ..objectives })
        }
        Err(response) => response,
    }
}

async fn preview(
    State(services): State<Services>,
    request: Result<Json<Objective>, JsonRejection>,
) -> Response {
    let objective = match request.map_err(|it| it.body_text()).and_then(|Json(it)| objectives::validate(&it))
    {
        Ok(objective) if objective.service.is_empty() => {
            return refuse(&services, "a preview needs a service");
        }
        Ok(objective) => objective,
        Err(text) => return refuse(&services, &text),
    };
    let now = clock::seconds();
    let run = |querier: Querier<Store>| async move {
        objectives::preview(&diagnosis::source(&querier, now), &objective, now).await
    };
    match api::with_querier(&services, run).await {
        Ok((preview, partial)) => api::json(StatusCode::OK, &ObjectivePreview { partial, ..preview }),
        Err(response) => response,
    }
}

async fn change(
    State(services): State<Services>,
    fleet: Fleet,
    request: Result<Json<ObjectiveChange>, JsonRejection>,
) -> Response {
    let change = match request {
        Ok(Json(change)) => change,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    let records = fleet.dictionary.records().clone();
    let work = move || {
        let mut summary = vec![];
        let written = records.update_settings(|settings| {
            let book = Book::new(settings);
            if let Some(conflict) = book.conflict(&change) {
                return Err(ChangeError::Conflict(conflict));
            }
            let (write, text) = book.plan(&change).map_err(ChangeError::Invalid)?;
            summary.push(text);
            Ok([records.revise(settings, &write, &mut summary), vec![write]].concat())
        });
        written.map(|written| (written, summary))
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok((written, summary))) => {
            fleet.events.record(Kind::Config, "objectives", summary.join("; "));
            let missing = fleet.peers.broadcast(written).await;
            api::json(StatusCode::OK, &ChangeResponse { summary, warnings: vec![], missing })
        }
        Ok(Err(ChangeError::Invalid(text))) => refuse(&services, &text),
        Ok(Err(ChangeError::Conflict(text))) => api::failure(StatusCode::CONFLICT, OptStatus::Unsafe, &text),
        Ok(Err(error)) => unavailable(&error.to_string()),
        Err(error) => unavailable(&error.to_string()),
    }
}
