//! The endpoint behind `metaflow top`: recent statistics of the active services.

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::{
    querier::{
        Querier,
        pages::top::{self, Top},
    },
    store::Store,
};
use metaflow_api::OptStatus;
use metaflow_api::common::Caveats;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{TopRequest, TopResponse};

use crate::api::http::{Services, api};
use crate::clock;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::TOP.path, get(respond))
}

async fn respond(
    State(services): State<Services>,
    request: Result<Query<TopRequest>, QueryRejection>,
) -> Response {
    let request = match request {
        Ok(Query(request)) if (1..=TopRequest::SECONDS_MAX).contains(&request.seconds) => request,
        _ => {
            services.metrics.refused_request();
            let text = format!(
                "the parameter seconds must be an integer from 1 to {}, and until a Unix time",
                TopRequest::SECONDS_MAX
            );
            return api::failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, &text);
        }
    };
    let run = async |querier: Querier<Store>| Box::pin(top::read(&querier, &request, clock::seconds())).await;
    match api::with_caveats(&services, api::refused, run).await {
        Ok((Top { services, seconds, until, notes }, caveats)) => {
            let Caveats { notes, partial, provisional_since, counted_until: _ } = caveats.into_api(notes);
            let warning = (!notes.is_empty()).then(|| notes.join("; "));
            let counted_until = Some(until);
            let top = TopResponse { seconds, counted_until, provisional_since, services, warning, partial };
            api::json(StatusCode::OK, &top)
        }
        Err(response) => response,
    }
}
