//! Node-to-node RPCs about agents: agent lists and observed requests.

use std::pin::Pin;

use futures::{Stream, StreamExt as _};
use metaflow_wire::{
    ListAgentsRequest, ListAgentsResponse, ObserveRequest, ObserveResponse,
    fleet_service_server::FleetService,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::auth::cluster_secret::FromNode;
use crate::cluster::fleet::{AGENTS_PER_MESSAGE, Fleet};
use crate::cluster::live_requests::filter_from_wire;

/// The fleet service for other nodes.
pub(crate) struct Service {
    pub(crate) fleet: Fleet,
    /// Ends long-lived streams.
    pub(crate) stop: CancellationToken,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl FleetService for Service {
    type ListAgentsStream = ResponseStream<ListAgentsResponse>;
    type ObserveStream = ResponseStream<ObserveResponse>;

    async fn list_agents(
        &self,
        request: Request<ListAgentsRequest>,
    ) -> Result<Response<Self::ListAgentsStream>, Status> {
        FromNode::require(&request)?;
        let agents = self.fleet.local_agents().await?;
        let parts: Vec<_> = agents
            .chunks(AGENTS_PER_MESSAGE)
            .map(|agents| Ok(ListAgentsResponse { agents: agents.to_vec(), refused: String::new() }))
            .chain([Ok(ListAgentsResponse { agents: vec![], refused: self.fleet.local_refusals() })])
            .collect();
        Ok(Response::new(Box::pin(futures::stream::iter(parts))))
    }

    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        FromNode::require(&request)?;
        let calls = self.fleet.local_requests(filter_from_wire(request.into_inner()))?;
        let stop = self.stop.clone().cancelled_owned();
        let calls = ReceiverStream::new(calls).map(Ok).take_until(stop);
        Ok(Response::new(Box::pin(calls)))
    }
}
