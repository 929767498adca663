//! What a plugin returns. The first byte selects a protocol or an enricher, and the rest is its output.

#![no_main]

use std::sync::Arc;

use metaflow_plugin_sdk::abi::{Call, Manifest, OUTPUT_BYTES_MAX};
use metaflow_protocols::plugin::{self, Plugin};
use metaflow_protocols::{Config, ConnectionParser, Direction, Segment, Text, Transport};

const ENRICHER: &[u8] = b"\x02\x01\0\0\0a";
/// Over TCP and UDP, with a head of 64 bytes and 4 bytes of state.
const PROTOCOL: &[u8] = b"\x01\x01\0\x06\0a\x03\0\x40\0\x04\0";
const SIZE: &[u8] = b"\x03\x04\0\0\0\x04\0\0\0";

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((&options, output)) = input.split_first() else { return };
    let [is_protocol, is_udp, measures, redact] = [1, 2, 4, 8].map(|bit| options & bit != 0);
    let output = output[..output.len().min(OUTPUT_BYTES_MAX)].to_vec();
    assert!(Manifest::decode(&output).ok().is_none_or(|manifest| manifest.name.is_ascii()));
    let guest = move |call: Call, _: &[u8], out: &mut Vec<u8>| {
        out.extend_from_slice(match call {
            Call::Describe if is_protocol => PROTOCOL,
            Call::Describe => ENRICHER,
            Call::Measure if !measures => SIZE,
            _ => output.as_slice(),
        });
        Ok(())
    };
    plugin::install(&[Plugin::new(guest).expect("the manifest is valid")]);

    let transport = if is_protocol && is_udp { Transport::Udp } else { Transport::Tcp };
    let mut connection =
        ConnectionParser::new(transport, 9, &Arc::new(Config { redact, ..Config::default() }));
    let http: [&[u8]; 2] = [b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 204 No Content\r\n\r\n"];
    let mut records = Vec::new();
    for direction in [Direction::ToServer, Direction::ToClient] {
        let payload: &[u8] = if is_protocol { &[0xfe; 8] } else { http[direction as usize] };
        let payload_length = payload.len() as u32;
        let segment = Segment {
            timestamp: 1,
            direction,
            tcp_seq: 1,
            payload,
            payload_length,
            gap: false,
            is_turn: true,
        };
        connection.segment(&segment, &mut records);
    }
    connection.finish(None, &mut records);
    for record in records {
        for text in [Text::RequestType, Text::RequestResource, Text::Endpoint, Text::Exception] {
            assert!(record.texts.get(text).len() <= 1024, "{record:?}");
        }
    }
});
