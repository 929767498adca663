//! Resources that agents discover in Kubernetes reach ClickHouse and the labelers of their region.

use std::collections::BTreeMap;

use super::*;
use crate::metadata::address_matcher::AddressMatcher;
use crate::metadata::resources::{Key, Resource};

const SOURCE: &str = "kubernetes/c1";

/// A fake store that holds the resources reported by controllers, with their versions.
#[derive(Default)]
struct FakeStore {
    rows: BTreeMap<Key, (u64, Resource)>,
    version: u64,
}

impl FakeStore {
    /// Stores pending updates and returns the keys that were written and those that ended.
    fn take(&mut self, controller: &Controller) -> (Vec<String>, Vec<String>) {
        let (mut came, mut ended) = (vec![], vec![]);
        for resource in controller.resources().take() {
            if resource.discovery.source.is_empty() {
                continue;
            }
            self.version += 1;
            came.push(resource.key.clone());
            self.rows.insert((resource.kind, resource.key.clone()), (self.version, resource));
        }
        for (key, second) in controller.resources().take_ended() {
            self.version += 1;
            ended.push(key.1.clone());
            if let Some((version, resource)) = self.rows.get_mut(&key) {
                *version = self.version;
                resource.discovery.until = second;
            }
        }
        (came, ended)
    }
}

fn pod(uid: &str, ip: [u8; 4]) -> wire::Resource {
    let key = |kind, key: &str| wire::ResourceKey { kind: kind as u32, key: key.to_owned() };
    wire::Resource {
        key: Some(key(Kind::Pod, uid)),
        name: format!("name of {uid}"),
        detail: "shop".to_owned(),
        parents: vec![key(Kind::PodGroup, "web"), key(Kind::PodCluster, "c1")],
        attributes: [("label.app".to_owned(), "web".to_owned())].into(),
        places: vec![wire::Place { ip: ip.to_vec(), ..Default::default() }],
        since: 0,
    }
}

fn full_listing(pods: Vec<wire::Resource>) -> wire::Resources {
    wire::Resources { source: SOURCE.to_owned(), resources: pods, gone: vec![], begins: true, ends: true }
}

async fn connect(controller: &Controller, machine: &str, sources: &[&str]) -> u32 {
    let sources = sources.iter().map(ToString::to_string).collect();
    controller.hello(wire::Hello { sources, ..hello(machine) }).await.unwrap().welcome.agent_id
}

#[tokio::test]
async fn pods_are_stored_once_and_end_when_missing_from_full_listing() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, _) = node(dir.path(), 1).await;
    let mut store = FakeStore::default();
    let agent_id = connect(&controller, "m1", &[SOURCE]).await;
    let stranger = connect(&controller, "m2", &[]).await;
    let report = async |agent_id, resources| {
        controller.report_resources(agent_id, resources).await.unwrap();
    };
    report(stranger, full_listing(vec![pod("p9", [10, 42, 0, 9])])).await;
    assert_eq!(store.take(&controller), (vec![], vec![]), "agents without the provider are ignored");

    report(agent_id, full_listing(vec![pod("p1", [10, 42, 0, 1]), pod("p2", [10, 42, 0, 2])])).await;
    assert_eq!(store.take(&controller), (vec!["p1".into(), "p2".into()], vec![]));
    let (_, stored) = &store.rows[&(Kind::Pod, "p1".to_owned())];
    assert_eq!((stored.name.as_str(), stored.attributes["label.app"].as_str()), ("name of p1", "web"));
    assert_eq!(stored.discovery.parents[&Kind::PodGroup], "web");
    assert_eq!(stored.discovery.addresses, [AddressMatcher::parse("10.42.0.1").unwrap()]);
    controller.refresh(true).await.unwrap();

    // The agent relists in two parts: one pod is new, one unchanged and one gone.
    let all = full_listing(vec![pod("p2", [10, 42, 0, 2])]);
    report(agent_id, wire::Resources { ends: false, ..all }).await;
    let rest = full_listing(vec![pod("p3", [10, 42, 0, 3])]);
    report(agent_id, wire::Resources { begins: false, ..rest }).await;
    assert_eq!(store.take(&controller), (vec!["p3".into()], vec!["p1".into()]));
    assert_eq!(store.rows[&(Kind::Pod, "p1".to_owned())].1.discovery.until, 1_000);

    // Deltas: one pod is deleted and one has a new address.
    let gone = pod("p2", [10, 42, 0, 2]).key.into_iter().collect();
    let changes = full_listing(vec![pod("p3", [10, 42, 0, 4])]);
    report(agent_id, wire::Resources { begins: false, ends: false, gone, ..changes }).await;
    assert_eq!(store.take(&controller), (vec!["p3".into()], vec!["p2".into()]));
    controller.refresh(true).await.unwrap();
    assert_eq!(store.take(&controller), (vec![], vec![]), "nothing is missing");
    controller.mailbox().close().await;
}

#[tokio::test]
async fn a_pod_has_its_address_from_its_start_whenever_it_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, _) = node(dir.path(), 1).await;
    let (agent_id, mut store) = (connect(&controller, "m1", &[SOURCE]).await, FakeStore::default());
    // The time is 1,000. A pending pod has no start yet, and a kubelet's clock may be ahead.
    for (since, expected) in [(0, 1_000), (400, 400), (5_000, 1_000)] {
        let pods = vec![wire::Resource { since, ..pod("p1", [10, 42, 0, 1]) }];
        controller.report_resources(agent_id, full_listing(pods)).await.unwrap();
        controller.refresh(true).await.unwrap();
        store.take(&controller);
        assert_eq!(store.rows[&(Kind::Pod, "p1".to_owned())].1.discovery.since, expected);
    }
    controller.mailbox().close().await;
}

#[tokio::test]
async fn an_agent_that_takes_a_provider_back_restores_what_another_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, _) = node(dir.path(), 1).await;
    let mut store = FakeStore::default();
    let (lower, higher) =
        (connect(&controller, "m1", &[]).await, connect(&controller, "m2", &[SOURCE]).await);
    let mut report = async |agent_id, pods| {
        controller.report_resources(agent_id, full_listing(pods)).await.unwrap();
        controller.refresh(true).await.unwrap();
        store.take(&controller)
    };
    report(higher, vec![pod("p1", [10, 42, 0, 1])]).await;
    connect(&controller, "m1", &[SOURCE]).await;
    assert_eq!(report(lower, vec![]).await, (vec![], vec!["p1".into()]));
    connect(&controller, "m1", &[]).await;
    assert_eq!(report(higher, vec![pod("p1", [10, 42, 0, 1])]).await, (vec!["p1".into()], vec![]));
    controller.mailbox().close().await;
}

#[tokio::test]
async fn another_node_labels_identically_and_ends_resources_that_vanished_unwatched() {
    let dir = tempfile::tempdir().unwrap();
    let (first, first_names) = node(dir.path(), 1).await;
    let (second, names) = node(dir.path(), 2).await;
    let region = Region::new(vec![first_names.records().clone(), names.records().clone()]);
    let mut store = FakeStore::default();
    let agent_id = connect(&first, "m1", &[SOURCE]).await;
    let list = full_listing(vec![pod("p1", [10, 0, 0, 1]), pod("p2", [10, 42, 0, 2])]);
    first.report_resources(agent_id, list).await.unwrap();
    store.take(&first);
    region.deliver();
    second.refresh(true).await.unwrap();

    let other = connect(&second, "m2", &[SOURCE]).await;
    second
        .inventory(
            other,
            wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, 9])], ..full(1, vec![]) },
        )
        .await
        .unwrap();
    until("a snapshot", async || service(&second.snapshot().load(), &names, other).as_deref() == Some("web"))
        .await;

    second.report_resources(other, full_listing(vec![pod("p2", [10, 42, 0, 2])])).await.unwrap();
    assert_eq!(store.take(&second), (vec!["p2".into()], vec!["p1".into()]));
    // The first node's agent reported another pod before it left, and the write was delayed.
    first
        .report_resources(agent_id, full_listing(vec![pod("p2", [10, 42, 0, 2]), pod("p3", [10, 42, 0, 3])]))
        .await
        .unwrap();
    store.take(&first);
    region.deliver();
    second.refresh(true).await.unwrap();
    assert_eq!(store.take(&second), (vec![], vec!["p3".into()]));
    first.mailbox().close().await;
    second.mailbox().close().await;
}

#[tokio::test]
async fn same_service_in_two_registries_is_shown_as_one() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, names) = node(dir.path(), 1).await;
    let registries = ["zookeeper/1", "zookeeper/2"];
    let agent_id = connect(&controller, "m1", &registries).await;
    controller.inventory(agent_id, full(1, vec![])).await.unwrap();
    for (source, last) in registries.into_iter().zip(1..) {
        let key = Some(wire::ResourceKey { kind: Kind::Service as u32, key: format!("{source}/shop") });
        let place = wire::Place { ip: vec![10, 0, 0, last], port: 80, ip_protocol: 6, prefix_length: 0 };
        let (name, places) = ("shop".to_owned(), vec![place]);
        let shop = wire::Resource { key, name, places, ..Default::default() };
        let list = wire::Resources { source: source.to_owned(), ..full_listing(vec![shop]) };
        controller.report_resources(agent_id, list).await.unwrap();
    }
    let mut store = FakeStore::default();
    store.take(&controller);
    // Resources that share a name are displayed with their disambiguator.
    let shown =
        store.rows.values().map(|(_, service)| (service.name.as_str(), service.disambiguator.as_str()));
    assert_eq!(shown.collect::<Vec<_>>(), [("shop", "none"); 2]);
    controller.refresh(true).await.unwrap();
    until("a snapshot", async || {
        service(&controller.snapshot().load(), &names, agent_id).as_deref() == Some("zookeeper/1/shop")
    })
    .await;
    let name = controller.resources().name(Kind::Service, "zookeeper/1/shop");
    assert_eq!(name.as_deref(), Some("shop"));
    controller.mailbox().close().await;
}

#[tokio::test]
async fn first_provider_owns_a_resource_until_it_drops_it() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, _) = node(dir.path(), 1).await;
    let sources = ["aws/1", "file/inventory"];
    let agent_id = connect(&controller, "m1", &sources).await;
    let mut store = FakeStore::default();
    let report = async |source: &str, names: &[&str]| {
        let named = |name: &&str| wire::Resource { name: name.to_string(), ..pod("i-1", [10, 0, 0, 7]) };
        let list = full_listing(names.iter().map(named).collect());
        let list = wire::Resources { source: source.to_owned(), ..list };
        controller.report_resources(agent_id, list).await.unwrap();
    };
    let name = |store: &FakeStore| {
        let (_, resource) = &store.rows[&(Kind::Pod, "i-1".to_owned())];
        (resource.name.clone(), resource.discovery.until == 0)
    };
    // The second provider reports before the first one's row is read back, and again afterward.
    for second in ["static", "static, changed"] {
        report(sources[0], &["of the cloud"]).await;
        report(sources[1], &[second]).await;
        store.take(&controller);
        controller.refresh(true).await.unwrap();
        assert_eq!(name(&store), ("of the cloud".to_owned(), true));
    }
    report(sources[0], &[]).await;
    store.take(&controller);
    assert_eq!(name(&store), ("of the cloud".to_owned(), false));
    controller.refresh(true).await.unwrap();
    store.take(&controller);
    assert_eq!(name(&store), ("static, changed".to_owned(), true));
    controller.refresh(true).await.unwrap();
    // A provider cannot end a resource that it does not own.
    report(sources[0], &["of the cloud"]).await;
    report(sources[0], &[]).await;
    store.take(&controller);
    assert_eq!(name(&store), ("static, changed".to_owned(), true));
    controller.mailbox().close().await;
}

#[tokio::test]
async fn provider_is_assigned_to_lowest_connected_agent() {
    let dir = tempfile::tempdir().unwrap();
    let (other, other_names) = node(dir.path(), 1).await;
    let (controller, names) = node(dir.path(), 2).await;
    let region = Region::new(vec![other_names.records().clone(), names.records().clone()]);
    let sync = async || {
        other.refresh(false).await.unwrap();
        region.deliver();
        controller.refresh(false).await.unwrap();
    };
    let assignments = controller.assignments();
    let assigned = |agent_id| assignments.borrow().get(&agent_id).cloned().unwrap_or_default();
    let plain = connect(&controller, "m0", &[]).await;
    let first = connect(&controller, "m1", &[SOURCE, "aws/1"]).await;
    let second = connect(&controller, "m2", &[SOURCE]).await;
    assert_eq!(
        (assigned(plain), assigned(first), assigned(second)),
        (vec![], vec!["aws/1".into(), SOURCE.into()], vec![])
    );

    // An agent on another node takes precedence over the first agent.
    let lowest = connect(&other, "m3", &[SOURCE]).await;
    sync().await;
    assert_eq!(assigned(first), ["aws/1"]);
    other.disconnected(lowest, 1);
    sync().await;
    assert_eq!(assigned(first), ["aws/1", SOURCE]);
    connect(&other, "m3", &[SOURCE]).await;
    sync().await;
    assert_eq!(assigned(first), ["aws/1"]);
    region.down.lock().unwrap().insert(NodeId::new(1).unwrap());
    sync().await;
    assert_eq!(assigned(first), ["aws/1", SOURCE]);

    controller.disconnected(first, 1);
    until("the second agent runs the provider", async || assigned(second) == [SOURCE]).await;
    assert_eq!(assigned(first), Vec::<String>::new());
    controller.mailbox().close().await;
}

#[tokio::test]
async fn an_agent_is_assigned_up_to_64_providers() {
    let dir = tempfile::tempdir().unwrap();
    let (controller, _) = node(dir.path(), 1).await;
    let sources: Vec<_> = (0..65).map(|number| format!("file/{number}")).collect();
    let agent_id = connect(&controller, "m1", &sources.iter().map(String::as_str).collect::<Vec<_>>()).await;
    assert_eq!(controller.assignments().borrow()[&agent_id].len(), 64);
    controller.mailbox().close().await;
}

#[tokio::test]
async fn every_node_tags_region_zone_and_machine() {
    let dir = tempfile::tempdir().unwrap();
    let (first, first_names) = node(dir.path(), 1).await;
    let (second, second_names) = node(dir.path(), 2).await;
    let _region = Region::new(vec![first_names.records().clone(), second_names.records().clone()]);
    let key = |kind, key: &str| wire::ResourceKey { kind: kind as u32, key: key.to_owned() };
    let machine = wire::Resource {
        key: Some(key(Kind::Chost, "i-1")),
        name: "shop".to_owned(),
        parents: vec![key(Kind::Region, "eu-1"), key(Kind::Az, "eu-1b")],
        ..Default::default()
    };
    let (region, zone) = ("eu-1".to_owned(), "eu-1b".to_owned());
    let hello_in_cloud = wire::Hello { region, zone, machine: Some(machine), ..hello("m1") };
    let agent_id = first.hello(hello_in_cloud).await.unwrap().welcome.agent_id;
    let inventory = wire::InventoryUpdate { interfaces: vec![interface([10, 0, 0, 1])], ..full(1, vec![]) };
    first.inventory(agent_id, inventory).await.unwrap();
    assert!(
        first.resources().take().iter().any(|reported| (&*reported.key, &*reported.name) == ("i-1", "shop"))
    );

    let other = second.hello(hello("m2")).await.unwrap().welcome.agent_id;
    second.inventory(other, full(1, vec![])).await.unwrap();
    for (controller, names, agent_id) in [(first, first_names, agent_id), (second, second_names, other)] {
        for (tag, kind, expected) in [
            ("region_id_1", Kind::Region, "eu-1"),
            ("az_id_1", Kind::Az, "eu-1b"),
            ("chost_id_1", Kind::Chost, "i-1"),
        ] {
            until(tag, async || {
                let id = tag_of_server(&controller.snapshot().load(), &names, agent_id, tag);
                names.resolve(kind, id).unwrap().as_deref() == Some(expected)
            })
            .await;
        }
        controller.mailbox().close().await;
    }
}
