//! A mock node that accepts all batches and immediately acknowledges them as committed. It can also disable
//! and enable its agents.

use std::pin::Pin;

use anyhow::Result;
use metaflow_wire::{
    Batch, Config, HeartbeatReply, IngestAck, SeqRange, SyncRequest, SyncResponse, Welcome,
    agent_service_server::{AgentService, AgentServiceServer},
    sync_request, sync_response,
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_stream::{
    Stream, StreamExt as _,
    wrappers::{ReceiverStream, TcpListenerStream, WatchStream},
};
use tonic::{Request, Response, Status, Streaming};

/// Number of bytes that the agent may have in flight.
const CREDIT: u64 = 64 << 20;
const QUEUE: usize = 16;

/// Serves until the process exits. Returns the address and a switch that enables or disables the agents.
pub(crate) async fn start() -> Result<(String, watch::Sender<bool>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let (switch, enabled) = watch::channel(true);
    let service = AgentServiceServer::new(Sink { enabled }).max_decoding_message_size(64 << 20);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    Ok((address, switch))
}

struct Sink {
    enabled: watch::Receiver<bool>,
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for Sink {
    type SyncStream = Replies<SyncResponse>;
    type IngestStream = Replies<IngestAck>;

    async fn sync(
        &self,
        request: Request<Streaming<SyncRequest>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let responses = request.into_inner().filter_map(|request| {
            let body = match request.ok()?.body? {
                sync_request::Body::Hello(_) => {
                    sync_response::Body::Welcome(Welcome { agent_id: 1, ..Default::default() })
                }
                sync_request::Body::Heartbeat(_) => sync_response::Body::Heartbeat(HeartbeatReply::default()),
                sync_request::Body::Inventory(_) | sync_request::Body::Resources(_) => return None,
            };
            Some(Ok(SyncResponse { body: Some(body) }))
        });
        let configurations = WatchStream::from_changes(self.enabled.clone()).map(|enabled| {
            let config = Config { version: 1 + u64::from(enabled), toml: format!("enabled = {enabled}") };
            Ok(SyncResponse { body: Some(sync_response::Body::Config(config)) })
        });
        Ok(Response::new(Box::pin(responses.merge(configurations))))
    }

    async fn ingest(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::IngestStream>, Status> {
        let mut batches = request.into_inner();
        let (acks, queue) = mpsc::channel(QUEUE);
        tokio::spawn(async move {
            while let Some(Ok(batch)) = batches.next().await {
                let range = vec![SeqRange { first: batch.seq, last: batch.seq }];
                let ack = IngestAck {
                    received: range.clone(),
                    committed: range,
                    credit_bytes: CREDIT,
                    ..Default::default()
                };
                if acks.send(Ok(ack)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}
