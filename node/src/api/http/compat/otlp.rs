//! Assembled traces in Tempo's response formats. `metaflow_otlp` maps each row; this adds what the assembly
//! found: parents and clock corrections.

use std::collections::{BTreeMap, HashSet};

use metaflow_actors::querier::trace::{Row, Seed, Span, Trace};
use metaflow_otlp::{
    Entry, TracesBuilder, ids,
    messages::{ResourceSpans, TracesData},
    observed, reported,
};
use prost::Message;
use serde::Serialize;

use crate::api::http::v1::trace::{is_client, service};

pub(crate) const PROTOBUF: &str = "application/protobuf";

/// The response of version 2 of the API, which can say that spans are missing.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(crate) struct TraceResponse {
    #[prost(message, optional, tag = "1")]
    trace: Option<TracesData>,
    /// 1 if the trace is partial.
    #[prost(int32, tag = "3")]
    status: i32,
    #[prost(string, tag = "4")]
    message: String,
}

/// The response of version 1, which has its own name for the list.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(crate) struct Traces {
    #[prost(message, repeated, tag = "1")]
    batches: Vec<ResourceSpans>,
}

impl TraceResponse {
    /// `missing` explains why spans may be missing.
    pub(crate) fn new(trace: Traces, missing: Option<String>) -> Self {
        let trace = Some(TracesData { resource_spans: trace.batches });
        Self { trace, status: missing.is_some().into(), message: missing.unwrap_or_default() }
    }
}

impl AsRef<[ResourceSpans]> for TraceResponse {
    fn as_ref(&self) -> &[ResourceSpans] {
        self.trace.as_ref().map_or(&[], |trace| &trace.resource_spans)
    }
}

impl AsRef<[ResourceSpans]> for Traces {
    fn as_ref(&self) -> &[ResourceSpans] {
        &self.batches
    }
}

impl Traces {
    pub(crate) fn new(trace_id: u128, trace: &Trace) -> Self {
        let (mut traces, mut span_ids, mut taken) = (TracesBuilder::default(), Vec::new(), HashSet::new());
        for Span { row, parent, start, .. } in &trace.spans {
            let row_id = row.id().to_string();
            let mut entry = entry(row, &row_id);
            let span = &mut entry.span;
            span.trace_id = trace_id.to_be_bytes().into();
            // With B3 propagation, a client and its server share a span ID.
            if !taken.insert(span.span_id.clone()) {
                span.span_id = ids::span_bytes(&row_id);
            }
            span_ids.push(span.span_id.clone());
            let correction_ns = start.wrapping_sub(row.start_time).cast_signed().saturating_mul(1_000);
            let events = span.events.iter_mut().map(|event| &mut event.time_unix_nano);
            for time in events.chain([&mut span.start_time_unix_nano, &mut span.end_time_unix_nano]) {
                *time = time.saturating_add_signed(correction_ns);
            }
            if let Some((above, reason)) = parent {
                span.parent_span_id.clone_from(&span_ids[*above]);
                entry.tag_span("metaflow.link", reason.name());
            } else if row.stored.is_none() {
                // The sender of its trace header reports no spans.
                span.parent_span_id.clear();
            }
            traces.add(entry);
        }
        Self { batches: traces.finish().resource_spans }
    }
}

/// The tags have the names that they have as labels, so that Grafana can link a span to logs and metrics.
fn entry(row: &Row, row_id: &str) -> Entry {
    let mut entry = row.stored.as_deref().map_or_else(|| request(row, row_id), reported::entry);
    entry.tag_span("metaflow.observation_point", row.observed_at().name());
    entry.tag_span("metaflow.row_id", row_id);
    entry.tag_resource("service.name", service(row));
    entry.tag_resource("service", service(row));
    entry.tag_resource(
        "auto_instance",
        if is_client(row) { &row.auto_instance_0 } else { &row.auto_instance_1 },
    );
    entry
}

fn request(row: &Row, row_id: &str) -> Entry {
    let request = observed::Request {
        row_id,
        trace_id: &row.trace_id,
        span_id: &row.span_id,
        start_us: row.start_time,
        end_us: row.end_time,
        observation_point: row.observation_point,
        l7_protocol: row.protocol_number,
        request_type: &row.request_type,
        request_domain: &row.request_domain,
        endpoint: &row.endpoint,
        request_resource: &row.request_resource,
        response_status: row.response_status,
        response_code: row.response_code.into(),
        response_exception: &row.response_exception,
        addresses: [&row.ip_0, &row.ip_1],
        server_port: row.server_port.into(),
        peer_service: if is_client(row) { &row.auto_service_1 } else { &row.auto_service_0 },
        sampled_out: row.sampled_out.into(),
    };
    // The string is empty if the row has no attributes.
    let attributes: BTreeMap<String, String> = serde_json::from_str(&row.attribute).unwrap_or_default();
    request.entry(attributes.iter().map(|(key, value)| (key.as_str(), value.as_str())))
}

/// The requested trace ID, or a hash of it if it is not hexadecimal.
pub(crate) fn trace_id(seed: &Seed) -> u128 {
    match seed {
        Seed::TraceId(id) => ids::trace(id),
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
        // Its agent's clock is 4 us behind.
        let row = Row { start_time: 1, end_time: 3, ..row };
        let span = |parent| Span { row: row.clone(), parent, depth: 0, start: 5, end: 7 };
        let spans = vec![span(None), span(Some((0, LinkReason::EventLoop)))];
        let seed = Seed::TraceId("0af7651916cd43dd8448eb211c80319c".into());
        let traces = Traces::new(trace_id(&seed), &Trace { spans, rounds: 1, truncated: false });
        let read = Traces::decode(traces.encode_to_vec().as_slice()).unwrap();
        assert_eq!(json!(read), json!(traces));
        let span = &json!(traces)["batches"][0]["scopeSpans"][0]["spans"][1];
        assert_eq!(span["traceId"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!((span["name"].as_str(), span["endTimeUnixNano"].as_str()), (Some("GET /a"), Some("7000")));
        for (key, value) in [
            ("server.port", json!({ "intValue": "80" })),
            ("http.request.header.x-tenant", json!({ "stringValue": "acme" })),
            ("metaflow.link", json!({ "stringValue": "event_loop" })),
        ] {
            let attribute = json!({ "key": key, "value": value });
            assert!(span["attributes"].as_array().unwrap().contains(&attribute), "{key}: {span}");
        }
        let id = RowId::parse("1-2-3-4-5-6-7").unwrap();
        assert_ne!(trace_id(&Seed::Row(id)), 0);
    }
}
