//! Node-to-node RPCs: ID allocation for tag values that this node owns, replication and lookups, and
//! forwarded operator requests.
//!
//! Message size and the number of values and entries per call are limited. Malformed input is rejected or
//! counted, and has no effect.

use std::sync::Arc;

use axum::Router;
use metaflow_actors::metadata::dictionary::{self, Dictionary, NameIdsError};
use metaflow_wire::{
    CompareRequest, CompareResponse, ForwardRequest, ForwardResponse, InspectRequest, InspectResponse,
    LearnRequest, LearnResponse, LookupRequest, LookupResponse, NameIdsRequest, NameIdsResponse, PingRequest,
    PingResponse, node_service_server::NodeService,
};
use tonic::{Request, Response, Status};

use crate::api::http;
use crate::auth::cluster_secret::FromNode;
use crate::inspect::{InspectError, Inspector, Topic};

/// The node service for other nodes.
pub(crate) struct PeerService {
    pub(crate) dictionary: Dictionary,
    /// `None` if only a dictionary is served.
    pub(crate) inspector: Option<Arc<Inspector>>,
    /// This node's HTTP routes.
    pub(crate) http_routes: Router,
}

#[tonic::async_trait]
impl NodeService for PeerService {
    async fn name_ids(&self, request: Request<NameIdsRequest>) -> Result<Response<NameIdsResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        self.run_blocking(move |dictionary| name_ids(dictionary, &request)).await.map(Response::new)
    }

    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<CompareResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        self.run_blocking(move |dictionary| dictionary.compare(&request).map_err(unavailable))
            .await
            .map(Response::new)
    }

    async fn learn(&self, request: Request<LearnRequest>) -> Result<Response<LearnResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        self.run_blocking(move |dictionary| learn(dictionary, request)).await?;
        Ok(Response::new(LearnResponse {}))
    }

    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        let serve = move |dictionary: &Dictionary| {
            dictionary.records().serve_lookup(&request).map_err(|error| unavailable(error.into()))
        };
        self.run_blocking(serve).await.map(Response::new)
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        FromNode::require(&request)?;
        let InspectRequest { topic } = request.into_inner();
        let inspector = self
            .inspector
            .as_ref()
            .ok_or_else(|| Status::unavailable("this node does not support inspection"))?;
        let topic: Topic =
            serde_json::from_str(&topic).map_err(|_| Status::unimplemented("unknown inspection topic"))?;
        let response = inspector.response(&topic).await.map_err(|failure| match failure {
            InspectError::Invalid(reason) => Status::invalid_argument(reason),
            InspectError::Unavailable(reason) => Status::unavailable(reason),
        })?;
        let json = serde_json::to_vec(&response).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(InspectResponse { json }))
    }

    async fn ping(&self, request: Request<PingRequest>) -> Result<Response<PingResponse>, Status> {
        FromNode::require(&request)?;
        let node_id = self.inspector.as_ref().map_or(0, |inspector| inspector.config.node_id);
        Ok(Response::new(PingResponse { node_id: node_id.into() }))
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardResponse>, Status> {
        FromNode::require(&request)?;
        let response = http::handle_forwarded(self.http_routes.clone(), request.into_inner()).await;
        response.map(Response::new).map_err(Status::out_of_range)
    }
}

impl PeerService {
    /// Runs blocking disk work on the blocking pool.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Dictionary) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let dictionary = self.dictionary.clone();
        tokio::task::spawn_blocking(move || work(&dictionary))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn unavailable(error: dictionary::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn name_ids(dictionary: &Dictionary, request: &NameIdsRequest) -> Result<NameIdsResponse, Status> {
    dictionary.name(request).map_err(|error| match error {
        NameIdsError::TooMany | NameIdsError::UnknownKind => Status::invalid_argument(error.to_string()),
        NameIdsError::Dictionary(error) => unavailable(error),
    })
}

fn learn(dictionary: &Dictionary, request: LearnRequest) -> Result<(), Status> {
    let learned = dictionary.receive(request).map_err(unavailable)?;
    if learned.conflicts > 0 || learned.malformed > 0 {
        tracing::warn!(?learned, "another node sent conflicting or malformed dictionary entries");
    }
    Ok(())
}
