//! Computes the columns of one table from a row of another, so that both can be read as one.

use metaflow_schema::{
    Column, Role, Table, Type,
    enums::{Kind, L7Type, SignalSource},
    histogram,
    metrics::{COMPUTED, WEIGHT},
    tables::{L7_FLOW_LOG, SPANS},
};

use super::is_from_agent;

/// The `response_duration` of a row of the table `spans`.
const SPAN_DURATION: &str = "intDiv(duration_ns, 1000)";

/// `time`, and the columns whose names occur in rendered SQL. One too many only costs time.
pub(super) fn mentioned(table: &Table, sql: &str) -> Vec<&'static Column> {
    let words = sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let words: std::collections::HashSet<_> = words.chain(["time"]).collect();
    table.columns().iter().filter(|column| words.contains(column.name.as_str())).collect()
}

pub(super) fn names(columns: &[&Column]) -> String {
    Vec::from_iter(columns.iter().map(|it| it.name.as_str())).join(", ")
}

/// A column of `table`, computed from one row of the request log.
pub(super) fn of_log_row(table: &Table, column: &Column) -> String {
    let name = column.name.as_str();
    let computed = COMPUTED.iter().find(|(known, family, _)| (*known, *family) == (name, L7_FLOW_LOG.family));
    let has_latency = format!("(response_duration > 0 OR NOT {})", is_from_agent());
    match (name, table.interval) {
        ("time", Some(width)) => {
            format!("toDateTime(intDiv(toUnixTimestamp(time), {width}) * {width}, 'UTC')")
        }
        _ if L7_FLOW_LOG.columns().iter().any(|it| it.name == name) => name.to_owned(),
        ("rrt_count" | "ttlb_count", _) => format!("toUInt32({has_latency} * {WEIGHT})"),
        ("rrt_sum" | "ttlb_sum", _) => format!("response_duration * {WEIGHT}"),
        ("rrt_max" | "ttlb_max", _) => format!("toUInt32(least(response_duration, {}))", u32::MAX),
        ("rrt_histogram", _) => {
            format!("if({has_latency}, {}, '')", histogram::of_equal(WEIGHT, "response_duration"))
        }
        ("ttlb_histogram", _) => "''".to_owned(),
        _ => computed.map_or_else(|| "0".to_owned(), |(.., value)| format!("toUInt32({value})")),
    }
}

/// Changes the weight of a `value` from [`of_log_row`].
pub(super) fn reweighted(table: &Table, column: &Column, value: &str, [old, new]: [&str; 2]) -> String {
    match (column.name.as_str(), column.cells) {
        ("sampled_out", _) => format!("toUInt32({new} - 1)"),
        (name, _) if table.interval.is_none() || column.role != Role::Amount || name.ends_with("_max") => {
            value.to_owned()
        }
        (_, Type::Text) => format!("if({value} = '', '', concat(toString({new}), right({value}, 2)))"),
        (_, cells) => format!("to{}(intDiv({value}, {old}) * {new})", cells.clickhouse()),
    }
}

/// Columns of the request log, computed from a client span, for a later branch of a union.
pub(super) fn all_of_call(columns: &[&Column]) -> String {
    Vec::from_iter(columns.iter().enumerate().map(|(at, it)| format!("{} AS sent{at}", of_call(it))))
        .join(", ")
}

/// Its endpoint has no ID.
fn of_call(column: &Column) -> String {
    let name = column.name.strip_suffix(column.side).unwrap_or_default();
    let own = if column.side == "_1" {
        format!("peer_{}", name.trim_start_matches("auto_"))
    } else {
        name.to_owned()
    };
    match (name, column.cells) {
        (_, Type::Micros) => format!("toDateTime64({name}, 6, 'UTC')"),
        ("attributes", _) => "mapApply((key, value) -> (lower(key), value), \
             CAST(mapUpdate(resource, attributes), 'Map(String, String)'))"
            .to_owned(),
        // The tag `service` has only one of the kinds that a peer may have.
        ("service_id", _) if column.side == "_1" => {
            format!("if(peer_service_type = {}, peer_service_id, 0)", Kind::Service as u8)
        }
        _ if SPANS.columns().iter().any(|it| it.name == own) => own,
        ("response_duration", _) => SPAN_DURATION.to_owned(),
        ("response_exception", _) => "status_message".to_owned(),
        ("flow_id", _) => "span_key".to_owned(),
        ("request_id", _) => "toUInt32(span_key)".to_owned(),
        ("l7_type", _) => (L7Type::Session as u8).to_string(),
        ("signal_source", _) => (SignalSource::Otel as u8).to_string(),
        (_, Type::Text) => "''".to_owned(),
        (_, Type::Ip) => "toIPv6('::')".to_owned(),
        _ => "0".to_owned(),
    }
}
