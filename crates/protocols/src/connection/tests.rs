//! `ConnectionParser` tests, each written as a list of payloads with direction and time.

mod damaged_streams;
mod framed_protocols;
mod kafka;
mod outcomes;
mod panics;
mod truncated_responses;
mod waiting;

use metaflow_schema::{
    attributes,
    enums::{L7Type, ResponseStatus},
};

use super::*;
use crate::RequestRecord;

/// A `ConnectionParser` that tests feed manually. Sequence numbers are derived from the payload lengths.
pub(crate) struct TestConnection {
    pub(crate) parser: ConnectionParser,
    pub(crate) records: Vec<BoxedRequestRecord>,
    next_seq: [u32; 2],
}

impl TestConnection {
    pub(crate) fn new(transport: Transport, server_port: u16, config: Config) -> Self {
        let parser = ConnectionParser::new(transport, server_port, &Arc::new(config));
        TestConnection { parser, records: Vec::new(), next_seq: [1000, 5000] }
    }

    pub(crate) fn tcp(server_port: u16) -> Self {
        TestConnection::new(Transport::Tcp, server_port, Config::default())
    }

    pub(crate) fn client(&mut self, timestamp: u64, payload: impl AsRef<[u8]>) -> &mut Self {
        self.send(Direction::ToServer, timestamp, payload.as_ref(), payload.as_ref().len())
    }

    pub(crate) fn server(&mut self, timestamp: u64, payload: impl AsRef<[u8]>) -> &mut Self {
        self.send(Direction::ToClient, timestamp, payload.as_ref(), payload.as_ref().len())
    }

    /// Sends `length` bytes, of which only `payload` was captured.
    pub(crate) fn send(
        &mut self,
        direction: Direction,
        timestamp: u64,
        payload: &[u8],
        length: usize,
    ) -> &mut Self {
        let next = &mut self.next_seq[direction as usize];
        let (tcp_seq, payload_length) = (*next, length as u32);
        *next = next.wrapping_add(payload_length);
        let segment =
            Segment { timestamp, direction, tcp_seq, payload, payload_length, gap: false, is_turn: false };
        self.parser.segment(&segment, &mut self.records);
        self
    }

    /// Sends a payload after a gap of `missing` uncaptured bytes.
    pub(crate) fn after_gap(
        &mut self,
        direction: Direction,
        timestamp: u64,
        missing: u32,
        payload: &[u8],
    ) -> &mut Self {
        let next = &mut self.next_seq[direction as usize];
        let (tcp_seq, payload_length) = (next.wrapping_add(missing), payload.len() as u32);
        *next = tcp_seq.wrapping_add(payload_length);
        let segment =
            Segment { timestamp, direction, tcp_seq, payload, payload_length, gap: true, is_turn: false };
        self.parser.segment(&segment, &mut self.records);
        self
    }

    pub(crate) fn finish(&mut self) -> &mut Self {
        self.parser.finish(None, &mut self.records);
        self
    }

    /// Closes the connection from the side that sends in direction `by`.
    pub(crate) fn ended_by(&mut self, by: Direction, time: u64) -> &mut Self {
        self.parser.finish(Some(ConnectionClose { by, time, is_all_seen: false }), &mut self.records);
        self
    }

    /// Formats each request record so far as `type resource kind status code duration`.
    pub(crate) fn summary(&self) -> Vec<String> {
        let line = |record: &BoxedRequestRecord| {
            let RequestRecord { texts, l7_type, status, response_code, .. } = &**record;
            let (request_type, request_resource) = (texts.request_type(), texts.request_resource());
            let duration = record.response_duration.map_or_else(|| "-".to_owned(), |value| value.to_string());
            format!("{request_type} {request_resource} {l7_type:?} {status:?} {response_code} {duration}")
        };
        self.records.iter().map(line).collect()
    }

    /// Formats the attributes of each request record so far as `key=value key=value`.
    pub(crate) fn attributes(&self) -> Vec<String> {
        let of = |record: &BoxedRequestRecord| {
            let pairs = attributes::pairs(record.texts.attributes());
            pairs.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>()
        };
        self.records.iter().map(|record| of(record).join(" ")).collect()
    }

    #[track_caller]
    pub(crate) fn check(&mut self, expected: &[&str]) -> &mut Self {
        assert_eq!(self.summary(), expected);
        self
    }
}

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// The only panic payload that `catch_panic` contains in unit tests.
pub(crate) struct DeliberatePanic;

#[test]
fn an_unanswered_request_times_out_and_its_late_response_stands_alone() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1_000_000, "GET /a HTTP/1.1\r\n\r\n").client(2_000_000, "GET /b HTTP/1.1\r\n\r\n");
    connection.parser.expire(3_600_999_999, &mut connection.records);
    connection.check(&[]);
    connection.parser.expire(3_601_000_000, &mut connection.records);
    connection.check(&["GET /a Request Timeout 0 -"]);
    connection.server(3_601_500_000, OK).server(3_601_600_000, OK).check(&[
        "GET /a Request Timeout 0 -",
        "  Response Normal 200 -",
        "GET /b Session Normal 200 3599600000",
    ]);
}

#[test]
fn slow_request_is_matched_with_its_response() {
    let mut connection = TestConnection::tcp(80);
    connection.client(0, "GET /report HTTP/1.1\r\n\r\n");
    for second in 0..1_800 {
        connection.parser.expire(second * 1_000_000, &mut connection.records);
    }
    connection.server(1_800_000_000, OK).check(&["GET /report Session Normal 200 1800000000"]);
}

/// The requests reported as pending at this second.
fn pending(connection: &mut TestConnection, second: u64) -> Vec<String> {
    let mut pending = Vec::new();
    connection.parser.report_pending(second * 1_000_000, &mut pending);
    assert!(pending.iter().all(|record| record.is_pending && record.end_time % 60_000_000 == 0));
    pending.iter().map(|record| record.texts.request_resource().to_owned()).collect()
}

#[test]
fn pending_request_is_reported_every_minute() {
    let mut connection = TestConnection::tcp(80);
    connection.client(49_000_000, "GET /a HTTP/1.1\r\n\r\n").client(51_000_000, "GET /b HTTP/1.1\r\n\r\n");
    assert!(pending(&mut connection, 59).is_empty());
    assert_eq!(pending(&mut connection, 61), ["/a"], "the other one has waited for 9 s");
    assert!(pending(&mut connection, 119).is_empty(), "this minute was already reported");
    assert_eq!(pending(&mut connection, 120), ["/a", "/b"]);
    connection.server(121_000_000, OK);
    assert_eq!(pending(&mut connection, 180), ["/b"]);
    connection.server(181_000_000, OK);
    assert!(pending(&mut connection, 240).is_empty());
    connection.check(&["GET /a Session Normal 200 72000000", "GET /b Session Normal 200 130000000"]);
}

#[test]
fn blocking_calls_and_possibly_lost_responses_are_not_pending() {
    let mut connection = TestConnection::tcp(6379);
    connection.client(0, "*3\r\n$5\r\nBLPOP\r\n$4\r\njobs\r\n$1\r\n0\r\n");
    assert!(pending(&mut connection, 60).is_empty());

    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    // GET http://a/ as stream 1.
    let headers = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x41\x01a";
    for is_lost in [false, true] {
        let mut connection = TestConnection::tcp(80);
        connection.client(0, [&preface[..], headers].concat()).server(1, b"\0\0\0\x04\0\0\0\0\0");
        if is_lost {
            connection.after_gap(Direction::ToClient, 2, 100, b"\0\0\0\x04\x01\0\0\0\0");
        }
        assert_eq!(pending(&mut connection, 60).is_empty(), is_lost);
    }
}

#[test]
fn possibly_lost_response_is_not_a_failure() {
    let request_bytes = "GET /a HTTP/1.1\r\n\r\n";
    let mut connection = TestConnection::tcp(80);
    connection.client(1, request_bytes);
    connection.parser.mark_uncertain();
    assert!(pending(&mut connection, 60).is_empty());
    connection.ended_by(Direction::ToServer, 9).check(&["GET /a Request Unknown 0 -"]);
}

#[test]
fn long_polls_have_no_response_time() {
    const DAY: u64 = 86_400_000_000;
    let mut connection = TestConnection::tcp(80);
    connection.client(0, "GET /v1/kv/a?index=7&wait=60s HTTP/1.1\r\n\r\n");
    connection.parser.expire(DAY, &mut connection.records);
    connection.server(DAY, OK).client(DAY, "GET /v1/kv/a HTTP/1.1\r\n\r\n").server(DAY + 5, OK);
    connection.client(DAY + 7, "GET /b HTTP/1.1\r\nPrefer: wait=10\r\n\r\n").server(DAY + 9, OK);
    connection.check(&[
        "GET /v1/kv/a?index=?&wait=60s Session Normal 200 -",
        "GET /v1/kv/a Session Normal 200 5",
        "GET /b Session Normal 200 -",
    ]);
    let waited: Vec<_> = connection.records.iter().map(|record| record.waiting_duration).collect();
    assert_eq!(waited, [Some(DAY), None, Some(2)]);
}

#[test]
fn new_request_abandons_timed_out_ones() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1_000_000, "GET /a HTTP/1.1\r\n\r\n");
    connection.parser.expire(4_000_000_000, &mut connection.records);
    connection.client(4_001_000_000, "GET /b HTTP/1.1\r\n\r\n").server(4_001_000_007, OK);
    connection.check(&["GET /a Request Timeout 0 -", "GET /b Session Normal 200 7"]);
}

#[test]
fn open_requests_are_bounded_and_the_excess_is_counted() {
    const MORE: usize = 1_000;
    let mut connection = TestConnection::tcp(80);
    let requests = "GET /a HTTP/1.1\r\n\r\n".repeat(MORE);
    for request in 0..66 {
        connection.client(request, &requests);
    }
    let excess = 66 * MORE - 65_536;
    assert_eq!(connection.parser.take_losses().excess_requests as usize, excess);
    assert_eq!(connection.records.len(), excess);
    assert!(connection.records.iter().all(|record| record.status == ResponseStatus::Unknown));
    connection.finish();
    assert_eq!(connection.records.len(), 66 * MORE);
}

#[test]
fn a_batch_of_any_length_has_its_errors_at_the_right_commands() {
    const COMMANDS: u64 = 20_000;
    let mut connection = TestConnection::tcp(6379);
    for command in 0..COMMANDS {
        let name = if command % 7 == 0 { "INCR" } else { "LPOP" };
        connection.client(command, format!("*2\r\n$4\r\n{name}\r\n$3\r\nkey\r\n"));
    }
    for command in 0..COMMANDS {
        connection
            .server(COMMANDS + command, if command % 7 == 0 { "-WRONGTYPE no number\r\n" } else { "+a\r\n" });
    }
    assert_eq!(connection.records.len() as u64, COMMANDS);
    for (command, record) in connection.records.iter().enumerate() {
        let is_error = command % 7 == 0;
        assert_eq!(record.texts.endpoint(), if is_error { "INCR" } else { "LPOP" });
        assert_eq!(record.status == ResponseStatus::ClientError, is_error, "{command}");
        assert_eq!((record.response_duration, record.request_length), (Some(COMMANDS), 23));
    }
}

#[test]
fn requests_of_a_flow_that_ends_are_reported_as_unknown() {
    TestConnection::tcp(80)
        .client(1, "GET /a HTTP/1.1\r\n\r\n")
        .finish()
        .check(&["GET /a Request Unknown 0 -"]);
}

#[test]
fn close_before_response_is_attributed_to_the_closing_side() {
    use Direction::{ToClient, ToServer};
    let request_bytes = "GET /a HTTP/1.1\r\n\r\n";
    // The duration is how long the client waited.
    TestConnection::tcp(80)
        .client(1, request_bytes)
        .ended_by(ToServer, 8)
        .check(&["GET /a Request Timeout 0 7"]);
    let mut connection = TestConnection::tcp(80);
    connection.client(1, request_bytes).ended_by(ToClient, 8).check(&["GET /a Session ServerError 0 7"]);
    assert_eq!(connection.records[0].end_time, 8);
    assert_eq!(
        connection.records[0].texts.response_exception(),
        "the server closed the connection without a response"
    );
    // The side that sends requests is the client, regardless of the flow's orientation.
    TestConnection::tcp(40_000)
        .server(1, request_bytes)
        .ended_by(ToClient, 8)
        .check(&["GET /a Request Timeout 0 7"]);
    // A long poll is not owed a response, nor is a client whose response has started.
    let poll = "GET /v1/kv/a?index=7&wait=60s HTTP/1.1\r\n\r\n";
    TestConnection::tcp(80)
        .client(1, poll)
        .ended_by(ToServer, 8)
        .check(&["GET /v1/kv/a?index=?&wait=60s Request Unknown 0 -"]);
    let stream = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n";
    TestConnection::tcp(80)
        .client(1, request_bytes)
        .server(2, stream)
        .ended_by(ToServer, 8)
        .check(&["GET /a Session Normal 200 1"]);
}

#[test]
fn gap_flushes_unmatchable_requests() {
    let mut connection = TestConnection::tcp(80);
    connection.client(1, "GET /a HTTP/1.1\r\n\r\n");
    connection.after_gap(Direction::ToServer, 2, 100, b"GET /c HTTP/1.1\r\n\r\n");
    connection.server(3, OK).client(4, "GET /d HTTP/1.1\r\n\r\n").server(5, OK);
    connection.check(&[
        "GET /a Request Unknown 0 -",
        "  Response Normal 200 -",
        "GET /d Session Normal 200 1",
    ]);
    assert_eq!(connection.parser.take_losses().resyncs, 1);
}

#[test]
fn a_reversed_flow_is_noticed() {
    let mut connection = TestConnection::tcp(40_000);
    connection.server(1, "GET /a HTTP/1.1\r\n\r\n").client(4, OK).check(&["GET /a Session Normal 200 3"]);
    assert!(connection.parser.reversed());

    let mut connection = TestConnection::tcp(40_000);
    connection.client(1, OK).server(2, "GET /a HTTP/1.1\r\n\r\n").client(4, OK);
    connection.check(&["  Response Normal 200 -", "GET /a Session Normal 200 2"]);
    assert!(connection.parser.reversed());
}

#[test]
fn unknown_protocol_is_abandoned_and_counted() {
    let mut connection = TestConnection::tcp(4000);
    for time in 0..12 {
        assert!(matches!(connection.parser.state, State::Detecting(_)), "{time}");
        connection
            .client(time, [0xfe; 64])
            .client(time, [0xfe; 64])
            .client(time, [0xfe; 64])
            .server(time, [0xfd; 64]);
        if matches!(connection.parser.state, State::Stopped) {
            break;
        }
    }
    assert!(matches!(connection.parser.state, State::Stopped));
    assert_eq!(connection.parser.take_losses().unrecognized, 1);
    connection.client(99, "GET /a HTTP/1.1\r\n\r\n").finish().check(&[]);
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown);
}

#[test]
fn protocol_is_detected_when_capture_starts_mid_body() {
    let mut connection = TestConnection::tcp(80);
    for time in 0..100 {
        connection.server(time, [b'x'; 1400]);
    }
    connection.client(200, "GET /a HTTP/1.1\r\n\r\n").server(201, OK).check(&["GET /a Session Normal 200 1"]);
    assert_eq!(connection.records[0].l7_type, L7Type::Session);
}

#[test]
fn datagrams_pair_by_id() {
    let (query, reply) = (|id| dns(id, false), |id| dns(id, true));
    let mut connection = TestConnection::new(Transport::Udp, 53, Config::default());
    connection
        .client(1, query(1))
        .client(2, query(2))
        .client(3, query(3))
        .server(9, reply(3))
        .server(10, reply(1));
    connection.parser.expire(15_000_003, &mut connection.records);
    connection.check(&["A d Session Normal 0 6", "A b Session Normal 0 9", "A c Request Timeout 0 -"]);
    connection.server(15_000_004, reply(2));
    assert_eq!(connection.summary()[3], "A c Response Normal 0 -");
}

/// A DNS message with one question.
fn dns(id: u8, is_answer: bool) -> Vec<u8> {
    let flags: [u8; 2] = if is_answer { [0x81, 0x80] } else { [1, 0] };
    [&[0, id][..], &flags, &[0, 1, 0, 0, 0, 0, 0, 0, 1, b'a' + id, 0, 0, 1, 0, 1]].concat()
}

#[test]
fn protocol_is_detected_after_many_unknown_datagrams() {
    #[track_caller]
    fn check(strange: impl Fn(&mut TestConnection, u64), unrecognized: u32) {
        let mut connection = TestConnection::new(Transport::Udp, 4000, Config::default());
        for time in 0..1000 {
            strange(&mut connection, time);
        }
        assert_eq!(
            (connection.parser.is_over(), connection.parser.losses.unrecognized),
            (false, unrecognized)
        );
        connection.client(200_000, dns(1, false)).server(200_009, dns(1, true));
        connection.check(&["A b Session Normal 0 9"]);
        assert_eq!(connection.parser.take_losses(), ParseLosses::default());
    }
    check(|connection, time| _ = connection.client(time, [0xfe; 64]), 0);
    check(|connection, time| _ = connection.client(time, [0xfe; 64]).server(time, [0xfd; 64]), 1);
}

#[test]
fn detection_is_rate_limited_for_unknown_datagrams() {
    let mut connection = TestConnection::new(Transport::Udp, 4000, Config::default());
    for time in 0..1000 {
        connection.client(time, [0xfe; 64]).server(time, [0xfd; 64]);
    }
    // Shortly after the last attempt, even known protocols are not detected. A backward clock step does not
    // matter.
    connection.client(50_000, dns(1, false)).check(&[]);
    connection.client(150_000, [0xfe; 64]).client(150_001, dns(1, false)).check(&[]);
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown);
    connection.client(20_000, dns(1, false)).server(20_004, dns(1, true)).check(&["A b Session Normal 0 4"]);
    // A flow on which detection gave up is counted once.
    let mut connection = TestConnection::new(Transport::Udp, 4000, Config::default());
    for second in 0..600 {
        connection.client(second * 1_000_000, [0xfe; 64]).server(second * 1_000_000, [0xfd; 64]);
    }
    assert_eq!(connection.finish().parser.take_losses().unrecognized, 1);
}

#[test]
fn proxy_protocol_header_is_skipped() {
    let first = b"PROXY TCP4 10.0.0.9 10.0.0.1 56324 80\r\n".to_vec();
    let second = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x09\x0a\0\0\x01\xdc\x04\0\x50".to_vec();
    for header in [first, second] {
        let request_bytes = b"GET /a HTTP/1.1\r\n\r\n";
        let mut connection = TestConnection::tcp(80);
        connection
            .client(1, &header)
            .client(2, request_bytes)
            .server(4, OK)
            .check(&["GET /a Session Normal 200 2"]);
        let mut connection = TestConnection::tcp(80);
        connection
            .client(2, [&header, &request_bytes[..]].concat())
            .server(4, OK)
            .check(&["GET /a Session Normal 200 2"]);
        assert_eq!(connection.records[0].req_tcp_seq, 1000 + header.len() as u32);
    }
}

#[test]
fn misdetected_protocol_is_discarded() {
    // It starts like Redis but continues as something else.
    let mut connection = TestConnection::tcp(6379);
    connection.server(1, "+PONG\r\n");
    assert_eq!(connection.parser.protocol(), L7Protocol::Redis);
    for time in 2..20 {
        connection.client(time, "hello\r\n").server(time, "welcome\r\n");
    }
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown);
    connection.client(50, "GET /a HTTP/1.1\r\n\r\n").server(51, OK);
    assert_eq!(connection.summary().last().unwrap(), "GET /a Session Normal 200 1");
}
