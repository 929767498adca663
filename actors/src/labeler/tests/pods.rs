//! Tests of Kubernetes tagging, by a process's pod and by address.

use metaflow_schema::tags::Tags;

use super::{
    super::{
        resources::{ResourceKey, ResourceTags},
        tags::{Peer, TagResolver},
    },
    *,
};
use crate::metadata::address_matcher::AddressMatcher;

const NOW: u32 = 10_000;

type Change = (ResourceKey, Option<ResourceTags>);

/// A long-lived resource. Parents are written as `kind:key`.
fn resource(numbers: &FakeDictionary, key: &str, parents: &[&str], matchers: &[&str]) -> Change {
    let ids = std::iter::once(&key).chain(parents).map(|key| {
        let (kind, key) = parse(key);
        (kind, numbers.id(kind, key))
    });
    let matchers = matchers.iter().map(|matcher| AddressMatcher::parse(matcher).unwrap()).collect();
    let (kind, key) = parse(key);
    ((kind, key.into()), Some(ResourceTags { ids: ids.collect(), matchers, since: 1, until: 0 }))
}

fn parse(key: &str) -> (Kind, &str) {
    let (kind, key) = key.split_once(':').unwrap();
    (*Kind::ALL.iter().find(|known| known.name() == kind).unwrap(), key)
}

fn between((key, resource): Change, since: u32, until: u32) -> Change {
    (key, resource.map(|resource| ResourceTags { since, until, ..resource }))
}

/// A host with one process, that process's pod, and the address and port that it listens on.
fn host(
    numbers: &FakeDictionary,
    name: &str,
    (pid, process, pod): (u32, &str, &str),
    (ip, port): (&str, u16),
    addresses: &[&str],
) -> Arc<AgentView> {
    let uid = |uid: &str| PodRef { pod_id: numbers.id(Kind::Pod, uid), uid: uid.into() };
    let process = ProcessTags {
        pid,
        process_id: numbers.id(Kind::Process, process),
        pod: (!pod.is_empty()).then(|| uid(pod)),
        ..ProcessTags::default()
    };
    Arc::new(AgentView::new(
        HostTags {
            host_id: numbers.id(Kind::Host, name),
            vpc_id: numbers.id(Kind::Vpc, "default"),
            ..HostTags::default()
        },
        [process],
        [ListenSocket { ip: cell(ip), port, ip_protocol: 6, pid }],
        addresses.iter().map(|ip| cell(ip)).collect(),
        vec![],
    ))
}

fn find(snapshot: &Snapshot, agent_id: u32, second: u32, end: &Peer) -> Tags {
    TagResolver::new(snapshot, agent_id, second).find(end)
}

/// A server as seen by an agent at a given second: `service | instance | source`.
fn server(
    snapshot: &Snapshot,
    numbers: &FakeDictionary,
    agent_id: u32,
    address: &str,
    second: u32,
) -> String {
    let AddressMatcher { ip, port, .. } = AddressMatcher::parse(address).unwrap();
    let server = ServerAddress { ip, port, ip_protocol: 6 };
    named(numbers, find(snapshot, agent_id, second, &Peer { ip, pid: 0, is_server: true, server }))
}

fn named(numbers: &FakeDictionary, tags: Tags) -> String {
    let typed = |kind, id| {
        let kind = Kind::from_number(kind).unwrap();
        format!("{}:{}", kind.name(), numbers.name(kind, id))
    };
    format!(
        "{} | {} | {}",
        typed(tags.auto_service_type, tags.auto_service_id),
        typed(tags.auto_instance_type, tags.auto_instance_id),
        TagSource::from_number(tags.tag_source).unwrap().name()
    )
}

/// Agent 71 is on node n1, with a `web` pod and a host-network pod. Node n2 and its pods have no agent, and
/// there is a database on a host outside Kubernetes.
pub(super) fn cluster(numbers: &FakeDictionary) -> Snapshot {
    let n1 = host(numbers, "n1", (7, "nginx", "web-1"), ("10.42.0.7", 80), &["10.0.0.1", "10.42.0.7"]);
    let other = host(numbers, "n3", (8, "node_exporter", "exporter-1"), ("0.0.0.0", 9100), &["10.0.0.3"]);
    let db = host(numbers, "db", (9, "postgres", ""), ("0.0.0.0", 5432), &["10.0.0.9"]);
    let of_web = ["pod_service:web", "pod_group:web", "pod_ns:shop", "pod_cluster:c1"];
    let resources = [
        resource(numbers, "pod_node:n1", &["pod_cluster:c1"], &["10.0.0.1"]),
        resource(numbers, "pod_node:n2", &["pod_cluster:c1"], &["10.0.0.2"]),
        resource(numbers, "pod:web-1", &of_web, &["10.42.0.7"]),
        resource(numbers, "pod:web-2", &of_web, &["10.42.1.7"]),
        resource(numbers, "pod:job-1", &["pod_group:job", "pod_ns:shop", "pod_cluster:c1"], &["10.42.1.8"]),
        resource(numbers, "pod:exporter-1", &["pod_group:exporter", "pod_cluster:c1"], &[]),
        resource(
            numbers,
            "pod_service:web",
            &["pod_ns:shop", "pod_cluster:c1"],
            &["10.96.0.10:80/6", ":30080/6", "203.0.113.7:80/6"],
        ),
    ];
    Snapshot::default().with([(71, n1), (73, other), (79, db)]).with_resources(resources)
}

#[test]
fn kubernetes_peers_get_service_and_pod_tags() {
    let numbers = FakeDictionary::default();
    let snapshot = cluster(&numbers);
    for (address, expected) in [
        // On hosts with and without an agent.
        ("10.42.0.7:80", "pod_service:web | pod:web-1 | listener"),
        ("10.42.0.7:81", "pod_service:web | pod:web-1 | resource"),
        ("10.42.1.7:80", "pod_service:web | pod:web-2 | resource"),
        ("10.42.1.8:80", "pod_group:job | pod:job-1 | resource"),
        // The service itself: cluster IP, load balancer, and NodePort with or without an agent.
        ("10.96.0.10:80", "pod_service:web | pod_service:web | resource"),
        ("10.96.0.10:81", "ip: | ip: | none"),
        ("203.0.113.7:80", "pod_service:web | pod_service:web | resource"),
        ("10.0.0.1:30080", "pod_service:web | pod_service:web | resource"),
        ("10.0.0.2:30080", "pod_service:web | pod_service:web | resource"),
        ("10.0.0.9:30080", "host:db | host:db | address"),
        // A host-network pod.
        ("10.0.0.3:9100", "pod_group:exporter | pod:exporter-1 | listener"),
        ("10.0.0.2:9100", "pod_cluster:c1 | pod_node:n2 | resource"),
        ("10.0.0.1:9100", "pod_node:n1 | pod_node:n1 | resource"),
        ("10.0.0.9:5432", "process:postgres | process:postgres | listener"),
        ("8.8.8.8:53", "internet: | internet: | none"),
    ] {
        assert_eq!(server(&snapshot, &numbers, 71, address, NOW), expected, "{address}");
    }
}

#[test]
fn request_keeps_the_service_that_it_was_addressed_to() {
    let numbers = FakeDictionary::default();
    let matchers = ["10.96.0.11:80/6", ":30081/6"];
    let admin = resource(&numbers, "pod_service:admin", &["pod_ns:shop", "pod_cluster:c1"], &matchers);
    let snapshot = cluster(&numbers).with_resources([admin]);
    for (server, pid, dialed, expected) in [
        ("10.42.0.7:80", 7, "10.96.0.11:80", "pod_service:admin | pod:web-1 | process"),
        ("10.42.1.7:80", 0, "10.0.0.1:30081", "pod_service:admin | pod:web-2 | resource"),
        // A remote client's row keeps the NodePort as its server.
        ("10.0.0.1:30081", 7, "0.0.0.0", "pod_service:admin | pod:web-1 | process"),
        ("10.42.0.7:80", 7, "10.0.0.1:8080", "pod_service:web | pod:web-1 | process"),
    ] {
        let end = Peer { ip: address(server).ip, pid, is_server: true, server: address(server) };
        let tags = TagResolver::new(&snapshot, 71, NOW).find_dialed(&end, &address(dialed));
        assert_eq!(named(&numbers, tags), expected, "{dialed}");
    }
}

#[test]
fn registered_service_beats_the_name_of_its_process() {
    let numbers = FakeDictionary::default();
    let matchers = ["10.0.0.9:5432/6", "10.0.0.50:8080/6", "10.42.1.7:80/6"];
    let resources = [
        resource(&numbers, "service:orders", &[], &matchers),
        // As written in files: a port without a protocol.
        resource(&numbers, "lb:front", &[], &["203.0.113.9:443"]),
    ];
    let snapshot = cluster(&numbers).with_resources(resources);
    let db = AgentView::clone(snapshot.agent(79).unwrap()).with_display_address(Some(cell("10.0.0.9")));
    let snapshot = snapshot.with([(79, Arc::new(db))]);
    for (address, expected) in [
        ("10.0.0.50:8080", "service:orders | ip: | resource"),
        ("10.0.0.50:8081", "ip: | ip: | none"),
        ("10.0.0.9:5432", "service:orders | process:postgres | listener"),
        ("10.42.1.7:80", "pod_service:web | pod:web-2 | resource"),
        ("203.0.113.9:443", "lb:front | lb:front | resource"),
    ] {
        assert_eq!(server(&snapshot, &numbers, 71, address, NOW), expected, "{address}");
    }
    let database = cell("10.0.0.9");
    let server = ServerAddress { ip: database, port: 5432, ip_protocol: 6 };
    let tags = find(&snapshot, 71, NOW, &Peer { ip: database, pid: 0, is_server: true, server });
    assert_eq!((tags.l3_device_type, tags.l3_device_id), (Kind::Host as u8, numbers.id(Kind::Host, "db")));
    assert_eq!(numbers.name(Kind::Service, tags.service_id), "orders");
    // The same process as a client, from any address.
    for ip in ["10.0.0.9", "127.0.0.1"] {
        let client = Peer { ip: cell(ip), pid: 9, is_server: false, server: ServerAddress::default() };
        let tags = find(&snapshot, 79, NOW, &client);
        assert_eq!(numbers.name(Kind::Service, tags.service_id), "orders", "{ip}");
        assert_eq!(named(&numbers, tags), "service:orders | process:postgres | process", "{ip}");
    }
}

fn address(text: &str) -> ServerAddress {
    let AddressMatcher { ip, port, .. } = AddressMatcher::parse(text).unwrap();
    ServerAddress { ip, port, ip_protocol: 6 }
}

#[test]
fn callers_with_one_name_each_get_the_service_that_is_registered_at_their_own_port() {
    let numbers = FakeDictionary::default();
    let sockets = [("0.0.0.0", 81, 6, 1), ("172.17.0.2", 80, 6, 2), ("0.0.0.0", 83, 6, 3)];
    let processes = [1, 2, 3].map(|pid| (pid, "java", "", ""));
    let published = Forwarding { dialed: address("10.0.0.9:82"), server: address("172.17.0.2:80") };
    let host = view(&numbers, "web", &processes, &sockets, &["10.0.0.9"], ("10.0.0.0", 24))
        .with_display_address(Some(cell("10.0.0.9")))
        .with_dnat_mappings(&[published]);
    let snapshot = Snapshot::default().with([(71, Arc::new(host))]).with_resources([
        resource(&numbers, "service:cart", &[], &["10.0.0.9:81/6"]),
        resource(&numbers, "service:stock", &[], &["10.0.0.9:82/6"]),
        resource(&numbers, "service:whole-host", &[], &["10.0.0.9"]),
    ]);
    for (pid, expected) in [(1, "service:cart"), (2, "service:stock"), (3, "process:java")] {
        let client = Peer { ip: cell("10.0.0.9"), pid, is_server: false, server: ServerAddress::default() };
        assert_eq!(
            named(&numbers, find(&snapshot, 71, NOW, &client)),
            format!("{expected} | process:java | process")
        );
    }
}

#[test]
fn a_servers_rows_get_the_service_that_the_clients_node_has_translated() {
    let numbers = FakeDictionary::default();
    let admin =
        resource(&numbers, "pod_service:admin", &["pod_ns:shop", "pod_cluster:c1"], &["10.96.0.11:80/6"]);
    let snapshot = cluster(&numbers).with_resources([admin]);
    let to_pod = |dialed| Forwarding { dialed: address(dialed), server: address("10.42.0.7:80") };
    for (forwardings, expected) in [
        (vec![to_pod("10.96.0.11:80")], "admin"),
        (vec![to_pod("10.96.0.11:80"), to_pod("10.96.0.10:80")], "web"),
        (vec![], "web"),
    ] {
        let of_client = AgentView::clone(snapshot.agent(73).unwrap()).with_dnat_mappings(&forwardings);
        let snapshot = snapshot.with([(73, Arc::new(of_client))]);
        let cells =
            [("time", NOW.into()), ("server_ip", 1), ("server_port", 80), ("protocol", 6), ("server_pid", 7)];
        let columns = Columns {
            addresses: vec![vec![10, 0, 0, 3], vec![10, 42, 0, 7]],
            cells: APPLICATION_MAP_1S.cells(cells.map(|(name, cell)| (name, vec![cell]))),
            ..Columns::default()
        };
        let input = Input { snapshot: &snapshot, names: &numbers, id: ID };
        let rows = input.label_columns(&APPLICATION_MAP_1S, 1, columns).unwrap();
        let service = rows.column("auto_service_id_1").unwrap().number(0) as u32;
        assert_eq!(numbers.name(Kind::PodService, service), expected, "{forwardings:?}");
    }
}

#[test]
fn process_inherits_pod_tags_and_undiscovered_pod_has_an_id() {
    let numbers = FakeDictionary::default();
    let snapshot = cluster(&numbers);
    let client = |snapshot: &Snapshot, agent_id, pid| {
        let end = Peer { ip: cell("10.42.0.7"), pid, is_server: false, server: ServerAddress::default() };
        find(snapshot, agent_id, NOW, &end)
    };
    let tags = client(&snapshot, 71, 7);
    assert_eq!(named(&numbers, tags), "pod_service:web | pod:web-1 | process");
    let known = [
        (Kind::Host, tags.host_id, "n1"),
        (Kind::Process, tags.process_id, "nginx"),
        (Kind::PodGroup, tags.pod_group_id, "web"),
        (Kind::PodNs, tags.pod_ns_id, "shop"),
        (Kind::PodCluster, tags.pod_cluster_id, "c1"),
    ];
    for (kind, id, name) in known {
        assert_eq!(numbers.name(kind, id), name);
    }
    // A second pod on that host, not yet discovered. Its name will arrive later.
    let mut both = vec![];
    for (pid, pod) in [(7, "web-1"), (8, "new")] {
        let pod = PodRef { pod_id: numbers.id(Kind::Pod, pod), uid: pod.into() };
        let process_id = numbers.id(Kind::Process, "nginx");
        both.push(ProcessTags { pid, process_id, pod: Some(pod), ..ProcessTags::default() });
    }
    let n1 = Arc::new(AgentView::new(HostTags::default(), both, [], vec![], vec![]));
    let snapshot = snapshot.with([(71, Arc::clone(&n1))]);
    assert_eq!(named(&numbers, client(&snapshot, 71, 8)), "process:nginx | pod:new | process");
    // Without Kubernetes discovery, the process has a name but the pod does not.
    let alone = Snapshot::default().with([(71, n1)]);
    assert_eq!(named(&numbers, client(&alone, 71, 8)), "process:nginx | process:nginx | process");
}

#[test]
fn clusters_may_have_the_same_addresses() {
    let numbers = FakeDictionary::default();
    let c2 = ["pod_group:api", "pod_cluster:c2"];
    let n9 = host(&numbers, "n9", (5, "java", "api-1"), ("10.42.0.7", 80), &["10.8.0.1", "10.42.0.7"]);
    let outside = host(&numbers, "laptop", (5, "bash", ""), ("0.0.0.0", 22), &["10.7.0.1"]);
    let snapshot = cluster(&numbers).with([(81, n9), (99, outside)]).with_resources([
        resource(&numbers, "pod:api-1", &c2, &["10.42.0.7"]),
        resource(&numbers, "pod:api-2", &c2, &["10.42.1.7"]),
        resource(&numbers, "pod:api-3", &c2, &["10.42.1.9"]),
        resource(&numbers, "pod_service:api", &["pod_cluster:c2"], &["10.96.0.10:80/6", ":30080/6"]),
    ]);
    for (agent_id, address, expected) in [
        (71, "10.42.1.7:80", "pod_service:web | pod:web-2 | resource"),
        (81, "10.42.1.7:80", "pod_group:api | pod:api-2 | resource"),
        (99, "10.42.1.7:80", "ip: | ip: | none"),
        (71, "10.96.0.10:80", "pod_service:web | pod_service:web | resource"),
        (81, "10.96.0.10:80", "pod_service:api | pod_service:api | resource"),
        (99, "10.96.0.10:80", "ip: | ip: | none"),
        // Pods on hosts with agents: each host resolves its own, and other hosts those in their cluster.
        (71, "10.42.0.7:80", "pod_service:web | pod:web-1 | listener"),
        (81, "10.42.0.7:80", "pod_group:api | pod:api-1 | listener"),
        (73, "10.42.0.7:80", "pod_service:web | pod:web-1 | listener"),
        // Only one cluster has this address.
        (99, "10.42.1.9:80", "pod_group:api | pod:api-3 | resource"),
        (99, "10.0.0.2:30080", "pod_service:web | pod_service:web | resource"),
    ] {
        let found = server(&snapshot, &numbers, agent_id, address, NOW);
        assert_eq!(found, expected, "{agent_id} {address}");
    }
}

#[test]
fn address_resolves_to_the_pod_that_had_it_at_the_time() {
    let numbers = FakeDictionary::default();
    let pod = |key, since, until| {
        between(resource(&numbers, key, &["pod_cluster:c1"], &["10.42.0.7"]), since, until)
    };
    let n1 = host(&numbers, "n1", (7, "nginx", "new"), ("10.42.0.7", 80), &["10.0.0.1", "10.42.0.7"]);
    let snapshot = Snapshot::default()
        .with([(71, n1), (72, host(&numbers, "n2", (1, "sh", "x"), ("0.0.0.0", 1), &["10.0.0.2"]))])
        .with_resources([pod("pod:new", 1_060, 0), pod("pod:old", 500, 1_000), pod("pod:older", 100, 400)]);
    let at = |snapshot: &Snapshot, second| {
        let found = server(snapshot, &numbers, 72, "10.42.0.7:80", second);
        found.split(" | ").nth(1).unwrap().to_owned()
    };
    for (second, expected) in [
        (2_000, "pod:new"),
        (1_060, "pod:new"),
        // The old pod ended before the provider reported the new one.
        (1_010, "pod:new"),
        (999, "pod:old"),
        (450, "pod:old"),
        (399, "pod:older"),
        (50, "pod:older"),
    ] {
        assert_eq!(at(&snapshot, second), expected, "{second}");
    }
    // A row for the last minute arrives after all pods have ended; later rows match no pod.
    let empty = snapshot
        .with([(71, Arc::<AgentView>::default())])
        .with_resources([pod("pod:new", 1_060, 1_900), ((Kind::Pod, "old".into()), None)]);
    assert_eq!([1_950, 999, 5_000].map(|second| at(&empty, second)), ["pod:new", "pod:new", "ip:"]);
}

#[test]
fn peer_gets_tags_from_all_matching_providers() {
    let numbers = FakeDictionary::default();
    // Machine n1 and its network, as reported by a cloud and a file, and an external database.
    let resources = [
        resource(&numbers, "chost:i-1", &["region:eu-1", "az:eu-1b", "vpc:shop"], &["10.0.0.1"]),
        resource(&numbers, "subnet:inner", &["region:eu-2", "az:eu-2a"], &["10.0.0.0/24"]),
        resource(&numbers, "lb:front", &["region:eu-1"], &["203.0.113.7"]),
        resource(&numbers, "chost:db-7", &["region:eu-2"], &["10.0.0.50"]),
        resource(
            &numbers,
            "service:billing",
            &["pod_service:billing", "pod_cluster:c1"],
            &["10.0.0.50:5432/6"],
        ),
        resource(&numbers, "service:db", &["pod_service:db", "pod_cluster:c1"], &["10.0.0.9:5432/6"]),
    ];
    let snapshot = cluster(&numbers).with_resources(resources);
    let view = AgentView::clone(snapshot.agent(71).unwrap()).with_display_address(Some(cell("10.0.0.1")));
    let snapshot = snapshot.with([(71, Arc::new(view))]);
    let tags = |(address, pid): (&str, u32)| {
        let AddressMatcher { ip, port, .. } = AddressMatcher::parse(address).unwrap();
        let server = ServerAddress { ip, port, ip_protocol: 6 };
        let tags = find(&snapshot, 71, NOW, &Peer { ip, pid, is_server: true, server });
        let known = [
            (Kind::Region, tags.region_id),
            (Kind::Az, tags.az_id),
            (Kind::Chost, tags.chost_id),
            (Kind::Lb, tags.lb_id),
            (Kind::PodService, tags.pod_service_id),
            (Kind::Pod, tags.pod_id),
            (Kind::Process, tags.process_id),
        ];
        let known = known.into_iter().filter(|(_, id)| *id != 0);
        known.map(|(kind, id)| numbers.name(kind, id)).collect::<Vec<_>>().join(" ")
    };
    for (end, expected) in [
        // The node: an address match takes precedence over a network match.
        (("10.0.0.1:9999", 0), "eu-1 eu-1b i-1"),
        (("10.0.0.2:9999", 0), "eu-2 eu-2a"),
        // A pod has the region of its machine, even when seen at another address.
        (("10.42.0.7:80", 7), "eu-1 eu-1b i-1 web web-1 nginx"),
        (("127.0.0.1:80", 7), "eu-1 eu-1b i-1 web web-1 nginx"),
        // Kubernetes matches the port, and another provider the address.
        (("203.0.113.7:80", 0), "eu-1 front web"),
        // Manually defined endpoints, without and with an agent.
        (("10.0.0.50:5432", 0), "eu-2 eu-2a db-7 billing"),
        (("10.0.0.50:22", 0), "eu-2 eu-2a db-7"),
        (("10.0.0.9:5432", 0), "eu-2 eu-2a db postgres"),
    ] {
        assert_eq!(tags(end), expected, "{end:?}");
    }
    assert_eq!(
        server(&snapshot, &numbers, 71, "10.0.0.9:5432", NOW),
        "pod_service:db | process:postgres | listener"
    );
}

#[test]
fn vpcs_may_have_the_same_addresses() {
    let numbers = FakeDictionary::default();
    // A host with one server named after it, and optionally a machine ID from its cloud.
    let on = |name: &str, ip: &str, machine: &str| {
        let process_id = numbers.id(Kind::Process, name);
        let (vpc_id, chost_id) = (numbers.id(Kind::Vpc, "default"), numbers.id(Kind::Chost, machine));
        let host = HostTags { vpc_id, chost_id, ..HostTags::default() };
        let process = ProcessTags { pid: 5, process_id, ..ProcessTags::default() };
        let listening = ListenSocket { ip: [0; 16], port: 80, ip_protocol: 6, pid: 5 };
        let view = AgentView::new(host, [process], [listening], vec![cell(ip)], vec![]);
        Arc::new(view.with_display_address(Some(cell(ip))))
    };
    let machines = [
        ("chost:i-a1", "vpc:a", "10.0.0.1"),
        ("chost:i-a2", "vpc:a", "10.0.0.2"),
        ("chost:i-a4", "vpc:a", "10.0.0.4"),
        ("subnet:a", "vpc:a", "10.0.0.0/24"),
        ("chost:i-b1", "vpc:b", "10.0.0.1"),
        ("chost:i-b2", "vpc:b", "10.0.0.2"),
        ("chost:i-b3", "vpc:b", "10.0.0.3"),
        ("chost:i-b4", "vpc:b", "10.0.0.4"),
        ("chost:i-b9", "vpc:b", "10.9.0.9"),
    ];
    let machines = machines.map(|(key, vpc, matcher)| resource(&numbers, key, &[vpc], &[matcher]));
    let snapshot = Snapshot::default()
        .with([
            (1, on("a1", "10.0.0.1", "i-a1")),
            (2, on("b1", "10.0.0.1", "i-b1")),
            (3, on("b3", "10.0.0.3", "")),
            (4, on("a4 or b4", "10.0.0.4", "")),
            (9, on("b9", "10.9.0.9", "")),
        ])
        .with_resources(machines)
        .with_resources([resource(&numbers, "service:orders", &[], &["10.0.0.2:8080/6"])]);
    for (agent_id, address, expected) in [
        (1, "10.0.0.2:80", "chost:i-a2 | chost:i-a2 | resource"),
        (9, "10.0.0.2:80", "chost:i-b2 | chost:i-b2 | resource"),
        // A resource without a VPC matches in every VPC.
        (9, "10.0.0.2:8080", "service:orders | chost:i-b2 | resource"),
        // Both hosts have an agent, or only the one in the other VPC.
        (3, "10.0.0.1:80", "process:b1 | process:b1 | listener"),
        (9, "10.0.0.3:80", "process:b3 | process:b3 | listener"),
        (1, "10.0.0.3:80", "ip: | ip: | none"),
        // Only the other VPC has this address, so they must be peered.
        (1, "10.9.0.9:80", "process:b9 | process:b9 | listener"),
        // This host's VPC is ambiguous.
        (4, "10.0.0.2:80", "ip: | ip: | none"),
    ] {
        let found = server(&snapshot, &numbers, agent_id, address, NOW);
        assert_eq!(found, expected, "{agent_id} {address}");
    }
}

#[test]
fn a_virtual_machine_has_its_hypervisor_unless_another_has_a_guest_at_its_address() {
    let numbers = FakeDictionary::default();
    let host = HostTags { host_id: numbers.id(Kind::Host, "db"), ..HostTags::default() };
    let guest = AgentView::new(host, [], [], vec![cell("10.0.0.1")], vec![]);
    let guest = Arc::new(guest.with_display_address(Some(cell("10.0.0.1"))));
    let snapshot = Snapshot::default().with([(1, guest)]).with_resources([
        resource(&numbers, "chost:db", &["hypervisor:a"], &["10.0.0.1"]),
        resource(&numbers, "chost:web", &["hypervisor:b"], &["10.0.0.2", "192.168.122.2"]),
        resource(&numbers, "chost:cache", &["hypervisor:a"], &["192.168.122.2"]),
    ]);
    // Profiles and events have the loopback address.
    for (ip, hypervisor) in [("127.0.0.1", "a"), ("10.0.0.1", "a"), ("10.0.0.2", "b"), ("192.168.122.2", "")]
    {
        let end = Peer { ip: cell(ip), pid: 0, is_server: false, server: Default::default() };
        assert_eq!(
            find(&snapshot, 1, NOW, &end).hypervisor_id,
            numbers.id(Kind::Hypervisor, hypervisor),
            "{ip}"
        );
    }
}
