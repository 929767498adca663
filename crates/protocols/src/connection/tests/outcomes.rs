//! When an exchange ends, and how.

use super::*;

#[test]
fn a_response_longer_than_the_parsers_view_ends_with_its_last_byte() {
    let body = "x".repeat(40_000);
    for (port, request, response) in [
        (6379, "*2\r\n$3\r\nGET\r\n$1\r\na\r\n", format!("$40000\r\n{body}\r\n")),
        (80, "GET / HTTP/1.1\r\n\r\n", format!("HTTP/1.1 200 OK\r\nContent-Length: 40000\r\n\r\n{body}")),
    ] {
        let mut flow = TestConnection::tcp(port);
        flow.client(10, request).server(15, &response).client(1_000, request).server(1_005, &response);
        let times: Vec<_> = flow.records.iter().map(|record| record.time_to_last_byte()).collect();
        assert_eq!(times, [Some(5); 2], "{port}");
    }
}

#[test]
fn a_generated_stream_is_timed_by_its_body_and_is_never_pending() {
    const SECOND: u64 = 1_000_000;
    let mut flow = TestConnection::tcp(80);
    flow.client(0, "POST /chat HTTP/1.1\r\nAccept: text/event-stream\r\n\r\n");
    flow.server(
        2,
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
    );
    flow.parser.expire(60 * SECOND, &mut flow.records);
    flow.parser.report_pending(60 * SECOND, &mut flow.records);
    flow.server(70 * SECOND, "1\r\na\r\n").server(72 * SECOND, "0\r\n\r\n");
    let [record] = flow.records.as_slice() else { panic!("{:?}", flow.records) };
    assert_eq!(
        [record.response_duration, record.time_to_last_byte()],
        [Some(70 * SECOND), Some(72 * SECOND)]
    );
}

#[test]
fn a_postgresql_login_can_fail_after_authentication() {
    let mut flow = TestConnection::tcp(5432);
    flow.client(1, b"\0\0\0\x10\0\x03\0\0user\0a\0\0");
    flow.server(2, b"R\0\0\0\x08\0\0\0\0E\0\0\0\x13SFATAL\0C53300\0\0");
    assert_eq!(flow.records[0].status, ResponseStatus::ServerError);
}

#[test]
fn redis_commands_without_replies_are_not_timeouts() {
    let mut flow = TestConnection::tcp(6379);
    for line in
        ["PING", "client reply off", "GET a", "CLIENT REPLY ON", "CLIENT REPLY SKIP", "GET a", "DEL a"]
    {
        let words: Vec<_> = line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        flow.client(1, format!("*{}\r\n{}", words.len(), words.concat()));
    }
    flow.server(2, "+PONG\r\n+OK\r\n-ERR no\r\n").ended_by(Direction::ToServer, 3);
    let failed: Vec<_> =
        flow.records.iter().filter(|it| it.has_failed()).map(|it| it.texts.endpoint()).collect();
    assert_eq!((flow.records.len(), failed), (7, vec!["DEL"]));
}

#[test]
fn mysql_query_attributes_carry_the_trace_context_and_leave_the_statement() {
    let trace_id = "0af7651916cd43dd8448eb211c80319c";
    let mut packet =
        b"\0\0\0\0\x03\x03\x01\x02\x01\x01\0\x01a\xfe\0\x01b\xfe\0\x0btraceparent\x07\x37".to_vec();
    packet.extend(format!("00-{trace_id}-b7ad6b7169203331-01SELECT a FROM b").bytes());
    packet[0] = packet.len() as u8 - 4;
    let mut flow = TestConnection::tcp(3306);
    let texts = &flow.client(1, packet).finish().records[0].texts;
    assert_eq!((texts.request_resource(), texts.trace_id()), ("SELECT a FROM b", trace_id));
}

#[test]
fn netbios_name_queries_are_not_dns() {
    let mut flow = TestConnection::new(Transport::Udp, 137, Config::default());
    flow.client(1, b"\0\x01\x01\x10\0\x01\0\0\0\0\0\0\x20FHFAEBEECACACACACACACACACACACAAA\0\0\x20\0\x01");
    assert!(flow.finish().records.is_empty());
}
