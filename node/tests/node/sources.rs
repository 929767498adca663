//! An agent with access to Kubernetes is assigned to watch it, and the resources it reports label both sides
//! of every agent's rows.

use std::time::{Duration, Instant};

use metaflow_schema::enums::Kind;
use metaflow_testkit::{eventually, until};
use metaflow_wire::{
    FailingSources, Heartbeat, Hello, PROTOCOL_VERSION, Place, Resource, ResourceKey, Resources, SyncRequest,
    SyncResponse, Welcome, seq, sync_request::Body, sync_response,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use crate::{
    agents::now,
    test_node::{Node, TEST_TIMEOUT, acks_until, covers, requests},
};

const SOURCE: &str = "kubernetes/c1";

struct Agent {
    requests: mpsc::Sender<SyncRequest>,
    responses: Streaming<SyncResponse>,
}

impl Agent {
    async fn connect(node: &Node, machine_id: &str) -> Self {
        Self::connect_from(node, machine_id, "").await
    }

    async fn connect_from(node: &Node, machine_id: &str, home_region: &str) -> Self {
        let (requests, queue) = mpsc::channel(4);
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: machine_id.to_owned(),
            hostname: format!("{machine_id}-host"),
            sources: vec![SOURCE.to_owned()],
            home_region: home_region.to_owned(),
            ..Hello::default()
        };
        requests.send(SyncRequest { body: Some(Body::Hello(hello)) }).await.unwrap();
        let responses = node.agent().await.sync(ReceiverStream::new(queue)).await.unwrap().into_inner();
        Self { requests, responses }
    }

    /// Reads the first response.
    async fn welcome(&mut self) -> Welcome {
        match self.responses.message().await.unwrap().unwrap().body {
            Some(sync_response::Body::Welcome(welcome)) => welcome,
            other => panic!("{other:?}"),
        }
    }

    async fn send(&self, body: Body) {
        self.requests.send(SyncRequest { body: Some(body) }).await.unwrap();
    }

    /// Sends heartbeats until the handle is dropped. That simulates a dead host, since the connection stays
    /// open.
    fn keep_alive(&self) -> AbortOnDropHandle<()> {
        let requests = self.requests.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let beat = || SyncRequest { body: Some(Body::Heartbeat(Heartbeat::default())) };
            while requests.send(beat()).await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }))
    }

    /// Repeats a heartbeat until the output of a command has all the parts.
    async fn report(&self, heartbeat: &Heartbeat, node: &Node, command: &[&str], parts: &[&str]) {
        eventually(&format!("{command:?} to show {parts:?}"), async || {
            self.send(Body::Heartbeat(heartbeat.clone())).await;
            let (_, text) = node.ctl(command).await;
            if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
        })
        .await;
    }

    /// Sends heartbeats until the node assigns discovery providers to this agent.
    async fn wait_for_assignment(&mut self) -> Vec<String> {
        let chosen = async {
            loop {
                self.send(Body::Heartbeat(Heartbeat::default())).await;
                while let Ok(response) =
                    tokio::time::timeout(Duration::from_millis(200), self.responses.message()).await
                {
                    if let Some(sync_response::Body::Sources(sources)) = response.unwrap().unwrap().body {
                        return sources.sources;
                    }
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, chosen).await.expect("the node chooses an agent")
    }
}

fn resource(kind: Kind, key: &str, name: &str, ip: [u8; 4], port: u32) -> Resource {
    Resource {
        key: Some(ResourceKey { kind: kind as u32, key: key.to_owned() }),
        name: name.to_owned(),
        since: 0,
        detail: "shop".to_owned(),
        parents: vec![ResourceKey { kind: Kind::PodCluster as u32, key: "c1".to_owned() }],
        attributes: [("label.app".to_owned(), name.to_owned())].into(),
        places: vec![Place {
            ip: ip.to_vec(),
            port,
            ip_protocol: if port == 0 { 0 } else { 6 },
            prefix_length: 0,
        }],
    }
}

#[tokio::test]
async fn an_agent_of_another_region_does_not_run_discovery() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "[cluster]\nregion = \"eu\"\n").await;
    // The candidate with the lowest ID is chosen, which would be the visitor.
    let mut visitor = Agent::connect_from(&node, "visitor", "us").await;
    let visitor_id = visitor.welcome().await.agent_id;
    let _heartbeats = visitor.keep_alive();
    let mut local = Agent::connect_from(&node, "local", "eu").await;
    assert!(visitor_id < local.welcome().await.agent_id);
    assert_eq!(local.wait_for_assignment().await, [SOURCE]);
}

#[tokio::test]
async fn doctor_names_each_source_that_fails() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut agent = Agent::connect(&node, "machine-1").await;
    assert_eq!(agent.wait_for_assignment().await, [SOURCE]);
    let errors = [(SOURCE, "forbidden"), ("consul 10.0.0.7:8500", "connection refused")];
    let errors = errors.map(|(source, error)| (source.to_owned(), error.to_owned())).into();
    let failing_sources = Some(FailingSources { errors });
    let parts = [
        "kubernetes/c1: machine-1-host has reported nothing yet: forbidden",
        "10.0.0.7:8500 on machine-1-host: connection refused",
    ];
    agent.report(&Heartbeat { failing_sources, ..Heartbeat::default() }, &node, &["doctor"], &parts).await;
}

#[tokio::test]
async fn the_fault_of_an_agent_shows_in_the_agent_list_and_in_doctor() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut agent = Agent::connect(&node, "machine-1").await;
    agent.wait_for_assignment().await;
    let fault = "the inventory thread is stuck";
    let heartbeat = Heartbeat { fault: fault.to_owned(), ..Heartbeat::default() };
    agent.report(&heartbeat, &node, &["agent", "list", "--status", "faulty"], &["faulty", fault]).await;
    agent.report(&heartbeat, &node, &["doctor"], &[&format!("machine-1-host: {fault}")]).await;
}

#[tokio::test]
async fn the_gap_of_an_agent_shows_in_the_agent_list_and_in_doctor() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut agent = Agent::connect(&node, "machine-1").await;
    agent.wait_for_assignment().await;
    for (end, is_crash, expected) in [
        (u32::MAX, true, "machine-1-host: up to 47 s after an agent crash"),
        (u32::MAX, false, "machine-1-host: up to 47 s after an agent restart"),
        (1, true, "no agent restarted in the last hour"),
    ] {
        let gap = Some(metaflow_wire::Gap { end, seconds: 47, is_crash });
        let heartbeat = Heartbeat { gap, ..Heartbeat::default() };
        let cause = if is_crash { "crash" } else { "restart" };
        agent.report(&heartbeat, &node, &["agent", "list", "-o", "wide"], &["47s", cause]).await;
        agent.report(&heartbeat, &node, &["doctor"], &[expected]).await;
    }
}

#[tokio::test]
async fn rows_are_labeled_with_resources_reported_by_one_agent() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut first = Agent::connect(&node, "machine-1").await;
    assert_eq!(first.wait_for_assignment().await, [SOURCE]);
    let heartbeats = first.keep_alive();
    let mut second = Agent::connect(&node, "machine-2").await;
    // The server and the client of the test's rows.
    let resources = vec![
        resource(Kind::PodService, "s1", "web", [10, 0, 0, 2], 80),
        resource(Kind::Pod, "p1", "shop-7", [10, 0, 0, 1], 0),
    ];
    let all = Resources { source: SOURCE.to_owned(), resources, gone: vec![], begins: true, ends: true };
    first.send(Body::Resources(all)).await;
    until("the node to read the resources", async || {
        let metrics = node.http.get(format!("{}/metrics", node.url)).send().await.unwrap();
        metrics.text().await.unwrap().contains("metaflow_resources{source=\"kubernetes/c1\"} 2")
    })
    .await;

    let (agent_id, sender, mut acks) = node.ingest("machine-3").await;
    let store = async |number, acks: &mut _| {
        sender.send(requests(agent_id, seq(1, number), 1, now())).await.unwrap();
        acks_until(acks, |ack| covers(&ack.committed, seq(1, number))).await;
    };
    store(1, &mut acks).await;
    let names = "SELECT auto_instance_0, auto_service_1, pod_service_1, Count(row) FROM l7_flow_log \
                 WHERE time > now() - 600 GROUP BY auto_instance_0, auto_service_1, pod_service_1";
    let rows = node.sql("flow_log", names).await.body["result"]["values"].take();
    assert_eq!(rows, serde_json::json!([["shop-7", "web", "web", 1]]));
    let (_, doctor) = node.ctl(&["doctor"]).await;
    assert!(doctor.contains("kubernetes/c1: 2 resources, reported by machine-1-host"), "{doctor}");

    // The agent's host dies silently, and the other agent takes over within seconds. Names are kept, even
    // across a restart.
    drop(heartbeats);
    let silent = Instant::now();
    assert_eq!(second.wait_for_assignment().await, [SOURCE]);
    assert!(silent.elapsed() < Duration::from_secs(20), "it took {:?}", silent.elapsed());
    drop((first, second, sender, acks));
    node.terminate().await;
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-3").await;
    sender.send(requests(agent_id, seq(1, 2), 1, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 2))).await;
    assert_eq!(node.sql("flow_log", names).await.rows()[0][3], 2);
    node.terminate().await;
}
