//! Input that real senders produce and that is easy to get wrong, and the responses that they depend on.

use metaflow_intake_formats::{
    Batch, Call, Counts, Limits, Protocol, Reason, Rejected, Signal, SpanKind, Status,
};

use crate::{JSON, NOW_NS, PROTOBUF, Sent, all_series, field, int, labels, pair, samples};

const V2: &str = "application/x-protobuf; proto=io.prometheus.write.v2.Request";

fn metrics(metrics: &str) -> Batch {
    let body = format!(r#"{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{metrics}]}}]}}]}}"#);
    Sent::new("/v1/metrics", JSON, body).decode()
}

fn rejected(batch: &Batch) -> Vec<(Reason, u64)> {
    batch.rejected.iter().collect()
}

#[test]
fn otlp_json_takes_numbers_as_strings_and_enums_by_name() {
    let body = r#"{"resourceSpans":[{"scopeSpans":[{"spans":[
        {"traceId":"0AF7651916CD43DD8448EB211C80319C","spanId":"t61rcWkgMzE=","parentSpanId":"",
         "kind":"SPAN_KIND_CLIENT","status":{"code":"STATUS_CODE_ERROR"},"unknown":[{}],
         "startTimeUnixNano":1700000000000000001,"endTimeUnixNano":"1700000000000000002",
         "attributes":[{"key":"code","value":{"intValue":"200"}}]},
        {"traceId":"abcd","spanId":"b7ad6b7169203331","startTimeUnixNano":1}]}]}]}"#;
    let batch = Sent::new("/v1/traces", JSON, body).decode();
    let [span] = &batch.groups[0].spans[..] else { panic!("{batch:?}") };
    assert_eq!((&*span.trace_id, &*span.span_id), ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"));
    assert_eq!((span.start_ns, span.end_ns), (NOW_NS + 1, NOW_NS + 2));
    assert_eq!(
        (span.kind, span.status, &*labels(&span.attributes.values)),
        (SpanKind::Client, Status::Error, "code=200")
    );
    assert_eq!(
        batch.rejected.to_string(),
        "rejected 1 of the items; invalid: 1 (traceId: expected 16 bytes)"
    );
}

#[test]
fn otlp_log_needs_no_body_and_may_use_snake_case() {
    let body = r#"{"resource_logs":[{"scope_logs":[{"log_records":[
        {"time_unix_nano":5,"severity_number":"SEVERITY_NUMBER_WARN2"}, {}]}]}]}"#;
    let batch = Sent::new("/v1/logs", JSON, body).decode();
    let logs: Vec<_> =
        batch.groups[0].logs.iter().map(|log| (log.time_ns, log.severity, &*log.body)).collect();
    assert_eq!(logs, [(5, 14, ""), (NOW_NS, 0, "")]);
    assert_eq!(labels(&batch.groups[0].stream), "service_name=unknown_service");
}

#[test]
fn otlp_points_keep_their_meaning() {
    let cases: [(&str, &[&str]); 6] = [
        (
            r#""gauge":{"dataPoints":[{"asDouble":"NaN"},{"asDouble":"-Infinity"},
                {"flags":1},{"asInt":"0"}]}"#,
            &["m{} NaN", "m{} -inf", "m{} stale", "m{} 0"],
        ),
        (
            r#""sum":{"aggregationTemporality":"AGGREGATION_TEMPORALITY_DELTA","dataPoints":[{"asInt":2}]}"#,
            &["m{} +2"],
        ),
        (
            r#""histogram":{"dataPoints":[{"count":"3","bucketCounts":["1","2"],"explicitBounds":[5]}]}"#,
            &["m_bucket{le=5} 1", "m_bucket{le=+Inf} 3", "m_count{} 3"],
        ),
        (r#""histogram":{"dataPoints":[{"count":3,"sum":4}]}"#, &["m_count{} 3", "m_sum{} 4"]),
        (
            r#""histogram":{"dataPoints":[{"flags":1,"explicitBounds":[5]}]}"#,
            &["m_bucket{le=5} stale", "m_bucket{le=+Inf} stale", "m_count{} stale", "m_sum{} stale"],
        ),
        (
            r#""summary":{"dataPoints":[{"count":2,"sum":3,"quantileValues":[{"quantile":0.5,"value":1}]}]}"#,
            &["m{quantile=0.5} 1", "m_count{} 2", "m_sum{} 3"],
        ),
    ];
    for (data, expected) in cases {
        let batch = metrics(&format!(r#"{{"name":"m",{data}}}"#));
        assert_eq!(samples(&batch, &[]), expected);
        assert_eq!(rejected(&batch), []);
    }
}

#[test]
fn otlp_points_that_cannot_be_stored_are_counted() {
    let batch = metrics(
        r#"{"name":"a","gauge":{"dataPoints":[{},{"asInt":1}]}}, {"name":"b","future":{}},
           {"name":"c","histogram":{"dataPoints":[{"bucketCounts":[1],"explicitBounds":[1,2]}]}}"#,
    );
    assert_eq!(samples(&batch, &[]), ["a{} 1"]);
    assert_eq!(rejected(&batch), [(Reason::Invalid, 2), (Reason::Unsupported, 1)]);
}

#[test]
fn otlp_scopes_and_resources_distinguish_series() {
    let resource = |pod, scope| {
        format!(
            r#"{{"resource":{{"attributes":[{{"key":"k8s.pod.name","value":{{"stringValue":"{pod}"}}}}]}},
                "scopeMetrics":[{{"scope":{{"name":"{scope}"}},
                "metrics":[{{"name":"m","gauge":{{"dataPoints":[{{"asInt":1}}]}}}}]}}]}}"#
        )
    };
    let resources = [resource("a", "x"), resource("a", "y"), resource("b", "x")].join(",");
    let batch = Sent::new("/v1/metrics", JSON, format!(r#"{{"resourceMetrics":[{resources}]}}"#)).decode();
    let expected = [
        "m{k8s_pod_name=a,otel_scope_name=x} 1",
        "m{k8s_pod_name=a,otel_scope_name=y} 1",
        "m{k8s_pod_name=b,otel_scope_name=x} 1",
    ];
    assert_eq!(samples(&batch, &[]), expected);
}

#[test]
fn labels_and_names_that_would_collide_stay_apart() {
    let text = |key, value| serde_json::json!({ "key": key, "value": { "stringValue": value } });
    let point =
        serde_json::json!({ "asInt": 1, "attributes": [text("instance", "db"), text("job", "import")] });
    let otlp = serde_json::json!({ "resourceMetrics": [{
        "resource": { "attributes": [text("service.instance.id", "a")] },
        "scopeMetrics": [{ "metrics": [{ "name": "m", "gauge": { "dataPoints": [point] } }] }],
    }] });
    let batch = Sent::new("/v1/metrics", JSON, otlp.to_string()).decode();
    assert_eq!(samples(&batch, &[]), ["m{exported_instance=db,instance=a,job=import} 1"]);

    let meter = field(1, [field(1, "m"), pair(2, "job", "import")].concat());
    let body = [meter, field(3, "shop"), field(4, "one")].concat();
    let batch = Sent::new("/skywalking.v3.MeterReportService/collect", "", body).decode();
    assert_eq!(samples(&batch, &[]), ["m{exported_job=import,instance=one,job=shop} 0"]);

    let batch =
        Sent::new("/write?db=prod", "", "room 温度=21,湿度=60\npg,db=app v=1\npg,db=prod v=2").decode();
    assert_eq!(
        samples(&batch, &[]),
        [
            "room_温度{db=prod} 21",
            "room_湿度{db=prod} 60",
            "pg_v{db=app,influx_db=prod} 1",
            "pg_v{db=prod} 2"
        ]
    );
}

#[test]
fn requests_that_would_look_empty_are_refused() {
    let (mut one, mut two) =
        (Sent::recorded("prometheus_v1-").remove(0), Sent::recorded("prometheus_v2-").remove(0));
    std::mem::swap(&mut one.content_type, &mut two.content_type);
    for (sent, expected) in [
        (one, "400 invalid body: the remote write version differs"),
        (two, "400 invalid body: the remote write version differs"),
        (Sent::new("/api/v1/write", "application/x-protobuf;proto=v3", ""), "415 unsupported content type"),
        (Sent::new("/v1/logs", JSON, r#"{"resourceSpans":[]}"#), "400 invalid resourceLogs: missing"),
        (Sent::new("/v1/logs", "text/plain", "{}"), "415 unsupported content type `text/plain`"),
        (
            Sent::new("/v1/logs", JSON, r#"{"resourceLogs":[{"scopeLogs":7}]}"#),
            "400 invalid resourceLogs.scopeLogs",
        ),
        (Sent::new("/v1/logs", JSON, "{} {}"), "400 invalid body: trailing characters"),
        (Sent::new("/v1/logs", PROTOBUF, [10, 5, 0]), "400 invalid body: not a protobuf message"),
        (Sent::new("/loki/api/v1/push", JSON, "{}"), "400 invalid streams: missing"),
        (Sent::new("/api/1/store/", "", ""), "400 invalid body"),
        (Sent::new("/api/1/envelope/", "", "{}\n{\"length\":9}\n"), "400 invalid item header.length"),
        (Sent::new("/write?precision=d", "", "m v=1"), "400 invalid precision"),
    ] {
        assert!(sent.error().starts_with(expected), "{}", sent.error());
    }
}

#[test]
fn remote_write_keeps_the_valid_series() {
    let series = |labels: &[(&str, &str)]| {
        let labels = labels.iter().flat_map(|(name, value)| pair(1, name, value));
        field(1, labels.chain(field(2, int(2, 1)).repeat(2)).collect::<Vec<_>>())
    };
    let body = [
        series(&[("b", "2"), ("empty", ""), ("__name__", "utf8.name"), ("a", "1")]),
        series(&[("a", "1")]),
        series(&[("__name__", "m"), ("a", "1"), ("a", "2")]),
        series(&[("__name__", "m"), ("a", &"x".repeat(4097))]),
    ];
    let batch = Sent::new("/api/v1/write", PROTOBUF, body.concat()).decode();
    assert_eq!(samples(&batch, &[]), ["utf8.name{a=1,b=2} 0"; 2]);
    assert_eq!(rejected(&batch), [(Reason::Invalid, 4), (Reason::LabelTooLong, 2)]);
}

#[test]
fn remote_write_2_resolves_the_symbols_of_exemplars() {
    let symbols = ["", "__name__", "m", "trace_id", "abc"].map(|symbol| field(4, symbol)).concat();
    let exemplars = [field(4, field(1, [3, 4])), field(4, field(1, [3, 5]))].concat();
    let batch =
        Sent::new("/api/v1/write", V2, [symbols, field(5, [field(1, [1, 2]), exemplars].concat())].concat());
    let batch = batch.decode();
    assert_eq!(labels(&all_series(&batch).next().unwrap().exemplars[0].labels), "trace_id=abc");
    assert_eq!(rejected(&batch), [(Reason::Invalid, 1)]);
}

#[test]
fn remote_write_takes_zstd_and_snappy_under_either_name() {
    let plain = field(1, [pair(1, "__name__", "m"), field(2, int(2, 1))].concat());
    let snappy = snap::raw::Encoder::new().compress_vec(&plain).unwrap();
    for body in [zstd::encode_all(&plain[..], 1).unwrap(), snappy] {
        for encoding in ["", "snappy", "zstd"] {
            let sent = Sent { encoding: encoding.to_owned(), ..Sent::new("/api/v1/write", PROTOBUF, &body) };
            assert_eq!(samples(&sent.decode(), &[]), ["m{} 0"], "{encoding}");
        }
    }
}

#[test]
fn influx_3_guesses_the_precision_unless_it_is_given() {
    let body = "a v=1 1700000000\nb v=1 1700000000001\nc v=1 1700000000002000\nd v=1 1700000000003000000";
    let times = |url: &str, body: &str| {
        Vec::from_iter(all_series(&Sent::new(url, "", body).decode()).map(|it| it.samples[0].time_ms))
    };
    assert_eq!(times("/api/v3/write_lp?db=d", body), [0, 1, 2, 3].map(|ms| 1_700_000_000_000 + ms));
    assert_eq!(times("/api/v3/write_lp?precision=millisecond", "a v=1 5"), [5]);
}

#[test]
fn influx_keeps_the_valid_lines() {
    let body = "# comment\n\ncpu,a.b=1,a_b=2 idle=1e2,up=F 5\r\ncpu\ncpu v=x\ncpu v=1 soon\n\
                cpu v=1 9223372036854775807\ncpu v=\"open\n5xx  v=18446744073709551615u";
    let batch = Sent::new("/write?precision=s", "", body).decode();
    assert_eq!(
        samples(&batch, &[]),
        ["cpu_idle{a_b=1;2} 100", "cpu_up{a_b=1;2} 0", "_5xx_v{} 18446744073709552000"]
    );
    let times: Vec<_> = all_series(&batch).map(|series| series.samples[0].time_ms).collect();
    assert_eq!(times, [5000, 5000, NOW_NS / 1_000_000]);
    assert_eq!(
        batch.rejected.to_string(),
        "rejected 5 of the items; invalid: 5 (field: expected key=value in `cpu`)"
    );
}

#[test]
fn loki_keeps_lines_of_the_same_time_in_order() {
    let values: Vec<_> =
        (0..30).map(|line| format!(r#"["1000000000","{line}",{{"trace_id":"t"}}]"#)).collect();
    let body =
        format!(r#"{{"streams":[{{"stream":{{"app":"a"}},"values":[["now","x"],{}]}}]}}"#, values.join(","));
    let batch = Sent::new("/loki/api/v1/push", "application/json; charset=utf-8", body).decode();
    let logs = &batch.groups[0].logs;
    assert!(logs.iter().map(|log| log.body.parse::<i32>().unwrap()).eq(0..30));
    assert!(logs.iter().all(|log| log.time_ns == 1_000_000_000 && log.trace_id == "t"));
    assert_eq!(rejected(&batch), [(Reason::Invalid, 1)]);
}

#[test]
fn loki_protobuf_has_quoted_labels_and_structured_metadata() {
    let entry = field(2, [field(2, "line"), pair(3, "level", "debug")].concat());
    let stream = |labels: &str| field(1, [field(1, labels), entry.clone()].concat());
    let body =
        [stream(r#"{a="x\",\\\n\u00fc\xc3\xbc", b="C:\dir", level="info"}"#), stream("{a=1}")].concat();
    let body = snap::raw::Encoder::new().compress_vec(&body).unwrap();
    let batch = Sent::new("/loki/api/v1/push", "", body).decode();
    let group = &batch.groups[0];
    assert_eq!((group.stream.get("a"), group.stream.get("b")), (Some("x\",\\\nüü"), Some(r"C:\dir")));
    assert_eq!((group.logs[0].severity, &*labels(&group.logs[0].attributes)), (5, "level=debug"));
    assert_eq!(rejected(&batch), [(Reason::Invalid, 1)]);
}

#[test]
fn sentry_reads_past_items_that_it_does_not_store() {
    let event = |message, fingerprint| {
        let rest = r#""timestamp":"2023-11-14T23:13:20+01:00","tags":[["service.name","shop"]]"#;
        format!(
            "{{\"type\":\"event\"}}\n{{\"message\":\"{message}\",\"fingerprint\":{fingerprint},{rest}}}\n"
        )
    };
    let others = "{}\n{\"type\":\"attachment\",\"length\":3}\na\nb\n{\"type\":\"session\"}\n{}\n".to_owned();
    let body = [others, event("a", "[\"x\"]"), event("b", "[\"x\"]"), event("x", "[\"{{ default }}\"]")];
    let batch = Sent::new("/api/1/envelope/", "", body.concat()).decode();
    assert_eq!(rejected(&batch), [(Reason::Unsupported, 1)]);
    assert_eq!(
        (&*labels(&batch.groups[0].resource), batch.counts().logs),
        ("sentry.project=1,service.name=shop", 3)
    );
    for log in &batch.groups[0].logs {
        // The FNV-1a hash of the project, a NUL and "x".
        assert_eq!(
            (log.time_ns, log.attributes.get("sentry.fingerprint")),
            (NOW_NS, Some("460bff1818a76f24"))
        );
    }
}

#[test]
fn older_clients_are_understood() {
    let stream = r#"{"labels":"{a=\"b\"}","entries":[{"ts":"2023-11-14T22:13:20Z","line":"WARN x"}]}"#;
    for (path, body, expected) in [
        ("/api/prom/push", &*format!(r#"{{"streams":[{stream}]}}"#), ("WARN x", 13)),
        ("/api/1/store/", "eJyrVspNLS5OTE9VslIqSixLzVPSUcpJLUvNUbIyNqgFAJ+JCeE=", ("raven", 13)),
        ("/api/1/store", r#"{"sentry.interfaces.Exception":{"type":"E","value":"x"}}"#, ("E: x", 17)),
    ] {
        let log = Sent::new(path, JSON, body).decode().groups[0].logs[0].clone();
        assert_eq!(((&*log.body, log.severity), log.time_ns), (expected, NOW_NS));
    }
}

#[test]
fn skywalking_streams_name_their_service_once() {
    let mut call = Call::for_path("/skywalking.v3.MeterReportService/collect").unwrap();
    let meter = field(1, field(1, "m"));
    let first = [meter.clone(), field(3, "shop"), field(4, "one"), int(5, 77)].concat();
    for message in [first, meter] {
        let batch = call.decode(&message, "", NOW_NS, &Limits::default()).unwrap();
        assert_eq!(samples(&batch, &[]), ["m{instance=one,job=shop} 0"]);
        assert_eq!(batch.groups[0].series[0].samples[0].time_ms, 77);
    }
}

/// Otherwise the Python agent prints a traceback on exit, and skips the rest of its final flush.
#[test]
fn skywalking_snapshot_stream_is_served() {
    assert!(Call::for_path("/skywalking.v3.ProfileTask/collectSnapshot").is_some());
}

#[test]
fn skywalking_jvm_metrics() {
    let metric = [
        field(4, [int(1, 2), int(2, 1), int(3, u64::MAX), int(4, 5), int(5, 6)].concat()),
        field(5, [int(1, 1), int(2, 2), int(3, 250)].concat()),
        field(7, [int(1, 10), int(2, 1), int(3, 11)].concat()),
    ];
    let body = [field(1, metric.concat()), field(2, "shop")].concat();
    let batch = Sent::new("/skywalking.v3.JVMMetricReportService/collect", "", body).decode();
    let expected = [
        "jvm_memory_pool_init_bytes{pool=old_gen} 1",
        "jvm_memory_pool_max_bytes{pool=old_gen} -1",
        "jvm_memory_pool_used_bytes{pool=old_gen} 5",
        "jvm_memory_pool_committed_bytes{pool=old_gen} 6",
        "jvm_gc_collections_total{phase=old} +2",
        "jvm_gc_seconds_total{phase=old} +0.25",
        "jvm_classes_currently_loaded{} 10",
        "jvm_classes_unloaded_total{} 1",
        "jvm_classes_loaded_total{} 11",
    ];
    assert_eq!(samples(&batch, &[("job", "shop")]), expected);
}

#[test]
fn every_protocol_with_spans_passes_on_a_warning() {
    let mut warned = Rejected::default();
    warned.warning = Some("too many names".to_owned());
    for (path, status) in [("/v1/traces", 200), ("/v3/segment", 200), ("/api/1/envelope/", 400)] {
        let response = Protocol::for_path(path).unwrap().respond(JSON, Counts::default(), &warned);
        let body = String::from_utf8(response.body).unwrap();
        assert!(response.status == status && body.contains("too many names"), "{path}: {body}");
    }
    let call = Call::for_path("/skywalking.v3.TraceSegmentReportService/collect").unwrap();
    assert_eq!(call.respond(&warned), Ok(field(1, field(1, "too many names"))));
}

#[test]
fn every_protocol_reports_rejected_items() {
    let mut rejected = Rejected::default();
    rejected.add(Reason::TooOld, 2, || "\"m\"\n".to_owned());
    let (message, written) = (rejected.to_string(), Counts { samples: 3, exemplars: 1, ..Counts::default() });
    let json = |body: &[u8]| serde_json::from_slice::<serde_json::Value>(body).unwrap();

    let otlp = Protocol::Otlp(Signal::Logs);
    let response = otlp.respond(PROTOBUF, written, &rejected);
    assert_eq!((response.status, response.body), (200, field(1, [int(1, 2), field(2, &message)].concat())));
    let partial = &json(&otlp.respond(JSON, written, &rejected).body)["partialSuccess"];
    assert!(partial["rejectedLogRecords"] == "2" && partial["errorMessage"] == message);
    assert_eq!(otlp.respond(JSON, written, &Rejected::default()).body, b"{}");

    for path in ["/api/v1/write", "/write", "/loki/api/v1/push", "/api/1/envelope/", "/v3/segment"] {
        let protocol = Protocol::for_path(path).unwrap();
        assert_eq!(protocol.respond(JSON, written, &Rejected::default()).status / 100, 2);
        let response = protocol.respond(JSON, written, &rejected);
        assert!(response.status == 400 && String::from_utf8_lossy(&response.body).contains("too_old: 2"));
    }
    let influx = json(&Protocol::Influx.respond("", written, &rejected).body);
    assert_eq!(influx["error"], format!("partial write: {message}"));
    assert_eq!(
        Call::for_path("/skywalking.v3.LogReportService/collect").unwrap().respond(&rejected),
        Err(message)
    );

    // Prometheus takes a 2.0 response without these headers for a failure.
    for rejected in [rejected, Rejected::default()] {
        let headers = Protocol::RemoteWrite.respond(V2, written, &rejected).headers;
        for (kind, count) in [("samples", "3"), ("histograms", "0"), ("exemplars", "1")] {
            let name = format!("x-prometheus-remote-write-{kind}-written");
            assert!(headers.iter().any(|header| header.0 == name && header.1 == count));
        }
    }
}
