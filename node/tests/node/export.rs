//! Exporters, with a second node as the back end.

mod slow;

use std::time::Duration;

use metaflow_testkit::{Random, free_port, until};
use serde_json::json;

use crate::agents::now;
use crate::receivers::{local_agent, remote_write};
use crate::test_node::{Node, TEST_TIMEOUT, acks_until, configure, covers, requests};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

async fn wait_for_metric(node: &Node, name: &str, is_reached: impl Fn(f64) -> bool) {
    until(name, async || is_reached(node.metric(name).await)).await;
}

/// Sends a span and a log record that name only a process on this host, and an observed request.
async fn send_rows(node: &Node, second: u64) {
    let resource = json!({ "attributes": [{ "key": "process.pid", "value": { "intValue": 77 } }] });
    let time = format!("{second}000000000");
    let span = json!({
        "traceId": TRACE_ID, "spanId": "00f067aa0ba902b7", "name": "evict", "kind": 2,
        "startTimeUnixNano": time, "endTimeUnixNano": format!("{second}002000000"),
        "status": { "code": 2, "message": "full" }, "events": [{ "timeUnixNano": "5", "name": "retry" }],
    });
    let spans = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": [span] }] }] });
    assert_eq!(node.push("/v1/traces", spans).await.0, 200);
    let cause = json!({ "key": "oom", "value": { "doubleValue": 1.0 } });
    let body = json!({ "kvlistValue": { "values": [cause] } });
    let record = json!({
        "timeUnixNano": time, "severityNumber": 17, "body": body, "traceId": TRACE_ID,
        "attributes": [{ "key": "free", "value": { "intValue": 3 } }],
    });
    let logs =
        json!({ "resourceLogs": [{ "resource": resource, "scopeLogs": [{ "logRecords": [record] }] }] });
    assert_eq!(node.push("/v1/logs", logs).await.0, 200);
    let (agent_id, batches, mut acks) = node.ingest("shop").await;
    batches.send(requests(agent_id, 1, 1, second)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, 1)).await;
}

/// The first has buckets with gaps, on both sides of zero. The second is a delta in five series.
async fn send_histograms(node: &Node, second: u64) {
    let point = json!({
        "timeUnixNano": format!("{second}000000000"), "count": 310, "sum": 11.5, "scale": -1, "zeroCount": 1,
        "positive": { "offset": -2, "bucketCounts": [2, 0, 0, 300, 4] }, "negative": { "bucketCounts": [3] },
        "attributes": [
            { "key": "path", "value": { "stringValue": "/a" } },
            { "key": "status.code", "value": { "intValue": 200 } },
        ],
    });
    let histogram = json!({ "aggregationTemporality": 2, "dataPoints": [point] });
    let point = json!({
        "timeUnixNano": format!("{second}000000000"), "count": 5, "sum": 9.5,
        "explicitBounds": [1, 2], "bucketCounts": [2, 0, 3],
    });
    let deltas = json!({ "aggregationTemporality": 1, "dataPoints": [point] });
    let metrics = json!([
        { "name": "size", "exponentialHistogram": histogram },
        { "name": "wait", "histogram": deltas },
    ]);
    let request = json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics }] }] });
    assert_eq!(node.push("/v1/metrics", request).await.0, 200);
}

#[tokio::test]
async fn rows_reach_a_back_end_with_their_tags_while_another_one_is_dead() {
    let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut other = Node::new(configure(other_dir.path(), ""));
    let (url, dead) = (&other.url, free_port());
    let settings = format!(
        r#"[sinks]
        metrics = ["store", "otlp", "prometheus"]
        logs = ["store", "otlp", "dead"]
        spans = ["otlp"]
        requests = ["store", "otlp"]
        [exporters]
        otlp = {{ protocol = "otlp", url = "{url}" }}
        prometheus = {{ protocol = "remote_write", url = "{url}/api/v1/write" }}
        dead = {{ protocol = "otlp", url = "http://127.0.0.1:{dead}", queue_size = "1MiB" }}"#
    );
    let mut node = Node::start_with(dir.path(), &settings).await;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let (_agent, second) = (local_agent(&node, &host).await, now());
    let labels = [("__name__", "keys"), ("instance", "localhost:6379"), ("region", "carried")];
    let samples = [(second, 2.5_f64.to_bits()), (second - 1, 1.5_f64.to_bits())];
    assert_eq!(remote_write(&node, &labels, &samples).await, 204);
    send_rows(&node, second).await;
    send_histograms(&node, second).await;

    // The back end starts after a crash of the node, whose WAL has nothing to replay, and gets everything.
    wait_for_metric(&node, "metaflow_exporter_retries_total{exporter=\"prometheus\"}", |it| it > 0.0).await;
    node.process.wait_for_empty_wal(TEST_TIMEOUT).await.unwrap();
    node.process.kill().await.unwrap();
    let (restarted, started) = tokio::join!(node.process.restart(), other.process.restart());
    restarted.and(started).unwrap();
    let sql = "SELECT label.host, label.process, label.host_name, label.job, label.region, Sum(value) \
               FROM samples WHERE metric = 'keys' GROUP BY 1, 2, 3, 4, 5 ORDER BY 1";
    let expected =
        json!([["", "", host, "redis-server", "carried", 4], [host, "redis-server", "", "", "carried", 4]]);
    other.expect_rows(sql, expected).await;
    check_histograms(&other).await;
    let sql = "SELECT app_service, attribute.host.name, severity, trace_id, attribute_type FROM logs \
               WHERE body = '{\"oom\":1}'";
    let types = r#"{"":"map 1:double","free":"int","process.pid":"int"}"#;
    other.expect_rows(sql, json!([["redis-server", host, 17, TRACE_ID, types]])).await;
    let sql = format!(
        "SELECT app_service, span_id, span_name, duration, status_message, events \
         FROM spans WHERE trace_id = '{TRACE_ID}'"
    );
    let events = json!([{ "name": "retry", "time_ns": 5, "attributes": {} }]).to_string();
    other
        .expect_rows(&sql, json!([["redis-server", "00f067aa0ba902b7", "evict", 2_000, "full", events]]))
        .await;
    let sql = "SELECT span_name, span_kind_str, duration FROM spans WHERE response_code = 200";
    other.expect_rows(sql, json!([["GET /cart", "server", 500]])).await;
    // Spans have only the exporter as their sink.
    node.expect_rows("SELECT endpoint FROM l7_flow_log", json!([["/cart"]])).await;
    node.expect_rows("SELECT span_name FROM spans", json!([])).await;
    overflow_the_dead_queue(&node, &other, second).await;
    let settings = node.page("/v1/settings").await.body.to_string();
    assert!(settings.contains(&format!(":{dead}/")) && !settings.contains("/api/v1/write"), "{settings}");
}

/// Each arrives in both protocols, of which only OTLP has a type.
async fn check_histograms(other: &Node) {
    let sql = "SELECT label.path, native_histogram FROM samples WHERE metric = 'size'";
    let histogram = json!(["/a", "-1;310.0;11.5;0.0;1.0;-1:2.0 2:300.0 3:4.0;1:3.0;;"]);
    other.expect_rows(sql, json!([histogram, histogram])).await;
    let sql = "SELECT metric, Count(row), Sum(value) FROM samples WHERE metric LIKE 'wait%' \
               GROUP BY 1 ORDER BY 1";
    other
        .expect_rows(sql, json!([["wait_bucket", 12, 18], ["wait_count", 4, 10], ["wait_sum", 4, 19]]))
        .await;
    let sql = "SELECT Uniq(metric) FROM series WHERE metric LIKE 'wait%' AND metric_type = 'histogram'";
    other.expect_rows(sql, json!([[3]])).await;
    let sql = "SELECT label_type FROM series WHERE metric = 'size' GROUP BY 1 ORDER BY 1";
    other.expect_rows(sql, json!([[""], [r#"{"status_code":"int"}"#]])).await;
}

async fn overflow_the_dead_queue(node: &Node, other: &Node, second: u64) {
    let mut random = Random::new(1);
    // Words of three random letters compress to at least 44% of their size.
    let mut letter = |at: usize| if at % 4 == 3 { ' ' } else { char::from(b'a' + random.below(26) as u8) };
    for round in 0..3 {
        let line =
            |_| json!([format!("{second}00000000{round}"), String::from_iter((0..140_000).map(&mut letter))]);
        let values: Vec<_> = (0..7).map(line).collect();
        let push = json!({ "streams": [{ "stream": { "job": "bulk" }, "values": values }] });
        assert_eq!(node.push("/loki/api/v1/push", push).await.0, 204);
    }
    for node in [node, other] {
        node.expect_rows("SELECT Count(row) FROM logs WHERE app_service = 'bulk'", json!([[21]])).await;
    }
    let dropped = "metaflow_exporter_dropped_rows_total{reason=\"queue_full\",exporter=\"dead\"}";
    let dropped = node.metric(dropped).await;
    assert!(
        (4.0..21.0).contains(&dropped),
        "1 MiB holds at most 17 of the lines, but {dropped} were dropped"
    );
    let check = node.check("exporter").await;
    assert!(
        check.contains(&format!("dead has sent 0 rows and dropped {dropped}; its queue is full")),
        "{check}"
    );
    assert!(check.contains("prometheus has sent 13 rows and dropped 0"), "{check}");
}
