//! What other nodes ask: ids for names that this node owns, what it knows of partitions of the dictionary,
//! and what an operator asked them that concerns this one.
//!
//! Bound: a message's size, names and entries of one call. What is malformed is refused or counted, and
//! changes nothing.

use axum::Router;
use metaflow_actors::dictionary::{self, Dictionary, Unnamed};
use metaflow_wire::{
    CompareRequest, CompareResponse, DictionaryEntry, ForwardRequest, ForwardResponse, InspectRequest,
    InspectResponse, LearnRequest, LearnResponse, NameIdsRequest, NameIdsResponse, PingRequest, PingResponse,
    node_service_server::NodeService,
};
use tonic::{Request, Response, Status};

use super::FromNode;
use crate::{
    http,
    inspect::{self, Arguments, Failure, Topic},
    node::Parts,
};

/// Serves other nodes.
pub(crate) struct Nodes {
    pub(crate) dictionary: Dictionary,
    /// What else is known of this node; none where there is a dictionary alone.
    pub(crate) parts: Option<Parts>,
    /// What this node answers over HTTP.
    pub(crate) pages: Router,
}

#[tonic::async_trait]
impl NodeService for Nodes {
    async fn name_ids(&self, request: Request<NameIdsRequest>) -> Result<Response<NameIdsResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        self.work(move |dictionary| name_ids(dictionary, &request)).await.map(Response::new)
    }

    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<CompareResponse>, Status> {
        FromNode::require(&request)?;
        let request = request.into_inner();
        self.work(move |dictionary| dictionary.compare(&request).map_err(unavailable))
            .await
            .map(Response::new)
    }

    async fn learn(&self, request: Request<LearnRequest>) -> Result<Response<LearnResponse>, Status> {
        FromNode::require(&request)?;
        let LearnRequest { entries } = request.into_inner();
        self.work(move |dictionary| learn(dictionary, entries)).await?;
        Ok(Response::new(LearnResponse {}))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        FromNode::require(&request)?;
        let InspectRequest { topic, arguments } = request.into_inner();
        let parts = self.parts.as_ref().ok_or_else(|| Status::unavailable("nothing is known here"))?;
        let topic = Topic::from_name(&topic).ok_or_else(|| Status::unimplemented("no such question"))?;
        let arguments = Arguments::new(arguments);
        let answer = inspect::answer(parts, topic, &arguments).await.map_err(|failure| match failure {
            Failure::Wrong(reason) => Status::invalid_argument(reason),
            Failure::Unavailable(reason) => Status::unavailable(reason),
        })?;
        let json = serde_json::to_vec(&answer).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(InspectResponse { json }))
    }

    async fn ping(&self, request: Request<PingRequest>) -> Result<Response<PingResponse>, Status> {
        FromNode::require(&request)?;
        let node_id = self.parts.as_ref().map_or(0, |parts| parts.config().node_id);
        Ok(Response::new(PingResponse { node_id: node_id.into() }))
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardResponse>, Status> {
        FromNode::require(&request)?;
        let answer = http::answer_forwarded(self.pages.clone(), request.into_inner()).await;
        answer.map(Response::new).map_err(Status::out_of_range)
    }
}

impl Nodes {
    /// Runs what blocks for the disk.
    async fn work<T: Send + 'static>(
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
    dictionary.name(request).map_err(|unnamed| match unnamed {
        Unnamed::Many | Unnamed::Kind => Status::invalid_argument(unnamed.to_string()),
        Unnamed::Dictionary(error) => unavailable(error),
    })
}

fn learn(dictionary: &Dictionary, entries: Vec<DictionaryEntry>) -> Result<(), Status> {
    let learned = dictionary.take(entries).map_err(unavailable)?;
    if learned.conflicts > 0 || learned.malformed > 0 {
        tracing::warn!(?learned, "another node told entries that cannot be right");
    }
    Ok(())
}
