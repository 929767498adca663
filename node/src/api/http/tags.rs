//! Endpoints for static host tags and services.

use axum::{Router, extract::rejection::JsonRejection, http::StatusCode, response::Response, routing::get};
use metaflow_actors::metadata::overrides::{Change, OverrideError, Overrides};
use serde::Serialize;

use super::{
    Services,
    api::{failure, json as answer},
};
use crate::cluster::fleet::{Fleet, MissingNode};

#[derive(Serialize)]
struct ChangeResponse {
    /// Nodes that will receive the change later.
    missing: Vec<MissingNode>,
}

pub(super) fn routes() -> Router<Services> {
    Router::new().route("/v1/tags", get(all).post(change))
}

async fn all(fleet: Fleet) -> Response {
    answer(StatusCode::OK, &fleet.registry.documents().read(Overrides::from_settings))
}

async fn change(fleet: Fleet, request: Result<axum::Json<Change>, JsonRejection>) -> Response {
    let change = match request {
        Ok(request) => request.0,
        Err(rejection) => return failure(rejection.status(), "INVALID_PARAMETERS", &rejection.body_text()),
    };
    match fleet.change_overrides(change).await {
        Ok(missing) => answer(StatusCode::OK, &ChangeResponse { missing }),
        Err(refusal) => {
            let (status, name) = match &refusal {
                OverrideError::Invalid(_) => (StatusCode::BAD_REQUEST, "INVALID_PARAMETERS"),
                OverrideError::Unknown(_) => (StatusCode::NOT_FOUND, "NOT_FOUND"),
                OverrideError::Documents(_) => (StatusCode::SERVICE_UNAVAILABLE, "SERVER_ERROR"),
            };
            failure(status, name, &refusal.to_string())
        }
    }
}
