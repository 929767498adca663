//! Endpoints for static host tags and services.

use axum::{
    Router,
    extract::rejection::JsonRejection,
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_actors::metadata::overrides::{self, OverrideError};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::tags::{Change, ChangeResponse};

use crate::api::http::{
    Services,
    api::{failure, json},
};
use crate::cluster::fleet::Fleet;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::TAGS.path, get(all)).route(v1::CHANGE_TAGS.path, post(change))
}

async fn all(fleet: Fleet) -> Response {
    json(StatusCode::OK, &overrides::from_settings(&fleet.dictionary.records().settings().borrow()))
}

async fn change(fleet: Fleet, request: Result<axum::Json<Change>, JsonRejection>) -> Response {
    let change = match request {
        Ok(request) => request.0,
        Err(rejection) => {
            return failure(rejection.status(), OptStatus::InvalidParameters, &rejection.body_text());
        }
    };
    match fleet.change_overrides(change).await {
        Ok(missing) => json(StatusCode::OK, &ChangeResponse { missing }),
        Err(refusal) => {
            let (status, name) = match &refusal {
                OverrideError::Invalid(_) => (StatusCode::BAD_REQUEST, OptStatus::InvalidParameters),
                OverrideError::Unknown(_) => (StatusCode::NOT_FOUND, OptStatus::NotFound),
                OverrideError::Documents(_) => (StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError),
            };
            failure(status, name, &refusal.to_string())
        }
    }
}
