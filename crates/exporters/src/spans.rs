//! Encodes rows of the request log as OTLP spans.
//!
//! An application span gets back the fields that `metaflow_intake` stored as attributes. An observed request
//! becomes a child of the span in its trace header, or else a trace of its own: links that AutoTracing finds
//! exist only at query time.

use std::{collections::BTreeMap, net::Ipv6Addr};

use metaflow_schema::{
    ColumnData,
    catalog::ROW_ID,
    enums::{Kind, L7Protocol, ObservationPoint, ResponseStatus},
};
use serde::Deserialize;

use crate::{
    otlp::{self, Attributes, Row, SPAN_ID_BYTES, TRACE_ID_BYTES, id, nanos},
    protobuf::Message,
    tags::{Key, Names, Tag},
};

/// `SpanKind`, from 1.
const KINDS: [&str; 5] = ["internal", "server", "client", "producer", "consumer"];
const STATUS_ERROR: i64 = 2;
/// The dictionary-encoded columns of a request.
const NAMED: [(&str, Kind); 3] = [
    ("request_type_id", Kind::RequestType),
    ("request_domain_id", Kind::RequestDomain),
    ("endpoint_id", Kind::Endpoint),
];

/// An entry of the attribute `span.events` or `span.links`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Nested {
    name: String,
    time_ns: i64,
    trace_id: String,
    span_id: String,
    attributes: BTreeMap<String, String>,
}

/// Whether the row was observed at the client, whose tags it then gets.
pub(super) fn is_client(row: Row<'_>) -> bool {
    use ObservationPoint::{Client, ClientApp, ClientProcess};
    let point = ObservationPoint::from_number(row.number("observation_point") as u8);
    matches!(point, Some(Client | ClientProcess | ClientApp))
}

/// The names that [`request`] needs in addition to the tags.
pub(super) fn request_keys(row: Row<'_>) -> [Key; 3] {
    NAMED.map(|(column, kind)| (kind as u8, row.number(column) as u32))
}

/// The `Resource` and the `Span` of an application span.
pub(super) fn application(row: Row<'_>, tags: &[Tag<'_>]) -> (Message, Message) {
    let mut own = row.map("attributes");
    let resource = otlp::resource(tags, &mut own);
    let mut span = Message::default();
    span.bytes(1, id(row.text("trace_id"), TRACE_ID_BYTES));
    span.bytes(2, id(row.text("span_id"), SPAN_ID_BYTES));
    span.bytes(4, id(row.text("parent_span_id"), SPAN_ID_BYTES));
    for (field, attribute) in [(11, "span.events"), (13, "span.links")] {
        let Some(Ok(all)) = own.get(attribute).map(|json| serde_json::from_str::<Vec<Nested>>(json)) else {
            continue;
        };
        own.remove(attribute);
        for Nested { name, time_ns, trace_id, span_id, attributes } in all {
            let pairs = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
            span.nested(field, |out| {
                if field == 11 {
                    out.fixed(1, time_ns.cast_unsigned());
                    out.bytes(2, name);
                    otlp::attributes(out, 3, pairs);
                } else {
                    out.bytes(1, id(&trace_id, TRACE_ID_BYTES));
                    out.bytes(2, id(&span_id, SPAN_ID_BYTES));
                    otlp::attributes(out, 4, pairs);
                }
            });
        }
    }
    let [name, kind] = ["span.name", "span.kind"].map(|key| own.remove(key).unwrap_or(""));
    finish(&mut span, row, name, kind, own);
    (resource, span)
}

/// The `Resource` and the `Span` of an observed request. `peer` is the service of the other side.
pub(super) fn request(row: Row<'_>, tags: &[Tag<'_>], peer: Key, names: &Names) -> (Message, Message) {
    let name_of = |key| names.get(&key).map_or("", |value| value.name.as_str());
    let [operation, domain, endpoint] = request_keys(row).map(name_of);
    let protocol = L7Protocol::from_number(row.number("l7_protocol") as u8).unwrap_or(L7Protocol::Unknown);
    let [operation_key, target_key, code_key] = match protocol {
        L7Protocol::Http1 | L7Protocol::Http2 => {
            ["http.request.method", "url.path", "http.response.status_code"]
        }
        _ => ["metaflow.request_type", "metaflow.request_resource", "metaflow.response_code"],
    };
    let [client, server] = ["ip_0", "ip_1"].map(|column| address(row, column));
    let point = ObservationPoint::from_number(row.number("observation_point") as u8);
    let mut own = row.map("attributes");
    let resource = otlp::resource(tags, &mut own);
    let columns = [
        (operation_key, operation),
        (target_key, row.text("request_resource")),
        ("client.address", &client),
        ("server.address", &server),
        ("peer.service", name_of(peer)),
        ("metaflow.endpoint", endpoint),
        ("metaflow.l7_protocol", protocol.name()),
        ("metaflow.observation_point", point.map_or("", ObservationPoint::name)),
        ("metaflow.request_domain", domain),
    ];
    own.extend(columns.into_iter().filter(|(_, value)| !value.is_empty()));

    let row_id = ROW_ID.map(|column| row.number(column).to_string()).join("-");
    let (mut span, trace_id) = (Message::default(), row.text("trace_id"));
    span.bytes(1, id(if trace_id.is_empty() { &row_id } else { trace_id }, TRACE_ID_BYTES));
    span.bytes(2, id(&row_id, SPAN_ID_BYTES));
    span.bytes(4, id(if trace_id.is_empty() { "" } else { row.text("span_id") }, SPAN_ID_BYTES));
    let numbers = [
        (code_key, "response_code"),
        ("server.port", "server_port"),
        ("metaflow.sampled_out", "sampled_out"),
    ];
    for (key, value) in numbers.map(|(key, column)| (key, row.number(column))) {
        if value != 0 {
            own.remove(key);
            span.nested(9, |pair| {
                pair.bytes(1, key);
                pair.nested(2, |any| any.varint(3, value));
            });
        }
    }
    let name = format!("{operation} {endpoint}");
    let name = Some(name.trim()).filter(|name| !name.is_empty()).unwrap_or_else(|| protocol.name());
    finish(&mut span, row, name, if is_client(row) { "client" } else { "server" }, own);
    (resource, span)
}

fn finish(span: &mut Message, row: Row<'_>, name: &str, kind: &str, mut own: Attributes<'_>) {
    span.bytes(5, name);
    span.varint(6, (1..).zip(KINDS).find(|(_, known)| *known == kind).map_or(0, |(number, _)| number));
    span.fixed(7, nanos(row.number("start_time")));
    span.fixed(8, nanos(row.number("time")));
    let message = own.remove("span.status_message");
    otlp::attributes(span, 9, own);
    // By OpenTelemetry's conventions, a client's mistake is no error of the server.
    let is_error = match ResponseStatus::from_number(row.number("response_status") as u8) {
        Some(ResponseStatus::ServerError | ResponseStatus::Timeout) => true,
        Some(ResponseStatus::ClientError) => kind != "server",
        _ => false,
    };
    if is_error {
        span.nested(15, |status| {
            status.bytes(2, message.unwrap_or_else(|| row.text("response_exception")));
            status.varint(3, STATUS_ERROR);
        });
    }
}

/// Empty if the row has none.
fn address(Row(rows, row): Row<'_>, column: &str) -> String {
    let Some(ColumnData::Ip(cells)) = rows.column(column) else { return String::new() };
    let address = Ipv6Addr::from(cells[row]).to_canonical();
    if address.is_unspecified() { String::new() } else { address.to_string() }
}
