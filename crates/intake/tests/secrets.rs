//! Secrets do not reach any row, whichever decoder and field they come from, and ordinary IDs do.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{net::Ipv4Addr, sync::Arc};

use metaflow_intake::{Arrival, Config, Converted, Intake};
use metaflow_intake_formats::{
    Attributes, Batch, Event, Exemplar, Group, Labels, Limits, Link, LogRecord, Metadata, MetricType,
    Protocol, Request, ResourceDetails, Sample, Scope, Series, Signal, SkyWalkingMethod, Span, SpanKind,
    Status,
};
use metaflow_schema::{Table, tables::LOGS};
use metaflow_wire::decode_batch;
use serde_json::{Value, json};

const NOW_NS: i64 = 1_800_000_000_000_000_000;
const SAMPLE: Sample = Sample { time_ms: NOW_NS / 1_000_000, value: 1.0 };
const OTLP: Protocol = Protocol::Otlp(Signal::Traces);
const SECRET: &str = "swordfish";

fn intake() -> Intake {
    let host_name = "node".to_owned();
    Intake::new(Config { host_name, series_max: 99, sender_series_max: 99, future_seconds_max: 1 })
}

fn convert(intake: &Intake, protocol: Protocol, batch: Batch) -> Converted {
    let arrival = Arrival { protocol, sender: Ipv4Addr::LOCALHOST.into(), now_ns: NOW_NS };
    let converted = intake.convert(batch, arrival).unwrap();
    assert!(converted.rejected.is_empty(), "{}", converted.rejected);
    converted
}

/// Every string in every row, one per line.
fn strings(converted: &Converted) -> String {
    let mut all = String::new();
    for output in &converted.outputs {
        let columns = decode_batch(&output.batch, Table::from_number(output.batch.table).unwrap()).unwrap();
        all.extend(columns.strings.iter().map(|text| format!("{text}\n")));
    }
    all
}

fn stored(protocol: Protocol, group: Group) -> String {
    strings(&convert(&intake(), protocol, Batch { groups: vec![group], ..Batch::default() }))
}

#[track_caller]
fn check_no_secret(stored: &str) {
    let leaks: Vec<_> = stored.lines().filter(|line| line.contains(SECRET)).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().copied().collect()
}

fn span(name: &str, pairs: &[(&str, &str)]) -> Span {
    Span {
        trace_id: "0af7651916cd43dd8448eb211c80319c".into(),
        span_id: "b7ad6b7169203331".into(),
        name: name.into(),
        kind: SpanKind::Client,
        start_ns: NOW_NS,
        end_ns: NOW_NS,
        attributes: labels(pairs).into(),
        ..Span::default()
    }
}

fn series(pairs: &[(&str, &str)]) -> Series {
    Series { name: "up".into(), labels: labels(pairs), samples: vec![SAMPLE], ..Series::default() }
}

fn log(body: &str) -> LogRecord {
    LogRecord { time_ns: NOW_NS, body: body.into(), ..LogRecord::default() }
}

/// A batch with `text` in every string. It names all fields, so that a new one must be added here.
fn planted(text: &str) -> Batch {
    let own = || text.to_owned();
    let names = ["service.name", "host.name", "instance", "http.route", "exception.message", text];
    let pairs =
        || names.into_iter().map(|name| (name, text)).chain([("api_key", SECRET)]).collect::<Labels>();
    let attributes = || Attributes { values: pairs(), types: labels(&[(text, "bytes")]), dropped: 0 };
    let span = Span {
        trace_id: own(),
        span_id: own(),
        parent_span_id: own(),
        name: own(),
        kind: SpanKind::Server,
        start_ns: NOW_NS,
        end_ns: NOW_NS,
        status: Status::Error,
        status_message: own(),
        attributes: attributes(),
        events: [own(), "exception".into()]
            .map(|name| Event { time_ns: NOW_NS, name, attributes: attributes() })
            .into(),
        links: vec![Link {
            trace_id: own(),
            span_id: own(),
            trace_state: own(),
            flags: 0,
            attributes: attributes(),
        }],
        trace_state: own(),
        flags: 0,
        dropped_events: 0,
        dropped_links: 0,
        scope: Arc::new(Scope { name: own(), version: own(), attributes: attributes(), schema_url: own() }),
    };
    let log = LogRecord {
        time_ns: NOW_NS,
        severity: 17,
        severity_number: 17,
        severity_text: own(),
        body: own(),
        attributes: pairs(),
        attribute_types: attributes().types,
        trace_id: own(),
        span_id: own(),
    };
    let series = Series {
        name: own(),
        labels: pairs(),
        label_types: attributes().types,
        is_delta: false,
        interval_ns: [0; 2],
        original: None,
        samples: vec![SAMPLE],
        histograms: vec![],
        exemplars: vec![Exemplar { time_ms: SAMPLE.time_ms, value: 1.0, labels: pairs() }],
    };
    let group = Group {
        resource: pairs(),
        resource_details: ResourceDetails { types: attributes().types, dropped: 0, schema_url: own() },
        series: vec![series],
        stream: pairs(),
        tenant: own(),
        logs: vec![log],
        spans: vec![span.clone(), Span { kind: SpanKind::Client, ..span }],
    };
    let metadata = Metadata { name: own(), kind: MetricType::Gauge, help: own(), unit: own() };
    Batch { groups: vec![group], metadata: vec![metadata], rejected: Default::default() }
}

#[test]
fn no_field_of_any_protocol_keeps_a_secret() {
    use Protocol::{Influx, Loki, RemoteWrite, Sentry, SkyWalking};
    for protocol in [OTLP, RemoteWrite, Influx, Loki, Sentry, SkyWalking(SkyWalkingMethod::Segment)] {
        for text in [
            "password=swordfish",
            "Bearer swordfish",
            "https://joe:swordfish@shop/pay?token=swordfish",
            "/reset/swordfish",
            r#"{"secret":"swordfish"}"#,
            "SELECT a FROM t WHERE b = 'swordfish'",
            "ghp_swordfishXk3fQ9zLm2Vb7RtYw1PqA8cD5eG",
        ] {
            let converted = convert(&intake(), protocol, planted(text));
            let accepted = converted.accepted;
            assert_eq!([accepted.samples, accepted.exemplars, accepted.logs, accepted.spans], [1, 1, 1, 2]);
            check_no_secret(&strings(&converted));
        }
    }
}

fn decoded(path: &str, body: &Value) -> String {
    let (protocol, body) = (Protocol::for_path(path).unwrap(), body.to_string());
    let request = Request {
        body: body.as_bytes(),
        content_type: "application/json",
        path,
        now_ns: NOW_NS,
        ..Request::default()
    };
    strings(&convert(&intake(), protocol, protocol.decode(&request, &Limits::default()).unwrap()))
}

#[test]
fn a_sentry_event_loses_its_cookies_parameters_and_body() {
    let statement = "SELECT a FROM t WHERE b = 'swordfish'";
    let crumb = json!({ "message": statement, "data": { "http.query": "q=swordfish" } });
    for (data, query, headers) in [
        (json!({ "note": SECRET }), json!("q=swordfish"), json!({ "Cookie": "a=swordfish" })),
        (
            json!("note=swordfish"),
            json!([["q", SECRET]]),
            json!([["Accept", "*"], ["Cookie", "a=swordfish"]]),
        ),
    ] {
        let request = json!({
            "method": "POST", "data": data, "query_string": query, "headers": headers,
            "cookies": { "a": SECRET },
        });
        let event = json!({ "message": "boom", "request": request, "breadcrumbs": [crumb] });
        let stored = decoded("/api/1/store/", &event);
        check_no_secret(&stored);
        let request = stored.lines().find(|line| line.contains("query_string")).unwrap();
        assert_eq!(request.parse::<Value>().unwrap()["method"], "POST");
    }
}

#[test]
fn headers_bodies_and_command_lines_in_attributes_are_masked() {
    let pairs = [
        ("http.request.header.authorization", r#"["Token swordfish"]"#),
        ("http.response.header.set-cookie", "a=swordfish"),
        ("http.request.body", "note=swordfish"),
        ("url.query", "q=swordfish"),
        ("url.fragment", SECRET),
        ("http.target", "pay?q=swordfish"),
        ("db.query.parameter.0", SECRET),
        ("db.connection_string", "Server=db;Pwd=swordfish"),
    ];
    let resource = labels(&[
        ("process.command_line", "mysql -u joe -pswordfish"),
        ("process.command_args", r#"["shop","--password","swordfish"]"#),
    ]);
    check_no_secret(&stored(OTLP, Group { resource, spans: vec![span("GET", &pairs)], ..Group::default() }));
}

#[test]
fn statements_in_spans_and_logs_lose_their_literals() {
    for (system, statement, expected) in [
        (
            "mysql",
            r#"SELECT `a` FROM t WHERE b = "swordfish" LIMIT 7"#,
            "SELECT `a` FROM t WHERE b = ? LIMIT ?",
        ),
        ("postgresql", r#"SELECT "a", $1, $$swordfish$$"#, r#"SELECT "a", $1, ?"#),
        ("", "begin pay('swordfish'); end", "begin pay(?); end"),
        ("redis", "SET cart:7 swordfish", "SET cart:7 ?"),
        ("redis", "AUTH swordfish", "AUTH ?"),
        ("mongodb", r#"{"filter": {"name": "swordfish"}}"#, r#"{"filter": {"name": ?}}"#),
    ] {
        for name in ["db.query.text", "db.statement"] {
            let spans = vec![span(statement, &[("db.system", system), (name, statement)])];
            let stored = stored(OTLP, Group { spans, ..Group::default() });
            check_no_secret(&stored);
            assert!(stored.lines().any(|line| line == expected), "{stored}");
        }
    }
    let logs = vec![log("LOG: statement: UPDATE t SET a = 'swordfish' WHERE id = 7")];
    let stored = stored(OTLP, Group { logs, ..Group::default() });
    assert!(stored.contains("LOG: statement: UPDATE t SET a = ? WHERE id = ?\n"), "{stored}");
}

#[test]
fn series_that_differ_only_in_a_secret_stay_apart() {
    let intake = intake();
    let send = |secret: &str| {
        let series = vec![series(&[("server", &format!("postgres://joe:{secret}@db/shop"))])];
        let batch = Batch { groups: vec![Group { series, ..Group::default() }], ..Batch::default() };
        let stored = strings(&convert(&intake, Protocol::RemoteWrite, batch));
        check_no_secret(&stored);
        stored.lines().find(|line| line.starts_with("postgres://*@db/shop")).unwrap().to_owned()
    };
    let [first, second, again] = ["swordfish1", "swordfish2", "swordfish1"].map(send);
    assert!(first != second && first == again, "{first} {second} {again}");
    assert_eq!(intake.active_series((NOW_NS / 1_000_000_000) as u32), 2);
}

#[test]
fn a_push_that_differs_only_in_a_secret_is_not_taken_for_a_retry() {
    let intake = intake();
    let [first, second, again] = ["token=a", "token=b", "token=a"].map(|line| {
        let groups = vec![Group { logs: vec![log(line)], ..Group::default() }];
        let outputs = convert(&intake, Protocol::Loki, Batch { groups, ..Batch::default() }).outputs;
        decode_batch(&outputs[0].batch, &LOGS).unwrap().cells_of(LOGS.field("push_key").unwrap())[0]
    });
    assert!(first != second && first == again, "{first} {second} {again}");
}

#[test]
fn ordinary_ids_survive_in_labels_attributes_and_lines() {
    let digest = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
    for (name, value) in [
        ("trace_id", "0af7651916cd43dd8448eb211c80319c"),
        ("order", "123e4567-e89b-12d3-4111-111111111111"),
        ("commit", "da3a682f9f86d081884c7d659a2feaa0c55ad015"),
        ("pod", "checkout-service-5bxq7wz9lk-x2k9p"),
        ("file", "/var/log/pods/auth_token-service-5bxq7wz9lk-x2k9p_123e4567-e89b-12d3-a456-426614174000"),
        ("image", &format!("docker-pullable://registry:5000/shop:1.2@{digest}")),
        ("mountpoint", "/var/lib/kubelet/pods/123e4567-e89b/volumes/kubernetes.io~secret/zebra"),
        ("unit", "getty@tty1.service"),
        ("user_id", "Xk3fQ9zLm2Vb7RtYw1PqA8cD5eGh"),
        ("path", "/orders/01ARZ3NDEKTSV4RRFFQ69G5FAV/9876543210"),
        ("token_type", "input"),
        ("secret_name", "zebra"),
        ("seconds", "0.4111111111111111"),
    ] {
        let (pairs, line) = ([(name, value)], format!("done {name}={value} ok"));
        for (group, expected) in [
            (Group { series: vec![series(&pairs)], ..Group::default() }, value),
            (Group { spans: vec![span("GET", &pairs)], ..Group::default() }, value),
            (Group { logs: vec![log(&line)], ..Group::default() }, &line),
        ] {
            let stored = stored(OTLP, group);
            assert!(stored.lines().any(|line| line == expected), "{expected}: {stored}");
        }
    }
    let pairs =
        [("instance", "https://shop/health?region=eu"), ("node", "rabbit@mq.example"), ("secret", "tls")];
    let series = vec![Series { name: "kube_secret_info".into(), ..series(&pairs) }];
    let stored = stored(Protocol::RemoteWrite, Group { series, ..Group::default() });
    assert!(pairs.iter().all(|(_, value)| stored.lines().any(|line| line == *value)), "{stored}");
}
