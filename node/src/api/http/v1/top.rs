//! The endpoint behind `metaflow top`: recent statistics of the active services.

use std::collections::BTreeSet;

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_actors::{
    querier::{Querier, top::Top},
    store::Store,
};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{TopRequest, TopResponse};

use crate::api::http::{Services, api};
use crate::clock;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::TOP.path, get(top))
}

async fn top(
    State(services): State<Services>,
    request: Result<Query<TopRequest>, QueryRejection>,
) -> Response {
    let (seconds, until) = match request {
        Ok(Query(TopRequest { seconds, until })) if (1..=TopRequest::SECONDS_MAX).contains(&seconds) => {
            (seconds, until)
        }
        _ => {
            services.metrics.refused_request();
            let text = format!(
                "the parameter seconds must be an integer from 1 to {}, and until a Unix time",
                TopRequest::SECONDS_MAX
            );
            return api::failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, &text);
        }
    };
    let run = async |querier: Querier<Store>| Box::pin(querier.top(seconds, until, clock::seconds())).await;
    match api::with_caveats(&services, api::refused, run).await {
        Ok((Top { services, seconds, notes }, caveats)) => {
            let mut warnings = BTreeSet::from_iter(notes.into_iter().chain(caveats.delays()));
            warnings.extend(caveats.warnings);
            let warning = Some(Vec::from_iter(warnings).join("; ")).filter(|it| !it.is_empty());
            api::json(StatusCode::OK, &TopResponse { seconds, services, warning, partial: caveats.partial })
        }
        Err(response) => response,
    }
}
