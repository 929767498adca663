//! The HTTP API: SQL, health, metrics, and responses to invalid requests.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::test_node::{Node, program};

#[tokio::test]
async fn documented_endpoints_are_served() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let openapi = node.page("/v1/openapi.json").await.body;
    for (path, operations) in openapi["paths"].as_object().unwrap() {
        let mut params = operations["get"]["parameters"].as_array().into_iter().flatten();
        let needs_params = params.any(|param| param["in"] == "query" && param["required"] == true);
        if operations["get"]["responses"]["2XX"]["content"]["application/json"].is_object() {
            let response = node.page(&path.replace("{node}", "1").replace("{group}", "default")).await;
            if ["{agent}", "{uid}", "{id}"].iter().any(|unknown| path.contains(unknown)) {
                assert_eq!(response.body["OPT_STATUS"], "NOT_FOUND", "{path}: {response:?}");
                continue;
            }
            if path == "/v1/backup" {
                assert_eq!(response.status, 404, "{response:?}");
                assert_eq!(response.body["DESCRIPTION"], "this node has run no backup since it started");
                continue;
            }
            assert_eq!(response.status, if needs_params { 400 } else { 200 }, "{path}: {response:?}");
        }
    }
}

#[tokio::test]
async fn endpoints_respond_and_invalid_requests_get_clear_errors() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;

    let tables = node.sql("", "SHOW TABLES").await;
    assert_eq!((tables.status, tables.body["OPT_STATUS"].as_str()), (200, Some("SUCCESS")));
    assert!(tables.rows().iter().any(|row| row[0] == "l7_flow_log"), "{tables:?}");
    let empty = node
        .sql(
            "flow_metrics",
            "SELECT auto_service_1, Sum(request) AS requests FROM application GROUP BY auto_service_1",
        )
        .await;
    assert_eq!(empty.body["result"]["columns"], serde_json::json!(["auto_service_1", "requests"]));
    assert_eq!(empty.body["result"]["schemas"][1]["type"], 1);
    assert!(empty.rows().is_empty());

    let deep = format!("SELECT {}1{} FROM application", "(".repeat(5000), ")".repeat(5000));
    let long = format!("SELECT '{}' FROM application", "x".repeat(270_000));
    for (sql, part) in [
        ("SELECT nonsense FROM application", "nonsense"),
        ("SELECT * FROM url('http://127.0.0.1/')", "line 1"),
        ("DROP TABLE flow_log.l7_flow_log", "DROP"),
        ("SELECT 1; SELECT 2", ""),
        ("\u{0}\u{202e}'\"`", ""),
        (&deep, ""),
        (&long, ""),
    ] {
        let response = node.sql("flow_metrics", sql).await;
        assert_eq!(response.status, 400, "{response:?}");
        assert_eq!(response.body["OPT_STATUS"], "INVALID_PARAMETERS");
        let description = response.description();
        assert!(!description.is_empty() && description.contains(part), "{part}: {description}");
    }

    check_invalid_bodies(&node).await;
    check_non_http_input(&node).await;
    assert!(node.metric("metaflow_queries_total{outcome=\"Refused\"}").await >= 7.0);
    assert!(node.metric("metaflow_query_seconds_count").await >= 9.0);
    local_routes(&node).await;
    check_commands(&node).await;
    node.terminate().await;
}

/// Checks invalid request bodies and both valid encodings.
async fn check_invalid_bodies(node: &Node) {
    let post = |content_type: &'static str, body: Vec<u8>| {
        node.http
            .post(format!("{}/v1/query/", node.url))
            .header("content-type", content_type)
            .body(body)
            .send()
    };
    const FORM: &str = "application/x-www-form-urlencoded";
    for (content_type, body, status) in [
        (FORM, b"".to_vec(), 400),
        (FORM, b"sql=%ff%fe&&&=".to_vec(), 400),
        ("application/json", b"{\"sql\":".to_vec(), 400),
        ("application/json", b"[]".to_vec(), 400),
        ("text/plain", b"SELECT".to_vec(), 400),
    ] {
        let response = post(content_type, body).await.unwrap();
        assert_eq!(response.status(), status, "{content_type}");
        assert!(response.text().await.unwrap().contains("DESCRIPTION"));
    }
    // A client that sends more than the node reads may lose the response along with the connection, so use a
    // separate connection.
    let large = node.http.post(format!("{}/v1/query/", node.url)).header("connection", "close");
    if let Ok(response) = large.header("content-type", FORM).body(vec![b'a'; 3 << 20]).send().await {
        assert_eq!(response.status(), 413);
    }
    let json = post("application/json", b"{\"sql\":\"SHOW TABLES\"}".to_vec()).await.unwrap();
    assert_eq!(json.status(), 200);
}

/// Checks each endpoint, and one that does not exist.
async fn local_routes(node: &Node) {
    for (path, status, part) in [
        ("/", 200, "MetaFlow"),
        ("/v1/", 200, "/v1/query/"),
        ("/health/live", 200, "alive"),
        ("/health/ready", 200, "ready"),
        ("/v1/status", 200, "\"ready\":true"),
        ("/v1/agents", 200, "[]"),
        ("/nothing", 404, "not found"),
    ] {
        let response = node.http.get(format!("{}{path}", node.url)).send().await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert!(response.text().await.unwrap().contains(part), "{path}");
    }
}

/// Non-HTTP bytes close only their own connection.
async fn check_non_http_input(node: &Node) {
    let address = node.url.trim_start_matches("http://");
    for bytes in [
        &b"\x16\x03\x01\x02\x00"[..],
        b"GET / HTTP/9.9\r\n\r\n",
        b"POST /v1/query/ HTTP/1.1\r\ncontent-length: -1\r\n\r\n",
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut response = Vec::new();
        // A connection reset is also acceptable.
        if stream.shutdown().await.is_ok() {
            stream.read_to_end(&mut response).await.ok();
        }
        assert!(response.is_empty() || response.starts_with(b"HTTP/1.1 4"), "{response:?}");
    }
}

/// Checks the `ctl` subcommands and their exit codes.
async fn check_commands(node: &Node) {
    for (arguments, code, part) in [
        (&["query", "SHOW TABLES", "-o", "csv"][..], 0, "l7_flow_log"),
        (&["query", "SELECT nonsense FROM application"], 1, "nonsense"),
        (&["top", "--once"], 3, "SERVICE"),
        (&["top"], 3, "SERVICE"),
        (&["agent", "list"], 0, "no agents"),
        (&["status"], 0, "1 of 1 nodes ready, 0 agents"),
        (&["member", "list"], 0, "NODE  NAME"),
        (&["member", "list", "-o", "wide"], 0, "GENERATION"),
        (&["member", "list", "-o", "json"], 0, "\"state\": \"ready\""),
        (&["status", "-o", "yaml"], 0, "ready: true"),
        (&["--member", "n1", "status", "-o", "wide"], 0, "MEMORY"),
        (&["--member", "n7", "status"], 1, "the nodes are n1"),
        (&["member", "show", "n1"], 0, "state"),
        (&["member", "show", "n1", "-o", "json"], 0, "\"gossip\": null"),
        (&["member", "reachability"], 0, "FROM"),
        (&["member", "drain", "n1", "--dry-run"], 4, "not safe: it is the last ready node"),
        (
            &["member", "drain", "n1", "--dry-run", "-o", "csv"],
            4,
            "node_id,name,shards,partitions,copies\r\n",
        ),
        (&["member", "drain", "n1"], 4, "--force"),
        (&["member", "remove", "1"], 4, "cannot remove itself"),
        (&["member", "show", "a/b"], 1, "cannot be used"),
        (&["agent", "list", "-o", "json"], 0, "[]"),
        (&["events", "-o", "csv"], 0, "time,time_ms,node,kind,subject,text\r\n"),
        (&["events", "--help"], 0, "one object per line"),
        (&["member", "list", "--watch", "soon"], 1, "5s"),
        (&["conquer"], 1, "conquer"),
        (&["query", "SHOW TABLES", "--url", "http://127.0.0.1:1"], 2, "cannot reach a node"),
    ] {
        let output = tokio::process::Command::new(program())
            .args(crate::test_node::command_line(arguments))
            .env("METAFLOW_URL", &node.url)
            .output()
            .await
            .unwrap();
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}
