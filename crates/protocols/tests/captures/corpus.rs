//! Replays third-party captures and compares the parsed requests with the published results of a reference
//! parser.
//!
//! The captures are located through `METAFLOW_CORPUS` (default: `../shared/corpus` next to the workspace).
//! Redaction is off, because the published results are not redacted. Where a field differs on purpose, a
//! comment explains why.

mod brokers;
mod recognition;

use metaflow_protocols::{Config, RequestRecord};
use metaflow_schema::enums::{L7Protocol, L7Type, ResponseStatus};
use serde_json::Value;

use crate::replay::{self, debug_field, expected_lines, replay};

fn plain() -> Config {
    Config { redact: false, ..Config::default() }
}

/// The expected values are requests, responses, client errors, server errors, and latency count, sum and
/// maximum.
#[test]
fn counts_and_latencies_match_the_reference() {
    #[track_caller]
    fn check(capture: &str, expected: [u64; 7]) {
        let records = replay(capture, plain());
        let count = |accept: fn(&RequestRecord) -> bool| {
            records.iter().filter(|record| accept(record)).count() as u64
        };
        let times: Vec<u64> = records.iter().filter_map(|record| record.response_duration).collect();
        let found = [
            count(|record| record.l7_type != L7Type::Response),
            count(|record| record.l7_type != L7Type::Request),
            count(|record| record.status == ResponseStatus::ClientError),
            count(|record| record.status == ResponseStatus::ServerError),
            times.len() as u64,
            times.iter().sum(),
            times.iter().copied().max().unwrap_or(0),
        ];
        assert_eq!(found, expected, "{capture}");
    }
    check("dns/dns.pcap", [2, 2, 1, 0, 2, 181_558, 176_754]);
    check("http/httpv1.pcap", [1, 1, 0, 0, 1, 84_051, 84_051]);
    check("http/h2c_ascii.pcap", [1, 1, 0, 0, 1, 2_023, 2_023]);
    // The reference also counts the messages of a stream, and times its last one instead of its first.
    check("http/grpc-server-stream.pcap", [1, 1, 0, 0, 1, 501_951, 501_951]);
    let stream = replay("http/grpc-server-stream.pcap", plain());
    assert_eq!(stream[0].time_to_last_byte(), Some(2_506_326));
    check("mysql/171-mysql.pcap", [390, 390, 0, 0, 390, 127_090, 5_355]);
    check("redis/redis.pcap", [10, 10, 0, 0, 10, 592, 96]);
    check("redis/redis-debug.pcap", [1, 1, 0, 0, 1, 1_209, 1_209]);
    check("postgre/prepare_stat.pcap", [1, 1, 0, 0, 1, 477, 477]);
    check("postgre/error.pcap", [1, 1, 1, 0, 1, 103, 103]);
}

/// Checks the call in each capture. The reference prints one line per packet, with the fields of its frames.
#[test]
fn http2_results() {
    for (name, response) in [("h2c_ascii", 1), ("grpc-unary", 1), ("grpc-server-stream", 7)] {
        let name = format!("http/{name}");
        let lines = expected_lines(&name);
        let records = replay(&format!("{name}.pcap"), plain());
        let call = records.iter().find(|record| record.response_duration.is_some()).expect("a call");
        let request_field = |field: &str| debug_field(&lines[0], field);
        assert_eq!((call.protocol, call.version), (L7Protocol::Grpc, "2"), "{name}");
        assert_eq!(call.texts.request_resource(), request_field("path"));
        assert_eq!(call.texts.endpoint(), request_field("endpoint"));
        assert_eq!(call.texts.request_domain(), request_field("host"));
        assert_eq!(call.request_id.to_string(), request_field("stream_id"));
        assert_eq!(request_field("path").rsplit('/').next(), Some(call.texts.request_type()));
        let response_field = |field: &str| debug_field(&lines[response], field);
        assert_eq!((response_field("status"), call.status), ("Ok".to_owned(), ResponseStatus::Normal));
        assert!(["0", ""].contains(&&*response_field("grpc_status_code")));
        assert_eq!(call.response_code, 0);
        // If a request spans two packets, the reference counts both.
        assert!(
            u64::from(call.captured_request_byte)
                >= request_field("captured_request_byte").parse::<u64>().expect("a number") - 30
        );
    }
}

/// HTTP/2 is tested separately.
#[test]
fn http2_is_not_detected_as_http1() {
    for capture in ["http/h2c_ascii.pcap", "http/grpc-unary.pcap", "http/grpc-server-stream.pcap"] {
        let records = replay(capture, plain());
        assert!(records.iter().all(|record| record.protocol != L7Protocol::Http1), "{capture}");
    }
}

#[test]
fn http1_results() {
    for name in ["http/httpv1", "http/client-ip", "http/istio-tcp-frag"] {
        let lines = expected_lines(name);
        let records = replay(&format!("{name}.pcap"), plain());
        assert_eq!(records.len() * 2, lines.len(), "{name}");
        for (record, pair) in records.iter().zip(lines.chunks(2)) {
            check_http(record, &pair[0], &pair[1]);
        }
    }
}

#[track_caller]
fn check_http(record: &RequestRecord, request: &str, response: &str) {
    let request_field = |name: &str| debug_field(request, name);
    assert_eq!(record.texts.request_type(), request_field("method").to_uppercase());
    assert_eq!(record.texts.request_resource(), request_field("path"));
    assert_eq!(record.texts.request_domain(), request_field("host"));
    assert_eq!(record.version, request_field("version").trim_start_matches('V').replace('_', "."));
    // The reference keeps two path segments. We keep all of them, with IDs replaced.
    let path = request_field("path").split('?').next().unwrap_or_default().to_owned();
    assert_eq!(record.texts.endpoint(), path);
    assert!(path.starts_with(&request_field("endpoint")));
    // The reference shows the whole address list. We show the first entry, which is the client.
    assert_eq!(
        record.texts.http_proxy_client(),
        request_field("client_ip").split(',').next().unwrap_or_default()
    );
    // The reference prints only SkyWalking trace IDs, and had user agents and X-Request-IDs disabled.
    let reference = request_field("trace_ids");
    let other = ["744a02a3033b7d5960cd96456ba069a0", ""].contains(&record.texts.trace_id());
    assert!(
        if reference.is_empty() { other } else { record.texts.trace_id() == reference },
        "{} {reference}",
        record.texts.trace_id()
    );
    if !request_field("span_id").is_empty() {
        assert_eq!(record.texts.span_id(), request_field("span_id"));
    }
    assert_eq!(record.captured_request_byte.to_string(), request_field("captured_request_byte"));

    let response_field = |name: &str| debug_field(response, name);
    assert_eq!(record.l7_type, L7Type::Session);
    assert_eq!(record.response_code.to_string(), response_field("status_code"));
    assert_eq!(response_field("status"), "Ok");
    assert_eq!(record.status, ResponseStatus::Normal);
    assert_eq!(record.captured_response_byte.to_string(), response_field("captured_response_byte"));
}

/// Checks fields that the reference omits against values read from the captures.
#[test]
fn http1_headers() {
    let record = &replay("http/client-ip.pcap", plain())[0];
    assert_eq!(record.texts.user_agent(), "ALIYUN-ANDROID-DEMO");
    assert_eq!(record.texts.x_request_id_request(), "b3ce82fc-3b95-971d-9e88-206ddc1bb0e6");
    let record = &replay("http/istio-tcp-frag.pcap", plain())[0];
    assert_eq!(record.texts.user_agent(), "curl/7.81.0-DEV");
    assert_eq!(record.texts.x_request_id_request(), "46364834-4fb8-9692-a5d6-ab638447a787");
    assert_eq!(record.texts.trace_id(), "744a02a3033b7d5960cd96456ba069a0");
    assert_eq!(
        (record.texts.span_id(), record.texts.parent_span_id()),
        ("03df9f227df14072", "60cd96456ba069a0")
    );
}

#[test]
fn dns_results() {
    // The results were generated with Kubernetes search domains configured as expected NXDOMAINs.
    let config = Config { expected_nxdomain_suffixes: vec![".svc.cluster.local".to_owned()], ..plain() };
    for name in ["dns/a-and-ns", "dns/dns", "dns/nxdomain"] {
        let lines: Vec<Value> = expected_lines(name).iter().map(|line| replay::json(line)).collect();
        let records = replay(&format!("{name}.pcap"), config.clone());
        assert_eq!(records.len() * 2, lines.len(), "{name}");
        for (record, pair) in records.iter().zip(lines.chunks(2)) {
            let (request, response) = (&pair[0], &pair[1]);
            assert_eq!(request["opcode"], "StandardQuery");
            assert_eq!(record.request_id, request["request_id"]);
            assert_eq!(record.texts.request_type(), request["request_type"]);
            assert_eq!(record.texts.request_resource(), request["request_resource"]);
            assert_eq!(record.texts.request_domain(), request["request_resource"]);
            assert_eq!(record.captured_request_byte, request["captured_request_byte"]);
            assert_eq!(
                record.texts.response_result(),
                response["response_result"].as_str().unwrap_or_default()
            );
            assert_eq!(replay::status(record.status), response["response_status"]);
            assert_eq!(record.response_code, response["response_code"]);
            assert_eq!(record.captured_response_byte, response["captured_response_byte"]);
            assert_eq!(record.response_duration, response["rrt"].as_u64());
        }
    }
}

#[test]
fn redis_results() {
    for name in ["redis/redis", "redis/redis-debug"] {
        let records = replay(&format!("{name}.pcap"), plain());
        // The reference prints a line for every payload in the middle of a long reply, which adds nothing.
        let lines: Vec<String> =
            expected_lines(name).into_iter().filter(|line| line.ends_with("is_redis: true")).collect();
        assert_eq!(records.len() * 2, lines.len(), "{name}");
        for (record, pair) in records.iter().zip(lines.chunks(2)) {
            assert_eq!(record.texts.request_resource(), debug_field(&pair[0], "request"));
            assert_eq!(record.texts.request_type(), debug_field(&pair[0], "request_type"));
            assert_eq!(record.texts.endpoint(), record.texts.request_type());
            assert_eq!(record.texts.response_result(), debug_field(&pair[1], "response_result"));
            assert_eq!(record.texts.response_exception(), debug_field(&pair[1], "error"));
            assert_eq!(record.status, ResponseStatus::Normal);
        }
    }
}

/// Checks the two captures that have no published results against their contents.
#[test]
fn postgresql_fields() {
    let record = &replay("postgre/prepare_stat.pcap", plain())[0];
    assert_eq!(record.texts.request_resource(), "delete from test where id=$1 returning id");
    assert_eq!((record.texts.endpoint(), record.texts.response_result()), ("DELETE test", "DELETE 0"));
    let record = &replay("postgre/error.pcap", plain())[0];
    assert_eq!((record.response_code, record.texts.request_resource()), (42_601, "asdsdfdsf;"));
    assert_eq!(record.texts.response_exception(), "42601: syntax error at or near \"asdsdfdsf\"");
}

#[test]
fn mysql_results() {
    for name in [
        "large-response",
        "mysql-database",
        "mysql-exec",
        "mysql-statement-id",
        "mysql-table-alter",
        "mysql-table-delete",
        "mysql-table-destroy",
        "mysql-table-select",
        "mysql-use",
        "partial-packet-compressed",
    ] {
        let name = format!("mysql/{name}");
        let lines: Vec<Value> = expected_lines(&name).iter().map(|line| replay::json(line)).collect();
        let records = replay(&format!("{name}.pcap"), plain());
        let mut left = records.iter();
        let mut current: Option<&RequestRecord> = None;
        for line in &lines {
            match line["msg_type"].as_str() {
                // A greeting is neither a request nor a response.
                Some("Other") => {}
                Some("Request" | "Session") => {
                    let record = left.next().unwrap_or_else(|| panic!("{name}: no record for {line}"));
                    check_mysql_request(record, line);
                    current = Some(record);
                }
                Some("Response") => check_mysql_response(current.expect("a request before it"), line),
                other => panic!("{name}: {other:?}"),
            }
        }
        assert_eq!(left.next(), None, "{name}");
    }
}

#[track_caller]
fn check_mysql_request(record: &RequestRecord, line: &Value) {
    let request_type = match line["request_type"].as_u64() {
        Some(0) => "LOGIN",
        Some(1) => "COM_QUIT",
        Some(3) => "COM_QUERY",
        Some(22) => "COM_STMT_PREPARE",
        Some(23) => "COM_STMT_EXECUTE",
        other => panic!("{other:?}"),
    };
    assert_eq!(record.texts.request_type(), request_type);
    let resource = line["request_resource"].as_str().unwrap_or_default();
    assert_eq!(record.texts.request_resource(), resource);
    // The reference does not track which statement is being executed.
    if request_type == "COM_STMT_EXECUTE" {
        assert_eq!(record.texts.endpoint(), "INSERT controller");
        assert_eq!(record.request_id, line["statement_id"]);
    } else if request_type == "COM_QUERY" && line["endpoint"].is_null() {
        // The reference has no endpoint for a statement without a table. We use its verb.
        let verb = resource.split(' ').next().unwrap_or_default().to_ascii_uppercase();
        assert_eq!(record.texts.endpoint(), verb);
    } else {
        assert_eq!(record.texts.endpoint(), line["endpoint"].as_str().unwrap_or_default());
    }
    assert_eq!(record.captured_request_byte, line["captured_request_byte"]);
    if line["msg_type"] == "Session" {
        // We give a request without a response the type `Request`.
        assert_eq!((record.l7_type, record.status), (L7Type::Request, ResponseStatus::Normal));
    }
}

#[track_caller]
fn check_mysql_response(record: &RequestRecord, line: &Value) {
    assert_eq!(record.l7_type, L7Type::Session);
    assert_eq!(replay::status(record.status), line["response_status"]);
    // The reference shows the last packet's marker byte (0 or 254). We show the error number, or 0.
    assert_eq!(record.response_code, 0);
    if let Some(affected) = line["sql_affected_rows"].as_u64() {
        assert_eq!(record.texts.response_result(), format!("affected rows: {affected}"));
    }
    // The reference reads a statement ID from every OK packet. We read it only from the response to a
    // prepare.
    if record.texts.request_type() == "COM_STMT_PREPARE" {
        assert_eq!(record.request_id, line["statement_id"]);
    }
    // The reference examines at most 1,024 bytes per payload, and prints a line for each payload of a long
    // reply.
    let reference = line["captured_response_byte"].as_u64().unwrap_or_default();
    assert!(
        u64::from(record.captured_response_byte) >= reference,
        "{} < {reference}",
        record.captured_response_byte
    );
}
