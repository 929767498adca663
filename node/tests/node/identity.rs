//! Attacks on identity: forged gossip, a hijacked node address, impostors and clones of agents, and revoked
//! tokens.

use std::{path::Path, time::Duration};

use metaflow_testkit::{Store, free_port, until};
use metaflow_wire::{
    AGENT_KEY_BYTES, Batch, ForwardRequest, Heartbeat, Hello, PROTOCOL_VERSION, SyncRequest, SyncResponse,
    Welcome, agent_service_client::AgentServiceClient, node_service_client::NodeServiceClient, seq,
    sync_request::Body, sync_response,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UdpSocket},
    sync::mpsc,
    time::{interval, timeout},
};
use tokio_stream::{
    StreamExt as _,
    wrappers::{IntervalStream, ReceiverStream},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use crate::{
    agents::now,
    secure::token,
    test_node::{Node, TEST_TIMEOUT, acks_until, covers, requests},
};

const SECRET: &str = "a cluster secret for tests that is long enough";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a member of a cluster that is slow to notice deaths.
async fn member(directory: &Path, store: &Store, node_id: u16, port: u16, seed: u16) -> Node {
    let secret = directory.join("secret");
    std::fs::write(&secret, SECRET).unwrap();
    let settings = format!(
        "{}[cluster]\nlisten = \"127.0.0.1:{port}\"\nseeds = [\"127.0.0.1:{seed}\"]\nphi_threshold = 100.0\n\
         secret_file = {secret:?}\n",
        store.settings
    );
    Node::start_member(directory, node_id, &settings).await
}

/// A valid but unauthenticated SYN of the gossip library that introduces node 9.
fn forged_gossip(heartbeat: u64) -> Vec<u8> {
    let identity = [&b"\x01\x009"[..], &1_u64.to_le_bytes(), &[4, 127, 0, 0, 1, 9, 0]].concat();
    let digest = [identity, [heartbeat, 0, 0].map(u64::to_le_bytes).concat()].concat();
    [&[0x53, 0xb0, 1, 0, 2, digest.len() as u8, 0][..], &digest, b"\0\x08\0metaflow"].concat()
}

#[tokio::test]
async fn neither_forged_gossip_nor_a_dead_members_address_gives_access_to_a_cluster() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::start(directories[0].path()).await.unwrap();
    let ports = [free_port(), free_port()];
    let (one, mut two) = tokio::join!(
        member(directories[0].path(), &store, 1, ports[0], ports[1]),
        member(directories[1].path(), &store, 2, ports[1], ports[0]),
    );
    let query_two = || one.http.get(format!("{}/v1/status", one.url)).header("metaflow-node", "2").send();
    until("a call between nodes", async || query_two().await.unwrap().status() == 200).await;

    let attacker = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for heartbeat in 1..=20 {
        attacker.send_to(&forged_gossip(heartbeat), ("127.0.0.1", ports[0])).await.unwrap();
    }
    let refused = "metaflow_gossip_refused_total{reason=\"unauthenticated\"}";
    until("refused gossip", async || one.metric(refused).await == 20.0).await;
    attacker.try_recv(&mut [0; 64]).expect_err("forged gossip gets no response");
    let mut client = NodeServiceClient::connect(one.grpc.clone()).await.unwrap();
    assert_eq!(client.forward(ForwardRequest::default()).await.unwrap_err().code(), Code::Unauthenticated);

    // The attacker takes over the address and poses as a gRPC server. The first node still calls it.
    two.process.kill().await.unwrap();
    let listener = TcpListener::bind(two.grpc.trim_start_matches("http://")).await.unwrap();
    let (mut stream, _) = timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    stream.write_all(b"\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut received = vec![0; 24];
    stream.read_exact(&mut received).await.unwrap();
    assert!(!received.starts_with(b"PRI * HTTP/2"), "a call was sent to an unauthenticated peer");
    timeout(TEST_TIMEOUT, stream.read_to_end(&mut received)).await.expect("the node hangs up").ok();
    assert!(!String::from_utf8_lossy(&received).contains(SECRET));
}

fn hello(host: &str, key: u8, instance: u64) -> Hello {
    Hello {
        protocol_version: PROTOCOL_VERSION,
        machine_id: "machine".to_owned(),
        hostname: host.to_owned(),
        key: vec![key; AGENT_KEY_BYTES],
        instance,
        ..Hello::default()
    }
}

/// An agent that sends heartbeats until it is dropped.
#[derive(Debug)]
struct Agent {
    client: AgentServiceClient<Channel>,
    welcome: Welcome,
    /// Ends with the control stream.
    control: AbortOnDropHandle<Result<(), Status>>,
    _heartbeats: DropGuard,
}

fn authorized<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

async fn drain<T>(mut stream: Streaming<T>) -> Result<(), Status> {
    while stream.message().await?.is_some() {}
    Ok(())
}

impl Agent {
    async fn connect(node: &Node, hello: Hello, token: &str) -> Result<Self, Status> {
        let beats =
            IntervalStream::new(interval(RETRY_INTERVAL)).map(|_| Body::Heartbeat(Heartbeat::default()));
        let stop = CancellationToken::new();
        let beats = futures::StreamExt::take_until(beats, stop.clone().cancelled_owned());
        let messages = tokio_stream::once(Body::Hello(hello)).chain(beats);
        let messages = messages.map(|body| SyncRequest { body: Some(body) });
        let mut client = node.agent().await;
        let mut responses = client.sync(authorized(messages, token)).await?.into_inner();
        let Some(SyncResponse { body: Some(sync_response::Body::Welcome(welcome)) }) =
            responses.message().await?
        else {
            panic!("the first response is not a Welcome");
        };
        let control = AbortOnDropHandle::new(tokio::spawn(drain(responses)));
        Ok(Self { client, welcome, control, _heartbeats: stop.drop_guard() })
    }

    /// Retries as long as the node requests a retry.
    async fn connect_with_retries(node: &Node, hello: Hello) -> Result<Self, Status> {
        let mut result = Err(Status::aborted(""));
        until("a verdict", async || {
            result = Self::connect(node, hello.clone(), "").await;
            !result.as_ref().is_err_and(|status| status.code() == Code::Aborted)
        })
        .await;
        result
    }

    /// Sends a batch and waits until it is committed.
    async fn send(&mut self, batch: Batch) -> Result<(), Status> {
        let number = batch.seq;
        let batches = tokio_stream::once(batch).chain(tokio_stream::pending());
        let mut acks = self.client.ingest(batches).await?.into_inner();
        while !covers(&timeout(TEST_TIMEOUT, acks.message()).await.unwrap()?.unwrap().committed, number) {}
        Ok(())
    }
}

async fn assert_reported(node: &Node, first: &Agent, second: &Agent) {
    let (first, second) = (first.welcome.agent_id, second.welcome.agent_id);
    for command in [&["agent", "list"][..], &["doctor"]] {
        let (_, text) = node.ctl(command).await;
        let warning = format!("web-1 (agent {first}) and web-2 (agent {second}) have the same machine ID");
        assert!(text.contains(&warning) && text.contains("systemd-machine-id-setup"), "{text}");
    }
}

#[tokio::test]
async fn an_impostor_with_a_known_machine_id_cannot_write_as_its_victim_or_displace_its_batches() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let mut victim = Agent::connect(&node, hello("web-1", 1, 1), "").await.unwrap();
    let victim_id = victim.welcome.agent_id;
    let keyless = Agent::connect(&node, Hello { key: vec![], ..hello("web-2", 0, 2) }, "").await;
    assert_eq!(keyless.unwrap_err().code(), Code::InvalidArgument);
    let mut impostor =
        Agent::connect(&node, Hello { agent_id: victim_id, ..hello("web-2", 2, 2) }, "").await.unwrap();
    let impostor_id = impostor.welcome.agent_id;
    assert_ne!(impostor_id, victim_id);

    let refused = impostor.send(requests(victim_id, seq(1, 1), 1, now())).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    impostor.send(requests(impostor_id, seq(1, 1), 1, now())).await.unwrap();
    victim.send(Batch { resent: true, ..requests(victim_id, seq(1, 1), 7, now()) }).await.unwrap();
    let sql =
        "SELECT agent, Count(row) AS n FROM l7_flow_log WHERE time > now() - 600 GROUP BY agent ORDER BY n";
    let rows = node.sql("flow_log", sql).await.rows();
    assert_eq!(rows.iter().map(|row| row[1].as_u64().unwrap()).collect::<Vec<_>>(), [1, 7]);
    assert_reported(&node, &victim, &impostor).await;

    // The victim's full identity is visible to everybody who can query, and is of no use either.
    let machine_id = rows[1][0].as_str().unwrap().to_owned();
    let hello = Hello { machine_id, agent_id: victim_id, ..hello("web-2", 2, 3) };
    assert_eq!(Agent::connect(&node, hello, "").await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn a_rejected_hello_registers_no_agent() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let mut agent = Agent::connect(&node, hello("web-1", 1, 1), "").await.unwrap();
    let second = SyncRequest { body: Some(Body::Hello(hello("web-2", 2, 2))) };
    let responses = agent.client.sync(tokio_stream::once(second)).await.unwrap().into_inner();
    assert_eq!(drain(responses).await.unwrap_err().code(), Code::FailedPrecondition);
    let agents = node.http.get(format!("{}/v1/agents", node.url)).send().await.unwrap().text().await.unwrap();
    assert!(agents.contains("web-1") && !agents.contains("web-2"), "{agents}");
}

#[tokio::test]
async fn a_clone_gets_a_new_id_and_the_original_keeps_its_own_across_reconnects_and_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let original = Agent::connect(&node, hello("web-1", 1, 1), "").await.unwrap();
    let original_id = original.welcome.agent_id;
    let rejected = Agent::connect_with_retries(&node, hello("web-2", 1, 2)).await.unwrap_err();
    assert_eq!(rejected.code(), Code::AlreadyExists);
    let clone = Agent::connect(&node, hello("web-2", 2, 2), "").await.unwrap();
    assert_ne!(clone.welcome.agent_id, original_id);
    assert_reported(&node, &original, &clone).await;
    assert!(!original.control.is_finished(), "the original stays connected");

    // At first, a clone of the running process is indistinguishable from a reconnect.
    let twin = Agent::connect(&node, hello("web-3", 1, 1), "").await.unwrap();
    assert_eq!(twin.welcome.agent_id, original_id);
    for (agent, code) in [(twin, Code::AlreadyExists), (original, Code::Aborted)] {
        assert_eq!(timeout(TEST_TIMEOUT, agent.control).await.unwrap().unwrap().unwrap_err().code(), code);
    }
    for instance in [1, 3] {
        let again = Agent::connect_with_retries(&node, hello("web-1", 1, instance)).await.unwrap();
        assert_eq!(again.welcome.agent_id, original_id);
    }
}

#[tokio::test]
async fn revoking_a_token_ends_its_streams_and_no_others() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens.toml");
    let kept = token(&file, "kept", "agent").await;
    let without = std::fs::read(&file).unwrap();
    let (revoked, read) = (token(&file, "agents", "agent").await, token(&file, "reader", "read").await);
    let settings = format!("http.tokens_file = {file:?}\ngrpc.connections_max = 2");
    let node = Node::start_with(directory.path(), &settings).await;
    let bystander = Agent::connect(&node, hello("web-1", 1, 1), &kept).await.unwrap();
    let mut agent = Agent::connect(&node, hello("web-2", 2, 2), &revoked).await.unwrap();
    let (batches, queue) = mpsc::channel(1);
    let acks = agent.client.ingest(authorized(ReceiverStream::new(queue), &revoked)).await;
    let mut acks = acks.unwrap().into_inner();
    let observe = node.http.get(format!("{}/v1/observe", node.url)).bearer_auth(&read).send();
    let observed = observe.await.unwrap().error_for_status().unwrap();
    let tail = node.http.get(format!("{}/loki/api/v1/tail?query={{}}", node.url)).bearer_auth(&read);
    let mut tail = crate::loki::tail(tail).await;
    batches.send(requests(agent.welcome.agent_id, seq(1, 1), 1, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;

    std::fs::write(&file, without).unwrap();
    let streams = async { tokio::join!(agent.control, drain(acks), observed.bytes()) };
    let (control, ingest, observed) =
        timeout(Duration::from_secs(20), streams).await.expect("all streams end");
    for status in [control.unwrap().unwrap_err(), ingest.unwrap_err()] {
        assert!(status.code() == Code::Unauthenticated && status.message().contains("revoked"), "{status}");
    }
    assert!(!observed.unwrap_err().is_timeout());
    assert_eq!(crate::loki::next(&mut tail).await.to_text().unwrap(), "the token was revoked");
    // The revoked agent keeps its socket open, but no longer keeps a valid agent out.
    timeout(TEST_TIMEOUT, Agent::connect(&node, hello("web-3", 3, 3), &kept)).await.unwrap().unwrap();
    assert!(!bystander.control.is_finished());
}
