//! Current names of hosts and containers in real ClickHouse, and garbage collection of terminated containers.

use std::collections::BTreeMap;

use metaflow_actors::metadata::address_matcher::AddressMatcher;
use metaflow_actors::metadata::overrides::Overrides;
use metaflow_actors::metadata::resources::{DiscoveryInfo, Resource};
use metaflow_actors::store::{Store, resources};
use metaflow_schema::{enums::Kind, epochs};

use crate::kit;

fn resource(kind: Kind, key: &str, name: &str, disambiguator: &str, detail: &str) -> Resource {
    let [key, name, disambiguator, detail] = [key, name, disambiguator, detail].map(str::to_owned);
    Resource {
        kind,
        key,
        name,
        disambiguator,
        detail,
        attributes: BTreeMap::from([("a?".into(), "it's \\ {}".into())]),
        discovery: DiscoveryInfo::default(),
    }
}

async fn put(store: &Store, version: u64, resources: &[Resource]) {
    resources::put_resources(store, resources, version).await.unwrap();
    resources::update_shared_names(store, version).await.unwrap();
}

/// The display names that query results show for all IDs of a kind.
async fn display_names(store: &Store, kind: Kind) -> Vec<String> {
    let sql = format!("SELECT shown FROM flow_tag.ids WHERE kind = {} ORDER BY id", kind as u8);
    store.rows(&sql).await.unwrap().into_iter().flatten().collect()
}

#[tokio::test]
async fn host_tags_are_set_and_removed_without_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    put(&store, 5, &[resource(Kind::Host, "m1", "web", "", ""), resource(Kind::Host, "m2", "db", "", "")])
        .await;
    let mut all = Overrides::default();
    all.hosts.insert("web".into(), [("team".into(), "it's".into())].into());
    all.hosts.insert("m1".into(), [("rack".into(), "7".into())].into());
    let stored = "SELECT attributes['tag.team'], attributes['tag.rack'], length(attributes), version \
                  FROM flow_tag.resources FINAL ORDER BY key";
    for version in [6, 7] {
        resources::retag_hosts(&store, &["web", "absent"], &all, version).await.unwrap();
        assert_eq!(store.rows(stored).await.unwrap(), [["it's", "7", "3", "6"], ["", "", "1", "5"]]);
    }
    resources::retag_hosts(&store, &["m1"], &Overrides::default(), 8).await.unwrap();
    assert_eq!(store.rows(stored).await.unwrap(), [["", "", "1", "8"], ["", "", "1", "5"]]);
    engine.stop().await;
}

#[tokio::test]
async fn names_are_updated_disambiguated_and_expired() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let now = 100;
    store
        .rows(&format!(
            "INSERT INTO flow_tag.dictionary VALUES (3, 1, 'm1', 0), (3, 2, 'm2', 0), (3, 3, 'web', 0), \
             (13, 1, 'app', {now}), (14, 1, 'c0', {}), (14, 2, 'c1', {}), (14, 3, 'c9', 0)",
            now - 6,
            now - 5
        ))
        .await
        .unwrap();
    let host = |key, name, ip| resource(Kind::Host, key, name, key, ip);
    put(&store, 1, &[host("m1", "web", "10.0.0.1"), host("m2", "web", "10.0.0.2")]).await;
    assert_eq!(display_names(&store, Kind::Host).await, ["web (10.0.0.1)", "web (10.0.0.2)", "web"]);
    put(&store, 2, &[host("m2", "web", "10.0.0.1")]).await;
    assert_eq!(display_names(&store, Kind::Host).await, ["web (m1)", "web (m2)", "web"]);
    put(&store, 3, &[host("m2", "shop", "10.0.0.1")]).await;
    assert_eq!(display_names(&store, Kind::Host).await, ["web", "shop", "web"]);
    let value = "SELECT attributes['a?'] = 'it\\'s \\\\ {}' FROM flow_tag.ids WHERE kind = 3 AND id = 2";
    assert_eq!(store.rows(value).await.unwrap(), [["1"]]);

    let container = |key, name| resource(Kind::Container, key, name, "m1", "web");
    put(&store, 4, &[container("c0", "old"), container("c1", "new")]).await;
    assert_eq!(display_names(&store, Kind::Container).await, ["old", "new", "c9"]);
    resources::delete_expired(&store, now, 5).await.unwrap();
    assert_eq!(display_names(&store, Kind::Container).await, ["new", "c9"]);
    let left = "SELECT DISTINCT kind, key FROM flow_tag.resources ORDER BY kind, key";
    assert_eq!(store.rows(left).await.unwrap(), [["3", "m1"], ["3", "m2"], ["14", "c1"]]);
    assert_eq!(display_names(&store, Kind::Process).await, ["app"]);
    let ids = [(Kind::Process, 1), (Kind::Container, 1), (Kind::Container, 2)];
    assert_eq!(resources::dropped_ids(&store, &ids).await.unwrap(), [ids[1]]);
    engine.stop().await;
}

#[tokio::test]
async fn discovered_resources_are_shared_and_keep_metadata_when_ended() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let now: u32 = store.rows("SELECT toUnixTimestamp(now())").await.unwrap()[0][0].parse().unwrap();
    let pod = |key: &str, until| Resource {
        discovery: DiscoveryInfo {
            source: "kubernetes/c1".to_owned(),
            parents: BTreeMap::from([
                (Kind::PodNs, "it's\t\\".to_owned()),
                (Kind::PodGroup, "web".to_owned()),
            ]),
            addresses: ["10.42.0.7", "[fd00::1]:53/17", ":30080/6"]
                .map(|address| AddressMatcher::parse(address).unwrap())
                .into(),
            since: now - 50,
            until,
        },
        ..resource(Kind::Pod, key, "web-1", "c1/shop", "shop")
    };
    let many: Vec<Resource> = (0..4_500).map(|at| pod(&format!("p{at:04}"), 0)).collect();
    resources::put_resources(&store, &many, 5).await.unwrap();
    resources::put_resources(
        &store,
        &[resource(Kind::Host, "m1", "web", "m1", ""), pod("old", now - 90_000)],
        6,
    )
    .await
    .unwrap();
    resources::end_resources(&store, &[((Kind::Pod, "p0007".to_owned()), now - 9)], 7).await.unwrap();

    let ended = "SELECT arrayStringConcat(places, ' '), parents[10], toUInt32(since), toUInt32(until), \
                 version FROM flow_tag.resources FINAL WHERE key = 'p0007'";
    let (since, until) = ((now - 50).to_string(), (now - 9).to_string());
    let ended = store.rows(ended).await.unwrap();
    assert_eq!(ended, [["10.42.0.7 [fd00::1]:53/17 :30080/6", "web", &since, &until, "7"]]);

    // After this long, no row can reference the resource, whatever its kind.
    let workload = |key: &str, until| Resource { kind: Kind::PodGroup, ..pod(key, until) };
    let days = |days: u32| now - days * 86_400;
    resources::put_resources(&store, &[workload("w1", days(51)), workload("w2", days(49))], 8).await.unwrap();
    resources::delete_expired(&store, epochs::epoch_of(now), 0).await.unwrap();
    let left = "SELECT key FROM flow_tag.resources WHERE kind = 10";
    assert_eq!(store.rows(left).await.unwrap(), [["w2"]]);

    // One provider is still being watched. The other has been gone for over a month.
    let mut abandoned = pod("p-x", 0);
    abandoned.discovery.source = "kubernetes/c2".to_owned();
    resources::put_resources(&store, &[abandoned], 9).await.unwrap();
    resources::mark_providers_active(&store, &["kubernetes/c1".to_owned()], 31 * 86_400_000).await.unwrap();
    resources::mark_providers_active(&store, &[], 32 * 86_400_000).await.unwrap();
    let there = "SELECT source, countIf(until = 0) FROM flow_tag.resources FINAL WHERE source != '' \
                 GROUP BY source ORDER BY source";
    let expected = [["kubernetes/c1", "4499"], ["kubernetes/c2", "0"]];
    assert_eq!(store.rows(there).await.unwrap(), expected);

    let label = "SELECT attributes['a?'], detail FROM flow_tag.resources FINAL WHERE key = 'p0007'";
    assert_eq!(store.rows(label).await.unwrap(), [["it's \\ {}", "shop"]]);
    engine.stop().await;
}
