//! Converts spans to rows of the request log.
//!
//! Well-known attributes, in OpenTelemetry's current and previous spelling, fill the columns that agents
//! fill. All rows are marked as `duplicate`, because an agent may have observed the same request.
//! Server spans also become request metrics (`span_metrics`).

use std::{borrow::Cow, collections::HashSet, net::IpAddr};

use metaflow_intake_formats::{Group, Labels, Span, SpanKind, Status};
use metaflow_schema::{
    enums::{L7Protocol, L7Type, ObservationPoint, RequestClass, ResponseStatus, SignalSource},
    probes,
    tables::L7_FLOW_LOG,
    texts::shortened,
};
use metaflow_wire::{BatchBuilder, Map, layout, set_row};
use serde_json::{Value, json};

use crate::{
    Conversion,
    batches::Batches,
    fingerprint, lock,
    source::{self, Source, first},
    span_metrics::SpanMetrics,
    with_resource,
};

/// Spans in each of two generations (9 MB each): at least 20 seconds at 20,000 spans a second.
const RECENT_MAX: usize = 450_000;
/// Limit on a column that repeats an attribute.
const COLUMN_BYTES_MAX: usize = 1_024;
/// Upper bound on the strings in all such columns.
const COLUMNS_BYTES_MAX: usize = 8 * COLUMN_BYTES_MAX;
/// The size of an empty event or link as JSON.
const NESTED_BYTES_MIN: usize = 39;
pub(crate) const TCP: u8 = 6;

layout!(SpanRows = L7_FLOW_LOG);

/// The spans that were stored last, so that a retry does not store them again.
#[derive(Debug, Default)]
pub(crate) struct RecentSpans {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

/// The request that a span describes.
pub(crate) struct Request<'a> {
    pub(crate) protocol: L7Protocol,
    pub(crate) status: ResponseStatus,
    class: RequestClass,
    code: i32,
    operation: &'a str,
    pub(crate) domain: Cow<'a, str>,
    pub(crate) endpoint: Cow<'a, str>,
    /// The address of the side that did not report the span.
    pub(crate) peer: Option<IpAddr>,
    /// Ties a server span to the request that an agent observed.
    client_port: u16,
    pub(crate) server_port: u16,
}

impl RecentSpans {
    pub(crate) fn extend(&mut self, keys: Vec<u64>) {
        for key in keys {
            if self.current.len() >= RECENT_MAX {
                self.previous = std::mem::take(&mut self.current);
            }
            self.current.insert(key);
        }
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.current.contains(&key) || self.previous.contains(&key)
    }
}

pub(crate) fn convert(conversion: &mut Conversion<'_>, groups: &[Group]) {
    let mut rows = Batches::<SpanRows>::new();
    let mut metrics = SpanMetrics::new();
    let (sender, no_labels) = (source::sender(conversion), Labels::default());
    for Group { resource, spans, .. } in groups.iter().filter(|group| !group.spans.is_empty()) {
        let source = Source::new(conversion.arrival.protocol, &sender, resource, &no_labels);
        let origin = source.origin();
        for span in spans {
            // Checked first, because JSON values take many times the memory.
            let nested =
                span.events.iter().map(|it| &it.attributes).chain(span.links.iter().map(|it| &it.attributes));
            if !conversion.fits(nested.map(|it| it.bytes() + NESTED_BYTES_MIN).sum(), "a span") {
                continue;
            }
            let extras = extras(span);
            let own = [&origin, &span.trace_id, &span.span_id, &span.parent_span_id].map(String::len);
            let bytes = own.into_iter().chain(extras.iter().map(|(_, value)| value.len())).sum::<usize>()
                + span.attributes.bytes()
                + resource.bytes()
                + COLUMNS_BYTES_MAX;
            let second = span.end_ns.div_euclid(1_000_000_000);
            if !conversion.is_in_range(&L7_FLOW_LOG, second, "a span") || !conversion.fits(bytes, "a span") {
                continue;
            }
            conversion.result.accepted.spans += 1;
            // With B3 propagation, a client and its server share a span ID.
            let key = fingerprint([span.trace_id.as_str(), &span.span_id, kind(span).1]);
            let request = Request::of(span);
            if kind(span).0 == ObservationPoint::ServerApp && request.class == RequestClass::Regular {
                metrics.add(conversion, key, span, &request);
            }
            if lock(&conversion.intake.spans).contains(key) {
                continue;
            }
            let open = rows.begin_row(second, bytes);
            open.receipt.spans.push(key);
            let attributes =
                with_resource(&span.attributes, resource).map(|(name, value)| (lowercase(name), value));
            let extras = extras.iter().filter(|(_, value)| !value.is_empty());
            set_row!(open.builder, {
                flow_id: key,
                // Tells apart the requests on one connection, as sequence numbers do for agents.
                request_id: key as u32,
                app_service_id: column(source.service),
                origin: origin.as_str(),
                attributes: Map(attributes.chain(extras.map(|(name, value)| (Cow::from(*name), &**value)))),
            });
            set_span(&mut open.builder, span);
            set_request(&mut open.builder, span, &request);
        }
        metrics.end_source(&column(source.service), &origin);
    }
    conversion.result.outputs.extend(rows.finish().chain(metrics.finish()));
}

fn set_span(builder: &mut BatchBuilder<SpanRows>, span: &Span) {
    let [start, end] = [span.start_ns, span.end_ns].map(|time| (time.max(0) / 1_000).cast_unsigned());
    set_row!(builder, {
        start_time: start.min(end),
        time: end,
        response_duration: end.saturating_sub(start),
        duplicate: true,
        observation_point: kind(span).0 as u8,
        signal_source: SignalSource::Otel as u8,
        l7_type: L7Type::Session as u8,
        trace_id: span.trace_id.as_str(),
        span_id: span.span_id.as_str(),
        parent_span_id: span.parent_span_id.as_str(),
    });
}

fn set_request(builder: &mut BatchBuilder<SpanRows>, span: &Span, request: &Request<'_>) {
    let Request {
        protocol,
        status,
        class,
        code,
        operation,
        domain,
        endpoint,
        peer,
        client_port,
        server_port,
    } = request;
    let target = ["url.path", "http.target", "url.full", "http.url", "db.query.text", "db.statement"];
    set_row!(builder, {
        l7_protocol: *protocol as u8,
        response_status: *status as u8,
        request_class: *class as u8,
        response_code: *code,
        response_exception: column(&span.status_message),
        request_type_id: column(operation),
        request_domain_id: &**domain,
        endpoint_id: &**endpoint,
        request_resource: attribute_or_name(span, &target),
        client_port: *client_port,
        server_port: *server_port,
        protocol: if *server_port == 0 { 0 } else { TCP },
    });
    let Some(ip) = *peer else { return };
    if kind(span).0 == ObservationPoint::ClientApp {
        set_row!(builder, { server_ip: ip });
    } else {
        set_row!(builder, { client_ip: ip });
    }
}

impl<'a> Request<'a> {
    fn of(span: &'a Span) -> Self {
        let get = |names: &[&str]| first(&span.attributes, names);
        let method = get(&["http.request.method", "http.method"]);
        let protocol = match get(&["rpc.system.name", "rpc.system", "db.system.name", "db.system"]) {
            "grpc" => L7Protocol::Grpc,
            "mysql" | "mariadb" => L7Protocol::MySql,
            "postgresql" => L7Protocol::PostgreSql,
            "redis" => L7Protocol::Redis,
            _ if method.is_empty() => L7Protocol::Unknown,
            _ if get(&["network.protocol.version", "http.flavor"]).starts_with('2') => L7Protocol::Http2,
            _ => L7Protocol::Http1,
        };
        let http_code = get(&["http.response.status_code", "http.status_code"]).parse::<i32>().ok();
        let status = match (span.status, http_code) {
            (Status::Ok, _) => ResponseStatus::Normal,
            (_, Some(400..500)) => ResponseStatus::ClientError,
            (Status::Error, _) | (_, Some(500..)) => ResponseStatus::ServerError,
            (Status::Unset, _) => ResponseStatus::Normal,
        };
        let address =
            |names: &[&str]| names.iter().find_map(|name| span.attributes.get(name)?.parse::<IpAddr>().ok());
        let port = |names: &[&str]| get(names).parse::<u16>().unwrap_or(0);
        let (peer, client_port, server_port) = match kind(span).0 {
            ObservationPoint::ClientApp => (
                address(&["network.peer.address", "net.peer.ip", "server.address", "net.peer.name"]),
                0,
                port(&["network.peer.port", "server.port", "net.peer.port"]),
            ),
            ObservationPoint::ServerApp => (
                address(&["network.peer.address", "net.peer.ip", "client.address"]),
                port(&["network.peer.port", "net.sock.peer.port", "net.peer.port", "client.port"]),
                port(&["server.port", "net.host.port"]),
            ),
            _ => (None, 0, 0),
        };
        Self {
            protocol,
            status,
            class: probes::classify(
                get(&["user_agent.original", "http.user_agent"]),
                method,
                get(&["url.path", "http.target"]),
            ),
            code: http_code.or_else(|| get(&["rpc.grpc.status_code"]).parse().ok()).unwrap_or(0),
            operation: if method.is_empty() { get(&["db.operation.name", "db.operation"]) } else { method },
            domain: column(get(&["db.namespace", "db.name", "server.address", "net.peer.name"])),
            endpoint: attribute_or_name(span, &["http.route"]),
            peer,
            client_port,
            server_port,
        }
    }
}

fn attribute_or_name<'a>(span: &'a Span, names: &[&str]) -> Cow<'a, str> {
    column(Some(first(&span.attributes, names)).filter(|it| !it.is_empty()).unwrap_or(&span.name))
}

fn kind(span: &Span) -> (ObservationPoint, &'static str) {
    match span.kind {
        SpanKind::Client => (ObservationPoint::ClientApp, "client"),
        SpanKind::Producer => (ObservationPoint::ClientApp, "producer"),
        SpanKind::Server => (ObservationPoint::ServerApp, "server"),
        SpanKind::Consumer => (ObservationPoint::ServerApp, "consumer"),
        SpanKind::Internal | SpanKind::Unspecified => (ObservationPoint::App, "internal"),
    }
}

/// The parts of a span that have no column, or none that is sure to keep them whole, as attributes.
fn extras(span: &Span) -> [(&'static str, Cow<'_, str>); 5] {
    let object =
        |labels: &Labels| Value::Object(labels.iter().map(|(k, v)| (k.to_owned(), v.into())).collect());
    let array =
        |all: Vec<Value>| if all.is_empty() { Cow::from("") } else { Value::from(all).to_string().into() };
    let events = span.events.iter();
    let events = events
        .map(|it| json!({ "name": it.name, "time_ns": it.time_ns, "attributes": object(&it.attributes) }));
    let links = span.links.iter().map(
        |it| json!({ "trace_id": it.trace_id, "span_id": it.span_id, "attributes": object(&it.attributes) }),
    );
    let is_cut = span.status_message.len() > COLUMN_BYTES_MAX;
    [
        ("span.name", span.name.as_str().into()),
        ("span.kind", kind(span).1.into()),
        ("span.status_message", if is_cut { span.status_message.as_str() } else { "" }.into()),
        ("span.events", array(events.collect())),
        ("span.links", array(links.collect())),
    ]
}

fn column(text: &str) -> Cow<'_, str> {
    shortened(text, COLUMN_BYTES_MAX)
}

/// The request log has attribute keys in lower case.
fn lowercase(key: &str) -> Cow<'_, str> {
    if key.bytes().any(|byte| byte.is_ascii_uppercase()) {
        key.to_ascii_lowercase().into()
    } else {
        key.into()
    }
}
