//! The cases that only `./dev test all` runs.

use super::*;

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
    for (protocol, expected) in [("PostgreSQL", json!([["orders", 2]])), ("Redis", json!([]))] {
        let rows = format!("requests WHERE Enum(l7_protocol) = '{protocol}'");
        node.expect_rows(&format!("SELECT auto_service_0, count() FROM {rows} GROUP BY 1"), expected).await;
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
    for metric in ["traces_service_graph_request_client_seconds_bucket", "traces_spanmetrics_size_total"] {
        let body = node.page(&format!("/prometheus/api/v1/query?query=rate({metric}[5m])")).await.body;
        assert!(body["warnings"].to_string().contains("does not derive traces_"), "{body}");
    }
}
