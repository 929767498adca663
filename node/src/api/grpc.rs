//! The gRPC server, where agents identify themselves (`Sync`) and send rows (`Ingest`). It also serves OTLP
//! and SkyWalking (`receivers`).
//!
//! It limits connections, streams per connection and per agent, and message size. Messages wait at the socket
//! until the memory budget has capacity for them (`message_memory`). On shutdown, streams accept nothing new
//! and end once their batches are acknowledged.

mod caller;
mod connection;
mod deadline;
pub(crate) mod fleet;
mod ingest;
mod message_memory;
pub(crate) mod nodes;
mod plugins;
mod proofs;
mod receivers;
mod stalled;
mod sync;

use std::sync::Arc;

use futures::{StreamExt as _, stream::BoxStream};
use metaflow_actors::controller::Controller;
use metaflow_actors::controller::groups::Registry;
use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::dictionary::Dictionary;
use metaflow_actors::runtime::memory::Memory;
use metaflow_api::admin::Scope;
use metaflow_quota::Principal;
use metaflow_wire::{
    Batch, MESSAGE_BYTES_MAX, SyncRequest,
    agent_service_server::{AgentService, AgentServiceServer},
    fleet_service_server::FleetServiceServer,
    node_service_server::NodeServiceServer,
};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::{Code, Request, Response, Status, Streaming, service::Routes};

use crate::api::connections::ListenerSettings;
use crate::api::receivers::{Receivers, SenderAddress};
use crate::auth::cluster_secret::Secret;
use crate::auth::tokens::{AuthError, Grant, SharedTokens};
use crate::cluster::agent_sessions::Sessions;
use crate::cluster::fleet::Fleet;
use crate::cluster::placement::PlacementWatch;
use crate::monitoring::metrics::Ingest;
use caller::Caller;
pub(crate) use ingest::Streams;
use message_memory::{Gated, MessagePermit};
pub(crate) use plugins::PluginPacer;
pub(crate) use proofs::Proofs;

/// State shared by all agent streams.
pub(crate) struct AgentContext {
    pub(crate) controller: Controller,
    pub(crate) dictionary: Dictionary,
    pub(crate) ingester: Ingester,
    pub(crate) memory: Memory,
    pub(crate) metrics: Ingest,
    pub(crate) stop: ShutdownPhases,
    pub(crate) streams: Arc<Streams>,
    pub(crate) sessions: Sessions,
    pub(crate) guides: PlacementWatch,
    pub(crate) registry: Registry,
    pub(crate) proofs: Proofs,
    pub(crate) plugin_pacer: PluginPacer,
    pub(crate) receivers: Arc<Receivers>,
    /// Agents must present a token with the `agent` scope. If `None`, any client that can connect is
    /// accepted.
    pub(crate) tokens: Option<SharedTokens>,
}

/// The two phases of shutdown.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShutdownPhases {
    /// Stops accepting new work.
    pub(crate) accepting: CancellationToken,
    /// Ends the streams after flushing pending acknowledgments.
    pub(crate) serving: CancellationToken,
}

/// Serves until `stop.serving` is canceled, then waits for all streams to end.
pub(crate) async fn serve(
    listener: TcpListener,
    agents: AgentContext,
    fleet: Fleet,
    nodes: nodes::PeerService,
    settings: ListenerSettings,
    secret: Option<Secret>,
) {
    let stop = agents.stop.serving.clone();
    let _credit = AbortOnDropHandle::new(tokio::spawn(
        Arc::clone(&agents.streams).distribute_credit(agents.ingester.clone()),
    ));
    connection::serve(listener, routes(agents, fleet, nodes), settings, secret, stop).await;
}

/// The routes of all gRPC services.
fn routes(agents: AgentContext, fleet: Fleet, nodes: nodes::PeerService) -> Routes {
    let fleet = fleet::Service { fleet, stop: agents.stop.serving.clone() };
    let fleet = FleetServiceServer::new(fleet)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let nodes = NodeServiceServer::new(nodes)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let intake = agents.memory.intake.clone();
    let context = Arc::new(agents);
    let agents = AgentServiceServer::new(Service(Arc::clone(&context)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let routes = Routes::new(Gated::new(agents, intake)).add_service(nodes).add_service(fleet);
    let others = move |request| receivers::serve(Arc::clone(&context), request);
    Routes::from(routes.into_axum_router().fallback(others)).prepare()
}

struct Service(Arc<AgentContext>);

#[tonic::async_trait]
impl AgentService for Service {
    type SyncStream = sync::ResponseStream;
    type IngestStream = ingest::AckStream;

    async fn sync(
        &self,
        request: Request<Streaming<SyncRequest>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let grant = self.0.authorize(&request)?;
        let (admitted, caller) = (admitted(&request)?, Caller::from_request(&request)?);
        let (address, refused) = (request.extensions().get().copied(), self.0.metrics.agents.clone());
        let responses = sync::responses(Arc::clone(&self.0), request.into_inner(), admitted, caller.clone());
        let responses = responses.enumerate().map(move |(position, response)| {
            // These are the responses to a Hello that the agent cannot resolve by itself.
            if let (0, Err(status), Some(SenderAddress(address))) = (position, &response, &address)
                && matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted)
            {
                refused.record(&Principal::address(*address), status.message());
            }
            response
        });
        Ok(Response::new(until_revoked(responses.boxed(), grant, caller)))
    }

    async fn ingest(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::IngestStream>, Status> {
        let grant = self.0.authorize(&request)?;
        let (admitted, caller) = (admitted(&request)?, Caller::from_request(&request)?);
        let responses = ingest::outcomes(Arc::clone(&self.0), request.into_inner(), admitted, caller.clone());
        Ok(Response::new(until_revoked(responses, grant, caller)))
    }
}

/// Ends a call when its token is revoked. The response stream also reads the requests, so both stop.
fn until_revoked<T: 'static>(
    responses: BoxStream<'static, Result<T, Status>>,
    grant: Option<Grant>,
    caller: Caller,
) -> BoxStream<'static, Result<T, Status>> {
    let Some(grant) = grant else { return responses };
    Box::pin(grant.limit(responses, move || {
        caller.set_authorized(false);
        Status::unauthenticated(
            "the agent's token was revoked or has expired: write a valid one into its token_file",
        )
    }))
}

fn admitted<T>(request: &Request<T>) -> Result<MessagePermit, Status> {
    let admitted = request.extensions().get().cloned();
    admitted.ok_or_else(|| Status::internal("the stream bypassed admission control"))
}

impl AgentContext {
    /// Authorizes an agent to open a stream.
    fn authorize<T>(&self, request: &Request<T>) -> Result<Option<Grant>, Status> {
        if self.stop.accepting.is_cancelled() {
            return Err(Status::unavailable("the node is stopping"));
        }
        let Some(tokens) = &self.tokens else { return Ok(None) };
        let presented = request.metadata().get("authorization").map(|value| value.as_encoded_bytes());
        tokens.authorize(presented, Scope::Agent).map(Some).map_err(|refusal| {
            self.metrics.reject(refusal.name());
            let what = match refusal {
                AuthError::NoToken => "the agent sent no token",
                AuthError::UnknownToken | AuthError::Starting | AuthError::Locked => {
                    "the agent's token is unknown"
                }
                AuthError::Expired | AuthError::SessionEnded => "the agent's token has expired",
                AuthError::Scope => "the agent's token does not have the scope agent",
            };
            if let Some(&SenderAddress(address)) = request.extensions().get() {
                self.metrics.agents.record(&Principal::address(address), what);
            }
            Status::unauthenticated(format!(
                "{what}: create one with `metaflow ctl token create --scope agent`, save it to a file, and \
                 set token_file in the agent's configuration"
            ))
        })
    }
}
