//! The router's state, and the extractors with which each handler takes its part of it.

use std::sync::Arc;

use axum::{
    extract::{FromRef, FromRequestParts},
    http::{StatusCode, request::Parts},
    response::Response,
};
use metaflow_actors::{querier::Querier, store::Store};
use metaflow_api::OptStatus;

use super::{Authorizer, Quotas, api::failure};
use crate::alerts::Alerts;
use crate::api::receivers::Receivers;
use crate::backup;
use crate::cluster::client::ClusterClient;
use crate::cluster::fleet::Fleet;
use crate::inspect::Inspector;
use crate::lifecycle::{Deferred, Lifecycle};
use crate::monitoring::metrics::Metrics;

#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) backups: Deferred<backup::Backups>,
    pub(crate) store: Deferred<Store>,
    pub(crate) cluster: ClusterClient,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) fleet: Deferred<Fleet>,
    pub(crate) querier: Deferred<Querier<Store>>,
    pub(crate) receivers: Deferred<Arc<Receivers>>,
    pub(crate) quotas: Quotas,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) guard: Authorizer,
}

/// Lets handlers extract these fields with `State`.
macro_rules! substates {
    ($($field:ident: $type:ty),*) => {$(
        impl FromRef<Services> for $type {
            fn from_ref(services: &Services) -> Self {
                services.$field.clone()
            }
        }
    )*};
}

substates!(
    cluster: ClusterClient,
    inspector: Arc<Inspector>,
    lifecycle: Arc<Lifecycle>,
    metrics: Arc<Metrics>
);

/// Responds with 503 until startup is complete.
impl FromRequestParts<Services> for Fleet {
    type Rejection = Response;

    async fn from_request_parts(_: &mut Parts, services: &Services) -> Result<Self, Response> {
        services.fleet.get().cloned().ok_or_else(starting)
    }
}

impl FromRequestParts<Services> for Store {
    type Rejection = Response;

    async fn from_request_parts(_: &mut Parts, services: &Services) -> Result<Self, Response> {
        services.store.get().cloned().ok_or_else(starting)
    }
}

fn starting() -> Response {
    failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, "the node is starting")
}
