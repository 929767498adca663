//! Adds kernel counters to the flows of connections whose packets are not captured.
//!
//! See `capture/kernel_counters.rs` for why and when packets are counted instead of captured.

use metaflow_protocols::Direction;

use super::entry::Flow;
use super::payload::SharedParseState;
use super::report::{Activity, Output};
use super::sequence::Sequence;
use super::{FlowTable, Key};
use crate::network::capture::{Served, SocketTraffic};
use crate::network::packet::flags::{ACK, FIN};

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
