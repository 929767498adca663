//! Reads the request that a span describes from well-known attributes, in OpenTelemetry's current and
//! previous spelling.

use std::{borrow::Cow, net::IpAddr};

use metaflow_intake_formats::{Span, SpanKind, Status};
use metaflow_schema::{
    enums::{L7Protocol, ObservationPoint, RequestClass, ResponseStatus},
    probes,
    texts::shortened,
};

use crate::source::first;

/// Limit on a column that repeats an attribute.
pub(super) const COLUMN_BYTES_MAX: usize = 1_024;

/// The request that a span describes.
pub(crate) struct Request<'a> {
    pub(super) point: ObservationPoint,
    pub(super) target: Cow<'a, str>,
    pub(crate) protocol: L7Protocol,
    pub(crate) status: ResponseStatus,
    pub(super) class: RequestClass,
    pub(super) code: i32,
    pub(super) operation: &'a str,
    pub(crate) domain: Cow<'a, str>,
    pub(crate) endpoint: Cow<'a, str>,
    /// The address of the side that did not report the span.
    pub(crate) peer: Option<IpAddr>,
    /// Ties a server span to the request that an agent observed.
    pub(super) client_port: u16,
    pub(crate) server_port: u16,
}

impl<'a> Request<'a> {
    pub(super) fn of(span: &'a Span) -> Self {
        let get = |names: &[&str]| first(&span.attributes.values, names);
        let point = match span.kind {
            SpanKind::Client | SpanKind::Producer => ObservationPoint::ClientApp,
            SpanKind::Server | SpanKind::Consumer => ObservationPoint::ServerApp,
            SpanKind::Internal | SpanKind::Unspecified => ObservationPoint::App,
        };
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
        let address = |names: &[&str]| {
            names.iter().find_map(|name| span.attributes.values.get(name)?.parse::<IpAddr>().ok())
        };
        let port = |names: &[&str]| get(names).parse::<u16>().unwrap_or(0);
        let (peer, client_port, server_port) = match point {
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
        let target = ["url.path", "http.target", "url.full", "http.url", "db.query.text", "db.statement"];
        Self {
            point,
            target: attribute_or_name(span, &target),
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
    column(Some(first(&span.attributes.values, names)).filter(|it| !it.is_empty()).unwrap_or(&span.name))
}

pub(super) fn column(text: &str) -> Cow<'_, str> {
    shortened(text, COLUMN_BYTES_MAX)
}
