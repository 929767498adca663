//! The cluster for a chaos run: real nodes, each with its own network namespace and small disk, and a
//! ClickHouse server for each region. Also applies the plan's faults to them.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::store_proxy::Proxy;
use metaflow_testkit::{
    Node, StoreServer, binary, clock,
    disk::SmallDisk,
    network::{Network, SlowLink},
    tail, upgraded_binary, wait_for,
};
use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::{
    checks::Observer,
    now_seconds,
    plan::{AGENT_GROUPS, Fault, Plan, REGIONS},
    traffic::{
        check_region_alone,
        hosts::{Hosts, host_name},
    },
};

/// Memory budget of a node's process.
const MEMORY_BUDGET: u64 = 192 << 20;
/// Size of the disk for a node's WAL and dictionary. WAL files are preallocated.
const DISK_BYTES: u64 = 96 << 20;
/// Failure detector threshold. Nodes and ClickHouse share a few cores here and wait longer for CPU than on
/// dedicated machines, so the default would mark healthy nodes as dead.
const PHI_THRESHOLD: &str = "12.0";
const STORE_PORT: u16 = 8123;
const SECRET_FILE: &str = "cluster-secret";
const GOSSIP_PORT: u16 = 20037;
/// Network namespace for a second node with a duplicate node ID.
const TWIN: &str = "twin";
/// The usual delay between regions, in each direction.
const WAN_DELAY_MS: u64 = 10;

/// The run's network, and runtimes whose sockets are in its namespaces.
pub struct Namespaces {
    pub network: Network,
    /// The checks run here. This namespace is never cut off.
    pub watch: Runtime,
    pub agents: Vec<Runtime>,
    pub store: Runtime,
    /// The link to the second region, or to the last node of the only one.
    wan: Option<SlowLink>,
}

pub fn node_namespace(node: usize) -> String {
    format!("node{node}")
}

fn agents_namespace(agents: usize) -> String {
    format!("agents{agents}")
}

fn store_namespace(server: usize) -> String {
    format!("store{server}")
}

/// The namespaces of a region's store, nodes and hosts.
fn region_namespaces(plan: &Plan, region: usize) -> Vec<String> {
    let own = |count| (0..count).filter(|number| plan.home_of(*number) == region);
    own(plan.nodes)
        .map(node_namespace)
        .chain((0..plan.hosts).filter(|host| plan.region_of(*host) == region).map(host_name))
        .chain(own(plan.servers()).map(store_namespace))
        .collect()
}

impl Namespaces {
    pub fn make(plan: &Plan) -> Result<Self> {
        let mut namespaces = vec!["watch".to_owned(), TWIN.to_owned()];
        namespaces.extend((0..AGENT_GROUPS).map(agents_namespace));
        namespaces.extend((0..plan.regions).flat_map(|region| region_namespaces(plan, region)));
        let network = Network::create(&namespaces)?;
        let is_delayed = plan.steps.iter().any(|step| matches!(step.fault, Fault::WanDelay { .. }));
        let distant = match plan.regions {
            1 => is_delayed.then(|| vec![node_namespace(plan.nodes - 1)]),
            _ => Some(region_namespaces(plan, 1)),
        };
        let wan = distant.map(|distant| network.move_behind_link(&distant)).transpose()?;
        wan.iter().try_for_each(|wan| wan.set_delay(WAN_DELAY_MS))?;
        let agents = (0..AGENT_GROUPS).map(|agents| network.runtime(&agents_namespace(agents)));
        Ok(Self {
            watch: network.runtime("watch")?,
            agents: agents.collect::<Result<_>>()?,
            store: network.runtime(&store_namespace(0))?,
            wan,
            network,
        })
    }

    /// The IP address of a node, which never changes.
    pub fn node(&self, node: usize) -> Ipv4Addr {
        self.network.address(&node_namespace(node))
    }
}

pub struct TestCluster<'a> {
    pub(crate) plan: &'a Plan,
    namespaces: &'a Namespaces,
    dir: PathBuf,
    pub nodes: Vec<Node>,
    /// Extra nodes started with a duplicate node ID, each with its disk. Only the last may still be running.
    twins: Vec<(Node, SmallDisk)>,
    disks: Vec<SmallDisk>,
    /// One for each region, and then the others of a mirrored one.
    pub(crate) stores: Vec<StoreServer>,
    pub(crate) hosts: Hosts,
    /// The agents' credentials, if the plan has mutual TLS.
    pub(crate) agent_tls: Option<Client>,
    /// The proxy between the nodes and ClickHouse, if there is only one region.
    proxy: Option<Proxy>,
    /// The steps in progress, each with its start in Unix seconds.
    active: BTreeMap<usize, u64>,
    /// How often a region was checked while the WAN was down.
    pub(crate) partial_results: usize,
    full: Vec<bool>,
    /// Whether each node's disk has been full at any time since the node started.
    was_full: Vec<bool>,
    /// Reports of nodes that exited on their own and were restarted.
    pub restarts: Vec<String>,
}

impl<'a> TestCluster<'a> {
    /// Starts ClickHouse and the nodes, and waits until they are ready.
    pub async fn start(plan: &'a Plan, namespaces: &'a Namespaces, dir: &Path) -> Result<Self> {
        let (stores, proxy) = if plan.servers() == 1 {
            let (store, proxy) = start_store(namespaces, dir).await?;
            (vec![store], Some(proxy))
        } else {
            (start_region_stores(plan, namespaces, dir).await?, None)
        };
        std::fs::write(dir.join(SECRET_FILE), metaflow_testkit::cluster::SECRET)?;
        let agent_tls = plan.mutual_tls.then(|| create_certificates(plan, namespaces, dir)).transpose()?;
        let mut cluster = Self {
            agent_tls,
            plan,
            namespaces,
            dir: dir.to_owned(),
            nodes: vec![],
            twins: vec![],
            disks: vec![],
            stores,
            hosts: Hosts::default(),
            proxy,
            active: BTreeMap::new(),
            partial_results: 0,
            full: vec![false; plan.nodes],
            was_full: vec![false; plan.nodes],
            restarts: vec![],
        };
        for node in 0..plan.nodes {
            cluster.configure(node)?;
            cluster.nodes[node].spawn()?;
        }
        cluster.ready().await?;
        Ok(cluster)
    }

    fn configure(&mut self, node: usize) -> Result<()> {
        let dir = self.dir.join(node_namespace(node));
        self.disks.push(SmallDisk::mount(&dir.join("data/state"), DISK_BYTES)?);
        let mut namespace = self.namespaces.network.namespace(&node_namespace(node));
        self.set_clock(node, 0)?;
        namespace.environment = clock::environment(&self.clock(node))?;
        let configuration = self.configuration(node, self.namespaces.node(node));
        self.nodes.push(Node::configure_in(&dir, u16::try_from(node + 1)?, namespace, &configuration)?);
        if self.plan.mutual_tls {
            self.nodes[node].use_tls(self.dir.join("tls/ca.crt"))?;
        }
        Ok(())
    }

    /// A node's configuration, without its node ID.
    fn configuration(&self, node: usize, address: Ipv4Addr) -> String {
        let region = self.plan.home_of(node);
        let store = match (&self.proxy, self.plan.mirrored_shard_of(node)) {
            (Some(proxy), _) => self.stores[region].node_configuration_through(proxy.url()),
            (None, None) => self.stores[region].node_configuration(),
            (None, Some(shard)) => {
                let urls =
                    self.plan.servers_of(shard).map(|it| format!("http://{}", self.stores[it].address()));
                format!(
                    "{}shard = {shard}\n",
                    self.stores[0].node_configuration_through(&urls.join("\", \""))
                )
            }
        };
        let seeds: Vec<String> = (0..self.plan.nodes)
            .map(|seed| format!("\"{}:{GOSSIP_PORT}\"", self.namespaces.node(seed)))
            .collect();
        let tls = if self.plan.mutual_tls {
            let file = |name: &str| self.dir.join("tls").join(name);
            let [certificate, key] = ["crt", "key"].map(|suffix| file(&format!("n{}.{suffix}", node + 1)));
            format!("[tls]\ncertificate = {certificate:?}\nkey = {key:?}\nclient_ca = {:?}\n", file("ca.crt"))
        } else {
            String::new()
        };
        format!(
            "{tls}{store}\n[memory]\nbudget = \"{}MiB\"\n[cluster]\nlisten = \
             \"{address}:{GOSSIP_PORT}\"\nphi_threshold = {PHI_THRESHOLD}\nzone = \"z{node}\"\nseeds = \
             [{}]\nsecret_file = {:?}\nregion = {:?}\n",
            MEMORY_BUDGET >> 20,
            seeds.join(", "),
            self.dir.join(SECRET_FILE),
            REGIONS[region],
        )
    }

    fn start_twin(&mut self, node: usize) -> Result<()> {
        let dir = self.dir.join(format!("{TWIN}{}", self.twins.len()));
        let disk = SmallDisk::mount(&dir.join("data/state"), DISK_BYTES)?;
        let configuration = self.configuration(node, self.namespaces.network.address(TWIN));
        let namespace = self.namespaces.network.namespace(TWIN);
        let mut twin = Node::configure_in(&dir, u16::try_from(node + 1)?, namespace, &configuration)?;
        twin.spawn()?;
        self.twins.push((twin, disk));
        Ok(())
    }

    /// Waits until the nodes with a duplicate ID have exited. They first store what they accepted.
    pub async fn wait_for_twins_to_exit(&mut self) -> Result<()> {
        for (twin, _) in self.twins.iter_mut().filter(|(twin, _)| twin.pid().is_some()) {
            twin.ended().await.context("node with a duplicate ID")?;
        }
        Ok(())
    }

    fn clock(&self, node: usize) -> PathBuf {
        self.dir.join(format!("clock{node}"))
    }

    /// Offsets the wall clock of a node and its embedded engine from the machine's.
    fn set_clock(&self, node: usize, seconds: i64) -> Result<()> {
        clock::set_offset(&self.clock(node), seconds)
    }

    /// Waits until all nodes are ready.
    pub async fn ready(&mut self) -> Result<()> {
        for store in &self.stores {
            store.ready().await?;
        }
        for node in &mut self.nodes {
            node.ready().await?;
        }
        Ok(())
    }

    /// Starts the fault of a step.
    pub async fn begin(&mut self, step: usize) -> Result<()> {
        self.active.insert(step, now_seconds());
        match &self.plan.steps[step].fault {
            Fault::Kill { node } => {
                self.check_memory(*node)?;
                self.nodes[*node].kill().await
            }
            Fault::Restart { node } => self.nodes[*node].terminate().await,
            Fault::Stop { node } => self.nodes[*node].signal(Signal::STOP),
            Fault::StoreStop { server } => self.stores[*server].signal(Signal::STOP),
            Fault::StoreKill { server } => self.stores[*server].kill().await,
            Fault::StoreWipe { server } => {
                self.wait_for_mirror(*server).await?;
                self.stores[*server].kill().await?;
                self.stores[*server].wipe()
            }
            Fault::StoreRevert { server } => {
                self.wait_for_mirror(*server).await?;
                self.stores[*server].kill().await
            }
            Fault::Wipe { node } => {
                self.nodes[*node].kill().await?;
                let data = self.dir.join(node_namespace(*node)).join("data");
                let files = [std::fs::read_dir(data.join("state"))?, std::fs::read_dir(data)?];
                let mut paths = files.into_iter().flatten().flatten().map(|entry| entry.path());
                paths
                    .try_for_each(|path| if path.is_file() { std::fs::remove_file(path) } else { Ok(()) })?;
                Ok(())
            }
            Fault::AgentRestart { host } => self.hosts.signal_agent(*host, "TERM"),
            Fault::AgentKill { host } => self.hosts.signal_agent(*host, "KILL"),
            Fault::WanDelay { milliseconds } => self.set_wan_delay(*milliseconds),
            Fault::ResponsesLost { inserts } => self.drop_responses(*inserts),
            Fault::DiskFull { node } => {
                (self.full[*node], self.was_full[*node]) = (true, true);
                self.disks[*node].fill(0)
            }
            Fault::Clock { node, seconds } => self.set_clock(*node, *seconds),
            Fault::Twin { node } => {
                // The previous duplicate node must have exited first.
                self.wait_for_twins_to_exit().await?;
                self.start_twin(*node)
            }
            _ => self.cut(),
        }
    }

    /// Ends the fault of a step.
    pub async fn end(&mut self, step: usize) -> Result<()> {
        let since = self.active.remove(&step).context("the fault has not begun")?;
        match &self.plan.steps[step].fault {
            Fault::Kill { node } | Fault::Wipe { node } => {
                self.was_full[*node] = self.full[*node];
                self.nodes[*node].spawn()
            }
            Fault::Restart { node } => {
                self.nodes[*node].set_program(upgraded_binary("metaflow"));
                self.nodes[*node].restart().await
            }
            Fault::Stop { node } => self.nodes[*node].signal(Signal::CONT),
            Fault::StoreStop { server } => self.stores[*server].signal(Signal::CONT),
            Fault::StoreKill { server } if self.plan.is_pair() => {
                self.stores[*server].copy_disk()?;
                self.stores[*server].spawn()
            }
            Fault::StoreKill { server } | Fault::StoreWipe { server } => self.stores[*server].spawn(),
            Fault::StoreRevert { server } => {
                self.stores[*server].revert_disk()?;
                self.stores[*server].spawn()
            }
            Fault::AgentRestart { host } | Fault::AgentKill { host } => self.hosts.restart_agent(*host),
            Fault::WanDelay { .. } => self.set_wan_delay(WAN_DELAY_MS),
            Fault::WanCut { .. } => {
                self.check_regions_alone(since).await?;
                self.cut()
            }
            Fault::ResponsesLost { .. } => self.drop_responses(0),
            Fault::DiskFull { node } => {
                self.full[*node] = false;
                self.disks[*node].empty()
            }
            Fault::Clock { node, .. } => self.set_clock(*node, 0),
            Fault::Twin { .. } => {
                let (twin, _) = self.twins.last().context("no duplicate node was started")?;
                twin.signal(Signal::TERM)
            }
            _ => self.cut(),
        }
    }

    /// Waits until the nodes of a server's shard that respond take its other server for complete.
    async fn wait_for_mirror(&self, server: usize) -> Result<()> {
        let pair = self.plan.servers_of(self.plan.mirrored_shard_of(server).context("it has no mirror")?);
        let url = format!("http://{}", self.stores[pair[usize::from(pair[0] == server)]].address());
        let observer = Observer::new(&self.nodes, Duration::from_secs(5))?;
        let is_faulty = |number: &usize| {
            self.active_faults().any(|fault| match fault {
                Fault::Kill { node }
                | Fault::Stop { node }
                | Fault::Isolate { node }
                | Fault::Wipe { node } => node == number,
                _ => false,
            })
        };
        wait_for("the other server to be repaired", Duration::from_secs(180), async || {
            for node in pair.into_iter().filter(|node| !is_faulty(node)) {
                let servers = observer.page(node, "/v1/stores").await?;
                let mut states = servers.as_array().into_iter().flatten();
                ensure!(states.any(|it| it["url"] == url && it["state"] == "complete"), "{servers}");
            }
            Ok(())
        })
        .await
    }

    fn active_faults(&self) -> impl Iterator<Item = &Fault> {
        self.active.keys().map(|step| &self.plan.steps[*step].fault)
    }

    /// Checks each region that has no other fault, before the WAN heals.
    async fn check_regions_alone(&mut self, since: u64) -> Result<()> {
        for region in 0..self.plan.regions {
            if self.active_faults().all(|fault| !fault.is_in_region(self.plan, region)) {
                check_region_alone(self, region, since).await?;
                self.partial_results += 1;
            }
        }
        Ok(())
    }

    fn drop_responses(&self, inserts: u32) -> Result<()> {
        self.proxy.as_ref().context("the stores of regions have no proxy")?.drop_responses(inserts);
        Ok(())
    }

    fn set_wan_delay(&self, milliseconds: u64) -> Result<()> {
        self.namespaces.wan.as_ref().context("the network has no slow link")?.set_delay(milliseconds)
    }

    fn cut(&self) -> Result<()> {
        let directions: Vec<_> =
            self.active_faults().flat_map(|fault| directions(fault, self.plan)).collect();
        self.namespaces.network.cut(&directions)
    }

    /// Restarts nodes that exited on their own, as a service manager would. A full disk is the only
    /// acceptable reason for exiting.
    pub fn supervise(&mut self) -> Result<()> {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let Some(status) = node.take_exit_status()? else { continue };
            let end = format!("node {index} exited with {status}:\n{}", tail(&node.log()));
            ensure!(self.was_full[index], "{end}");
            self.was_full[index] = self.full[index];
            self.restarts.push(end);
            node.spawn()?;
        }
        Ok(())
    }

    /// Checks I9, in release builds: unoptimized code alone takes half of the budget.
    pub fn check_memory(&self, node: usize) -> Result<()> {
        // A node that is down uses no memory.
        if cfg!(debug_assertions) || self.nodes[node].pid().is_none() {
            return Ok(());
        }
        let peak = self.nodes[node].peak_bytes()?;
        ensure!(peak <= MEMORY_BUDGET, "I9: node {node} used {peak} bytes with a budget of {MEMORY_BUDGET}");
        Ok(())
    }
}

/// Creates a CA and the certificates of the nodes and agents. Returns the agents' client.
fn create_certificates(plan: &Plan, namespaces: &Namespaces, dir: &Path) -> Result<Client> {
    let dir = dir.join("tls");
    let mut command = std::process::Command::new(binary("metaflow"));
    command.args(["ctl", "cert", "bootstrap", "--agents", "--directory"]).arg(&dir);
    command.args((0..plan.nodes).map(|node| format!("--node=n{},{}", node + 1, namespaces.node(node))));
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let identity = Some(Identity { certificate: dir.join("agent.crt"), key: dir.join("agent.key") });
    Ok(Client::load(ClientFiles { ca: dir.join("ca.crt"), identity }, HTTP_2)?)
}

/// Starts one ClickHouse server for all nodes, and the proxy in front of it.
async fn start_store(namespaces: &Namespaces, dir: &Path) -> Result<(StoreServer, Proxy)> {
    let address = format!("{}:{STORE_PORT}", namespaces.network.address(&store_namespace(0)));
    let namespace = namespaces.network.namespace(&store_namespace(0));
    let mut server = StoreServer::configure_in(&dir.join("store"), namespace, address.clone())?;
    let target = server.address();
    let listening = async move { Proxy::start_on(&address, &target, "l7_flow_log").await };
    let proxy = namespaces.store.spawn(listening).await??;
    server.start().await?;
    Ok((server, proxy))
}

async fn start_region_stores(plan: &Plan, namespaces: &Namespaces, dir: &Path) -> Result<Vec<StoreServer>> {
    let mut stores = Vec::new();
    for namespace in (0..plan.servers()).map(store_namespace) {
        let address = format!("{}:{STORE_PORT}", namespaces.network.address(&namespace));
        let location = namespaces.network.namespace(&namespace);
        let mut store = StoreServer::configure_member(&dir.join(namespace), location, address)?;
        store.start().await?;
        stores.push(store);
    }
    Ok(stores)
}

/// The directions that a network fault cuts.
fn directions(fault: &Fault, plan: &Plan) -> Vec<(String, String)> {
    let all = || {
        let regions = (0..plan.regions).flat_map(|region| region_namespaces(plan, region));
        regions.chain((0..AGENT_GROUPS).map(agents_namespace))
    };
    let both = |a: String, b: String| [(a.clone(), b.clone()), (b, a)];
    match fault {
        Fault::Isolate { node } => {
            let own = node_namespace(*node);
            all().filter(|other| *other != own).flat_map(|other| both(own.clone(), other)).collect()
        }
        Fault::StoreIsolate { server } => {
            let own = store_namespace(*server);
            all().filter(|other| *other != own).flat_map(|other| both(own.clone(), other)).collect()
        }
        Fault::Split { nodes: own } => {
            let mut own: Vec<String> = own.iter().map(|node| node_namespace(*node)).collect();
            own.push(agents_namespace(0));
            let others: Vec<String> = all()
                .filter(|namespace| !own.contains(namespace) && *namespace != store_namespace(0))
                .collect();
            own.iter()
                .flat_map(|own| others.iter().flat_map(|other| both(own.clone(), other.clone())))
                .collect()
        }
        Fault::OneWay { from, to } => vec![(node_namespace(*from), node_namespace(*to))],
        Fault::AgentsCut { agents, node } => both(agents_namespace(*agents), node_namespace(*node)).to_vec(),
        Fault::AcksLost { agents, node } => vec![(node_namespace(*node), agents_namespace(*agents))],
        Fault::StoreCut { node } => {
            both(node_namespace(*node), store_namespace(plan.home_of(*node))).to_vec()
        }
        Fault::Unheard { node } => {
            let others = (0..plan.nodes).filter(|other| other != node);
            others.map(|other| (node_namespace(*node), node_namespace(other))).collect()
        }
        Fault::HostCut { host } | Fault::HomeCut { host } => (0..plan.nodes)
            .filter(|node| {
                matches!(fault, Fault::HostCut { .. }) || plan.home_of(*node) == plan.region_of(*host)
            })
            .flat_map(|node| both(host_name(*host), node_namespace(node)))
            .collect(),
        Fault::WanCut { requests_too } => {
            let is_host = |name: &String| (0..plan.hosts).any(|host| host_name(host) == *name);
            let [near, far] = [0, 1].map(|region| region_namespaces(plan, region));
            let pairs =
                near.iter().flat_map(|near| far.iter().flat_map(|far| both(near.clone(), far.clone())));
            pairs.filter(|(from, to)| *requests_too || !is_host(from) || !is_host(to)).collect()
        }
        _ => vec![],
    }
}
