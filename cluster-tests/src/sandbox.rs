//! A whole cluster in one process: real nodes with real gRPC, gossip and HTTP on loopback, and one ClickHouse
//! server. Faults on the links between them are generated from a seed, which reproduces the faults but not
//! the exact timing. These invariants are checked:
//!
//! * I1, I2, I3: the nodes and ClickHouse agree on tag values, and every ID in a row resolves.
//! * I5, I6, I11: every batch in the agents' ledgers is stored once, and nothing else is stored.
//! * I7: all nodes assign an agent to the same nodes.
//! * I8: all agents are served within 10 s after the faults end.
//! * I10: no agent moves before the faults start.
//!
//! Crashes of whole processes are tested in `metaflow-chaos`.

pub mod alerts;
mod checks;
mod faults;
pub mod links;
mod member;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_node::Route;
use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity};
use tokio::{net::UdpSocket, process::Command, task::JoinSet};

use crate::{
    cluster,
    ledger::LedgerAgent,
    process::{binary, free_port},
    simulation::Random,
    store_server::StoreServer,
    virtual_agents::{self, VirtualAgents},
    wait_for,
};
use links::{Links, PeerIndex};
use member::Member;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of agents that keep a ledger. The virtual agents only stay connected.
const AGENTS: usize = 3;
const VIRTUAL_AGENTS: u32 = 24;
const BATCHES: u32 = 64;
const ROWS_PER_BATCH: u32 = 7;
/// The time limit for I8.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for I9: each node's configured memory budget, which is the smallest allowed.
const BUDGET_MIB: u64 = 160;
/// For I10, how long no agent may move.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub nodes: u16,
    /// How long faults are injected.
    pub faults: Duration,
    /// Whether agents and nodes authenticate each other with certificates.
    pub mutual_tls: bool,
}

/// Summary of what a run checked.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    pub faults: u32,
    pub batches: usize,
    pub streams_broken: u32,
    pub names: u64,
    /// Peak memory use of the process.
    pub memory_mib: u64,
}

struct Sandbox {
    links: Arc<Links>,
    members: Vec<Member>,
    store: StoreServer,
    /// The addresses at which agents reach the nodes, indexed by agent and then by node.
    agent_routes: Vec<Vec<SocketAddr>>,
    tls: Option<PathBuf>,
}

/// Runs one seed, with all files under `dir`.
pub async fn run(seed: u64, options: Options, dir: &Path) -> Result<Report> {
    let mut sandbox = Sandbox::start(options, dir).await?;
    let virtual_agents = VirtualAgents::start(sandbox.virtual_agents()?);
    wait_for("all agents to be served", WAIT_TIMEOUT, async || sandbox.check_served(&virtual_agents)).await?;
    sandbox.check_quiet(&virtual_agents).await?;

    let ledgers = sandbox.send(seed)?;
    let faults = sandbox.inject_faults(&mut Random::new(seed), options.faults).await?;
    for member in &mut sandbox.members {
        member.start()?;
    }
    sandbox.links.repair_all();
    sandbox.ready().await?;
    wait_for("I8: all agents to be served", RECOVERY_TIMEOUT, async || {
        sandbox.check_on_assigned_nodes(&virtual_agents)
    })
    .await?;
    let mut agents = Vec::new();
    for ledger in ledgers.join_all().await {
        agents.push(ledger.context("I5")?);
    }
    let names = sandbox.check_end(&agents).await?;
    let memory_mib = sandbox.check_memory().await?;
    drop(virtual_agents);
    sandbox.members.iter().for_each(Member::terminate);
    for member in &mut sandbox.members {
        member.ended().await.with_context(|| format!("node {}", member.node_id))?;
    }
    let streams_broken = agents.iter().map(|agent| agent.breaks).sum();
    let batches = agents.iter().map(|agent| agent.committed.len()).sum();
    Ok(Report { faults, batches, streams_broken, names, memory_mib })
}

impl Sandbox {
    async fn start(options: Options, dir: &Path) -> Result<Self> {
        let mut store = StoreServer::configure(&dir.join("store"))?;
        store.start().await?;
        let nodes = usize::from(options.nodes);
        let tls = options.mutual_tls.then(|| dir.join("tls"));
        if let Some(tls) = &tls {
            certificates(tls, nodes).await?;
        }
        let links = Links::new();
        let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let (mut gossip, mut advertised) = (Vec::new(), Vec::new());
        for _ in 0..nodes {
            let socket = UdpSocket::bind("127.0.0.1:0").await?;
            advertised.push(socket.local_addr()?);
            gossip.push((socket, local(free_port())));
        }
        let grpc: Vec<SocketAddr> = (0..nodes).map(|_| local(free_port())).collect();
        let mut members = Vec::new();
        for at in 0..nodes {
            let mut routes = Vec::new();
            for to in (0..nodes).filter(|to| *to != at) {
                routes.push((grpc[to], links.connect(at, to, grpc[to]).await?));
            }
            let to_store = links.connect(at, store_index(nodes), store.address().parse()?).await?;
            let text = Configuration {
                at,
                dir: &dir.join(format!("node-{at}")),
                grpc: grpc[at],
                http: local(free_port()),
                gossip: (gossip[at].1, advertised[at]),
                seeds: &advertised,
                store: &store.node_configuration_through(&format!("http://{to_store}")),
                tls: tls.as_deref(),
            };
            members.push(text.member(route(routes))?);
        }
        links.gossip(gossip);
        let mut agent_routes = Vec::new();
        for agent in 0..AGENTS {
            let mut addresses = Vec::new();
            for (to, address) in grpc.iter().enumerate() {
                addresses.push(links.connect(nodes + agent, to, *address).await?);
            }
            agent_routes.push(addresses);
        }
        let mut sandbox = Self { links, members, store, agent_routes, tls };
        for member in &mut sandbox.members {
            member.start()?;
        }
        sandbox.ready().await?;
        Ok(sandbox)
    }

    /// Waits until every node sees all nodes as ready.
    async fn ready(&self) -> Result<()> {
        for member in &self.members {
            wait_for("a node to see all others as ready", WAIT_TIMEOUT, async || {
                let members = self.ctl(member, &["member", "list", "-o", "json"]).await?;
                let ready = members.as_array().into_iter().flatten();
                let ready = ready.filter(|member| member["state"] == "ready").count();
                ensure!(ready == self.members.len(), "node {}: {members}", member.node_id);
                anyhow::Ok(())
            })
            .await?;
        }
        Ok(())
    }

    fn virtual_agents(&self) -> Result<virtual_agents::Config> {
        let servers = self.members.iter().map(|member| member.grpc.to_string()).collect();
        let mut config = virtual_agents::Config::new(VIRTUAL_AGENTS, servers);
        config.sender.tls = self.agent_tls()?;
        Ok(config)
    }

    fn agent_tls(&self) -> Result<Option<Client>> {
        let Some(dir) = &self.tls else { return Ok(None) };
        let file = |name: &str| dir.join(name);
        let identity = Some(Identity { certificate: file("agent.crt"), key: file("agent.key") });
        Ok(Some(Client::load(ClientFiles { ca: file("ca.crt"), identity }, HTTP_2)?))
    }

    /// Starts agents that send until everything is committed. If a node fails, an agent tries the next.
    fn send(&self, seed: u64) -> Result<JoinSet<Result<LedgerAgent>>> {
        let mut sending = JoinSet::new();
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let second = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        for (number, addresses) in self.agent_routes.iter().enumerate() {
            let machine = format!("ledger-{number}");
            let mut agent = LedgerAgent::new(&machine, 2, BATCHES, ROWS_PER_BATCH, second);
            agent.tls = self.agent_tls()?;
            agent.response_timeout = Duration::from_secs(3);
            agent.in_flight_max = 12;
            let (addresses, attempts) = (addresses.clone(), AtomicUsize::new(number + seed as usize));
            let next = move || {
                format!(
                    "{scheme}://{}",
                    addresses[attempts.fetch_add(1, Ordering::Relaxed) % addresses.len()]
                )
            };
            sending.spawn(async move {
                agent.run(next, 2 * WAIT_TIMEOUT).await?;
                Ok(agent)
            });
        }
        Ok(sending)
    }

    /// Runs `metaflow ctl` against a node and parses its JSON output.
    async fn ctl(&self, member: &Member, arguments: &[&str]) -> Result<serde_json::Value> {
        let (output, response) = self.try_ctl(member, arguments).await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?} of node {}: {stderr} {response:?}", member.node_id);
        response.with_context(|| format!("{arguments:?}: {stderr}"))
    }

    /// Like `ctl`, but the command may fail.
    async fn try_ctl(
        &self,
        member: &Member,
        arguments: &[&str],
    ) -> Result<(Output, serde_json::Result<serde_json::Value>)> {
        let mut command = Command::new(binary("metaflow"));
        match &self.tls {
            Some(dir) => {
                command.env("METAFLOW_URL", format!("https://{}", member.http));
                command.env("METAFLOW_CA", dir.join("ca.crt"));
            }
            None => {
                command.env("METAFLOW_URL", format!("http://{}", member.http));
            }
        }
        let output =
            command.arg("ctl").args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await?;
        let response = serde_json::from_slice(&output.stdout);
        Ok((output, response))
    }
}

fn store_index(nodes: usize) -> PeerIndex {
    nodes + AGENTS
}

fn route(routes: Vec<(SocketAddr, SocketAddr)>) -> Route {
    Arc::new(move |address| {
        routes.iter().find(|(to, _)| *to == address).map_or(address, |(_, addresses)| *addresses)
    })
}

async fn certificates(dir: &Path, nodes: usize) -> Result<()> {
    let mut command = Command::new(binary("metaflow"));
    command.args(["ctl", "cert", "bootstrap", "--agents", "--directory"]).arg(dir);
    for node in 1..=nodes {
        command.args(["--node", &format!("n{node}")]);
    }
    let output = command.output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The contents of a node's configuration file.
struct Configuration<'a> {
    at: usize,
    dir: &'a Path,
    grpc: SocketAddr,
    http: SocketAddr,
    /// The listen address and the advertised address for gossip.
    gossip: (SocketAddr, SocketAddr),
    seeds: &'a [SocketAddr],
    store: &'a str,
    tls: Option<&'a Path>,
}

impl Configuration<'_> {
    fn member(&self, route: Route) -> Result<Member> {
        let Self { at, dir, grpc, http, gossip: (listen, advertise), seeds, store, tls } = self;
        std::fs::create_dir_all(dir)?;
        let node_id = u16::try_from(at + 1)?;
        let seeds: Vec<_> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
        let secret = dir.join("secret");
        std::fs::write(&secret, cluster::SECRET)?;
        let mut encryption = String::new();
        if let Some(tls) = tls {
            let file = |name: &str| tls.join(name);
            encryption = format!(
                "[tls]\ncertificate = {:?}\nkey = {:?}\nclient_ca = {:?}\n",
                file(&format!("n{node_id}.crt")),
                file(&format!("n{node_id}.key")),
                file("ca.crt")
            );
        }
        let text = format!(
            "node_id = {node_id}\ndata_dir = {:?}\nshutdown_timeout = \"10s\"\nmemory.budget = \
             \"{BUDGET_MIB}MiB\"\n[http]\nlisten = \"{http}\"\n[grpc]\nlisten = \"{grpc}\"\n{store}\n\
             [cluster]\nlisten = \"{listen}\"\nadvertise = \"{advertise}\"\nseeds = [{}]\nsecret_file = \
             {secret:?}\n{encryption}",
            dir.join("data"),
            seeds.join(", ")
        );
        let file = dir.join("node.toml");
        std::fs::write(&file, text)?;
        Ok(Member::new(node_id, file, *grpc, *http, route))
    }
}
