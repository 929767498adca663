//! A node for tests: a real gRPC server that can misbehave on purpose.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
};

use metaflow_wire::{
    Batch, Config as ConfigMessage, Facts, Heartbeat, HeartbeatReply, IngestAck, Rejection, ResendFacts,
    Resources, SeqRange, Sources, SyncRequest, SyncResponse, UNKNOWN_AGENT, Welcome,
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

/// What the node does with batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manner {
    Commit,
    /// Answers `received` and never `committed`.
    ReceiveOnly,
    /// Breaks the stream after this many batches.
    BreakAfter(usize),
    Reject,
    /// Does not know the agent with this id.
    Unknown(u32),
    /// Gives no credit, so only one batch at a time can be sent.
    NoCredit,
    /// Accepts connections and sends nothing after the welcome.
    Silent,
    /// Another host is connected with the first key that it sees.
    IsTaken,
}

#[derive(Debug)]
pub(crate) struct Seen {
    pub(crate) batches: Vec<Batch>,
    pub(crate) facts: Vec<Facts>,
    pub(crate) heartbeats: Vec<Heartbeat>,
    pub(crate) hellos: usize,
    /// Ids of agents, from their Hello.
    pub(crate) agent_ids: Vec<u32>,
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) resources: Vec<Resources>,
}

pub(crate) struct TestNode {
    pub(crate) manner: Mutex<Manner>,
    seen: Mutex<Seen>,
    changed: Notify,
    servers: Vec<String>,
    /// Time until the next heartbeat that the node asks for.
    next_ms: u32,
}

impl TestNode {
    pub(crate) fn new(manner: Manner) -> Arc<Self> {
        let seen = Seen {
            batches: vec![],
            facts: vec![],
            heartbeats: vec![],
            hellos: 0,
            agent_ids: vec![],
            keys: vec![],
            resources: vec![],
        };
        Arc::new(Self {
            manner: Mutex::new(manner),
            seen: Mutex::new(seen),
            changed: Notify::new(),
            servers: vec![],
            next_ms: 0,
        })
    }

    pub(crate) fn see<T>(&self, look: impl FnOnce(&mut Seen) -> T) -> T {
        let result = look(&mut self.seen.lock().unwrap());
        self.changed.notify_waiters();
        result
    }

    /// A node that names servers in its welcome.
    pub(crate) fn naming(servers: Vec<String>) -> Arc<Self> {
        let peer = Self::new(Manner::Commit);
        Arc::new(Self { servers, ..Arc::into_inner(peer).unwrap() })
    }

    /// A node with many agents, which asks for fewer heartbeats.
    pub(crate) fn busy(next_ms: u32) -> Arc<Self> {
        let peer = Self::new(Manner::Commit);
        Arc::new(Self { next_ms, ..Arc::into_inner(peer).unwrap() })
    }

    fn manner(&self) -> Manner {
        *self.manner.lock().unwrap()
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

    /// The answer to a batch; none breaks the stream.
    fn ack(&self, batch: Batch) -> Option<IngestAck> {
        let (seq, agent_id) = (batch.seq, batch.agent_id);
        let count = self.see(|seen| {
            seen.batches.push(batch);
            seen.batches.len()
        });
        let range = vec![SeqRange { first: seq, last: seq }];
        let ack = IngestAck { credit_bytes: 1 << 20, ..Default::default() };
        match self.manner() {
            Manner::Unknown(unknown) if agent_id == unknown => None,
            Manner::Commit | Manner::Unknown(_) | Manner::IsTaken => {
                Some(IngestAck { received: range.clone(), committed: range, ..ack })
            }
            Manner::ReceiveOnly => Some(IngestAck { received: range, ..ack }),
            Manner::BreakAfter(limit) if count >= limit => None,
            Manner::BreakAfter(_) | Manner::Silent => Some(IngestAck { received: range, ..ack }),
            Manner::Reject => {
                Some(IngestAck { rejected: vec![Rejection { seq, reason: "malformed".into() }], ..ack })
            }
            Manner::NoCredit => Some(IngestAck { credit_bytes: 0, ..ack }),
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
            let mut asked_again = false;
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
                        if peer.manner() == Manner::IsTaken && is_first_key {
                            let code = if hellos == 1 { Code::Aborted } else { Code::AlreadyExists };
                            return drop(replies.send(Err(Status::new(code, "the key is in use"))).await);
                        }
                        let chosen = sync_response::Body::Sources(Sources { sources: hello.sources });
                        bodies.push(sync_response::Body::Welcome(Welcome {
                            agent_id: 5,
                            servers: peer.servers.clone(),
                            ..Default::default()
                        }));
                        let toml = "enabled = false".to_owned();
                        bodies.push(sync_response::Body::Config(ConfigMessage { version: 3, toml }));
                        bodies.push(sync_response::Body::Config(ConfigMessage {
                            version: 4,
                            toml: "no".into(),
                        }));
                        bodies.push(chosen);
                    }
                    Some(sync_request::Body::Heartbeat(heartbeat)) => {
                        peer.see(|seen| seen.heartbeats.push(heartbeat));
                        let manner = peer.manner();
                        if manner != Manner::Silent {
                            bodies.push(sync_response::Body::Heartbeat(HeartbeatReply {
                                spread_ms: 0,
                                next_ms: peer.next_ms,
                            }));
                        }
                    }
                    Some(sync_request::Body::Facts(facts)) => {
                        peer.see(|seen| seen.facts.push(facts));
                        if !std::mem::replace(&mut asked_again, true) {
                            bodies.push(sync_response::Body::ResendFacts(ResendFacts {}));
                        }
                    }
                    Some(sync_request::Body::Resources(told)) => peer.see(|seen| seen.resources.push(told)),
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
                        if let Manner::Unknown(unknown) = peer.manner() {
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

/// Waits until a condition holds. The pause only sets how often it is checked.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), waiting)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}
