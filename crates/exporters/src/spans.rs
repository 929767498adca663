//! Reads rows of the request log for `metaflow_otlp`. The links that AutoTracing finds exist only at query
//! time, so they are not exported.

use std::net::Ipv6Addr;

use metaflow_otlp::{Entry, observed, reported::Columns as _};
use metaflow_schema::{
    ColumnData,
    catalog::ROW_ID,
    enums::{Kind, SpanKind},
};

use crate::{
    otlp::Row,
    tags::{Key, Names},
};

/// The dictionary-encoded columns of a request.
const NAMED: [(&str, Kind); 3] = [
    ("request_type_id", Kind::RequestType),
    ("request_domain_id", Kind::RequestDomain),
    ("endpoint_id", Kind::Endpoint),
];

/// Whether the row was observed at the client, whose tags it then gets.
pub(super) fn is_client(row: Row<'_>) -> bool {
    observed::kind(row.number("observation_point") as u8) == SpanKind::Client
}

/// The names that [`request`] needs in addition to the tags.
pub(super) fn request_keys(row: Row<'_>) -> [Key; 3] {
    NAMED.map(|(column, kind)| (kind as u8, row.number(column) as u32))
}

/// The span of an observed request. `peer` is the service of the other side.
pub(super) fn request(row: Row<'_>, peer: Key, names: &Names) -> Entry {
    let name_of = |key| names.get(&key).map_or("", |value| value.name.as_str());
    let [request_type, request_domain, endpoint] = request_keys(row).map(name_of);
    let [client, server] = ["ip_0", "ip_1"].map(|column| address(row, column));
    let unsigned = |column| row.number(column).cast_unsigned();
    let request = observed::Request {
        row_id: &ROW_ID.map(|column| unsigned(column).to_string()).join("-"),
        trace_id: row.text("trace_id"),
        span_id: row.text("span_id"),
        start_us: unsigned("start_time"),
        end_us: unsigned("time"),
        observation_point: row.number("observation_point") as u8,
        l7_protocol: row.number("l7_protocol") as u8,
        request_type,
        request_domain,
        endpoint,
        request_resource: row.text("request_resource"),
        response_status: row.number("response_status") as u8,
        response_code: row.number("response_code"),
        response_exception: row.text("response_exception"),
        addresses: [&client, &server],
        server_port: row.number("server_port"),
        peer_service: name_of(peer),
        sampled_out: row.number("sampled_out"),
    };
    request.entry(row.map("attributes"))
}

fn address(Row(rows, row): Row<'_>, column: &str) -> String {
    let Some(ColumnData::Ip(cells)) = rows.column(column) else { return String::new() };
    Ipv6Addr::from(cells[row]).to_canonical().to_string()
}
