//! Tests of inventory version gaps and limits, and of agents and tags across restarts.

mod claims;
mod discovery;
mod hosts;
mod resources;
mod reused_pids;

use std::collections::HashMap;

use metaflow_schema::{enums::Kind, tables::APPLICATION_MAP_1S};
use metaflow_testkit::until;
use prost::Message as _;

use super::{inventory::*, *};
use crate::labeler::{Input, RemoteHosts};
use crate::metadata::dictionary::NodeId;
use crate::metadata::ids::IdResolver;
use crate::metadata::records::tests::Region;
use crate::runtime::rows::BatchId;

fn process(pid: u32, name: &str) -> wire::Process {
    wire::Process { pid, name: name.to_owned(), unit: name.to_owned(), ..Default::default() }
}

fn listener(port: u32, pid: u32) -> wire::Listener {
    wire::Listener { ip: vec![0; 4], port, ip_protocol: 6, pid }
}

fn interface(ip: [u8; 4]) -> wire::Interface {
    let address = wire::Address { ip: ip.to_vec(), prefix_length: 24 };
    wire::Interface { addresses: vec![address], ..Default::default() }
}

fn full(version: u64, processes: Vec<wire::Process>) -> wire::InventoryUpdate {
    wire::InventoryUpdate { version, full: true, processes, ..Default::default() }
}

fn names(inventory: &Inventory) -> Vec<String> {
    let mut names: Vec<_> = inventory.processes().map(|process| process.name).collect();
    names.sort_unstable();
    names
}

#[test]
fn deltas_apply_in_order_and_a_gap_requires_full_inventory() {
    let mut inventory = Inventory::default();
    let delta = |version, processes| wire::InventoryUpdate { version, processes, ..Default::default() };
    assert_eq!(inventory.apply(delta(1, vec![process(1, "early")])), Err(VersionGap));
    inventory.apply(full(5, vec![process(1, "init"), process(2, "nginx")])).unwrap();
    assert_eq!(inventory.apply(delta(6, vec![process(3, "redis")])), Ok(vec![Edit::Process(3)]));
    assert_eq!(names(&inventory), ["init", "nginx", "redis"]);
    assert_eq!(inventory.apply(delta(8, vec![])), Err(VersionGap));
    // After a version gap, later deltas are rejected too.
    assert_eq!(inventory.apply(delta(7, vec![])), Err(VersionGap));
    // A second full inventory: only differences become edits, and missing processes have exited.
    let edits = inventory.apply(full(9, vec![process(1, "init"), process(2, "apache")])).unwrap();
    assert_eq!((edits, inventory.running(), inventory.version()), (vec![Edit::Process(2)], 2, 9));
}

#[test]
fn exited_processes_are_kept_until_evicted() {
    let mut inventory = Inventory::default();
    inventory.apply(full(1, (1..=10).map(|pid| process(pid, "worker")).collect())).unwrap();
    let gone = |version, gone_pids| wire::InventoryUpdate { version, gone_pids, ..Default::default() };
    assert_eq!(inventory.apply(gone(2, vec![3, 3, 99])), Ok(vec![]));
    assert_eq!((inventory.running(), inventory.process(3).is_some()), (9, true));
    // The PID is reused by a running process, which is not evicted.
    let back = wire::InventoryUpdate { version: 3, processes: vec![process(3, "new")], ..Default::default() };
    assert_eq!(inventory.apply(back), Ok(vec![Edit::Process(3)]));
    assert_eq!((inventory.running(), names(&inventory)[0].as_str()), (10, "new"));

    inventory.apply(gone(4, vec![5])).unwrap();
    let many = 1_000..1_000 + u32::try_from(EXITED_MAX).unwrap();
    let started = many.clone().map(|pid| process(pid, "short")).collect();
    inventory.apply(wire::InventoryUpdate { version: 5, processes: started, ..Default::default() }).unwrap();
    let edits = inventory.apply(gone(6, many.collect())).unwrap();
    assert_eq!(edits, [Edit::DeleteProcess(5)]);
    assert_eq!((inventory.process(5), inventory.running()), (None, 9));

    let mut ended = |agents| {
        let mut edits = Vec::new();
        inventory.trim_exited_to_share(agents, &mut edits);
        edits.len()
    };
    assert_eq!(ended(10), 0);
    assert_eq!(ended(1_000), EXITED_MAX - 262, "a node with many agents remembers less of each");
    assert_eq!(ended(100_000), 262 - 64);
    assert_eq!((inventory.running(), inventory.processes().count()), (9, 9 + 64));
}

#[test]
fn invalid_or_excess_items_are_dropped_and_counted() {
    let mut inventory = Inventory::default();
    let over = u32::try_from(PROCESSES_MAX).unwrap() + 5;
    let sockets = u32::try_from(LISTENERS_MAX).unwrap() + 3;
    let mut message = full(1, (0..over + 1).map(|pid| process(pid, "p")).collect());
    message.listeners = (0..sockets).map(|port| listener(port, 1)).collect();
    message.listeners.push(listener(70_000, 1));
    message.interfaces = vec![interface([10, 0, 0, 1]); ADDRESSES_MAX + 2];
    message.processes[1].name = "\u{e9}".repeat(1_000);
    inventory.apply(message).unwrap();
    assert_eq!((inventory.running(), inventory.listeners().len()), (PROCESSES_MAX, LISTENERS_MAX));
    assert_eq!(inventory.addresses().len(), ADDRESSES_MAX);
    // PID 0 and five excess processes, three excess listeners and one with an invalid port, two excess
    // addresses.
    assert_eq!(inventory.rejected(), 6 + 4 + 2);
    assert_eq!(wire::Process::decode(inventory.process(1).unwrap()).unwrap().name.len(), 256);
}

async fn start(config: Config, disk: Disk, names: Dictionary) -> Controller {
    let supervisor = Supervisor::start().await.unwrap();
    Controller::start(&supervisor, config, disk, names).await.unwrap()
}

fn dictionary(disk: &Disk) -> Dictionary {
    let config = dictionary::Config::new(NodeId::new(1).unwrap());
    Dictionary::open(disk.clone(), config, &HashMap::new()).unwrap()
}

async fn node(dir: &std::path::Path, number: u16) -> (Controller, Dictionary) {
    let disk = Disk::open(&dir.join(number.to_string())).unwrap();
    let config = dictionary::Config::new(NodeId::new(number).unwrap());
    let names = Dictionary::open(disk.clone(), config, &HashMap::new()).unwrap();
    let config = Config { clock: || 1_000, ..Config::default() };
    (start(config, disk, names.clone()).await, names)
}

fn hello(machine: &str) -> wire::Hello {
    wire::Hello {
        protocol_version: wire::PROTOCOL_VERSION,
        machine_id: machine.to_owned(),
        hostname: format!("host-{machine}"),
        ..Default::default()
    }
}

/// A tag of the server 10.0.0.1:80, according to the snapshot and a lookup.
fn tag_of_server(snapshot: &Snapshot, names: &Dictionary, agent_id: u32, tag: &str) -> u32 {
    let hosts = HostDirectory {
        dictionary: names.clone(),
        resources: Resources::default(),
        vpc: Config::default().vpc,
    };
    tag_with_lookup(&hosts, snapshot, names, agent_id, tag)
}

fn tag_with_lookup(
    hosts: &dyn crate::labeler::HostLookup,
    snapshot: &Snapshot,
    names: &Dictionary,
    agent_id: u32,
    tag: &str,
) -> u32 {
    let columns = wire::Columns {
        addresses: vec![vec![10, 0, 0, 1]],
        strings: vec![String::new()],
        cells: APPLICATION_MAP_1S.cells([("server_port", vec![80]), ("protocol", vec![6])]),
        ..Default::default()
    };
    let batch = wire::encode_batch(agent_id, 1, &APPLICATION_MAP_1S, 1, &columns);
    let input = Input { snapshot, names, id: BatchId { agent_id, seq: 1 } };
    let rows = input
        .label_with(&batch, &mut crate::labeler::ByName, |ips| {
            RemoteHosts::find(hosts, snapshot, agent_id, ips)
        })
        .unwrap();
    u32::try_from(rows.column(tag).unwrap().number(0)).unwrap()
}

/// The service name of the server 10.0.0.1:80.
fn service(snapshot: &Snapshot, names: &Dictionary, agent_id: u32) -> Option<String> {
    let tag = |name| tag_of_server(snapshot, names, agent_id, name);
    let kind = Kind::from_number(u8::try_from(tag("auto_service_type_1")).unwrap()).unwrap();
    names.resolve(kind, tag("auto_service_id_1")).unwrap()
}

#[tokio::test]
async fn agent_keeps_proven_id_and_cannot_take_another_agents() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk, names.clone()).await;
    let elsewhere = 9 << 22 | 3;
    let greet = async |machine: &str, agent_id: u32, is_proven: bool| {
        let hello = wire::Hello { agent_id, ..hello(machine) };
        controller.hello(HelloRequest { hello, is_proven }).await.unwrap().welcome
    };
    let come = async |machine: &str, agent_id: u32| greet(machine, agent_id, true).await.agent_id;
    assert_eq!(come("a", elsewhere).await, elsewhere);
    let own = come("b", 0).await;
    assert_eq!(own >> 22, 1);
    assert_eq!(come("b", elsewhere).await, own, "this id is that of another machine");
    assert_eq!(come("b", 17).await, own, "no node gives such an id");
    assert_eq!(come("c", own + 1_000_000).await, own + 1, "this node never gave it, and its counter stays");
    // Its canonical ID is the smaller one from this node, but its batches carry the alias.
    let alias = 9 << 22 | 8;
    let refused = greet("b", alias, false).await;
    assert_eq!((refused.agent_id, refused.agent_id_unknown), (own, true), "the ID is unproven");
    assert_eq!(names.resolve(Kind::Agent, alias).unwrap(), None);
    assert_eq!(come("b", alias).await, alias);
    let known = greet("b", alias, false).await;
    assert_eq!((known.agent_id, known.agent_id_unknown), (alias, false), "by now it is known");
    assert!(!greet("b", elsewhere, false).await.agent_id_unknown, "it is another machine's");
    assert_eq!(names.lookup(Kind::Agent, "b"), Some(own));
    controller.mailbox().close().await;
}

fn web_inventory() -> wire::InventoryUpdate {
    wire::InventoryUpdate {
        version: 1,
        full: true,
        processes: vec![process(7, "nginx")],
        listeners: vec![listener(80, 7)],
        interfaces: vec![interface([10, 0, 0, 1])],
        ..Default::default()
    }
}

#[tokio::test]
async fn inventory_becomes_tags_and_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk.clone(), names.clone()).await;
    let agent_id = controller.hello(hello("m1")).await.unwrap().welcome.agent_id;
    assert_eq!(names.lookup(Kind::Agent, "m1"), Some(agent_id));
    assert_eq!(controller.inventory(agent_id, web_inventory()).await.unwrap(), InventoryReply::Accepted);
    let snapshot = controller.snapshot();
    until("the service", async || service(&snapshot.load(), &names, agent_id).as_deref() == Some("nginx"))
        .await;

    let stop = wire::InventoryUpdate {
        version: 2,
        gone_listeners: vec![listener(80, 7)],
        interfaces: vec![interface([10, 0, 0, 1])],
        ..Default::default()
    };
    assert_eq!(controller.inventory(agent_id, stop).await.unwrap(), InventoryReply::Accepted);
    until("the host", async || service(&snapshot.load(), &names, agent_id).as_deref() == Some("m1")).await;
    let again = wire::InventoryUpdate {
        version: 3,
        listeners: vec![listener(80, 7)],
        interfaces: vec![interface([10, 0, 0, 1])],
        ..Default::default()
    };
    controller.inventory(agent_id, again).await.unwrap();
    controller.mailbox().close().await;

    let controller = start(Config::default(), disk, names.clone()).await;
    let snapshot = controller.snapshot();
    assert_eq!(service(&snapshot.load(), &names, agent_id).as_deref(), Some("nginx"));
    let listed = controller.agents().await.unwrap();
    assert_eq!((listed.len(), listed[0].processes, listed[0].last_seen_ago), (1, 1, None));
    // The same machine gets the same agent ID. After a new Hello, deltas require a full inventory first.
    assert_eq!(controller.hello(hello("m1")).await.unwrap().welcome.agent_id, agent_id);
    let delta = wire::InventoryUpdate { version: 4, ..Default::default() };
    assert_eq!(controller.inventory(agent_id, delta).await.unwrap(), InventoryReply::Resend);
    assert_eq!(controller.inventory(424_242, web_inventory()).await.unwrap(), InventoryReply::Resend);
}

#[tokio::test]
async fn acknowledged_registrations_survive_controller_failure() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk, names.clone()).await;
    let first = controller.hello(hello("m1")).await.unwrap().welcome.agent_id;
    controller.inventory(first, web_inventory()).await.unwrap();
    let coming = futures::future::join_all((0..50).map(|number| {
        let (controller, machine) = (controller.clone(), format!("other-{number}"));
        async move {
            // Retry on failure, as agents do.
            while controller.hello(hello(&machine)).await.is_err() {
                tokio::task::yield_now().await;
            }
        }
    }));
    let breaking = async {
        for _ in 0..3 {
            controller.mailbox().kill_actor();
            while controller.agents().await.is_err() {
                tokio::task::yield_now().await;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), async { tokio::join!(coming, breaking) }).await.unwrap();
    assert_eq!(controller.agents().await.unwrap().len(), 51);
    let snapshot = controller.snapshot();
    assert_eq!(service(&snapshot.load(), &names, first).as_deref(), Some("nginx"));
}

#[tokio::test]
async fn agent_status_is_reported_within_limits() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let config = Config { agents_max: 1, ..Config::default() };
    let controller = start(config, disk, names.clone()).await;
    let admission = controller.hello(hello("m1")).await.unwrap();
    assert_eq!(Some(admission.welcome.vpc_id), names.lookup(Kind::Vpc, "default"));
    let agent_id = admission.welcome.agent_id;
    let losses = vec![wire::Loss { reason: "spool full".into(), rows: 3 }];
    let beat = |config_version| wire::Heartbeat {
        config_version,
        spool_bytes: 9,
        losses: losses.clone(),
        ..Default::default()
    };
    let failed = wire::Heartbeat {
        last_error: "\u{e9}".repeat(1_000),
        config_pending: vec![String::new(); 99],
        unread: vec![wire::Unread { protocol: "HTTP".into(), count: 4, ..Default::default() }],
        failing_sources: Some(wire::FailingSources {
            errors: (0..99).map(|number| (format!("source/{number}"), "e".repeat(1_000))).collect(),
        }),
        ..beat(0)
    };
    controller.heartbeat(agent_id, failed).await.unwrap();
    let agent = controller.agents().await.unwrap().remove(0);
    assert_eq!((agent.config_pending.len(), agent.failing_sources.len()), (16, 64));
    assert!(agent.failing_sources.values().all(|error| error.len() == 256));
    controller.heartbeat(agent_id, beat(7)).await.unwrap();
    let agent = controller.agents().await.unwrap().remove(0);
    assert_eq!((agent.host.as_str(), agent.spool_bytes, agent.config_version), ("host-m1", 9, 7));
    assert_eq!(agent.losses, [("spool full".to_owned(), 3)]);
    assert_eq!(agent.unparsed, [("HTTP: ".to_owned(), 4)], "only sent occasionally");
    let cut = format!("{}\u{2026}", "\u{e9}".repeat(126));
    assert_eq!((agent.last_error, agent.connections), (cut, 1), "the last error stays");
    assert!(agent.last_seen_ago.is_some() && agent.failing_sources.len() == 64, "only sent on change");
    let works = wire::Heartbeat { failing_sources: Some(wire::FailingSources::default()), ..beat(7) };
    controller.heartbeat(agent_id, works).await.unwrap();
    assert!(controller.agents().await.unwrap()[0].failing_sources.is_empty());

    let refused = |result: Result<Admission, Error>| match result {
        Err(Error::Rejected(refusal)) => refusal,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(controller.hello(hello("m2")).await), AgentRejection::Full(1));
    assert_eq!(refused(controller.hello(hello("")).await), AgentRejection::MachineId);
    let old = wire::Hello { protocol_version: 99, ..hello("m1") };
    assert_eq!(refused(controller.hello(old).await), AgentRejection::Version(99));
}

#[tokio::test]
async fn full_controller_evicts_agents_not_seen_since_startup() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let config = Config { agents_max: 1, ..Config::default() };
    let controller = start(config.clone(), disk.clone(), names.clone()).await;
    let first = controller.hello(hello("m1")).await.unwrap().welcome.agent_id;
    controller.inventory(first, web_inventory()).await.unwrap();
    controller.mailbox().close().await;
    let controller = start(config.clone(), disk.clone(), names.clone()).await;
    let second = controller.hello(hello("m2")).await.unwrap().welcome.agent_id;
    assert_ne!(first, second);
    controller.mailbox().close().await;
    let controller = start(config, disk, names).await;
    let machines: Vec<_> =
        controller.agents().await.unwrap().into_iter().map(|agent| agent.machine_id).collect();
    assert_eq!(machines, ["m2"]);
}

#[tokio::test]
async fn inactive_agents_lose_inventory_but_stay_listed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let config = Config { publishes_hosts: false, ..Config::default() };
    let open = || {
        let known = Shared {
            dictionary: names.clone(),
            snapshot: SharedSnapshot::default(),
            resources: Resources::default(),
            overrides: SharedOverrides::default(),
            assignments: watch::Sender::default(),
        };
        Core::open(config.clone(), disk.clone(), known).map(|core| (core, Instant::now()))
    };
    let (mut core, now) = open().unwrap();
    let greetings = ResolvedHello::resolve_all(&names, vec![hello("m1").into(), hello("m2").into()]).unwrap();
    let agents = [0, 1].map(|at: usize| greetings[at].as_ref().unwrap().agent_id);
    core.hello(greetings, now).unwrap();
    for (agent_id, ip) in agents.iter().zip([1, 2]) {
        let inventory =
            wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, ip])], ..web_inventory() };
        assert_eq!(core.inventory(*agent_id, inventory, now).unwrap(), InventoryReply::Accepted);
    }
    let service = |core: &mut Core| {
        core.publish().unwrap();
        service(&core.snapshot.load(), &names, agents[0])
    };
    assert_eq!(service(&mut core).as_deref(), Some("nginx"));
    let ids = [Kind::Process, Kind::Unit].map(|kind| names.lookup(kind, "nginx").map(|id| (kind, id)));
    names.forget(&Vec::from_iter(ids.into_iter().flatten())).unwrap();
    assert_eq!(names.lookup(Kind::Process, "nginx"), None);
    core.expire_inventory(now).unwrap();
    assert_eq!(service(&mut core).as_deref(), Some("nginx"), "a running process gets a new ID");
    let processes =
        |core: &Core| core.agents.list(0, now).iter().map(|agent| agent.processes).collect::<Vec<_>>();
    let then = now + config.inventory_ttl;
    core.agents.heartbeat(agents[1], wire::Heartbeat::default(), then);
    core.expire_inventory(now).unwrap();
    assert_eq!(processes(&core), [1, 1]);
    core.expire_inventory(then).unwrap();
    assert_eq!(processes(&core), [0, 1]);
    assert_ne!(service(&mut core).as_deref(), Some("nginx"));
    let (mut core, now) = open().unwrap();
    assert_eq!(processes(&core), [0, 1], "also deleted from disk");
    core.expire_inventory(now).unwrap();
    assert_eq!(processes(&core), [0, 1], "it may have been seen just before startup");
    drop(core);

    let config = Config { inventory_ttl: Duration::from_millis(60), ..Config::default() };
    let controller = start(config, disk, names).await;
    let waiting =
        async { while controller.agents().await.unwrap().iter().any(|agent| agent.processes > 0) {} };
    tokio::time::timeout(Duration::from_secs(20), waiting)
        .await
        .expect("inventory of inactive agents should expire");
    assert_eq!(controller.agents().await.unwrap().len(), 2);
}

#[tokio::test]
async fn paging_lists_each_agent_once() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk, names).await;
    assert_eq!(controller.agents().await.unwrap(), []);
    let machines: Vec<String> = (0..600).map(|at| format!("m{at:03}")).collect();
    let mut greetings = tokio::task::JoinSet::new();
    for machine in machines.clone() {
        let controller = controller.clone();
        greetings.spawn(async move { controller.hello(hello(&machine)).await.unwrap() });
    }
    greetings.join_all().await;
    let mut listed: Vec<String> =
        controller.agents().await.unwrap().into_iter().map(|agent| agent.machine_id).collect();
    listed.sort_unstable();
    assert_eq!(listed, machines);
}

/// All values are looked up in one request, so that new ones cost a single fsync.
#[test]
fn building_a_view_queries_the_dictionary_once() {
    struct Counting(std::cell::Cell<usize>);
    impl IdResolver for Counting {
        type Error = std::convert::Infallible;
        fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Self::Error> {
            self.0.set(self.0.get() + 1);
            assert!(wanted.contains(&(Kind::Subnet, "10.0.0.0/24")), "{wanted:?}");
            Ok(vec![1; wanted.len()])
        }
        fn may_exist(&self, _kind: Kind, _id: u32) -> bool {
            true
        }
    }
    let mut inventory = Inventory::default();
    inventory.apply(web_inventory()).unwrap();
    let names = Counting(0.into());
    view::build(&inventory, crate::labeler::HostTags::default(), vec![], &names).unwrap();
    assert_eq!(names.0.get(), 1);
}
