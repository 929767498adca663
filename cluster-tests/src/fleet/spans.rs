//! Sends the spans of the traced requests to a node, as OTLP in JSON.
//!
//! Databases send no spans, and a queue's are those of consumers. Agents observe the same requests, so only
//! the consumers' spans count.

use std::{collections::BTreeMap, convert::Infallible, fmt::Display, ops::Range, time::Duration};

use anyhow::{Result, ensure};
use metaflow_schema::enums::{L7Protocol, SpanKind};
use tokio::{sync::watch, time::sleep};

use super::{
    clock, discovery,
    size::{has_agent, listener, pod_address, service_name},
    traffic::{Outcome, Request, TRACE_INTERVAL, Traffic, WIRE_US},
};

/// The default of the SDKs.
const EXPORT_SECONDS: u32 = 5;
/// Keeps an export at a few megabytes.
const TRACED_PER_EXPORT: u32 = 2_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Sends the backlog, and then continues in real time. `sent_until` gets the Unix second that it has reached.
pub(super) async fn send(
    traffic: Traffic,
    url: String,
    sent_until: watch::Sender<u32>,
) -> Result<Infallible> {
    let http = metaflow_tls::http::builder().no_proxy().build()?;
    let seconds_max = (TRACED_PER_EXPORT * TRACE_INTERVAL).div_ceil(traffic.size.requests_per_second);
    let mut start = traffic.first_second;
    loop {
        sleep(Duration::from_secs((start + EXPORT_SECONDS).saturating_sub(clock::seconds()).into())).await;
        let end = clock::seconds().min(start + seconds_max);
        let body = export(traffic, start..end);
        // The node is away while its rollups are rewritten. It recognizes an export that it gets twice.
        let response = loop {
            let request = http.post(format!("{url}/v1/traces")).header("Content-Type", "application/json");
            match request.body(body.clone()).send().await {
                Ok(response) if ![429, 503].contains(&response.status().as_u16()) => break response,
                _ => sleep(RETRY_INTERVAL).await,
            }
        };
        let status = response.status();
        let text = response.text().await?;
        ensure!(status.is_success() && !text.contains("rejected"), "spans were refused: {status} {text}");
        sent_until.send_replace(end);
        start = end;
    }
}

/// The spans of the requests that start in these Unix seconds.
fn export(traffic: Traffic, seconds: Range<u32>) -> String {
    let mut by_pod = BTreeMap::<(u32, String), Vec<String>>::new();
    for second in seconds {
        for (pod, span) in traffic.requests(second).flat_map(|request| spans(&request)) {
            by_pod.entry((pod, discovery::pod_key(traffic, pod, second))).or_default().push(span);
        }
    }
    let resource = |((pod, uid), spans): ((u32, String), Vec<String>)| {
        let attributes = [
            text("service.name", service_name(traffic.size.service_of(pod))),
            text("k8s.pod.uid", uid),
            text("k8s.pod.ip", pod_address(pod)),
        ];
        let (attributes, spans) = (attributes.join(","), spans.join(","));
        format!(r#"{{"resource":{{"attributes":[{attributes}]}},"scopeSpans":[{{"spans":[{spans}]}}]}}"#)
    };
    format!(r#"{{"resourceSpans":[{}]}}"#, Vec::from_iter(by_pod.into_iter().map(resource)).join(","))
}

/// A request's spans, each with the pod that sends it.
fn spans(request: &Request) -> Vec<(u32, String)> {
    let Some((trace_id, client)) = request.trace_id.zip(request.link.client_pod) else { return vec![] };
    let (server, (protocol, port)) = (request.link.server_pod, listener(request.service));
    let own = match protocol {
        L7Protocol::PostgreSql | L7Protocol::Redis => text("db.system.name", protocol.name().to_lowercase()),
        L7Protocol::Kafka => {
            [text("messaging.system", "kafka"), text("messaging.destination.name", request.subject())]
                .join(",")
        }
        _ => [
            text("http.request.method", request.method()),
            text("url.path", request.path()),
            number("http.response.status_code", request.http_status().0),
        ]
        .join(","),
    };
    let shared = [
        own,
        text("server.address", service_name(request.service)),
        number("server.port", port),
        text("tenant", format!("t{}", request.id % 97)),
        number("size", 800 + request.id % 900),
    ]
    .join(",");
    let name = request.endpoint_name();
    let kind = if protocol == L7Protocol::Kafka { SpanKind::Producer } else { SpanKind::Client };
    let peer = text("network.peer.address", pod_address(server));
    let mut spans = vec![(client, span(request, trace_id, kind, &name, &format!("{shared},{peer}")))];
    if let Some(consumer) = request.consumer_pod() {
        let name = request.consumer_endpoint_name();
        spans.push((consumer, span(request, trace_id, SpanKind::Consumer, &name, &shared)));
    } else if protocol == L7Protocol::Http1 && has_agent(request.service) {
        spans.push((server, span(request, trace_id, SpanKind::Server, &name, &shared)));
    }
    spans
}

fn span(request: &Request, trace_id: u128, kind: SpanKind, name: &str, attributes: &str) -> String {
    let (start_us, end_us, client_id) = (request.start_us, request.end_us, request.span_id());
    let (ids, start_us, end_us) = if matches!(kind, SpanKind::Client | SpanKind::Producer) {
        (format!(r#""spanId":"{client_id:016x}""#), start_us, end_us + WIRE_US)
    } else {
        let own_id = client_id.rotate_left(32);
        (format!(r#""spanId":"{own_id:016x}","parentSpanId":"{client_id:016x}""#), start_us + WIRE_US, end_us)
    };
    let has_failed = request.outcome == Outcome::ServerError && kind != SpanKind::Consumer;
    let events = if has_failed && kind == SpanKind::Server { exception(request) } else { String::new() };
    format!(
        concat!(
            r#"{{"traceId":"{:032x}",{},"name":"{}","kind":{},"#,
            r#""startTimeUnixNano":"{}000","endTimeUnixNano":"{}000","#,
            r#""attributes":[{}],"events":[{}],"status":{{"code":{}}}}}"#
        ),
        trace_id,
        ids,
        name,
        kind as u8,
        start_us,
        end_us,
        attributes,
        events,
        if has_failed { 2 } else { 0 }
    )
}

fn exception(request: &Request) -> String {
    let attributes = [
        text("exception.type", "shop.StockException"),
        text("exception.message", format!("no item {}", request.id % 1_000)),
        text("exception.stacktrace", r"at shop.Stock.reserve(Stock.java:42)\n".repeat(30)),
    ];
    let (end_us, attributes) = (request.end_us, attributes.join(","));
    format!(r#"{{"name":"exception","timeUnixNano":"{end_us}000","attributes":[{attributes}]}}"#)
}

/// An attribute whose value needs no escapes.
fn text(key: &str, value: impl Display) -> String {
    format!(r#"{{"key":"{key}","value":{{"stringValue":"{value}"}}}}"#)
}

fn number(key: &str, value: impl Display) -> String {
    format!(r#"{{"key":"{key}","value":{{"intValue":"{value}"}}}}"#)
}
