//! Traces in Tempo's response format: OTLP as protobuf or JSON.
//!
//! The messages are the subset of `opentelemetry.proto.trace.v1` that we populate, with the protocol's field
//! numbers. Their JSON encoding is OTLP's: IDs in hexadecimal and 64-bit integers as strings.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use metaflow_actors::querier::trace::{Row, Seed, Span, Trace};
use prost::Message;
use serde::{Serialize, Serializer};

use super::service;

pub(super) const PROTOBUF: &str = "application/protobuf";

/// Spans grouped by service.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(super) struct Traces {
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
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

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

impl Traces {
    pub(super) fn new(seed: &Seed, trace: &Trace) -> Self {
        let trace_id = trace_id(seed);
        let mut spans: BTreeMap<&str, Vec<OtlpSpan>> = BTreeMap::new();
        for span in &trace.spans {
            let parent = span.parent.map(|(above, _)| span_id(&trace.spans[above].row));
            spans.entry(service(&span.row)).or_default().push(OtlpSpan::new(trace_id, span, parent));
        }
        let batch = |(service, spans)| ResourceSpans {
            resource: Some(Resource { attributes: vec![Attribute::text("service.name", service)] }),
            scope_spans: vec![ScopeSpans { scope: Some(Scope { name: "metaflow".to_owned() }), spans }],
        };
        Self { batches: spans.into_iter().map(batch).collect() }
    }

    pub(super) fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl OtlpSpan {
    fn new(trace_id: u128, span: &Span, parent: Option<u64>) -> Self {
        let Span { row, start, end, .. } = span;
        // INTERNAL, SERVER, CLIENT.
        let kind = match row.observed_at() {
            "c" | "c-p" | "c-app" => 3,
            "s" | "s-p" | "s-app" => 2,
            _ => 1,
        };
        let target = if row.endpoint.is_empty() { &row.request_resource } else { &row.endpoint };
        let mut attributes = vec![
            Attribute::text("network.protocol.name", &row.l7_protocol),
            Attribute::text("metaflow.observation_point", row.observed_at()),
            Attribute::text("metaflow.row_id", &row.id().to_string()),
            Attribute::text("client.address", &row.ip_0),
            Attribute::text("server.address", &row.ip_1),
            Attribute::number("server.port", row.server_port.into()),
            Attribute::number("metaflow.response_code", row.response_code.into()),
            Attribute::text("metaflow.request_resource", &row.request_resource),
        ];
        // The string is empty if the row has no attributes.
        let own: BTreeMap<String, String> = serde_json::from_str(&row.attribute).unwrap_or_default();
        attributes.extend(own.iter().map(|(key, value)| Attribute::text(key, value)));
        if let Some((_, reason)) = span.parent {
            attributes.push(Attribute::text("metaflow.link", reason.name()));
        }
        // ERROR for both client and server errors.
        let code = if matches!(row.response_status, 3 | 4) { 2 } else { 0 };
        Self {
            trace_id: trace_id.to_be_bytes().to_vec(),
            span_id: span_id(row).to_be_bytes().to_vec(),
            parent_span_id: parent.map_or_else(Vec::new, |parent| parent.to_be_bytes().to_vec()),
            name: format!("{} {target}", row.request_type).trim().to_owned(),
            kind,
            start_time_unix_nano: start * 1_000,
            end_time_unix_nano: end * 1_000,
            attributes,
            status: Some(Status { message: row.response_exception.clone(), code }),
        }
    }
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

/// The requested trace ID, or a hash of it if it is not a valid OpenTelemetry ID.
fn trace_id(seed: &Seed) -> u128 {
    match seed {
        Seed::TraceId(id) => u128::from_str_radix(id, 16).unwrap_or_else(|_| u128::from(digest(id))),
        Seed::Row(id) => digest(id).into(),
    }
}

/// A span ID derived from the row, so that it is the same on every node.
fn span_id(row: &Row) -> u64 {
    digest(&row.id()).max(1)
}

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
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
        let traces = Traces::new(&seed, &Trace { spans, rounds: 1, truncated: false });
        let read = Traces::decode(traces.protobuf().as_slice()).unwrap();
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
