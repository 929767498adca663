//! Traces in Tempo's response format: OTLP as protobuf or JSON.
//!
//! The messages are the subset of `opentelemetry.proto.trace.v1` that we populate, with the protocol's field
//! numbers. Their JSON encoding is OTLP's: IDs in hexadecimal and 64-bit integers as strings.

use std::collections::{BTreeMap, HashSet};

use metaflow_actors::querier::trace::{Row, Seed, Span, Trace};
use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus};
use metaflow_traceql::{ids, is_resource_attribute, packed};
use prost::Message;
use serde::{Deserialize, Serialize, Serializer};

use crate::api::http::v1::trace::{is_client, service};

pub(crate) const PROTOBUF: &str = "application/protobuf";

/// OTLP's `StatusCode`.
const STATUS_UNSET: i32 = 0;
const STATUS_ERROR: i32 = 2;

enum SpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
    Producer = 4,
    Consumer = 5,
}

/// The response of version 2 of the API, which can say that spans are missing.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(crate) struct TraceResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(serialize_with = "resource_spans")]
    trace: Option<Traces>,
    /// 1 if the trace is partial.
    #[prost(int32, tag = "3")]
    status: i32,
    #[prost(string, tag = "4")]
    message: String,
}

/// Spans grouped by resource.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(crate) struct Traces {
    #[prost(message, repeated, tag = "1")]
    batches: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<OtlpSpan>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, PartialEq, Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct OtlpSpan {
    #[prost(bytes = "vec", tag = "1")]
    #[serde(serialize_with = "hex")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    #[serde(serialize_with = "hex")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    #[serde(serialize_with = "hex")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    #[serde(serialize_with = "decimal")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    #[serde(serialize_with = "decimal")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
    #[prost(message, repeated, tag = "13")]
    links: Vec<Link>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    #[prost(fixed64, tag = "1")]
    #[serde(serialize_with = "decimal")]
    time_unix_nano: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(message, repeated, tag = "3")]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct Link {
    #[prost(bytes = "vec", tag = "1")]
    #[serde(serialize_with = "hex")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    #[serde(serialize_with = "hex")]
    span_id: Vec<u8>,
    #[prost(message, repeated, tag = "4")]
    attributes: Vec<Attribute>,
}

/// An event or link, as the receivers store it in an attribute.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Packed {
    name: String,
    time_ns: i64,
    trace_id: String,
    span_id: String,
    attributes: Texts,
}

type Texts = BTreeMap<String, String>;

#[derive(Clone, PartialEq, Message, Serialize)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, PartialEq, Message, Serialize)]
struct Attribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, Message, Serialize)]
#[serde(transparent)]
struct AnyValue {
    #[prost(oneof = "AttributeValue", tags = "1, 3")]
    value: Option<AttributeValue>,
}

#[derive(Clone, PartialEq, prost::Oneof, Serialize)]
enum AttributeValue {
    #[prost(string, tag = "1")]
    #[serde(rename = "stringValue")]
    Text(String),
    #[prost(int64, tag = "3")]
    #[serde(rename = "intValue", serialize_with = "decimal")]
    Number(i64),
}

impl TraceResponse {
    /// `missing` explains why spans may be missing.
    pub(crate) fn new(trace: Traces, missing: Option<String>) -> Self {
        Self { trace: Some(trace), status: missing.is_some().into(), message: missing.unwrap_or_default() }
    }
}

impl Traces {
    pub(crate) fn new(trace_id: u128, trace: &Trace) -> Self {
        let mut taken = HashSet::new();
        let unique_id = |Span { row, .. }: &Span| {
            let row_id = row.id().to_string();
            let id = ids::span(is_reported(row).then_some(&row.span_id), &row_id);
            // With B3 propagation, a client and its server share a span ID.
            if taken.insert(id) { id } else { ids::span(None, &row_id) }
        };
        let span_ids: Vec<u64> = trace.spans.iter().map(unique_id).collect();
        let mut spans: BTreeMap<Texts, Vec<OtlpSpan>> = BTreeMap::new();
        for (span, id) in trace.spans.iter().zip(&span_ids) {
            let (resource, own) = split_attributes(&span.row);
            let parent = span.parent.map(|(above, _)| span_ids[above]);
            spans.entry(resource).or_default().push(OtlpSpan {
                trace_id: trace_id.to_be_bytes().to_vec(),
                span_id: id.to_be_bytes().to_vec(),
                parent_span_id: parent.map_or_else(Vec::new, |parent| parent.to_be_bytes().to_vec()),
                ..OtlpSpan::new(span, own)
            });
        }
        let batch = |(resource, spans)| ResourceSpans {
            resource: Some(Resource { attributes: attributes(&resource) }),
            scope_spans: vec![ScopeSpans { scope: Some(Scope { name: "metaflow".to_owned() }), spans }],
        };
        Self { batches: spans.into_iter().map(batch).collect() }
    }
}

impl OtlpSpan {
    /// A span without its IDs.
    fn new(span: &Span, mut own: Texts) -> Self {
        let Span { row, start, end, .. } = span;
        let [name, kind, message, events, links] = packed::ALL.map(|key| own.remove(key));
        let kind = match kind.as_deref() {
            Some("producer") => SpanKind::Producer,
            Some("consumer") => SpanKind::Consumer,
            _ if is_client(row) => SpanKind::Client,
            _ if ObservationPoint::SERVER_SIDE.contains(&row.observed_at()) => SpanKind::Server,
            _ => SpanKind::Internal,
        };
        let target = if row.endpoint.is_empty() { &row.request_resource } else { &row.endpoint };
        let mut all = row_attributes(row);
        all.retain(|attribute| !own.contains_key(&attribute.key));
        all.extend(attributes(&own));
        all.extend(span.parent.map(|(_, reason)| Attribute::text("metaflow.link", reason.name())));
        let unpack = |json: Option<String>| {
            json.into_iter().flat_map(|json| serde_json::from_str::<Vec<Packed>>(&json).unwrap_or_default())
        };
        let is_error = ResponseStatus::ERRORS.iter().any(|status| *status as u8 == row.response_status);
        let code = if is_error { STATUS_ERROR } else { STATUS_UNSET };
        Self {
            name: name.unwrap_or_else(|| format!("{} {target}", row.request_type).trim().to_owned()),
            kind: kind as i32,
            start_time_unix_nano: start * 1_000,
            end_time_unix_nano: end * 1_000,
            attributes: all,
            events: unpack(events).map(Event::from).collect(),
            links: unpack(links).map(Link::from).collect(),
            status: Some(Status { message: message.unwrap_or_else(|| row.response_exception.clone()), code }),
            ..Self::default()
        }
    }
}

impl From<Packed> for Event {
    fn from(event: Packed) -> Self {
        let time_unix_nano = event.time_ns.max(0).unsigned_abs();
        Self { time_unix_nano, name: event.name, attributes: attributes(&event.attributes) }
    }
}

impl From<Packed> for Link {
    fn from(link: Packed) -> Self {
        let [trace_id, span_id] =
            [link.trace_id, link.span_id].map(|id| ids::parse(&id).unwrap_or(0).to_be_bytes());
        Self {
            trace_id: trace_id.to_vec(),
            span_id: span_id[8..].to_vec(),
            attributes: attributes(&link.attributes),
        }
    }
}

/// Whether the row is an application's span rather than an observed request.
fn is_reported(row: &Row) -> bool {
    ObservationPoint::REPORTED.contains(&row.observed_at())
}

/// The attributes of a row's resource, and its own. The tags have the names that they have as labels, so that
/// Grafana can link a span to logs and metrics.
fn split_attributes(row: &Row) -> (Texts, Texts) {
    // The string is empty if the row has no attributes.
    let all: Texts = serde_json::from_str(&row.attribute).unwrap_or_default();
    let (mut resource, own): (Texts, Texts) =
        all.into_iter().partition(|(key, _)| is_resource_attribute(key));
    let instance = if is_client(row) { &row.auto_instance_0 } else { &row.auto_instance_1 };
    let tags = [("service.name", service(row)), ("service", service(row)), ("auto_instance", instance)];
    for (key, value) in tags.into_iter().filter(|(_, value)| !value.is_empty()) {
        resource.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    (resource, own)
}

/// The columns that TraceQL has as attributes.
fn row_attributes(row: &Row) -> Vec<Attribute> {
    let point = Attribute::text("metaflow.observation_point", row.observed_at().name());
    let id = Attribute::text("metaflow.row_id", &row.id().to_string());
    if is_reported(row) {
        return vec![point, id];
    }
    let mut all = vec![
        Attribute::text("network.protocol.name", &row.l7_protocol),
        point,
        id,
        Attribute::text("client.address", &row.ip_0),
        Attribute::text("server.address", &row.ip_1),
        Attribute::number("server.port", row.server_port.into()),
        Attribute::number("metaflow.response_code", row.response_code.into()),
        Attribute::text("metaflow.request_resource", &row.request_resource),
    ];
    if L7Protocol::HTTP.iter().any(|protocol| protocol.name() == row.l7_protocol) {
        all.push(Attribute::text("http.request.method", &row.request_type));
        all.push(Attribute::number("http.response.status_code", row.response_code.into()));
    }
    all
}

fn attributes(texts: &Texts) -> Vec<Attribute> {
    texts.iter().map(|(key, value)| Attribute::text(key, value)).collect()
}

impl Attribute {
    fn new(key: &str, value: AttributeValue) -> Self {
        Self { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }) }
    }

    fn text(key: &str, value: &str) -> Self {
        Self::new(key, AttributeValue::Text(value.to_owned()))
    }

    fn number(key: &str, value: i64) -> Self {
        Self::new(key, AttributeValue::Number(value))
    }
}

fn hex<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

fn decimal<S: Serializer>(number: &impl std::fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

/// Version 2 of the API has OTLP's name for the list.
fn resource_spans<S: Serializer>(trace: &Option<Traces>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(trace.iter().map(|trace| ("resourceSpans", &trace.batches)))
}

/// The requested trace ID, or a hash of it if it is not hexadecimal.
pub(crate) fn trace_id(seed: &Seed) -> u128 {
    match seed {
        Seed::TraceId(id) => ids::parse(id).unwrap_or_else(|| ids::span(None, id).into()),
        Seed::Row(id) => ids::of_row(&id.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use metaflow_actors::querier::trace::{LinkReason, RowId};
    use serde_json::json;

    use super::*;

    #[test]
    fn protobuf_and_json_are_equivalent() {
        let row =
            Row { request_type: "GET".into(), endpoint: "/a".into(), server_port: 80, ..Row::default() };
        let row = Row { attribute: r#"{"http.request.header.x-tenant":"acme"}"#.into(), ..row };
        let span = |parent| Span { row: row.clone(), parent, depth: 0, start: 5, end: 7 };
        let spans = vec![span(None), span(Some((0, LinkReason::EventLoop)))];
        let seed = Seed::TraceId("0af7651916cd43dd8448eb211c80319c".into());
        let traces = Traces::new(trace_id(&seed), &Trace { spans, rounds: 1, truncated: false });
        let read = Traces::decode(traces.encode_to_vec().as_slice()).unwrap();
        assert_eq!(json!(read), json!(traces));
        let span = &json!(traces)["batches"][0]["scopeSpans"][0]["spans"][1];
        assert_eq!(span["traceId"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!((span["name"].as_str(), span["endTimeUnixNano"].as_str()), (Some("GET /a"), Some("7000")));
        assert_eq!(span["attributes"][5], json!({ "key": "server.port", "value": { "intValue": "80" } }));
        assert_eq!(span["attributes"][8]["key"], "http.request.header.x-tenant");
        assert_eq!(span["attributes"][8]["value"]["stringValue"], "acme");
        assert_eq!(span["attributes"][9]["value"]["stringValue"], "event_loop");
        let id = RowId::parse("1-2-3-4-5-6-7").unwrap();
        assert_ne!(trace_id(&Seed::Row(id)), 0);
    }
}
