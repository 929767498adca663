//! The fleet's resources: their IDs on rows, and their names in the dictionary.
//!
//! Services, pods, hosts and so on are numbered from 1, and the number is the ID. That is the range of node
//! 0, which no node allocates from. Every pod is replaced daily: `d` days ago, pod `p` was `p + d * pods`.

use metaflow_schema::{
    ddl::RESOURCES,
    enums::{Kind, TagSource},
    epochs::{SHORT_LIVED_KINDS, epoch_of},
};

use super::{Size, sql::Insert, traffic::CLIENTS_PER_SERVICE};

const DAYS: u32 = 180;
const NAMESPACES: u32 = 20;
const ZONES: u32 = 3;
pub(super) const CONTAINERS_PER_POD: u32 = 2;
const WORDS: &str = "['cart', 'orders', 'search', 'auth', 'billing', 'catalog', 'mail', 'stock']";

/// SQL for the name of the service with this number, such as `orders-1`.
pub(super) fn service_name(service: &str) -> String {
    format!("concat({WORDS}[1 + {service} % 8], '-', toString({service}))")
}

/// SQL for the number of a pod's service.
pub(super) fn service_of(size: Size, pod: &str) -> String {
    format!("(1 + intDiv(({pod} - 1) % {}, {}))", size.pods(), size.pods_per_service)
}

/// SQL for the number of a pod's host, which is also that of its agent.
pub(super) fn host_of(size: Size, pod: &str) -> String {
    format!("(1 + {pod} % {})", size.hosts)
}

/// An SQL condition that the agent of a host sends to this shard.
pub(super) fn is_in_shard(size: Size, shard: u32, host: &str) -> String {
    format!("{host} % {} = {shard}", size.shards)
}

/// Sets the tags of one side to those of a pod. Unless `is_known`, it only has an address, of kind `other`.
pub(super) fn tags(insert: Insert, size: Size, side: &str, pod: &str, is_known: &str, other: Kind) -> Insert {
    let (service, host) = (service_of(size, pod), host_of(size, pod));
    let known = [
        ("region_id", "1".to_owned()),
        ("az_id", format!("1 + {host} % {ZONES}")),
        ("host_id", host.clone()),
        ("pod_cluster_id", "1".to_owned()),
        ("pod_node_id", host),
        ("pod_ns_id", format!("1 + {service} % {NAMESPACES}")),
        ("pod_group_id", service.clone()),
        ("pod_service_id", service.clone()),
        ("pod_id", pod.to_owned()),
        ("process_id", service.clone()),
        ("pid", format!("1000 + {pod}")),
        ("container_id", format!("{pod} * {CONTAINERS_PER_POD}")),
        ("auto_instance_id", pod.to_owned()),
        ("auto_service_id", service),
        ("tag_source", (TagSource::Process as u8).to_string()),
    ];
    let kind = |kind: Kind| format!("if({is_known}, {}, {})", kind as u8, other as u8);
    let set = |insert: Insert, (tag, id)| insert.set(format!("{tag}{side}"), format!("{is_known} * ({id})"));
    known
        .into_iter()
        .fold(insert, set)
        .set(format!("ip{side}"), format!("IPv4ToIPv6(toIPv4(toUInt32({} + {pod})))", 10_u32 << 24))
        .set(format!("auto_instance_type{side}"), kind(Kind::Pod))
        .set(format!("auto_service_type{side}"), kind(Kind::PodService))
}

/// The resources from this version on are checked for shared names. Pods and containers have none.
pub(super) fn checked_version(now: u32) -> u64 {
    u64::from(now - 3_600) * 1_000
}

/// The statements that name everything that exists at the Unix second `now`, or existed before.
/// Every shard has all resources, and its part of the dictionary.
pub(super) fn statements(size: Size, shard: u32, now: u32) -> Vec<String> {
    let own = is_in_shard(size, shard, "number");
    let values = |kind, count, value: &str| values(kind, count, value, &last_epoch(size, kind, now), &own);
    let resources = |kind: Kind, count, insert: Insert, aliases: &str| {
        let insert = insert.set("kind", kind as u8).set("key", key(kind)).set("version", version(kind, now));
        [
            values(kind, count, &key(kind)),
            insert.into_sql(RESOURCES, aliases, &format!("numbers(1, {count})")),
        ]
    };
    let numbered = |prefix: &str| format!("concat('{prefix}-', toString(number))");
    let service = service_name("number");
    let endpoint = format!(
        "concat('/', {}, \
         ['/items', '/items/{{id}}', '/search', '/status'][1 + (number - 1) % {CLIENTS_PER_SERVICE}])",
        service_name(&format!("(1 + intDiv(number - 1, {CLIENTS_PER_SERVICE}))"))
    );
    let mut statements = vec![
        values(Kind::Region, 1, &numbered("region")),
        values(Kind::Az, ZONES, &numbered("zone")),
        values(Kind::Agent, size.hosts, &key(Kind::Host)),
        values(Kind::Process, size.services, &service),
        values(Kind::AppService, size.services, &format!("concat({service}, '.internal')")),
        values(Kind::RequestType, 1, "'GET'"),
        values(Kind::Endpoint, size.services * CLIENTS_PER_SERVICE, &endpoint),
    ];
    for (kind, count, name) in [
        (Kind::Host, size.hosts, "host"),
        (Kind::PodNode, size.hosts, "host"),
        (Kind::PodCluster, 1, "cluster"),
        (Kind::PodNs, NAMESPACES, "team"),
    ] {
        let insert = Insert::default().set("name", numbered(name)).set("apart", key(kind));
        statements.extend(resources(kind, count, insert, "1 AS unused"));
    }
    let namespace = |service: &str| format!("concat('team-', toString(1 + {service} % {NAMESPACES}))");
    for kind in [Kind::PodGroup, Kind::PodService] {
        let insert = Insert::default().set("name", &service).set_all([
            ("apart", "concat('prod/', ns)"),
            ("detail", "concat('prod/', ns)"),
            ("attributes", "map('environment', 'prod', 'namespace', ns)"),
        ]);
        statements.extend(resources(kind, size.services, insert, &format!("{} AS ns", namespace("number"))));
    }
    for (kind, per_pod, name) in [
        (Kind::Pod, 1, "pod_name"),
        (Kind::Container, CONTAINERS_PER_POD, "concat(pod_name, if(number % 2, '/proxy', '/app'))"),
    ] {
        let aliases = format!(
            "1 + intDiv(number - 1, {per_pod}) AS pod, intDiv(pod - 1, {}) AS age, {} AS s, {} AS app, \
             {} AS ns, concat(app, '-', lower(hex(intHash32(pod)))) AS pod_name, \
             {now} - age * 86400 AS replaced",
            size.pods(),
            service_of(size, "pod"),
            service_name("s"),
            namespace("s"),
        );
        let insert = Insert::default().set_all([
            ("name", name),
            ("apart", "ns"),
            ("detail", "ns"),
            ("attributes", "map('label.app', app, 'label.team', ns, 'label.version', toString(age))"),
            ("since", "replaced - 86400"),
            ("until", "if(age = 0, 0, replaced)"),
        ]);
        statements.extend(resources(kind, size.pods() * per_pod * DAYS, insert, &aliases));
    }
    statements
}

/// SQL for a resource's key, which is as long and as random as a UID.
fn key(kind: Kind) -> String {
    format!("lower(hex(sipHash128({}, number)))", kind as u8)
}

/// SQL for a resource's version. A pod last changes some hours before it is `replaced`.
fn version(kind: Kind, now: u32) -> String {
    if SHORT_LIVED_KINDS.contains(&kind) {
        "(replaced - 7200) * 1000".to_owned()
    } else {
        checked_version(now).to_string()
    }
}

/// SQL for the last epoch in which an ID was used.
fn last_epoch(size: Size, kind: Kind, now: u32) -> String {
    let per_day = match kind {
        Kind::Pod => size.pods(),
        Kind::Container => size.pods() * CONTAINERS_PER_POD,
        _ => return "0".to_owned(),
    };
    let epochs = Vec::from_iter((0..DAYS).map(|age| epoch_of(now - age * 86_400)));
    format!("{epochs:?}[1 + intDiv(number - 1, {per_day})]")
}

/// Adds the IDs from 1 to `count` that meet a condition to the dictionary.
fn values(kind: Kind, count: u32, value: &str, epoch: &str, condition: &str) -> String {
    format!(
        "INSERT INTO flow_tag.dictionary (kind, id, name, term) SELECT {}, number, {value}, {epoch} \
         FROM numbers(1, {count}) WHERE {condition}",
        kind as u8
    )
}
