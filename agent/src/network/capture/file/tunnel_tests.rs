//! Replays a request in each kind of tunnel, and compares the results with Wireshark's. See
//! `testdata/tunnels.py`.

use std::path::Path;
use std::time::Duration;

use crate::network::capture::{FileSource, Progress, Replay, Source as _};
use crate::network::flow::{Config, FlowTable, Output};
use crate::network::packet::{Frame, decode};

#[test]
fn every_tunnel_yields_its_request_and_id() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/tunnels.pcap");
    let mut source = FileSource::open(&path, Replay::default()).unwrap();
    let (mut table, mut output) = (FlowTable::new(Config::default()), Output::default());
    let mut each = |frame: &Frame<'_>| {
        table.packet(&decode(frame).unwrap(), &mut output);
        for length in 0..frame.data.len() {
            if let Ok(packet) = decode(&Frame { data: &frame.data[..length], ..*frame }) {
                assert_eq!(packet.wire_length, frame.wire_length);
            }
        }
    };
    while source.poll(Duration::ZERO, &mut each).unwrap() != Progress::End {}
    table.finish(&mut output);
    let expected: Vec<_> = include_str!("../../../../testdata/tunnels.txt").lines().collect();
    assert_eq!((output.records.len(), output.logs.len()), (expected.len(), expected.len()));
    for ((flow, request), line) in output.records.iter().zip(expected) {
        let mut words = line.split_whitespace();
        let (name, id, tunnel) = (words.next().unwrap(), words.next().unwrap_or("0"), flow.tunnel.unwrap());
        let id =
            id.strip_prefix("0x").map_or_else(|| id.parse(), |hex| u32::from_str_radix(hex, 16)).unwrap();
        assert_eq!((request.texts.request_resource(), request.response_code, tunnel.id), (name, 204, id));
        assert!(name[1..].starts_with(&tunnel.kind.name().to_lowercase()), "{name}: {tunnel:?}");
        let endpoints = format!("{} {}", tunnel.source, tunnel.destination);
        assert!(
            ["10.1.0.1 10.1.0.2", "fd00:1::1 fd00:1::2"].contains(&endpoints.as_str()),
            "{name}: {endpoints}"
        );
    }
}
