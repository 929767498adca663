//! Updates a flow's state, counters, latencies and retransmissions from one TCP or UDP packet.

use metaflow_protocols::{ConnectionClose, Direction};
use metaflow_schema::enums::CloseType;

use super::entry::Flow;
use super::latency::DataPacket;
use super::report::Traffic;
use super::sequence::{REORDER_US, Verdict, ahead};
use super::state::State;
use crate::network::packet::flags::{ACK, FIN, RST, SYN};
use crate::network::packet::{Packet, Tcp};

/// A SYN that arrives more than this long after a flow's first packet starts a new connection.
const LATE_SYN_US: u64 = 1_000_000;

impl Flow {
    pub(super) fn tcp(&mut self, packet: &Packet<'_>, tcp: &Tcp, from_low: bool) {
        let mut direction = self.direction(from_low);
        if tcp.flags & SYN != 0 && !self.roles_certain {
            let expected = if tcp.flags & ACK == 0 { Direction::ToServer } else { Direction::ToClient };
            if direction != expected {
                self.reverse();
                direction = expected;
            }
            self.roles_certain = true;
        }
        if tcp.flags & (SYN | ACK) == SYN {
            self.syn_data = self.syn_data.max(u16::try_from(packet.payload_length).unwrap_or(u16::MAX));
        }
        self.last_seen = self.last_seen.max(packet.timestamp);
        let verdict = self.observe(packet, tcp, direction);
        let traffic = self.count(packet, direction);
        traffic.tcp_flags |= tcp.flags;
        match verdict {
            Verdict::Retransmitted => traffic.retransmissions += 1,
            Verdict::OutOfOrder => traffic.out_of_order += 1,
            Verdict::New | Verdict::Empty => {}
        }
        if tcp.window == 0 && tcp.flags & (ACK | SYN | RST) == ACK {
            traffic.zero_windows += 1;
        }
        self.measure(packet, tcp, direction, verdict);
        if tcp.flags & (FIN | RST) != 0 {
            let is_all_seen = self.reader.as_ref().is_some_and(|reader| reader.is_next(direction, tcp.seq));
            self.ending.get_or_insert(ConnectionClose { by: direction, time: packet.timestamp, is_all_seen });
        }
        self.state =
            self.refusal(tcp, direction, verdict).unwrap_or_else(|| self.state.next(tcp.flags, direction));
    }

    /// Whether a SYN starts a different connection from this flow's.
    pub(super) fn is_replaced_by(&self, syn: &Tcp, timestamp: u64) -> bool {
        match self.syn_seq {
            Some(known) => known != syn.seq,
            // The original SYN was not seen; this may be it, arriving late.
            None => timestamp.saturating_sub(self.info.first_seen) > LATE_SYN_US,
        }
    }

    /// Returns the new state if the packet shows that the server is not accepting the connection, other than
    /// by a plain RST or silence.
    fn refusal(&self, tcp: &Tcp, direction: Direction, verdict: Verdict) -> Option<State> {
        if direction == Direction::ToServer {
            return None;
        }
        match self.state {
            // The server is replying for an earlier connection from this port: any real reply to the SYN
            // would acknowledge it.
            State::Opening if tcp.flags & SYN == 0 && !self.acknowledges_syn(tcp) => {
                let is_reset = tcp.flags & RST != 0;
                Some(if is_reset { State::Reset(CloseType::ClientPortReuse) } else { State::PortReused })
            }
            // The server retransmits the SYN-ACK although the client's ACK was seen: its accept queue is
            // full.
            State::Established | State::ClientClosed
                if tcp.flags & (SYN | ACK) == SYN | ACK && verdict == Verdict::Retransmitted =>
            {
                Some(State::AcceptQueueFull)
            }
            _ => None,
        }
    }

    fn acknowledges_syn(&self, tcp: &Tcp) -> bool {
        let Some(seq) = self.syn_seq else { return true };
        tcp.flags & ACK != 0 && (1..=1 + i32::from(self.syn_data)).contains(&ahead(tcp.ack, seq))
    }

    pub(super) fn udp(&mut self, packet: &Packet<'_>, from_low: bool) {
        let direction = self.direction(from_low);
        self.last_seen = self.last_seen.max(packet.timestamp);
        self.count(packet, direction);
        self.latencies.datagram(packet.timestamp, direction, &mut self.activity);
        if direction == Direction::ToClient || self.state == State::Datagrams {
            self.state = State::Datagrams;
        }
    }

    #[inline]
    fn count(&mut self, packet: &Packet<'_>, direction: Direction) -> &mut Traffic {
        let traffic = match direction {
            Direction::ToServer => &mut self.activity.tx,
            Direction::ToClient => &mut self.activity.rx,
        };
        traffic.packets += 1;
        traffic.bytes += u64::from(packet.wire_length);
        traffic.l4_bytes += u64::from(packet.payload_length);
        traffic
    }

    /// Classifies the packet by its sequence number. An RST can have any sequence number, so it is ignored.
    #[inline]
    fn observe(&mut self, packet: &Packet<'_>, tcp: &Tcp, direction: Direction) -> Verdict {
        if tcp.flags & RST != 0 {
            return Verdict::Empty;
        }
        let controls = u32::from(tcp.flags & SYN != 0) + u32::from(tcp.flags & FIN != 0);
        let length = packet.payload_length + controls;
        let reorder_us = match self.latencies.round_trip_us {
            0 => REORDER_US,
            known => known,
        };
        let sequence = match direction {
            Direction::ToServer => &mut self.client_sequence,
            Direction::ToClient => &mut self.server_sequence,
        };
        let verdict = sequence.observe(tcp.seq, length, controls == 0, packet.timestamp, reorder_us);
        // A second SYN-ACK is a retransmission even if the server chose a new sequence number for it.
        match direction {
            Direction::ToClient if tcp.flags & SYN != 0 && self.synack_seq.is_some() => {
                Verdict::Retransmitted
            }
            _ => verdict,
        }
    }

    #[inline]
    fn measure(&mut self, packet: &Packet<'_>, tcp: &Tcp, direction: Direction, verdict: Verdict) {
        let timestamp = packet.timestamp;
        if tcp.flags & SYN != 0 {
            self.handshake(timestamp, tcp);
        } else if direction == Direction::ToServer && tcp.flags & (ACK | RST) == ACK {
            match self.synack_seq {
                Some(seq) if tcp.ack == seq.wrapping_add(1) => {
                    self.latencies.handshake_ack(timestamp, &mut self.activity);
                }
                Some(_) => {}
                None => self.latencies.early_ack(tcp.ack, timestamp),
            }
        }
        if packet.payload_length > 0 {
            let retransmitted = match verdict {
                Verdict::New => false,
                Verdict::Retransmitted => true,
                Verdict::Empty | Verdict::OutOfOrder => return,
            };
            let end = tcp.seq.wrapping_add(packet.payload_length);
            let data = DataPacket { timestamp, direction, end, ack: tcp.ack, retransmitted };
            self.latencies.data(&data, &mut self.activity);
        } else if direction == Direction::ToClient && tcp.flags & (ACK | SYN | FIN | RST) == ACK {
            self.latencies.server_pure_ack(timestamp, tcp.ack, &mut self.activity);
        }
    }

    fn handshake(&mut self, timestamp: u64, tcp: &Tcp) {
        if tcp.flags & ACK == 0 {
            self.activity.syn += 1;
            self.activity.retrans_syn += u32::from(self.syn_seq.is_some());
            self.info.syn_seq = *self.syn_seq.get_or_insert(tcp.seq);
            self.latencies.syn(timestamp, &mut self.activity);
        } else {
            self.activity.synack += 1;
            self.activity.retrans_synack += u32::from(self.synack_seq.is_some());
            self.synack_seq = Some(tcp.seq);
            self.latencies.synack(timestamp, tcp.seq, &mut self.activity);
        }
    }
}
