//! One token uses up its share of each pool. It is refused and named, and another token is served.

use std::path::Path;

use metaflow_testkit::{eventually, until};
use reqwest::RequestBuilder;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinSet};

use crate::{agents::now, secure::token, test_node::Node};

const PUSH: &str = "/loki/api/v1/push";

struct Shared {
    node: Node,
    greedy: String,
    modest: String,
    /// Sends requests without rows.
    idle: String,
}

impl Shared {
    async fn start(dir: &Path, settings: &str) -> Self {
        let tokens = dir.join("tokens.toml");
        let (greedy, modest) =
            (token(&tokens, "greedy", "admin").await, token(&tokens, "modest", "admin").await);
        Self {
            idle: token(&tokens, "idle", "ingest").await,
            node: Node::start_with(dir, &format!("http.tokens_file = {tokens:?}\n{settings}")).await,
            greedy,
            modest,
        }
    }

    fn post(&self, token: &str, path: &str) -> RequestBuilder {
        self.node.http.post(format!("{}{path}", self.node.url)).bearer_auth(token)
    }

    fn sql(&self, token: &str, sql: &str) -> RequestBuilder {
        self.post(token, "/v1/query/").form(&[("sql", sql)])
    }

    async fn push(
        &self,
        token: &str,
        services: impl IntoIterator<Item = String>,
        line: &str,
    ) -> (u16, String) {
        let time = format!("{}000000000", now());
        let stream = |name| json!({ "stream": { "service_name": name }, "values": [[time, line]] });
        let streams: Vec<_> = services.into_iter().map(stream).collect();
        send(self.post(token, PUSH).json(&json!({ "streams": streams }))).await
    }

    async fn ctl(&self, line: &str) -> String {
        let mut command = tokio::process::Command::new(crate::test_node::program());
        command.args(line.split(' ')).env("METAFLOW_URL", &self.node.url).env("METAFLOW_TOKEN", &self.modest);
        let output = command.output().await.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    async fn expect_blamed(&self, parts: &[&str]) {
        let report = self.ctl("doctor").await;
        assert!(
            parts.iter().all(|part| report.contains(part)) && !report.contains("token:modest ("),
            "{report}"
        );
    }
}

async fn send(request: RequestBuilder) -> (u16, String) {
    let response = request.send().await.unwrap();
    assert!(response.status() != 429 || response.headers().contains_key("retry-after"), "{response:?}");
    (response.status().as_u16(), response.text().await.unwrap())
}

#[tokio::test]
async fn a_reader_leaves_slots_to_others_and_its_queries_can_be_killed() {
    let dir = tempfile::tempdir().unwrap();
    let it = Shared::start(dir.path(), "[query]\nrunning_max = 2\nwaiting_max = 1\ntimeout = '5m'").await;
    let promql = |token, query: &str| it.post(token, "/prometheus/api/v1/query").form(&[("query", query)]);
    it.node.process.signal_engine(Signal::STOP).unwrap();
    let mut greedy: JoinSet<_> =
        (0..3).map(|number| send(promql(&it.greedy, &format!("metric_{number}")))).collect();
    assert_eq!(greedy.join_next().await.unwrap().unwrap().0, 429, "one runs, and one waits");
    assert_eq!(send(promql(&it.modest, "1 + 1")).await.0, 200);

    let list: Vec<Value> = serde_json::from_str(&it.ctl("ctl query list -o json").await).unwrap();
    let list: Vec<_> = list.iter().filter(|query| query["who"] == "token:greedy").collect();
    assert!(list.len() == 2 && list[0]["query"].as_str().unwrap().starts_with("metric_"), "{list:?}");
    for query in list {
        it.ctl(&format!("ctl query kill {}", query["id"].as_str().unwrap())).await;
        let (_, text) = greedy.join_next().await.unwrap().unwrap();
        assert!(text.contains("killed"), "{text}");
    }
    assert!(it.ctl("ctl query kill 1-99999").await.contains("no query"));
    it.node.process.signal_engine(Signal::CONT).unwrap();
    until("the work to end", async || !it.ctl("ctl query list").await.contains("greedy")).await;
    it.expect_blamed(&["token:greedy (queries)"]).await;

    for sql in [
        "WITH leftPad('', 999999, 'a') AS a SELECT length(a)",
        "WITH replaceAll(leftPad('', 999, 'a'), 'a', leftPad('', 999, 'a')) AS a \
         SELECT positionCaseInsensitive(concat(a, a), concat(a, 'b'))",
    ] {
        let (status, text) = send(it.sql(&it.greedy, sql)).await;
        assert!(status == 400 && text.contains("limited to 1024 bytes"), "{text}");
    }
    let (_, text) = send(it.sql(&it.greedy, "SELECT position('abc', lower('C')) + JSONLength('[0]')")).await;
    assert!(text.contains("[[4]]"), "{text}");
    let (status, text) =
        send(promql(&it.greedy, &format!("m{{{}}}", r#"a=~"a{7999}","#.repeat(4_000)))).await;
    assert!(status == 400 && text.contains("too large in total"), "{text}");
}

/// Server spans of one service, each with an endpoint of its own.
fn spans(service: &str, count: usize) -> Value {
    let time = format!("{}000000000", now());
    let span = |number| {
        json!({
            "traceId": format!("{:016x}{number:016x}", service.len()), "spanId": format!("{number:016x}"),
            "name": format!("{service} {number}"), "kind": 2,
            "startTimeUnixNano": time, "endTimeUnixNano": time,
        })
    };
    let resource = json!({ "attributes": [{ "key": "service.name", "value": { "stringValue": service } }] });
    let spans = Vec::from_iter((1..=count).map(span));
    json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] })
}

#[tokio::test]
async fn a_sender_leaves_names_series_and_memory_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let it = Shared::start(dir.path(), "memory.budget = '256MiB'\nreceivers.sender_series_max = 2").await;
    let expect = async |sql: &str, rows: serde_json::Value| {
        eventually(sql, async || {
            let (_, text) = send(it.sql(&it.modest, sql)).await;
            let response: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
            if response["result"]["values"] == rows { Ok(()) } else { Err(text) }
        })
        .await;
    };
    assert_eq!(it.push(&it.greedy, (0..1_100).map(|number| format!("s{number}")), "a").await.0, 204);
    expect("SELECT count(*), UniqExact(auto_service) FROM logs", json!([[1100, 1100]])).await;
    let (status, text) = send(it.post(&it.greedy, "/v1/traces").json(&spans("scanned", 1_010))).await;
    assert!(status == 200 && text.contains("scanned") && text.contains("the limit is 1000"), "{text}");
    assert_eq!(send(it.post(&it.greedy, "/v1/traces").json(&spans("cart", 10))).await, (200, "{}".into()));
    let others = "SELECT auto_service, count(*) FROM l7_flow_log WHERE endpoint = '(other)' GROUP BY 1";
    expect(others, json!([["scanned", 10]])).await;
    assert_eq!(it.push(&it.modest, ["shop".to_owned()], "b").await.0, 204);
    expect("SELECT auto_service, agent FROM logs WHERE body = 'b'", json!([["shop", "node-1/token:modest"]]))
        .await;

    assert_eq!(send(it.post(&it.greedy, "/write").body("m a=1,b=2")).await.0, 204);
    let elsewhere = it.node.process.http_builder().unwrap().local_address(Some([127, 0, 0, 2].into()));
    let request = elsewhere.build().unwrap().post(format!("{}/write", it.node.url)).bearer_auth(&it.greedy);
    assert!(send(request.body("m c=3")).await.1.contains("token:greedy is at its limit"));
    assert_eq!(send(it.post(&it.modest, "/write").body("n a=1")).await.0, 204);

    // Together, these are twice the memory for bodies.
    let (mut unfinished, line) = (vec![], "x".repeat(200_000));
    for _ in 0..80 {
        let mut stream = TcpStream::connect(it.node.url.trim_start_matches("http://")).await.unwrap();
        let head =
            format!("Host: localhost\r\nAuthorization: Bearer {}\r\nContent-Length: 200001", it.greedy);
        stream.write_all(format!("POST {PUSH} HTTP/1.1\r\n{head}\r\n\r\n{line}").as_bytes()).await.ok();
        unfinished.push(stream);
    }
    until("a refusal", async || it.ctl("doctor").await.contains("token:greedy (memory for requests")).await;
    assert_eq!(it.push(&it.modest, vec!["shop".to_owned(); 5], &line).await.0, 204);
    it.expect_blamed(&["data sent to node-1/token:greedy", "rejected from token:greedy"]).await;
}

#[tokio::test]
async fn a_sender_over_its_rate_is_told_to_retry_even_if_its_rows_are_empty() {
    let dir = tempfile::tempdir().unwrap();
    let it = Shared::start(dir.path(), "receivers.sender_rate_max = '1KiB'").await;
    let shop = |lines| vec!["shop".to_owned(); lines];
    let empty = json!({ "resourceLogs": [{ "scopeLogs": [{ "logRecords": vec![json!({}); 10_000] }] }] });
    assert_eq!(send(it.post(&it.greedy, "/v1/logs").json(&empty)).await.0, 200);
    assert_eq!(it.push(&it.greedy, shop(1), "a").await.0, 429);
    assert_eq!(send(it.post(&it.greedy, "/api/v1/write")).await.0, 503, "Prometheus does not retry a 429");
    assert_eq!(it.push(&it.modest, shop(1), "a").await.0, 204);
    it.expect_blamed(&["token:greedy (bytes per second"]).await;
    let comments = || send(it.post(&it.idle, "/write").body("#\n".repeat(1_000_000)));
    assert_eq!([comments().await.0, comments().await.0], [204, 429]);
}
