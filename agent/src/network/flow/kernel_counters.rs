//! Adds kernel counters to the flows of connections whose packets are not captured.
//!
//! See `capture/kernel_counters.rs` for why and when packets are counted instead of captured.

use std::net::SocketAddr;

use metaflow_protocols::Direction;
use metaflow_schema::enums::L7Protocol;

use super::entry::Flow;
use super::payload::SharedParseState;
use super::report::{Activity, Output, Traffic};
use super::sequence::Sequence;
use super::{FlowTable, Key};
use crate::network::packet::flags::{ACK, FIN};
use crate::network::packet::{Packet, Tcp, TcpOptions, Transport};

/// Loopback's interface index: Linux creates it first in each network namespace.
const LOOPBACK: u32 = 1;

/// What one side of a connection sent since the last report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketTraffic {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub traffic: Traffic,
    /// Whether the source is the server; `None` if both ports or neither are busy ports.
    pub is_server: Option<bool>,
    /// The requests that it served, if the source is the server.
    pub served: Option<Served>,
    /// Whether the connection is closed.
    pub is_closed: bool,
}

impl SocketTraffic {
    /// An empty packet with this side's addresses, for code that expects packets.
    pub fn packet(&self, timestamp: u64) -> Packet<'static> {
        Packet {
            timestamp,
            interface_index: LOOPBACK,
            vlan: 0,
            tunnel: None,
            source_mac: 0,
            destination_mac: 0,
            source: self.source.ip(),
            destination: self.destination.ip(),
            transport: Transport::Tcp(Tcp {
                source_port: self.source.port(),
                destination_port: self.destination.port(),
                seq: 0,
                ack: 0,
                flags: ACK,
                window: 0,
                options: TcpOptions::default(),
            }),
            payload: &[],
            payload_length: 0,
            wire_length: 0,
        }
    }
}

/// The requests served on one connection. Only the request counters in `activity` are set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Served {
    pub protocol: L7Protocol,
    pub activity: Activity,
}

impl FlowTable {
    /// Adds the traffic that the kernel counted up to `timestamp` (Unix time in microseconds).
    pub fn counted(&mut self, counted: &SocketTraffic, timestamp: u64, output: &mut Output) {
        let SocketTraffic { source, destination, traffic, .. } = counted;
        if self.excluded.contains(source.port()) || self.excluded.contains(destination.port()) {
            self.counters.excluded += traffic.packets;
            return;
        }
        self.counters.packets += traffic.packets;
        self.sync_clock(timestamp, output);
        let packet = counted.packet(timestamp);
        let (key, from_low) = Key::of(&packet);
        let at = match self.index.get(&key) {
            Some(at) => *at,
            // The flow has closed and was already reported.
            None if traffic.packets == 0 => return,
            None => self.open(key, from_low, &packet, output),
        };
        self.open_second(at, timestamp, output);
        let Some(flow) = &mut self.slots[at as usize].flow else { return };
        let state = flow.state;
        flow.counted(timestamp, counted, from_low, &mut self.shared);
        if flow.state != state {
            self.timers.due_by(at, flow.next_check(self.now, &self.config.timeouts));
        }
    }
}

impl Flow {
    fn counted(
        &mut self,
        timestamp: u64,
        counted: &SocketTraffic,
        from_low: bool,
        shared: &mut SharedParseState,
    ) {
        let mut activity = Activity::default();
        let is_from_client = self.direction(from_low) == Direction::ToServer;
        // Process probes know for certain which side is the server. Even a listening port beats a guess based
        // on packets.
        if let Some(is_server) = counted.is_server.filter(|_| !self.roles_certain || counted.served.is_some())
        {
            if is_server == is_from_client {
                self.reverse();
            }
            self.roles_certain = true;
        }
        if let Some(Served { protocol, activity: served }) = counted.served {
            self.l7_protocol = protocol;
            activity = Activity { art: served.l7_rrt, ..served };
        }
        self.last_seen = self.last_seen.max(timestamp);
        let direction = self.direction(from_low);
        let (traffic, sequence) = match direction {
            Direction::ToServer => (&mut activity.tx, &mut self.client_sequence),
            Direction::ToClient => (&mut activity.rx, &mut self.server_sequence),
        };
        *traffic = counted.traffic;
        if counted.traffic.packets > 0 {
            *sequence = Sequence::default();
            self.latencies.interrupt();
            self.restart_payload(shared);
        }
        self.activity.merge(&activity);
        if counted.is_closed {
            self.state = self.state.next(FIN | ACK, direction);
        }
    }
}
