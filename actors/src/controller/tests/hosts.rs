//! A node labels the hosts of other nodes' agents through lookups.

use super::*;
use crate::labeler::{HostLookup, RemoteHost};

/// Three nodes, the last of which has an agent whose rows are labeled.
struct Fixture {
    nodes: Vec<(Controller, Dictionary)>,
    region: Arc<Region>,
    client: u32,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let nodes = futures::future::join_all((1..=3).map(|number| node(dir.path(), number))).await;
        let region = Region::new(nodes.iter().map(|(_, names)| names.records().clone()).collect());
        let client = nodes[2].0.hello(hello("client")).await.unwrap().welcome.agent_id;
        Self { nodes, region, client, _dir: dir }
    }

    async fn connect(
        &self,
        node: usize,
        machine: &str,
        agent_id: u32,
        inventory: wire::InventoryUpdate,
    ) -> u32 {
        let request = HelloRequest { hello: wire::Hello { agent_id, ..hello(machine) }, is_proven: true };
        let agent_id = self.nodes[node].0.hello(request).await.unwrap().welcome.agent_id;
        self.nodes[node].0.inventory(agent_id, inventory).await.unwrap();
        agent_id
    }

    /// Replicates all changes, and returns the number of invalidations.
    async fn settle(&self) -> usize {
        for (controller, _) in &self.nodes {
            controller.published().await.unwrap();
        }
        self.region.deliver()
    }

    async fn service(&self) -> Option<String> {
        self.settle().await;
        service(&self.nodes[2].0.snapshot().load(), &self.nodes[2].1, self.client)
    }
}

#[tokio::test]
async fn host_is_fetched_only_when_a_row_refers_to_it_and_keeps_its_id() {
    let cluster = Fixture::start().await;
    assert_eq!(cluster.service().await, None);
    cluster.connect(0, "m1", 0, web_inventory()).await;
    let other = wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, 2])], ..web_inventory() };
    cluster.connect(0, "m2", 0, other).await;
    assert_eq!(cluster.service().await.as_deref(), Some("nginx"));
    let host = |node: usize, machine| cluster.nodes[node].1.lookup(Kind::Host, machine);
    assert_eq!((host(2, "m1"), host(2, "m2")), (host(0, "m1"), None));
}

#[tokio::test]
async fn a_failover_invalidates_nothing_and_the_old_node_cannot_undo_later_changes() {
    let cluster = Fixture::start().await;
    let agent_id = cluster.connect(0, "m1", 0, web_inventory()).await;
    assert_eq!(cluster.service().await.as_deref(), Some("nginx"));
    // In a cluster, the new node gets the host's ID from its owner.
    let id = cluster.nodes[0].1.lookup(Kind::Host, "m1").unwrap();
    cluster.nodes[1]
        .1
        .learn(&[dictionary::Entry { kind: Kind::Host, id, name: "m1".to_owned() }], true)
        .unwrap();
    cluster.connect(1, "m1", agent_id, wire::InventoryUpdate { version: 9, ..web_inventory() }).await;
    assert_eq!(cluster.settle().await, 0);

    let changed = wire::InventoryUpdate { processes: vec![process(7, "apache")], ..web_inventory() };
    cluster.nodes[1].0.inventory(agent_id, changed).await.unwrap();
    assert_eq!(cluster.service().await.as_deref(), Some("apache"));
    cluster.nodes[0].0.disconnected(agent_id, 1);
    assert_eq!(cluster.service().await.as_deref(), Some("apache"));

    // It returns with another address, and its old one must not keep the name.
    let moved = wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, 2])], ..web_inventory() };
    cluster.connect(0, "m1", agent_id, moved).await;
    assert_eq!(cluster.service().await, None);
}

#[tokio::test]
async fn address_on_two_nodes_resolves_to_neither_host() {
    let cluster = Fixture::start().await;
    cluster.connect(2, "m1", 0, web_inventory()).await;
    assert_eq!(cluster.service().await.as_deref(), Some("nginx"));
    cluster.connect(0, "m2", 0, web_inventory()).await;
    assert_eq!(cluster.service().await, None);
}

#[tokio::test]
async fn a_forwarded_port_is_named_after_its_backend_on_a_third_host() {
    let cluster = Fixture::start().await;
    let (asked_ip, ip) = (vec![10, 0, 0, 1], vec![10, 0, 0, 2]);
    let forwardings = vec![wire::Forwarding { asked_ip, asked_port: 80, ip, port: 80, ip_protocol: 6 }];
    let seen_servers = Some(wire::SeenServers { servers: vec![], forwardings });
    cluster
        .connect(0, "router", 0, wire::InventoryUpdate { seen_servers, listeners: vec![], ..web_inventory() })
        .await;
    let backend = wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, 2])], ..web_inventory() };
    cluster.connect(1, "backend", 0, backend).await;
    assert_eq!(cluster.service().await.as_deref(), Some("nginx"));
}

#[tokio::test]
async fn departed_host_is_not_resolved_when_the_lookup_times_out() {
    struct TimesOut;
    impl HostLookup for TimesOut {
        fn hosts_at(&self, addresses: &[[u8; 16]]) -> Result<Vec<Vec<RemoteHost>>, dictionary::Error> {
            Ok(vec![Vec::new(); addresses.len()])
        }
    }
    let cluster = Fixture::start().await;
    let (controller, names) = &cluster.nodes[2];
    let is_named = async || {
        cluster.settle().await;
        let snapshot = controller.snapshot().load_full();
        let id = tag_with_lookup(&TimesOut, &snapshot, names, cluster.client, "auto_service_id_1");
        id != 0
    };
    let agent_id = cluster.connect(2, "m1", 0, web_inventory()).await;
    assert!(is_named().await);
    controller.disconnected(agent_id, 1);
    assert!(!is_named().await);
}
