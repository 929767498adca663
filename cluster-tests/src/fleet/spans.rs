//! The spans of the requests with trace headers, and the rows that intake derives from them.
//!
//! A client knows its server only by name, databases send no spans, and a queue's are those of consumers.
//! Agents observe the same requests, so only the consumers' spans count.

use metaflow_schema::enums::{Kind, L7Type, ObservationPoint, ResponseStatus, SignalSource, SpanRole};

use super::{
    Size, names,
    sql::Insert,
    telemetry::with_exception,
    traffic::{self, ENDED, IS_DATABASE, IS_QUEUE, IS_TRACED, REQUEST, RESOURCE, TRACE_ID},
};

/// A server records an exception for each failed request.
const EVENTS: &str = r#"if(fails AND srv, concat('[{"name":"exception","time_ns":', toString(ended * 1000),
    ',"attributes":{"exception.type":"shop.StockException","exception.message":"no item ', toString(r % 1000),
    '","exception.stacktrace":"', repeat('at shop.Stock.reserve(Stock.java:42)\\n', 30), '"}}]'), '')"#;

/// The condition that an observation also has a span.
pub(super) fn is_sent() -> String {
    format!("{IS_TRACED} AND NOT (srv AND {IS_DATABASE})")
}

/// The statements for the spans of these observations, and for their rows in the request log.
pub(super) fn statements(size: Size, observations: &str) -> [String; 2] {
    let single = |insert: Insert| {
        insert.set("response_status", format!("fails * {}", ResponseStatus::ServerError as u8)).set_all([
            ("time", "fromUnixTimestamp64Micro(toInt64(ended))"),
            ("start_time", "fromUnixTimestamp64Micro(toInt64(ended - us))"),
            ("batch_seq", "t"),
            ("trace_id", TRACE_ID),
            ("span_id", "lower(hex(r + srv))"),
            ("parent_span_id", "if(srv, lower(hex(r)), '')"),
            ("request_resource", RESOURCE),
            ("response_code", "if(fails, 500, 200)"),
            ("attributes", "map('tenant', concat('t', toString(r % 97)), 'size', toString(size))"),
        ])
    };
    let spans = with_exception(single(common()), "fails AND srv", "r").set("events", EVENTS);
    let spans = names::tags(spans, size, "", "if(srv, p1, p0)", "1", Kind::Ip)
        .set("resource", format!("map('service.name', {})", names::service_name("if(srv, s1, s0)")))
        .set("peer_service_type", format!("(1 - srv) * {}", Kind::AppService as u8))
        .set("span_kind", format!("if({IS_QUEUE}, 4 + srv, 3 - srv)"))
        .set_all([
            ("peer_service_id", "(1 - srv) * s1"),
            ("duration_ns", "1000 * us"),
            ("span_key", "r + srv"),
            ("span_name", "concat('GET /', toString(path))"),
            ("status_code", "2 * fails"),
            ("attribute_types", "map('size', 'int')"),
        ]);
    let requests = single(derived(size))
        .set("signal_source", SignalSource::Otel as u8)
        .set("l7_type", L7Type::Session as u8)
        .set_all([("duplicate", "1"), ("flow_id", "r + srv"), ("request_id", "toUInt32(r + srv)")])
        .set_all([("response_duration", "us"), ("request_type_id", "1"), ("endpoint_id", "path")]);
    let aliases = format!("{}, {REQUEST}, {ENDED}", traffic::link(size));
    let logged = format!("{observations} AND {} != {}", role(), SpanRole::Call as u8);
    [
        spans.into_sql("telemetry.spans", &aliases, observations),
        requests.into_sql("flow_log.l7_flow_log", &aliases, &logged),
    ]
}

/// The columns that derived rows have in both the request log and the request metrics.
pub(super) fn derived(size: Size) -> Insert {
    let is_consumer = format!("(srv AND {IS_QUEUE})");
    let insert =
        names::tags(common(), size, "_0", "p0", &format!("(known0 > {is_consumer})"), Kind::Internet);
    let insert = names::tags(insert, size, "_1", "p1", "srv", Kind::Ip).set("protocol", 6);
    [("_0", is_consumer.as_str()), ("_1", "NOT srv")].into_iter().fold(insert, |insert, (side, is_named)| {
        ["auto_service", "auto_instance"].into_iter().fold(insert, |insert, tag| {
            insert.replace_if(is_named, &format!("{tag}_type{side}"), Kind::AppService as u8).replace_if(
                is_named,
                &format!("{tag}_id{side}"),
                "s1",
            )
        })
    })
}

fn common() -> Insert {
    Insert::default()
        .set("observation_point", format!("{} + srv", ObservationPoint::ClientApp as u8))
        .set("span_role", role())
        .set("l7_protocol", traffic::protocol())
        .set_all([("agent_id", "agent"), ("server_port", "8080")])
}

fn role() -> String {
    use SpanRole::{Call, Consumer, Dependency, Server};
    let [server, consumer, call, dependency] = [Server, Consumer, Call, Dependency].map(|it| it as u8);
    format!(
        "if(srv, if({IS_QUEUE}, {consumer}, {server}), if({IS_QUEUE} OR {IS_DATABASE}, {dependency}, {call}))"
    )
}
