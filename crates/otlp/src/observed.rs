//! Describes a request that an agent observed as a span. It is a child of the span in its trace header, or
//! else a trace of its own.

use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus, SpanKind, SpanStatus};

use crate::{
    Entry, ids,
    messages::{KeyValue, Scope, Span, Status, Value, attribute},
};

/// A row of the request log, with its names resolved.
#[derive(Debug)]
pub struct Request<'a> {
    pub row_id: &'a str,
    pub trace_id: &'a str,
    pub span_id: &'a str,
    pub start_us: u64,
    pub end_us: u64,
    pub observation_point: u8,
    pub l7_protocol: u8,
    pub request_type: &'a str,
    pub request_domain: &'a str,
    pub endpoint: &'a str,
    pub request_resource: &'a str,
    pub response_status: u8,
    pub response_code: i64,
    pub response_exception: &'a str,
    /// Of the client and the server; `::` if there is none.
    pub addresses: [&'a str; 2],
    pub server_port: i64,
    /// The service on the other side.
    pub peer_service: &'a str,
    pub sampled_out: i64,
}

/// The span name.
pub fn name(request_type: &str, endpoint: &str, request_resource: &str, protocol: &str) -> String {
    let name = format!("{request_type} {}", if endpoint.is_empty() { request_resource } else { endpoint });
    Some(name.trim_matches(' ')).filter(|name| !name.is_empty()).unwrap_or(protocol).to_owned()
}

/// The outcomes that are errors. By OpenTelemetry's conventions, a client's mistake is none for the server.
pub fn errors(kind: SpanKind) -> &'static [ResponseStatus] {
    match kind {
        SpanKind::Client => &ResponseStatus::ERRORS,
        _ => &[ResponseStatus::ServerError, ResponseStatus::Timeout],
    }
}

/// An observation in transit counts as the server's, whose tags it gets.
pub fn kind(observation_point: u8) -> SpanKind {
    let is_client = ObservationPoint::CLIENT_SIDE.iter().any(|point| *point as u8 == observation_point);
    if is_client { SpanKind::Client } else { SpanKind::Server }
}

impl Request<'_> {
    /// The span, without resource attributes. `attributes` are the row's.
    pub fn entry<'b>(&self, attributes: impl IntoIterator<Item = (&'b str, &'b str)>) -> Entry {
        let protocol = L7Protocol::from_number(self.l7_protocol).unwrap_or(L7Protocol::Unknown);
        let kind = kind(self.observation_point);
        let is_error = errors(kind).iter().any(|status| *status as u8 == self.response_status);
        let code = if is_error { SpanStatus::Error } else { SpanStatus::Unset };
        let (trace_id, parent) = match self.trace_id {
            "" => (ids::of_row(self.row_id), ""),
            id => (ids::trace(id), self.span_id),
        };
        let span = Span {
            trace_id: trace_id.to_be_bytes().into(),
            span_id: ids::span_bytes(self.row_id),
            parent_span_id: ids::span_bytes(parent),
            name: name(self.request_type, self.endpoint, self.request_resource, protocol.name()),
            kind: kind as i32,
            start_time_unix_nano: self.start_us.saturating_mul(1_000),
            end_time_unix_nano: self.end_us.max(self.start_us).saturating_mul(1_000),
            attributes: self.columns(protocol),
            status: Some(Status { message: self.response_exception.to_owned(), code: code as i32 }),
            ..Span::default()
        };
        let scope = Scope { name: "metaflow".to_owned(), ..Scope::default() };
        let mut entry = Entry { span, scope, ..Entry::default() };
        attributes.into_iter().for_each(|(key, value)| entry.tag_span(key, value));
        entry
    }

    fn columns(&self, protocol: L7Protocol) -> Vec<KeyValue> {
        let text = |text: &str| (!text.is_empty()).then(|| Value::StringValue(text.to_owned()));
        let number = |number| (number != 0).then_some(Value::IntValue(number));
        let [client, server] = self.addresses.map(|address| text(address).filter(|_| address != "::"));
        let point = ObservationPoint::from_number(self.observation_point).map_or("", ObservationPoint::name);
        let mut all = vec![
            ("network.protocol.name", text(protocol.name())),
            ("client.address", client),
            ("server.address", server),
            ("server.port", number(self.server_port)),
            ("peer.service", text(self.peer_service)),
            ("metaflow.observation_point", text(point)),
            ("metaflow.request_type", text(self.request_type)),
            ("metaflow.request_domain", text(self.request_domain)),
            ("metaflow.endpoint", text(self.endpoint)),
            ("metaflow.request_resource", text(self.request_resource)),
            ("metaflow.response_code", number(self.response_code)),
            ("metaflow.sampled_out", number(self.sampled_out)),
        ];
        if L7Protocol::HTTP.contains(&protocol) {
            all.extend([
                ("http.request.method", text(self.request_type)),
                ("url.path", text(self.request_resource)),
                ("http.response.status_code", number(self.response_code)),
            ]);
        }
        all.into_iter().filter_map(|(key, value)| Some(attribute(key, value?))).collect()
    }
}
