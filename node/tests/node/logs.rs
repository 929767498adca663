//! What is kept and derived of logs and errors: tenants, levels, fields, patterns and Sentry's events.

mod explore;

use reqwest::Method;
use serde_json::{Value, json};

use crate::agents::now;
use crate::test_node::Node;

const SITE: &str = "https://shop.example";

#[tokio::test]
async fn logs_and_errors_can_be_selected_by_what_was_sent() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), &format!("receivers.allowed_origins = [{SITE:?}]")).await;
    send_logs(&node).await;
    check_selection(&node).await;
    check_patterns(&node).await;
    check_events(&node).await;
    check_origins(&node).await;
    check_exceptions(&node).await;
    check_span_tenants(&node).await;
    Box::pin(explore::check(&node)).await;
}

async fn send_logs(node: &Node) {
    let time = format!("{}000000000", now() - 60);
    let logins =
        ["ann", "bob", "eve"].map(|user| format!("WARN user {user} failed to log in 3 times\n<again>"));
    let json = r#"{"level":"critical","http":{"status.code":503}}"#.to_owned();
    let record = json!({ "timeUnixNano": time, "severityText": "Oops", "severityNumber": 18 });
    let otlp = json!({ "resourceLogs": [{ "scopeLogs": [{ "logRecords": [record] }] }] });
    let push = |lines: &[String]| {
        let values: Value = lines.iter().map(|line| json!([time, line])).collect();
        json!({ "streams": [{ "stream": { "job": "web" }, "values": values }] })
    };
    // The second request is a retry.
    for (path, tenant, body) in [
        ("/loki/api/v1/push", "a", push(&logins)),
        ("/loki/api/v1/push", "a", push(&logins)),
        ("/api/prom/push", "b", push(&logins)),
        ("/loki/api/v1/push", "", push(&[json])),
        ("/otlp/v1/logs", "b", otlp),
    ] {
        let request = node.http.post(format!("{}{path}", node.url)).header("x-scope-orgid", tenant);
        request.json(&body).send().await.unwrap().error_for_status().unwrap();
    }
    let expected = json!([["", "fatal", 1], ["a", "warn", 3], ["b", "error", 1], ["b", "warn", 3]]);
    node.expect_rows("SELECT tenant, level_str, count() FROM logs GROUP BY 1, 2 ORDER BY 1, 2", expected)
        .await;
}

async fn loki(node: &Node, tenant: &str, endpoint: &str, query: &str) -> Value {
    let request = node.http.get(format!("{}/loki/api/v1/{endpoint}", node.url)).query(&[("query", query)]);
    let text = request.header("x-scope-orgid", tenant).send().await.unwrap().text().await.unwrap();
    serde_json::from_str::<Value>(&text).unwrap_or_else(|_| panic!("{query}: {text}"))["data"].take()
}

async fn count(node: &Node, tenant: &str, query: &str) -> Value {
    loki(node, tenant, "query", &format!("sum(count_over_time({query} [1h]))")).await["result"][0]["value"][1]
        .take()
}

async fn check_selection(node: &Node) {
    for (tenant, query, expected) in [
        ("", "{}", "8"),
        ("a", "{}", "3"),
        ("a|b", "{}", "7"),
        ("", r#"{__tenant_id__="b"}"#, "4"),
        ("", r#"{} | detected_level="critical""#, "1"),
        ("", r#"{} | detected_level=~"w.*""#, "6"),
        ("", r#"{} | severity_text="Oops" | severity_number!="""#, "1"),
        ("", "{} | severity_number >= 1", "1"),
        ("", r#"{job="web"} | json | __error__!="""#, "6"),
    ] {
        assert_eq!(count(node, tenant, query).await, expected, "{tenant}: {query}");
    }
    assert_eq!(loki(node, "a", "label/service_name/values", "").await, json!(["web"]));
    let streams = loki(node, "a|b", "query_range", r#"{job="web"}"#).await;
    assert_eq!(streams["result"][1]["stream"]["__tenant_id__"], "b");
    let sql = "SELECT body.level, body.http.status.code FROM logs WHERE body.http.status.code >= 500";
    node.expect_rows(sql, json!([["critical", "503"]])).await;
}

async fn check_patterns(node: &Node) {
    let found = node.page("/v1/log-patterns?filter=level='warn'").await.body;
    let first = &found["patterns"][0];
    assert_eq!(
        json!([first["pattern"], first["count"]]),
        json!(["WARN user <_> failed to log in <_> times…", 6]),
        "{found}"
    );
    let found = loki(node, "a", "patterns", r#"{job="web"}"#).await[0].take();
    assert_eq!(json!([found["level"], found["samples"][0][1]]), json!(["warn", 3]), "{found}");
    assert_eq!(count(node, "a", &format!("{{}} |> {}", found["pattern"])).await, "3");
}

async fn check_exceptions(node: &Node) {
    let time = format!("{}000000000", now() - 60);
    let printed = json!([[time, "StockError: no item 7\n    at reserve (/stock.js:4:2)"]]);
    let push = json!({ "streams": [{ "stream": { "job": "stock" }, "values": printed }] });
    let attributes = [("exception.type", "StockError"), ("exception.message", "no item 12")]
        .map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } }));
    let span = json!({
        "traceId": "ab".repeat(16), "spanId": "cd".repeat(8), "name": "reserve",
        "startTimeUnixNano": time, "endTimeUnixNano": time,
        "events": [{ "name": "retry" }, { "name": "exception", "attributes": attributes }],
    });
    let spans = json!({ "resourceSpans": [{ "scopeSpans": [{ "spans": [span] }] }] });
    for (path, body) in [("/loki/api/v1/push", push), ("/otlp/v1/traces", spans)] {
        let request = node.http.post(format!("{}{path}", node.url));
        request.json(&body).send().await.unwrap().error_for_status().unwrap();
    }
    for (table, other, message) in [("logs", "spans", "no item 7"), ("spans", "logs", "no item 12")] {
        let sql = format!(
            "SELECT exception_type, exception_message FROM {table} \
             WHERE exception_group IN (SELECT exception_group FROM {other} WHERE exception_group != '')"
        );
        node.expect_rows(&sql, json!([["StockError", message]])).await;
    }
}

async fn check_span_tenants(node: &Node) {
    let time = format!("{}000000000", now() - 60);
    for (tenant, id) in [("a", "a1"), ("b", "b1"), ("", "c1")] {
        let span = json!({
            "traceId": id.repeat(16), "spanId": id.repeat(8), "name": format!("of {tenant}"),
            "startTimeUnixNano": time, "endTimeUnixNano": time,
        });
        let request = node.http.post(format!("{}/v1/traces", node.url)).header("x-scope-orgid", tenant);
        let body = json!({ "resourceSpans": [{ "scopeSpans": [{ "spans": [span] }] }] });
        request.json(&body).send().await.unwrap().error_for_status().unwrap();
    }
    node.expect_rows("SELECT Count(row) FROM spans WHERE span_name LIKE 'of %'", json!([[3]])).await;
    for (tenants, expected) in
        [("a", &["of a"][..]), ("b|single-tenant", &["of ", "of b"]), ("", &["of ", "of a", "of b"])]
    {
        let get = async |path: &str| {
            let request = node.http.get(format!("{}/tempo/api/{path}", node.url));
            request.header("x-scope-orgid", tenants).send().await.unwrap()
        };
        for path in ["search", "v2/search/tag/name/values"] {
            let body = get(path).await.error_for_status().unwrap().text().await.unwrap();
            let found = ["of ", "of a", "of b"].into_iter().filter(|it| body.contains(&format!("\"{it}\"")));
            assert_eq!(Vec::from_iter(found), expected, "{tenants} {path}: {body}");
        }
        for path in ["v2/search/tag/resource.service.name/values", "metrics/query?q={}|rate()"] {
            get(path).await.error_for_status().unwrap();
        }
        let status = get(&format!("traces/{}", "a1".repeat(16))).await.status();
        assert_eq!(status.is_success(), expected.contains(&"of a"), "{tenants}: {status}");
    }
}

async fn check_events(node: &Node) {
    let order =
        |id: &str, number: u32| json!({ "event_id": id, "message": format!("order {number} failed") });
    let crumbs: Value = (0..100).map(|at| json!({ "at": at, "message": "x".repeat(3_000) })).collect();
    let entry = json!({ "message": "%s has %d%", "params": ["disk", 99] });
    let extra = json!({ "a": "\n".repeat(200_000) });
    let large = json!({ "logentry": entry, "breadcrumbs": { "values": crumbs }, "extra": extra });
    for (project, event) in
        [(11, order("a", 1)), (11, order("a", 1)), (11, order("b", 20)), (12, order("a", 1)), (13, large)]
    {
        assert_eq!(node.push(&format!("/api/{project}/store/"), event).await.0, 200);
    }
    let sql = "SELECT attribute.sentry.project, app_service, count() FROM logs \
               WHERE exist(label.sentry_project) GROUP BY 1, 2, attribute.sentry.fingerprint ORDER BY 1";
    node.expect_rows(sql, json!([["11", "sentry-11", 2], ["12", "sentry-12", 1], ["13", "sentry-13", 1]]))
        .await;
    let sql = "SELECT body, attribute.sentry.trimmed, isValidJSON(attribute.sentry.extra), \
               JSONExtractInt(attribute.sentry.breadcrumbs, 'values', -1, 'at') \
               FROM logs WHERE app_service = 'sentry-13'";
    node.expect_rows(sql, json!([["disk has 99%", "sentry.extra,sentry.breadcrumbs", 1, 99]])).await;
}

async fn check_origins(node: &Node) {
    for (method, path, origin, status) in [
        (Method::OPTIONS, "/api/1/envelope/", SITE, 204),
        (Method::POST, "/api/1/envelope/", SITE, 200),
        (Method::POST, "/api/1/envelope/", "https://shop.example.evil", 403),
        (Method::POST, "/?query=SELECT+1", SITE, 403),
        (Method::POST, "/v1/query/", SITE, 403),
        (Method::GET, "/api/traces/store", SITE, 403),
    ] {
        let request = node.http.request(method, format!("{}{path}", node.url)).header("origin", origin);
        let response = request.header("sec-fetch-site", "cross-site").body("{}").send().await.unwrap();
        let is_readable = response.headers().contains_key("access-control-allow-origin");
        assert_eq!(
            (response.status().as_u16(), is_readable),
            (status, status != 403),
            "{path} from {origin}"
        );
    }
}
