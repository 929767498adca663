//! Responses truncated by a connection close.

use super::*;

const GET: &[u8] = b"GET /a HTTP/1.1\r\n\r\n";
const HTTP2_GET: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x03\x01\x05\0\0\0\x01\x82\x86\x84";

/// A server port, a request and the start of its response.
const PARTIAL_RESPONSES: [(u16, &[u8], &[u8]); 7] = [
    (80, GET, b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"),
    (80, GET, b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc"),
    (80, GET, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"),
    (80, HTTP2_GET, b"\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x03\0\0\0\0\0\x01abc"),
    (6379, b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n", b"*3\r\n$1\r\na\r\n"),
    (3306, b"\x09\0\0\0\x03SELECT 1", b"\x01\0\0\x01\x02"),
    (5432, b"Q\0\0\0\x0dSELECT 1\0", b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0"),
];

fn has_failed((port, request, response): (u16, &[u8], &[u8]), by: Direction, is_all_seen: bool) -> bool {
    let mut connection = TestConnection::tcp(port);
    connection.client(0, request).server(3, response);
    connection.parser.finish(Some(ConnectionClose { by, time: 5, is_all_seen }), &mut connection.records);
    let [record] = &connection.records[..] else { panic!("{:?}", connection.records) };
    record.has_failed()
}

#[test]
fn response_truncated_by_server_is_an_error() {
    for case in PARTIAL_RESPONSES {
        let response = case.2.escape_ascii();
        assert!(has_failed(case, Direction::ToClient, true), "{response}");
        assert!(!has_failed(case, Direction::ToClient, false), "the rest was not seen: {response}");
        assert!(!has_failed(case, Direction::ToServer, true), "the client had enough: {response}");
    }
}

#[test]
fn response_that_pauses_before_it_breaks_off_is_an_error() {
    for (port, request, response) in PARTIAL_RESPONSES {
        let mut connection = TestConnection::tcp(port);
        connection.client(0, request).server(3, response);
        connection.parser.expire(60_000_000, &mut connection.records);
        let ending = ConnectionClose { by: Direction::ToClient, time: 61_000_000, is_all_seen: true };
        connection.parser.finish(Some(ending), &mut connection.records);
        let failures: Vec<_> = connection.records.iter().map(|record| record.has_failed()).collect();
        assert_eq!(failures, [true], "{}", response.escape_ascii());
    }
}

#[test]
fn a_body_without_a_length_ends_with_its_connection() {
    assert!(!has_failed((80, GET, b"HTTP/1.0 200 OK\r\n\r\nabc"), Direction::ToClient, true));
}

/// Positions in [`PARTIAL_RESPONSES`], and how those responses end.
const ENDS: [(usize, &[u8]); 4] = [
    (2, b"\r\n0\r\n\r\n"),
    (4, b"\r\n"),
    (5, b"\x05\0\0\x07\xfe\0\0\x02\0"),
    (6, b"C\0\0\0\x0dSELECT 9\0Z\0\0\0\x05I"),
];

/// A response of 2 MB, of which only the start and these last bytes are copied.
fn long_response(case: usize, end: Option<&[u8]>) -> TestConnection {
    let (port, request, start) = PARTIAL_RESPONSES[case];
    let mut connection = TestConnection::tcp(port);
    connection.client(0, request).send(Direction::ToClient, 3, start, 100_000);
    connection.send(Direction::ToClient, 4, &[], 2_000_000);
    if let Some(end) = end {
        connection.server(5, [&[b'x'; 200], end].concat());
    }
    connection
}

fn failures_after_close(mut connection: TestConnection) -> Vec<bool> {
    connection.parser.expire(5_000_000, &mut connection.records);
    let ending = ConnectionClose { by: Direction::ToClient, time: 6_000_000, is_all_seen: true };
    connection.parser.finish(Some(ending), &mut connection.records);
    connection.records.iter().map(|record| record.has_failed()).collect()
}

#[test]
fn a_long_response_is_judged_by_its_last_bytes() {
    for (case, end) in ENDS {
        assert_eq!(failures_after_close(long_response(case, Some(b""))), [true], "{case} broke off");
        assert_eq!(failures_after_close(long_response(case, None)), [false], "{case} may have ended");
        let whole = long_response(case, Some(end));
        let lengths = Vec::from_iter(whole.records.iter().map(|record| record.response_length));
        assert_eq!(lengths, [2_100_200 + end.len() as u64], "{case}");
        assert_eq!(failures_after_close(whole), [false], "{case} has ended");
    }
    let timed_out = long_response(5, Some(b"\x0b\0\0\x07\xff\xd0\x0b#HY000no"));
    assert!(matches!(&timed_out.records[..], [it] if it.has_failed() && it.response_code == 3_024));
}

#[test]
fn a_response_whose_end_is_not_copied_ends_with_the_next_request_or_a_pause() {
    let mut connection = long_response(2, None);
    assert!(!connection.parser.is_open() && connection.parser.unframed_request().is_some());
    connection.client(10, GET).server(11, OK);
    connection.check(&["GET /a Session Normal 200 3", "GET /a Session Normal 200 1"]);
    let mut connection = long_response(2, None);
    connection.parser.expire(1_000_004, &mut connection.records);
    connection.check(&["GET /a Session Normal 200 3"]);
}
