//! Removes the envelopes and repetition from responses, because an assistant pays for every byte.

use metaflow_api::tabular::{Layout, Table};
use serde_json::{Map, Value};

/// The columns of a trace, and the span fields that they come from.
const SPAN_COLUMNS: [(&str, &str); 14] = [
    ("id", "id"),
    ("parent_id", "parent_id"),
    ("link", "reason"),
    ("service", "service_uname"),
    ("observed_at", "tap_side"),
    ("start_us", "start_time_us"),
    ("duration_us", "duration"),
    ("self_us", "selftime"),
    ("protocol", "l7_protocol"),
    ("method", "request_type"),
    ("resource", "request_resource"),
    ("status", "response_status"),
    ("code", "response_code"),
    ("exception", "response_exception"),
];
const START_COLUMN: usize = 5;
pub(super) const REQUEST_FIELDS: [&str; 8] =
    ["client", "server", "method", "endpoint", "status", "code", "exception", "duration"];

/// For the APIs of Prometheus, Loki and Tempo.
pub(super) fn table(body: &mut Value) {
    *body = serde_json::to_value(Table::new(body, Layout::Compact)).expect("it has only JSON values");
}

/// Keeps the columns, their units, the rows and the notes.
pub(super) fn sql(body: &mut Value) {
    let mut result = body["result"].take();
    let units =
        result["schemas"].as_array().into_iter().flatten().map(|schema| schema["unit"].clone()).collect();
    let fields = [
        ("columns", result["columns"].take()),
        ("units", units),
        ("values", result["values"].take()),
        ("notes", body["DESCRIPTION"].take()),
        ("counted_until", body["counted_until"].take()),
        ("provisional_since", body["provisional_since"].take()),
    ];
    *body = present(fields);
}

pub(super) fn requests(body: &mut Value) {
    let cells = |row: &Value| {
        let fields = row["values"].as_array().into_iter().flatten();
        Value::from_iter([&row["trace"], &row["time"]].into_iter().chain(fields).cloned())
    };
    *body = present([
        ("columns", ["id", "start_unix_us"].into_iter().chain(REQUEST_FIELDS).collect()),
        ("values", body["rows"].as_array().into_iter().flatten().map(cells).collect()),
        ("notes", body["notes"].clone()),
        ("partial", body["partial"]["message"].clone()),
        ("counted_until", body["counted_until"].clone()),
    ]);
}

/// A row for each span, with its start relative to that of the first.
pub(super) fn trace(body: &mut Value) {
    let spans = body["DATA"]["tracing"].as_array().map(Vec::as_slice).unwrap_or_default();
    let start = |span: &Value| span["start_time_us"].as_i64().unwrap_or(0);
    let first = spans.first().unwrap_or(&Value::Null);
    let row = |span: &Value| {
        let mut cells = SPAN_COLUMNS.map(|(_, field)| span[field].clone());
        cells[START_COLUMN] = (start(span) - start(first)).into();
        Value::from_iter(cells)
    };
    let is_truncated = body["DATA"]["truncated"] == true;
    *body = present([
        ("trace_id", first["trace_id"].clone()),
        ("start_unix_us", first["start_time_us"].clone()),
        ("columns", SPAN_COLUMNS.into_iter().map(|(name, _)| name).collect()),
        ("values", spans.iter().map(row).collect()),
        ("truncated", is_truncated.then_some(true).into()),
        ("partial", body["partial"]["message"].clone()),
    ]);
}

fn present<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let fields = fields.into_iter().filter(|(_, value)| !value.is_null() && *value != "");
    Map::from_iter(fields.map(|(name, value)| (name.to_owned(), value))).into()
}
