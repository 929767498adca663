//! The harness that the fuzz targets of all protocol parsers share.
//!
//! An input is one byte of options followed by segments. Each segment starts with `@@` and a byte of flags.
//! There are no length fields, so inserting or deleting bytes leaves the other segments intact.

pub mod receivers;

use std::sync::{Arc, Once};

use metaflow_protocols::{
    Config, ConnectionClose, ConnectionParser, Direction, HeaderField, ParserOnly, Registry, Segment, Text,
    Transport,
};
use metaflow_schema::enums::L7Protocol;

/// Bits of the first byte.
mod option {
    pub(crate) const UDP: u8 = 1;
    pub(crate) const UNREDACTED: u8 = 2;
    pub(crate) const OTHER_PORT: u8 = 4;
    pub(crate) const CLOSED_BY_SERVER: u8 = 8;
}

/// Bits of a segment's flags.
mod flag {
    pub(crate) const TO_CLIENT: u8 = 1;
    pub(crate) const GAP: u8 = 2;
    pub(crate) const TRUNCATED: u8 = 4;
    pub(crate) const AFTER_TIMEOUT: u8 = 8;
    pub(crate) const AFTER_SKIPPED_REQUESTS: u8 = 16;
    /// The payload is also reported as a header field, as a program's HTTP/2 library would.
    pub(crate) const REPORTED_HEADER: u8 = 32;
}

/// Parsers keep at most 4 KiB of a string, and each invalid byte may become a three-byte character.
const TEXT_BYTES_MAX: usize = 3 * 4096;

/// Feeds an input to one protocol twice: through detection and request matching, and directly to its parser,
/// which then also sees bytes that detection would reject. `port` is the protocol's well-known port.
pub fn parse(protocol: L7Protocol, port: u16, input: &[u8]) {
    // Without the other protocols, the fuzzer does not spend its time in their parsers.
    static INSTALL: Once = Once::new();
    INSTALL
        .call_once(|| Registry::select(|known| known == protocol).install().expect("nothing was parsed yet"));

    let Some((options, input)) = input.split_first() else { return };
    let is_udp = options & option::UDP != 0 && protocol == L7Protocol::Dns;
    let transport = if is_udp { Transport::Udp } else { Transport::Tcp };
    let port = if options & option::OTHER_PORT == 0 { port } else { 9_999 };
    let config = Arc::new(Config { redact: options & option::UNREDACTED == 0, ..Config::default() });
    let mut connection = ConnectionParser::new(transport, port, &config);
    let mut parser = ParserOnly::new(protocol, transport, port, &config).expect("the protocol is registered");

    let mut records = Vec::new();
    // One direction starts just before the sequence numbers wrap around.
    let (mut timestamp, mut next_seq, mut last_direction) = (0, [1, u32::MAX - 100], None);
    for (flags, payload) in segments(input) {
        let has = |flag: u8| flags & flag != 0;
        let direction = if has(flag::TO_CLIENT) { Direction::ToClient } else { Direction::ToServer };
        timestamp += if has(flag::AFTER_TIMEOUT) { metaflow_protocols::CONNECTION_TIMEOUT_US } else { 1_000 };
        connection.report_pending(timestamp, &mut records);
        connection.expire(timestamp, &mut records);
        if has(flag::AFTER_SKIPPED_REQUESTS) {
            connection.resume_after_gap(&mut records);
        }
        if has(flag::REPORTED_HEADER) {
            let (name, value) = payload.split_at(payload.len().min(5));
            let field = HeaderField { name: Some(name), value: Some(value), length: payload.len() };
            connection.on_reported_headers(direction, 1, &[field], has(flag::GAP));
        }
        let payload_length = payload.len() as u32 + if has(flag::TRUNCATED) { 1_000 } else { 0 };
        let tcp_seq = next_seq[direction as usize];
        next_seq[direction as usize] = tcp_seq.wrapping_add(payload_length);
        let is_turn = last_direction.replace(direction) != Some(direction);
        let segment =
            Segment { timestamp, direction, tcp_seq, payload, payload_length, gap: has(flag::GAP), is_turn };
        connection.segment(&segment, &mut records);
        parser.segment(&segment);
    }
    let by = if options & option::CLOSED_BY_SERVER == 0 { Direction::ToServer } else { Direction::ToClient };
    connection.finish(Some(ConnectionClose { by, time: timestamp, is_all_seen: true }), &mut records);

    assert!(records.len() <= input.len(), "{} records from {} bytes", records.len(), input.len());
    for record in records {
        for text in [Text::RequestResource, Text::Endpoint, Text::Result, Text::Exception] {
            assert!(record.texts.get(text).len() <= TEXT_BYTES_MAX, "{record:?}");
        }
    }
}

/// The flags and payload of each segment. Payloads are never empty.
fn segments(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [_, _, flags, rest @ ..] = input else { return None };
        let payload;
        (payload, input) =
            rest.split_at(rest.windows(2).position(|pair| pair == b"@@").unwrap_or(rest.len()));
        Some((*flags, payload))
    })
    .filter(|(_, payload)| !payload.is_empty())
}
