//! Spans alone give services, instances, edges and metrics, and an agent takes none of them away.

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::until;
use serde_json::{Value, json};

use crate::agents::now;
use crate::profile::batch;
use crate::receivers::attributes;
use crate::services::{Agent, inventory};
use crate::test_node::Node;

const SERVER: u8 = 2;
const CLIENT: u8 = 3;
const PRODUCER: u8 = 4;
const CONSUMER: u8 = 5;
const TOPIC: Pairs<'_> = &[("messaging.system", "kafka"), ("messaging.destination.name", "orders")];
const DATABASE: Pairs<'_> = &[("db.system", "postgresql"), ("db.name", "orders")];

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// Sends spans, each as its ID, its parent's, its kind and its attributes. They end in `second`.
async fn send(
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

async fn increase(node: &Node, selector: &str) -> Value {
    let query = format!("/prometheus/api/v1/query?query=round(sum(increase({selector}[20m])))");
    let body = node.page(&query).await.body;
    assert_eq!(body["status"], "success", "{body}");
    body["data"]["result"][0]["value"][1].clone()
}

#[tokio::test]
async fn spans_alone_give_instances_callers_databases_and_queues() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let second = now() / 60 * 60 - 121;
    for (trace, instance) in [(1, ("k8s.pod.name", "orders-a")), (2, ("service.instance.id", "orders-b"))] {
        let served = (3, 2, SERVER, &[][..]);
        let spans = [served, served, (4, 3, CLIENT, DATABASE), (5, 3, PRODUCER, TOPIC)];
        send(&node, [trace, second], &[("service.name", "orders"), instance], &spans).await;
        send(&node, [trace, second], &[("service.name", "mail")], &[(6, 5, CONSUMER, TOPIC)]).await;
    }
    let services = json!([["kafka/orders", 2], ["mail", 2], ["orders", 2], ["postgresql/orders", 2]]);
    node.expect_rows("SELECT auto_service, Sum(request) FROM application GROUP BY 1 ORDER BY 1", services)
        .await;
    let instances = "SELECT auto_instance, pod FROM application WHERE auto_service = 'orders' GROUP BY 1, 2 \
                     ORDER BY 1";
    node.expect_rows(instances, json!([["orders-a", "orders-a"], ["orders-b", ""]])).await;

    // The callers arrive later, and end in the next minute.
    for trace in [1, 2] {
        let external = (7, 1, CLIENT, &[("url.full", "https://me:secret@pay.example/a")][..]);
        let spans = [(2, 1, CLIENT, &[("server.address", "orders.svc")][..]), external];
        send(&node, [trace, second + 1], &[("service.name", "web")], &spans).await;
    }
    let edges = [
        ["kafka/orders", "mail"],
        ["orders", "kafka/orders"],
        ["orders", "postgresql/orders"],
        ["web", "orders"],
        ["web", "pay.example"],
    ];
    // The rollups of edges have no endpoints.
    for rows in ["application_map", "application_map WHERE endpoint != '/'", "requests"] {
        let sql = format!(
            "SELECT auto_service_0, auto_service_1, Sum(request), Max(rrt) FROM {rows} GROUP BY 1, 2 \
             ORDER BY 1, 2"
        );
        node.expect_rows(&sql, json!(edges.map(|[client, server]| json!([client, server, 2, 2_000])))).await;
    }
    for filter in [
        "auto_service_1 = 'orders'",
        "auto_service_0 = 'web' AND attribute.url.full LIKE '%pay%'",
        "auto_service_0 = 'web' AND endpoint = 'op 3'",
    ] {
        let sql = format!("SELECT auto_service_0, other_status FROM requests WHERE {filter}");
        node.expect_rows(&sql, json!([["web", ""], ["web", ""]])).await;
    }
    node.expect_rows("SELECT auto_service_0 FROM requests ORDER BY 1 DESC LIMIT 1", json!([["web"]])).await;
    assert_eq!(node.sql("", "SELECT * FROM requests WHERE auto_service_0 = 'web'").await.rows().len(), 4);
    for (selector, expected) in [
        ("traces_service_graph_request_total{client='web',server='orders'}", "2"),
        ("traces_spanmetrics_calls_total", "12"),
        ("traces_spanmetrics_latency_count{span_kind='SPAN_KIND_CLIENT',span_name='op 4'}", "2"),
    ] {
        assert_eq!(increase(&node, selector).await, expected, "{selector}");
    }
}

#[tokio::test]
async fn an_agent_replaces_only_the_spans_whose_requests_it_observes() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent, second) = (Agent::connect(&node, "web", "", inventory()).await, now() - 12);
    let api = [("service.name", "shop"), ("host.name", "web"), ("process.pid", "7")];
    until("the process to be known", async || {
        let logs =
            json!({ "resource": { "attributes": attributes(&api) }, "scopeLogs": [{ "logRecords": [{}] }] });
        node.push("/v1/logs", json!({ "resourceLogs": [logs] })).await;
        !node.sql("", "SELECT pid FROM logs WHERE process = 'api'").await.rows().is_empty()
    })
    .await;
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
    send(&node, [1, second], &api, &spans).await;
    // Without a PID, only the port shows what the agent has.
    let spans = [(6, 0, SERVER, &[("server.port", "80")][..]), (7, 0, SERVER, &[("server.port", "81")])];
    send(&node, [2, second], &api[..2], &spans).await;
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
}
