//! Lists and acknowledges lost data. See [`crate::cluster::losses`].

use axum::{
    Json, Router,
    extract::rejection::JsonRejection,
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_api::losses::{AcknowledgeLoss, LossAcknowledged};
use metaflow_api::{OptStatus, endpoints as v1};

use super::admin::{rejected, server_error};
use crate::api::http::Services;
use crate::api::http::api::{failure, json};
use crate::cluster::{fleet::Fleet, losses::LossError};

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::LOSSES.path, get(list)).route(v1::ACKNOWLEDGE_LOSS.path, post(acknowledge))
}

async fn list(fleet: Fleet) -> Response {
    json(StatusCode::OK, &fleet.losses())
}

async fn acknowledge(
    fleet: Fleet,
    request: Result<Json<AcknowledgeLoss>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(AcknowledgeLoss { id }) = request.map_err(rejected)?;
    let missing = fleet.acknowledge_loss(id).await.map_err(|error| match error {
        LossError::Unknown(_) => failure(StatusCode::NOT_FOUND, OptStatus::NotFound, &error.to_string()),
        LossError::Settings(_) | LossError::Failed(_) => server_error(&error.to_string()),
    })?;
    Ok(json(StatusCode::OK, &LossAcknowledged { missing }))
}
