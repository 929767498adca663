//! Measures the CPU time per message through a plugin, including parsing, redaction and
//! matching. The target is 20 µs. Each figure is the best of many short rounds, which discounts other load.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use metaflow_plugin_host::Sandbox;
use metaflow_protocols::plugin::{self, Plugin};
use metaflow_protocols::{Config, ConnectionParser, Direction, Segment, Transport};

const ROUNDS: usize = 100;
const EXCHANGES_PER_ROUND: u32 = 20;

const HTTP: [&[u8]; 2] = [
    b"GET /orders/42 HTTP/1.1\r\nHost: shop\r\nUser-Agent: curl/8\r\nAccept: */*\r\nX-Tenant: acme\r\n\r\n",
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 41\r\n\r\n\
      {\"code\": 5001, \"message\": \"out of stock\"}",
];
const BRPC: [&[u8]; 2] = [
    b"PRPC\0\0\0\x24\0\0\0\x1f\x0a\x1b\x0a\x13example.EchoService\x12\x04Echo\x20\x01hello",
    b"PRPC\0\0\0\x0b\0\0\0\x06\x12\x02\x08\x00\x20\x01hello",
];
const TARS: [&[u8]; 2] = [
    b"\0\0\0\x2a\x10\x01\x2c\x3c\x40\x01\x56\x0fshop.cart.Items\x66\x03add\x7d\0\x0c\x81\x0b\xb8\x98\x0c\xa8\x0c",
    b"\0\0\0\x10\x10\x01\x2c\x30\x01\x4c\x5c\x6d\0\x0c\x78\x0c",
];
const SOME_IP: [&[u8]; 2] = [
    b"\x12\x34\0\x01\0\0\0\x0a\0\x01\0\x01\x01\x01\0\0hi",
    b"\x12\x34\0\x01\0\0\0\x0a\0\x01\0\x01\x01\x01\x80\0hi",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("{:<24} {:>14}", "traffic and plugin", "µs per message");
    report("HTTP, none", HTTP);
    for (traffic, name, messages) in [
        ("HTTP", "example", HTTP),
        ("bRPC", "brpc", BRPC),
        ("Tars", "tars", TARS),
        ("SOME/IP", "someip", SOME_IP),
    ] {
        let module =
            std::fs::read(format!("{}/../../plugins/modules/{name}.wasm", env!("CARGO_MANIFEST_DIR")))?;
        let plugin = Plugin::new(Sandbox::load(&module)?.into_guest())?;
        plugin::install(&[Arc::clone(&plugin)]);
        report(&format!("{traffic}, {name}"), messages);
        assert_eq!(plugin.failure(), None);
    }
    Ok(())
}

fn report(label: &str, messages: [&[u8]; 2]) {
    let mut parser = ConnectionParser::new(Transport::Tcp, 23_417, &Arc::new(Config::default()));
    let (mut records, mut next_seq, mut best) = (Vec::new(), [1_u32; 2], Duration::MAX);
    for _ in 0..ROUNDS {
        let start = Instant::now();
        for _ in 0..EXCHANGES_PER_ROUND {
            for direction in [Direction::ToServer, Direction::ToClient] {
                let (payload, tcp_seq) = (messages[direction as usize], next_seq[direction as usize]);
                let payload_length = payload.len() as u32;
                next_seq[direction as usize] += payload_length;
                let segment = Segment {
                    timestamp: 1,
                    direction,
                    tcp_seq,
                    payload,
                    payload_length,
                    gap: false,
                    is_turn: true,
                };
                parser.segment(&segment, &mut records);
            }
        }
        best = best.min(start.elapsed());
        assert_eq!(records.drain(..).count(), EXCHANGES_PER_ROUND as usize, "{label}");
    }
    println!("{label:<24} {:>14.1}", best.as_secs_f64() * 1e6 / f64::from(2 * EXCHANGES_PER_ROUND));
}
