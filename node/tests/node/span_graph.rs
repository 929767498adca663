//! Spans alone give services, instances, edges and metrics, and an agent takes none of them away.

mod slow;

use std::net::IpAddr;

use metaflow_schema::tables::{APPLICATION_MAP_1S, L7_FLOW_LOG};
use metaflow_testkit::until;
use metaflow_wire::{Batch, BatchBuilder, Layout, encode_batch, layout, seq, set_row};
use serde_json::{Value, json};

use crate::agents::now;
use crate::profile::batch;
use crate::receivers::attributes;
use crate::services::{Agent, inventory};
use crate::test_node::Node;

pub(crate) const INTERNAL: u8 = 1;
pub(crate) const SERVER: u8 = 2;
pub(crate) const CLIENT: u8 = 3;
const PRODUCER: u8 = 4;
const CONSUMER: u8 = 5;
const TOPIC: Pairs<'_> = &[("messaging.system", "kafka"), ("messaging.destination.name", "orders")];
pub(crate) const DATABASE: Pairs<'_> = &[("db.system", "postgresql"), ("db.name", "orders")];
const API: Pairs<'_> = &[("service.name", "shop"), ("host.name", "web"), ("process.pid", "7")];

pub(crate) type Pairs<'a> = &'a [(&'a str, &'a str)];

layout!(Requests = L7_FLOW_LOG);
layout!(Seconds = APPLICATION_MAP_1S);

/// Sends spans, each as its ID, its parent's, its kind and its attributes. They end in `second`.
pub(crate) async fn send(
    node: &Node,
    [trace, second]: [u64; 2],
    resource: Pairs<'_>,
    spans: &[(u8, u8, u8, Pairs<'_>)],
) {
    let span = |(id, parent, kind, pairs): &(u8, u8, u8, Pairs<'_>)| {
        json!({
            "traceId": format!("{trace:032x}"), "spanId": format!("{id:016x}"), "name": format!("op {id}"),
            "parentSpanId": format!("{parent:016x}"), "kind": kind, "attributes": attributes(pairs),
            "startTimeUnixNano": format!("{second}000000000"),
            "endTimeUnixNano": format!("{second}002000000"),
        })
    };
    let scopes = json!([{ "spans": spans.iter().map(span).collect::<Value>() }]);
    let spans = json!([{ "resource": { "attributes": attributes(resource) }, "scopeSpans": scopes }]);
    assert_eq!(node.push("/v1/traces", json!({ "resourceSpans": spans })).await.0, 200);
}

pub(crate) async fn increase(node: &Node, selector: &str) -> Value {
    let query = format!("/prometheus/api/v1/query?query=round(sum(increase({selector}[20m])))");
    let body = node.page(&query).await.body;
    assert_eq!(body["status"], "success", "{body}");
    body["data"]["result"][0]["value"][1].clone()
}

/// The agent of the host `web` on the first node, once the second knows its process `api`.
async fn agent([own, node]: [&Node; 2]) -> Agent {
    let agent = Agent::connect(own, "web", "", inventory()).await;
    until("the process to be known", async || {
        let logs =
            json!({ "resource": { "attributes": attributes(API) }, "scopeLogs": [{ "logRecords": [{}] }] });
        node.push("/v1/logs", json!({ "resourceLogs": [logs] })).await;
        !node.sql("", "SELECT pid FROM logs WHERE process = 'api'").await.rows().is_empty()
    })
    .await;
    agent
}

/// Reports requests to `api`, each as the last byte of its client's address and the span ID in its headers.
/// They start with `second`, which is also their trace ID, and take 3 ms.
async fn observe(agent: &Agent, counter: u32, second: u64, requests: &[(u8, u8)]) {
    fn begin_row<L: Layout>(rows: &mut BatchBuilder<L>, client: u8) {
        rows.begin_row();
        set_row!(rows, { client_ip: IpAddr::from([10, 1, 0, client]), client_key: u32::from(client) });
        set_row!(rows, { server_ip: IpAddr::from([10, 0, 0, 2]), server_port: 80_u16, server_key: 100_u64 });
        set_row!(rows, { observation_point: 4_u8, server_pid: 7_u32, l7_protocol: 20_u8 });
    }
    fn finish<L: Layout>(agent: &Agent, counter: u32, rows: BatchBuilder<L>) -> Batch {
        encode_batch(agent.id, seq(1, counter), L::TABLE, rows.rows() as u32, &rows.finish())
    }
    let (mut log, mut metrics) = (BatchBuilder::<Requests>::default(), BatchBuilder::<Seconds>::default());
    for &(client, span) in requests {
        begin_row(&mut log, client);
        set_row!(log, { start_time: second * 1_000_000, time: second * 1_000_000 + 3_000, l7_type: 2_u8 });
        set_row!(log, { response_duration: 3_000_u64, request_resource: "/cart?id=?", client_port: 999_u16 });
        if span != 0 {
            set_row!(log, { trace_id: format!("{second:032x}"), span_id: format!("{span:016x}") });
        }
        begin_row(&mut metrics, client);
        set_row!(metrics, { time: second, request: 1_u32, response: 1_u32 });
        set_row!(metrics, { rrt_sum: 3_000_u64, rrt_count: 1_u32 });
    }
    for batch in [finish(agent, 2 * counter + 1, log), finish(agent, 2 * counter + 2, metrics)] {
        agent.sender.send(batch).await.unwrap();
    }
}

#[tokio::test]
async fn an_agent_replaces_only_the_spans_whose_requests_it_observes() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent, second) = (agent([&node; 2]).await, now() - 22);
    // The agent observes two requests to the process, and one from it to its database.
    let cells = [
        ("time", vec![second * 1_000_000; 3]),
        ("observation_point", vec![4, 4, 3]),
        ("server_pid", vec![7, 7, 0]),
        ("client_pid", vec![0, 0, 7]),
        ("server_port", vec![80, 80, 5432]),
        ("server_key", vec![100, 100, 200]),
        ("l7_protocol", vec![20, 20, 61]),
        ("endpoint_id", vec![1, 1, 2]),
    ];
    agent.sender.send(batch(agent.id, 1, &L7_FLOW_LOG, &["/cart", "SELECT"], cells)).await.unwrap();
    let spans = [
        (1, 0, SERVER, &[("tenant", "acme")][..]),
        (2, 0, SERVER, &[]),
        (3, 1, CLIENT, DATABASE),
        (4, 1, PRODUCER, TOPIC),
        (5, 4, CONSUMER, TOPIC),
    ];
    send(&node, [1, second], API, &spans).await;
    // Without a PID, only the port shows what the agent has.
    let spans = [(6, 0, SERVER, &[("server.port", "80")][..]), (7, 0, SERVER, &[("server.port", "81")])];
    send(&node, [2, second], &API[..2], &spans).await;
    for (filter, expected) in [
        ("1 = 1", &["/cart", "/cart", "SELECT", "op 4", "op 5", "op 7"][..]),
        ("attribute.tenant = 'acme'", &["op 1"]),
        ("attribute.tenant != 'acme' AND auto_service_1 = 'api'", &["op 2", "op 5"]),
    ] {
        let sql = format!("SELECT endpoint FROM requests WHERE {filter} ORDER BY 1");
        node.expect_rows(&sql, expected.iter().map(|it| json!([it])).collect()).await;
    }
    node.expect_rows("SELECT Sum(span) FROM span_metrics.1s", json!([[7]])).await;
    assert_eq!(increase(&node, "traces_spanmetrics_calls_total{service='shop'}").await, "7");
    let nested = node.sql("", "SELECT max(t) FROM (SELECT attribute.tenant AS t FROM requests)").await;
    assert_eq!(json!(nested.rows()), json!([["acme"]]), "{nested:?}");
}

#[tokio::test]
async fn spans_are_matched_with_an_agents_requests() {
    let dir = tempfile::tempdir().unwrap();
    check_matching([&Node::start(dir.path()).await; 2]).await;
}

/// The first node has the agent, and the second the spans.
pub(crate) async fn check_matching(nodes: [&Node; 2]) {
    let (agent, minute) = (agent(nodes).await, now() / 60 * 60);
    tokio::join!(check_callers(nodes[1], &agent, minute - 60), check_servers(nodes[1], &agent, minute - 180));
    tokio::join!(check_aliases(nodes, &agent, minute - 300), check_weights(nodes[1], minute - 420));
}

/// Callers without an agent name the clients that their server's agent observes.
async fn check_callers(node: &Node, agent: &Agent, second: u64) {
    let requests = [(7, 1), (7, 101), (7, 102), (8, 2), (8, 3), (8, 0), (9, 0), (9, 0), (10, 0), (10, 0)];
    observe(agent, 0, second, &requests).await;
    let by_name = &[("server.address", "api.example")][..];
    let by_host = &[("db.system", "redis"), ("server.address", "web"), ("server.port", "80")][..];
    for (id, service, location, pairs) in [
        // It samples one request in three.
        (1, "front", ("host.name", "a"), by_name),
        // These share their address with a client that has no spans.
        (2, "cron", ("host.name", "b"), by_name),
        (3, "batch", ("host.name", "b"), by_name),
        // The agent sees no trace headers, but the server's span has its address.
        (4, "legacy", ("host.name", "c"), by_name),
        (5, "report", ("k8s.pod.ip", "10.1.0.10"), by_host),
    ] {
        send(node, [second; 2], &[("service.name", service), location], &[(id, 0, CLIENT, pairs)]).await;
    }
    send(node, [second; 2], API, &[(6, 4, SERVER, &[("network.peer.address", "10.1.0.9")])]).await;
    let edges = [("10.1.0.8", 1), ("batch", 1), ("cron", 1), ("front", 3), ("legacy", 2), ("report", 2)];
    let edges = json!(edges.map(|(client, count)| json!([client, "api", count, 3_000])));
    for (table, filter) in [
        ("application_map", "1 = 1"),
        ("application_map.1s", "auto_service_1 = 'api' AND server_key > 0"),
        ("requests", "1 = 1"),
    ] {
        let sql = format!(
            "SELECT auto_service_0, auto_service_1, Sum(request), Avg(rrt) FROM {table} WHERE time >= \
             {second} AND {filter} GROUP BY 1, 2 ORDER BY 1"
        );
        node.expect_rows(&sql, edges.clone()).await;
    }
    let listed = "SELECT auto_service_0, ip_1 FROM requests WHERE auto_service_0 = 'cron'";
    node.expect_rows(listed, json!([["cron", "10.0.0.2"]])).await;
}

/// A server without a PID or port is recognized by its requests.
async fn check_servers(node: &Node, agent: &Agent, second: u64) {
    observe(agent, 1, second, &[(7, 9)]).await;
    for (id, service, delay, parent, pairs) in [
        (1, "time", 0, 0, &[][..]),
        (2, "path", 1, 0, &[("http.target", "/cart?id=7")]),
        (3, "parent", 1, 9, &[]),
        (4, "connection", 1, 0, &[("server.port", "443"), ("client.port", "999")]),
        (5, "unobserved", 1, 0, &[("http.target", "/other")]),
    ] {
        let resource = [("service.name", service), ("host.name", "web")];
        send(node, [second, second + delay], &resource, &[(id, parent, SERVER, pairs)]).await;
    }
    let range = format!("WHERE time < {}", second + 60);
    node.expect_rows(&format!("SELECT count() FROM l7_flow_log {range}"), json!([[6]])).await;
    for (table, filter) in [("application", ""), ("application.1s", "AND server_key >= 0"), ("requests", "")]
    {
        let sql =
            format!("SELECT auto_service, Sum(request) FROM {table} {range} {filter} GROUP BY 1 ORDER BY 1");
        node.expect_rows(&sql, json!([["api", 1], ["unobserved", 1]])).await;
    }
}

/// The agent observes a server that its spans do not locate, and a database that is called by an alias.
async fn check_aliases([own, node]: [&Node; 2], agent: &Agent, second: u64) {
    // No agent has these requests.
    let other = [(1, 7, SERVER, &[("url.path", "/other")][..]), (2, 1, CLIENT, &[("db.system", "mysql")])];
    send(node, [second; 2], &[("service.name", "other")], &other).await;
    observe(agent, 2, second, &[(7, 9)]).await;
    send(node, [second; 2], &[("service.name", "alias")], &[(3, 9, SERVER, &[])]).await;
    let mut rows = BatchBuilder::<Requests>::default();
    rows.begin_row();
    set_row!(rows, { time: second * 1_000_000, client_ip: IpAddr::from([10, 1, 0, 7]), l7_protocol: 61_u8 });
    set_row!(rows, { server_ip: IpAddr::from([10, 0, 0, 2]), server_pid: 7_u32, observation_point: 4_u8 });
    let batch = encode_batch(agent.id, seq(1, 7), &L7_FLOW_LOG, 1, &rows.finish());
    agent.sender.send(batch).await.unwrap();
    send(node, [second; 2], &[("service.name", "cron")], &[(4, 0, CLIENT, DATABASE)]).await;
    let range = format!("time >= {second} AND time < {}", second + 60);
    node.expect_rows(&format!("SELECT count() FROM l7_flow_log WHERE {range}"), json!([[6]])).await;
    // Only the request log has the agent's row for the database.
    for (table, observed) in [("application", 1), ("application_map.1s", 1), ("requests", 2)] {
        let sql =
            format!("SELECT auto_service_1, Sum(request) FROM {table} WHERE {range} GROUP BY 1 ORDER BY 1");
        own.expect_rows(&sql, json!([["api", observed], ["mysql", 1], ["other", 1]])).await;
    }
}

/// Spans stand for those that their sampler has dropped, also where two services sample at different rates.
async fn check_weights(node: &Node, second: u64) {
    let span = |trace: u64, kind: u8, state: &str, is_failed: bool| {
        let pairs = [("http.request.method", "PUT"), ("server.address", "sampled.example")];
        json!({
            "traceId": format!("{:032x}", second * 100 + trace), "spanId": format!("{kind:016x}"),
            "parentSpanId": if kind == SERVER { format!("{CLIENT:016x}") } else { String::new() },
            "name": "op", "kind": kind, "traceState": state, "status": { "code": 2 * u8::from(is_failed) },
            "attributes": attributes(&pairs), "startTimeUnixNano": format!("{second}000000000"),
            "endTimeUnixNano": format!("{second}002000000"),
        })
    };
    // Of nine requests, the caller keeps all, and the server the failed one and a quarter of the rest.
    let served = [(0, "ot=th:0"), (1, "ot=th:c"), (2, "ot=th:c;rv:fa123456789012")];
    let served = Value::from_iter(served.map(|(trace, state)| span(trace, SERVER, state, trace == 0)));
    let calls = Value::from_iter((0..9).map(|trace| span(trace, CLIENT, "", false)));
    let groups = [("sampled", served), ("caller", calls)].map(|(service, spans)| {
        let resource = json!({ "attributes": attributes(&[("service.name", service)]) });
        json!({ "resource": resource, "scopeSpans": [{ "spans": spans }] })
    });
    assert_eq!(node.push("/v1/traces", json!({ "resourceSpans": groups })).await.0, 200);
    let root = json!({ "trace_id": "a".repeat(32), "span_id": "b".repeat(16), "op": "http.server" });
    let transaction = json!({
        "transaction": "op", "start_timestamp": second, "timestamp": second + 1,
        "contexts": { "trace": root },
    });
    let header = json!({ "trace": { "sample_rate": "0.1" } });
    let envelope = format!("{header}\n{}\n{transaction}\n", json!({ "type": "transaction" }));
    assert_eq!(node.push("/api/1/envelope/", envelope).await.0, 200);
    let range = format!("time >= {second} AND time < {}", second + 60);
    for table in ["application", "application_map.1s", "requests"] {
        let sql = format!(
            "SELECT request_type, Sum(request), Sum(server_error), Sum(rrt) FROM {table} WHERE {range} \
             GROUP BY 1 ORDER BY 1"
        );
        node.expect_rows(&sql, json!([["", 10, 0, 10_000_000], ["PUT", 9, 1, 18_000]])).await;
        let table = if table == "application" { "application_map" } else { table };
        let sql = format!(
            "SELECT Sum(request), Sum(server_error), Sum(rrt) FROM {table} WHERE {range} AND auto_service_0 \
             = 'caller'"
        );
        node.expect_rows(&sql, json!([[9, 1, 18_000]])).await;
    }
    let spans = format!("SELECT count(), Sum(weight) FROM spans WHERE {range} AND app_service = 'sampled'");
    node.expect_rows(&spans, json!([[3, 9]])).await;
}
