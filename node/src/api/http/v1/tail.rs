//! The endpoint behind `metaflow logs --follow` and the UI's live tail of logs and spans.

use axum::{
    Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::post,
};
use metaflow_api::endpoints as v1;
use metaflow_api::tail::{TailRequest, TailResponse};

use super::diagnosis::refuse;
use crate::api::http::{Services, api};
use crate::clock;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::TAIL.path, post(tail))
}

async fn tail(
    State(services): State<Services>,
    request: Result<Json<TailRequest>, JsonRejection>,
) -> Response {
    let request = match request {
        Ok(Json(request)) => request,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    let now_ms = clock::cluster_milliseconds();
    match api::with_querier(&services, |querier| async move { querier.tail_sql(&request, now_ms).await })
        .await
    {
        Ok((response, partial)) => api::json(StatusCode::OK, &TailResponse { partial, ..response }),
        Err(response) => response,
    }
}
