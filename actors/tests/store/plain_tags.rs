//! Rows have ids, and queries look names and attributes up. So the same questions about rows whose tags are
//! plain texts must have the same answers.

use metaflow_actors::{
    resources::{Outside, Resource},
    store::Store,
};
use metaflow_schema::enums::Kind;

use crate::kit::{self, Dice, NEW_YEAR, answer};

const ROWS: u64 = 400;
const QUESTIONS: u64 = 40;
/// The engine's user may write to the databases of the catalogue alone.
const PLAIN: &str = "flow_tag.plain";
/// Things of each kind.
const RESOURCES: u64 = 6;
/// Names and attributes have one of these texts, so that many resources share one.
const TEXTS: [&str; 6] = ["", "a", "web", "web-2", "shop's", "50%"];

/// What rows are asked by, without the end.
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

/// Kinds of resources on rows, each with its column.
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

/// The resources of one end of a row, by their number; 0 is none.
type End = [u64; KINDS.len()];

/// A text that always is the same for a resource.
fn text(kind: Kind, resource: u64, what: &str) -> &'static str {
    let seed =
        what.bytes().fold(kind as u64 * 31 + resource * 7, |sum, byte| sum * 31 % 65_521 + u64::from(byte));
    TEXTS[(seed % TEXTS.len() as u64) as usize]
}

fn name(kind: Kind, resource: u64) -> String {
    format!("{}-{resource}", kind.name())
}

/// The first of these kinds that the end has.
fn first(end: &End, kinds: &[Kind]) -> Option<(Kind, u64)> {
    let resource = |kind: &Kind| end[KINDS.iter().position(|(known, _)| known == kind).unwrap()];
    kinds.iter().map(|kind| (*kind, resource(kind))).find(|(_, resource)| *resource != 0)
}

const OF_KUBERNETES: [Kind; 3] = [Kind::Pod, Kind::PodGroup, Kind::PodService];
const OF_SERVICE: [Kind; 3] = [Kind::PodService, Kind::PodGroup, Kind::Process];

/// The tag of an end, as people would write it on the row.
fn plain(end: &End, tag: &str, ip: &str) -> String {
    let named = |kind| first(end, &[kind]).map_or(String::new(), |(kind, resource)| name(kind, resource));
    let attribute = |kinds: &[Kind], attribute| {
        first(end, kinds).map_or(String::new(), |(kind, resource)| text(kind, resource, attribute).to_owned())
    };
    match tag {
        "k8s.pod.name" => named(Kind::Pod),
        "pod_ns" => named(Kind::PodNs),
        "pod_group" => named(Kind::PodGroup),
        "cloud.region" => named(Kind::Region),
        "process" => named(Kind::Process),
        "auto_service" => {
            first(end, &OF_SERVICE).map_or_else(|| ip.to_owned(), |(kind, resource)| name(kind, resource))
        }
        "k8s.label.app" => attribute(&OF_KUBERNETES, "label.app"),
        "k8s.label" => match attribute(&OF_KUBERNETES, "label.app") {
            app if app.is_empty() => app,
            app => format!(r#"{{"app":"{app}"}}"#),
        },
        "k8s.annotation.example.org/owner" => attribute(&OF_KUBERNETES, "annotation.example.org/owner"),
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

/// The resources with two ids each, as when two nodes name one at a time.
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
                apart: key.clone(),
                key,
                name: name(kind, resource),
                detail: String::new(),
                attributes: attributes.into_iter().filter(|(_, value)| !value.is_empty()).collect(),
                outside: Outside::default(),
            });
        }
    }
    store.rows(&format!("INSERT INTO flow_tag.dictionary VALUES {}", ids.join(","))).await.unwrap();
    store.put_resources(&resources, 1).await.unwrap();
}

/// The same rows, with ids and with plain texts.
async fn store_rows(store: &Store, dice: &mut Dice) {
    let (mut rows, mut plain_rows) = (vec![], vec![]);
    for _ in 0..ROWS {
        let request = dice.roll(10) + 1;
        let (mut cells, mut texts) =
            (vec![NEW_YEAR.to_string(), request.to_string()], vec![request.to_string()]);
        for _ in ["_0", "_1"] {
            // Half of the rows have no resource of a kind.
            let end: End = std::array::from_fn(|_| dice.roll(2) * (dice.roll(RESOURCES) + 1));
            let ip = format!("10.0.0.{}", dice.roll(3));
            cells.extend(end.iter().map(|resource| match resource {
                0 => "0".to_owned(),
                resource => (resource + dice.roll(2) * RESOURCES).to_string(),
            }));
            let (kind, resource) = first(&end, &OF_SERVICE).unwrap_or((Kind::Ip, 0));
            cells.extend([(kind as u8).to_string(), resource.to_string(), quoted(&ip)]);
            texts.extend(TAGS.iter().map(|tag| quoted(&plain(&end, tag, &ip))));
        }
        rows.push(format!("({})", cells.join(",")));
        plain_rows.push(format!("({})", texts.join(",")));
    }
    let own = ["auto_service_type", "auto_service_id", "ip"];
    let columns: Vec<String> = ["_0", "_1"]
        .iter()
        .flat_map(|end| {
            KINDS.iter().map(|(_, column)| *column).chain(own).map(move |it| format!("{it}{end}"))
        })
        .collect();
    let columns = columns.join(",");
    let insert = format!("INSERT INTO flow_metrics.`application_map.1m` (time,request,{columns}) VALUES ");
    store.rows(&(insert + &rows.join(","))).await.unwrap();
    let columns: Vec<String> =
        ["_0", "_1"].iter().flat_map(|end| TAGS.map(|tag| format!("`{tag}{end}` String"))).collect();
    let create = format!(
        "CREATE TABLE {PLAIN} (request UInt64, {}) ENGINE = MergeTree ORDER BY ()",
        columns.join(",")
    );
    store.rows(&create).await.unwrap();
    store.rows(&format!("INSERT INTO {PLAIN} VALUES {}", plain_rows.join(","))).await.unwrap();
}

/// A condition, for tables of metrics and for plain texts.
fn condition(dice: &mut Dice) -> (String, String) {
    let tag = TAGS[dice.roll(TAGS.len() as u64) as usize];
    let mut value = || match dice.roll(3) {
        0 => name(KINDS[dice.roll(KINDS.len() as u64) as usize].0, dice.roll(RESOURCES) + 1),
        1 => format!("10.0.0.{}", dice.roll(3)),
        _ => TEXTS[dice.roll(TEXTS.len() as u64) as usize].to_owned(),
    };
    let (one, other) = (value(), value());
    let relation = match dice.roll(6) {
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
    let (asked, plain) = match dice.roll(3) {
        // Without an end, either may meet it.
        0 => (on(tag).0, format!("({} OR {})", on(&format!("{tag}_0")).1, on(&format!("{tag}_1")).1)),
        end => on(&format!("{tag}_{}", end - 1)),
    };
    match dice.roll(3) {
        0 => (format!("NOT ({asked})"), format!("NOT ({plain})")),
        _ => (asked, plain),
    }
}

/// A question, for tables of metrics and for plain texts.
fn question(dice: &mut Dice) -> (String, String) {
    let tags: Vec<String> = (0..=dice.roll(2))
        .map(|_| format!("`{}_{}`", TAGS[dice.roll(TAGS.len() as u64) as usize], dice.roll(2)))
        .collect();
    let tags = tags.join(", ");
    let (first, second) = (condition(dice), condition(dice));
    let join = ["AND", "OR"][dice.roll(2) as usize];
    let ask = |table: &str, first: &str, second: &str| {
        format!("SELECT {tags}, Sum(request) FROM {table} WHERE {first} {join} {second} GROUP BY {tags}")
    };
    (ask("application_map", &first.0, &second.0), ask(PLAIN, &first.1, &second.1))
}

#[tokio::test]
async fn questions_have_the_answers_of_plain_texts() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(folder.path()).await;
    let mut dice = Dice(7);
    store_resources(&store).await;
    store_rows(&store, &mut dice).await;
    let mut answered = 0;
    for _ in 0..QUESTIONS {
        let (asked, plain) = question(&mut dice);
        let mut expected = store.rows(&plain).await.unwrap_or_else(|error| panic!("{plain}: {error}"));
        expected.sort();
        assert_eq!(answer(&store, &asked).await, expected, "{asked}");
        answered += usize::from(!expected.is_empty());
    }
    assert!(answered > QUESTIONS as usize / 2, "only {answered} questions have an answer");

    for tag in ["k8s.label.app_0", "cloud.tag.team_1", "tag.team_1"] {
        let plain = format!("SELECT DISTINCT `{tag}` FROM {PLAIN} WHERE notEmpty(`{tag}`) ORDER BY 1");
        let expected: Vec<String> = store.rows(&plain).await.unwrap().concat();
        let asked = format!("SELECT UniqExact(`{tag}`), TopK(`{tag}`, 100) FROM application_map");
        let [count, all] = <[String; 2]>::try_from(answer(&store, &asked).await.remove(0)).unwrap();
        let mut all: Vec<&str> = all.split(',').collect();
        all.sort_unstable();
        assert_eq!((count, all.join(",")), (expected.len().to_string(), expected.join(",")), "{tag}");
    }

    let values = answer(&store, "SHOW TAG k8s.label.app VALUES FROM application").await;
    let mut expected: Vec<_> = OF_KUBERNETES
        .iter()
        .flat_map(|kind| (1..=RESOURCES).map(|resource| text(*kind, resource, "label.app")))
        .filter(|text| !text.is_empty())
        .collect();
    expected.sort_unstable();
    expected.dedup();
    let mut shown: Vec<_> = values.iter().map(|row| row[1].as_str()).collect();
    shown.sort_unstable();
    assert_eq!(shown, expected);
    let tags = answer(&store, "SHOW TAGS FROM application_map").await;
    let listed =
        ["k8s.label.app", "cloud.tag.team", "tag.team", "pod_ns.label.app", "vpc.tag.team", "service.tags"];
    for tag in listed {
        let listed = tags.iter().filter(|row| row[..3] == [tag, &format!("{tag}_0"), &format!("{tag}_1")]);
        assert_eq!(listed.count(), 1, "{tag}");
    }
    assert!(tags.iter().all(|row| !row[0].starts_with("l2_vpc.")));
    engine.stop().await;
}
