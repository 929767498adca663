//! Test harness: starts a node, and provides a minimal agent that talks to it.

#[path = "../../../cluster-tests/src/process/port.rs"]
mod port;

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::{
    Batch, Columns, Hello, IngestAck, PROTOCOL_VERSION, SyncRequest, Welcome,
    agent_service_client::AgentServiceClient, encode_batch, sync_request, sync_response, zigzag,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

pub(crate) use port::free_port;

/// Generous, because startup is slow on a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A running node. Dropping this kills it.
pub(crate) struct Node {
    pub(crate) child: Child,
    pub(crate) url: String,
    pub(crate) grpc: String,
    pub(crate) http: reqwest::Client,
}

/// A running `metaflow store`. Dropping this kills it.
pub(crate) struct Store {
    child: Child,
    /// The node configuration lines that the store prints.
    pub(crate) settings: String,
}

impl Store {
    pub(crate) async fn start(dir: &Path) -> Self {
        Self::start_with(dir, "--listen 127.0.0.1:0").await
    }

    /// Like `start`, with these arguments, separated by spaces.
    pub(crate) async fn start_with(dir: &Path, arguments: &str) -> Self {
        let mut child = Command::new(program())
            .args(["store", "--data"])
            .arg(dir.join("store"))
            .args(arguments.split(' '))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut printed = child.stdout.take().unwrap();
        let mut settings = String::new();
        let reading = async {
            while !settings.contains("query_password_file") || !settings.ends_with('\n') {
                let mut part = [0; 1024];
                let length = printed.read(&mut part).await.unwrap();
                assert!(length > 0, "the store ended: {settings}");
                settings.push_str(std::str::from_utf8(&part[..length]).unwrap());
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, reading).await.expect("the store starts");
        Self { child, settings }
    }

    /// Kills the store and waits until its port is closed.
    pub(crate) async fn stop(mut self) {
        self.child.kill().await.unwrap();
    }

    pub(crate) fn signal_engine(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.engine_pid()).unwrap(), signal).unwrap();
    }

    /// The PID of the embedded engine, which is a child process of the store.
    pub(crate) fn engine_pid(&self) -> i32 {
        let process = self.child.id().unwrap();
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let children =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
        let pids: Vec<i32> = children
            .flat_map(|pids| pids.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<_>>())
            .collect();
        assert_eq!(pids.len(), 1, "the engine is the only child");
        pids[0]
    }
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

/// Writes a configuration with free ports. Returns its path and the HTTP and gRPC URLs.
pub(crate) fn configure(dir: &Path) -> (PathBuf, String, String) {
    configure_with(dir, "", "")
}

/// Like `configure`, with extra lines before and after the sections.
pub(crate) fn configure_with(dir: &Path, before: &str, after: &str) -> (PathBuf, String, String) {
    let (http, grpc) = (format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()));
    let file = dir.join("node.toml");
    let data = dir.join("data");
    let text = format!(
        "{before}data_dir = {:?}\n[grpc]\nlisten = \"{grpc}\"\n[http]\nlisten = \"{http}\"\n{after}",
        data.to_str().unwrap()
    );
    std::fs::write(&file, text).unwrap();
    (file, format!("http://{http}"), format!("http://{grpc}"))
}

impl Node {
    /// Starts a node and waits until it is ready.
    pub(crate) async fn start(dir: &Path) -> Self {
        Self::start_with(dir, "", "").await
    }

    /// Like `start`, with extra configuration lines before and after the sections.
    pub(crate) async fn start_with(dir: &Path, before: &str, after: &str) -> Self {
        Self::start_until(dir, before, after, "/health/ready").await
    }

    /// Starts a node and waits until it is live, but not necessarily ready.
    pub(crate) async fn spawn_with(dir: &Path, before: &str, after: &str) -> Self {
        Self::start_until(dir, before, after, "/health/live").await
    }

    async fn start_until(dir: &Path, before: &str, after: &str, page: &str) -> Self {
        Self::start_configured(dir, configure_with(dir, before, after), page).await
    }

    /// Starts a node with what `configure` returned, and waits until `page` succeeds.
    pub(crate) async fn start_configured(
        dir: &Path,
        (file, url, grpc): (PathBuf, String, String),
        page: &str,
    ) -> Self {
        let child = Command::new(program())
            .args(["node", "--config"])
            .arg(&file)
            .stderr(Stdio::from(std::fs::File::create(dir.join("log")).unwrap()))
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let http = metaflow_tls::http::builder().no_proxy().timeout(TEST_TIMEOUT).build().unwrap();
        let mut node = Self { child, url, grpc, http };
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            if let Ok(response) = node.http.get(format!("{}{page}", node.url)).send().await
                && response.status().is_success()
            {
                return node;
            }
            let log = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
            assert!(node.child.try_wait().unwrap().is_none(), "the node ended: {}", log());
            assert!(Instant::now() < deadline, "the node is not ready: {}", log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops the node with SIGTERM. Returns its exit code.
    pub(crate) async fn terminate(mut self) -> Option<i32> {
        let pid = self.child.id().and_then(|id| Pid::from_raw(i32::try_from(id).unwrap())).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        tokio::time::timeout(TEST_TIMEOUT, self.child.wait()).await.expect("it ends").unwrap().code()
    }

    pub(crate) async fn sql(&self, database: &str, sql: &str) -> ApiResponse {
        let form = [("db", database), ("sql", sql)];
        let response = self.http.post(format!("{}/v1/query/", self.url)).form(&form).send().await.unwrap();
        let status = response.status().as_u16();
        ApiResponse { status, body: response.json().await.unwrap() }
    }

    /// Repeats a query until it returns these rows.
    pub(crate) async fn expect_rows(&self, sql: &str, expected: Value) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let response = self.sql("", sql).await;
            assert_eq!(response.status, 200, "{sql}: {}", response.description());
            let rows = Value::from(response.rows());
            if rows == expected {
                return;
            }
            assert!(Instant::now() < deadline, "{sql}: {rows}, expected {expected}");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    /// Posts third-party telemetry, as JSON if it starts like that. Returns the status and the body.
    pub(crate) async fn push(&self, path: &str, body: impl ToString) -> (u16, String) {
        let body = body.to_string();
        let content_type = if body.starts_with(['{', '[']) { "application/json" } else { "text/plain" };
        let request = self.http.post(format!("{}{path}", self.url)).header("content-type", content_type);
        let response = request.body(body).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    /// Fetches a JSON endpoint.
    pub(crate) async fn page(&self, path: &str) -> ApiResponse {
        let response = self.http.get(format!("{}{path}", self.url)).send().await.unwrap();
        let status = response.status().as_u16();
        ApiResponse { status, body: response.json().await.unwrap() }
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
            let ack = acks.message().await.expect("the stream lives").expect("the stream goes on");
            if done(&ack) {
                return ack;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, reading).await.expect("the ack comes")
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
        ["top" | "query" | "requests" | "trace" | "logs" | "profile" | "doctor" | "diagnose", ..]
    );
    (!is_top_level).then_some("ctl").into_iter().chain(arguments.iter().copied()).collect()
}
