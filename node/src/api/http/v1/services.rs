//! The endpoints behind Services, a service's page, the map and Overview.

use axum::{
    Router,
    extract::{FromRequestParts, Query},
    http::{StatusCode, request::Parts},
    response::Response,
    routing::get,
};
use metaflow_actors::{
    querier::{Error, Querier, pages::Pages},
    store::Store,
};
use metaflow_api::common::PageRequest;
use metaflow_api::services::{DetailsParams, MapParams, Page, ServiceParams, TrafficParams};
use metaflow_api::{NoParams, endpoints as v1};
use serde::{Serialize, de::DeserializeOwned};

use super::diagnosis::refuse;
use crate::api::http::{Services, api};
use crate::clock;

/// A request for a page, and the endpoint's own parameters.
struct Call<P>(Responder, P);

struct Responder {
    services: Services,
    request: PageRequest,
}

pub(crate) fn routes() -> Router<Services> {
    Router::new()
        .route(v1::SERVICES.path, get(list))
        .route(v1::ACTIVE_SERVICES.path, get(active))
        .route(v1::MAP.path, get(map))
        .route(v1::SERVICE_TRAFFIC.path, get(traffic))
        .route(v1::SERVICE_DETAILS.path, get(details))
        .route(v1::SERVICE_TAGS.path, get(tags))
        .route(v1::SERVICE_NETWORK.path, get(network))
}

async fn list(Call(responder, _): Call<NoParams>) -> Response {
    responder.respond(Pages::services).await
}

async fn active(Call(responder, _): Call<NoParams>) -> Response {
    responder.respond(Pages::active_services).await
}

async fn map(Call(responder, params): Call<MapParams>) -> Response {
    responder.respond(|pages| pages.map(&params.group)).await
}

async fn traffic(Call(responder, params): Call<TrafficParams>) -> Response {
    responder.respond(|pages| pages.traffic(&params)).await
}

async fn details(Call(responder, params): Call<DetailsParams>) -> Response {
    responder.respond(|pages| pages.details(&params.name, params.by)).await
}

async fn tags(Call(responder, params): Call<ServiceParams>) -> Response {
    responder.respond(|pages| pages.tags(&params.name)).await
}

async fn network(Call(responder, params): Call<ServiceParams>) -> Response {
    responder.respond(|pages| pages.network(&params.name)).await
}

impl<P: DeserializeOwned> FromRequestParts<Services> for Call<P> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, services: &Services) -> Result<Self, Response> {
        match (Query::try_from_uri(&parts.uri), Query::try_from_uri(&parts.uri)) {
            (Ok(Query(request)), Ok(Query(params))) => {
                Ok(Self(Responder { services: services.clone(), request }, params))
            }
            (Err(rejection), _) | (_, Err(rejection)) => Err(refuse(services, &rejection.body_text())),
        }
    }
}

impl Responder {
    async fn respond<T: Serialize, F: Future<Output = Result<Page<T>, Error>>>(
        self,
        read: impl FnOnce(Pages<Store>) -> F,
    ) -> Response {
        let Self { services, request } = self;
        let run = move |querier: Querier<Store>| async move {
            Box::pin(read(Pages::new(&querier, &request, clock::seconds()).await?)).await
        };
        match api::with_caveats(&services, api::refused, run).await {
            Ok((mut page, caveats)) => {
                page.caveats = caveats.into_api(page.caveats.notes);
                api::json(StatusCode::OK, &page)
            }
            Err(response) => response,
        }
    }
}
