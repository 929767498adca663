//! Benchmark: packets per second through decoding, then also the flow table, then also sessions.
//!
//! The workloads are many HTTP connections, a SYN flood, and the capture files that are listed in
//! `METAFLOW_BENCH_CAPTURES`, separated by colons.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::path::Path;
use std::time::Duration;

use divan::{Bencher, black_box};
use metaflow_agent::network::capture::{FileSource, Progress, Replay, Source};
use metaflow_agent::network::flow::{Config, FlowTable, Output};
use metaflow_agent::network::packet::{Frame, LinkType, decode};

/// Requests per connection.
const REQUESTS: u32 = 10;

const REQUEST: &[u8] =
    b"GET /api/v1/products/4711?page=2 HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: curl/8.5.0\r\n\
Accept: application/json\r\ntraceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n\r\n";
const RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 27\r\nDate: Mon, 01 Jan 2024 \
00:00:00 GMT\r\n\r\n{\"id\":4711,\"name\":\"teapot\"}";

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// A frame that owns its bytes.
struct OwnedFrame {
    timestamp: u64,
    link: LinkType,
    data: Vec<u8>,
    wire_length: u32,
}

fn main() {
    divan::main();
}

const GENERATED: [&str; 3] =
    ["http, 100 connections", "http, 10000 connections", "syn flood, 200000 sources"];

fn workloads() -> Vec<String> {
    let files = std::env::var("METAFLOW_BENCH_CAPTURES").unwrap_or_default();
    GENERATED.into_iter().chain(files.split_terminator(':')).map(str::to_owned).collect()
}

fn frames(workload: &str) -> Vec<OwnedFrame> {
    match GENERATED.iter().position(|name| *name == workload) {
        Some(0) => http_load(100),
        Some(1) => http_load(10_000),
        Some(_) => syn_flood(200_000),
        None => load(Path::new(workload)).unwrap(),
    }
}

#[divan::bench(args = workloads())]
fn decode_only(bencher: Bencher, workload: &str) {
    replay(bencher, workload, |frame| {
        black_box(decode(frame).is_ok());
    });
}

#[divan::bench(args = workloads(), sample_count = 20, min_time = 1)]
fn with_flows(bencher: Bencher, workload: &str) {
    track(bencher, workload, false);
}

#[divan::bench(args = workloads(), sample_count = 20, min_time = 1)]
fn with_sessions(bencher: Bencher, workload: &str) {
    track(bencher, workload, true);
}

fn track(bencher: Bencher, workload: &str, is_parsing_enabled: bool) {
    let mut table = FlowTable::new(Config { is_parsing_enabled, ..Config::default() });
    let mut output = Output::default();
    replay(bencher, workload, |frame| {
        if let Ok(packet) = decode(frame) {
            table.packet(&packet, &mut output);
        }
        if output.seconds.len() + output.logs.len() + output.records.len() > 4_096 {
            output.seconds.clear();
            output.logs.clear();
            output.records.clear();
        }
    });
}

/// Passes all frames of the workload to `each` in every iteration.
fn replay(bencher: Bencher, workload: &str, mut each: impl FnMut(&Frame<'_>)) {
    let frames = frames(workload);
    let times = || frames.iter().map(|frame| frame.timestamp);
    // Shift each round by whole minutes, so that time never goes backward.
    let round_us = ((times().max().unwrap() - times().min().unwrap()) / 60_000_000 + 1) * 60_000_000;
    // A different interface index makes the packets new flows, so each round does the full work.
    let mut interface_index = 0;
    let mut round = || {
        for &OwnedFrame { timestamp, link, ref data, wire_length } in &frames {
            let timestamp = timestamp + u64::from(interface_index) * round_us;
            each(&Frame { timestamp, interface_index, link, is_outgoing: false, vlan: 0, data, wire_length });
        }
        interface_index += 1;
    };
    round();
    bencher.counter(frames.len()).bench_local(round);
}

fn load(path: &Path) -> anyhow::Result<Vec<OwnedFrame>> {
    let mut frames = Vec::new();
    let mut source = FileSource::open(path, Replay::default())?;
    let mut each = |frame: &Frame<'_>| {
        let Frame { timestamp, interface_index: _, link, is_outgoing: _, vlan: _, data, wire_length } =
            *frame;
        frames.push(OwnedFrame { timestamp, link, data: data.to_vec(), wire_length });
    };
    while source.poll(Duration::ZERO, &mut each)? != Progress::End {}
    Ok(frames)
}

/// HTTP connections with interleaved packets, as on a busy server.
fn http_load(connections: u32) -> Vec<OwnedFrame> {
    let mut frames = Vec::new();
    let mut time = 1_700_000_040_000_000;
    let mut step = |flags: u8, up: bool, seq: u32, ack: u32, payload: &[u8]| {
        for connection in 0..connections {
            time += 2;
            let data = frame_bytes(connection, up, seq, ack, flags, payload);
            let wire_length = data.len() as u32;
            frames.push(OwnedFrame { timestamp: time, link: LinkType::Ethernet, data, wire_length });
        }
    };
    let (mut client, mut server) = (1_000, 5_000);
    step(SYN, true, client - 1, 0, &[]);
    step(SYN | ACK, false, server - 1, client, &[]);
    step(ACK, true, client, server, &[]);
    for _ in 0..REQUESTS {
        step(ACK, true, client, server, REQUEST);
        client += REQUEST.len() as u32;
        step(ACK, false, server, client, RESPONSE);
        server += RESPONSE.len() as u32;
        step(ACK, true, client, server, &[]);
    }
    step(FIN | ACK, true, client, server, &[]);
    step(FIN | ACK, false, server, client + 1, &[]);
    step(ACK, true, client + 1, server + 1, &[]);
    frames
}

/// Unanswered SYN packets from many sources, which keep the table full.
fn syn_flood(sources: u32) -> Vec<OwnedFrame> {
    let syn = |source: u32| {
        let data = frame_bytes(source, true, 1_000, 0, SYN, &[]);
        let wire_length = data.len() as u32;
        OwnedFrame {
            timestamp: 1_700_000_040_000_000 + u64::from(source),
            link: LinkType::Ethernet,
            data,
            wire_length,
        }
    };
    (0..sources).map(syn).collect()
}

fn frame_bytes(connection: u32, up: bool, seq: u32, ack: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    let client = (0x0a01_0000 + connection / 100, 30_000 + (connection % 100) as u16);
    let server = (0x0a02_0001, 80_u16);
    let (source, destination) = if up { (client, server) } else { (server, client) };
    let mut data = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0, 0x45, 0];
    data.extend((40 + payload.len() as u16).to_be_bytes());
    data.extend([0, 0, 0x40, 0, 64, 6, 0, 0]);
    data.extend(source.0.to_be_bytes());
    data.extend(destination.0.to_be_bytes());
    data.extend(source.1.to_be_bytes());
    data.extend(destination.1.to_be_bytes());
    data.extend(seq.to_be_bytes());
    data.extend(ack.to_be_bytes());
    data.extend([0x50, flags, 1, 0, 0, 0, 0, 0]);
    data.extend(payload);
    data
}
