//! Alerting and the MCP endpoint on one node. The life cycle of alerts has its own tests in `crates/alerts`.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::{Json, Router, http::StatusCode, routing::post};
use metaflow_testkit::{eventually, until};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::agents::now;
use crate::prometheus::instant;
use crate::test_node::{Node, TEST_TIMEOUT};

const RULES: &str = r#"
groups:
  - name: test
    interval: 1s
    query_offset: 0s
    rules:
      - alert: Hot
        expr: heat_degrees > 50
        for: 1s
        annotations: { summary: "{{ $labels.room }} has {{ $value }} degrees" }
      - alert: Counted
        sql: |
          SELECT 'x' AS room, Count(row) AS value FROM samples WHERE metric = 'heat_degrees' HAVING value > 0
      - alert: Broken
        expr: vector(1) + on() (vector(1) or label_replace(vector(2), "b", "1", "", ""))
      - alert: Watching
        check: rule_failing
        for: 1h
"#;

/// It is evaluated only once, so each rule must see the results of those before it at once.
const RECORDING: &str = r#"
kind: PrometheusRule
metadata: { name: chain, namespace: test }
spec:
  groups:
    - name: chain
      interval: 30d
      query_offset: 0s
      rules:
        - { record: "room:heat", expr: max by (room) (heat_degrees) }
        - { record: "room:lines", expr: 'sum by (room) (count_over_time({room="a"} |= "smoke" [5m]))' }
        - { record: "room:rows", sql: "SELECT 'a' AS room, Count(row) AS value FROM logs" }
        - { record: "room:all", expr: "room:heat + room:lines + room:rows", labels: { unit: c } }
        - alert: Fire
          expr: room:all > 0
          labels: { heat: '{{ with query "room:heat" }}{{ . | first | value }}{{ end }}' }
        - { record: "room:alerts", expr: 'count by (heat, alertstate) (ALERTS{alertname="Fire"})' }
        - { alert: Misspelled, expr: heat_celsius > 50 }
    - name: earlier
      interval: 30d
      query_offset: 10m
      rules:
        - { record: "earlier:rows", sql: "SELECT Count(row) AS value FROM logs WHERE time > now() - 60" }
"#;

#[tokio::test]
async fn rules_notify_receivers_and_assistants_can_read() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "http.public_url = 'https://ui.example/'\n").await;
    check_life_cycle(&node, dir.path()).await;
    check_recording(&node, dir.path()).await;
    check_mcp(&node).await;
    check_preview(&node).await;
    node.terminate().await;
    assert!(!std::fs::read_to_string(dir.path().join("node.log")).unwrap().contains("s3cret"));
}

#[tokio::test]
async fn an_alert_does_not_resolve_while_senders_catch_up_after_a_restart() {
    const RULES: &str = "groups: [{ name: test, interval: 1s, query_offset: 0s, rules: [\
        { alert: Hot, expr: 'max_over_time(heat_degrees[10s]) > 50' }] }]";
    let dir = tempfile::tempdir().unwrap();
    let (mut node, file) = (Node::start(dir.path()).await, dir.path().join("rules.yaml"));
    let (url, mut bodies) = webhook().await;
    std::fs::write(&file, RULES).unwrap();
    ctl(&node, &["receiver", "set", "hook", &url], 0, "set the receiver hook").await;
    ctl(&node, &["rule", "apply", file.to_str().unwrap()], 0, "created").await;
    until("the alert to be delivered", async || {
        node.deliver("/write", "heat degrees=60").await;
        node.metric("metaflow_alert_notifications_sent_total").await > 0.0
    })
    .await;

    let stopped = now();
    node.process.kill().await.unwrap();
    until("the samples to leave the range", async || now() > stopped + 12).await;
    node.process.restart().await.unwrap();
    let rule = eventually("the rule to be evaluated", async || {
        let mut body = node.page("/v1/alerts").await.body;
        let rule = body["rules"].as_array_mut().unwrap().iter_mut().find(|it| it["group"] == "test");
        rule.filter(|it| it["health"] == "ok").map(Value::take).ok_or("not yet")
    })
    .await;
    assert_eq!((&rule["results"], &rule["alerts"][0]["state"]), (&json!(0), &json!("firing")), "{rule}");
    assert!(rule["warnings"].to_string().contains("catching up"), "{rule}");
    let resolved =
        async { while !bodies.recv().await.unwrap()["text"].as_str().unwrap().starts_with("[RESOLVED]") {} };
    tokio::time::timeout(TEST_TIMEOUT * 2, resolved).await.unwrap();
    assert!(now() > stopped + 20);
}

/// Starts a webhook whose first request fails. Returns its URL and the bodies of the others.
async fn webhook() -> (String, mpsc::Receiver<Value>) {
    let ((sender, bodies), has_failed) = (mpsc::channel(16), Arc::new(AtomicBool::new(false)));
    let receive = async move |Json(body): Json<Value>| {
        if !has_failed.swap(true, Ordering::Relaxed) {
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        sender.send(body).await.unwrap();
        StatusCode::OK
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/s3cret", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, Router::new().route("/s3cret", post(receive))).await });
    (url, bodies)
}

async fn ctl(node: &Node, arguments: &[&str], code: i32, expected: &str) {
    let (actual, text) = node.ctl(&[&["alert"], arguments].concat()).await;
    assert!(actual == Some(code) && text.contains(expected), "{arguments:?}: {actual:?} {text}");
}

async fn check_life_cycle(node: &Node, dir: &Path) {
    let (url, mut bodies) = webhook().await;
    let mut expect = async |expected: &str| {
        let body = tokio::time::timeout(TEST_TIMEOUT, bodies.recv()).await.unwrap().unwrap();
        assert_eq!(body["text"], expected);
    };
    let file = dir.join("rules.yaml");
    let apply = ["rule", "apply", file.to_str().unwrap()];
    std::fs::write(&file, RULES.replace("heat_degrees > 50", "heat >")).unwrap();
    ctl(node, &apply, 1, "line 8, column 15: rule Hot: 1:7: parse error").await;
    std::fs::write(&file, RULES).unwrap();
    ctl(node, &["receiver", "set", "hook", "http://far/s3cret"], 1, "unencrypted").await;
    ctl(node, &["receiver", "set", "hook", &url], 0, "set the receiver hook").await;
    ctl(node, &["silence", "add", "room='x'"], 0, "added the silence").await;
    ctl(node, &apply, 0, "group test with 4 rules: created").await;

    assert_eq!(node.push("/write", "heat,room=a,instance=10.0.0.1:80 degrees=60").await.0, 204);
    let link = "<https://ui.example/alerts|Hot>: a has 60 degrees (instance=10.0.0.1:80, room=a)";
    expect(&format!("[FIRING] {link}")).await;
    assert_eq!(node.metric("metaflow_alert_notifications_failed_total").await, 1.0);
    let rules = eventually("the rules to be evaluated", async || {
        let mut body = node.page("/prometheus/api/v1/rules").await.body;
        let rules = body["data"]["groups"][3]["rules"].take();
        let is_reported = rules[2]["health"] == "err" && rules[3]["alerts"][0]["labels"]["rule"] == "Broken";
        if rules[1]["state"] == "firing" && is_reported { Ok(rules) } else { Err(rules) }
    })
    .await;
    assert_eq!(
        (&rules[0]["alerts"][0]["value"], &rules[1]["alerts"][0]["value"]),
        (&json!("60"), &json!("1"))
    );
    ctl(node, &["rule", "list"], 0, rules[2]["lastError"].as_str().unwrap()).await;
    ctl(node, &["list"], 0, "a has 60 degrees").await;
    assert_eq!(node.page("/prometheus/api/v1/alerts").await.body["data"]["alerts"][1]["labels"]["room"], "x");
    for path in ["/v1/alerts", "/v1/alerts?local=true", "/v1/events"] {
        assert!(!node.page(path).await.body.to_string().contains("s3cret"), "{path}");
    }

    ctl(node, &["rule", "remove", "test"], 0, "removed the rule group test").await;
    expect(&format!("[RESOLVED] {link}")).await;
}

async fn check_recording(node: &Node, dir: &Path) {
    ctl(node, &["receiver", "remove", "hook"], 0, "removed").await;
    let stream =
        json!({ "stream": { "room": "a" }, "values": [[format!("{}000000000", now() - 5), "smoke"]] });
    assert_eq!(node.push("/loki/api/v1/push", json!({ "streams": [stream] })).await.0, 204);
    node.expect_rows("SELECT Count(row) FROM logs", json!([[1]])).await;
    let file = dir.join("chain.yaml");
    std::fs::write(&file, RECORDING).unwrap();
    ctl(node, &["rule", "apply", file.to_str().unwrap()], 0, "group chain with 7 rules: created").await;
    let expected = json!([
        [{ "__name__": "room:all", "room": "a", "unit": "c" }, "62"],
        [{ "__name__": "room:alerts", "alertstate": "firing", "heat": "60" }, "1"],
    ]);
    let recorded = async || instant(node, "room:all or room:alerts", now()).await;
    eventually("the series", async || {
        Some(recorded().await).filter(|it| *it != expected).map_or(Ok(()), Err)
    })
    .await;
    // The line was written after the time that this rule is evaluated for.
    eventually("the earlier count", async || {
        let count = instant(node, "sum(earlier:rows)", now() - 540).await;
        if count == json!([[{}, "0"]]) { Ok(()) } else { Err(count) }
    })
    .await;
    let rules = node.page("/prometheus/api/v1/rules?type=alert&file[]=test/chain").await.body;
    let rules = &rules["data"]["groups"][0]["rules"];
    assert_eq!([&rules[0]["health"], &rules[1]["health"]], ["ok", "nodata"]);
    ctl(node, &["rule", "list"], 0, "no series of heat_celsius has ever").await;
    ctl(node, &["rule", "remove", "--file", "test/chain"], 0, "removed the rule group chain").await;
    until("the series to be stale", async || recorded().await == json!([])).await;
}

async fn check_mcp(node: &Node) {
    for (name, arguments, is_error, expected) in [
        ("schema", json!({ "table": "application" }), false, "server_error"),
        ("promql", json!({ "query": "heat_degrees" }), false, ",60]]"),
        ("incidents", json!({ "since": "12h" }), false, "unchecked"),
        ("incidents", json!({ "id": "../tokens" }), true, "there is no incident"),
        ("sql", json!({ "query": "DROP TABLE samples" }), true, "SELECT"),
    ] {
        let params = json!({ "name": name, "arguments": arguments });
        let request = node.http.post(format!("{}/mcp", node.url));
        let request = request.header("accept", "application/json, text/event-stream");
        let message = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });
        let body: Value = request.json(&message).send().await.unwrap().json().await.unwrap();
        let text = body["result"]["content"][0]["text"].as_str().unwrap_or_default();
        assert!(body["result"]["isError"] == is_error && text.contains(expected), "{body}");
    }
}

/// Windows overlap as the rule's do, and one without rows has a result.
async fn check_preview(node: &Node) {
    let from = now() / 60 * 60 - 600;
    node.deliver("/write?precision=s", format!("pulse beats=1 {}", from + 30)).await;
    let sql = "SELECT Count(row) AS value FROM samples WHERE metric = 'pulse_beats' AND time > now() - 120";
    let preview = async |sql: &str| {
        let request = json!({ "sql": sql, "from": from, "to": from + 240, "interval_seconds": 60 });
        node.push("/v1/alerts/preview", request).await
    };
    eventually("the preview to have the sample", async || {
        let body: Value = serde_json::from_str(&preview(sql).await.1).unwrap();
        if body["series"][0]["values"] == json!([0.0, 1.0, 1.0, 0.0, 0.0]) { Ok(()) } else { Err(body) }
    })
    .await;
    let (status, text) = preview(&sql.replace("value", "beats")).await;
    assert!(status == 400 && text.contains("select one number AS value"), "{status} {text}");
}
