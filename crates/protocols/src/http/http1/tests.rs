//! HTTP/1 tests with complete exchanges.

use metaflow_schema::enums::ResponseStatus;

use crate::connection::tests::TestConnection;
use crate::{Config, Direction, RequestRecord, Transport};

const GET: &str = "GET /a HTTP/1.1\r\nHost: h\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc";

fn record(request: &str, response: &str) -> RequestRecord {
    let mut connection = TestConnection::tcp(80);
    connection.client(1, request).server(2, response).finish();
    assert_eq!(connection.records.len(), 1, "{:?}", connection.records);
    *connection.records.remove(0)
}

#[test]
fn headers_become_fields() {
    let record = record(
        "POST /users/42?access_token=abc&x=1 HTTP/1.1\r\nhost: shop.example:8080\r\nUSER-AGENT: curl/8\r\n\
         Referer: http://u:p@r.example/x\r\nX-Forwarded-For: 10.0.0.1 , 10.0.0.2\r\nX-Request-ID: r-1\r\n\
         traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\nAuthorization: Basic \
         c2VjcmV0\r\n\
         Cookie: sid=secret\r\nContent-Length: 5\r\n\r\nhello",
        "HTTP/1.1 503 Service Unavailable\r\nX-Request-Id: r-2\r\nContent-Length: 2\r\n\r\nno",
    );
    assert_eq!(record.texts.request_type(), "POST");
    assert_eq!(record.texts.request_resource(), "/users/42?access_token=?&x=?");
    assert_eq!(record.texts.endpoint(), "/users/*");
    assert_eq!(record.texts.request_domain(), "shop.example:8080");
    assert_eq!(record.texts.user_agent(), "curl/8");
    assert_eq!(record.texts.referer(), "http://*@r.example/x");
    assert_eq!(record.texts.http_proxy_client(), "10.0.0.1");
    assert_eq!((record.texts.x_request_id_request(), record.texts.x_request_id_response()), ("r-1", "r-2"));
    assert_eq!(
        (record.texts.trace_id(), record.texts.span_id()),
        ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331")
    );
    assert_eq!((record.status, record.response_code), (ResponseStatus::ServerError, 503));
    assert_eq!((record.texts.response_exception(), record.version), ("Service Unavailable", "1.1"));
    assert!(!format!("{record:?}").contains("secret"));
}

#[test]
fn only_real_line_breaks_end_a_line() {
    for shift in 0..16 {
        let pad = "p".repeat(shift);
        // Includes bytes that differ from a line break by one bit.
        let request = format!(
            "GET /a HTTP/1.1\r\nA: {pad}\n\u{b}\u{b}Host: no\r\nB:\u{b}Host: no\nHost: \
             h{shift}\r\nUser-Agent: u\r\n\n"
        );
        let record = record(&request, OK);
        assert_eq!(record.texts.request_domain(), format!("h{shift}"));
        assert_eq!((record.texts.user_agent(), record.request_length), ("u", request.len() as u64));
    }
}

#[test]
fn configured_headers_replace_the_defaults() {
    let request = "GET / HTTP/1.1\r\nHost: h\r\nX-Request-ID: r-1\r\nX-Correlation-ID: c-1\r\nuber-trace-id: \
        aa:bb:0:1\r\n\
                   X-Trace: t-1\r\n\r\n";
    let response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nx-correlation-id: c-2\r\n\r\n";
    let check = |traces: &[&str], ids: &[&str], expected: [&str; 3]| {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let (trace_headers, request_id_headers) = (names(traces), names(ids));
        let config = Config { trace_headers, request_id_headers, ..Config::default() };
        let mut connection = TestConnection::new(Transport::Tcp, 80, config);
        connection.client(1, request).server(2, response).finish();
        let record = &connection.records[0];
        let ids = [record.texts.x_request_id_request(), record.texts.x_request_id_response()];
        assert_eq!([record.texts.trace_id(), ids[0], ids[1]], expected);
    };
    check(&[], &[], ["aa", "r-1", ""]);
    check(&["x-trace", "uber-trace-id"], &[], ["t-1", "r-1", ""]);
    check(&["uber-trace-id", "x-trace"], &["x-correlation-id", "x-request-id"], ["aa", "c-1", "c-2"]);
    check(&["traceparent"], &["request-id"], ["", "", ""]);
}

#[test]
fn status_codes_map_to_status() {
    #[track_caller]
    fn check(line: &str, status: ResponseStatus, exception: &str) {
        let record = record(GET, &format!("HTTP/1.1 {line}\r\nContent-Length: 0\r\n\r\n"));
        assert_eq!((record.status, record.texts.response_exception()), (status, exception));
    }
    check("200 OK", ResponseStatus::Normal, "");
    check("302 Found", ResponseStatus::Normal, "");
    check("404 Not Found", ResponseStatus::ClientError, "Not Found");
    check("500 ", ResponseStatus::ServerError, "");
}

#[test]
fn responses_are_matched_with_any_framing() {
    // Checks the length of the first response. The second one must be found after it.
    #[track_caller]
    fn check(method: &str, response: &str, length: u64) {
        let mut connection = TestConnection::tcp(80);
        connection.client(1, format!("{method} /a HTTP/1.1\r\n\r\n{GET}"));
        connection
            .server(2, format!("{response}HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"))
            .finish();
        let codes: Vec<_> = connection.records.iter().map(|record| record.response_code).collect();
        assert_eq!(codes, [response[9..12].parse().unwrap(), 404], "{response}");
        assert_eq!(connection.records[0].response_length, length);
    }
    check("GET", OK, 41);
    check("HEAD", "HTTP/1.1 200 OK\r\nContent-Length: 300\r\n\r\n", 40);
    check("GET", "HTTP/1.1 304 Not Modified\r\nContent-Length: 300\r\n\r\n", 50);
    check("GET", "HTTP/1.1 204 No Content\r\n\r\n", 27);
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n";
    check(
        "GET",
        &format!("{chunked}3;x=y\r\nabc\r\nA\r\n0123456789\r\n0\r\nT: x\r\n\r\n"),
        53 + 12 + 15 + 3 + 6 + 2,
    );
    check("GET", &format!("{chunked}0\r\n\r\n"), 58);
}

#[test]
fn interim_responses_are_not_the_response() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1, "PUT /a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n");
    connection.server(2, "HTTP/1.1 100 Continue\r\n\r\n").client(3, "abc").server(4, OK);
    connection.check(&["PUT /a Session Normal 200 3"]);
    assert_eq!(connection.records[0].captured_request_byte, 63);
}

#[test]
fn bodies_beyond_what_was_captured_are_skipped() {
    let mut connection = TestConnection::tcp(80);
    let head = b"HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\n";
    connection.client(1, GET).send(Direction::ToClient, 2, head, 1000);
    connection.send(Direction::ToClient, 3, b"HTTP/1.1 500 no response\r\n\r\n", 3000);
    connection.after_gap(Direction::ToClient, 4, 1041, OK.as_bytes());
    connection.client(5, GET).server(6, OK);
    assert_eq!(connection.records.len(), 3, "{:?}", connection.summary());
    assert_eq!((connection.records[0].response_length, connection.records[0].end_time), (5041, 4));
    assert_eq!(connection.parser.take_losses().resyncs, 0);
    connection.check(&[
        "GET /a Session Normal 200 1",
        "  Response Normal 200 -",
        "GET /a Session Normal 200 1",
    ]);
}

#[test]
fn an_upload_has_its_response_although_most_of_it_was_not_captured() {
    let chunk = format!("4000\r\n{}\r\n", "x".repeat(0x4000));
    let mut connection = TestConnection::tcp(80);
    connection.client(1, "PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").client(2, &chunk);
    // A segment may end in the middle of a chunk or of its size line.
    connection.client(3, &chunk.as_bytes()[..2]);
    connection.send(Direction::ToServer, 4, &[], 100_000).client(5, "xyz\r\n0\r\n\r\n").server(6, OK);
    connection.client(7, GET).server(8, OK);
    connection.check(&["PUT /a Session Normal 200 5", "GET /a Session Normal 200 1"]);
    let upload = 47 + chunk.len() + 2 + 100_000 + 10;
    assert_eq!(connection.records[0].request_length, upload as u64);
}

#[test]
fn truncated_head_yields_its_start_line() {
    let mut connection = TestConnection::tcp(80);
    connection.send(Direction::ToServer, 1, b"GET /a HTTP/1.1\r\nHost: h\r\nX-Lo", 400);
    connection.send(Direction::ToClient, 2, b"HTTP/1.1 200 OK\r\nConte", 400);
    connection.finish().check(&["GET /a Session Normal 200 1"]);
    assert_eq!(connection.records[0].texts.request_domain(), "h");
}

#[test]
fn a_body_until_close_ends_with_the_flow_or_when_it_takes_too_long() {
    let response = "HTTP/1.0 200 OK\r\n\r\nabc";
    let mut connection = TestConnection::tcp(80);
    connection.client(1, GET).server(2, response).server(9, "defgh").check(&[]).finish();
    connection.check(&["GET /a Session Normal 200 1"]);
    assert_eq!((connection.records[0].response_length, connection.records[0].end_time), (27, 9));

    let mut connection = TestConnection::tcp(80);
    connection.client(1, GET).server(2, response);
    connection.parser.expire(10_000_002, &mut connection.records);
    connection.check(&["GET /a Session Normal 200 1"]).finish();
    assert_eq!(connection.records.len(), 1);
}

#[test]
fn response_without_length_is_parsed() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1, GET).server(2, "HTTP/1.1 200 OK\r\n\r\n").client(3, GET).server(4, OK);
    connection.check(&["GET /a Session Normal 200 1", "GET /a Session Normal 200 1"]);
}

#[test]
fn upgrade_and_connect_end_http() {
    #[track_caller]
    fn check(request: &str, response: &str, expected: &str) {
        let mut connection = TestConnection::tcp(80);
        connection.client(1, request).server(2, response).client(3, GET).server(4, OK).finish();
        connection.check(&[expected]);
    }
    check(
        "GET /chat HTTP/1.1\r\nUpgrade: websocket\r\n\r\n",
        "HTTP/1.1 101 Switching Protocols\r\n\r\n\x01\x02",
        "GET /chat Session Normal 101 1",
    );
    check("CONNECT h:443 HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\n", "CONNECT h:443 Session Normal 200 1");
}

#[test]
fn parser_resyncs_after_malformed_body() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1, GET).server(2, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnonsense\r\n");
    connection.client(3, GET).server(4, OK);
    connection.check(&["GET /a Session Normal 200 1", "GET /a Session Normal 200 1"]);
    assert_eq!(connection.parser.take_losses().resyncs, 1);
}

#[test]
fn other_protocols_with_methods_are_not_http() {
    for request in [
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "OPTIONS sip:a SIP/2.0\r\n\r\n",
        "OPTIONS rtsp://a RTSP/1.0\r\n\r\n",
        "GET X / HTTP/2.0\r\n\r\n",
        "GET key\r\n",
        "POST",
    ] {
        TestConnection::tcp(80).client(1, request).finish().check(&[]);
    }
}

#[test]
fn any_token_is_a_method_in_a_valid_request_line() {
    for method in ["PURGE", "LIST", "SUBSCRIBE", "M-SEARCH", "VERSION-CONTROL", "BAN", "purge", "X_Y.1"] {
        let mut connection = TestConnection::tcp(8000);
        connection.client(1, format!("{method} /a HTTP/1.1\r\nHost: b\r\n\r\n")).server(2, OK);
        connection.check(&[&format!("{method} /a Session Normal 200 1")]);
        // Also on a connection whose protocol is already detected.
        connection
            .client(3, GET)
            .server(4, OK)
            .client(5, format!("{method} * HTTP/1.0\r\n\r\n"))
            .server(7, OK);
        assert_eq!(connection.summary()[2], format!("{method} * Session Normal 200 2"));
    }
    for line in [
        "SET a b HTTP/1.1\r\n\r\n",
        "INVITE sip:a@b SIP/2.0\r\n\r\n",
        "DESCRIBE rtsp://a/b RTSP/1.0\r\n\r\n",
        "he said / HTTP/1.1\r\n",
        "MAIL FROM:<a@b>\r\n",
    ] {
        let mut connection = TestConnection::tcp(8000);
        connection.client(1, line).server(2, "250 OK\r\n").finish().check(&[]);
    }
}

#[test]
fn configured_headers_become_attributes() {
    let names = ["X-Tenant", "content-type"].map(str::to_owned).to_vec();
    let config = Config { attribute_headers: names, ..Config::default() };
    let mut connection = TestConnection::new(Transport::Tcp, 80, config);
    let request = "GET /a HTTP/1.1\r\nx-tenant: acme\r\nX-Other: no\r\nCookie: no\r\nx-request-id: r\r\n\r\n";
    let response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nContent-Type: text/plain\r\nX-Tenant: b\r\n\r\n";
    connection.client(1, request).server(2, response).client(3, GET).server(4, OK).finish();
    let expected = "http.request.header.x-tenant=acme http.response.header.content-type=text/plain \
                    http.response.header.x-tenant=b";
    assert_eq!(connection.attributes(), [expected, ""]);
    assert_eq!(connection.records[0].texts.x_request_id_request(), "r");
}

#[test]
fn long_strings_are_marked_as_truncated() {
    let long = |length: usize| "a".repeat(length);
    let head =
        format!("GET /a?page={} HTTP/1.1\r\nUser-Agent: {}\r\nHost: h\r\n\r\n", long(2_000), long(300));
    let record = record(&head, OK);
    let texts = &record.texts;
    assert_eq!(texts.request_resource(), format!("/a?page={}\u{2026}", long(1_024 - 11)));
    assert_eq!(texts.user_agent(), format!("{}\u{2026}", long(253)));
    assert_eq!((texts.endpoint(), texts.request_domain()), ("/a", "h"));
}

#[test]
fn a_graphql_request_survives_a_lost_or_late_body() {
    let head = "POST /graphql HTTP/1.1\r\nContent-Length: 8\r\n\r\n";
    let denied = "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n";
    let (mut lost, mut late) = (TestConnection::tcp(80), TestConnection::tcp(80));
    lost.client(1, head).after_gap(Direction::ToServer, 2, 4, b":11}").server(3, denied);
    late.client(1, head).server(3, denied).client(4, r#"{"a":11}"#);
    for mut connection in [lost, late] {
        connection.client(5, "GET /next HTTP/1.1\r\n\r\n").server(6, denied);
        connection.check(&["POST /graphql Session ClientError 401 2", "GET /next Session ClientError 401 1"]);
    }
}
