//! Spans in the OpenTelemetry data model.

use std::sync::Arc;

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
    /// SkyWalking's and Sentry's well-known fields get OpenTelemetry's names, such as `http.request.method`,
    /// `http.response.status_code`, `url.full` and `server.address`.
    pub attributes: Attributes,
    pub events: Vec<Event>,
    pub links: Vec<Link>,
    pub trace_state: String,
    pub flags: u32,
    /// By the sender.
    pub dropped_events: u32,
    pub dropped_links: u32,
    pub scope: Arc<Scope>,
}

/// Attribute values as text, with what it takes to restore them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Attributes {
    pub values: Labels,
    /// The type of each value that is not a string, as the table `spans` describes it.
    pub types: Labels,
    /// How many attributes the sender dropped.
    pub dropped: u32,
}

/// What a resource has besides the values of its [`Attributes`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResourceDetails {
    pub types: Labels,
    pub dropped: u32,
    pub schema_url: String,
}

/// An instrumentation scope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scope {
    pub name: String,
    pub version: String,
    pub attributes: Attributes,
    pub schema_url: String,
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
    pub attributes: Attributes,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Link {
    pub trace_id: String,
    pub span_id: String,
    pub trace_state: String,
    pub flags: u32,
    pub attributes: Attributes,
}

impl Attributes {
    /// The heap memory in use.
    pub fn bytes(&self) -> usize {
        self.values.bytes() + self.types.bytes()
    }
}

impl From<Labels> for Attributes {
    fn from(values: Labels) -> Self {
        Self { values, ..Self::default() }
    }
}

impl ResourceDetails {
    /// The heap memory in use.
    pub fn bytes(&self) -> usize {
        self.types.bytes() + self.schema_url.len()
    }
}

impl Scope {
    /// The heap memory in use.
    pub fn bytes(&self) -> usize {
        self.name.len() + self.version.len() + self.attributes.bytes() + self.schema_url.len()
    }
}
