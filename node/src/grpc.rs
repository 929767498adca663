//! The gRPC server: agents say who they are (`Sync`) and send rows (`Ingest`).
//!
//! Bound: connections, streams of a connection and of an agent, bytes of a message; messages wait at the
//! socket until the memory budget has room for them (`message_memory`). On a stop, streams take nothing new
//! and end when what they brought is acknowledged.

mod caller;
mod connection;
mod deadline;
pub(crate) mod fleet;
mod ingest;
mod message_memory;
pub(crate) mod nodes;
mod proofs;
mod secret;
mod sessions;
mod sync;
mod unread;

use std::sync::Arc;

use futures::stream::BoxStream;
use metaflow_actors::{
    controller::Controller, dictionary::Dictionary, groups::Registry, ingester::Ingester, memory::Memory,
};
use metaflow_wire::{
    Batch, MESSAGE_BYTES_MAX, SyncRequest,
    agent_service_server::{AgentService, AgentServiceServer},
    fleet_service_server::FleetServiceServer,
    node_service_server::NodeServiceServer,
};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::{Request, Response, Status, Streaming, service::Routes};

use crate::{
    connections::Door,
    fleet::Fleet,
    metrics::Ingest,
    node::Guides,
    tokens::{Grant, Refusal, Scope, SharedTokens},
};
use caller::Caller;
pub(crate) use ingest::Streams;
use message_memory::{Admitted, Gated};
pub(crate) use proofs::Proofs;
pub(crate) use secret::{FromNode, Purpose, Secret};
pub(crate) use sessions::{Moves, Named, Sessions};

/// What the services call; all streams share it.
pub(crate) struct Agents {
    pub(crate) controller: Controller,
    pub(crate) dictionary: Dictionary,
    pub(crate) ingester: Ingester,
    pub(crate) memory: Memory,
    pub(crate) metrics: Ingest,
    pub(crate) stop: Stop,
    pub(crate) streams: Arc<Streams>,
    pub(crate) sessions: Sessions,
    pub(crate) guides: Guides,
    pub(crate) registry: Registry,
    pub(crate) proofs: Proofs,
    /// Agents must show one with the scope `ingest`. None: who can connect is an agent.
    pub(crate) tokens: Option<SharedTokens>,
}

/// The two steps of a stop.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stop {
    /// Nothing new is taken.
    pub(crate) taking: CancellationToken,
    /// Streams end; acknowledgements that are there are sent.
    pub(crate) serving: CancellationToken,
}

/// Serves until `stop.serving`, then until every stream has ended.
pub(crate) async fn serve(
    listener: TcpListener,
    agents: Agents,
    fleet: Fleet,
    nodes: nodes::Nodes,
    door: Door,
    secret: Option<Secret>,
) {
    let stop = agents.stop.serving.clone();
    let _credit =
        AbortOnDropHandle::new(tokio::spawn(Arc::clone(&agents.streams).share(agents.ingester.clone())));
    connection::serve(listener, routes(agents, fleet, nodes), door, secret, stop).await;
}

/// All services, each at its path.
fn routes(agents: Agents, fleet: Fleet, nodes: nodes::Nodes) -> Routes {
    let fleet = fleet::Service { fleet, stop: agents.stop.serving.clone() };
    let fleet = FleetServiceServer::new(fleet)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let nodes = NodeServiceServer::new(nodes)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let intake = agents.memory.intake.clone();
    let agents = AgentServiceServer::new(Service(Arc::new(agents)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    Routes::new(Gated::new(agents, intake)).add_service(nodes).add_service(fleet).prepare()
}

struct Service(Arc<Agents>);

#[tonic::async_trait]
impl AgentService for Service {
    type SyncStream = sync::Answers;
    type IngestStream = ingest::Answers;

    async fn sync(
        &self,
        request: Request<Streaming<SyncRequest>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let grant = self.0.let_in(&request)?;
        let (admitted, caller) = (admitted(&request)?, Caller::of(&request)?);
        let answers = sync::answers(Arc::clone(&self.0), request.into_inner(), admitted, caller);
        Ok(Response::new(until_revoked(answers, grant)))
    }

    async fn ingest(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::IngestStream>, Status> {
        let grant = self.0.let_in(&request)?;
        let (admitted, caller) = (admitted(&request)?, Caller::of(&request)?);
        let answers = ingest::answers(Arc::clone(&self.0), request.into_inner(), admitted, caller);
        Ok(Response::new(until_revoked(answers, grant)))
    }
}

/// Ends a call when its token is revoked. The stream of answers also reads the requests, so both stop.
fn until_revoked<T: 'static>(
    answers: BoxStream<'static, Result<T, Status>>,
    grant: Option<Grant>,
) -> BoxStream<'static, Result<T, Status>> {
    let Some(grant) = grant else { return answers };
    Box::pin(grant.limit(answers, || {
        Status::unauthenticated("the agent's token was revoked: write a valid one into its token_file")
    }))
}

fn admitted<T>(request: &Request<T>) -> Result<Admitted, Status> {
    let admitted = request.extensions().get().cloned();
    admitted.ok_or_else(|| Status::internal("the stream did not pass the gate"))
}

impl Agents {
    /// Lets an agent begin a stream, or not.
    fn let_in<T>(&self, request: &Request<T>) -> Result<Option<Grant>, Status> {
        if self.stop.taking.is_cancelled() {
            return Err(Status::unavailable("the node is stopping"));
        }
        let Some(tokens) = &self.tokens else { return Ok(None) };
        let shown = request.metadata().get("authorization").map(|value| value.as_encoded_bytes());
        tokens.authorize(shown, Scope::Ingest).map(Some).map_err(|refusal| {
            self.metrics.reject(refusal.name());
            let what = match refusal {
                Refusal::NoToken => "the agent shows no token",
                Refusal::UnknownToken => "the token of the agent is not known here",
                Refusal::Scope => "the token of the agent does not have the scope ingest",
            };
            Status::unauthenticated(format!(
                "{what}: make one with `metaflow ctl token create --scope ingest`, write it into a file, and \
                 set token_file in the configuration of the agent"
            ))
        })
    }
}
