//! Tests protocol detection, regardless of where the capture starts and which port the server uses.

use std::collections::HashMap;
use std::sync::Arc;

use metaflow_protocols::{Config, ConnectionParser, Direction, Registry, Segment};
use metaflow_schema::enums::L7Protocol;

use crate::replay::{Payload, captures, payloads};

/// Corpus directories of protocols that only plugins support.
const UNSUPPORTED_PROTOCOLS: [&str; 5] = ["brpc", "openwire", "sofarpc", "tars", "zmtp"];
/// The directories of protocols that may stay unknown if their first messages are missing.
const FRAMED_PROTOCOLS: [(&str, L7Protocol); 9] = [
    ("amqp", L7Protocol::Amqp),
    ("dubbo", L7Protocol::Dubbo),
    ("kafka", L7Protocol::Kafka),
    ("memcached", L7Protocol::Memcached),
    ("mongo", L7Protocol::MongoDb),
    ("mqtt", L7Protocol::Mqtt),
    ("nats", L7Protocol::Nats),
    ("pulsar", L7Protocol::Pulsar),
    ("rocketmq", L7Protocol::RocketMq),
];

/// The payloads of each flow of a capture.
fn flows(capture: &str) -> Vec<Vec<Payload>> {
    let mut flows: Vec<Vec<Payload>> = Vec::new();
    let mut indexes = HashMap::new();
    for payload in payloads(capture).into_iter().filter(|payload| !payload.bytes.is_empty()) {
        let mut endpoints = [payload.source, payload.destination];
        endpoints.sort_unstable();
        let index = *indexes.entry(endpoints).or_insert(flows.len());
        if index == flows.len() {
            flows.push(Vec::new());
        }
        flows[index].push(payload);
    }
    flows
}

/// The protocol detected for a flow, and the number of request records it yields.
fn detect(flow: &[Payload], port: u16) -> (L7Protocol, usize) {
    let first = &flow[0];
    let mut parser = ConnectionParser::new(first.transport, port, &Arc::new(Config::default()));
    let mut sessions = Vec::new();
    for payload in flow {
        let to_server = payload.destination == first.destination;
        let segment = Segment {
            timestamp: payload.timestamp,
            direction: if to_server { Direction::ToServer } else { Direction::ToClient },
            tcp_seq: payload.tcp_seq,
            payload: &payload.bytes,
            payload_length: payload.bytes.len() as u32,
            gap: false,
            is_turn: false,
        };
        parser.segment(&segment, &mut sessions);
    }
    parser.finish(None, &mut sessions);
    (parser.protocol(), sessions.len())
}

/// One for each protocol.
fn well_known_ports() -> Vec<u16> {
    Registry::builtin()
        .summary()
        .filter_map(|(.., ports)| ports.first().copied())
        .filter(|port| *port != 53)
        .collect()
}

#[test]
fn framed_protocols_are_detected_on_any_port_and_never_taken_for_others() {
    let mut wrong = Vec::new();
    for (dir, expected) in FRAMED_PROTOCOLS {
        for capture in captures(dir) {
            for flow in flows(&capture).iter().take(8) {
                let flow = &flow[..flow.len().min(60)];
                for port in [flow[0].destination.1, 80, 3306, 5432, 6379, 8080] {
                    for start in 0..flow.len().min(30) {
                        let (protocol, _) = detect(&flow[start..], port);
                        if protocol != expected && (start == 0 || protocol != L7Protocol::Unknown) {
                            wrong.push(format!("{capture} from {start} on port {port}: {protocol:?}"));
                        }
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn unsupported_protocols_are_not_misdetected() {
    let mut wrong = Vec::new();
    for capture in UNSUPPORTED_PROTOCOLS.iter().flat_map(|dir| captures(dir)) {
        for flow in flows(&capture) {
            for port in well_known_ports().into_iter().chain([flow[0].destination.1, 8080]) {
                for start in 0..flow.len().min(30) {
                    let (protocol, sessions) = detect(&flow[start..], port);
                    if protocol != L7Protocol::Unknown {
                        wrong
                            .push(format!("{capture} from {start} on port {port}: {protocol:?}, {sessions}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn known_protocols_are_detected_midstream_and_on_any_port() {
    let mut wrong = Vec::new();
    for (dir, expected) in
        [("mysql", L7Protocol::MySql), ("postgre", L7Protocol::PostgreSql), ("redis", L7Protocol::Redis)]
    {
        for capture in captures(dir) {
            for flow in flows(&capture).iter().filter(|flow| flow.len() > 3) {
                // At least one client payload must remain.
                let last = flow.iter().rposition(|payload| payload.destination == flow[0].destination);
                for start in 0..=last.unwrap_or(0).min(30) {
                    let (protocol, sessions) = detect(&flow[start..], 8000);
                    if protocol != expected {
                        let left = flow.len() - start;
                        wrong.push(format!("{capture} from {start}, {left} left: {protocol:?}, {sessions}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
