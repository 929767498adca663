//! Queries name the peers that were stored as addresses, and never give them another's name.

mod slow;

use std::sync::Arc;

use metaflow_actors::store::Store;
use metaflow_counting::rules::findings::Findings;
use metaflow_counting::view::Contents;
use metaflow_query::{Compiled, Request, StoreView, compile, compile_with};
use metaflow_schema::enums::{
    Kind,
    ObservationPoint::{self, ClientProcess, Rest, ServerProcess},
};

use crate::kit::{self, NEW_YEAR, query_result};

/// The start of an hour.
const START: u32 = NEW_YEAR - 3_600;
const SERVICES: [&str; 4] = ["frontend", "backend", "cron", "database"];

/// A service's ID and its host's ID, which is also its region's.
type Peer = (u32, u32);
const UNRESOLVED: Peer = (0, 0);
const FRONTEND: Peer = (1, 1);
const BACKEND: Peer = (2, 2);

/// One agent's observation of one request to 10.2.0.1.
#[derive(Clone, Copy)]
struct Seen {
    point: ObservationPoint,
    second: u32,
    client_key: u32,
    client: Peer,
    server: Peer,
}

fn by_client(second: u32, client: Peer) -> Seen {
    Seen { point: ClientProcess, second, client_key: 5, client, server: UNRESOLVED }
}

fn by_server(second: u32, server: Peer) -> Seen {
    Seen { point: ServerProcess, second, client_key: 5, client: UNRESOLVED, server }
}

fn across_shards(second: u32) -> Vec<Seen> {
    vec![by_client(second, FRONTEND), by_server(second, BACKEND)]
}

async fn store_names(store: &Store) {
    let kinds = [(Kind::Process, &SERVICES[..]), (Kind::Host, &["a", "b"]), (Kind::Region, &["eu", "us"])];
    let row = |kind: Kind, (id, name): (u32, &&str)| format!("({}, {id}, '{name}', 0)", kind as u8);
    let rows: Vec<_> =
        kinds.iter().flat_map(|(kind, names)| (1..).zip(*names).map(|name| row(*kind, name))).collect();
    store.rows(&format!("INSERT INTO flow_tag.dictionary VALUES {}", rows.join(","))).await.unwrap();
}

/// Stores each list of observations under its own server port, starting with 1.
async fn insert(store: &Store, servers: &[Vec<Seen>]) {
    insert_into(store, servers, |_| true).await;
}

async fn insert_into(store: &Store, servers: &[Vec<Seen>], is_wanted: fn(&str) -> bool) {
    let row = |port: u32, &Seen { point, second, client_key, client, server }: &Seen| {
        let [client, server] = [client, server].map(|(service, host)| {
            let kind = if service == 0 { Kind::Ip } else { Kind::Process } as u8;
            format!("{kind}, {service}, {kind}, {service}, {host}, {host}")
        });
        format!("({}, {port}, {port}, {client_key}, {}, {client}, {server})", START + second, point as u8)
    };
    let rows: Vec<_> =
        (1..).zip(servers).flat_map(|(port, all)| all.iter().map(move |one| row(port, one))).collect();
    let tags = "auto_service_type_N, auto_service_id_N, auto_instance_type_N, auto_instance_id_N, \
                host_id_N, region_id_N";
    let [client, server] = ["0", "1"].map(|side| tags.replace('N', side));
    let shared = format!("server_port, server_key, client_key, observation_point, {client}, {server}");
    let source =
        format!("values('s UInt32, {} UInt32', {})", shared.replace(',', " UInt32,"), rows.join(","));
    let minute = "s - s % 60, arrayLast(start -> start <= s % 60, [0, 2, 20, 40, 58]), 1";
    for (table, columns, values) in [
        ("flow_metrics.`application_map.1s`", "request", "s, 1"),
        ("flow_metrics.`application_map.1m`", "start_second, request", minute),
        ("flow_log.l7_flow_log", "l7_type", "toDateTime(s), 2"),
        ("flow_metrics.`network_map.1s`", "packet_tx", "s, 1"),
        ("flow_log.l4_flow_log", "packet_tx", "toDateTime(s), 1"),
    ] {
        let select = format!("SELECT {values}, '10.1.0.1', '10.2.0.1', {shared} FROM {source}");
        let insert = format!("INSERT INTO {table} (time, {columns}, ip_0, ip_1, {shared}) {select}");
        if is_wanted(table) {
            store.rows(&insert).await.unwrap();
        }
    }
}

/// A name, the observations, and the servers that are shown for the clients' rows, in order of time.
fn cases() -> Vec<(&'static str, Vec<Seen>, &'static str)> {
    let from = |client_key, one| Seen { client_key, ..one };
    let and = |more: &[Seen]| [&across_shards(10), more].concat();
    let (client, database) = (by_client(10, FRONTEND), (4, 3));
    vec![
        ("another region", across_shards(10), "backend"),
        (
            "only one node failed",
            vec![client, Seen { client: FRONTEND, ..by_server(10, BACKEND) }],
            "backend",
        ),
        ("a minute boundary", vec![by_client(60, FRONTEND), by_server(59, BACKEND)], "backend"),
        ("the other way", vec![by_client(59, FRONTEND), by_server(61, BACKEND)], "backend"),
        ("no agent at the server", vec![client], "10.2.0.1"),
        ("reused without an agent", and(&[by_client(70, FRONTEND)]), "backend 10.2.0.1"),
        ("reused in that minute", and(&[by_server(30, (4, 2))]), "10.2.0.1"),
        ("the same range elsewhere", vec![client, from(6, by_server(10, database))], "10.2.0.1"),
        ("the same server address elsewhere", and(&[from(6, by_server(10, database))]), "backend"),
        (
            "both addresses elsewhere",
            vec![client, Seen { client: (3, 4), ..by_server(10, database) }],
            "10.2.0.1",
        ),
        (
            "a router",
            vec![Seen { point: Rest, ..by_client(10, UNRESOLVED) }, by_server(10, BACKEND)],
            "10.2.0.1",
        ),
        ("loopback", vec![from(0, client), from(0, by_server(10, BACKEND))], "10.2.0.1"),
        ("merged clients", vec![from(1, client), from(1, by_server(10, BACKEND))], "10.2.0.1"),
        ("tagged at ingestion", and(&[Seen { server: (3, 2), ..by_client(11, FRONTEND) }]), "backend cron"),
    ]
}

#[tokio::test]
async fn a_peer_gets_its_own_name_or_keeps_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    let cases = cases();
    insert(&store, &cases.iter().map(|(_, rows, _)| rows.clone()).collect::<Vec<_>>()).await;
    let requests = ["application_map.1s", "application_map.1m", "l7_flow_log"];
    // Per minute and per hour.
    let by_hour = requests.map(|table| (table, START - 86_400));
    for (table, from) in requests.into_iter().chain(["l4_flow_log"]).map(|it| (it, START)).chain(by_hour) {
        let filter = format!("time >= {from} AND observation_point != {}", ServerProcess as u8);
        let query = format!("SELECT server_port, time, auto_service_1 FROM {table} WHERE {filter}");
        let all = query_result(&store, &query).await;
        let filtered = query_result(&store, &format!("{query} AND auto_service_1 = 'backend'")).await;
        assert_eq!(Vec::from_iter(&filtered), Vec::from_iter(all.iter().filter(|row| row[2] == "backend")));
        for excluded in ["backend", "10.2.0.1"] {
            let rest = query_result(&store, &format!("{query} AND auto_service_1 != '{excluded}'")).await;
            assert_eq!(Vec::from_iter(&rest), Vec::from_iter(all.iter().filter(|row| row[2] != excluded)));
        }
        for (port, (name, _, expected)) in (1..).zip(&cases) {
            let rows = all.iter().filter(|row| row[0] == port.to_string());
            let shown: Vec<_> = rows.map(|row| row[2].as_str()).collect();
            assert_eq!(shown.join(" "), *expected, "{name}: {query}");
        }
    }
    // The rollups store the names that a query of raw rows finds.
    kit::roll_up(&store, NEW_YEAR).await;
    for keys in ["auto_service_0, region_0, auto_service_1", "server_port, auto_service_1, host_1"] {
        let query = |raw| {
            format!(
                "SELECT {keys}, Sum(request) FROM application_map.1s WHERE time >= {START}{raw} GROUP BY \
                 {keys}"
            )
        };
        assert_eq!(
            query_result(&store, &query("")).await,
            query_result(&store, &query(" AND server_key > 0")).await
        );
    }
    engine.stop().await;
}

/// On several shards, each subquery that reads the peers' tags costs as much as analyzing all of theirs.
#[tokio::test]
async fn few_peers_on_several_shards_are_named_without_further_subqueries() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    // Real keys are hashes. Consecutive ones would stand for the two ends of one link.
    insert(&store, &[across_shards(10), vec![], vec![by_client(10, FRONTEND)]]).await;
    kit::roll_up(&store, NEW_YEAR).await;
    let view = kit::view(&store, NEW_YEAR).await;
    let [(period, found)] = view.contents.closed.as_deref().unwrap() else { panic!("{view:?}") };
    assert_eq!(found.nameable_links, [1, 1]);
    let request = Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: true };
    for from in [START, START - 86_400] {
        let query = format!(
            "SELECT auto_service_1 FROM l7_flow_log WHERE time >= {from} AND observation_point = {} \
             ORDER BY server_port",
            ClientProcess as u8
        );
        for (nameable_links, has_subqueries, named) in
            [([1, 1], false, "backend"), ([1, 60_000], true, "backend"), ([0, 0], false, "10.2.0.1")]
        {
            let findings = Arc::new(Findings { nameable_links, ..Findings::default() });
            let contents =
                Arc::new(Contents { closed: Some(vec![(period.clone(), findings)]), ..Contents::default() });
            let compiled = compile_with(&query, &request, StoreView { contents, ..view.clone() });
            let Ok(Compiled::Select(metaflow_query::Statement { sql, .. })) = compiled else {
                panic!("{query}")
            };
            assert_eq!(sql.contains("(SELECT s1.1)"), has_subqueries, "{sql}");
            assert_eq!(store.rows(&sql).await.unwrap().concat(), [named, "10.2.0.1"], "{sql}");
        }
    }
    engine.stop().await;
}

/// Each table's rows are labeled when they arrive, and a node may be cut off for only some of them.
#[tokio::test]
async fn a_peer_is_named_although_the_metrics_have_resolved_it() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    let resolved = across_shards(10).into_iter().map(|one| Seen { client: FRONTEND, server: BACKEND, ..one });
    insert_into(&store, &[resolved.collect()], |table| table.contains("1m")).await;
    insert_into(&store, &[across_shards(10)], |table| !table.contains("1m")).await;
    kit::roll_up(&store, NEW_YEAR).await;
    for table in ["l7_flow_log", "application_map.1s"] {
        for (from, filter) in [(START, "1 = 1"), (START, "auto_service_1 = 'backend'"), (0, "1 = 1")] {
            let query = format!(
                "SELECT auto_service_0, auto_service_1 FROM {table} WHERE time >= {from} AND {filter}"
            );
            assert_eq!(query_result(&store, &query).await, [["frontend", "backend"]; 2], "{query}");
        }
        for (filter, rows) in
            [("= 'backend'", 2), ("!= 'backend'", 0), ("= '10.2.0.1'", 0), ("REGEXP '^10'", 0)]
        {
            let query = format!(
                "SELECT auto_service_1 FROM {table} WHERE time >= {START} AND auto_service_1 {filter}"
            );
            assert_eq!(query_result(&store, &query).await.concat(), vec!["backend"; rows], "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_host_that_failed_over_is_one_host_with_two_sets_of_ids() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    let (visitor, other_host, other_program) = ((11, 11), (11, 12), (3, 11));
    let (process, host) = (Kind::Process as u8, Kind::Host as u8);
    let ids = format!("({process}, 11, 'frontend', 0), ({host}, 11, 'a', 0), ({host}, 12, 'c', 0)");
    store.rows(&format!("INSERT INTO flow_tag.dictionary VALUES {ids}")).await.unwrap();
    let with = |more: &[Peer]| {
        across_shards(10).into_iter().chain(more.iter().map(|client| by_client(20, *client))).collect()
    };
    insert(&store, &[with(&[visitor]), with(&[other_host]), with(&[visitor, other_program])]).await;
    let query = format!(
        "SELECT server_port, auto_service_0 FROM l7_flow_log WHERE time >= {START} \
         AND observation_point = 's-p' ORDER BY server_port"
    );
    let request = Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: true };
    let Ok(Compiled::Select(statement)) = compile(&query, &request) else { panic!("{query}") };
    let rows = store.rows(&statement.sql).await.unwrap();
    assert_eq!(rows, [["1", "frontend"], ["2", "10.1.0.1"], ["3", "10.1.0.1"]]);
    engine.stop().await;
}

#[tokio::test]
async fn service_and_time_filters_skip_other_rows() {
    const ROWS: u64 = 2_400_000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    insert(&store, &[across_shards(10)]).await;
    // One service with many instances, for 20 minutes. Rows are sorted by service within each minute.
    for first in (0..ROWS).step_by(240_000) {
        let other = format!(
            "INSERT INTO flow_metrics.`application_map.1s` \
             (time, request, auto_service_type_1, auto_service_id_1, server_key, client_key) \
             SELECT {START} + intDiv(number, 2000), 1, {}, 4, 100 + number % 200, 5 \
             FROM numbers({first}, 240000)",
            Kind::Process as u8
        );
        store.rows(&other).await.unwrap();
    }
    let minute = format!("time >= {} AND time < {}", START + 600, START + 660);
    for filter in [format!("time >= {START} AND auto_service_1 = 'backend'"), minute] {
        let query = format!(
            "SELECT agent_id, auto_service_1, Sum(request) FROM application_map WHERE {filter} \
                             GROUP BY 1, 2"
        );
        let request =
            Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };
        let Ok(Compiled::Select(statement)) = compile(&query, &request) else { panic!("{query}") };
        let limited = format!("{} SETTINGS max_rows_to_read = {}", statement.sql, ROWS / 5);
        let rows = store.rows(&limited).await.unwrap();
        assert_eq!(rows.len(), 1, "{query}");
    }
    engine.stop().await;
}
