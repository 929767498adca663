//! Tests for when a call counts as waiting for its server.

use super::*;

const SECOND: u64 = 1_000_000;

/// Number of calls pending at this second.
fn pending(connection: &mut TestConnection, second: u64) -> usize {
    let mut pending = Vec::new();
    connection.parser.report_pending(second * SECOND, &mut pending);
    pending.len()
}

/// Starts a connection on which the client has sent a call's headers.
fn begun(request: Vec<u8>) -> TestConnection {
    let mut connection = TestConnection::tcp(40_000);
    connection.client(0, [start(), request].concat()).server(1, frame(4, 0, 0, &[]));
    connection
}

#[test]
fn metadata_alone_is_not_a_response() {
    let request_bytes = || [call(1, "/shop.Cart/Get"), messages(1, true, &[30])].concat();
    let mut connection = begun(request_bytes());
    connection.server(2, opens(1));
    assert_eq!(pending(&mut connection, 60), 1);
    connection.server(70 * SECOND, [messages(1, false, &[7]), trailers(1, "0", "")].concat());
    connection.check(&["Get /shop.Cart/Get Session Normal 0 70000000"]);
    // If there is no message, the status ends the wait.
    let mut connection = begun(request_bytes());
    connection.server(2, opens(1)).server(3 * SECOND, trailers(1, "13", "boom"));
    connection.check(&["Get /shop.Cart/Get Session ServerError 13 3000000"]);
    // The client's deadline expires.
    for metadata in [vec![], opens(1)] {
        let mut connection = begun(request_bytes());
        connection.server(2, metadata).client(4 * SECOND, reset(1, 8));
        connection.check(&["Get /shop.Cart/Get Request Timeout 0 4000000"]);
    }
}

#[test]
fn http_headers_alone_are_not_a_response() {
    let mut connection = begun(get(1, "/a"));
    connection.server(2, headers(1, false, &[(":status", "200")]));
    assert_eq!(pending(&mut connection, 60), 1);
    connection.client(61 * SECOND, reset(1, 8)).check(&["GET /a Request Timeout 200 61000000"]);
}

#[test]
fn upload_is_pending_once_fully_sent() {
    let mut connection =
        begun([headers(1, false, &[(":method", "PUT"), (":path", "/a")]), data(1, false, b"a")].concat());
    assert_eq!(pending(&mut connection, 60), 0);
    connection.client(61 * SECOND, data(1, true, b"b"));
    assert_eq!(pending(&mut connection, 120), 1);
}

#[test]
fn idle_stream_is_not_a_timeout() {
    // Either the client may still send, or the method name indicates a watch.
    let dialogue = call(1, "/etcdserverpb.Lease/Keep");
    let watch = [call(1, "/grpc.health.v1.Health/Watch"), messages(1, true, &[3])].concat();
    for request_bytes in [dialogue, watch] {
        for metadata in [vec![], opens(1)] {
            let mut connection = begun(request_bytes.clone());
            connection.server(2, metadata.clone());
            assert_eq!(pending(&mut connection, 60), 0);
            connection.client(70 * SECOND, reset(1, 8));
            assert_ne!(connection.records[0].status, ResponseStatus::Timeout);
            let mut connection = begun(request_bytes.clone());
            connection.server(2, metadata).ended_by(ToServer, 70 * SECOND);
            assert_ne!(connection.records[0].status, ResponseStatus::Timeout);
        }
    }
}

#[test]
fn call_with_uncaptured_trailers_has_an_unknown_status() {
    let request = |stream| [call(stream, "/shop.Cart/Get"), messages(stream, true, &[30])].concat();
    for is_closed in [false, true] {
        let mut connection = begun(request(1));
        let response = [opens(1), messages(1, false, &[5_000]), trailers(1, "13", "")].concat();
        connection.send(ToClient, 2, &response[..2_000], response.len());
        // The next response refers to the table entries of the first, including those that were not captured.
        let response = [frame(1, 0x4, 3, &[0xc1, 0xc0]), frame(1, 0x5, 3, &[0xbf, 0xbe])].concat();
        connection.client(3, request(3)).server(5, response);
        if is_closed {
            connection.ended_by(ToServer, 6);
        } else {
            connection.parser.expire(u64::MAX, &mut connection.records);
        }
        connection.check(&["Get /shop.Cart/Get Session Unknown 0 2"; 2]);
    }
}

#[test]
fn flowing_stream_is_reported_when_it_ends_or_after_five_minutes() {
    for (seconds, expected) in [(60, (15, 60)), (600, (0, 300))] {
        let mut connection = begun([call(1, "/shop.Cart/List"), messages(1, true, &[30])].concat());
        connection.server(2, opens(1));
        for time in (0..=seconds).step_by(5).map(|second| (second * SECOND).max(3)) {
            connection.server(time, messages(1, false, &[7]));
            connection.parser.expire(time, &mut connection.records);
        }
        connection.server(seconds * SECOND, trailers(1, "15", ""));
        let call = &connection.records[0];
        assert_eq!((call.response_code, call.time_to_last_byte().unwrap() / SECOND), expected);
        let requests = connection.records.iter().filter(|call| !call.texts.endpoint().is_empty());
        assert_eq!(requests.count(), 1);
    }
}
