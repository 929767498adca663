//! A client for a node's HTTP API and CLI, and a minimal agent. Both panic on errors.

use std::{path::Path, time::Duration};

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::eventually;
use metaflow_wire::{
    Batch, Columns, Hello, IngestAck, PROTOCOL_VERSION, SyncRequest, Welcome,
    agent_service_client::AgentServiceClient, encode_batch, sync_request, sync_response, zigzag,
};
use serde_json::Value;
use tokio::{process::Command, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

/// Generous, because startup is slow on a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A running node. Dropping this kills it.
pub(crate) struct Node {
    pub(crate) process: metaflow_testkit::Node,
    pub(crate) url: String,
    pub(crate) grpc: String,
    pub(crate) http: reqwest::Client,
}

/// A response from the HTTP API.
#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    pub(crate) body: Value,
}

impl ApiResponse {
    pub(crate) fn description(&self) -> &str {
        self.body["DESCRIPTION"].as_str().unwrap_or_default()
    }

    pub(crate) fn rows(&self) -> Vec<Vec<Value>> {
        serde_json::from_value(self.body["result"]["values"].clone()).unwrap_or_default()
    }
}

pub(crate) fn program() -> &'static str {
    env!("CARGO_BIN_EXE_metaflow")
}

/// Prepares a node without starting it.
pub(crate) fn configure(dir: &Path, settings: &str) -> metaflow_testkit::Node {
    metaflow_testkit::Node::configure(dir, settings).unwrap()
}

impl Node {
    /// Starts a node and waits until it is ready.
    pub(crate) async fn start(dir: &Path) -> Self {
        Self::start_with(dir, "").await
    }

    /// Like `start`, with extra configuration lines.
    pub(crate) async fn start_with(dir: &Path, settings: &str) -> Self {
        Self::start_member(dir, 1, settings).await
    }

    pub(crate) async fn start_member(dir: &Path, node_id: u16, settings: &str) -> Self {
        let mut process = metaflow_testkit::Node::configure_member(dir, node_id, settings).unwrap();
        process.restart().await.unwrap();
        Self::new(process)
    }

    /// Starts a node and waits until it is live, but not necessarily ready.
    pub(crate) async fn spawn_with(dir: &Path, settings: &str) -> Self {
        let mut process = configure(dir, settings);
        process.spawn().unwrap();
        process.live().await.unwrap();
        Self::new(process)
    }

    pub(crate) fn new(process: metaflow_testkit::Node) -> Self {
        let http = process.http_builder().unwrap().timeout(TEST_TIMEOUT).build().unwrap();
        Self { url: process.http_url(), grpc: process.grpc_url(), http, process }
    }

    /// Stops the node with SIGTERM. Its exit code must be 0.
    pub(crate) async fn terminate(mut self) {
        self.process.terminate().await.unwrap();
    }

    pub(crate) async fn sql(&self, database: &str, sql: &str) -> ApiResponse {
        let form = [("db", database), ("sql", sql)];
        let response = self.http.post(format!("{}/v1/query/", self.url)).form(&form).send().await.unwrap();
        let status = response.status().as_u16();
        ApiResponse { status, body: response.json().await.unwrap() }
    }

    /// Repeats a query until it returns these rows.
    pub(crate) async fn expect_rows(&self, sql: &str, expected: Value) {
        eventually(&format!("{sql} to return {expected}"), async || {
            let response = self.sql("", sql).await;
            assert_eq!(response.status, 200, "{sql}: {}", response.description());
            let rows = Value::from(response.rows());
            if rows == expected { Ok(()) } else { Err(rows) }
        })
        .await;
    }

    /// Posts third-party telemetry, as JSON if it starts like that. Returns the status and the body.
    pub(crate) async fn push(&self, path: &str, body: impl ToString) -> (u16, String) {
        let body = body.to_string();
        let content_type = if body.starts_with(['{', '[']) { "application/json" } else { "text/plain" };
        let request = self.http.post(format!("{}{path}", self.url)).header("content-type", content_type);
        let response = request.body(body).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    /// Pushes until the node accepts. Like senders, it retries while the node says that it is unavailable,
    /// which it does after a ping to its store has been slow.
    pub(crate) async fn deliver(&self, path: &str, body: impl ToString) {
        let body = body.to_string();
        metaflow_testkit::eventually("the node to accept the request", async || {
            match self.push(path, &body).await {
                (200 | 204, _) => Ok(()),
                (503, text) => Err(text),
                (status, text) => panic!("{path}: {status} {text}"),
            }
        })
        .await;
    }

    /// Fetches a JSON endpoint.
    pub(crate) async fn page(&self, path: &str) -> ApiResponse {
        let response = self.http.get(format!("{}{path}", self.url)).send().await.unwrap();
        let status = response.status().as_u16();
        let text = response.text().await.unwrap();
        let body = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{path}: {status} {text}"));
        ApiResponse { status, body }
    }

    /// The result of one check of `doctor`.
    pub(crate) async fn check(&self, name: &str) -> String {
        let (_, text) = self.ctl(&["doctor"]).await;
        text.lines().filter(|line| line.contains(name)).collect::<Vec<_>>().join("\n")
    }

    /// Runs a client command against this node. Returns its exit code and output.
    pub(crate) async fn ctl(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let command =
            Command::new(program()).args(command_line(arguments)).env("METAFLOW_URL", &self.url).output();
        let output = command.await.unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into_owned())
    }

    /// Reads one value from `/metrics`.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let text = self.http.get(format!("{}/metrics", self.url)).send().await.unwrap().text().await.unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
            .unwrap_or_else(|| panic!("{name} is not in\n{text}"))
    }

    pub(crate) async fn agent(&self) -> AgentServiceClient<Channel> {
        AgentServiceClient::connect(self.grpc.clone()).await.unwrap()
    }

    /// Sends Hello and returns the assigned agent ID. The connection is then closed.
    pub(crate) async fn agent_id(&self, machine_id: &str) -> u32 {
        self.welcome(machine_id, &Welcome::default()).await.agent_id
    }

    /// Like `agent_id`, for an agent that another node accepted before. Returns the full `Welcome`.
    pub(crate) async fn welcome(&self, machine_id: &str, before: &Welcome) -> Welcome {
        self.connect(machine_id, before).await.welcome
    }

    /// Sends Hello and keeps the connection open.
    pub(crate) async fn connect(&self, machine_id: &str, before: &Welcome) -> Agent {
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: machine_id.to_owned(),
            hostname: format!("{machine_id}-host"),
            agent_version: "0.0.0".to_owned(),
            agent_id: before.agent_id,
            agent_id_proof: before.agent_id_proof.clone(),
            ..Default::default()
        };
        let mut client = self.agent().await;
        let welcome = handshake(&mut client, hello).await.unwrap();
        Agent { client, welcome }
    }

    /// Connects an agent and opens an ingest stream. Returns the agent ID and both halves of the stream.
    pub(crate) async fn ingest(&self, machine_id: &str) -> (u32, mpsc::Sender<Batch>, Streaming<IngestAck>) {
        let mut agent = self.connect(machine_id, &Welcome::default()).await;
        let (sender, acks) = agent.ingest().await;
        (agent.welcome.agent_id, sender, acks)
    }
}

/// An agent's connection. Its Hello determines which batches it may send.
pub(crate) struct Agent {
    client: AgentServiceClient<Channel>,
    pub(crate) welcome: Welcome,
}

impl Agent {
    /// Opens an ingest stream.
    pub(crate) async fn ingest(&mut self) -> (mpsc::Sender<Batch>, Streaming<IngestAck>) {
        let (sender, batches) = mpsc::channel(16);
        let acks = self.client.ingest(ReceiverStream::new(batches)).await.unwrap().into_inner();
        (sender, acks)
    }
}

/// Opens a control stream and sends only Hello.
pub(crate) async fn handshake(
    client: &mut AgentServiceClient<Channel>,
    hello: Hello,
) -> Result<Welcome, tonic::Status> {
    let request = SyncRequest { body: Some(sync_request::Body::Hello(hello)) };
    let mut responses = client.sync(tokio_stream::once(request)).await?.into_inner();
    match responses.message().await?.unwrap().body {
        Some(sync_response::Body::Welcome(welcome)) => Ok(welcome),
        other => panic!("{other:?}"),
    }
}

/// Reads acks until one satisfies `done`.
pub(crate) async fn acks_until(
    acks: &mut Streaming<IngestAck>,
    done: impl Fn(&IngestAck) -> bool,
) -> IngestAck {
    let reading = async {
        loop {
            let ack = acks.message().await.expect("the stream does not fail").expect("the stream stays open");
            if done(&ack) {
                return ack;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, reading).await.expect("the ack arrives in time")
}

pub(crate) fn covers(ranges: &[metaflow_wire::SeqRange], seq: u64) -> bool {
    ranges.iter().any(|range| (range.first..=range.last).contains(&seq))
}

/// A batch of `rows` completed requests to shop.example/cart that ended at `second`.
pub(crate) fn requests(agent_id: u32, seq: u64, rows: u32, second: u64) -> Batch {
    let all = |value: u64| vec![value; rows as usize];
    let columns = Columns {
        strings: ["", "GET", "shop.example", "/cart"].map(str::to_owned).to_vec(),
        addresses: vec![vec![10, 0, 0, 1], vec![10, 0, 0, 2]],
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("server_ip", all(1)),
            ("server_port", all(80)),
            ("protocol", all(6)),
            ("observation_point", all(2)),
            ("start_time", all(second * 1_000_000)),
            ("time", all(second * 1_000_000 + 500)),
            ("response_duration", all(500)),
            ("l7_protocol", all(20)),
            ("l7_type", all(2)),
            ("request_type_id", all(1)),
            ("request_domain_id", all(2)),
            ("endpoint_id", all(3)),
            ("response_code", all(zigzag(200))),
        ]),
    };
    encode_batch(agent_id, seq, &L7_FLOW_LOG, rows, &columns)
}

/// The arguments of `metaflow` for a client command, with `ctl` in front of the administrative ones.
pub(crate) fn command_line<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let is_top_level = matches!(
        arguments,
        [
            "top"
                | "query"
                | "requests"
                | "trace"
                | "logs"
                | "profile"
                | "doctor"
                | "diagnose"
                | "login"
                | "dashboard",
            ..
        ]
    );
    (!is_top_level).then_some("ctl").into_iter().chain(arguments.iter().copied()).collect()
}
