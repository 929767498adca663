//! Measures a node's memory per connected agent that only sends a few bytes occasionally, as most agents do
//! most of the time.
//!
//! Like the `budgets` modules, it runs in `./dev bench budgets`. It is a separate test binary because it
//! installs a counting allocator. The node runs in-process, with agents that hold no memory themselves. Only
//! requested bytes are counted, so neither machine load nor allocator overhead matters.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::virtual_agents::http2::Connection;
use metaflow_node::config;
use metaflow_testkit::{Node, StoreServer, wait_for};
use metaflow_wire::{
    Heartbeat, Hello, PROTOCOL_VERSION, SyncRequest, SyncResponse, sync_request, sync_response,
};
use peak_alloc::PeakAlloc;
use prost::Message as _;
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::{Builder, Runtime};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of agents that connect before the measurement, so that one-time allocations are already done.
const WARM_UP_AGENTS: usize = 100;
const MEASURED_AGENTS: usize = 400;
const HEARTBEATS: usize = 3;
/// Maximum memory per session with its ingest stream open. hyper and h2 alone need about 30 KB of buffers per
/// connection, regardless of their settings.
const BOUND_BYTES: usize = 50_000;

/// An agent that keeps almost nothing in memory.
struct Agent {
    stream: TcpStream,
    http: Connection,
}

impl Agent {
    /// Connects, and waits until the node accepts the agent.
    fn connect(node: SocketAddr, number: usize) -> Result<Self> {
        let stream = TcpStream::connect(node)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TEST_TIMEOUT))?;
        let mut agent = Self { stream, http: Connection::default() };
        let mut out = Vec::new();
        agent.http.open(&node.to_string(), true, &mut out);
        agent.stream.write_all(&out)?;
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_id: format!("{number:032x}"),
            hostname: format!("host-{number}.example"),
            kernel_release: "6.12.0".to_owned(),
            architecture: "x86_64".to_owned(),
            os: "Debian GNU/Linux 13".to_owned(),
            ..Hello::default()
        };
        agent.send(sync_request::Body::Hello(hello))?;
        agent.receive_until(|body| matches!(body, sync_response::Body::Welcome(_)))?;
        Ok(agent)
    }

    fn beat(&mut self) -> Result<()> {
        self.send(sync_request::Body::Heartbeat(Heartbeat {
            memory_bytes: 60_000_000,
            ..Heartbeat::default()
        }))?;
        self.receive_until(|body| matches!(body, sync_response::Body::Heartbeat(_)))
    }

    fn send(&mut self, body: sync_request::Body) -> Result<()> {
        let mut out = Vec::new();
        let message = SyncRequest { body: Some(body) }.encode_to_vec();
        ensure!(self.http.send(&message, &mut out), "the flow-control window is full");
        self.stream.write_all(&out).context("the node is gone")
    }

    /// Reads until the expected message arrives.
    fn receive_until(&mut self, is_expected: impl Fn(&sync_response::Body) -> bool) -> Result<()> {
        let mut is_received = false;
        let mut input = [0; 4096];
        while !is_received {
            let length = self.stream.read(&mut input)?;
            ensure!(length > 0, "the node closed the connection");
            let mut out = Vec::new();
            self.http.receive(&input[..length], &mut out, |message| {
                is_received |= SyncResponse::decode(message)?.body.as_ref().is_some_and(&is_expected);
                Ok(())
            })?;
            self.stream.write_all(&out)?;
        }
        Ok(())
    }
}

/// Connects agents until there are `count`, has each send heartbeats, and returns the memory in use.
fn connect(agents: &mut Vec<Agent>, node: SocketAddr, count: usize) -> Result<usize> {
    for number in agents.len()..count {
        agents.push(Agent::connect(node, number)?);
    }
    for _ in 0..HEARTBEATS {
        agents.iter_mut().try_for_each(Agent::beat)?;
    }
    Ok(MEMORY.current_usage())
}

/// A runtime with one worker thread, in addition to the calling thread.
fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

#[test]
fn idle_session_uses_bounded_memory() -> Result<()> {
    let (outside, inside) = (runtime()?, runtime()?);
    let dir = tempfile::tempdir()?;
    let mut store = StoreServer::configure(&dir.path().join("store"))?;
    outside.block_on(store.start())?;
    let node =
        Node::configure(dir.path(), &format!("memory.budget = \"160MiB\"\n{}", store.node_configuration()))?;
    let grpc = node.grpc_address().parse()?;
    let running = inside.spawn(metaflow_node::run(config::load(Some(&node.config_file()), None)?));
    let served =
        wait_for("the node to serve agents", TEST_TIMEOUT, async || Agent::connect(grpc, 0).map(drop));
    outside.block_on(served)?;

    let mut agents = Vec::with_capacity(WARM_UP_AGENTS + MEASURED_AGENTS);
    connect(&mut agents, grpc, WARM_UP_AGENTS)?;
    // The first queries build the catalog of tables, so the detector's must not fall within the measurement.
    outside.block_on(wait_for("a diagnosis", TEST_TIMEOUT, async || node.get("/v1/diagnosis").await))?;
    let before = connect(&mut agents, grpc, WARM_UP_AGENTS)?;
    let after = connect(&mut agents, grpc, WARM_UP_AGENTS + MEASURED_AGENTS)?;
    let bytes = after.saturating_sub(before) / MEASURED_AGENTS;
    eprintln!("{bytes} bytes a session");
    ensure!(bytes <= BOUND_BYTES, "{bytes} bytes a session");

    drop(agents);
    // The node handles the signals of this process.
    kill_process(getpid(), Signal::TERM)?;
    outside.block_on(async {
        tokio::time::timeout(TEST_TIMEOUT, running).await.context("the node did not stop")??
    })
}
