//! Kafka's responses that are longer than what is read at once.

use super::*;

fn sized(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[..], body].concat()
}

/// A `Fetch` of version 12 and its response, with two topics whose partitions have this many record bytes.
/// The last partition has the error code.
fn fetch(partitions: u8, record_bytes: usize, code: u8) -> [Vec<u8>; 2] {
    let length = [0, 7, 14].map(|shift| ((record_bytes + 1) >> shift) as u8 | 0x80);
    let partition = |code| {
        [&[0, 0, 0, 0, 0, code][..], &[0; 29], &length, &[0], &vec![b'x'; record_bytes], &[0]].concat()
    };
    let topic = |code| {
        let others = partition(0).repeat(usize::from(partitions) - 1);
        [&[2, b't', partitions + 1][..], &others, &partition(code), &[0]].concat()
    };
    let request = [&b"\0\x01\0\x0c\0\0\0\x07\0\x04shop"[..], &[0; 26], b"\x02\x02t\x01\0"].concat();
    let response = [&[0, 0, 0, 7][..], &[0; 11], &[3], &topic(0), &topic(code), &[0]].concat();
    [sized(&request), sized(&response)]
}

#[test]
fn the_error_of_a_partition_is_found_after_any_amount_of_records() {
    for (partitions, record_bytes) in [(2, 30_000), (120, 50), (3, 16_320)] {
        for (segment_bytes, code) in [(7, 6), (1_448, 6), (1_448, 0), (1 << 20, 6)] {
            let [request, response] = fetch(partitions, record_bytes, code);
            let mut connection = TestConnection::tcp(9_092);
            for _ in 0..2 {
                connection.client(1, &request);
                response.chunks(segment_bytes).for_each(|bytes| _ = connection.server(2, bytes));
            }
            let outcomes =
                connection.records.iter().map(|record| (record.has_failed(), record.response_code));
            let expected = [(code != 0, i32::from(code)); 2];
            assert_eq!(Vec::from_iter(outcomes), expected, "{record_bytes} in {segment_bytes}");
        }
    }
}

#[test]
fn bytes_that_are_not_captured_hide_only_the_partitions_among_them() {
    let [request, response] = fetch(1, 30_000, 6);
    for (missing, code) in [(1_000..29_000, 6), (1_000..31_000, 0)] {
        let mut connection = TestConnection::tcp(9_092);
        connection.client(1, &request).send(Direction::ToClient, 2, &response[..missing.start], missing.end);
        connection.server(3, &response[missing.end..]);
        assert!(matches!(&connection.records[..], [it] if it.response_code == code), "{missing:?}");
    }
}
