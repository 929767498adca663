//! The Loki HTTP API, over logs from the receivers. Stages and syntax errors have their own tests.

use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::protocol::{Message, Role},
};

use crate::agents::now;
use crate::receivers::local_agent;
use crate::test_node::{Node, TEST_TIMEOUT};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const CART: [&str; 4] = [
    r#"{"path":"/a","status":200,"took":"100ms"}"#,
    r#"{"path":"/a","status":500,"took":"300ms"}"#,
    r#"{"path":"/b","status":503,"took":"2s"}"#,
    "it's 100%_\\ done\nnext",
];

/// Requests that cover ten minutes from `start`.
struct Client<'a> {
    node: &'a Node,
    start: u64,
}

impl Client<'_> {
    fn request(&self, endpoint: &str, parameters: &[(&str, &str)]) -> reqwest::RequestBuilder {
        let range = [("start", self.start), ("end", self.start + 600)].map(|(name, it)| (name, ns(it, 0)));
        self.node
            .http
            .get(format!("{}/loki/api/v1/{endpoint}", self.node.url))
            .query(parameters)
            .query(&range)
    }

    async fn get(&self, endpoint: &str, parameters: &[(&str, &str)]) -> Value {
        let text = self.request(endpoint, parameters).send().await.unwrap().text().await.unwrap();
        serde_json::from_str(&text).unwrap_or_else(|_| panic!("{endpoint} {parameters:?}: {text}"))
    }

    async fn lines(&self, query: &str, direction: &str, limit: &str) -> Vec<String> {
        let body =
            self.get("query_range", &[("query", query), ("direction", direction), ("limit", limit)]).await;
        texts(&body["data"]["result"])
    }

    /// The labels and value of each series.
    async fn instant(&self, query: &str, seconds: u64) -> Value {
        let body = self.get("query", &[("query", query), ("time", &ns(self.start + seconds, 0))]).await;
        body["data"]["result"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| json!([it["metric"], it["value"][1]]))
            .collect()
    }
}

fn ns(second: u64, nanoseconds: u64) -> String {
    (second * 1_000_000_000 + nanoseconds).to_string()
}

fn texts(streams: &Value) -> Vec<String> {
    let values = streams.as_array().unwrap().iter().flat_map(|stream| stream["values"].as_array().unwrap());
    values.map(|value| value[1].as_str().unwrap().to_owned()).collect()
}

async fn push(node: &Node, stream: Value, values: Value) {
    let body = json!({ "streams": [{ "stream": stream, "values": values }] });
    assert_eq!(node.push("/loki/api/v1/push", body).await.0, 204);
}

/// Opens a tail, with the example key of RFC 6455.
pub(crate) async fn tail(request: reqwest::RequestBuilder) -> WebSocketStream<reqwest::Upgraded> {
    let request = request.header("connection", "Upgrade").header("upgrade", "websocket");
    let request = request.header("sec-websocket-version", "13");
    let response = request.header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==").send().await.unwrap();
    assert_eq!(response.status(), 101);
    assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    WebSocketStream::from_raw_socket(response.upgrade().await.unwrap(), Role::Client, None).await
}

/// The next message that is not a ping.
pub(crate) async fn next(socket: &mut WebSocketStream<reqwest::Upgraded>) -> Message {
    let mut messages = socket.map(Result::unwrap).filter(|message| std::future::ready(!message.is_ping()));
    tokio::time::timeout(TEST_TIMEOUT, messages.next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn logql_finds_counts_and_follows_logs() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let _agent = local_agent(&node, &host).await;
    let client = Client { node: &node, start: now() / 60 * 60 - 1_200 };
    send(&client).await;
    check_lines(&client, &host).await;
    check_metrics(&client, &host).await;
    check_browsing(&client, &host).await;
    check_volumes(&client).await;
    // An open tail does not delay the shutdown.
    let _socket = check_tail(&client).await;
    node.terminate().await;
}

async fn send(&Client { node, start }: &Client<'_>) {
    let cart = (1..).zip(CART).map(|(at, line)| json!([ns(start + 30 * at, 0), line]));
    push(node, json!({ "app": "cart", "instance": "localhost:6379" }), cart.collect()).await;
    // More lines with the same time than a page has.
    let frames = (0..1_200).map(|number| json!([ns(start + 5, 7), format!("n={number}")]));
    push(node, json!({ "app": "stack", "host": "given", "level": "error" }), frames.collect()).await;
    let attribute = |key, value| json!([{ "key": key, "value": { "stringValue": value } }]);
    let record = json!({
        "timeUnixNano": ns(start + 10, 123), "severityNumber": 13, "body": { "stringValue": "a=1" },
        "traceId": TRACE_ID, "attributes": attribute("http.status_code", "402"),
    });
    let resource = json!({ "attributes": attribute("service.name", "billing") });
    let logs =
        json!({ "resourceLogs": [{ "resource": resource, "scopeLogs": [{ "logRecords": [record] }] }] });
    assert_eq!(node.push("/v1/logs", logs).await.0, 200);
    node.expect_rows("SELECT Count(row) FROM logs WHERE body != 'probe'", json!([[1_205]])).await;
}

async fn check_lines(client: &Client<'_>, host: &str) {
    let by_tags =
        format!(r#"{{metaflow_service="redis-server", metaflow_host="{host}", metaflow_tag_team=""}}"#);
    for (query, expected) in [
        (by_tags.as_str(), &CART[..]),
        // The end of a custom tag's name is not a side.
        (r#"{app="cart", metaflow_host_label_rack="7", metaflow_host_label_rack_1=""}"#, &CART[..]),
        // Tags never stand in for labels that were not sent.
        (r#"{app="cart", service="", host=""} | process="""#, &CART[..]),
        (r#"{app=~"c.+"} |= "/a" != "200""#, &CART[1..2]),
        (r#"{app=~"(?i).*AR.*", instance=~`.*:\d+`, host!="given"}"#, &CART[..]),
        (r#"{app=~".*a.*", app!~"s.*k", level!="error"}"#, &CART[..]),
        (r#"{app=~".*ar.*", instance=~".*:80"}"#, &[]),
        (r#"{} |= "'s 100%_\\""#, &CART[3..]),
        (r#"{app="cart"} |= "1_0""#, &[]),
        (r#"{app="cart"} |~ "(?i)DONE\\s" or "/b" !~ "done.next""#, &CART[2..]),
        (
            r#"{app="cart"} | json | status >= 500
                | line_format "{{.took}} {{.metaflow_process}}" |= "s r" | took > 1s"#,
            &["2s redis-server"],
        ),
        (&format!(r#"{{}} | trace_id="{TRACE_ID}""#), &["a=1"]),
        (r#"{} | http_status_code="402" | detected_level="warn""#, &["a=1"]),
        (r#"{host="given"} | logfmt | n > 998 and n < 1002"#, &["n=999", "n=1000", "n=1001"]),
    ] {
        let mut lines = client.lines(query, "forward", "100").await;
        lines.sort_by_key(|line| expected.iter().position(|known| known == line));
        assert_eq!(lines, expected, "{query}");
    }
    let mut frames: Vec<_> = (0..1_200).map(|number| format!("n={number}")).collect();
    assert_eq!(client.lines(r#"{app="stack"}"#, "forward", "5000").await, frames);
    frames.reverse();
    assert_eq!(client.lines(r#"{app="stack"}"#, "backward", "1100").await, frames[..1_100]);

    let request = client.request("query_range", &[("query", r#"{service_name="billing"} | logfmt"#)]);
    let response =
        request.header("x-loki-response-encoding-flags", "categorize-labels").send().await.unwrap();
    let text = response.text().await.unwrap();
    assert!(
        text.contains(r#""resultType":"streams","encodingFlags":["categorize-labels"],"result""#),
        "{text}"
    );
    let metadata = json!({
        "detected_level": "warn", "http_status_code": "402", "severity_number": "13", "trace_id": TRACE_ID,
    });
    let labels = json!({ "structuredMetadata": metadata, "parsed": { "a": "1" } });
    let line = json!([ns(client.start + 10, 123), "a=1", labels]);
    let expected = json!([{ "stream": { "service_name": "billing" }, "values": [line] }]);
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["data"]["result"], expected);
}

async fn check_metrics(client: &Client<'_>, host: &str) {
    let took = r#"{app="cart"} | json | unwrap duration(took) | __error__="" [5m]"#;
    let levels = json!([
        [{ "detected_level": "error", "level": "error" }, "1200"],
        [{ "detected_level": "unknown" }, "4"],
        [{ "detected_level": "warn" }, "1"],
    ]);
    for (query, expected) in [
        ("vector(1)+vector(1)", json!([[{}, "2"]])),
        ("vector(1) / 0", json!([[{}, "NaN"]])),
        ("vector(1) * (-2^2 + (2 > 1))", json!([[{}, "5"]])),
        ("sum by (level, detected_level) (count_over_time({} | drop __error__[5m]))", levels),
        (r#"sum(count_over_time({app="cart"} | json | a!="b" | drop __error__ [5m]))"#, json!([[{}, "4"]])),
        (r#"sum(rate({app="stack"} | logfmt | n >= 600 [5m]))"#, json!([[{}, "2"]])),
        (
            r#"max by (host, metaflow_host) (count_over_time({app="cart"}[5m]))"#,
            json!([[{ "metaflow_host": host }, "4"]]),
        ),
        (
            r#"sum(bytes_over_time({} |= "a=" [5m])) by (http_status_code)"#,
            json!([[{ "http_status_code": "402" }, "3"]]),
        ),
        (&format!("avg_over_time({took}) by (path) > 1"), json!([[{ "path": "/b" }, "2"]])),
        (&format!("quantile_over_time(0.5, {took}) by ()"), json!([[{}, "0.3"]])),
        (r#"absent_over_time({app="none"}[5m])"#, json!([[{ "app": "none" }, "1"]])),
        (
            r#"sum(count_over_time({app="cart"}[1m] offset 1m))
                / sum(count_over_time({app="cart"} | json [5m]))"#,
            json!([[{}, "0.5"]]),
        ),
    ] {
        assert_eq!(client.instant(query, 120).await, expected, "{query}");
    }
    // Ranges include their end but not their start, whether ClickHouse counts or the node does.
    let expected = [(45, "1"), (90, "2"), (135, "2")].map(|(at, count)| json!([client.start + at, count]));
    for stage in ["", r#"| decolorize != "x=""#] {
        let query = format!(r#"sum(count_over_time({{app="cart"}} {stage} [1m]))"#);
        let body = client.get("query_range", &[("query", &query), ("step", "45000ms")]).await;
        assert_eq!(body["data"]["result"], json!([{ "metric": {}, "values": expected }]), "{query}");
    }
    for (query, status, message) in [
        (r#"rate({app="cart"} | json [5m])"#, 422, "pipeline error JSONParserErr"),
        ("{app=}", 400, "1:6: parse error"),
    ] {
        let response = client.request("query_range", &[("query", query)]).send().await.unwrap();
        let (actual, text) = (response.status(), response.text().await.unwrap());
        assert!(actual == status && text.starts_with(message), "{query}: {actual} {text}");
    }
}

async fn check_browsing(client: &Client<'_>, host: &str) {
    let cart = [("query", r#"{app="cart"}"#)];
    let labels = client.get("labels", &cart).await["data"].take();
    let has = |name| labels.as_array().unwrap().contains(&json!(name));
    assert!(has("instance") && has("metaflow_pod") && !has("level"), "{labels}");
    assert_eq!(client.get("label/app/values", &[]).await["data"], json!(["cart", "stack"]));
    assert_eq!(client.get("label/metaflow_host/values", &cart).await["data"], json!([host]));
    let series = client.get("series", &[("match[]", r#"{app="", service_name!=""}"#)]).await;
    assert_eq!(series["data"], json!([{ "service_name": "billing" }]));
    let bytes = CART.concat().len();
    let stats = json!({ "streams": 1, "chunks": 0, "bytes": bytes, "entries": 4 });
    assert_eq!(client.get("index/stats", &cart).await, stats);
    let volume = client.get("index/volume", &cart).await["data"]["result"][0].take();
    assert_eq!(
        (&volume["metric"], &volume["value"][1]),
        (&json!({ "app": "cart" }), &json!(bytes.to_string()))
    );
    let labels = client.get("detected_labels", &[]).await;
    assert_eq!(labels["detectedLabels"][0], json!({ "label": "app", "cardinality": 2 }));
    let took = json!({ "label": "took", "type": "duration", "cardinality": 3, "parsers": ["json"] });
    assert_eq!(client.get("detected_fields", &cart).await["fields"][3], took);
    assert_eq!(client.get("detected_field/path/values", &cart).await, json!({ "values": ["/a", "/b"] }));
    assert_eq!(client.node.page("/loki/loki/api/v1/label/app/values").await.body["data"][0], "cart");
}

/// Each line's size tells where it was counted.
async fn check_volumes(client: &Client<'_>) {
    let (start, sized) = (client.start, ("query", r#"{size="known"}"#));
    let lines = [(0, 1), (250, 10), (599, 100), (600, 1_000)];
    let values = lines.map(|(second, bytes)| json!([ns(start + second, 0), "x".repeat(bytes)]));
    push(client.node, json!({ "size": "known" }), json!(values)).await;
    client.node.expect_rows("SELECT Count(row) FROM logs WHERE body LIKE 'x%'", json!([[4]])).await;
    let total = client.get("index/volume", &[sized]).await;
    assert_eq!(total["data"]["result"][0]["value"][1], "111", "{total}");
    let filtered = client.get("index/volume", &[("query", r#"{size="known"} |= "xx""#)]).await;
    assert_eq!(filtered["data"]["result"][0]["value"][1], "110", "{filtered}");
    let by_absent = client.get("index/volume", &[sized, ("targetLabels", "team")]).await;
    assert_eq!(by_absent["data"]["result"], json!([]), "{by_absent}");
    let steps = client.get("index/volume_range", &[sized, ("step", "250")]).await;
    let expected = json!([[start + 250, "1"], [start + 500, "10"], [start + 600, "100"]]);
    assert_eq!(steps["data"]["result"][0]["values"], expected, "{steps}");
}

async fn check_tail(client: &Client<'_>) -> impl Sized + use<> {
    let mut socket =
        tail(client.request("tail", &[("query", r#"{app="cart"} != "skip""#), ("limit", "2")])).await;
    let mut lines = async || {
        let message: Value = serde_json::from_str(next(&mut socket).await.to_text().unwrap()).unwrap();
        texts(&message["streams"])
    };
    assert_eq!(lines().await, CART[2..]);
    // Each appears once, even though it is older than what was shown.
    for (line, second) in [("late", client.start + 1), ("later", client.start - 86_400)] {
        let values = json!([[ns(second, 0), line], [ns(second, 0), "skip"]]);
        push(client.node, json!({ "app": "cart" }), values).await;
        assert_eq!(lines().await, [line]);
    }
    let burst = (0..5_007).map(|number| json!([ns(client.start + 2, number * 300), "burst"]));
    push(client.node, json!({ "app": "cart" }), burst.collect()).await;
    let message: Value = serde_json::from_str(next(&mut socket).await.to_text().unwrap()).unwrap();
    assert_eq!(texts(&message["streams"]).len(), 5_000);
    assert_eq!(message["warnings"][0], "skipped 7 lines that arrived too fast: narrow the query");
    socket
}
