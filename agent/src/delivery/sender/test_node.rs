//! A test node: a real gRPC server that can misbehave on purpose.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
};

use metaflow_wire::{
    Batch, Config as ConfigMessage, ForeignServer, Heartbeat, HeartbeatReply, IngestAck, InventoryUpdate,
    Rejection, ResendInventory, Resources, SeqRange, Sources, SyncRequest, SyncResponse, UNKNOWN_AGENT,
    Welcome,
    agent_service_server::{AgentService, AgentServiceServer},
    sync_request, sync_response,
};
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc},
    task::JoinHandle,
};
use tokio_stream::{
    Stream, StreamExt as _,
    wrappers::{ReceiverStream, TcpListenerStream},
};
use tonic::{Code, Request, Response, Status, Streaming};

/// How the node handles batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeBehavior {
    Commit,
    /// Acknowledges with `received` but never `committed`.
    ReceiveOnly,
    /// Fails the stream after this many batches.
    BreakAfter(usize),
    Reject,
    /// Does not know the agent with this ID.
    Unknown(u32),
    /// Grants no credit, so only one batch can be sent at a time.
    NoCredit,
    /// Accepts connections but sends nothing after the Welcome.
    Silent,
    /// Responds at once, but takes this long to register an agent.
    Busy(std::time::Duration),
    /// Another host is connected with the first key that it sees.
    DuplicateMachineId,
    /// Its clock is this many microseconds ahead of the host's.
    ClockAhead(i64),
}

impl NodeBehavior {
    fn time_us(self) -> u64 {
        match self {
            Self::ClockAhead(us) => crate::clock::host_now().saturating_add_signed(us),
            _ => 0,
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReceivedMessages {
    pub(crate) batches: Vec<Batch>,
    pub(crate) inventory: Vec<InventoryUpdate>,
    pub(crate) heartbeats: Vec<Heartbeat>,
    pub(crate) hellos: usize,
    /// Agent IDs from each Hello.
    pub(crate) agent_ids: Vec<u32>,
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) resources: Vec<Resources>,
}

pub(crate) struct TestNode {
    pub(crate) behavior: Mutex<NodeBehavior>,
    seen: Mutex<ReceivedMessages>,
    changed: Notify,
    /// The lists for the next Welcome.
    pub(crate) servers: Mutex<(Vec<String>, Vec<ForeignServer>)>,
    region: String,
    store_shard: u32,
    /// The heartbeat interval that the node requests.
    next_ms: u32,
}

impl TestNode {
    pub(crate) fn new(behavior: NodeBehavior) -> Arc<Self> {
        let seen = ReceivedMessages {
            batches: vec![],
            inventory: vec![],
            heartbeats: vec![],
            hellos: 0,
            agent_ids: vec![],
            keys: vec![],
            resources: vec![],
        };
        Arc::new(Self {
            behavior: Mutex::new(behavior),
            seen: Mutex::new(seen),
            changed: Notify::new(),
            servers: Mutex::default(),
            region: String::new(),
            store_shard: 0,
            next_ms: 0,
        })
    }

    pub(crate) fn see<T>(&self, look: impl FnOnce(&mut ReceivedMessages) -> T) -> T {
        let result = look(&mut self.seen.lock().unwrap());
        self.changed.notify_waiters();
        result
    }

    /// A node that advertises these servers in its Welcome.
    pub(crate) fn advertising(servers: Vec<String>) -> Arc<Self> {
        let peer = Self::new(NodeBehavior::Commit);
        Arc::new(Self { servers: Mutex::new((servers, vec![])), ..Arc::into_inner(peer).unwrap() })
    }

    pub(crate) fn in_region(region: &str, store_shard: u32, behavior: NodeBehavior) -> Arc<Self> {
        Arc::new(Self {
            region: region.to_owned(),
            store_shard,
            ..Arc::into_inner(Self::new(behavior)).unwrap()
        })
    }

    /// A node with many agents, which requests less frequent heartbeats.
    pub(crate) fn busy(next_ms: u32) -> Arc<Self> {
        let peer = Self::new(NodeBehavior::Commit);
        Arc::new(Self { next_ms, ..Arc::into_inner(peer).unwrap() })
    }

    fn welcome(&self) -> Welcome {
        let (servers, foreign_servers) = self.servers.lock().unwrap().clone();
        Welcome {
            agent_id: 5,
            servers,
            foreign_servers,
            region: self.region.clone(),
            store_shard: self.store_shard,
            ..Default::default()
        }
    }

    fn behavior(&self) -> NodeBehavior {
        *self.behavior.lock().unwrap()
    }

    pub(crate) async fn serve(self: &Arc<Self>) -> (String, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap().to_string();
        let service = AgentServiceServer::new(Service(Arc::clone(self)));
        let incoming = TcpListenerStream::new(listener);
        let task = tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        (server, task)
    }

    /// Returns the acknowledgment for a batch, or `None` to fail the stream.
    fn ack(&self, batch: Batch) -> Option<IngestAck> {
        let (seq, agent_id) = (batch.seq, batch.agent_id);
        let count = self.see(|seen| {
            seen.batches.push(batch);
            seen.batches.len()
        });
        let range = vec![SeqRange { first: seq, last: seq }];
        let ack = IngestAck { credit_bytes: 1 << 20, ..Default::default() };
        match self.behavior() {
            NodeBehavior::Unknown(unknown) if agent_id == unknown => None,
            NodeBehavior::Commit
            | NodeBehavior::Busy(_)
            | NodeBehavior::ClockAhead(_)
            | NodeBehavior::Unknown(_)
            | NodeBehavior::DuplicateMachineId => {
                Some(IngestAck { received: range.clone(), committed: range, ..ack })
            }
            NodeBehavior::ReceiveOnly => Some(IngestAck { received: range, ..ack }),
            NodeBehavior::BreakAfter(limit) if count >= limit => None,
            NodeBehavior::BreakAfter(_) | NodeBehavior::Silent => Some(IngestAck { received: range, ..ack }),
            NodeBehavior::Reject => {
                Some(IngestAck { rejected: vec![Rejection { seq, reason: "malformed".into() }], ..ack })
            }
            NodeBehavior::NoCredit => Some(IngestAck { credit_bytes: 0, ..ack }),
        }
    }
}

struct Service(Arc<TestNode>);

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for Service {
    type SyncStream = Replies<SyncResponse>;
    type IngestStream = Replies<IngestAck>;

    async fn sync(
        &self,
        request: Request<Streaming<SyncRequest>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let peer = Arc::clone(&self.0);
        let mut requests = request.into_inner();
        let (replies, queue) = mpsc::channel(8);
        tokio::spawn(async move {
            let mut requested_again = false;
            while let Some(Ok(request)) = requests.next().await {
                let mut bodies = Vec::new();
                match request.body {
                    Some(sync_request::Body::Hello(hello)) => {
                        peer.see(|seen| {
                            seen.hellos += 1;
                            seen.agent_ids.push(hello.agent_id);
                            seen.keys.push(hello.key.clone());
                        });
                        let (is_first_key, hellos) =
                            peer.see(|seen| (seen.keys[0] == hello.key, seen.hellos));
                        if peer.behavior() == NodeBehavior::DuplicateMachineId && is_first_key {
                            let code = if hellos == 1 { Code::Aborted } else { Code::AlreadyExists };
                            return drop(replies.send(Err(Status::new(code, "the key is in use"))).await);
                        }
                        if let NodeBehavior::Busy(delay) = peer.behavior() {
                            tokio::time::sleep(delay).await;
                        }
                        let chosen = sync_response::Body::Sources(Sources { sources: hello.sources });
                        bodies.push(sync_response::Body::Welcome(peer.welcome()));
                        let toml = "enabled = false".to_owned();
                        bodies.push(sync_response::Body::Config(ConfigMessage { version: 3, toml }));
                        bodies.push(sync_response::Body::Config(ConfigMessage {
                            version: 4,
                            toml: "no".into(),
                        }));
                        bodies.push(chosen);
                    }
                    Some(sync_request::Body::Heartbeat(heartbeat)) => {
                        let (sent_us, behavior) = (heartbeat.sent_us, peer.behavior());
                        peer.see(|seen| seen.heartbeats.push(heartbeat));
                        if behavior != NodeBehavior::Silent {
                            bodies.push(sync_response::Body::Heartbeat(HeartbeatReply {
                                spread_ms: 0,
                                next_ms: peer.next_ms,
                                sent_us,
                                time_us: behavior.time_us(),
                                sender_warnings: vec![],
                            }));
                        }
                    }
                    Some(sync_request::Body::Inventory(inventory)) => {
                        peer.see(|seen| seen.inventory.push(inventory));
                        if !std::mem::replace(&mut requested_again, true) {
                            bodies.push(sync_response::Body::ResendInventory(ResendInventory {}));
                        }
                    }
                    Some(sync_request::Body::Resources(resources)) => {
                        peer.see(|seen| seen.resources.push(resources))
                    }
                    None => {}
                }
                for body in bodies {
                    if replies.send(Ok(SyncResponse { body: Some(body) })).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn ingest(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::IngestStream>, Status> {
        let peer = Arc::clone(&self.0);
        let mut batches = request.into_inner();
        let (acks, queue) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Some(Ok(batch)) = batches.next().await {
                match peer.ack(batch) {
                    Some(ack) => {
                        if acks.send(Ok(ack)).await.is_err() {
                            return;
                        }
                    }
                    None => {
                        let mut status = Status::unavailable("broken on purpose");
                        if let NodeBehavior::Unknown(unknown) = peer.behavior() {
                            status.metadata_mut().insert(UNKNOWN_AGENT, unknown.into());
                        }
                        let broken = acks.send(Err(status)).await;
                        assert!(broken.is_ok());
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}

/// Polls until a condition holds. The sleep only sets the polling interval.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}
