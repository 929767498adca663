//! The Tempo HTTP API, over application spans and observed requests. The language has its own tests.

use metaflow_schema::tables::L7_FLOW_LOG;
use prost::Message;
use serde_json::{Value, json};

use crate::agents::now;
use crate::profile::batch;
use crate::receivers::local_agent;
use crate::test_node::{Node, acks_until, covers};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT_SPAN: &str = "00000000000000b2";

/// A time range two days ago.
struct Client<'a> {
    node: &'a Node,
    second: u64,
}

/// What Grafana needs of `TraceByIDResponse`.
#[derive(Clone, PartialEq, Message)]
struct Found {
    #[prost(bytes = "vec", tag = "1")]
    trace: Vec<u8>,
    #[prost(int32, tag = "3")]
    status: i32,
}

impl Client<'_> {
    async fn get(&self, endpoint: &str, parameters: &[(&str, &str)]) -> Value {
        let request = self.node.http.get(format!("{}/tempo/api/{endpoint}", self.node.url)).query(parameters);
        let request = request.query(&[("start", self.second - 10), ("end", self.second + 3_600)]);
        let text = request.send().await.unwrap().text().await.unwrap();
        serde_json::from_str(&text).unwrap_or_else(|_| panic!("{endpoint} {parameters:?}: {text}"))
    }

    /// Each trace as its root's name and the names of its matching spans.
    async fn search(&self, query: &str) -> Vec<String> {
        let body = self.get("search", &[("q", query), ("spss", "10")]).await;
        let describe = |trace: &Value| {
            let names: Vec<_> =
                items(&trace["spanSets"][0]["spans"]).map(|span| text(&span["name"])).collect();
            format!("{}: {}", text(&trace["rootTraceName"]), names.join(", "))
        };
        items(&body["traces"]).map(describe).collect()
    }

    /// The spans of a trace in time order, found without a time range.
    async fn trace(&self, id: &str) -> Vec<Value> {
        let response = self.node.page(&format!("/tempo/api/v2/traces/{id}")).await;
        let batches = items(&response.body["trace"]["resourceSpans"]);
        let mut spans: Vec<_> =
            batches.flat_map(|batch| items(&batch["scopeSpans"][0]["spans"])).cloned().collect();
        spans.sort_by_key(|span| text(&span["startTimeUnixNano"]).to_owned());
        spans
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().unwrap_or_else(|| panic!("{array} is not an array")).iter()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn attributes(pairs: &[(&str, &str)]) -> Value {
    let kind = |value: &str| if value.parse::<i64>().is_ok() { "intValue" } else { "stringValue" };
    pairs.iter().map(|(key, value)| json!({ "key": key, "value": { kind(value): value } })).collect()
}

#[tokio::test]
async fn traceql_finds_application_spans_and_observed_requests() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let _agent = local_agent(&node, &host).await;
    let client = Client { node: &node, second: now() - 2 * 86_400 };
    send_spans(&client, &host).await;
    send_requests(&client).await;
    node.expect_rows("SELECT Count(row) FROM l7_flow_log WHERE duplicate >= 0", json!([[6]])).await;
    node.expect_rows("SELECT Count(row) FROM spans", json!([[2]])).await;
    check_search(&client, &host).await;
    check_traces(&client).await;
    check_tags(&client).await;
    check_metrics(&client).await;
    node.terminate().await;
}

/// `checkout` calls `charge`, which fails.
async fn send_spans(&Client { node, second }: &Client<'_>, host: &str) {
    let time = |ms: u64| (second * 1_000_000_000 + ms * 1_000_000).to_string();
    let spans = json!([
        {
            "traceId": TRACE_ID, "spanId": "00000000000000a1", "name": "checkout", "kind": 2,
            "startTimeUnixNano": time(0), "endTimeUnixNano": time(300),
            "attributes": attributes(&[("items", "12"), ("Env", "test"), ("http.status_code", "404")]),
        },
        {
            "traceId": TRACE_ID, "spanId": CLIENT_SPAN, "parentSpanId": "00000000000000a1", "name": "charge",
            "kind": 3, "startTimeUnixNano": time(10), "endTimeUnixNano": time(200), "status": { "code": 2 },
            "events": [{ "name": "retry", "timeUnixNano": time(50) }],
        },
    ]);
    let resource =
        attributes(&[("service.name", "cart"), ("host.name", host), ("process.pid", "77"), ("Env", "prod")]);
    let spans = json!([{ "resource": { "attributes": resource }, "scopeSpans": [{ "spans": spans }] }]);
    assert_eq!(node.push("/v1/traces", json!({ "resourceSpans": spans })).await.0, 200);
}

/// The request of `charge`; then, without a trace ID, `/home`, which calls `/stock`; then `/idle`.
async fn send_requests(&Client { node, second }: &Client<'_>) {
    let (agent_id, sender, mut acks) = node.ingest("observer").await;
    let times = |ms: [u64; 5]| ms.map(|ms| second * 1_000_000 + ms * 1_000).to_vec();
    let cells = [
        ("start_time", times([20, 1_000, 1_010, 1_011, 2_000])),
        ("time", times([190, 1_100, 1_050, 1_049, 2_001])),
        ("observation_point", vec![3, 4, 3, 4, 4]),
        ("signal_source", vec![3; 5]),
        ("l7_protocol", vec![20; 5]),
        ("l7_type", vec![2; 5]),
        ("request_type_id", vec![1; 5]),
        ("endpoint_id", vec![2, 3, 4, 4, 5]),
        ("response_code", [200, 200, 503, 503, 200].map(|code| 2 * code).into()),
        ("response_status", vec![0, 0, 3, 3, 0]),
        ("req_tcp_seq", vec![10, 20, 30, 30, 40]),
        ("resp_tcp_seq", vec![11, 21, 31, 31, 41]),
        ("syscall_trace_id_request", vec![0, 7, 7, 0, 0]),
        ("trace_id", vec![6, 0, 0, 0, 0]),
        ("span_id", vec![7, 0, 0, 0, 0]),
    ];
    let texts = ["GET", "/pay", "/home", "/stock", "/idle", TRACE_ID, CLIENT_SPAN];
    let batch = batch(agent_id, 1, &L7_FLOW_LOG, &texts, cells);
    let seq = batch.seq;
    sender.send(batch).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq)).await;
}

async fn check_search(client: &Client<'_>, host: &str) {
    let by_tags =
        format!(r#"{{ .metaflow.service = "redis-server" && .metaflow.host = "{host}" && .host = nil }}"#);
    let stock = "GET /stock: GET /stock, GET /stock";
    for (query, expected) in [
        (
            "{}",
            &["GET /idle: GET /idle", "GET /home: GET /home", stock, "checkout: checkout, charge, GET /pay"]
                [..],
        ),
        (r#"{resource.service.name="cart" && name=~"ch.*e"}"#, &["checkout: charge"]),
        (&by_tags, &["checkout: checkout, charge"]),
        (
            "{ span.items > 9 && span.items != 13 && duration >= 300ms && kind = server }",
            &["checkout: checkout"],
        ),
        ("{ status = error && kind = client }", &["GET /stock: GET /stock", "checkout: charge"]),
        (r#"{ .http.response.status_code >= 500 && .network.protocol.name = "HTTP" }"#, &[stock]),
        (r#"{ name = "/idle" || name = "GET /pay" }"#, &["GET /idle: GET /idle", "checkout: GET /pay"]),
        (r#"{ name = "checkout" } >> { status = unset }"#, &["checkout: GET /pay"]),
        (r#"{ name = "GET /home" } >> { status = error && kind = server }"#, &["GET /home: GET /stock"]),
        ("{ nestedSetParent < 0 && traceDuration > 50ms }", &["GET /home: GET /home", "checkout: checkout"]),
        (r#"{ resource.Env = "prod" && span.Env = "test" }"#, &["checkout: checkout"]),
        (r#"{ .Env = "prod" }"#, &["checkout: charge"]),
        (r#"{ resource.Env = "test" || span.Env = "prod" || .env != nil || status = ok }"#, &[]),
        ("{ span.http.status_code = 404 && status = unset }", &["checkout: checkout"]),
        (r#"{ event:name = "retry" && event:timeSinceStart = 40ms }"#, &["checkout: charge"]),
        (r#"{ .items = "12" || .server.address = "db" || .server.port = "x" }"#, &[]),
        ("{ .items * 25ms = duration }", &["checkout: checkout"]),
        // What an agent observes changes neither the size nor the leaves of an application's trace.
        (r#"{ rootName = "checkout" } | count() = 2"#, &["checkout: checkout, charge"]),
        (
            r#"{ rootName = "GET /home" && traceDuration > 1ms && nestedSetParent < 0 }"#,
            &["GET /home: GET /home"],
        ),
        (r#"{} !< { name = "charge" }"#, &["checkout: charge"]),
        (r#"{ kind = client && status = unset } !< { name = "charge" }"#, &["checkout: charge"]),
        (
            r#"{ .metaflow.host.label.rack = "7" && .metaflow.host.label.rack_1 = nil }"#,
            &["checkout: checkout, charge"],
        ),
        ("{} | count() < 2", &["GET /idle: GET /idle"]),
    ] {
        assert_eq!(client.search(query).await, expected, "{query}");
    }
    // Grafana rejects any other field.
    let start = format!("{}000000000", client.second);
    let span = json!({
        "spanID": "00000000000000a1", "name": "checkout", "startTimeUnixNano": start,
        "durationNanos": "300000000", "attributes": attributes(&[("service.name", "cart"), ("items", "12")]),
    });
    let trace = json!({
        "traceID": TRACE_ID, "rootServiceName": "cart", "rootTraceName": "checkout",
        "startTimeUnixNano": start, "durationMs": 300, "spanSets": [{ "spans": [span], "matched": 2 }],
    });
    let metrics = json!({ "inspectedTraces": 1, "completedJobs": 1, "totalJobs": 1 });
    let query = [("q", r#"{ .service.name = "cart" } | select(.items)"#), ("spss", "1"), ("limit", "1")];
    assert_eq!(client.get("search", &query).await, json!({ "traces": [trace], "metrics": metrics }));
    // Other traces are not even loaded, or a busy service would hide all others.
    let by_root = [("q", r#"{ rootServiceName = "cart" && traceDuration > 1ms }"#)];
    let found = client.get("search", &by_root).await;
    assert_eq!((&found["traces"][0]["traceID"], &found["metrics"]), (&json!(TRACE_ID), &metrics));
}

async fn check_traces(client: &Client<'_>) {
    let is_chain =
        |spans: &[Value]| spans.windows(2).all(|pair| pair[1]["parentSpanId"] == pair[0]["spanId"]);
    let spans = client.trace(TRACE_ID.trim_start_matches('0')).await;
    assert_eq!(Vec::from_iter(spans.iter().map(|span| &span["name"])), ["checkout", "charge", "GET /pay"]);
    assert!(
        is_chain(&spans) && spans[1]["spanId"] == CLIENT_SPAN && spans[0]["traceId"] == TRACE_ID,
        "{spans:?}"
    );
    assert_eq!((&spans[1]["events"][0]["name"], &spans[1]["status"]["code"]), (&json!("retry"), &json!(2)));

    let found = client.get("search", &[("q", r#"{ name = "GET /stock" && kind = server }"#)]).await["traces"]
        [0]
    .take();
    let spans = client.trace(text(&found["traceID"])).await;
    assert_eq!(
        Vec::from_iter(spans.iter().map(|span| &span["name"])),
        ["GET /home", "GET /stock", "GET /stock"]
    );
    assert!(is_chain(&spans) && spans[0]["traceId"] == found["traceID"], "{spans:?}");
    assert_eq!(spans[2]["spanId"], found["spanSets"][0]["spans"][0]["spanID"]);
    // The UI, the CLI and MCP use this endpoint, with their own time range.
    for id in [text(&found["traceID"]), TRACE_ID] {
        let (_, body) = client.node.push("/v1/stats/querier/L7FlowTracing", json!({ "_id": id })).await;
        assert_eq!(items(&body.parse::<Value>().unwrap()["DATA"]["tracing"]).count(), 3, "{id}");
    }

    let get = async |path: &str| {
        let request = client.node.http.get(format!("{}/tempo/api/{path}", client.node.url));
        request.header("accept", "application/protobuf").send().await.unwrap()
    };
    let found = Found::decode(get(&format!("v2/traces/{TRACE_ID}")).await.bytes().await.unwrap()).unwrap();
    let trace = get(&format!("traces/{TRACE_ID}")).await.bytes().await.unwrap();
    assert_eq!(found, Found { trace: trace.into(), status: 0 });
    for (path, status) in [("echo", 200), ("v2/traces/abc", 404), ("traces/x", 400), ("search?q={", 400)] {
        assert_eq!(get(path).await.status(), status, "{path}");
    }
}

async fn check_tags(client: &Client<'_>) {
    let scopes = client.get("v2/search/tags", &[("limit", "5000")]).await["scopes"].take();
    for (at, name, tag) in [(0, "resource", "process.pid"), (1, "span", "items"), (2, "intrinsic", "status")]
    {
        assert!(scopes[at]["name"] == name && items(&scopes[at]["tags"]).any(|it| it == tag), "{scopes}");
    }
    for (tag, query, kind, expected) in [
        ("name", "{ status = error }", "string", &["GET /stock", "charge"][..]),
        ("resource.service.name", "{ .items = 12 }", "string", &["cart"]),
        ("span.http.response.status_code", "{ name = ", "int", &["200", "503"]),
        ("status", "{}", "keyword", &["error", "ok", "unset"]),
    ] {
        let values: Vec<_> = expected.iter().map(|value| json!({ "type": kind, "value": value })).collect();
        let body = client.get(&format!("v2/search/tag/{tag}/values"), &[("q", query)]).await;
        assert_eq!(body, json!({ "tagValues": values }), "{tag}");
    }
    let query = "{} | select(.metaflow.pod_ns, .k8s.pod.name, .client.address, .peer.service, .url.path, \
                 duration, .metaflow.k8s.label.app, .metaflow.sampled_out, statusMessage, span:id, trace:id)";
    assert_eq!(client.search(query).await.len(), 4);
}

async fn check_metrics(client: &Client<'_>) {
    for (query, label, value) in [
        ("{} | count_over_time()", ("__name__", "count_over_time"), 2.0),
        ("{ .items > 1 } | sum_over_time(.items) by (span.items)", ("span.items", "12"), 12.0),
        ("{} | max_over_time(duration) by (name) | bottomk(1)", ("name", "charge"), 0.19),
        ("({} > {} | rate() by (status)) / ({} | rate())", ("status", "error"), 0.5),
    ] {
        let body = client.get("metrics/query", &[("q", query)]).await;
        assert_eq!(body["series"], json!([{ "labels": attributes(&[label]), "value": value }]), "{query}");
    }
    let body = client
        .get("metrics/query_range", &[("q", "{} | quantile_over_time(duration, 1)"), ("step", "1s")])
        .await;
    let sample = |second: u64, value| json!({ "timestampMs": format!("{second}000"), "value": value });
    assert_eq!(
        body["series"][0]["samples"],
        json!([sample(client.second, 0.3), sample(client.second + 1, 0.19)])
    );
}

impl Client<'_> {
    /// A server span. Times are seconds in the client's range.
    fn span(&self, trace_id: &str, [id, parent]: [u64; 2], name: &str, [start, end]: [u64; 2]) -> Value {
        let time = |second| format!("{}000000000", self.second + second);
        json!({
            "traceId": format!("{trace_id:0>32}"), "spanId": format!("{id:016x}"), "name": name, "kind": 2,
            "parentSpanId": format!("{parent:016x}"), "startTimeUnixNano": time(start),
            "endTimeUnixNano": time(end),
        })
    }

    async fn push(&self, spans: Vec<Value>) {
        let resource = json!({ "attributes": attributes(&[("service.name", "cart")]) });
        let body = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] });
        assert_eq!(self.node.push("/v1/traces", body).await.0, 200);
    }

    /// Sends served requests, each with an endpoint, a trace ID, a span ID, a stream and a start in seconds.
    /// Those with the same start are in one TLS record.
    async fn observe(&self, requests: &[(&str, &str, &str, u64, u64)]) {
        let (agent_id, sender, mut acks) = self.node.ingest("observer").await;
        let texts = Vec::from_iter(requests.iter().flat_map(|it| [it.0, it.1, it.2]));
        let (count, starts) = (requests.len(), requests.iter().map(|it| self.second + it.4));
        let text = |offset| (0..count as u64).map(|at| 3 * at + offset).collect();
        let cells = [
            ("start_time", starts.clone().map(|second| second * 1_000_000 + 1_000).collect()),
            ("time", starts.map(|second| second * 1_000_000 + 9_000).collect()),
            ("observation_point", vec![4; count]),
            ("signal_source", vec![3; count]),
            ("l7_protocol", vec![20; count]),
            ("l7_type", vec![2; count]),
            ("req_tcp_seq", requests.iter().map(|it| 100 + it.4).collect()),
            ("resp_tcp_seq", requests.iter().map(|it| 200 + it.4).collect()),
            ("request_id", requests.iter().map(|it| it.3).collect()),
            ("endpoint_id", text(1)),
            ("trace_id", text(2)),
            ("span_id", text(3)),
        ];
        let batch = batch(agent_id, 1, &L7_FLOW_LOG, &texts, cells);
        let seq = batch.seq;
        sender.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, seq)).await;
    }

    /// The endpoints in the trace that the UI opens for a row.
    async fn trace_of_row(&self, endpoint: &str) -> Value {
        let sql = format!("SELECT _id FROM l7_flow_log WHERE endpoint = '{endpoint}' AND time > 0");
        let id = json!({ "_id": self.node.sql("", &sql).await.rows()[0][0] });
        let (_, body) = self.node.push("/v1/stats/querier/L7FlowTracing", id).await;
        items(&body.parse::<Value>().unwrap()["DATA"]["tracing"]).map(|it| it["endpoint"].clone()).collect()
    }
}

#[tokio::test]
async fn a_trace_is_the_same_wherever_it_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let client = Client { node: &node, second: now() - 600 };
    let [long, queued, first, second] = ["a", "b", "c", "d"].map(|digit| digit.repeat(32));
    // As in a 64-bit header of Zipkin or Jaeger.
    let short = "80f198ee56343ba8";
    client
        .push(vec![
            client.span(&long, [1, 0], "root", [0, 30]),
            client.span(&long, [2, 1], "early", [1, 2]),
            client.span(&long, [3, 1], "late", [28, 29]),
            client.span(short, [0xf4, 0], "padded", [40, 41]),
            client.span(&first, [5, 0], "one", [50, 51]),
            client.span(&second, [6, 0], "three", [50, 51]),
        ])
        .await;
    client
        .observe(&[
            ("/short", short, "f4", 0, 40),
            ("/one", &first, "0000000000000005", 1, 50),
            ("/three", &second, "0000000000000006", 3, 50),
            ("/put", &queued, "0000000000000007", 0, 60),
            ("/take", &queued, "0000000000000008", 0, 62),
        ])
        .await;
    node.expect_rows("SELECT Count(row) FROM spans WHERE time > 0", json!([[6]])).await;
    node.expect_rows("SELECT Count(row) FROM l7_flow_log WHERE time > 0", json!([[11]])).await;
    let names = async |id| Value::from_iter(client.trace(id).await.iter().map(|it| it["name"].clone()));
    let found = json!({
        "from a late row": client.trace_of_row("late").await,
        "from a short ID": [client.trace_of_row("/short").await, names(short).await],
        "searched by a short ID": client.search(r#"{ name = "padded" } > { name = "/short" }"#).await,
        "from a stream": [client.trace_of_row("/one").await, client.trace_of_row("/three").await],
        "unlinked": client.search(r#"{ name = "/put" } && { name = "/take" }"#).await,
    });
    let expected = json!({
        "from a late row": ["root", "early", "late"],
        "from a short ID": [["padded", "/short"], ["padded", "/short"]],
        "searched by a short ID": ["padded: /short"],
        "from a stream": [["one", "/one"], ["three", "/three"]],
        "unlinked": ["/put: /put, /take"],
    });
    assert_eq!(found, expected);
}

#[tokio::test]
async fn every_endpoint_says_that_a_trace_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let client = Client { node: &node, second: now() - 60 };
    let span = |id| {
        let mut span = client.span(TRACE_ID, [id, id.min(2) - 1], "step", [0, 1]);
        span["kind"] = 1.into();
        span
    };
    client.push((1..=10_001).map(span).collect()).await;
    node.expect_rows("SELECT Count(row) FROM spans", json!([[10_001]])).await;
    for path in ["tempo/api/traces", "api/traces"] {
        let request = node.http.get(format!("{}/{path}/{TRACE_ID}", node.url));
        let response = request.header("accept", "application/protobuf").send().await.unwrap();
        let notes = format!("{:?}", Vec::from_iter(response.headers().get_all("metaflow-note")));
        assert!(notes.contains("exceeds the limits"), "{path}: {response:?}");
    }
}
