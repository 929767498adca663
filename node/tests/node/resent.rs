//! What a sender repeats to another or a restarted node counts once.

use metaflow_testkit::eventually;
use serde_json::{Value, json};

use crate::agents::now;
use crate::span_graph::{CLIENT, DATABASE, INTERNAL, SERVER, increase, send};
use crate::test_node::Node;

/// Each ID is a request, which queries a database, calls another server and has an internal span.
async fn send_requests(node: &Node, second: u64, ids: &[u8]) {
    let call = &[("server.address", "pay")][..];
    for id in ids.iter().map(|id| 10 * id) {
        let spans = [
            (id + 1, id, CLIENT, DATABASE),
            (id + 2, id, CLIENT, call),
            (id + 3, id, INTERNAL, &[][..]),
            (id, 0, SERVER, &[][..]),
        ];
        send(node, [second, second], &[("service.name", "cart")], &spans).await;
    }
}

/// Some of the spans are in closed minutes, which the rollup job computes.
async fn send_spans(node: &Node, now: u64, ids: &[u8], internal: u8) {
    send_requests(node, now - 200, ids).await;
    send_requests(node, now - 11, ids).await;
    for id in 1..=internal {
        send(node, [1, now - 140], &[("service.name", "job")], &[(id, 0, INTERNAL, &[])]).await;
    }
}

/// Sends a log record for each of these services in each protocol. Each has one request for all of them.
async fn send_logs(node: &Node, now: u64, services: &[&str]) {
    let (mut entries, mut streams, time) = (vec![], vec![], format!("{}000000000", now - 30));
    for service in services {
        let resource =
            json!({ "attributes": [{ "key": "service.name", "value": { "stringValue": service } }] });
        let record = json!({ "timeUnixNano": time, "body": { "stringValue": "otlp" } });
        entries.push(json!({ "resource": resource, "scopeLogs": [{ "logRecords": [record] }] }));
        streams.push(json!({ "stream": { "service_name": service }, "values": [[time, "loki"]] }));
        assert_eq!(
            node.push("/write", format!("shop,service={service} note=\"a\",sold=1 {time}")).await.0,
            204
        );
    }
    assert_eq!(node.push("/v1/logs", json!({ "resourceLogs": entries })).await.0, 200);
    assert_eq!(node.push("/loki/api/v1/push", json!({ "streams": streams })).await.0, 204);
}

async fn send_deltas(node: &Node, now: u64, points: &[(u64, f64)]) {
    for (name, fraction_ns) in [("precise", 123_456_789), ("rounded", 0)] {
        for (age, value) in points {
            let time = ((now - age) * 1_000_000_000 + fraction_ns).to_string();
            let points = json!([{ "timeUnixNano": time, "asDouble": value }]);
            let sum = json!({ "aggregationTemporality": 1, "isMonotonic": true, "dataPoints": points });
            let entry = json!({ "scopeMetrics": [{ "metrics": [{ "name": name, "sum": sum }] }] });
            assert_eq!(node.push("/v1/metrics", json!({ "resourceMetrics": [entry] })).await.0, 200);
        }
    }
}

#[tokio::test]
async fn what_is_resent_after_a_restart_counts_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let sent_at = send_first(&node).await;
    node.terminate().await;
    check_retries(&Node::start(dir.path()).await, sent_at).await;
}

/// Returns the time that [`check_retries`] needs.
pub(crate) async fn send_first(node: &Node) -> u64 {
    let now = now();
    send_spans(node, now, &[1, 2], 1).await;
    send_deltas(node, now, &[(30, 0.7), (20, 0.1)]).await;
    send_logs(node, now, &["a", "b"]).await;
    now
}

pub(crate) async fn check_retries(node: &Node, sent_at: u64) {
    send_retries(node, sent_at).await;
    check_counts(node, sent_at).await;
}

/// Sends some of the same again, beside new items.
pub(crate) async fn send_retries(node: &Node, sent_at: u64) {
    send_spans(node, sent_at, &[2, 3], 2).await;
    // A retry, a second worker, a new delta and a late one.
    send_deltas(node, sent_at, &[(20, 0.1), (20, 0.3), (10, 0.2), (4_000, 5.0)]).await;
    send_logs(node, sent_at, &["b", "c"]).await;
}

pub(crate) async fn check_counts(node: &Node, sent_at: u64) {
    check_deltas(node).await;
    let sql = "SELECT Count(row) FROM logs WHERE app_service IN ('a', 'b', 'c') GROUP BY app_service";
    node.expect_rows(sql, json!([[3], [3], [3]])).await;
    node.expect_rows("SELECT Sum(value) FROM samples WHERE metric = 'shop_sold'", json!([[3]])).await;
    check_spans(node, sent_at - 11).await;
}

async fn check_spans(node: &Node, new: u64) {
    node.expect_rows("SELECT Count(row), Uniq(span_key) FROM spans", json!([[26, 26]])).await;
    for table in ["application.1s", "application.1m", "application.1m WHERE server_key = 0", "requests"] {
        let sql = format!("SELECT Sum(request), Avg(rrt) FROM {table}");
        node.expect_rows(&sql, json!([[12, 2_000]])).await;
    }
    for table in ["application_map.1s", "requests"] {
        let sql = format!(
            "SELECT auto_service_1, Sum(request) FROM {table} WHERE auto_service_0 = 'cart' AND time < {new} \
             GROUP BY 1 ORDER BY 1"
        );
        node.expect_rows(&sql, json!([["pay", 3], ["postgresql/orders", 3]])).await;
    }
    for table in ["span_metrics.1s", "span_metrics.1m"] {
        let sql = format!("SELECT service_name, Sum(span), Avg(rrt) FROM {table} GROUP BY 1 ORDER BY 1");
        node.expect_rows(&sql, json!([["cart", 24, 2_000], ["job", 2, 2_000]])).await;
        let nested = node.sql("", &format!("SELECT sum(span) FROM (SELECT span FROM {table})")).await;
        assert_eq!(json!(nested.rows()), json!([[26]]), "{nested:?}");
    }
    assert_eq!(increase(node, "traces_spanmetrics_latency_bucket{service='job',le='0.005'}").await, "2");
    let counted = node.page("/tempo/api/metrics/query?q={}|count_over_time()").await.body;
    assert_eq!(counted["series"][0]["value"], 26.0, "{counted}");
    let found = node.page("/tempo/api/search").await.body;
    assert_eq!(found["traces"][0]["spanSets"][0]["matched"], 12, "{found}");
    let trace = node.page(&format!("/tempo/api/traces/{new:032x}")).await.body;
    assert_eq!(trace.to_string().matches("\"spanId\"").count(), 12, "{trace}");
}

async fn check_deltas(node: &Node) {
    for name in ["precise", "rounded"] {
        for (query, expected) in
            [(format!("increase({name}_total[1h])"), "13"), (format!("{name}_total"), "63")]
        {
            let url = format!("/prometheus/api/v1/query?query=round(10*{query})");
            eventually(&query, async || {
                let body = node.page(&url).await.body;
                let is_right =
                    body["data"]["result"][0]["value"][1] == expected && body["warnings"].is_null();
                if is_right { Ok(()) } else { Err::<_, Value>(body) }
            })
            .await;
        }
        let sql =
            format!("SELECT count() FROM samples WHERE metric = '{name}_total' AND time > now() - 86400");
        node.expect_rows(&sql, json!([[5]])).await;
    }
}
