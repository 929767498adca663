//! Tests of settings replication and cluster-wide queries between several nodes over real connections.

use std::collections::BTreeMap;

use metaflow_actors::controller::groups::{AgentIdentity, MatchRules, Scope, Share};
use metaflow_actors::controller::{self, HelloRequest};
use metaflow_actors::labeler::{AgentView, HostTags, Input, ProcessTags, Snapshot};
use metaflow_actors::local_state::Disk;
use metaflow_actors::metadata::dictionary::Config;
use metaflow_actors::runtime::rows::{BatchId, Rows};
use metaflow_actors::runtime::supervisor::Supervisor;
use metaflow_api::agents::{AgentStatus, ConfigState};
use metaflow_api::groups::ROOT;
use metaflow_api::live::LiveFilter;
use metaflow_schema::{enums::Kind, tables::L7_FLOW_LOG};
use metaflow_testkit::until;
use metaflow_wire::{
    Columns, Heartbeat, Hello, PROTOCOL_VERSION, fleet_service_server::FleetServiceServer,
    node_service_server::NodeServiceServer,
};
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::watch,
    task::JoinHandle,
};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::api::grpc::{fleet::Service, nodes::PeerService};
use crate::auth::cluster_secret::FromNode;
use crate::cluster::live_requests::{LiveUpdate, filter_to_wire};
use crate::cluster::placement::PlacementSnapshot;

struct Member {
    fleet: Fleet,
    placements: watch::Sender<Arc<PlacementSnapshot>>,
    address: SocketAddr,
    tasks: Vec<JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

impl Member {
    async fn start(number: u16, trusts_callers: bool) -> Self {
        let own = NodeId::new(number).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        let dictionary = Dictionary::open(disk.clone(), Config::new(own), &Default::default()).unwrap();
        let supervisor = Supervisor::start().await.unwrap();
        let config = controller::Config::default();
        let controller = Controller::start(&supervisor, config, disk, dictionary.clone()).await.unwrap();
        let (placements, receiver) = watch::channel(Arc::default());
        let fleet = Fleet {
            own,
            registry: Registry::new(dictionary.records().clone()),
            controller,
            dictionary,
            tap: Arc::default(),
            peers: Peers::new(own, receiver, None, None),
            events: Events::default(),
            refused: crate::monitoring::offenses::Offenses::default(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let service = Service { fleet: fleet.clone(), stop: CancellationToken::new() };
        let mark = move |request| if trusts_callers { FromNode::assume(request) } else { Ok(request) };
        let nodes = PeerService {
            dictionary: fleet.dictionary.clone(),
            inspector: None,
            http_routes: axum::Router::new(),
        };
        fleet.dictionary.records().set_cluster(Arc::new(fleet.peers.clone()));
        let serving = tonic::transport::Server::builder()
            .add_service(FleetServiceServer::with_interceptor(service, mark))
            .add_service(NodeServiceServer::with_interceptor(nodes, mark))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let tasks = vec![
            tokio::spawn(async move { serving.await.unwrap() }),
            tokio::spawn(fleet.peers.clone().replicate(fleet.dictionary.clone())),
        ];
        Self { fleet, placements, address, tasks, _dir: dir }
    }

    fn group_of(&self, host: &str) -> String {
        let who = AgentIdentity { hostname: host.to_owned(), ..AgentIdentity::default() };
        self.fleet.registry.groups().desired_config(&who).config.toml.clone()
    }

    async fn set(&self, settings: &str) -> ChangeResult {
        let change = Change::Set {
            group: ROOT.to_owned(),
            settings: settings.to_owned(),
            share: None,
            note: String::new(),
        };
        self.fleet.change(change, false).await.unwrap()
    }

    async fn agent(&self, machine: &str, agent_id: u32, config_version: u64) -> u32 {
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            machine_id: machine.to_owned(),
            hostname: machine.to_owned(),
            agent_id,
            ..Hello::default()
        };
        // Act as if the agent had proven that a node assigned this ID.
        let introduction = HelloRequest { hello, is_proven: true };
        let agent_id = self.fleet.controller.hello(introduction).await.unwrap().welcome.agent_id;
        let heartbeat = Heartbeat { config_version, ..Heartbeat::default() };
        self.fleet.controller.heartbeat(agent_id, heartbeat).await.unwrap();
        agent_id
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn members<const N: usize>() -> [Member; N] {
    let members = futures::future::join_all((1..=N).map(|at| Member::start(at as u16, true))).await;
    let members: [Member; N] = members.try_into().ok().unwrap();
    connect_members(&members, &(0..N).collect::<Vec<_>>());
    members
}

/// Makes the members in `side` see only each other.
fn connect_members(members: &[Member], side: &[usize]) {
    let placement = placement_of(members, side);
    for at in side {
        members[*at].placements.send_replace(Arc::clone(&placement));
    }
}

fn placement_of(members: &[Member], side: &[usize]) -> Arc<PlacementSnapshot> {
    let nodes: Vec<_> = side.iter().map(|at| (members[*at].fleet.own, members[*at].address)).collect();
    Arc::new(PlacementSnapshot::of(&nodes))
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_replicate_and_converge_after_a_partition() {
    let nodes: [Member; 3] = members().await;
    let changed = nodes[0].set("enabled = false").await;
    assert_eq!(changed.missing, []);
    let (events, _) = nodes[0].fleet.events.after(0, Some(events::Kind::Config), 9);
    assert!(events[0].text.contains("default@1") && events.len() == 1, "{events:?}");
    for node in &nodes {
        assert!(node.group_of("a").contains("enabled = false"), "applied before the response is sent");
    }
    // Partition the nodes. Both sides change the same group, and each creates a group that the other does not
    // have.
    connect_members(&nodes, &[0]);
    connect_members(&nodes, &[1, 2]);
    nodes[0].set("[limits]\ncpu_percent_max = 10").await;
    nodes[1].set("[limits]\ncpu_percent_max = 20").await;
    let make = |name: &str| Change::Group {
        name: name.to_owned(),
        parent: String::new(),
        matches: MatchRules { hostname: vec![format!("{name}-*")], ..MatchRules::default() },
    };
    nodes[0].fleet.change(make("web"), false).await.unwrap();
    nodes[2].fleet.change(make("db"), false).await.unwrap();
    assert!(nodes[2].group_of("a").contains("20") && nodes[0].group_of("a").contains("10"));
    connect_members(&nodes, &[0, 1, 2]);
    let settings = |node: &Member| node.fleet.dictionary.records().settings().borrow().clone();
    let names = |node: &Member| {
        let groups = node.fleet.registry.groups();
        groups.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };
    // Both changes have the same version, so the one from the node with the higher ID wins everywhere.
    let is_agreed = |node: &Member| {
        node.group_of("a").contains("20")
            && names(node) == ["db", "default", "web"]
            && settings(node) == settings(&nodes[0])
    };
    until("agreement", async || nodes.iter().all(is_agreed)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_the_secret_cannot_read_or_write() {
    let nodes = [Member::start(1, true).await, Member::start(2, false).await];
    // One direction only: the first node accepts any caller, so the second could pull its settings.
    nodes[0].placements.send_replace(placement_of(&nodes, &[0, 1]));
    let changed = nodes[0].set("enabled = false").await;
    assert!(changed.missing.iter().all(|node| node.reason.contains("secret")) && changed.missing.len() == 1);
    assert!(nodes[0].fleet.agents().await.unwrap().missing[0].reason.contains("secret"));
    let mut client = nodes[0].fleet.peers.fleet(nodes[1].address).unwrap();
    let code = |status: Status| status.code();
    let observed = client.observe(filter_to_wire(&LiveFilter::default())).await.map(drop).map_err(code);
    let mut client = nodes[0].fleet.peers.client(nodes[1].address).unwrap();
    let compared = client.compare(metaflow_wire::CompareRequest::default()).await.map(drop).map_err(code);
    let looked_up = client.lookup(metaflow_wire::LookupRequest::default()).await.map(drop).map_err(code);
    let refused = Err(tonic::Code::Unauthenticated);
    assert_eq!([observed, compared, looked_up], [refused; 3]);
    assert!(!nodes[1].group_of("a").contains("enabled"));
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_lists_all_agents_and_reports_unresponsive_nodes() {
    let nodes: [Member; 2] = members().await;
    let first = nodes[0].agent("machine-1", 0, 0).await;
    let second = nodes[1].agent("machine-2", 0, 0).await;
    // The agent has moved. Both nodes know it, and the one with the most recent contact wins.
    // The nodes report at different moments, so the contacts must be further apart than a call takes.
    until("the first contact to age", async || {
        let silent = nodes[0].fleet.local_agents().await.unwrap()[0].silent_ms;
        silent.is_some_and(|silent| silent > 500)
    })
    .await;
    nodes[1].agent("machine-1", first, 0).await;
    nodes[1].fleet.refused.record(&metaflow_quota::Principal::address([10, 0, 0, 7].into()), "no TLS");
    let gathered = nodes[0].fleet.agents().await.unwrap();
    assert_eq!(gathered.refusals, [(nodes[1].fleet.own, "1 address(es): 10.0.0.7 (no TLS)".to_owned())]);
    let seen: Vec<_> = gathered.agents.iter().map(|agent| (agent.agent_id, agent.node_id)).collect();
    assert_eq!(seen, BTreeMap::from([(first, 2), (second, 2)]).into_iter().collect::<Vec<_>>());
    assert!(
        gathered
            .agents
            .iter()
            .all(|agent| agent.status == AgentStatus::Ok && agent.config_state == ConfigState::Applied)
    );

    // A dry run reports the affected agents and changes nothing.
    let off = Change::Switch { on: false, scope: Scope::Agent("machine-2".to_owned()) };
    let dry = nodes[0].fleet.change(off.clone(), true).await.unwrap();
    assert_eq!((dry.agents, dry.is_done), (1, false));
    assert!(!nodes[1].group_of("machine-2").contains("enabled"));
    assert_eq!(nodes[0].fleet.change(off, false).await.unwrap().agents, 1);
    let agents = nodes[1].fleet.agents().await.unwrap().agents;
    let states: Vec<_> = agents.iter().map(|agent| (agent.machine_id.as_str(), agent.config_state)).collect();
    assert!(
        states.contains(&("machine-2", ConfigState::Waiting))
            && states.contains(&("machine-1", ConfigState::Applied)),
        "{states:?}"
    );

    // The other node is gone. Keep its port bound so that nothing else listens on it.
    let taken = TcpSocket::new_v4().unwrap();
    taken.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = taken.local_addr().unwrap();
    let placement =
        PlacementSnapshot::of(&[(nodes[0].fleet.own, nodes[0].address), (nodes[1].fleet.own, nobody)]);
    nodes[0].placements.send_replace(Arc::new(placement));
    let gathered = nodes[0].fleet.agents().await.unwrap();
    let missing: Vec<_> = gathered.missing.iter().map(|node| (node.node_id, node.address)).collect();
    assert_eq!((missing, gathered.agents.len()), (vec![(2, nobody)], 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_stops_on_every_node_when_agents_shed_load() {
    let nodes: [Member; 2] = members().await;
    let watching: Vec<_> =
        nodes.iter().map(|node| tokio::spawn(node.fleet.clone().watch_rollouts())).collect();
    let group = ROOT.to_owned();
    let settings = "[limits]\ncpu_percent_max = 1".to_owned();
    let share = Some(Share(5_000));
    let change = Change::Set { group, settings, share, note: String::new() };
    nodes[1].fleet.change(change, false).await.unwrap();
    let groups = nodes[0].fleet.registry.groups();
    for at in 0..20 {
        let machine = format!("machine-{at}");
        let who = AgentIdentity {
            machine_id: machine.clone(),
            hostname: machine.clone(),
            ..AgentIdentity::default()
        };
        let wanted = groups.desired_config(&who);
        let node = &nodes[at % 2];
        let agent_id = node.agent(&machine, 0, wanted.config.version).await;
        let shedding = u32::from(!wanted.rollouts.is_empty());
        let heartbeat = Heartbeat { config_version: wanted.config.version, shedding, ..Heartbeat::default() };
        node.fleet.controller.heartbeat(agent_id, heartbeat).await.unwrap();
    }
    let stopped = |node: &Member| {
        let groups = node.fleet.registry.groups();
        groups.group(ROOT).and_then(|group| group.rollout.clone()?.stopped)
    };
    until("stop", async || nodes.iter().all(|node| stopped(node).is_some())).await;
    assert!(stopped(&nodes[1]).unwrap().contains("shed load"));
    assert!(!nodes[1].group_of("a").contains("cpu_percent_max"));
    watching.iter().for_each(JoinHandle::abort);
}

/// Three requests. The last has no error, and its process is in the agent's inventory.
fn requests(names: &Dictionary) -> Rows {
    let columns = Columns {
        addresses: vec![vec![10, 0, 0, 1]],
        strings: vec![String::new()],
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("server_port", vec![6379; 3]),
            ("server_pid", vec![5, 0, 5]),
            ("response_status", vec![3, 3, 0]),
        ]),
    };
    let redis = ProcessTags {
        pid: 5,
        process_id: names.id(Kind::Process, "redis").unwrap(),
        ..ProcessTags::default()
    };
    let view = AgentView::new(HostTags::default(), [redis], [], vec![], vec![]);
    let id = BatchId { agent_id: 9 << 22 | 7, seq: 1 };
    let snapshot = Snapshot::default().with([(id.agent_id, Arc::new(view))]);
    Input { snapshot: &snapshot, names, id }.label_columns(&L7_FLOW_LOG, 3, columns).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn observer_gets_labeled_requests_from_all_nodes_and_drops_are_counted() {
    let nodes: [Member; 2] = members().await;
    let rows = requests(&nodes[1].fleet.dictionary);
    let show = || nodes[1].fleet.tap.publish(7, &rows);
    assert!(!nodes[1].fleet.tap.is_open());
    show();
    let wrong =
        nodes[0].fleet.calls(LiveFilter { protocol: Some("htp".to_owned()), ..LiveFilter::default() });
    assert!(wrong.unwrap_err().message().contains("HTTP"));
    let filter = LiveFilter {
        to: Some("Redis".to_owned()),
        status: Some("error".to_owned()),
        ..LiveFilter::default()
    };
    let mut parts = nodes[0].fleet.calls(filter).unwrap();
    until("an open tap", async || nodes[1].fleet.tap.is_open()).await;
    show();
    let part = tokio::time::timeout(Duration::from_secs(30), parts.recv()).await.unwrap().unwrap();
    let LiveUpdate::Calls { node, calls, dropped } = part else { panic!("{part:?}") };
    assert_eq!((node.get(), dropped), (2, 0));
    let seen: Vec<_> = calls.iter().map(|call| (call.agent_id, call.server.as_str(), call.status)).collect();
    assert_eq!(seen, [(7, "redis", 3)]);
    // Nobody reads the stream. Batches are still processed, and dropped requests are counted.
    for _ in 0..10_000 {
        show();
    }
    until("a count of what was lost", async || {
        let Some(LiveUpdate::Calls { dropped, .. }) = parts.recv().await else { return false };
        dropped > 0
    })
    .await;
    drop(parts);
    until("a closed tap", async || !nodes.iter().any(|node| node.fleet.tap.is_open())).await;
}
