//! HPACK tests: the RFC's examples, partial captures and hostile input.

use super::*;
use crate::HeaderField;

/// Decodes a block and compares its fields. Irrelevant fields are shown without a value.
#[track_caller]
fn check(decoder: &mut Decoder, block: &[u8], expected: &str) {
    let mut found = Vec::new();
    let result = decoder.decode(block, |field, value| {
        found.push(format!("{field:?}={}", String::from_utf8_lossy(value)));
    });
    let shown = if result.is_ok() { found.join(" ") } else { "broken".to_owned() };
    assert_eq!(shown, expected);
}

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> =
        text.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

/// RFC 7541, C.3 and C.4: requests, plain and Huffman coded.
#[test]
fn rfc_request_examples() {
    for blocks in [
        [
            "828684410f7777772e6578616d706c652e636f6d",
            "828684be58086e6f2d6361636865",
            "828785bf400a637573746f6d2d6b65790c637573746f6d2d76616c7565",
        ],
        [
            "828684418cf1e3c2e5f23a6ba0ab90f4ff",
            "828684be5886a8eb10649cbf",
            "828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf",
        ],
    ] {
        let mut decoder = Decoder::default();
        check(&mut decoder, &hex(blocks[0]), "Method=GET Other=http Path=/ Authority=www.example.com");
        check(&mut decoder, &hex(blocks[1]), "Method=GET Other=http Path=/ Authority=www.example.com Other=");
        let third = "Method=GET Other=https Path=/index.html Authority=www.example.com Other=";
        check(&mut decoder, &hex(blocks[2]), third);
        assert_eq!((decoder.size, decoder.entries.len()), (164, 3));
    }
}

/// RFC 7541, C.6: responses in a table of 256 bytes, with evictions.
#[test]
fn rfc_response_examples_with_evictions() {
    let mut decoder = Decoder { size_max: 256, ..Decoder::default() };
    let first = "488264025885aec3771a4b6196d07abe941054d444a8200595040b8166e082a62d1bff6e919d29ad171863c7\
        8f0b97c8e9ae82ae43d3";
    check(&mut decoder, &hex(first), "Status=302 Other= Other= Other=");
    assert_eq!((decoder.size, decoder.entries.len()), (222, 4));
    check(&mut decoder, &hex("4883640effc1c0bf"), "Status=307 Other= Other= Other=");
    assert_eq!((decoder.size, decoder.entries.len()), (222, 4));
    let third = "88c16196d07abe941054d444a8200595040b8166e084a62d1bffc05a839bd9ab77ad94e7821dd7f2e6c7b335\
        dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007";
    check(&mut decoder, &hex(third), "Status=200 Other= Other= Other= Other= Other=");
    assert_eq!((decoder.size, decoder.entries.len()), (215, 3));
}

/// Encodes a literal that is added to the table.
fn add(name: &str, value: &str) -> Vec<u8> {
    let part = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    [vec![0x40], part(name), part(value)].concat()
}

#[test]
fn missed_entries_are_unknown_and_never_guessed() {
    let (path, agent) = (add(":path", "/orders"), add("user-agent", "curl"));
    let mut joined = Decoder::default();
    // Two entries predate the capture: both stay unknown, wherever they move.
    check(&mut joined, &[0xbe, 0xbf], "Unknown= Unknown=");
    check(&mut joined, &path, "Path=/orders");
    check(&mut joined, &[0xbe, 0xbf, 0xc0], "Path=/orders Unknown= Unknown=");
    // A new value for an unknown name: the entry exists, but its name is unknown.
    check(&mut joined, &[0x7f, 0x00, 0x01, b'x'], "Unknown=");
    check(&mut joined, &[0xbe, 0xbf, 0xc0], "Unknown= Path=/orders Unknown=");
    check(&mut joined, &agent, "UserAgent=curl");
    check(&mut joined, &[0xbe, 0xbf, 0xc0, 0xc1], "UserAgent=curl Unknown= Path=/orders Unknown=");
    // A lost block may have shifted all entries.
    joined.reset();
    check(&mut joined, &[0xbe, 0xbf, 0xc0], "Unknown= Unknown= Unknown=");
    check(&mut joined, &agent, "UserAgent=curl");
    check(&mut joined, &[0xbe, 0xbf], "UserAgent=curl Unknown=");
}

#[test]
fn sizes_are_obeyed_and_bounded() {
    let mut decoder = Decoder::default();
    for _ in 0..10_000 {
        let mut block = add("x-filler", &"v".repeat(100));
        block.splice(0..0, [0x3f, 0xe1, 0xff, 0xff, 0x7f]);
        assert_eq!(decoder.decode(&block, |_, _| {}), Ok(()));
    }
    assert!(decoder.size <= TABLE_MAX && decoder.entries.len() <= TABLE_MAX / ENTRY_SIZE);
    check(&mut decoder, &add(":path", "/a"), "Path=/a");
    check(&mut decoder, &[0x20, 0xbe], "Unknown=");
    assert_eq!((decoder.size, decoder.entries.len()), (0, 0));
    // An entry that is larger than the table empties it.
    check(&mut decoder, &[&[0x3f, 0x21][..], &add(":path", "/a")].concat(), "Path=/a");
    check(&mut decoder, &add("x-filler", &"v".repeat(100)), "Other=");
    check(&mut decoder, &[0xbe], "Unknown=");
}

#[test]
fn invalid_block_is_rejected_and_resets_the_table() {
    for broken in [
        &[0x3f][..],
        &[0x80],
        &[0xff],
        &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        &[0x40],
        &[0x40, 0x05, b'a'],
        &[0x40, 0x01, b'a', 0x7f, 0xff, 0xff, 0xff, 0x0f],
        &[0x41, 0x84, 0xff, 0xff, 0xff, 0xff],
        &[0x0f],
    ] {
        let mut decoder = Decoder::default();
        check(&mut decoder, &add(":path", "/a"), "Path=/a");
        check(&mut decoder, broken, "broken");
        check(&mut decoder, &[0xbe], "Unknown=");
    }
}

fn text(name: &'static str, value: &'static str) -> HeaderField<'static> {
    let length = name.len() + value.len();
    HeaderField { name: Some(name.as_bytes()), value: Some(value.as_bytes()), length }
}

#[test]
fn missed_entries_are_recovered_from_library_reports() {
    // The path and the trace header are entries that predate the capture; the trace header is newer. The
    // block also has a new trace header that reuses the name and becomes an entry.
    let block: &[u8] = &[0x82, 0xbf, 0x7e, 0x01, b'2'];
    let fields = [text(":method", "GET"), text(":path", "/a"), text("traceparent", "2")];
    let known = "Method=GET Path=/a Trace(TraceParent, 4)=2";
    let after: &[u8] = &[0x82, 0xc0, 0xbe];
    // The program writes the block, so the report comes first.
    let mut writes = Decoder::default();
    writes.on_reported_headers(1, &fields, true);
    writes.match_block(1, block);
    check(&mut writes, block, known);
    check(&mut writes, after, known);
    // The program reads the block. For the first block, the decoder did not expect a report.
    let mut reads = Decoder::default();
    let mut read = |stream, block, fields: &[HeaderField<'_>], expected| {
        reads.match_block(stream, block);
        check(&mut reads, block, expected);
        reads.on_reported_headers(stream, fields, false);
    };
    read(1, block, &fields, "Method=GET Unknown= Unknown=");
    let second = [text(":method", "GET"), text(":path", "/a"), text("traceparent", "3")];
    // The index of the path has increased by one.
    let block: &[u8] = &[0x82, 0xc0, 0x7e, 0x01, b'3'];
    read(3, block, &second, "Method=GET Unknown= Unknown=");
    read(5, &[0x82, 0xc1, 0xbe], &second, "Method=GET Path=/a Trace(TraceParent, 4)=3");
    // The previous entry was used by a block without a report.
    read(7, &[0xbf], &[text("traceparent", "2")], "Unknown=");
    read(9, &[0xbf], &[text("traceparent", "2")], "Trace(TraceParent, 4)=2");
    assert_eq!((reads.size, reads.entries.len()), (2 * 44 + 39 + 32, 4));
}

#[test]
fn mismatched_reports_are_ignored() {
    let check_ignored = |stream, fields: &[HeaderField<'_>]| {
        let mut decoder = Decoder::default();
        decoder.on_reported_headers(stream, fields, true);
        decoder.match_block(1, &[0x88, 0xbe]);
        check(&mut decoder, &[0x88, 0xbe], "Status=200 Unknown=");
        check(&mut decoder, &[0xbe], "Unknown=");
    };
    let [status, kind] = [text(":status", "200"), text("content-type", "a/b")];
    check_ignored(3, &[status, kind]);
    check_ignored(1, &[status, kind, kind]);
    // A trailer.
    check_ignored(1, &[text("grpc-status", "0"), text("grpc-message", "")]);
    // A field too long to be reported.
    check_ignored(1, &[status, HeaderField { name: None, ..kind }]);
    check_ignored(1, &[status, HeaderField { value: None, ..kind }]);
    // If a stream's headers were reported but not captured, later blocks on that stream are not matched with
    // them.
    let mut decoder = Decoder::default();
    decoder.on_reported_headers(1, &[status, kind], false);
    decoder.match_block(1, &[0xbe, 0xbf]);
    check(&mut decoder, &[0xbe, 0xbf], "Unknown= Unknown=");
}

#[test]
fn pending_blocks_and_reports_are_bounded() {
    let mut decoder = Decoder::default();
    let waiting = |decoder: &Decoder| decoder.reported.as_ref().map(|reported| reported.waiting());
    for stream in 0..1_000 {
        decoder.on_reported_headers(stream, &[text("a", "b")], true);
    }
    assert_eq!(waiting(&decoder), Some([0, 64]));
    // The highest allowed index.
    for stream in 0..1_000 {
        decoder.match_block(stream, &[0xff, 0xc0, 0x0f]);
        decoder.on_reported_headers(stream, &[text(":path", "/a")], true);
    }
    assert!(decoder.entries.len() <= TABLE_MAX / ENTRY_SIZE && decoder.size <= decoder.size_max);
    // Blocks without a report: after this many, no reports are expected.
    for stream in 2_000..3_000 {
        decoder.match_block(stream, &[0xbe]);
    }
    assert_eq!(waiting(&decoder), None);
}
