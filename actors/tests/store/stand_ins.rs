//! Narrowing the spans that a statement reads changes its cost, but not its result.

mod slow;

use std::sync::atomic::{AtomicU32, Ordering};

use metaflow_actors::store::{Store, StoredPartition};
use metaflow_query::{StoreView, distributed};
use metaflow_schema::{
    enums::{
        Kind::{self, AppService, Process},
        ObservationPoint::{ClientApp, ClientProcess, ServerApp},
        SpanRole::{self, Call, Consumer, Dependency, Server},
    },
    tables::{APPLICATION_MAP_1S, L7_FLOW_LOG},
};

use crate::{
    kit::{self, NEW_YEAR, planned, query_result, roll_up},
    sql::{one_of_two_shards, run},
};

/// Each case has five minutes, so that it is out of the others' reach.
const CASE_SECONDS: u32 = 300;
const START: u32 = NEW_YEAR - 7_200;

/// A span, or without a role an agent's row, for a request of the client 1.
#[derive(Clone, Copy)]
struct Row {
    role: SpanRole,
    server: (Kind, u32),
    /// The client's and the server's.
    hosts: [u32; 2],
    port: u16,
    is_probe: bool,
    /// The server's ID in the metric tables, if they were labeled differently.
    relabeled: Option<u32>,
    /// Also its duration in microseconds.
    code: u16,
}

const OBSERVED: Row = Row {
    role: SpanRole::None,
    server: (Process, 2),
    hosts: [5, 6],
    port: 80,
    is_probe: false,
    relabeled: None,
    code: 200,
};
const SERVED: Row = Row { role: Server, ..OBSERVED };
const CALLED: Row = Row { role: Call, server: (AppService, 3), hosts: [5, 0], ..OBSERVED };
const QUERIED: Row = Row { role: Dependency, ..CALLED };
const CONSUMED: Row = Row { role: Consumer, ..OBSERVED };
const PROBED: Row = Row { is_probe: true, ..SERVED };

/// Stores each row in all tables in which agents or intake would. A server's span is a child of the call.
async fn insert(store: &Store, rows: impl IntoIterator<Item = (u32, Row)>) {
    static NEXT_KEY: AtomicU32 = AtomicU32::new(1);
    let tuple = |(second, row): (u32, Row)| {
        let Row { role, server: (kind, id), hosts: [from, to], port, is_probe, relabeled, code } = row;
        let (point, client) = match role {
            SpanRole::None => (ClientProcess, (Process as u8, 1)),
            Server => (ServerApp, (0, 0)),
            Consumer => (ServerApp, (AppService as u8, 9)),
            Call | Dependency => (ClientApp, (Process as u8, 1)),
        };
        let key = NEXT_KEY.fetch_add(1, Ordering::Relaxed);
        let [role, point, kind] = [role as u8, point as u8, kind as u8];
        format!(
            "({key}, {second}, {role}, {point}, {client:?}, {kind}, {id}, {from}, {to}, {port}, {is_probe}, \
             {}, {code})",
            relabeled.unwrap_or(id)
        )
    };
    let source = format!(
        "values('n UInt32, t DateTime, role UInt8, point UInt8, client Tuple(UInt8, UInt32), kind UInt8, \
         id UInt32, h0 UInt32, h1 UInt32, port UInt16, probe UInt8, metric_id UInt32, code Int32', {})",
        Vec::from_iter(rows.into_iter().map(tuple)).join(", ")
    );
    let (call, client) = (Call as u8, ClientApp as u8);
    let sides = [
        "auto_service_type_0, auto_service_id_0, auto_service_type_1, auto_service_id_1, host_id_0, \
         host_id_1, server_key, request_class",
        "client.1, client.2, kind, id, h0, h1, (role = 0) * 1000 * id, probe",
    ];
    let relabeled = sides[1].replace(" id, h0", " metric_id, h0");
    let metrics = vec![[sides[0], &relabeled], ["time, request", "t, 1"]];
    let ids = format!("t, toString(t), toString(role), if(role = {}, '{call}', ''), code", Server as u8);
    let ids = ["time, trace_id, span_id, parent_span_id, response_code", &ids];
    let owner = format!("if(point = {client}, (client.1, client.2, h0), (kind, id, h1))");
    let span = format!("n, untuple({owner}), kind, id");
    let span =
        ["span_key, auto_service_type, auto_service_id, host_id, peer_service_type, peer_service_id", &span];
    for (table, parts, condition) in [
        ("telemetry.spans", vec![ids, span, ["duration_ns", "1000 * code"]], "role != 0"),
        (
            "flow_log.l7_flow_log",
            vec![ids, sides, ["flow_id, duplicate, response_duration", "n, role != 0, code"]],
            &format!("role != {call}"),
        ),
        ("flow_metrics.`application_map.1s`", metrics.clone(), "NOT probe"),
        ("flow_metrics.`application_map.1m`", metrics, "NOT probe"),
    ] {
        let [columns, values] = [0, 1].map(|at| Vec::from_iter(parts.iter().map(|it| it[at])).join(", "));
        let sql = format!(
            "INSERT INTO {table} (span_role, observation_point, server_port, l7_protocol, {columns}) \
             SELECT role, point, port, 20, {values} FROM {source} WHERE {condition}"
        );
        store.rows(&sql).await.unwrap();
    }
}

/// A query for the requests of each edge, or of each service.
fn query(table: &str, is_edge: bool, [from, to]: [u32; 2]) -> String {
    let keys = if is_edge { "auto_service_id_0, auto_service_id_1" } else { "auto_service_id_1" };
    format!(
        "SELECT {keys}, Sum(request) FROM {table} WHERE time >= {from} AND time < {to} GROUP BY {keys} \
         ORDER BY {keys}"
    )
}

/// Adds a filter that all rows pass, but that no rollup can serve.
fn on_raw_rows(query: &str) -> String {
    query.replace("WHERE", "WHERE endpoint = '' AND pid_1 = 0 AND")
}

async fn result(store: &Store, sql: &str) -> String {
    Vec::from_iter(store.rows(sql).await.unwrap().iter().map(|row| row.join(" "))).join(", ")
}

async fn result_at(store: &Store, query: &str, now_seconds: u32) -> String {
    result(store, &planned(store, query, now_seconds).await).await
}

#[tokio::test]
async fn spans_that_agents_observe_are_not_joined_and_late_rows_count_nothing_twice() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    roll_up(&store, START).await;
    let plan = async |table| planned(&store, &query(table, true, [START, START + 60]), START + 90).await;
    let add = async |rows: &[Row]| insert(&store, rows.iter().map(|row| (START, *row))).await;
    add(&[OBSERVED, SERVED, CALLED, QUERIED, CONSUMED]).await;
    for table in ["application_map", "requests"] {
        let sql = plan(table).await;
        assert!(!sql.contains("`spans`") && !sql.contains("host_id"), "{sql}");
    }
    // These spans count until the agents' rows arrive, which bring more spans.
    let other = |row| Row { server: (Process, 4), port: 81, ..row };
    add(&[other(SERVED), Row { port: 81, ..QUERIED }]).await;
    let statements = [plan("application_map").await, plan("requests").await];
    let check = async |expected: &str| {
        for sql in &statements {
            assert_eq!(result(&store, sql).await, expected, "{sql}");
        }
    };
    check("1 2 1, 1 3 1, 1 4 1, 9 2 1").await;
    add(&[other(OBSERVED), Row { hosts: [7, 6], ..OBSERVED }, Row { hosts: [7, 0], ..QUERIED }]).await;
    check("1 2 2, 1 4 1, 9 2 1").await;
    engine.stop().await;
}

#[tokio::test]
async fn requests_has_probes_and_more_services_than_the_job_lists() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let unobserved = Row { server: (Process, 4), ..PROBED };
    let many = (10..610).map(|id| Row { server: (AppService, id), hosts: [id, 0], ..CALLED });
    let probes = [Row { is_probe: true, ..OBSERVED }, PROBED, unobserved].map(|row| (START, row));
    insert(&store, many.map(|row| (START + 60, row)).chain(probes)).await;
    roll_up(&store, NEW_YEAR).await;
    let range = [START, START + 120];
    assert_eq!(query_result(&store, &query("requests", false, range)).await, [["2", "1"], ["4", "1"]]);
    for (table, edges) in [("requests", 602), ("application_map", 600)] {
        assert_eq!(query_result(&store, &query(table, true, range)).await.len(), edges, "{table}");
    }
    // A list that is too long stands for all services, also beside those that a filter selects.
    for (filter, edges) in [
        ("1 = 1", 602),
        ("response_code = 200", 602),
        ("x_request_id != 'a'", 602),
        ("auto_service_id_1 > 409", 200),
    ] {
        let query = query("requests", true, range).replace("WHERE", &format!("WHERE {filter} AND"));
        assert_eq!(result_at(&store, &query, NEW_YEAR).await.split(", ").count(), edges, "{filter}");
    }
    // These servers are only known by name, and are no custom services.
    let custom = query("application_map", true, range).replace("auto_service_id_1", "service_id_1");
    assert_eq!(query_result(&store, &custom).await, [["1", "0", "600"]]);
    engine.stop().await;
}

#[tokio::test]
async fn a_call_that_counts_does_not_let_other_spans_of_its_host_count_after_they_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Together, the calls have the host and the port of the observed query.
    let calls = [Row { port: 81, ..CALLED }, Row { hosts: [7, 0], ..CALLED }];
    let rows = [OBSERVED, QUERIED, Row { hosts: [0, 0], ..QUERIED }].into_iter().chain(calls);
    insert(&store, rows.map(|row| (START, row))).await;
    roll_up(&store, NEW_YEAR).await;
    let raw = query("application_map.1m", true, [START, START + 60]).replace("WHERE", "WHERE pid_0 = 0 AND");
    assert_eq!(result(&store, &planned(&store, &raw, NEW_YEAR + 4 * 86_400).await).await, "1 2 1, 1 3 1");
    engine.stop().await;
}

#[tokio::test]
async fn the_spans_that_agents_miss_count_in_open_minutes_and_in_those_without_a_record() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let usual = [OBSERVED, SERVED, QUERIED, Row { port: 81, ..QUERIED }];
    insert(&store, usual.map(|row| (START, row))).await;
    roll_up(&store, START + 60).await;
    let new = [
        Row { server: (Process, 5), ..CONSUMED },
        Row { server: (Process, 8), hosts: [0, 0], ..SERVED },
        // Its service is observed, although it names no host.
        Row { hosts: [0, 0], ..SERVED },
        Row { server: (AppService, 6), hosts: [0, 0], ..QUERIED },
        // The agents on their hosts miss these.
        Row { server: (Process, 4), ..SERVED },
        Row { server: (AppService, 7), port: 82, ..QUERIED },
    ];
    insert(&store, usual.into_iter().chain(new).map(|row| (START + 60, row))).await;
    let check = async |filter: &str, expected: &str| {
        for table in ["application_map", "requests"] {
            let query =
                query(table, false, [START + 60, START + 120]).replace("GROUP", &format!("{filter} GROUP"));
            assert_eq!(
                result(&store, &planned(&store, &query, START + 140).await).await,
                expected,
                "{query}"
            );
        }
    };
    let all = "2 1, 3 1, 4 1, 5 1, 6 1, 7 1, 8 1";
    check("", all).await;
    check("AND auto_service_id_1 > 0", all).await;
    roll_up(&store, START + 120).await;
    check("", all).await;
    check("AND auto_service_id_1 = 7", "7 1").await;
    // The job has fallen behind.
    let late = query("requests", false, [START + 60, START + 3_600]);
    assert_eq!(result_at(&store, &late, START + 3_600).await, all);
    // A record of an earlier release, which a node finds when it starts.
    let forget = "ALTER TABLE rollup.manifest UPDATE span_kinds = '', stand_ins = '' WHERE 1";
    store.rows(&format!("{forget} SETTINGS mutations_sync = 1")).await.unwrap();
    assert_eq!(result_at(&Store::embedded(&engine, 1), &late, START + 3_600).await, all);
    engine.stop().await;
}

#[tokio::test]
async fn probes_of_an_idle_service_do_not_make_metrics_join_spans() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, [OBSERVED, SERVED, Row { server: (Process, 4), ..PROBED }].map(|row| (START, row))).await;
    roll_up(&store, START + 60).await;
    let raw = query("application_map", true, [START, START + 60]).replace("WHERE", "WHERE pid_0 = 0 AND");
    let sql = planned(&store, &raw, START + 90).await;
    assert!(!sql.contains("span"), "{sql}");
    engine.stop().await;
}

#[tokio::test]
async fn observed_spans_of_closed_minutes_do_not_count_beside_those_of_the_open_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, [(START, OBSERVED), (START, QUERIED), (START + 60, CONSUMED)]).await;
    roll_up(&store, START + 60).await;
    assert_eq!(result_at(&store, &query("requests", false, [START, START + 120]), START + 90).await, "2 2");
    engine.stop().await;
}

/// A full disk costs one partition at a time.
const DROPPED_TABLES: [&[&str]; 3] =
    [&["flow_log.l7_flow_log"], &["telemetry.spans"], &["telemetry.spans", "flow_log.l7_flow_log"]];

async fn drop_hour(store: &Store, tables: &[&str], hour: u32) {
    for table in tables {
        store.rows(&format!("ALTER TABLE {table} DROP PARTITION {hour}")).await.unwrap();
    }
}

#[tokio::test]
async fn a_query_warns_of_the_callers_that_have_expired_with_their_spans() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, [(START, CALLED), (START, SERVED)]).await;
    roll_up(&store, NEW_YEAR).await;
    let (edges, later) = (query("application_map.1m", true, [START, START + 60]), NEW_YEAR + 10 * 86_400);
    let raw = on_raw_rows(&edges);
    for (sql, now, has_warning) in [(&raw, NEW_YEAR, false), (&raw, later, true), (&edges, later, false)] {
        let notes = kit::statement(&store, sql, now).await.notes.concat();
        assert_eq!(notes.contains("have no client"), has_warning, "{sql} at {now}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn calls_count_although_the_request_log_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, [(START, CALLED)]).await;
    roll_up(&store, NEW_YEAR).await;
    let raw = on_raw_rows(&query("application_map.1m", true, [START, NEW_YEAR]));
    assert_eq!(result(&store, &planned(&store, &raw, NEW_YEAR).await).await, "1 3 1");
    engine.stop().await;
}
