//! The endpoint behind `metaflow top`: recent statistics of the active services.

use axum::{
    Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{TopRequest, TopResponse};
use metaflow_schema::tables::APPLICATION_MAP_1S;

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
    let top = api::with_querier(&services, |querier| async move {
        let now = clock::seconds();
        let services = Box::pin(querier.top(seconds, until, now)).await?;
        // `until` is the last second.
        let end = i64::from(until.unwrap_or(now)) + 1;
        let start = end - i64::from(seconds);
        let is_rounded = (start % 60 != 0 || end % 60 != 0)
            && start < querier.retention().first_second(&APPLICATION_MAP_1S, now.into());
        let rounding = is_rounded.then(|| "the range is rounded to the minutes that start in it".to_owned());
        let freshness = querier.freshness();
        Ok((services, freshness.overlap.or(rounding).or(freshness.late)))
    });
    match top.await {
        Ok(((services, warning), partial)) => {
            api::json(StatusCode::OK, &TopResponse { seconds, services, warning, partial })
        }
        Err(response) => response,
    }
}
