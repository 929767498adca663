//! The packets of the fleet's requests, as one pcap stream for each host.
//!
//! A link keeps one connection alive. A request that finds it busy opens another, and closes that afterwards.

use std::{
    collections::HashMap,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use super::{Request, SECOND_US, Traffic, WIRE_US};
use crate::fleet::size::{listener, pod_address};

/// Microseconds, version 2.4, frames of up to 64 KiB, and Ethernet.
const FILE_HEADER: [u32; 6] = [0xa1b2_c3d4, 0x4_0002, 0, 0, 65_535, 1];
const CLIENT: usize = 0;
const SERVER: usize = 1;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
/// The time between the segments that open, acknowledge and close a connection.
const STEP_US: u64 = WIRE_US + 50;
/// Agents forget a connection after five minutes, and would then lack its handshake.
const IDLE_US_MAX: u64 = 240 * SECOND_US;
const REQUESTS_PER_CONNECTION: u64 = 64;

/// The packets of all hosts, in the order of their times.
pub(in crate::fleet) struct Capture {
    traffic: Traffic,
    /// The first second whose requests have no packets yet.
    next_second: u32,
    /// By the client's address and the server's pod.
    pools: HashMap<(Ipv4Addr, u32), Pool>,
    pending: Vec<Packet>,
}

#[derive(Default)]
struct Pool {
    opened: u32,
    kept_alive: Option<Connection>,
}

#[derive(Clone, Copy)]
struct Connection {
    /// Of the client and of the server, like the next two.
    addresses: [SocketAddrV4; 2],
    next_sequences: [u32; 2],
    /// A host captures all of a connection or nothing, so that a gap cuts no request in two.
    observers: [Option<u32>; 2],
    busy_until_us: u64,
}

struct Packet {
    time_us: u64,
    host: u32,
    frame: Arc<[u8]>,
}

/// What a stream starts with.
pub(in crate::fleet) fn file_header() -> Vec<u8> {
    FILE_HEADER.into_iter().flat_map(u32::to_le_bytes).collect()
}

impl Capture {
    pub(in crate::fleet) fn new(traffic: Traffic) -> Self {
        Self { traffic, next_second: traffic.first_second, pools: HashMap::new(), pending: vec![] }
    }

    /// The next part of each host's stream, up to a Unix time.
    pub(in crate::fleet) fn take_until(&mut self, until_us: u64) -> Vec<Vec<u8>> {
        while u64::from(self.next_second) * SECOND_US < until_us {
            for request in self.traffic.requests(self.next_second) {
                self.add(&request);
            }
            self.next_second += 1;
        }
        self.pending.sort_by_key(|packet| packet.time_us);
        let due = self.pending.partition_point(|packet| packet.time_us < until_us);
        let mut streams = vec![Vec::new(); self.traffic.size.hosts as usize];
        for Packet { time_us, host, frame } in self.pending.drain(..due) {
            let stream: &mut Vec<u8> = &mut streams[host as usize - 1];
            let length = frame.len() as u32;
            for field in [(time_us / SECOND_US) as u32, (time_us % SECOND_US) as u32, length, length] {
                stream.extend_from_slice(&field.to_le_bytes());
            }
            stream.extend_from_slice(&frame);
        }
        streams
    }

    fn add(&mut self, request: &Request) {
        let &Request { id, link, start_us, end_us, observers, .. } = request;
        let opened_us = start_us - 3 * STEP_US;
        let pool = self.pools.entry((link.client_address, link.server_pod)).or_default();
        let is_busy = pool.kept_alive.is_some_and(|kept| kept.busy_until_us > opened_us);
        let reused = pool
            .kept_alive
            .take_if(|_| !is_busy)
            .filter(|kept| kept.observers == observers && start_us - kept.busy_until_us < IDLE_US_MAX);
        let mut connection = reused.unwrap_or_else(|| pool.open(request));
        let closes = is_busy || (id >> 32).is_multiple_of(REQUESTS_PER_CONNECTION);

        let mut send = |sent_us: u64, sender: usize, flags: u8, payload: &[u8]| {
            let frame = connection.frame(sender, flags, payload);
            for (side, host) in observers.into_iter().enumerate() {
                let time_us = if side == sender { sent_us } else { sent_us + WIRE_US };
                self.pending.extend(host.map(|host| Packet { time_us, host, frame: Arc::clone(&frame) }));
            }
        };
        if reused.is_none() {
            send(opened_us, CLIENT, SYN, &[]);
            send(opened_us + STEP_US, SERVER, SYN | ACK, &[]);
            send(opened_us + 2 * STEP_US, CLIENT, ACK, &[]);
        }
        let [sent, response] = request.messages();
        send(start_us, CLIENT, PSH | ACK, &sent);
        send(end_us, SERVER, PSH | ACK, &response);
        send(end_us + STEP_US, CLIENT, ACK, &[]);
        if closes {
            send(end_us + 2 * STEP_US, CLIENT, FIN | ACK, &[]);
            send(end_us + 3 * STEP_US, SERVER, FIN | ACK, &[]);
            send(end_us + 4 * STEP_US, CLIENT, ACK, &[]);
        } else {
            pool.kept_alive = Some(Connection { busy_until_us: end_us + 2 * STEP_US, ..connection });
        }
    }
}

impl Pool {
    fn open(&mut self, request: &Request) -> Connection {
        let &Request { id, link, service, observers, .. } = request;
        self.opened += 1;
        // Agents ignore their node's port, which is lower.
        let client_port = 32_768 + ((link.server_pod * 101 + self.opened) % 28_000) as u16;
        Connection {
            addresses: [
                SocketAddrV4::new(link.client_address, client_port),
                SocketAddrV4::new(pod_address(link.server_pod), listener(service).1),
            ],
            next_sequences: [id as u32, (id >> 32) as u32],
            observers,
            busy_until_us: 0,
        }
    }
}

impl Connection {
    /// The next frame of one side. Agents verify no checksums.
    fn frame(&mut self, sender: usize, flags: u8, payload: &[u8]) -> Arc<[u8]> {
        let (source, destination) = (self.addresses[sender], self.addresses[1 - sender]);
        let sequence = self.next_sequences[sender];
        let acknowledged = if flags & ACK == 0 { 0 } else { self.next_sequences[1 - sender] };
        let length = payload.len() as u32 + u32::from(flags & (SYN | FIN) != 0);
        self.next_sequences[sender] = sequence.wrapping_add(length);
        let parts: [&[u8]; 12] = [
            // Ethernet.
            &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x08, 0],
            // IPv4, without options or fragments.
            &[0x45, 0],
            &(40 + payload.len() as u16).to_be_bytes(),
            &[0, 0, 0x40, 0, 64, 6, 0, 0],
            &source.ip().octets(),
            &destination.ip().octets(),
            // TCP, without options.
            &source.port().to_be_bytes(),
            &destination.port().to_be_bytes(),
            &sequence.to_be_bytes(),
            &acknowledged.to_be_bytes(),
            &[0x50, flags, 0xfa, 0, 0, 0, 0, 0],
            payload,
        ];
        parts.concat().into()
    }
}
