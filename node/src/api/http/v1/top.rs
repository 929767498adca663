//! The endpoint behind `metaflow top`: recent statistics of the active services.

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
    let top = api::with_querier(&services, async |querier: Querier<Store>| {
        let Top { services: listed, seconds, notes } =
            Box::pin(querier.top(seconds, until, clock::seconds())).await?;
        let freshness = querier.freshness();
        let delays = api::delays(&services, &freshness);
        let mut warnings = freshness.warnings;
        warnings.extend(notes.into_iter().chain(delays));
        Ok((listed, seconds, Some(Vec::from_iter(warnings).join("; ")).filter(|it| !it.is_empty())))
    });
    match top.await {
        Ok(((services, seconds, warning), partial)) => {
            api::json(StatusCode::OK, &TopResponse { seconds, services, warning, partial })
        }
        Err(response) => response,
    }
}
