//! Spans come back as they were sent, and join the requests that agents observe.

use std::{
    collections::BTreeMap,
    io::Read as _,
    sync::{Arc, Mutex},
};

use axum::{Router, body::Bytes, routing::post};
use metaflow_otlp::messages::{
    AnyValue, ArrayValue, Event, KeyValue, KeyValueList, Link, Resource, ResourceSpans, Scope, ScopeSpans,
    Span, Status, TracesData, Value, attribute,
};
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::until;
use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    strategy::ValueTree as _,
    test_runner::TestRunner,
};
use prost::Message as _;
use serde_json::json;

use crate::agents::now;
use crate::profile::batch;
use crate::receivers::attributes;
use crate::services::{Agent, inventory};
use crate::test_node::Node;

const TRACES: u8 = 6;

/// Includes what JSON escapes, and what looks like another type.
fn text() -> impl Strategy<Value = String> {
    prop_oneof![r#"[aA.\\/"'\x00\n é\u{2028}😀]{0,6}"#, r"7|true|null|NaN|\[1\]|\{\}"]
}

fn value() -> impl Strategy<Value = AnyValue> {
    let edges = vec![0.0, -0.0, 3.0, 1e20, 1e300, f64::NAN, f64::INFINITY, f64::NEG_INFINITY];
    let scalar = prop_oneof![
        text().prop_map(Value::StringValue),
        any::<bool>().prop_map(Value::BoolValue),
        any::<i64>().prop_map(Value::IntValue),
        any::<f64>().prop_map(Value::DoubleValue),
        prop::sample::select(edges).prop_map(Value::DoubleValue),
        vec(any::<u8>(), 0..5).prop_map(Value::BytesValue),
    ];
    prop::option::weighted(0.9, scalar).prop_map(|value| AnyValue { value }).prop_recursive(
        3,
        8,
        3,
        |inner| {
            let pair = (text(), inner.clone()).prop_map(|(key, any)| attribute(key, any.value));
            let array = vec(inner, 0..4).prop_map(|values| Value::ArrayValue(ArrayValue { values }));
            let map = vec(pair, 0..4).prop_map(|values| Value::KvlistValue(KeyValueList { values }));
            prop_oneof![array, map].prop_map(|value| AnyValue { value: Some(value) })
        },
    )
}

/// Draws messages. Shrinking would need a node for each attempt.
struct Generator {
    runner: TestRunner,
    text: BoxedStrategy<String>,
    value: BoxedStrategy<AnyValue>,
    /// Of the current trace.
    trace_id: Vec<u8>,
    span_ids: Vec<Vec<u8>>,
}

impl Generator {
    fn draw<S: Strategy>(&mut self, strategy: S) -> S::Value {
        strategy.new_tree(&mut self.runner).unwrap().current()
    }

    fn text(&mut self) -> String {
        self.draw(self.text.clone())
    }

    fn count(&mut self) -> u32 {
        self.draw(prop_oneof![Just(0), any::<u32>()])
    }

    fn id(&mut self, bytes: usize) -> Vec<u8> {
        self.draw(vec(any::<u8>(), bytes))
    }

    fn several<T>(&mut self, least: usize, one: fn(&mut Self) -> T) -> Vec<T> {
        (0..self.draw(least..least + 3)).map(|_| one(self)).collect()
    }

    /// All levels draw from the same few keys.
    fn attributes(&mut self) -> Vec<KeyValue> {
        let pairs = self.draw(btree_map(self.text.clone(), self.value.clone(), 0..5));
        pairs.into_iter().map(|(key, any)| attribute(key, any.value)).collect()
    }

    fn trace(&mut self, number: u8) -> TracesData {
        // A span may be a root, or have a parent that was never sent.
        (self.trace_id, self.span_ids) = (vec![number; 16], vec![vec![], self.id(8)]);
        let resource = |it: &mut Self| ResourceSpans {
            resource: Some(Resource {
                attributes: it.attributes(),
                dropped_attributes_count: it.count(),
                entity_refs: vec![],
            }),
            scope_spans: it.several(1, Self::scope),
            schema_url: it.text(),
        };
        TracesData { resource_spans: self.several(2, resource) }
    }

    fn scope(&mut self) -> ScopeSpans {
        let (name, version, attributes) = (self.text(), self.text(), self.attributes());
        let scope = Some(Scope { name, version, attributes, dropped_attributes_count: self.count() });
        ScopeSpans { scope, spans: self.several(3, Self::span), schema_url: self.text() }
    }

    fn span(&mut self) -> Span {
        let start = (now() - 60) * 1_000_000_000 + self.draw(0..5_000_000_000_u64);
        let (span_id, parent_span_id) = (self.id(8), self.draw(prop::sample::select(self.span_ids.clone())));
        self.span_ids.push(span_id.clone());
        Span {
            trace_id: self.trace_id.clone(),
            span_id,
            trace_state: self.text(),
            parent_span_id,
            name: self.text(),
            kind: self.draw(0..6),
            start_time_unix_nano: start,
            end_time_unix_nano: start + u64::from(self.count()),
            attributes: self.attributes(),
            dropped_attributes_count: self.count(),
            events: self.several(0, |it| Event {
                time_unix_nano: it.draw(any::<u64>()),
                name: it.text(),
                attributes: it.attributes(),
                dropped_attributes_count: it.count(),
            }),
            dropped_events_count: self.count(),
            links: self.several(0, |it| Link {
                trace_id: it.id(16),
                span_id: it.id(8),
                trace_state: it.text(),
                attributes: it.attributes(),
                dropped_attributes_count: it.count(),
                flags: it.count(),
            }),
            dropped_links_count: self.count(),
            status: Some(Status { message: self.text(), code: self.draw(0..3) }),
            flags: self.count(),
        }
    }
}

/// Each span by its ID, with its resource and scope, and without added tags. As text, NaN equals itself.
fn flatten(traces: TracesData) -> BTreeMap<Vec<u8>, String> {
    let mut all = BTreeMap::new();
    for mut resource in traces.resource_spans {
        let tags = ["service", "service.name", "auto_instance"];
        resource.resource.as_mut().unwrap().attributes.retain(|it| !tags.contains(&it.key.as_str()));
        for mut scope in std::mem::take(&mut resource.scope_spans) {
            for mut span in std::mem::take(&mut scope.spans) {
                span.attributes.retain(|it| !it.key.starts_with("metaflow."));
                let text = format!("{resource:?} {scope:?} {span:?}");
                assert_eq!(all.insert(span.span_id, text), None, "a span occurs twice");
            }
        }
    }
    all
}

/// Starts an OTLP back end, and returns its URL and what it has received.
async fn back_end() -> (String, Arc<Mutex<TracesData>>) {
    let received = Arc::<Mutex<TracesData>>::default();
    let shared = Arc::clone(&received);
    let receive = async move |body: Bytes| {
        let mut plain = vec![];
        flate2::read::GzDecoder::new(&*body).read_to_end(&mut plain).unwrap();
        shared.lock().unwrap().merge(&*plain).unwrap();
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().route("/v1/traces", post(receive))).into_future());
    (url, received)
}

#[tokio::test]
async fn arbitrary_spans_come_back_from_tempo_and_the_exporter_as_they_were_sent() {
    let (dir, (url, exported)) = (tempfile::tempdir().unwrap(), back_end().await);
    // Arbitrary values can look like secrets.
    let settings = format!(
        "redaction.enabled = false\n[sinks]\nspans = ['store', 'out']\n[exporters.out]\nprotocol = 'otlp'\n\
         url = '{url}'"
    );
    let node = Node::start_with(dir.path(), &settings).await;
    let (runner, trace_id, span_ids) = Default::default();
    let mut generator =
        Generator { runner, text: text().boxed(), value: value().boxed(), trace_id, span_ids };
    let mut sent = BTreeMap::new();
    for number in 1..=TRACES {
        let trace = generator.trace(number);
        let request = node.http.post(format!("{}/v1/traces", node.url));
        let request = match number % 2 {
            0 => request
                .header("content-type", "application/json")
                .body(metaflow_otlp::messages::json(&trace, &trace.resource_spans)),
            _ => request.header("content-type", "application/x-protobuf").body(trace.encode_to_vec()),
        };
        assert_eq!(request.send().await.unwrap().status(), 200);
        sent.extend(flatten(trace));
    }
    node.expect_rows("SELECT count(*) FROM spans", json!([[sent.len()]])).await;

    // The candidates take several pages, and no trace matches.
    let search = node.page("/tempo/api/search?limit=1&q={}|count()=1").await.body;
    assert_eq!(search["metrics"], json!({ "inspectedTraces": TRACES, "completedJobs": 1, "totalJobs": 1 }));

    let mut served = TracesData::default();
    for number in 1..=TRACES {
        let url = format!("{}/tempo/api/traces/{}", node.url, format!("{number:02x}").repeat(16));
        let response = node.http.get(url).header("accept", "application/protobuf").send().await.unwrap();
        served.merge(response.error_for_status().unwrap().bytes().await.unwrap()).unwrap();
    }
    let exported = || flatten(exported.lock().unwrap().clone());
    until("all spans to be exported", async || exported().len() >= sent.len()).await;
    for (path, returned) in [("Tempo", flatten(served)), ("the exporter", exported())] {
        sent.iter().for_each(|(id, span)| assert_eq!(returned.get(id), Some(span), "from {path}"));
        assert_eq!(returned.len(), sent.len(), "from {path}");
    }
}

/// The resource of the process `api`, once the node knows it.
async fn known_process(node: &Node) -> serde_json::Value {
    let resource = json!({ "attributes": attributes(&[("host.name", "web"), ("process.pid", "7")]) });
    let logs = json!({ "resourceLogs": [{ "resource": resource, "scopeLogs": [{ "logRecords": [{}] }] }] });
    until("the process to be known", async || {
        node.push("/v1/logs", &logs).await;
        !node.sql("", "SELECT pid FROM logs WHERE process = 'api'").await.rows().is_empty()
    })
    .await;
    resource
}

#[tokio::test]
async fn spans_join_a_request_by_its_connection_and_each_row_opens_the_trace() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent, second) = (Agent::connect(&node, "web", "", inventory()).await, now());
    let resource = known_process(&node).await;
    let cells = [
        ("start_time", second * 1_000_000),
        ("time", second * 1_000_000 + 900_000),
        ("observation_point", 4),
        ("signal_source", 3),
        ("client_port", 40_000),
        ("server_pid", 7),
        ("endpoint_id", 1),
    ];
    let request = batch(agent.id, 1, &L7_FLOW_LOG, &["/cart"], cells.map(|(name, cell)| (name, vec![cell])));
    agent.sender.send(request).await.unwrap();
    let span = |id: u8, name: &str, kind: u8, pairs: &[(&str, &str)]| {
        json!({
            "traceId": format!("{:032x}", 1), "spanId": format!("{id:016x}"), "name": name, "kind": kind,
            "parentSpanId": format!("{:016x}", id - 1), "attributes": attributes(pairs),
            "startTimeUnixNano": format!("{second}{id}00000999"),
            "endTimeUnixNano": format!("{second}800000001"),
        })
    };
    let spans = [
        span(1, "serve", 2, &[("client.port", "40000")]),
        span(2, "load", 3, &[("server.address", "10.0.0.9"), ("server.port", "5432")]),
    ];
    let spans = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] });
    assert_eq!(node.push("/v1/traces", spans).await.0, 200);
    let sql = "SELECT auto_service, peer_service FROM spans WHERE span_kind = 'client'";
    node.expect_rows(sql, json!([["api", "10.0.0.9"]])).await;
    node.expect_rows("SELECT count(*) FROM l7_flow_log", json!([[2]])).await;

    let trace = async |id: &serde_json::Value| {
        let (_, body) = node.push("/v1/stats/querier/L7FlowTracing", json!({ "_id": id })).await;
        body.parse::<serde_json::Value>().unwrap()["DATA"]["tracing"].take()
    };
    let whole = trace(&format!("{:032x}", 1).into()).await;
    let shown = |it: &serde_json::Value| json!([it["endpoint"], it["reason"], it["auto_service_1"]]);
    assert_eq!(
        whole.as_array().unwrap().iter().map(shown).collect::<serde_json::Value>(),
        json!([
            ["/cart", null, "api"],
            ["serve", "connection", "api"],
            ["load", "parent_span_id", "10.0.0.9"]
        ])
    );
    let listed = node.sql("", "SELECT _id FROM l7_flow_log").await.rows().concat();
    for id in listed.iter().chain([&whole[2]["_id"]]) {
        assert_eq!(trace(id).await, whole, "{id}");
    }
}

#[tokio::test]
async fn a_wide_fan_out_finds_the_spans_on_every_connection() {
    const CALLS: u64 = 150;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent, second) = (Agent::connect(&node, "web", "", inventory()).await, now());
    let resource = known_process(&node).await;
    let same = |cell| vec![cell; CALLS as usize];
    let cells = [
        ("start_time", (0..CALLS).map(|call| second * 1_000_000 + call).collect()),
        ("time", same(second * 1_000_000 + 900_000)),
        ("observation_point", same(4)),
        ("signal_source", same(3)),
        ("client_port", (40_000..40_000 + CALLS).collect()),
        ("server_pid", same(7)),
        ("trace_id", same(1)),
    ];
    agent.sender.send(batch(agent.id, 1, &L7_FLOW_LOG, &["fan-out"], cells)).await.unwrap();
    // The service cannot read the header, so it starts a trace for each call.
    let span = |call: u64| {
        json!({
            "traceId": format!("{:032x}", call + 1), "spanId": format!("{:016x}", call + 1), "name": "serve",
            "kind": 2, "attributes": attributes(&[("client.port", &(40_000 + call).to_string())]),
            "startTimeUnixNano": format!("{second}100{call:03}999"),
            "endTimeUnixNano": format!("{second}800000001"),
        })
    };
    let spans = Vec::from_iter((0..CALLS).map(span));
    let spans = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] });
    assert_eq!(node.push("/v1/traces", spans).await.0, 200);
    node.expect_rows("SELECT count(*) FROM spans", json!([[CALLS]])).await;
    node.expect_rows("SELECT count(*) FROM l7_flow_log", json!([[2 * CALLS]])).await;
    let (_, body) = node.push("/v1/stats/querier/L7FlowTracing", json!({ "_id": "fan-out" })).await;
    let rows = body.parse::<serde_json::Value>().unwrap()["DATA"]["tracing"].take();
    assert_eq!(rows.as_array().unwrap().len() as u64, 2 * CALLS);
}
