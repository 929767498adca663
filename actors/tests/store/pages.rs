//! Pages are computed from cached windows, and have the figures of their SQL.

use std::collections::BTreeMap;

use futures::future::join_all;
use metaflow_actors::querier::{Querier, pages::Pages};
use metaflow_actors::store::Store;
use metaflow_actors::store::resources;
use metaflow_api::common::PageRequest;
use metaflow_api::services::{DetailKind, RequestFigures, TrafficParams};
use metaflow_query::Request;
use proptest::{prelude::*, sample::select, strategy::ValueTree as _, test_runner::TestRunner};
use serde_json::Value;

use crate::kit::{self, NEW_YEAR};

const START: u32 = NEW_YEAR - 7_990;
/// The last minute is open, and its last window has yet to count.
const CLOSED: u32 = NEW_YEAR - 60;
const NOW: u32 = NEW_YEAR - 15;
const CASES: usize = 16;
const SERVICES: [&str; 4] = ["cart", "cart (shop)", "db", "10.0.0.5"];
const FILTERS: [&str; 9] = [
    "",
    "",
    "CAR",
    "namespace=shop",
    "-service=cart protocol=http",
    "client=web,internet",
    "server=\"cart (shop)\",10.0.0.5 -namespace~x",
    "/b",
    "pod=p1",
];

type Table = BTreeMap<Vec<String>, RequestFigures>;

/// Twelve links with a request every 13 seconds. Two services share a name, one is an address without an
/// agent, and one client is on the internet. Some requests time out, and some are pending.
async fn insert_traffic(store: &Store, start: u32, end: u32) {
    for (interval, time) in [("1s", "second, 0"), ("1m", "second - second % 60, second % 60")] {
        let sql = format!(
            "INSERT INTO flow_metrics.`application_map.{interval}` (time, start_second, observation_point, \
             server_key, client_key, server_port, l7_protocol, ip_1, auto_service_type_1, auto_service_id_1, \
             pod_id_1, auto_instance_type_1, auto_instance_id_1, auto_service_type_0, auto_service_id_0, \
             endpoint_id, request, response, server_error, client_error, timeout, pending, rrt_sum, \
             rrt_count, rrt_max, rrt_histogram, request_checksum) \
             WITH number % 12 AS link, {start} + intDiv(number, 12) * 13 AS second, \
             intHash32(second * 12 + link) AS noise, link % 6 AS pod, pod != 5 AS has_agent, \
             link = 2 AND point = 3 AND noise % 40 = 0 AS is_late, 1 - is_late AS has_response, \
             has_response * (900 + noise % 999 + 400 * (4 - point)) AS micros \
             SELECT {time}, point, intHash64(pod), 2 + link, 80, 20 + (link = 3 AND noise % 2 = 0), \
             toIPv6(concat('10.0.0.', toString(pod))), if(has_agent, 10, 255), has_agent * (1 + pod % 3), \
             has_agent * (1 + pod), if(has_agent, 11, 255), has_agent * (1 + pod), if(link = 0, 254, 10), \
             (link > 0) * (2 + link % 3), 1 + intDiv(link, 6), 1, has_response, \
             has_response * (noise % 9 = 0), has_response * (noise % 9 = 1), is_late, \
             link = 2 AND noise % 7 = 0, micros, has_response, micros, \
             if(noise % 5 = 0 OR is_late, '', toString(131 + noise % 4 + 2 * (4 - point))), noise \
             FROM numbers({}) ARRAY JOIN [3, 4] AS point WHERE if(point = 4, has_agent, link != 0)",
            12 * (end - start).div_ceil(13),
        );
        store.rows(&sql).await.unwrap();
    }
}

/// Names the workloads with these IDs, each in a namespace.
async fn name(store: &Store, version: u64, workloads: &[(u8, &str, &str)]) {
    let row = |(id, name, namespace): &(u8, &str, &str)| {
        format!(
            "(10, 'w{id}', '{name}', '/{namespace}', '{namespace}', {{'namespace': '{namespace}'}}, \
             {version})"
        )
    };
    let rows = Vec::from_iter(workloads.iter().map(row)).join(", ");
    let columns = "kind, key, name, apart, detail, attributes, version";
    store.rows(&format!("INSERT INTO flow_tag.resources ({columns}) VALUES {rows}")).await.unwrap();
    resources::update_shared_names(store, version).await.unwrap();
}

async fn fill(store: &Store) {
    let names = "SELECT arrayJoin([10, 11, 42]) AS kind, number + 1 AS id, \
                 multiIf(kind = 10, concat('w', id), kind = 11, concat('p', id), concat('/', char(96 + id)))";
    store
        .rows(&format!("INSERT INTO flow_tag.dictionary (kind, id, name) {names} FROM numbers(6)"))
        .await
        .unwrap();
    name(store, 1, &[(1, "cart", "shop"), (2, "cart", "outlet"), (3, "db", "shop"), (4, "web", "edge")])
        .await;
    insert_traffic(store, START, NEW_YEAR).await;
    kit::roll_up(store, CLOSED).await;
}

async fn pages(querier: &Querier<Store>, request: &PageRequest, now: u32) -> Pages<Store> {
    Box::pin(Pages::new(querier, request, now)).await.unwrap()
}

/// The figures of a page's SQL, by the columns before them.
async fn by_sql(querier: &Querier<Store>, sql: &str, now_seconds: u32) -> Table {
    let request = Request { database: None, now_seconds, timezone: None, is_distributed: false };
    let mut rows = Box::pin(querier.query::<Vec<Value>>(sql, &request)).await.unwrap();
    let names = Vec::from_iter(rows.columns.iter().map(|column| column.name.clone()));
    let position = |name: &str| names.iter().position(|own| own == name).unwrap();
    let entry = |row: Vec<Value>| {
        let count = |name| row[position(name)].as_u64().unwrap();
        let micros = |name| row[position(name)].as_f64().map(f64::round);
        let figures = RequestFigures {
            requests: count("requests"),
            rate: row[position("rate")].as_f64().unwrap(),
            client_errors: count("client_errors"),
            server_errors: count("server_errors"),
            timeouts: count("timeouts"),
            p50_us: micros("p50"),
            p95_us: micros("p95"),
            p99_us: micros("p99"),
        };
        let text = |key: &Value| key.as_str().map_or_else(|| key.to_string(), str::to_owned);
        (row[..position("requests")].iter().map(text).collect(), figures)
    };
    rows.collect().await.unwrap().into_iter().map(entry).collect()
}

/// Compares each kind of page with its SQL, and returns how many rows they have.
async fn compare(querier: &Querier<Store>, request: &PageRequest, service: &str, now: u32) -> usize {
    let pages = async || pages(querier, request, now).await;
    let mut all: Vec<(String, Table)> = vec![];
    let page = Box::pin(pages().await.services()).await.unwrap();
    all.push((
        page.sql,
        page.content.services.into_iter().map(|row| (vec![row.name], row.figures)).collect(),
    ));
    let group = if service == "db" { "namespace" } else { "service" };
    let page = Box::pin(pages().await.map(group)).await.unwrap();
    let calls = page.content.calls.into_iter().map(|call| (vec![call.client, call.server], call.figures));
    all.push((page.sql, calls.collect()));
    for kind in [DetailKind::Endpoint, if service == "db" { DetailKind::Callee } else { DetailKind::Caller }]
    {
        let page = Box::pin(pages().await.details(service, kind)).await.unwrap();
        let rows = page.content.rows.into_iter().map(|row| (row.tags.into_values().collect(), row.figures));
        all.push((page.sql, rows.collect()));
    }
    let params = TrafficParams { name: service.to_owned(), ..TrafficParams::default() };
    let page = Box::pin(pages().await.traffic(&params)).await.unwrap();
    let points = page.content.points.into_iter().filter(|point| point.figures.requests > 0);
    all.push((page.sql, points.map(|point| (vec![point.time.to_string()], point.figures)).collect()));
    for (sql, table) in &all {
        let expected = by_sql(querier, sql, now).await;
        // A rate's last digit depends on how its text is parsed.
        let [table, expected] = [table, &expected].map(|table| {
            let round = |(keys, figures): (&Vec<String>, &RequestFigures)| {
                (
                    keys.clone(),
                    RequestFigures { rate: (figures.rate * 1e7 + 0.123).floor(), ..figures.clone() },
                )
            };
            Table::from_iter(table.iter().map(round))
        });
        assert_eq!(table, expected, "{request:?} at {now}: {sql}");
    }
    all.iter().map(|(_, table)| table.len()).sum()
}

fn requests() -> impl Strategy<Value = PageRequest> {
    let relative = select(&[60, 300, 600, 900, 3_600, 21_600, 86_400, 40 * 86_400][..]);
    let relative = relative.prop_map(|last| PageRequest { last: Some(last), ..PageRequest::default() });
    let fixed = (START - 100..NOW, select(&[7, 100, 1_000, 3_000, 5_000][..])).prop_map(|(from, length)| {
        PageRequest { from: Some(from), to: Some(from + length), ..PageRequest::default() }
    });
    (prop_oneof![relative, fixed], select(&FILTERS[..]))
        .prop_map(|(request, filter)| PageRequest { filter: filter.to_owned(), ..request })
}

/// The number of statements that some work runs.
async fn statements(store: &Store, work: impl Future) -> u64 {
    let sql = "SELECT sum(value) FROM system.events WHERE event = 'InitialQuery'";
    let count = async || store.rows(sql).await.unwrap()[0][0].parse::<u64>().unwrap();
    let before = count().await;
    Box::pin(work).await;
    count().await - before - 1
}

async fn check_costs(store: &Store) {
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let request = PageRequest::default();
    let pages = async |now| pages(&querier, &request, now).await;
    let service_page = async |name: &str, now| {
        let params = TrafficParams { name: name.to_owned(), ..TrafficParams::default() };
        assert!(!pages(now).await.traffic(&params).await.unwrap().content.is_outbound);
        assert!(!pages(now).await.details(name, DetailKind::Endpoint).await.unwrap().content.rows.is_empty());
    };
    let first_screens = async |now| {
        pages(now).await.services().await.unwrap();
        pages(now).await.map("").await.unwrap();
        pages(now).await.active_services().await.unwrap();
    };
    pages(NOW).await;
    let viewers = ["cart", "cart (shop)", "cart (outlet)", "10.0.0.5"];
    for name in viewers {
        let cold = async { (service_page(name, NOW).await, pages(NOW).await.tags(name).await.unwrap()) };
        assert_eq!(statements(store, cold).await, 3, "{name}");
    }
    Box::pin(first_screens(NOW)).await;
    assert_eq!(statements(store, first_screens(NOW + 1)).await, 0);
    // The next window takes a look at the names, and one statement for each level.
    let refreshes = join_all(viewers.map(|name| service_page(name, NOW + 10)));
    assert_eq!(statements(store, refreshes).await, 3);
    assert_eq!(statements(store, join_all([NOW + 10; 8].map(&first_screens))).await, 2);
}

#[tokio::test]
async fn pages_have_the_figures_of_their_sql_and_share_their_statements() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    fill(&store).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let cases = (requests(), select(&SERVICES[..]), select(&[NOW, NOW + 10][..]));
    let mut runner = TestRunner::deterministic();
    let mut rows = 0;
    for _ in 0..CASES {
        let (request, service, now) = cases.new_tree(&mut runner).unwrap().current();
        rows += Box::pin(compare(&querier, &request, service, now)).await;
    }
    assert!(rows > 10 * CASES, "{rows}");

    let request = PageRequest { last: Some(3_600), ..PageRequest::default() };
    let list = Box::pin(pages(&querier, &request, NOW).await.services()).await.unwrap().content.services;
    let db = list.iter().find(|service| service.name == "db").unwrap();
    assert_eq!((db.instances, db.has_pending, &db.callers[..]), (1, true, &["web".to_owned()][..]));
    let instances = Box::pin(pages(&querier, &request, NOW).await.details("db", DetailKind::Instance)).await;
    let [instance] = &instances.unwrap().content.rows[..] else { panic!("db has one instance") };
    assert!(instance.tags["pod"] == "p3" && instance.pending > 0, "{instance:?}");
    Box::pin(pages(&querier, &request, NOW).await.network("db")).await.unwrap();
    Box::pin(check_costs(&store)).await;

    // Late rows and a new name change windows that are cached.
    Box::pin(compare(&querier, &request, "cart", NOW)).await;
    insert_traffic(&store, NEW_YEAR - 1_801, NEW_YEAR - 1_800).await;
    kit::roll_up(&store, CLOSED).await;
    Box::pin(compare(&querier, &request, "cart", NOW)).await;
    name(&store, 2, &[(2, "basket", "outlet")]).await;
    Box::pin(compare(&querier, &request, "cart", NOW + 10)).await;
    engine.stop().await;
}
