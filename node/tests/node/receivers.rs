//! Third-party telemetry, from a sender's request to queries. The decoders have their own tests.

use std::process::Stdio;

use metaflow_schema::tables::telemetry::STALE_MARKER_BITS;
use metaflow_testkit::{Store, until};
use metaflow_wire::{
    Hello, InventoryUpdate, Listener, PROTOCOL_VERSION, Process, SyncRequest, seq, sync_request::Body,
};
use prost::Message;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio_stream::StreamExt as _;
use tonic::{Code, codegen::http::uri::PathAndQuery, transport::Endpoint};

use crate::agents::now;
use crate::secure::token;
use crate::test_node::{Node, TEST_TIMEOUT, acks_until, covers, program, requests};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const OTLP_LOGS: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

/// A length-delimited protobuf field.
fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut out);
    out
}

/// Sends one series by remote write, with samples as Unix seconds and the bits of their values.
pub(crate) async fn remote_write(node: &Node, labels: &[(&str, &str)], samples: &[(u64, u64)]) -> u16 {
    write_encoded(node, &encode_series(labels, samples)).await
}

/// A remote write request with one series. Several can be concatenated.
pub(crate) fn encode_series(labels: &[(&str, &str)], samples: &[(u64, u64)]) -> Vec<u8> {
    let labels = labels.iter().map(|(name, value)| field(1, [field(1, name), field(2, value)].concat()));
    let samples = samples.iter().map(|(second, bits)| {
        let mut sample = [&[9][..], &bits.to_le_bytes()].concat();
        prost::encoding::uint64::encode(2, &(second * 1_000), &mut sample);
        field(2, sample)
    });
    field(1, labels.chain(samples).collect::<Vec<_>>().concat())
}

pub(crate) async fn write_encoded(node: &Node, message: &[u8]) -> u16 {
    // A Snappy block with one literal.
    let mut body = Vec::new();
    prost::encoding::encode_varint(message.len() as u64, &mut body);
    body.extend([&[63 << 2][..], &(message.len() as u32 - 1).to_le_bytes(), message].concat());
    let request = node.http.post(format!("{}/api/v1/write", node.url)).header("content-encoding", "snappy");
    request
        .header("content-type", "application/x-protobuf")
        .body(body)
        .send()
        .await
        .unwrap()
        .status()
        .as_u16()
}

/// A protobuf message with only this field.
#[derive(Clone, PartialEq, Message)]
struct FirstField {
    #[prost(bytes = "vec", tag = "1")]
    content: Vec<u8>,
}

/// Calls a gRPC method with these messages, and returns the first field of the response.
async fn call(node: &Node, path: &'static str, token: &str, messages: Vec<Vec<u8>>) -> Result<Vec<u8>, Code> {
    let channel = Endpoint::from_shared(node.grpc.clone()).unwrap().connect().await.unwrap();
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let messages = messages.into_iter().map(|content| FirstField { content });
    let mut request = tonic::Request::new(tokio_stream::iter(messages));
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    let codec = tonic_prost::ProstCodec::<FirstField, FirstField>::default();
    let response = client.client_streaming(request, PathAndQuery::from_static(path), codec).await;
    response.map(|response| response.into_inner().content).map_err(|status| status.code())
}

/// OTLP's `ResourceLogs` with one record, which has no time.
fn resource_logs(body: &str) -> Vec<u8> {
    field(2, field(2, field(5, field(1, body))))
}

pub(crate) fn attributes(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } })).collect()
}

fn loki(stream: &Value, second: u64, lines: &[&str]) -> Value {
    let values: Vec<_> = lines.iter().map(|line| json!([format!("{second}000000000"), line])).collect();
    json!({ "streams": [{ "stream": stream, "values": values }] })
}

/// Connects an agent on this machine, with Redis as PID 77 on port 6379. It stays while the result is held.
pub(crate) async fn local_agent(node: &Node, host: &str) -> impl Sized + use<> {
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: "local".to_owned(),
        labels: [("rack".to_owned(), "7".to_owned())].into(),
        hostname: host.to_owned(),
        ..Hello::default()
    };
    let inventory = InventoryUpdate {
        version: 1,
        full: true,
        processes: vec![Process { pid: 77, name: "redis-server".to_owned(), ..Process::default() }],
        listeners: vec![Listener { ip: vec![127, 0, 0, 1], port: 6379, ip_protocol: 6, pid: 77 }],
        ..InventoryUpdate::default()
    };
    let messages =
        [Body::Hello(hello), Body::Inventory(inventory)].map(|body| SyncRequest { body: Some(body) });
    let messages = tokio_stream::iter(messages).chain(tokio_stream::pending());
    let responses = node.agent().await.sync(messages).await.unwrap().into_inner();
    // Rows are tagged with what is known when they arrive.
    until("the inventory to be used", async || {
        let is_used =
            !node.sql("", "SELECT body FROM logs WHERE process = 'redis-server'").await.rows().is_empty();
        if !is_used {
            node.push("/loki/api/v1/push", loki(&json!({ "instance": "localhost:6379" }), now(), &["probe"]))
                .await;
        }
        is_used
    })
    .await;
    responses
}

#[tokio::test]
async fn metrics_logs_and_spans_are_tagged_and_can_be_queried() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let _agent = local_agent(&node, &host).await;
    check_metrics(&node, &host).await;
    check_spans(&node, &host).await;
    check_logs(&node).await;
    check_follow(&node).await;
}

async fn check_metrics(node: &Node, host: &str) {
    // The samples are on two days.
    let midnight = now() / 86_400 * 86_400 - 86_400;
    let values = [(-4.0_f64).to_bits(), 0, 10.0_f64.to_bits(), STALE_MARKER_BITS];
    let samples: Vec<_> = (midnight - 2..).zip(values).collect();
    let labels = [("__name__", "keys"), ("Db", "0"), ("instance", "localhost:6379"), ("job", "cache")];
    assert_eq!(remote_write(node, &labels, &samples).await, 204);
    node.expect_rows("SELECT Count(row) FROM samples", json!([[3]])).await;
    assert_eq!(remote_write(node, &labels, &samples).await, 204);
    assert_eq!(remote_write(node, &[("__name__", "keys")], &[(midnight, 1.0_f64.to_bits())]).await, 204);
    let sql = "SELECT auto_service, host, app_service, label.Db, Count(row), Avg(value), Min(value), \
               Last(value) FROM samples WHERE metric = 'keys' \
               GROUP BY auto_service, host, app_service, label.Db ORDER BY host";
    let expected = json!([["", "", "", "", 1, 1, 1, 1], ["redis-server", host, "cache", "0", 3, 2, -4, 10]]);
    node.expect_rows(sql, expected).await;
    let sql = format!(
        "SELECT value FROM samples WHERE process = 'redis-server' AND time < {midnight} AND value < 0"
    );
    node.expect_rows(&sql, json!([[-4]])).await;
    let sql = format!(
        "SELECT DISTINCT end_time, value_bits FROM samples WHERE label.job = 'cache' AND time > {midnight}"
    );
    node.expect_rows(&sql, json!([[(midnight + 1) * 1_000_000, STALE_MARKER_BITS]])).await;
    for range in [String::new(), format!("AND time > {}", midnight + 600)] {
        let sql = format!("SELECT metric, sender FROM series WHERE label.job REGEXP '^c' {range}");
        node.expect_rows(&sql, json!([["keys", host]])).await;
    }
    node.expect_rows("SHOW TAG label.job VALUES FROM samples", json!([["cache", "cache"]])).await;

    let time = format!("{}000000000", now());
    let exemplar = json!({ "timeUnixNano": time, "asDouble": 0.5, "traceId": TRACE_ID });
    let point = json!({ "timeUnixNano": time, "asInt": "3", "exemplars": [exemplar] });
    let sum = json!({ "aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point] });
    let metrics = json!([{ "name": "hits", "description": "Hits", "sum": sum }]);
    let request = json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics }] }] });
    assert_eq!(node.push("/v1/metrics", request).await, (200, "{}".to_owned()));
    let sql = "SELECT metric_type, metric_help, value FROM samples WHERE metric = 'hits_total' AND value > 0";
    node.expect_rows(sql, json!([["counter", "Hits", 3]])).await;
    node.expect_rows("SELECT value, label.trace_id FROM exemplars", json!([[0.5, TRACE_ID]])).await;
}

async fn check_spans(node: &Node, host: &str) {
    let second = now() - 5;
    let (agent_id, batches, mut acks) = node.ingest("observer").await;
    batches.send(requests(agent_id, seq(1, 1), 1, second)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;
    // All spans have the same times, as happens with millisecond clocks.
    let span = |name: &str, kind: u8, id: u8, parent: &str| {
        json!({
            "traceId": TRACE_ID, "spanId": format!("{id:016x}"), "parentSpanId": parent, "name": name,
            "kind": kind, "attributes": attributes(&[("cartId", "7")]),
            "startTimeUnixNano": format!("{second}000000000"),
            "endTimeUnixNano": format!("{second}001000000"),
        })
    };
    let root = "0000000000000001";
    let spans = [span("serve", 2, 1, ""), span("left", 1, 2, root), span("right", 1, 3, root)];
    let resource = attributes(&[("service.name", "cart"), ("host.name", host), ("process.pid", "77")]);
    let spans = json!([{ "resource": { "attributes": resource }, "scopeSpans": [{ "spans": spans }] }]);
    for _ in 0..2 {
        assert_eq!(node.push("/v1/traces", json!({ "resourceSpans": spans })).await.0, 200);
    }
    let sql = "SELECT auto_service, attribute.cartId, Count(row) FROM spans WHERE app_service = 'cart' \
               GROUP BY auto_service, attribute.cartId";
    node.expect_rows(sql, json!([["redis-server", "7", 3]])).await;
    node.expect_rows("SELECT endpoint FROM requests WHERE attribute.cartId = 7", json!([["serve"]])).await;
    // The agent's request is to another service, so the server span counts, once.
    node.expect_rows("SELECT Sum(request) FROM requests", json!([[2]])).await;
    for table in ["application.1s", "application.1m"] {
        let sql = format!(
            "SELECT endpoint, Sum(request), Avg(rrt) FROM {table} WHERE auto_service = 'redis-server' \
             GROUP BY 1"
        );
        node.expect_rows(&sql, json!([["serve", 1, 1000]])).await;
    }
    let (_, trace) = node.push("/v1/stats/querier/L7FlowTracing", json!({ "trace_id": TRACE_ID })).await;
    let trace: Value = serde_json::from_str(&trace).unwrap();
    let spans = trace["DATA"]["tracing"].as_array().unwrap_or_else(|| panic!("{trace}"));
    let mut tree: Vec<_> =
        spans.iter().map(|span| format!("{} {}", span["level"], span["endpoint"])).collect();
    tree.sort();
    assert_eq!(tree, [r#"0 "serve""#, r#"1 "left""#, r#"1 "right""#]);
}

async fn check_logs(node: &Node) {
    let lines: Vec<String> = (0..30).map(|number| format!("frame {number}")).collect();
    let lines: Vec<&str> = lines.iter().map(String::as_str).chain(["it's 100%_\\ \u{1b}[2J"]).collect();
    let stream = json!({ "service_name": "billing", "level": "error" });
    assert_eq!(node.push("/loki/api/v1/push", loki(&stream, now() - 60, &lines)).await.0, 204);
    let sql = "SELECT Count(row) FROM logs WHERE auto_service = 'billing' AND level = 'error'";
    node.expect_rows(sql, json!([[31]])).await;
    let (code, text) = node.ctl(&["logs", "billing", "-n", "30", "--level", "warn"]).await;
    let bodies: Vec<_> =
        text.lines().filter_map(|line| Some(line.split_once(" error billing ")?.1)).collect();
    assert_eq!((code, bodies.get(..29)), (Some(0), Some(&lines[1..30])), "{text}");
    assert!(!text.contains('\u{1b}'), "{text}");
    let (_, text) = node.ctl(&["logs", "--grep", "'s 100%_\\", "-o", "json"]).await;
    let record: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}"));
    assert_eq!((&record["body"], &record["labels"]["level"]), (&json!(lines[30]), &json!("error")));
    for (arguments, expected) in [
        (&["logs", "biling"][..], "no matching log records"),
        (&["logs", "billing", "--since", "1h", "--until", "30m"], "no matching log records"),
        (&["query", "-l", "logql", "{service_name=\"billing\"} |= \"frame 17\""], "frame 17"),
        (&["query", "-l", "logql", "{"], "parse error"),
        (&["query", "-l", "promql", "vector(6) * 7", "-o", "csv"], ",42\r\n"),
        (&["query", "-l", "traceql", "{ name = \"none\" }"], "trace_id"),
    ] {
        let (_, text) = node.ctl(arguments).await;
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }

    // Messages that are smaller and larger than a frame, in one stream.
    let messages =
        ["small".to_owned(), "x".repeat(200_000), "last".to_owned()].map(|body| resource_logs(&body));
    assert_eq!(call(node, OTLP_LOGS, "", messages.into()).await, Ok(vec![]));
    let sql = "SELECT Count(row) FROM logs WHERE body IN ('small', 'last') OR body LIKE 'xxxxx%'";
    node.expect_rows(sql, json!([[3]])).await;
    let partial = call(node, OTLP_LOGS, "", vec![resource_logs(&"x".repeat(300_000))]).await.unwrap();
    assert!(String::from_utf8_lossy(&partial).contains("a log record has"), "{partial:?}");
    assert_eq!(call(node, OTLP_LOGS, "", vec![vec![0xff]]).await, Err(Code::InvalidArgument));
    assert_eq!(call(node, "/no.Such/Method", "", vec![]).await, Err(Code::Unimplemented));
}

async fn check_follow(node: &Node) {
    let mut command = tokio::process::Command::new(program());
    command.args(["logs", "billing", "-f", "-n", "1"]).env("METAFLOW_URL", &node.url);
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next =
        async || tokio::time::timeout(TEST_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert!(next().await.contains("it's"));
    // Each appears once, even though it is older than what was shown.
    for (line, age) in [("late", 600), ("later", 86_400)] {
        node.push("/loki/api/v1/push", loki(&json!({ "service_name": "billing" }), now() - age, &[line]))
            .await;
        assert!(next().await.ends_with(line));
    }
}

#[tokio::test]
async fn what_is_not_stored_is_reported_and_what_is_acknowledged_survives_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start(dir.path()).await.unwrap();
    let settings = format!("{}[receivers]\nsender_series_max = 2\n", store.settings);
    let mut node = Node::start_with(dir.path(), &settings).await;
    let (status, text) = node.push("/v1/traces", json!({ "resourceSpans": 7 })).await;
    assert!(status == 400 && text.contains("resourceSpans"), "{status} {text}");
    assert_eq!(
        node.metric("metaflow_receiver_refused_requests_total{protocol=\"otlp\",reason=\"malformed\"}").await,
        1.0
    );
    let mut socket = tokio::net::TcpStream::connect(node.url.trim_start_matches("http://")).await.unwrap();
    socket
        .write_all(b"POST /write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\n\r\n")
        .await
        .unwrap();
    let mut status_line = [0; 12];
    socket.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 413");

    store.signal_engine(Signal::STOP).unwrap();
    let (status, text) = node.push("/write", "m a=1,b=2,c=3,note=\"kept\"\nm a=4 1000").await;
    assert!(status == 400 && text.contains("too_many_series: 1") && text.contains("too_old: 1"), "{text}");
    assert_eq!(node.metric("metaflow_receiver_active_series").await, 2.0);
    assert_eq!(node.metric("metaflow_receiver_items_total{protocol=\"influx\",kind=\"sample\"}").await, 2.0);
    node.process.kill().await.unwrap();
    store.signal_engine(Signal::CONT).unwrap();
    let node = Node::start_with(dir.path(), &settings).await;
    assert_eq!(node.push("/write", "m note=\"new\"").await.0, 204);
    node.expect_rows("SELECT metric, value FROM samples ORDER BY metric", json!([["m_a", 1], ["m_b", 2]]))
        .await;
    node.expect_rows(
        "SELECT body, agent FROM logs ORDER BY body",
        json!([["kept", "node-1"], ["new", "node-1"]]),
    )
    .await;
    assert_eq!(node.push("/write", "n a=1,b=2,c=3").await.0, 400);
    let check = node.check("active series").await;
    assert!(check.contains("rejected from 127.0.0.1"), "{check}");
    assert_eq!(node.push("/v1/traces", json!({ "resourceSpans": 7 })).await.0, 400);
    let check = node.check("senders").await;
    assert!(check.contains("127.0.0.1 (malformed, too_many_series)"), "{check}");
}

#[tokio::test]
async fn senders_need_the_ingest_scope_and_retry_while_the_node_starts() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = dir.path().join("tokens.toml");
    let (ingest, read) = (token(&tokens, "sender", "ingest").await, token(&tokens, "reader", "read").await);
    let otlp = token(&tokens, "browser", "ingest-otlp").await;
    let store = Store::start(dir.path()).await.unwrap();
    store.signal_engine(Signal::STOP).unwrap();
    let node =
        Node::spawn_with(dir.path(), &format!("http.tokens_file = {tokens:?}\n{}", store.settings)).await;
    let write = async |token: &str| {
        let request = node.http.post(format!("{}/api/v2/write", node.url)).body("m a=1");
        request.header("authorization", format!("Token {token}")).send().await.unwrap()
    };
    assert_eq!([write("").await.status(), write(&read).await.status()], [401, 403]);
    let early = write(&ingest).await;
    assert!(early.status() == 503 && early.headers().contains_key("retry-after"), "{early:?}");
    store.signal_engine(Signal::CONT).unwrap();
    // The gRPC port is served once the node has started.
    assert_eq!(call(&node, OTLP_LOGS, &read, vec![resource_logs("a")]).await, Err(Code::Unauthenticated));
    assert_eq!(call(&node, OTLP_LOGS, &ingest, vec![resource_logs("a")]).await, Ok(vec![]));
    assert_eq!(write(&ingest).await.status(), 204);
    let own_logs = node.http.get(format!("{}/v1/logs", node.url)).bearer_auth(&ingest).send().await.unwrap();
    assert_eq!(own_logs.status(), 403);
    let metrics = node.http.get(format!("{}/metrics", node.url)).bearer_auth(&read).send().await.unwrap();
    let metrics = metrics.text().await.unwrap();
    let counted = "metaflow_receiver_refused_requests_total{protocol=\"influx\",reason=\"scope\"} 1";
    assert!(metrics.contains(counted), "{metrics}");

    assert_eq!(call(&node, OTLP_LOGS, &otlp, vec![resource_logs("a")]).await, Ok(vec![]));
    assert_eq!(write(&otlp).await.status(), 403, "the token is limited to another protocol");
    let forwarded = node.http.post(format!("{}/v1/logs", node.url)).header("metaflow-node", "unknown");
    assert_eq!(forwarded.bearer_auth(&otlp).send().await.unwrap().status(), 403);
}
