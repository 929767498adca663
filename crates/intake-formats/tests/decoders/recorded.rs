//! Compares what real senders sent with what the programs in `testdata/senders` passed to them.

use metaflow_intake_formats::{
    Batch, Bucket, Group, Labels, LogRecord, MetricType, STALE_NAN_BITS, Span, SpanKind, Status,
};

use crate::{Sent, all_series, labels, samples};

/// All requests of a sender, none of which may have a rejected item.
fn sent_by(sender: &str) -> Batch {
    let mut all = Batch::default();
    for sent in Sent::recorded(&format!("{sender}-")) {
        let batch = sent.decode();
        assert!(batch.rejected.is_empty(), "{}: {}", sent.url, batch.rejected);
        all.groups.extend(batch.groups);
        all.metadata.extend(batch.metadata);
    }
    all
}

fn span<'a>(batch: &'a Batch, name: &str) -> &'a Span {
    batch
        .groups
        .iter()
        .flat_map(|group| &group.spans)
        .find(|span| span.name == name)
        .expect("the span exists")
}

fn log<'a>(batch: &'a Batch, start: &str) -> (&'a Group, &'a LogRecord) {
    let mut logs = batch.groups.iter().flat_map(|group| group.logs.iter().map(move |log| (group, log)));
    logs.find(|(_, log)| log.body.starts_with(start)).expect("the log record exists")
}

fn buckets(buckets: &[Bucket]) -> Vec<(i32, f64)> {
    buckets.iter().map(|bucket| (bucket.index, bucket.count)).collect()
}

#[test]
fn remote_write_has_samples_stale_markers_and_metadata() {
    for sender in ["prometheus_v1", "prometheus_v2", "vmagent"] {
        let batch = sent_by(sender);
        let mut lines = samples(&batch, &[("instance", "shop:9100"), ("job", "shop")]);
        lines.retain(|line| line.starts_with("shop_"));
        let expected = [
            "shop_orders_total{city=Zürich} 42",
            "shop_limit{} NaN",
            "shop_orders_total{city=Zürich} stale",
            "shop_limit{} stale",
        ];
        assert_eq!(lines, expected, "{sender}");
        let orders = batch.metadata.iter().find(|metadata| metadata.name == "shop_orders_total").unwrap();
        assert_eq!((orders.kind, &*orders.help), (MetricType::Counter, "Orders."), "{sender}");
        let mut times = all_series(&batch).flat_map(|series| &series.samples).map(|sample| sample.time_ms);
        assert!(times.all(|time| (1_700_000_000_000..4_000_000_000_000).contains(&time)), "{sender}");
    }
}

#[test]
fn remote_write_has_native_histograms_and_exemplars() {
    for sender in ["prometheus_v1", "prometheus_v2"] {
        let batch = sent_by(sender);
        let histograms: Vec<_> = all_series(&batch).flat_map(|series| &series.histograms).collect();
        let [live, stale] = histograms[..] else { panic!("{histograms:?}") };
        assert_eq!((live.count, live.sum, live.schema), (7.0, 9.5, 1));
        assert_eq!((live.zero_threshold, live.zero_count), (0.001, 1.0));
        assert_eq!(buckets(&live.positive), [(-1, 2.0), (0, 1.0), (3, 3.0)]);
        assert_eq!(stale.sum.to_bits(), STALE_NAN_BITS);
    }
    let batch = sent_by("prometheus_v1");
    let series = all_series(&batch).find(|series| !series.exemplars.is_empty()).unwrap();
    assert_eq!(series.name, "shop_orders_total");
    assert_eq!((&*labels(&series.exemplars[0].labels), series.exemplars[0].value), ("trace_id=abc", 1.0));
}

#[test]
fn opentelemetry_python_metrics() {
    for sender in ["otel_python", "otel_python_grpc"] {
        let batch = sent_by(sender);
        let shared =
            [("job", "shop"), ("instance", "one"), ("service_name", "shop"), ("otel_scope_name", "cart")];
        let expected = [
            "cpu_utilization_ratio{} 0.25",
            "queue_length{} -3",
            "request_duration_seconds_bucket{le=0.1} 1",
            "request_duration_seconds_bucket{le=1} 3",
            "request_duration_seconds_bucket{le=+Inf} 4",
            "request_duration_seconds_count{} 4",
            "request_duration_seconds_sum{} 5.0625",
            "sent_bytes_total{http_route=/cart} 7",
        ];
        assert_eq!(samples(&batch, &shared), expected);
        let series = |name| all_series(&batch).find(|series| series.name == name).unwrap();
        assert_eq!(series("target_info").labels.get("os_type"), Some("linux"));
        let exemplar = &series("sent_bytes_total").exemplars[0];
        assert_eq!(exemplar.labels.get("trace_id"), Some(&*span(&batch, "GET /cart").trace_id));

        // The SDK chose a finer scale than Prometheus has.
        let histogram = &series("payload_bytes").histograms[0];
        assert_eq!(
            (histogram.schema, histogram.count, histogram.sum, histogram.zero_count),
            (8, 5.0, 4110.0, 1.0)
        );
        let index = |value: f64| (value.log2() * 256.0).ceil() as i32;
        assert_eq!(
            buckets(&histogram.positive),
            [(index(1000.0), 2.0), (index(1010.0), 1.0), (index(1100.0), 1.0)]
        );
    }
}

#[test]
fn opentelemetry_python_spans_and_logs() {
    for sender in ["otel_python", "otel_python_grpc"] {
        let batch = sent_by(sender);
        let (root, child) = (span(&batch, "GET /cart"), span(&batch, "SELECT"));
        assert_eq!(
            (root.kind, root.status, &*root.status_message),
            (SpanKind::Server, Status::Error, "out of stock")
        );
        assert_eq!(
            labels(&root.attributes.values),
            r#"http.response.status_code=500,items=["a","b"],ratio=0.5,retry=true"#
        );
        let types = "http.response.status_code=int,items=array,ratio=double,retry=bool";
        assert_eq!((&*labels(&root.attributes.types), &*root.scope.name), (types, "cart"));
        assert_eq!((root.trace_id.len(), root.span_id.len(), &*root.parent_span_id), (32, 16, ""));
        assert_eq!((&child.trace_id, &child.parent_span_id), (&root.trace_id, &root.span_id));
        let start = 10_i64.pow(18);
        assert_eq!((child.kind, child.start_ns, child.end_ns), (SpanKind::Client, start, start + 5));
        let event = &child.events[0];
        assert_eq!(
            (event.time_ns, &*event.name, &*labels(&event.attributes.values)),
            (start + 1, "retry", "attempt=2")
        );
        assert_eq!(child.links[0].span_id, root.span_id);

        let (group, log) = log(&batch, r#"{"left":[1,"two"]}"#);
        assert_eq!(labels(&group.resource), "os.type=linux,service.instance.id=one,service.name=shop");
        assert_eq!(labels(&group.stream), "service_instance_id=one,service_name=shop");
        assert_eq!((log.time_ns, log.severity, log.attributes.get("user")), (start, 13, Some("ada")));
        assert_eq!((&log.trace_id, &log.span_id), (&root.trace_id, &root.span_id));
    }
}

#[test]
fn opentelemetry_node() {
    let batch = sent_by("otel_node");
    let expected = [
        "clicks_total{} +3",
        "limit{} NaN",
        "render_milliseconds_bucket{le=10} +0",
        "render_milliseconds_bucket{le=+Inf} +1",
        "render_milliseconds_count{} +1",
        "render_milliseconds_sum{} +25",
    ];
    assert_eq!(
        samples(&batch, &[("job", "web"), ("service_name", "web"), ("otel_scope_name", "ui")]),
        expected
    );
    let (span, start) = (span(&batch, "GET /"), 10_i64.pow(18));
    assert_eq!((span.kind, span.start_ns, span.end_ns), (SpanKind::Server, start + 1, start + 7));
    assert_eq!(span.attributes.values.get("http.response.status_code"), Some("200"));
    let (_, log) = log(&batch, "cut \u{fffd}");
    assert_eq!((log.time_ns, log.severity), (start + 3, 17));
}

#[test]
fn influx_client() {
    let batch = sent_by("influx_python");
    let tags = [("db", "ops/raw"), ("host", "web 1"), ("mount_path", "/a,b=c")];
    assert_eq!(samples(&batch, &tags), ["disk_io_busy{} 0.5", "disk_io_ok{} 1", "disk_io_reads{} 7"]);
    assert!(all_series(&batch).all(|series| series.samples[0].time_ms == 1_000_000_000_123));
    let (group, log) = log(&batch, "a \"quoted\"\nC:\\ line");
    assert_eq!((group.stream.get("measurement"), group.stream.get("host")), (Some("disk io"), Some("web 1")));
    assert_eq!((log.time_ns, &*labels(&log.attributes)), (1_000_000_000_123_000_000, "field=note"));
}

#[test]
fn loki_clients() {
    for (sender, body, severity, stream) in [
        (
            "loki_python",
            "out of stock\nsecond line",
            17,
            "application=shop,city=Zürich,logger=cart,service_name=shop,severity=error",
        ),
        ("loki_winston", "slow page", 13, "city=Zürich,job=web,level=warn,service_name=web"),
    ] {
        let batch = sent_by(sender);
        let (group, log) = log(&batch, body);
        assert_eq!((&*labels(&group.stream), log.severity), (stream, severity));
        assert!(log.time_ns > crate::NOW_NS);
    }
}

#[test]
fn sentry_python() {
    let batch = sent_by("sentry_python");
    let resource = "deployment.environment.name=test,host.name=web-1,sentry.project=1,\
                    service.name=shop,service.version=1.2";
    let (root, child) = (span(&batch, "GET /cart"), span(&batch, "SELECT"));
    assert_eq!(
        (root.kind, child.kind, &child.parent_span_id),
        (SpanKind::Server, SpanKind::Client, &root.span_id)
    );
    assert!(root.start_ns < child.start_ns && child.end_ns < root.end_ns);
    assert_eq!(child.attributes.values.get("rows"), Some("3"));

    let [tea, milk, warning, message] =
        ["ValueError: out of stock: tea", "ValueError: out of stock: milk", "low stock", "restocked"].map(
            |body| {
                let (group, log) = log(&batch, body);
                assert_eq!(labels(&group.resource), resource);
                log
            },
        );
    assert_eq!([tea.severity, warning.severity, message.severity], [17, 13, 9]);
    assert_eq!(
        (&tea.trace_id, &tea.span_id, &warning.span_id),
        (&root.trace_id, &child.span_id, &child.span_id)
    );
    assert!((child.start_ns..child.end_ns).contains(&tea.time_ns));
    assert_eq!(tea.attributes.get("city"), Some("Bern"));
    assert_eq!(
        tea.attributes.get("exception.stacktrace"),
        Some("ValueError: out of stock: tea\n  at <module> (sentry.py:20)\n  at reserve (sentry.py:12)\n")
    );
    let [tea, milk, message] =
        [tea, milk, message].map(|log| log.attributes.get("sentry.fingerprint").unwrap());
    assert!(tea == milk && tea != message);
}

#[test]
fn sentry_node() {
    let batch = sent_by("sentry_node");
    let (root, child) = (span(&batch, "GET /"), span(&batch, "GET /cart"));
    assert_eq!((root.kind, root.status), (SpanKind::Server, Status::Ok));
    assert_eq!(
        (child.kind, child.status, &child.parent_span_id),
        (SpanKind::Client, Status::Error, &root.span_id)
    );
    assert_eq!(child.attributes.values.get("http.response.status_code"), Some("503"));
    let (group, error) = log(&batch, "TypeError: no cart");
    assert_eq!((group.stream.get("service_name"), &error.span_id), (Some("web"), &root.span_id));
}

#[test]
fn skywalking_spans_and_logs() {
    for sender in ["skywalking_python", "skywalking_python_http"] {
        let batch = sent_by(sender);
        let resource = Labels::from_iter([("service.name", "shop"), ("service.instance.id", "one")]);
        let (described, others): (Vec<_>, Vec<_>) =
            batch.groups.iter().partition(|group| group.resource.get("process.pid").is_some());
        assert!(others.iter().all(|group| group.resource == resource));
        assert_eq!(described[0].resource.get("host.name"), Some("vm"));
        assert_eq!(described[0].series[0].labels.get("instance"), Some("one"));
        let (entry, exit) = (span(&batch, "/cart"), span(&batch, "SELECT"));
        assert_eq!((&*entry.trace_id, &*entry.parent_span_id), ("trace1", "segment1-3"));
        assert_eq!((entry.kind, entry.status), (SpanKind::Server, Status::Error));
        assert_eq!(entry.attributes.values.get("http.request.method"), Some("GET"));
        assert_eq!(entry.attributes.values.get("http.response.status_code"), Some("500"));
        assert_eq!((exit.kind, &exit.parent_span_id), (SpanKind::Client, &entry.span_id));
        assert_eq!(
            labels(&exit.attributes.values),
            "server.address=db,server.port=5432,skywalking.component_id=7010,skywalking.layer=Database"
        );
        let (_, log) = log(&batch, "low stock");
        assert_eq!((log.severity, &*log.trace_id, &log.span_id), (13, "trace1", &exit.span_id));
        assert!((exit.start_ns..=exit.end_ns).contains(&log.time_ns));
    }
}

#[test]
fn skywalking_meters() {
    let expected = [
        "orders{city=Bern} 2",
        "latency_bucket{le=10} 1",
        "latency_bucket{le=100} 3",
        "latency_bucket{le=+Inf} 4",
        "latency_count{} 4",
    ];
    let mut found = samples(&sent_by("skywalking_python"), &[("job", "shop"), ("instance", "one")]);
    found.retain(|line| !line.starts_with("target_info"));
    assert_eq!(found[..5], expected);
}
