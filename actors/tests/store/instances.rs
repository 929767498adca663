//! Looking for one address or pod does not read the rows of all others.

use metaflow_schema::enums::{
    Kind::{Ip, Process},
    ObservationPoint::{ClientProcess, ServerApp, ServerProcess},
    SpanRole,
};

use crate::kit::{self, NEW_YEAR};

const START: u32 = NEW_YEAR - 600;
const OPEN: u32 = START + 60;
/// In each of the two minutes. Each of a hundred clients calls one service.
const REQUESTS: u64 = 200_000;
/// A client in another region, which its server knows only by address.
const REMOTE: u32 = 201;

/// Stores a row in each table for each `client`, `service`, `point` and `second` of a query.
fn inserts(rows: &str) -> [String; 4] {
    let (process, span, role) = (Process as u8, ServerApp as u8, SpanRole::Server as u8);
    let columns = "observation_point, auto_service_type_0, auto_service_id_0, pod_id_0, ip_0, client_key, \
                   auto_service_type_1, auto_service_id_1, host_id_1, server_key";
    let (is_known, ip) = (format!("(client != {REMOTE} OR point = {})", ClientProcess as u8), Ip as u8);
    let values = format!(
        "point, if({is_known}, {process}, {ip}), {is_known} * (1000 + client), {is_known} * client, \
         toIPv6(concat('::ffff:10.0.0.', client)), 5 + client, {process}, service, 1, \
         (point != {span}) * intHash64(service)"
    );
    let (is_span, second) = (format!("(point = {span})"), "toDateTime(second)");
    let metrics = "time, span_role, request";
    [
        (
            "flow_log.l7_flow_log",
            "time, span_role, duplicate",
            format!("{second}, {is_span} * {role}, {is_span}"),
        ),
        ("flow_log.l4_flow_log", "time", second.to_owned()),
        ("flow_metrics.`application_map.1s`", metrics, format!("{second}, {is_span} * {role}, 1")),
        (
            "flow_metrics.`application_map.1m`",
            metrics,
            format!("toStartOfMinute({second}), {is_span} * {role}, 1"),
        ),
    ]
    .map(|(table, more, more_values)| {
        format!("INSERT INTO {table} ({columns}, {more}) SELECT {values}, {more_values} FROM ({rows})")
    })
}

#[tokio::test]
async fn a_statement_does_not_read_the_requests_of_other_instances() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let [client, server, span] = [ClientProcess, ServerProcess, ServerApp].map(|it| it as u8);
    let minute = |start: u32, points: &[u8]| {
        format!(
            "SELECT 1 + number % 100 AS client, client AS service, arrayJoin({points:?}) AS point, \
             {start} + 5 + intDiv(number, 4000) AS second FROM numbers({REQUESTS})"
        )
    };
    // Only its server has seen the first request of a new client, and only an old client its latest one.
    let one_sided = format!(
        "SELECT * FROM values('client UInt32, service UInt32, point UInt8, second UInt32', \
         (200, 30, {server}, {OPEN}), (7, 50, {client}, {OPEN}))"
    );
    for rows in [minute(START, &[client, server, span]), minute(OPEN, &[client, server]), one_sided] {
        for sql in inserts(&rows) {
            store.rows(&sql).await.unwrap();
        }
    }
    kit::roll_up(&store, OPEN).await;
    let of_client = REQUESTS / 50 + 1;
    for (figure, table, filter, expected) in [
        ("count()", "requests", "ip_0 = '10.0.0.200'", 1),
        ("count()", "requests", "ip_0 = '10.0.0.7'", of_client),
        ("count()", "requests", "ip IN ('10.0.0.7', '10.0.0.200')", of_client + 1),
        ("count()", "requests", "x_request_id = 'none'", 0),
        ("Sum(request)", "application_map", "ip_0 = '10.0.0.200'", 1),
        ("Sum(request)", "application_map", "ip_0 = '10.0.0.7'", of_client),
        ("count()", "l4_flow_log", "ip_0 = '10.0.0.200'", 1),
    ] {
        let query = format!("SELECT {figure} FROM {table} WHERE time >= {START} AND {filter}");
        let statement = kit::statement(&store, &query, OPEN + 70).await;
        let before = kit::rows_read(&store).await;
        assert_eq!(store.rows(&statement.sql).await.unwrap(), [[expected.to_string()]], "{query}");
        // The table has five times as many.
        let read = kit::rows_read(&store).await - before;
        assert!(read < REQUESTS, "{query} read {read} rows");
    }

    // No row of the log has this pod, whose agent has sent only metrics.
    let remote = |point| {
        inserts(&format!("SELECT {REMOTE} AS client, 60 AS service, {point} AS point, {OPEN} + 9 AS second"))
    };
    for sql in remote(server).iter().chain(&remote(client)[2..]) {
        store.rows(sql).await.unwrap();
    }
    let query = format!("SELECT count() FROM requests WHERE time >= {START} AND pod_id_0 = {REMOTE}");
    let statement = kit::statement(&store, &query, OPEN + 70).await;
    assert_eq!(store.rows(&statement.sql).await.unwrap(), [["1"]]);
    engine.stop().await;
}
