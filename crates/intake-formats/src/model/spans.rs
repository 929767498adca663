//! Spans in the OpenTelemetry data model.

use crate::Labels;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Span {
    /// Never empty. Lowercase hex for OTLP and Sentry, as in `traceparent`; for SkyWalking, as in `sw8`.
    pub trace_id: String,
    /// Never empty. Lowercase hex, or `SEGMENT-NUMBER` for SkyWalking.
    pub span_id: String,
    /// Empty for a root span.
    pub parent_span_id: String,
    pub name: String,
    pub kind: SpanKind,
    /// Since the Unix epoch, and positive.
    pub start_ns: i64,
    /// Not before `start_ns`.
    pub end_ns: i64,
    pub status: Status,
    pub status_message: String,
    /// As sent, plus `otel.scope.name`. SkyWalking's and Sentry's well-known fields get OpenTelemetry's
    /// names, such as `http.request.method`, `http.response.status_code`, `url.full` and `server.address`.
    pub attributes: Labels,
    pub events: Vec<Event>,
    pub links: Vec<Link>,
}

/// Numbered as in OTLP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpanKind {
    #[default]
    Unspecified = 0,
    Internal = 1,
    Server = 2,
    Client = 3,
    Producer = 4,
    Consumer = 5,
}

/// Numbered as in OTLP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    #[default]
    Unset = 0,
    Ok = 1,
    Error = 2,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Event {
    pub time_ns: i64,
    pub name: String,
    pub attributes: Labels,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Link {
    pub trace_id: String,
    pub span_id: String,
    pub attributes: Labels,
}
