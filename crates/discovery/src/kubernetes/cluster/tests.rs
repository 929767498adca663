//! Tests of resource names, parents and addresses, using a small example cluster.

use serde_json::{Value, json};

use super::{super::objects::from_json, *};

/// Object metadata with the UID `KIND-NAME`.
fn object_metadata(object_kind: ObjectKind, name: &str, owner: Option<(&str, &str)>) -> Value {
    let namespace =
        if matches!(object_kind, ObjectKind::Namespace | ObjectKind::Node) { None } else { Some("shop") };
    let owners = owner.map(|(kind, name)| {
        let uid = format!("{kind}-{name}");
        json!([{ "apiVersion": "v1", "kind": kind, "name": name, "uid": uid, "controller": true }])
    });
    let uid = format!("{object_kind:?}-{name}");
    json!({ "uid": uid, "name": name, "namespace": namespace, "ownerReferences": owners })
}

fn plain(object_kind: ObjectKind, name: &str, owner: Option<(&str, &str)>) -> Object {
    from_json(object_kind, json!({ "metadata": object_metadata(object_kind, name, owner) }))
}

fn pod(name: &str, owner: Option<(&str, &str)>, more: Value) -> Object {
    let mut pod = json!({
        "metadata": object_metadata(ObjectKind::Pod, name, owner),
        "spec": { "nodeName": "n1", "containers": [{ "env": [
            { "name": "LEVEL", "value": "debug" },
            { "name": "PASSWORD", "value": "x" },
            { "name": "OTHER", "valueFrom": { "secretKeyRef": { "name": "s", "key": "k" } } },
        ] }] },
        "status": { "phase": "Running", "podIPs": [{ "ip": "10.1.0.7" }] },
    });
    pod["metadata"]["labels"] = json!({ "app": "web" });
    pod["metadata"]["annotations"] = json!({});
    for (path, value) in more.as_object().unwrap() {
        *pod.pointer_mut(path.rsplit_once('/').unwrap().0).unwrap() = value.clone();
    }
    from_json(ObjectKind::Pod, pod)
}

fn node(labels: Value) -> Object {
    let mut metadata = object_metadata(ObjectKind::Node, "n1", None);
    metadata["labels"] = labels;
    let addresses =
        json!([{ "type": "InternalIP", "address": "192.168.0.1" }, { "type": "Hostname", "address": "n1" }]);
    from_json(
        ObjectKind::Node,
        json!({ "metadata": metadata, "spec": {}, "status": { "addresses": addresses } }),
    )
}

fn service(name: &str) -> Object {
    let spec = json!({
        "clusterIPs": ["10.96.0.9"], "selector": { "app": "web" },
        "ports": [{ "port": 80, "protocol": "TCP", "nodePort": 30080 }, { "port": 53, "protocol": "UDP" }],
    });
    from_json(
        ObjectKind::Service,
        json!({ "metadata": object_metadata(ObjectKind::Service, name, None), "spec": spec }),
    )
}

fn ingress(service: &str) -> Object {
    let paths = json!([{ "path": "/", "backend": { "service": { "name": service } } }]);
    let spec = json!({ "rules": [{ "host": "shop.example", "http": { "paths": paths } }] });
    from_json(
        ObjectKind::Ingress,
        json!({ "metadata": object_metadata(ObjectKind::Ingress, "front", None), "spec": spec }),
    )
}

fn cluster(objects: impl IntoIterator<Item = Object>) -> Cluster {
    let mut cluster = Cluster::new("c1".to_owned(), "test".to_owned());
    cluster.put(plain(ObjectKind::Namespace, "shop", None));
    for object in objects {
        cluster.put(object);
    }
    cluster
}

/// Formats the resource with this key as `name in PARENTS`.
fn summary(resources: &[Resource], uid: &str) -> String {
    let is_it = |resource: &&Resource| resource.key.as_ref().unwrap().key == uid;
    let Some(resource) = resources.iter().find(is_it) else { return "nothing".to_owned() };
    let mut parents: Vec<_> = resource.parents.iter().map(|parent| parent.key.as_str()).collect();
    parents.sort_unstable();
    format!("{} in {}", resource.name, parents.join(" "))
}

fn places(resources: &[Resource], uid: &str) -> Vec<String> {
    let resource = resources.iter().find(|resource| resource.key.as_ref().unwrap().key == uid).unwrap();
    let text = |place: &Place| {
        let ip: Vec<_> = place.ip.iter().map(u8::to_string).collect();
        format!("{}:{}/{}", ip.join("."), place.port, place.ip_protocol)
    };
    resource.places.iter().map(text).collect()
}

#[test]
fn pod_has_workload_service_ingress_and_node_as_parents() {
    let zone = json!({ "topology.kubernetes.io/region": "eu-1", "topology.kubernetes.io/zone": "eu-1b" });
    let mut cluster = cluster([
        pod("web-5d-x", Some(("ReplicaSet", "web-5d")), json!({})),
        plain(ObjectKind::ReplicaSet, "web-5d", Some(("Deployment", "web"))),
        plain(ObjectKind::Deployment, "web", None),
        service("web"),
        service("web-direct"),
        ingress("web"),
        node(zone),
    ]);
    let resources: Vec<_> = cluster.snapshot().collect();
    assert_eq!(
        summary(&resources, "Pod-web-5d-x"),
        "web-5d-x in Deployment-web Ingress-front Namespace-shop Node-n1 Service-web c1 eu-1 eu-1b"
    );
    assert_eq!(summary(&resources, "Service-web"), "web in Ingress-front Namespace-shop c1");
    assert_eq!(summary(&resources, "Service-web-direct"), "web-direct in Namespace-shop c1");
    assert_eq!(summary(&resources, "Deployment-web"), "web in Namespace-shop c1");
    assert_eq!(summary(&resources, "ReplicaSet-web-5d"), "nothing");
    assert_eq!(summary(&resources, "c1"), "test in ");
    assert_eq!(places(&resources, "Pod-web-5d-x"), ["10.1.0.7:0/0"]);
    assert_eq!(places(&resources, "Service-web"), ["10.96.0.9:80/6", "10.96.0.9:53/17", "0.0.0.0:30080/6"]);
    let pod = resources.iter().find(|resource| resource.name == "web-5d-x").unwrap();
    let attributes: BTreeMap<_, _> = pod.attributes.iter().map(|(name, value)| (&**name, &**value)).collect();
    let expected =
        [("env.LEVEL", "debug"), ("env.PASSWORD", "?"), ("label.app", "web"), ("uid", "Pod-web-5d-x")];
    assert_eq!(attributes, BTreeMap::from(expected));
    assert_eq!(pod.detail, "shop");
}

#[test]
fn every_pod_has_a_workload() {
    #[track_caller]
    fn check(name: &str, owner: Option<(&str, &str)>, workload: &str) {
        let mut cluster = cluster([
            plain(ObjectKind::Job, "night-1", Some(("CronJob", "night"))),
            plain(ObjectKind::Job, "once", None),
            plain(ObjectKind::ReplicaSet, "slow-1", Some(("Rollout", "slow"))),
            pod(name, owner, json!({})),
        ]);
        let resources: Vec<_> = cluster.snapshot().collect();
        let pod = format!("Pod-{name}");
        assert_eq!(
            summary(&resources, &pod),
            format!("{name} in {}", sorted([workload, "Namespace-shop", "c1"]))
        );
    }
    fn sorted(mut texts: [&str; 3]) -> String {
        texts.sort_unstable();
        texts.join(" ")
    }
    check("a", Some(("Job", "night-1")), "CronJob-night");
    check("a", Some(("Job", "once")), "Job-once");
    check("a", Some(("DaemonSet", "logs")), "DaemonSet-logs");
    check("a", Some(("Rollout", "slow")), "Rollout-slow");
    check("a", Some(("ReplicaSet", "slow-1")), "Rollout-slow");
    check("debug", None, "Namespace-shop/debug");
    check("scheduler-n1", Some(("Node", "n1")), "Namespace-shop/scheduler");
}

#[test]
fn the_pods_of_operators_have_a_workload_with_a_name() {
    for (api_version, kind, key) in [
        ("v1", "Pod", "Namespace-shop/owner"),
        ("apps.kruise.io/v1beta1", "StatefulSet", "u1"),
        ("batch.volcano.sh/v1alpha1", "Job", "u1"),
    ] {
        let owner = json!({
            "apiVersion": api_version, "kind": kind, "name": "owner", "uid": "u1", "controller": true,
        });
        let owned = pod("a", None, json!({ "/metadata/ownerReferences/": [owner] }));
        let resources: Vec<_> = cluster([owned]).snapshot().collect();
        assert!(summary(&resources, "Pod-a").contains(key), "{kind}: {resources:?}");
        assert_eq!(summary(&resources, key), "owner in Namespace-shop c1", "{kind}");
    }
}

#[test]
fn a_pod_gets_its_workload_however_late_its_owner_arrives() {
    let mut cluster = cluster([]);
    cluster.snapshot().count();
    cluster.put(pod("web-1-x", Some(("ReplicaSet", "web-1")), json!({})));
    let resources: Vec<_> = (0..=OWNER_WAITS_MAX).flat_map(|_| cluster.changes().0).collect();
    assert_eq!(summary(&resources, "Pod-web-1-x"), "web-1-x in Namespace-shop c1");
    cluster.put(plain(ObjectKind::ReplicaSet, "web-1", Some(("Deployment", "web"))));
    assert_eq!(summary(&cluster.changes().0, "Pod-web-1-x"), "web-1-x in Deployment-web Namespace-shop c1");
}

#[test]
fn a_node_with_many_labels_keeps_its_zone() {
    let mut labels = json!({ "topology.kubernetes.io/zone": "eu-1b" });
    (0..100).for_each(|number| labels[format!("feature.node.kubernetes.io/{number}")] = "true".into());
    let resources: Vec<_> = cluster([node(labels)]).snapshot().collect();
    assert_eq!(summary(&resources, "Node-n1"), "n1 in c1 eu-1b");
}

#[test]
fn a_pod_reports_when_it_started() {
    let started = pod("a", None, json!({ "/status/": { "startTime": "2027-01-15T08:00:00Z" } }));
    let since =
        cluster([started]).snapshot().find(|it| it.key == Some(key(Kind::Pod, "Pod-a"))).map(|it| it.since);
    assert_eq!(since, Some(1_800_000_000));
}

#[test]
fn change_reports_all_dependents() {
    let mut cluster = cluster([service("web"), pod("web-0", Some(("StatefulSet", "web")), json!({}))]);
    assert_eq!(cluster.snapshot().count(), 4);
    let mut check = |change: &dyn Fn(&mut Cluster), expected: &[(&str, &str)], ended: &[&str]| {
        change(&mut cluster);
        let (resources, gone) = cluster.changes();
        for (uid, expected) in expected {
            assert_eq!(summary(&resources, uid), *expected);
        }
        assert_eq!(resources.len(), expected.len(), "{resources:?}");
        assert_eq!(gone.iter().map(|key| key.key.as_str()).collect::<Vec<_>>(), ended);
    };
    check(&|cluster| cluster.put(service("web")), &[], &[]);
    check(
        &|cluster| cluster.put(service("a-web")),
        &[
            ("Service-a-web", "a-web in Namespace-shop c1"),
            ("Pod-web-0", "web-0 in Namespace-shop Service-web StatefulSet-web c1"),
        ],
        &[],
    );
    check(
        &|cluster| cluster.remove("Service-web"),
        &[("Pod-web-0", "web-0 in Namespace-shop Service-a-web StatefulSet-web c1")],
        &["Service-web"],
    );
    check(&|cluster| cluster.retain_listed(ObjectKind::Pod, &HashSet::new()), &[], &["Pod-web-0"]);
}

#[test]
fn new_pod_waits_for_its_owner_and_keeps_its_workload() {
    let mut cluster = cluster([]);
    assert_eq!(cluster.snapshot().count(), 2);
    let new = || pod("web-1-x", Some(("ReplicaSet", "web-1")), json!({}));
    cluster.put(new());
    assert_eq!(cluster.changes().0, []);
    cluster.put(plain(ObjectKind::ReplicaSet, "web-1", Some(("Deployment", "web"))));
    let expected = "web-1-x in Deployment-web Namespace-shop c1";
    assert_eq!(summary(&cluster.changes().0, "Pod-web-1-x"), expected);
    cluster.remove("ReplicaSet-web-1");
    let ended = pod("web-1-x", Some(("ReplicaSet", "web-1")), json!({ "/status/phase/": "Succeeded" }));
    cluster.put(ended);
    let (resources, _) = cluster.changes();
    assert_eq!(summary(&resources, "Pod-web-1-x"), expected);
    assert!(!places(&resources, "Pod-web-1-x").is_empty(), "its last rows are still in flight");
    let resources: Vec<_> = (0..TERMINATED_INTERVALS).flat_map(|_| cluster.changes().0).collect();
    assert_eq!(summary(&resources, "Pod-web-1-x"), expected);
    assert!(places(&resources, "Pod-web-1-x").is_empty(), "another pod may have its address now");
}

#[test]
fn recreated_standalone_pod_keeps_its_workload() {
    let mut cluster = cluster([pod("debug", None, json!({}))]);
    assert_eq!(cluster.snapshot().count(), 4);
    cluster.remove("Pod-debug");
    let mut successor = pod("debug", None, json!({}));
    successor.uid = "other".to_owned();
    cluster.put(successor);
    let ended = |gone: &[ResourceKey]| gone.iter().map(|key| key.key.clone()).collect::<Vec<_>>();
    assert_eq!(ended(&cluster.changes().1), ["Pod-debug"]);
    cluster.remove("other");
    assert_eq!(ended(&cluster.changes().1), ["other", "Namespace-shop/debug"]);
}

#[test]
fn static_pod_uses_its_host_uid() {
    let annotations = json!({ "kubernetes.io/config.mirror": "df7cc47f" });
    let pod = pod("etcd-n1", Some(("Node", "n1")), json!({ "/metadata/annotations/": annotations }));
    let mut cluster = cluster([pod]);
    let resources: Vec<_> = cluster.snapshot().collect();
    assert_eq!(summary(&resources, "df7cc47f"), "etcd-n1 in Namespace-shop Namespace-shop/etcd c1");
    let pod = resources.iter().find(|resource| resource.name == "etcd-n1").unwrap();
    assert_eq!(pod.attributes["uid"], "Pod-etcd-n1", "as kubectl shows it");
}

#[test]
fn service_includes_manually_managed_endpoints() {
    let endpoints = |name: &str, ports: Value| {
        let mut metadata = object_metadata(ObjectKind::EndpointSlice, name, None);
        metadata["labels"] = json!({ "kubernetes.io/service-name": "billing" });
        let addresses = json!([{ "addresses": ["192.168.7.9"] }, { "addresses": ["db.example"] }]);
        let slice =
            json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": addresses, "ports": ports });
        from_json(ObjectKind::EndpointSlice, slice)
    };
    let mut cluster = cluster([
        endpoints("billing-1", json!([{ "name": "", "port": 5432, "protocol": "TCP" }])),
        endpoints("billing-2", Value::Null),
    ]);
    let resources: Vec<_> = cluster.snapshot().collect();
    assert_eq!(summary(&resources, "EndpointSlice-billing-1"), "billing in Namespace-shop c1");
    assert_eq!(places(&resources, "EndpointSlice-billing-1"), ["192.168.7.9:5432/6"]);
    assert_eq!(places(&resources, "EndpointSlice-billing-2"), ["192.168.7.9:0/0"]);
    // The service arrives on a different watch.
    cluster.put(service("billing"));
    let (resources, _) = cluster.changes();
    assert_eq!(
        summary(&resources, "EndpointSlice-billing-1"),
        "billing in Namespace-shop Service-billing c1"
    );
}
