//! Rows store IDs, and queries resolve tag values and attributes. The results must match those of the same
//! queries on rows that store their tags as plain strings.

use metaflow_actors::metadata::resources::{DiscoveryInfo, Resource};
use metaflow_actors::store::{Store, resources};
use metaflow_schema::enums::Kind;
use metaflow_testkit::Random;

use crate::kit::{self, NEW_YEAR, query_result};

const ROWS: u64 = 400;
const QUERIES: u64 = 40;
/// The ClickHouse user may only write to the databases in the catalog.
const PLAIN_TABLE: &str = "flow_tag.plain";
/// Number of resources of each kind.
const RESOURCES: u64 = 6;
/// Names and attributes are drawn from these strings, so that many resources share one.
const VALUES: [&str; 6] = ["", "a", "web", "web-2", "shop's", "50%"];

/// The tags used in queries, without the side suffix.
const TAGS: [&str; 18] = [
    "k8s.pod.name",
    "pod_ns",
    "pod_group",
    "cloud.region",
    "process",
    "auto_service",
    "k8s.label.app",
    "k8s.label",
    "k8s.annotation.example.org/owner",
    "k8s.pod.label.app",
    "cloud.tag.team",
    "tag.team",
    "k8s.namespace.label.app",
    "vpc",
    "subnet.tag.team",
    "service",
    "service.meta.version",
    "service.tags",
];

/// Resource kinds on rows, with their columns.
const KINDS: [(Kind, &str); 13] = [
    (Kind::Pod, "pod_id"),
    (Kind::PodGroup, "pod_group_id"),
    (Kind::PodService, "pod_service_id"),
    (Kind::PodNs, "pod_ns_id"),
    (Kind::Chost, "chost_id"),
    (Kind::Lb, "lb_id"),
    (Kind::NatGateway, "natgw_id"),
    (Kind::Host, "host_id"),
    (Kind::Region, "region_id"),
    (Kind::Vpc, "vpc_id"),
    (Kind::Subnet, "subnet_id"),
    (Kind::Service, "service_id"),
    (Kind::Process, "process_id"),
];

/// The resources of one side of a row, by number. 0 means none.
type Side = [u64; KINDS.len()];

/// A deterministic attribute value for a resource.
fn text(kind: Kind, resource: u64, what: &str) -> &'static str {
    let seed =
        what.bytes().fold(kind as u64 * 31 + resource * 7, |sum, byte| sum * 31 % 65_521 + u64::from(byte));
    VALUES[(seed % VALUES.len() as u64) as usize]
}

fn name(kind: Kind, resource: u64) -> String {
    format!("{}-{resource}", kind.name())
}

/// Returns the side's resource for the first of `kinds` that is set.
fn first(side: &Side, kinds: &[Kind]) -> Option<(Kind, u64)> {
    let resource = |kind: &Kind| side[KINDS.iter().position(|(known, _)| known == kind).unwrap()];
    kinds.iter().map(|kind| (*kind, resource(kind))).find(|(_, resource)| *resource != 0)
}

const KUBERNETES_KINDS: [Kind; 3] = [Kind::Pod, Kind::PodGroup, Kind::PodService];
const SERVICE_KINDS: [Kind; 3] = [Kind::PodService, Kind::PodGroup, Kind::Process];

/// The value of a side's tag as a plain string.
fn plain(side: &Side, tag: &str, ip: &str) -> String {
    let named = |kind| first(side, &[kind]).map_or(String::new(), |(kind, resource)| name(kind, resource));
    let attribute = |kinds: &[Kind], attribute| {
        first(side, kinds)
            .map_or(String::new(), |(kind, resource)| text(kind, resource, attribute).to_owned())
    };
    match tag {
        "k8s.pod.name" => named(Kind::Pod),
        "pod_ns" => named(Kind::PodNs),
        "pod_group" => named(Kind::PodGroup),
        "cloud.region" => named(Kind::Region),
        "process" => named(Kind::Process),
        "auto_service" => {
            first(side, &SERVICE_KINDS).map_or_else(|| ip.to_owned(), |(kind, resource)| name(kind, resource))
        }
        "k8s.label.app" => attribute(&KUBERNETES_KINDS, "label.app"),
        "k8s.label" => match attribute(&KUBERNETES_KINDS, "label.app") {
            app if app.is_empty() => app,
            app => format!(r#"{{"app":"{app}"}}"#),
        },
        "k8s.annotation.example.org/owner" => attribute(&KUBERNETES_KINDS, "annotation.example.org/owner"),
        "k8s.pod.label.app" => attribute(&[Kind::Pod], "label.app"),
        "k8s.namespace.label.app" => attribute(&[Kind::PodNs], "label.app"),
        "cloud.tag.team" => attribute(&[Kind::Chost, Kind::Lb, Kind::NatGateway], "tag.team"),
        "tag.team" => attribute(&[Kind::Host], "tag.team"),
        "vpc" => named(Kind::Vpc),
        "subnet.tag.team" => attribute(&[Kind::Subnet], "tag.team"),
        "service" => named(Kind::Service),
        "service.meta.version" => attribute(&[Kind::Service], "meta.version"),
        "service.tags" => attribute(&[Kind::Service], "tags"),
        _ => panic!("no tag {tag}"),
    }
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Stores the resources with two IDs each, as when two nodes assign an ID concurrently.
async fn store_resources(store: &Store) {
    let mut ids = vec![];
    let mut resources = vec![];
    for (kind, resource) in
        KINDS.iter().flat_map(|(kind, _)| (1..=RESOURCES).map(|resource| (*kind, resource)))
    {
        let key = if kind.has_keys() { format!("key-{resource}") } else { name(kind, resource) };
        for id in [resource, resource + RESOURCES] {
            ids.push(format!("({},{id},{},0)", kind as u8, quoted(&key)));
        }
        if kind.has_keys() {
            let attributes =
                ["label.app", "annotation.example.org/owner", "tag.team", "meta.version", "tags"];
            let attributes = attributes.map(|name| (name.to_owned(), text(kind, resource, name).to_owned()));
            resources.push(Resource {
                kind,
                disambiguator: key.clone(),
                key,
                name: name(kind, resource),
                detail: String::new(),
                attributes: attributes.into_iter().filter(|(_, value)| !value.is_empty()).collect(),
                discovery: DiscoveryInfo::default(),
            });
        }
    }
    store.rows(&format!("INSERT INTO flow_tag.dictionary VALUES {}", ids.join(","))).await.unwrap();
    resources::put_resources(store, &resources, 1).await.unwrap();
}

/// Stores the same rows twice: with IDs and with plain strings.
async fn store_rows(store: &Store, rng: &mut Random) {
    let (mut rows, mut plain_rows) = (vec![], vec![]);
    for _ in 0..ROWS {
        let request = rng.below(10) + 1;
        let (mut cells, mut texts) =
            (vec![(NEW_YEAR - 60).to_string(), request.to_string()], vec![request.to_string()]);
        for _ in ["_0", "_1"] {
            // For each kind, half of the rows have no resource.
            let side: Side = std::array::from_fn(|_| rng.below(2) * (rng.below(RESOURCES) + 1));
            let ip = format!("10.0.0.{}", rng.below(3));
            cells.extend(side.iter().map(|resource| match resource {
                0 => "0".to_owned(),
                resource => (resource + rng.below(2) * RESOURCES).to_string(),
            }));
            let (kind, resource) = first(&side, &SERVICE_KINDS).unwrap_or((Kind::Ip, 0));
            cells.extend([(kind as u8).to_string(), resource.to_string(), quoted(&ip)]);
            texts.extend(TAGS.iter().map(|tag| quoted(&plain(&side, tag, &ip))));
        }
        rows.push(format!("({})", cells.join(",")));
        plain_rows.push(format!("({})", texts.join(",")));
    }
    let own = ["auto_service_type", "auto_service_id", "ip"];
    let columns: Vec<String> = ["_0", "_1"]
        .iter()
        .flat_map(|side| {
            KINDS.iter().map(|(_, column)| *column).chain(own).map(move |it| format!("{it}{side}"))
        })
        .collect();
    let columns = columns.join(",");
    let insert = format!("INSERT INTO flow_metrics.`application_map.1m` (time,request,{columns}) VALUES ");
    store.rows(&(insert + &rows.join(","))).await.unwrap();
    let columns: Vec<String> =
        ["_0", "_1"].iter().flat_map(|side| TAGS.map(|tag| format!("`{tag}{side}` String"))).collect();
    let create = format!(
        "CREATE TABLE {PLAIN_TABLE} (request UInt64, {}) ENGINE = MergeTree ORDER BY ()",
        columns.join(",")
    );
    store.rows(&create).await.unwrap();
    store.rows(&format!("INSERT INTO {PLAIN_TABLE} VALUES {}", plain_rows.join(","))).await.unwrap();
}

/// A random condition, written for the metrics table and for the plain table.
fn condition(rng: &mut Random) -> (String, String) {
    let tag = TAGS[rng.below(TAGS.len() as u64) as usize];
    let mut value = || match rng.below(3) {
        0 => name(KINDS[rng.below(KINDS.len() as u64) as usize].0, rng.below(RESOURCES) + 1),
        1 => format!("10.0.0.{}", rng.below(3)),
        _ => VALUES[rng.below(VALUES.len() as u64) as usize].to_owned(),
    };
    let (one, other) = (value(), value());
    let relation = match rng.below(6) {
        0 => format!("= {}", quoted(&one)),
        1 => format!("IN ({}, {})", quoted(&one), quoted(&other)),
        2 => format!("LIKE {}", quoted(&format!("%{}%", one.trim_end_matches('%')))),
        3 => format!("REGEXP {}", quoted(&format!("^{one}$|-2$"))),
        4 => format!("> {}", quoted(&one)),
        _ => String::new(),
    };
    let on = |column: &str| match relation.as_str() {
        "" => (format!("exist(`{column}`)"), format!("notEmpty(`{column}`)")),
        relation => (format!("`{column}` {relation}"), format!("`{column}` {relation}")),
    };
    let (tagged, plain) = match rng.below(3) {
        // Without a side suffix, either side may match.
        0 => (on(tag).0, format!("({} OR {})", on(&format!("{tag}_0")).1, on(&format!("{tag}_1")).1)),
        side => on(&format!("{tag}_{}", side - 1)),
    };
    match rng.below(3) {
        0 => (format!("NOT ({tagged})"), format!("NOT ({plain})")),
        _ => (tagged, plain),
    }
}

/// A random query, written for the metrics table and for the plain table.
fn random_query(rng: &mut Random) -> (String, String) {
    let tags: Vec<String> = (0..=rng.below(2))
        .map(|_| format!("`{}_{}`", TAGS[rng.below(TAGS.len() as u64) as usize], rng.below(2)))
        .collect();
    let tags = tags.join(", ");
    let (first, second) = (condition(rng), condition(rng));
    let join = ["AND", "OR"][rng.below(2) as usize];
    let build_query = |table: &str, first: &str, second: &str| {
        format!("SELECT {tags}, Sum(request) FROM {table} WHERE {first} {join} {second} GROUP BY {tags}")
    };
    (build_query("application_map", &first.0, &second.0), build_query(PLAIN_TABLE, &first.1, &second.1))
}

#[tokio::test]
async fn results_match_those_for_plain_string_tags() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let mut rng = Random::new(7);
    store_resources(&store).await;
    store_rows(&store, &mut rng).await;
    let mut non_empty = 0;
    for _ in 0..QUERIES {
        let (tagged, plain) = random_query(&mut rng);
        let mut expected = store.rows(&plain).await.unwrap_or_else(|error| panic!("{plain}: {error}"));
        expected.sort();
        assert_eq!(query_result(&store, &tagged).await, expected, "{tagged}");
        non_empty += usize::from(!expected.is_empty());
    }
    assert!(non_empty > QUERIES as usize / 2, "only {non_empty} queries return rows");

    for tag in ["k8s.label.app_0", "cloud.tag.team_1", "tag.team_1"] {
        let plain = format!("SELECT DISTINCT `{tag}` FROM {PLAIN_TABLE} WHERE notEmpty(`{tag}`) ORDER BY 1");
        let expected: Vec<String> = store.rows(&plain).await.unwrap().concat();
        let tagged = format!("SELECT UniqExact(`{tag}`), TopK(`{tag}`, 100) FROM application_map");
        let [count, all] = <[String; 2]>::try_from(query_result(&store, &tagged).await.remove(0)).unwrap();
        let mut all: Vec<&str> = all.split(',').collect();
        all.sort_unstable();
        assert_eq!((count, all.join(",")), (expected.len().to_string(), expected.join(",")), "{tag}");
    }

    let values = query_result(&store, "SHOW TAG k8s.label.app VALUES FROM application").await;
    let mut expected: Vec<_> = KUBERNETES_KINDS
        .iter()
        .flat_map(|kind| (1..=RESOURCES).map(|resource| text(*kind, resource, "label.app")))
        .filter(|text| !text.is_empty())
        .collect();
    expected.sort_unstable();
    expected.dedup();
    let mut shown: Vec<_> = values.iter().map(|row| row[1].as_str()).collect();
    shown.sort_unstable();
    assert_eq!(shown, expected);
    let tags = query_result(&store, "SHOW TAGS FROM application_map").await;
    let listed =
        ["k8s.label.app", "cloud.tag.team", "tag.team", "pod_ns.label.app", "vpc.tag.team", "service.tags"];
    for tag in listed {
        let listed = tags.iter().filter(|row| row[..3] == [tag, &format!("{tag}_0"), &format!("{tag}_1")]);
        assert_eq!(listed.count(), 1, "{tag}");
    }
    assert!(tags.iter().all(|row| !row[0].starts_with("l2_vpc.")));
    engine.stop().await;
}
