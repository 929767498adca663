//! Late or missing responses, and late protocol detection.

use metaflow_schema::enums::ResponseStatus;

use super::*;

/// Returns the requests reported within `seconds` after these packets.
fn requests_within(seconds: u64, packets: &[Packet<'_>]) -> Vec<(ResponseStatus, Option<u64>)> {
    let mut table = FlowTable::new(Config::default());
    let mut output = Output::default();
    for packet in packets {
        table.packet(packet, &mut output);
    }
    let last = packets.last().map_or(START, |packet| packet.timestamp);
    for second in 0..=seconds {
        table.tick(last + second * 1_000_000, &mut output);
    }
    output.records.iter().map(|(_, record)| (record.status, record.response_duration)).collect()
}

#[test]
fn status_of_unanswered_request_depends_on_who_closed() {
    #[track_caller]
    fn check(end: &[Packet<'static>], expected: ResponseStatus) {
        let mut packets = handshake();
        packets.push(exchange(1_000, 101, 501)[0]);
        packets.extend(end);
        // The duration runs from the request to the connection close.
        assert_eq!(requests_within(12, &packets), [(expected, Some(8_000))]);
    }
    let next = 101 + GET.len() as u32;
    let (from_client, from_server) =
        (up(9_000, FIN | ACK, next, 501, 0), down(9_000, FIN | ACK, 501, next, 0));
    // The server is stuck and does not close its side.
    check(&[from_client, down(9_100, ACK, 501, next + 1, 0)], ResponseStatus::Timeout);
    check(&[up(9_000, RST | ACK, next, 501, 0)], ResponseStatus::Timeout);
    check(&[from_client, down(9_100, FIN | ACK, 501, next + 1, 0)], ResponseStatus::Timeout);
    check(&[from_server, up(9_100, FIN | ACK, next, 502, 0)], ResponseStatus::ServerError);
    check(&[down(9_000, RST, 501, next, 0)], ResponseStatus::ServerError);
}

#[test]
fn response_is_truncated_only_if_no_packets_are_missing() {
    const BEGUN: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc";
    let [request, mut response] = exchange(1_000, 101, 501);
    (response.payload, response.payload_length) = (BEGUN, BEGUN.len() as u32);
    for (missing, expected) in [(0, ResponseStatus::ServerError), (6, ResponseStatus::Normal)] {
        let end = down(9_000, FIN | ACK, 501 + BEGUN.len() as u32 + missing, 101 + GET.len() as u32, 0);
        let mut packets = handshake();
        packets.extend([request, response, end]);
        assert_eq!(requests_within(12, &packets), [(expected, Some(700))]);
    }
}

#[test]
fn a_client_that_closes_its_side_may_still_get_the_response() {
    let [request, response] = exchange(1_000, 101, 501);
    let next = 101 + GET.len() as u32;
    let mut packets = handshake();
    packets.extend([request, up(1_100, FIN | ACK, next, 501, 0), response]);
    assert_eq!(requests_within(12, &packets), [(ResponseStatus::Normal, Some(700))]);
}

#[test]
fn a_response_after_many_minutes_finds_its_request() {
    let mut table = FlowTable::new(Config::default());
    let mut output = Output::default();
    let mut packets = handshake();
    let [request, mut response] = exchange(1_000, 101, 501);
    packets.push(request);
    for packet in &packets {
        table.packet(packet, &mut output);
    }
    const MINUTES: u64 = 20;
    for second in 0..MINUTES * 60 {
        table.tick(START + second * 1_000_000, &mut output);
    }
    response.timestamp = START + MINUTES * 60_000_000;
    table.packet(&response, &mut output);
    output.records.retain(|(_, record)| !record.is_pending);
    let [(_, record)] = &output.records[..] else { panic!("{:?}", output.records) };
    assert_eq!((record.status, record.response_code), (ResponseStatus::Normal, 200));
    assert_eq!(record.response_duration, Some(MINUTES * 60_000_000 - 1_000));
}

#[test]
fn protocol_detection_is_retried() {
    let get = GET.len() as u32;
    let mut packets = handshake();
    let strange = |at: u64, nth: u32| {
        [down(at, ACK, 501 + nth * 8, 101 + nth * 8, 8), up(at + 1, ACK, 101 + nth * 8, 509 + nth * 8, 8)]
    };
    packets.extend((0..50).flat_map(|nth| strange(1_000 + u64::from(nth) * 10, nth)));
    // The first exchange is too early for a retry; the second comes after ten seconds.
    let (seq, ack) = (501, 901);
    packets.extend(exchange(1_000_000, seq, ack));
    packets.extend(exchange(12_000_000, seq + get, ack + OK.len() as u32));
    let (output, counters) = run_with(Config::default(), &packets);
    assert_eq!(output.records.len(), 1, "{:?}", output.records);
    assert_eq!((output.records[0].1.response_duration, counters.unrecognized), (Some(700), 1));
}
