//! `store.internal_replication`, through a shim: the embedded engine cannot replicate, so two proxies stand
//! for the replicas of one engine's tables. They take replication out of the statements, and fail on demand.

use std::sync::{Arc, Mutex};

use axum::{
    body::Bytes,
    http::{HeaderMap, StatusCode, Uri},
};
use metaflow_testkit::StoreServer;

use super::*;

#[derive(Debug, Default)]
struct Replica {
    is_read_only: bool,
    /// Whether the probes show that.
    is_noticed: bool,
    delay_seconds: u64,
    /// The parts that no replica has any more.
    lost_parts: u64,
    /// Keeper still lists an earlier replica of this name.
    is_registered: bool,
    /// The beginnings of the statements that it got.
    statements: Vec<String>,
}

type Shared = Arc<Mutex<Replica>>;

/// What a replica does instead of passing a statement on.
fn intercept(replica: &mut Replica, sql: &str) -> Option<(StatusCode, String)> {
    let error = |code: u32| Some((StatusCode::INTERNAL_SERVER_ERROR, format!("Code: {code}. DB::Exception")));
    replica.statements.push(sql.chars().take(80).collect());
    replica.is_registered &= !sql.starts_with("SYSTEM DROP REPLICA 'one' FROM ZKPATH '/clickhouse/tables/");
    match () {
        () if sql.contains("ENGINE = Replicated") && replica.is_registered => error(253),
        () if sql.starts_with("INSERT") && replica.is_read_only && !sql.contains("server_records") => {
            error(242)
        }
        () if sql.starts_with("SYSTEM ") => Some((StatusCode::OK, String::new())),
        () => None,
    }
}

/// A statement with which the engine gives a replica's result.
fn without_replication(replica: &Replica, sql: &str) -> String {
    let Replica { is_read_only, is_noticed, delay_seconds, lost_parts, .. } = replica;
    let state = format!(
        "FROM flow_tag.server_state WHERE kind != 'delay' \
         UNION ALL SELECT 'delay', '', '{}', toUInt64({delay_seconds})",
        u8::from(*is_read_only && *is_noticed)
    );
    let sql = sql
        .replace("getMacro('replica')", "'one'")
        .replace("SELECT engine FROM system.tables WHERE", "SELECT engine FROM system.tables WHERE 0 AND")
        .replace("sum(lost_part_count)", &format!("sum(lost_part_count) + {lost_parts}"));
    let is_probe = sql.starts_with("SELECT kind, key, value, version FROM");
    let sql = if is_probe { sql.replace("FROM flow_tag.server_state", &state) } else { sql };
    let Some((before, engine)) = sql.split_once("ENGINE = Replicated") else { return sql };
    let (kind, arguments) = engine.split_once('(').unwrap();
    let rest = arguments.split_once("'{replica}'").unwrap().1.trim_start_matches(", ");
    format!("{before}ENGINE = {kind}({rest}").replace("SETTINGS replicated_", "SETTINGS non_replicated_")
}

async fn start_replica(engine: String, replica: Shared) -> String {
    let handler = async move |uri: Uri, mut headers: HeaderMap, body: Bytes| {
        let url = reqwest::Url::parse(&format!("http://{engine}{uri}")).unwrap();
        let in_url = url.query_pairs().find(|(key, _)| key == "query").map(|(_, sql)| sql.into_owned());
        let sql = in_url.clone().unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned());
        if let Some((status, text)) = intercept(&mut replica.lock().unwrap(), &sql) {
            return (status, text.into_bytes());
        }
        let body =
            if in_url.is_some() { body } else { without_replication(&replica.lock().unwrap(), &sql).into() };
        headers.remove("content-length");
        headers.remove("transfer-encoding");
        let http = metaflow_tls::http::builder().no_proxy().build().unwrap();
        let response = http.post(url).headers(headers).body(body).send().await.unwrap();
        (response.status(), response.bytes().await.unwrap().to_vec())
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
    url
}

#[tokio::test]
async fn nodes_write_to_one_replica_and_leave_it_when_it_is_read_only_or_late() {
    let files = Files::new().await;
    let mut engine = StoreServer::configure(&files.directory("engine")).unwrap();
    engine.start().await.unwrap();
    let mut replicas = Vec::new();
    for is_registered in [false, true] {
        let replica = Shared::new(Mutex::new(Replica { is_registered, ..Replica::default() }));
        replicas.push((start_replica(engine.address(), Arc::clone(&replica)).await, replica));
    }
    replicas.sort_by_key(|(url, _)| url.clone());
    let [(first_url, first), (second_url, second)] = &replicas[..] else { unreachable!() };
    let settings = engine.node_configuration_through(&format!("{first_url}\", \"{second_url}"));
    let node =
        Node::start_with(&files.directory("node"), &format!("{settings}internal_replication = true\n")).await;
    let count = |replica: &Shared, start: &str| {
        replica.lock().unwrap().statements.iter().filter(|sql| sql.starts_with(start)).count()
    };
    let inserts = || [first, second].map(|it| count(it, "INSERT INTO flow_log.`l7_flow_log`"));
    assert_eq!(count(first, "SYSTEM DROP REPLICA") + count(second, "SYSTEM DROP REPLICA"), 1);

    let second_of_rows = now() / 60 * 60 - 30;
    ingest(&node, "one", second_of_rows, &[(SERVER, 1, "/one", "")]).await;
    assert_eq!(inserts(), [1, 0]);
    first.lock().unwrap().is_read_only = true;
    ingest(&node, "two", second_of_rows, &[(SERVER, 2, "/two", "")]).await;
    assert!(inserts()[1] > 0, "{:?}", inserts());
    first.lock().unwrap().is_noticed = true;
    assert_eq!(complete(&node, COUNT).await, json!([[2]]));

    second.lock().unwrap().delay_seconds = 60;
    assert!(query_until(&node, COUNT, true).await.description().contains("no complete server"));
    let check = node.page("/v1/stores").await.body;
    assert_eq!((&check[1]["state"], &check[1]["lag_seconds"]), (&json!("behind"), &json!(60)), "{check}");
    first.lock().unwrap().is_read_only = false;
    assert_eq!(complete(&node, COUNT).await, json!([[2]]));
    assert_eq!(count(first, "INSERT INTO flow_tag.gaps") + count(second, "INSERT INTO flow_tag.gaps"), 0);

    first.lock().unwrap().lost_parts = 2;
    second.lock().unwrap().lost_parts = 2;
    let partial = query_until(&node, COUNT, true).await.body["partial"].to_string();
    assert!(partial.contains("have lost 2 parts"), "{partial}");
}

/// `METAFLOW_TEST_CLICKHOUSE` names a directory with `1.toml` and `2.toml`: the `[store]` sections of two
/// nodes, which list the replicas of a ClickHouse that holds no other MetaFlow data.
#[tokio::test]
async fn replicated_clickhouse_counts_rows_from_two_nodes_once() {
    let directory = std::env::var("METAFLOW_TEST_CLICKHOUSE").expect("see docs/store.md for this variable");
    let stores = ["1.toml", "2.toml"].map(|name| std::fs::read_to_string(Path::new(&directory).join(name)));
    let [one, two] = stores.map(|section| section.unwrap() + "\n");
    let files = Files::new().await;
    let nodes = files.nodes([("", &one), ("", &two)]).await;
    // The servers keep the rows of earlier runs.
    let (run, second) = (now(), now() / 60 * 60 - 30);
    let (endpoint, client) = (format!("/run-{run}"), run % 1_000_000 + 2);
    for (node, point) in nodes.iter().zip([CLIENT, SERVER]) {
        ingest(node, &format!("{run}-{point}"), second, &[(point, client, endpoint.as_str(), ""); 3]).await;
    }
    let filter = format!("FROM l7_flow_log WHERE time > now() - 3600 AND endpoint = '{endpoint}'");
    for node in &nodes {
        let observations = format!("SELECT observation_point, Count(row) {filter} GROUP BY 1 ORDER BY 1");
        let expected = json!([[CLIENT, 3], [SERVER, 3]]);
        until("both observations", async || complete(node, &observations).await == expected).await;
        let requests =
            format!("SELECT endpoint, Count(row) {filter} GROUP BY 1").replace("l7_flow_log", "requests");
        let counted = complete(node, &requests).await;
        assert_eq!(counted, json!([[endpoint, 3]]));
    }
}
