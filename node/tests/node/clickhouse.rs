//! Results for other tools: CSV, Parquet and ClickHouse's HTTP interface.

use serde_json::json;

use crate::agents::now;
use crate::secure::token;
use crate::test_node::Node;

/// More than a JSON result has by default.
const LINES: usize = 10_500;

async fn run(node: &Node, parameters: &str, sql: &str) -> (u16, String) {
    node.push(&format!("/?{parameters}"), sql).await
}

#[tokio::test]
async fn other_tools_get_whole_results_and_only_our_tables() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let time = format!("{}000000000", now());
    let values: Vec<_> = (0..LINES).map(|at| json!([time, format!("it's, {at}")])).collect();
    node.push("/loki/api/v1/push", json!({ "streams": [{ "stream": {}, "values": values }] })).await;
    node.expect_rows("SELECT count() FROM logs", json!([[LINES]])).await;
    check_statements(&node).await;
    check_refusals(&node).await;

    let sql = [("sql", "SELECT body FROM logs ORDER BY position DESC")];
    let request = || node.http.get(format!("{}/v1/query/", node.url)).query(&sql);
    let csv = request().header("accept", "text/csv").send().await.unwrap().text().await.unwrap();
    let rows = (0..LINES).rev().map(|at| format!("\"it's, {at}\""));
    assert!(csv.lines().eq(["\"body\"".to_owned()].into_iter().chain(rows)), "{csv:.200}");
    let parquet = request().query(&[("format", "parquet")]).send().await.unwrap().bytes().await.unwrap();
    assert!(parquet.starts_with(b"PAR1") && parquet.ends_with(b"PAR1"));
}

async fn check_statements(node: &Node) {
    for (parameters, sql, expected) in [
        ("", "SELECT version() != '', timezone(), currentDatabase();", "1\tUTC\tdefault\n"),
        ("", "SELECT name, value, readonly FROM system.settings LIMIT 10000", "readonly\t1\t1\n"),
        ("", "SHOW TABLES LIKE 'log%'", "logs\n"),
        ("database=flow_log", "EXISTS TABLE logs", "0\n"),
        ("", "EXISTS `telemetry`.`logs`", "1\n"),
        ("", "SELECT count() FROM system.columns WHERE table = 'logs' AND name = 'body'", "2\n"),
        (
            "param_a=it's,+7&param_b=[7,8]",
            "SELECT position FROM default.logs WHERE body = {a:String} AND position IN {b:Array(UInt8)}",
            "7\n",
        ),
        (
            "",
            "SELECT time, end_time, toUnixTimestamp(time) AS n FROM logs LIMIT 0 FORMAT CSVWithNamesAndTypes",
            "\"time\",\"end_time\",\"n\"\n\"DateTime64(3, 'UTC')\",\"DateTime64(6, 'UTC')\",\"UInt32\"\n",
        ),
        (
            "default_format=JSONEachRow",
            r#"SELECT 1 AS c1, 2 AS c0, 3 AS "`, sleep(1) ?\", 4, 4"#,
            "{\"c1\":1,\"c0\":2,\"`, sleep(1) ?\\\\\":3,\"4\":4,\"4_5\":4}\n",
        ),
    ] {
        assert_eq!(run(node, parameters, sql).await, (200, expected.to_owned()), "{sql}");
    }
    assert!(run(node, "", "DESCRIBE TABLE logs").await.1.contains("\nbody\tString\t\t\tthe message"));
}

async fn check_refusals(node: &Node) {
    let too_many = "SELECT a.position FROM logs a CROSS JOIN (SELECT 1 FROM logs LIMIT 100) b";
    for (parameters, sql, expected) in [
        ("", "DROP TABLE logs", "read-only"),
        ("", "SELECT * FROM system.users", "unknown table"),
        ("", "SELECT * FROM file('/etc/passwd')", "not a table"),
        ("", "SELECT 1 FORMAT Template", "Template is not supported"),
        ("join_use_nulls=1", "SELECT 1", "join_use_nulls is not supported"),
        ("param_a=[1]),(2", "SELECT ({a:Array(UInt8)})", "does not have its type"),
        ("", too_many, "resource limit"),
    ] {
        let (status, text) = run(node, parameters, sql).await;
        assert!(
            status / 100 == 4 && text.starts_with("Code: ") && text.contains(expected),
            "{sql}: {text:.300}"
        );
    }
    // Any page can have a browser send this.
    let response = node.http.get(format!("{}/?query=SELECT+1", node.url)).send().await.unwrap();
    assert_eq!(response.status(), 405);
}

#[tokio::test]
async fn the_password_is_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens.toml");
    let (read, ingest) = (token(&file, "analyst", "read").await, token(&file, "sender", "ingest").await);
    let node = Node::start_with(dir.path(), &format!("http.tokens_file = {file:?}")).await;
    let request = || node.http.post(&node.url).body("SELECT 1");
    for (request, status) in [
        (request(), 401),
        (request().basic_auth("default", Some(&ingest)), 403),
        (request().basic_auth("default", Some(&read)), 200),
        (request().header("x-clickhouse-key", &read), 200),
    ] {
        assert_eq!(request.send().await.unwrap().status(), status);
    }
}
