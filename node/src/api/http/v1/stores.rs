//! Lists and changes the store's servers. See [`crate::cluster::stores`].

use axum::{
    Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use metaflow_actors::store::{Error, Store};
use metaflow_api::stores::{AddStore, DrainStore, ReplaceStore, StoreChanged};
use metaflow_api::{OptStatus, endpoints as v1};

use super::admin::{rejected, server_error};
use crate::api::http::Services;
use crate::api::http::api::{failure, json};
use crate::cluster::{fleet::Fleet, stores::members};

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::STORES.path, get(list).post(add))
        .route(v1::DRAIN_STORE.path, post(drain))
        .route(v1::REPLACE_STORE.path, post(replace))
}

async fn list(store: Store) -> Response {
    json(StatusCode::OK, &members::list(&store).await)
}

async fn add(store: Store, request: Result<Json<AddStore>, JsonRejection>) -> Result<Response, Response> {
    let Json(request) = request.map_err(rejected)?;
    Ok(respond(members::add(&store, request).await))
}

async fn drain(
    State(services): State<Services>,
    store: Store,
    fleet: Fleet,
    request: Result<Json<DrainStore>, JsonRejection>,
) -> Result<Response, Response> {
    let (Json(request), view) = (request.map_err(rejected)?, services.cluster.view());
    Ok(respond(members::drain(&store, &fleet, &view, request).await))
}

async fn replace(
    store: Store,
    request: Result<Json<ReplaceStore>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(request) = request.map_err(rejected)?;
    Ok(respond(members::replace(&store, request).await))
}

fn respond(result: Result<String, Error>) -> Response {
    match result {
        Ok(message) => json(StatusCode::OK, &StoreChanged { message }),
        Err(Error::Setup(reason)) => failure(StatusCode::CONFLICT, OptStatus::Unsafe, &reason),
        Err(error) => {
            server_error(&format!("the change is not recorded yet, but this node keeps trying: {error}"))
        }
    }
}
