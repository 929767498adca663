//! The IDs on generated rows, and the names of the pods that have ended.
//!
//! On those rows, the number of a service, pod or host is its ID. That is the range of node 0, which no node
//! allocates from, so what the fleet's nodes know has a second ID. Every pod is replaced daily: `d` days ago,
//! pod `p` was `p + d * pods`.

use std::ops::Range;

use metaflow_schema::{
    ddl::RESOURCES,
    enums::{Kind, TagSource},
    epochs::epoch_of,
    names::DICTIONARY,
};

use super::DAY;
use crate::fleet::{
    Size,
    discovery::{ENVIRONMENT, KEY_PATTERN},
    size::{NAMESPACES, POD_NETWORK, WORDS, ZONES},
    sql::Insert,
};

pub(super) const DAYS: u32 = 180;
const CONTAINERS_PER_POD: u32 = 2;

/// SQL for the name of the service with this number.
pub(super) fn service_name(service: &str) -> String {
    format!("concat(['{}'][1 + {service} % {}], '-', toString({service}))", WORDS.join("', '"), WORDS.len())
}

/// SQL for the number of a pod's service.
pub(super) fn service_of(size: Size, pod: &str) -> String {
    format!("(1 + intDiv(({pod} - 1) % {}, {}))", size.pods(), size.pods_per_service)
}

/// SQL for the number of a pod's host, which is also that of its agent.
pub(super) fn host_of(size: Size, pod: &str) -> String {
    format!("(1 + {pod} % {})", size.hosts)
}

/// An SQL condition that the generated rows of a host are in this shard.
pub(super) fn is_in_shard(size: Size, shard: u32, host: &str) -> String {
    format!("{host} % {} = {shard}", size.shards)
}

/// Sets the tags of the process in a pod.
pub(super) fn tags(insert: Insert, size: Size, pod: &str) -> Insert {
    let (service, host) = (service_of(size, pod), host_of(size, pod));
    insert
        .set("ip", format!("IPv4ToIPv6(toIPv4(toUInt32({} + {pod})))", POD_NETWORK.to_bits()))
        .set("az_id", format!("1 + {host} % {ZONES}"))
        .set("pod_ns_id", format!("1 + {service} % {NAMESPACES}"))
        .set("pid", format!("1000 + {pod}"))
        .set("container_id", format!("{pod} * {CONTAINERS_PER_POD}"))
        .set("auto_instance_type", Kind::Pod as u8)
        .set("auto_service_type", Kind::PodService as u8)
        .set("tag_source", TagSource::Process as u8)
        .set_all(["region_id", "pod_cluster_id"].map(|tag| (tag, "1")))
        .set_all(["host_id", "pod_node_id"].map(|tag| (tag, host.as_str())))
        .set_all(["pod_id", "auto_instance_id"].map(|tag| (tag, pod)))
        .set_all(
            ["pod_group_id", "pod_service_id", "process_id", "auto_service_id"]
                .map(|tag| (tag, service.as_str())),
        )
}

/// The statements that name all generated IDs, in a fleet whose first request is at a Unix second. Every
/// shard has all resources, and its part of the dictionary.
pub(in crate::fleet) fn statements(size: Size, shard: u32, first_second: u32) -> Vec<String> {
    let own = is_in_shard(size, shard, "number");
    let mut statements = vec![
        entries(Kind::Region, &(1..2), "concat('region-', toString(number))", "0", &own),
        entries(Kind::Az, &(1..ZONES + 1), "concat('zone-', toString(number))", "0", &own),
        entries(Kind::Process, &(1..size.services + 1), &service_name("number"), "0", &own),
    ];
    statements.extend((shard == 0).then(|| second_ids(first_second)));
    let epochs = Vec::from_iter((0..DAYS).map(|age| epoch_of(first_second - age * DAY)));
    // Agents that follow a capture report no containers.
    for (kind, first_id, per_pod, name) in [
        (Kind::Pod, size.pods() + 1, 1, "pod_name"),
        (Kind::Container, 1, CONTAINERS_PER_POD, "concat(pod_name, if(number % 2, '/proxy', '/app'))"),
    ] {
        let ids = first_id..size.pods() * per_pod * DAYS + 1;
        let last_epoch = format!("{epochs:?}[1 + intDiv(number - 1, {})]", size.pods() * per_pod);
        let aliases = format!(
            "1 + intDiv(number - 1, {per_pod}) AS pod, intDiv(pod - 1, {}) AS age, {} AS s, {} AS app, \
             {} AS ns, concat(app, '-', lower(hex(intHash32(pod)))) AS pod_name, \
             {first_second} - age * {DAY} AS replaced",
            size.pods(),
            service_of(size, "pod"),
            service_name("s"),
            namespace_name("s"),
        );
        let insert = Insert::default().set("since", format!("replaced - {DAY}")).set_all([
            ("name", name),
            ("apart", "ns"),
            ("detail", "ns"),
            ("attributes", "map('label.app', app, 'label.team', ns, 'label.version', toString(age))"),
            ("until", "if(age = 0, 0, replaced)"),
            // A pod last changes some hours before it is replaced.
            ("version", "(replaced - 7200) * 1000"),
        ]);
        statements.push(entries(kind, &ids, &key(kind), &last_epoch, &own));
        statements.push(resources(kind, &ids, insert, &aliases));
    }
    statements
}

/// The statements that name further services, which were created at a Unix second.
pub(super) fn services(size: Size, shard: u32, numbers: &Range<u32>, created: u32) -> Vec<String> {
    let own = is_in_shard(size, shard, "number");
    let aliases = format!("{} AS ns, '{ENVIRONMENT}' AS environment", namespace_name("number"));
    let statements = |kind: Kind| {
        let insert =
            Insert::default().set("name", service_name("number")).set("version", u64::from(created) * 1_000);
        let insert = insert.set_all([
            ("apart", "concat(environment, '/', ns)"),
            ("detail", "concat(environment, '/', ns)"),
            ("attributes", "map('environment', environment, 'namespace', ns)"),
        ]);
        [entries(kind, numbers, &key(kind), "0", &own), resources(kind, numbers, insert, &aliases)]
    };
    [Kind::PodGroup, Kind::PodService].into_iter().flat_map(statements).collect()
}

/// Gives the hosts, their agents, and the resources that existed at a Unix second their numbers as IDs.
fn second_ids(second: u32) -> String {
    let [host, agent] = [Kind::Host, Kind::Agent].map(|kind| kind as u8);
    format!(
        "INSERT INTO {DICTIONARY} (kind, id, name, term) \
         SELECT arrayJoin(if(kind = {host}, [{host}, {agent}], [kind])), \
         toUInt64OrZero(extract(key, '{KEY_PATTERN}')), key, 0 FROM {RESOURCES} FINAL \
         WHERE match(key, '{KEY_PATTERN}') AND toUInt32(since) <= {second}"
    )
}

fn namespace_name(service: &str) -> String {
    format!("concat('team-', toString(1 + {service} % {NAMESPACES}))")
}

/// SQL for a resource's key, which is as long and as random as a UID.
fn key(kind: Kind) -> String {
    format!("lower(hex(sipHash128({}, number)))", kind as u8)
}

/// Adds the IDs that meet a condition to the dictionary. The expressions have each ID as `number`.
fn entries(kind: Kind, ids: &Range<u32>, value: &str, epoch: &str, condition: &str) -> String {
    format!(
        "INSERT INTO {DICTIONARY} (kind, id, name, term) SELECT {}, number, {value}, {epoch} \
         FROM numbers({}, {}) WHERE {condition}",
        kind as u8,
        ids.start,
        ids.len()
    )
}

fn resources(kind: Kind, ids: &Range<u32>, insert: Insert, aliases: &str) -> String {
    let source = format!("numbers({}, {})", ids.start, ids.len());
    insert.set("kind", kind as u8).set("key", key(kind)).into_sql(RESOURCES, aliases, &source)
}
