//! Tests of joining application spans to observed requests. Each agent is on the host with its number.

use metaflow_schema::enums::Kind;

use super::*;

fn span(name: &str, at: At, host: u32, time: (u64, u64), trace: &str, parent: &str) -> Row {
    let row = traced(row(name, at, 99, time, (0, 0)), trace, name, parent);
    let flow_id = name.bytes().fold(1, |hash: u64, byte| hash.wrapping_mul(31) + u64::from(byte));
    Row { signal_source: SignalSource::Otel as u8, host_id_0: host, host_id_1: host, flow_id, ..row }
}

/// The connection's client port is also its sequence number.
fn observed(name: &str, at: At, host: u32, time: (u64, u64), client_port: u16, syscall: u64) -> Row {
    let row = syscalls(row(name, at, host, time, (client_port.into(), 1)), syscall, syscall);
    Row { client_port, host_id_0: host, host_id_1: host, ..row }
}

#[test]
fn tracers_with_different_headers_are_connected_across_a_proxy() {
    let sw8 = |row| traced(row, "sky", "exit", "");
    let cart = Row {
        auto_service_type_1: Kind::AppService as u8,
        auto_service_id_1: 4,
        ..span("cart", At::ServerApp, 2, (515, 585), "otel", "")
    };
    let spans = check(
        &[
            span("exit", At::ClientApp, 1, (9, 91), "sky", ""),
            sw8(observed("front", At::ClientProcess, 1, (10, 90), 1, 0)),
            // The clock of the second host is 500 ms ahead.
            sw8(observed("front", At::ServerProcess, 2, (511, 589), 1, 5)),
            sw8(observed("back", At::ClientProcess, 2, (512, 588), 2, 5)),
            Row {
                auto_service_1: "python3".into(),
                ..sw8(observed("back", At::ServerProcess, 2, (513, 587), 2, 6))
            },
            Row { client_port: 2, ..cart },
            span("load", At::App, 2, (520, 540), "otel", "cart"),
            observed("redis", At::ClientProcess, 2, (521, 522), 3, 6),
            observed("later", At::ClientProcess, 2, (550, 560), 4, 6),
        ],
        &[
            "exit c-app",
            "  front c-p span_id",
            "    front s-p tcp_seq",
            "      back c-p syscall",
            "        back s-p tcp_seq",
            "          cart s-app connection",
            "            load app parent_span_id",
            "              redis c-p syscall",
            "            later c-p syscall",
        ],
    );
    assert_eq!((spans[5].start, spans[5].row.auto_service_1.as_str()), (15_000, "python3"));
}

#[test]
fn a_server_span_needs_exactly_one_request_on_its_connection() {
    let served = |time, seq| Row { req_tcp_seq: seq, ..observed("get", At::ServerProcess, 1, time, 7, 0) };
    let root =
        |host, client_port| Row { client_port, ..span("root", At::ServerApp, host, (12, 18), "t", "") };
    check(
        &[served((1, 9), 1), served((10, 20), 2), root(1, 7)],
        &["get s-p", "get s-p", "  root s-app connection"],
    );
    // Concurrent streams, another connection, and another host.
    check(&[served((9, 30), 1), served((10, 20), 2), root(1, 7)], &["get s-p", "get s-p", "root s-app"]);
    check(&[served((10, 20), 2), root(1, 8)], &["get s-p", "root s-app"]);
    check(&[served((10, 20), 2), root(2, 7)], &["get s-p", "root s-app"]);
}

#[test]
fn a_root_span_without_a_port_follows_its_calls() {
    check(
        &[
            observed("get", At::ServerProcess, 1, (10, 50), 1, 5),
            span("root", At::ServerApp, 1, (11, 49), "t", ""),
            span("call", At::ClientApp, 1, (20, 30), "t", "root"),
            traced(observed("out", At::ClientProcess, 1, (21, 29), 2, 5), "t", "call", ""),
        ],
        &["get s-p", "  root s-app syscall", "    call c-app parent_span_id", "      out c-p span_id"],
    );
}

#[test]
fn each_attempt_of_a_proxy_gets_its_own_server_span() {
    let attempt =
        |name, time, port| traced(observed(name, At::ServerProcess, 1, time, port, 0), "t", "call", "");
    let served =
        |name, time, client_port| Row { client_port, ..span(name, At::ServerApp, 1, time, "t", "call") };
    check(
        &[
            span("call", At::ClientApp, 2, (1, 50), "t", ""),
            attempt("first", (10, 20), 1),
            served("failed", (11, 19), 1),
            attempt("second", (30, 40), 2),
            served("worked", (31, 39), 2),
        ],
        &[
            "call c-app",
            "  first s-p span_id",
            "    failed s-app parent_span_id",
            "  second s-p span_id",
            "    worked s-app parent_span_id",
        ],
    );
}
