//! A flow table entry: the flow's metadata, its current one-second and one-minute intervals, and their
//! reports.

use metaflow_protocols::{CONNECTION_TIMEOUT_US, ConnectionClose, DetectionRetry, Direction};
use metaflow_schema::enums::{CloseType, L7Protocol};

use super::clock::second_of;
use super::key::Key;
use super::latency::LatencyTracker;
use super::payload::PayloadReader;
use super::report::{Activity, FlowInfo, FlowReport, Output, Traffic};
use super::sequence::Sequence;
use super::state::{State, Timeouts};
use crate::endpoints::{FlowEndpoints, ServerPorts};
use crate::network::packet::{Packet, Transport, Tunnel, flags};

/// Idle timeout of a connection with a pending request. Slightly longer than the request timeout, so the
/// request is reported before the flow closes.
const PENDING_REQUEST_TIMEOUT_S: u64 = CONNECTION_TIMEOUT_US / 1_000_000 + 60;
/// How often to check for timed-out requests.
const EXPIRY_INTERVAL_S: u64 = 5;

pub(super) struct Flow {
    pub(super) key: Key,
    /// Whether the client is the lower endpoint in the flow's key.
    client_is_low: bool,
    /// VLAN seen in each direction, if any. Index 1 is for packets from the lower endpoint.
    vlans: [Option<u16>; 2],
    /// Likewise, the fingerprint of the tunnel, or 0.
    tunnels: [u32; 2],
    /// Whether the client was identified from a handshake rather than guessed.
    pub(super) roles_certain: bool,
    pub(super) info: FlowInfo,
    pub(super) state: State,
    /// Which side closed or reset the connection first.
    pub(super) ending: Option<ConnectionClose>,
    /// Time of the last packet in microseconds.
    pub(super) last_seen: u64,
    pub(super) client_sequence: Sequence,
    pub(super) server_sequence: Sequence,
    pub(super) latencies: LatencyTracker,
    pub(super) syn_seq: Option<u32>,
    /// Bytes of data in the SYN (TCP Fast Open), which may be acknowledged with it.
    pub(super) syn_data: u16,
    pub(super) synack_seq: Option<u32>,
    /// The current second (Unix time) and its activity.
    pub(super) second: u64,
    second_open: bool,
    pub(super) activity: Activity,
    /// The current minute (Unix time), its activity, and its first and last packet.
    pub(super) minute: u64,
    minute_open: bool,
    minute_activity: Activity,
    minute_first: u64,
    total_tx: Traffic,
    total_rx: Traffic,
    second_is_first: bool,
    minute_is_first: bool,
    /// Set from the first payload until parsing can yield nothing more.
    pub(super) reader: Option<Box<PayloadReader>>,
    /// Whether further payload is ignored, because its protocol is unknown or it has nothing more to parse.
    pub(super) ignores_payload: bool,
    pub(super) detection_retry: DetectionRetry,
    /// Whether out-of-order payload is waiting for missing bytes.
    pub(super) has_buffered_payload: bool,
    pub(super) l7_protocol: L7Protocol,
}

/// Returns whether a flow's first packet comes from the client, and whether that is certain.
pub(super) fn orientation(packet: &Packet<'_>, servers: &ServerPorts) -> (bool, bool) {
    let (source, destination) = packet.transport.ports();
    let hint = |transport| servers.is_client(transport, source, destination);
    match &packet.transport {
        Transport::Tcp(tcp) => match tcp.flags & (flags::SYN | flags::ACK) {
            flags::SYN => (true, true),
            both if both == flags::SYN | flags::ACK => (false, true),
            // A mid-connection packet gives no hint, so assume that the lower port is the server.
            _ => (hint(metaflow_protocols::Transport::Tcp).unwrap_or(destination <= source), false),
        },
        // The first datagram is most likely a request.
        Transport::Udp { .. } => (hint(metaflow_protocols::Transport::Udp).unwrap_or(true), false),
    }
}

impl Flow {
    pub(super) fn new(
        key: Key,
        client_is_low: bool,
        roles_certain: bool,
        flow_id: u64,
        packet: &Packet<'_>,
    ) -> Self {
        let (source_port, destination_port) = packet.transport.ports();
        let info = FlowInfo {
            endpoints: FlowEndpoints {
                client_ip: packet.source,
                server_ip: packet.destination,
                client_port: source_port,
                server_port: destination_port,
                ip_protocol: packet.transport.number(),
            },
            flow_id,
            interface_index: packet.interface_index,
            client_mac: packet.source_mac,
            server_mac: packet.destination_mac,
            vlan: packet.vlan,
            first_seen: packet.timestamp,
            syn_seq: 0,
            is_post_nat: false,
            tunnel: packet.tunnel,
            is_tunnel_copy: false,
        };
        let (_, from_low) = Key::of(packet);
        let from_client = from_low == client_is_low;
        let direction = if from_client { Direction::ToServer } else { Direction::ToClient };
        let state = match &packet.transport {
            Transport::Tcp(tcp) => State::first(tcp.flags, direction),
            Transport::Udp { .. } => State::DatagramsOneWay,
        };
        Self {
            key,
            client_is_low,
            vlans: [None; 2],
            tunnels: [0; 2],
            roles_certain,
            info: if from_client { info } else { swapped(&info) },
            state,
            ending: None,
            last_seen: packet.timestamp,
            client_sequence: Sequence::default(),
            server_sequence: Sequence::default(),
            latencies: LatencyTracker::default(),
            syn_seq: None,
            syn_data: 0,
            synack_seq: None,
            second: 0,
            second_open: false,
            activity: Activity::default(),
            minute: 0,
            minute_open: false,
            minute_activity: Activity::default(),
            minute_first: 0,
            total_tx: Traffic::default(),
            total_rx: Traffic::default(),
            second_is_first: true,
            minute_is_first: true,
            reader: None,
            ignores_payload: false,
            detection_retry: DetectionRetry::default(),
            has_buffered_payload: false,
            l7_protocol: L7Protocol::Unknown,
        }
    }

    #[inline]
    pub(super) fn direction(&self, from_low: bool) -> Direction {
        if from_low == self.client_is_low { Direction::ToServer } else { Direction::ToClient }
    }

    /// Whether packets with this VLAN tag can belong to the flow: each direction has one tag, and one
    /// direction may be untagged.
    #[inline]
    pub(super) fn matches_vlan(&self, vlan: u16, from_low: bool) -> bool {
        let [mine, other] = [self.vlans[usize::from(from_low)], self.vlans[usize::from(!from_low)]];
        match (mine, other) {
            (Some(known), _) => known == vlan,
            (None, Some(other)) => other == vlan || other == 0 || vlan == 0,
            (None, None) => true,
        }
    }

    #[inline]
    pub(super) fn record_vlan(&mut self, vlan: u16, from_low: bool) {
        self.vlans[usize::from(from_low)].get_or_insert(vlan);
        if self.info.vlan == 0 {
            self.info.vlan = vlan;
        }
    }

    /// Whether packets in this tunnel can belong to the flow. Each direction has one tunnel, and the two may
    /// differ in their IDs, as with Cilium, or in their endpoints, as with anycast gateways.
    pub(super) fn matches_tunnel(&self, tunnel: &Tunnel, from_low: bool) -> bool {
        match self.tunnels[usize::from(from_low)] {
            0 => self.info.tunnel.is_some_and(|known| {
                let endpoints = (tunnel.source, tunnel.destination);
                known.id == tunnel.id
                    || [(known.source, known.destination), (known.destination, known.source)]
                        .contains(&endpoints)
            }),
            known => known == tunnel.fingerprint(),
        }
    }

    pub(super) fn record_tunnel(&mut self, tunnel: &Tunnel, from_low: bool) {
        let known = &mut self.tunnels[usize::from(from_low)];
        if *known == 0 {
            *known = tunnel.fingerprint();
        }
    }

    /// The second at which the flow times out if it stays idle.
    #[inline]
    pub(super) fn deadline(&self, timeouts: &Timeouts) -> u64 {
        let idle_timeout_s = match self.state {
            State::Established if self.awaits_response() => PENDING_REQUEST_TIMEOUT_S,
            state => u64::from(state.timeout_s(timeouts)),
        };
        second_of(self.last_seen) + idle_timeout_s + 1
    }

    /// The second at which to check the flow next: its deadline, or earlier if requests may be pending.
    #[inline]
    pub(super) fn next_check(&self, now: u64, timeouts: &Timeouts) -> u64 {
        let deadline = self.deadline(timeouts);
        if self.reader.is_some() { deadline.min(now + EXPIRY_INTERVAL_S) } else { deadline }
    }

    #[inline]
    pub(super) fn has_open_second(&self) -> bool {
        self.second_open
    }

    /// Swaps client and server after a wrong guess, including in unreported data.
    pub(super) fn reverse(&mut self) {
        self.client_is_low = !self.client_is_low;
        self.info = swapped(&self.info);
        self.ending = self.ending.map(|ending| ending.swapped_if(true));
        std::mem::swap(&mut self.client_sequence, &mut self.server_sequence);
        std::mem::swap(&mut self.activity.tx, &mut self.activity.rx);
        std::mem::swap(&mut self.minute_activity.tx, &mut self.minute_activity.rx);
        std::mem::swap(&mut self.total_tx, &mut self.total_rx);
        self.latencies = LatencyTracker::default();
        if let Some(reader) = &mut self.reader {
            reader.reverse();
        }
    }

    /// Opens the second containing `timestamp` and reports the previous one. A late timestamp counts toward
    /// the current second. Returns whether a new second was opened.
    #[inline]
    pub(super) fn open_second(&mut self, timestamp: u64, output: &mut Output) -> bool {
        let second = second_of(timestamp);
        if self.second_open {
            if second <= self.second {
                return false;
            }
            self.report_second(output);
        }
        if self.minute_open && second / 60 > self.minute {
            self.report_minute(output);
        }
        if !self.minute_open {
            self.minute_open = true;
            self.minute = second / 60;
            self.minute_first = timestamp;
        }
        self.second = second;
        self.second_open = true;
        true
    }

    /// Reports the current second of an active flow.
    pub(super) fn report_second(&mut self, output: &mut Output) {
        self.close_second(CloseType::ForcedReport, output);
    }

    /// Reports the current minute of an active flow, if one is open.
    pub(super) fn report_minute(&mut self, output: &mut Output) {
        if self.minute_open {
            if self.second_open {
                self.report_second(output);
            }
            self.close_minute(CloseType::ForcedReport, output);
        }
    }

    /// Emits the final reports: the open second and minute, or an empty report for the second in which the
    /// flow closed.
    pub(super) fn end(&mut self, now_us: u64, close_type: CloseType, output: &mut Output) {
        let end = now_us.max(self.last_seen);
        if !self.second_open {
            self.second = second_of(end);
        }
        if !self.minute_open {
            self.minute_first = end;
        }
        self.close_second(close_type, output);
        self.close_minute(close_type, output);
    }

    fn close_second(&mut self, close_type: CloseType, output: &mut Output) {
        let activity = std::mem::take(&mut self.activity);
        self.minute_activity.merge(&activity);
        self.total_tx.merge(&activity.tx);
        self.total_rx.merge(&activity.rx);
        let start = self.second * 1_000_000;
        let is_new = std::mem::take(&mut self.second_is_first);
        output.seconds.push(self.report(start, start + 1_000_000, activity, is_new, close_type));
        self.second_open = false;
    }

    fn close_minute(&mut self, close_type: CloseType, output: &mut Output) {
        let activity = std::mem::take(&mut self.minute_activity);
        let is_new = std::mem::take(&mut self.minute_is_first);
        let end = self.last_seen.max(self.minute_first);
        output.logs.push(self.report(self.minute_first, end, activity, is_new, close_type));
        self.minute_open = false;
    }

    fn report(
        &self,
        start_time: u64,
        end_time: u64,
        activity: Activity,
        is_new: bool,
        close_type: CloseType,
    ) -> FlowReport {
        FlowReport {
            info: self.info,
            start_time,
            end_time,
            activity,
            total_tx: self.total_tx,
            total_rx: self.total_rx,
            l7_protocol: self.l7_protocol,
            synack_seq: self.synack_seq.unwrap_or(0),
            is_new,
            close_type,
        }
    }
}

fn swapped(info: &FlowInfo) -> FlowInfo {
    let FlowEndpoints { client_ip, server_ip, client_port, server_port, ip_protocol } = info.endpoints;
    FlowInfo {
        endpoints: FlowEndpoints {
            client_ip: server_ip,
            server_ip: client_ip,
            client_port: server_port,
            server_port: client_port,
            ip_protocol,
        },
        client_mac: info.server_mac,
        server_mac: info.client_mac,
        tunnel: info.tunnel.map(Tunnel::reversed),
        ..*info
    }
}

impl Traffic {
    /// Adds the counters of `other`.
    pub fn merge(&mut self, other: &Traffic) {
        let Traffic { packets, bytes, l4_bytes, retransmissions, zero_windows, out_of_order, tcp_flags } =
            *other;
        self.packets = self.packets.saturating_add(packets);
        self.bytes = self.bytes.saturating_add(bytes);
        self.l4_bytes = self.l4_bytes.saturating_add(l4_bytes);
        self.retransmissions = self.retransmissions.saturating_add(retransmissions);
        self.zero_windows = self.zero_windows.saturating_add(zero_windows);
        self.out_of_order = self.out_of_order.saturating_add(out_of_order);
        self.tcp_flags |= tcp_flags;
    }
}

impl Activity {
    /// Adds the counters of `other`.
    pub fn merge(&mut self, other: &Activity) {
        let Activity {
            tx,
            rx,
            rtt,
            rtt_client,
            rtt_server,
            srt,
            art,
            cit,
            srt_sample: _,
            art_sample: _,
            cit_sample: _,
            syn,
            synack,
            retrans_syn,
            retrans_synack,
            l7_request,
            l7_response,
            l7_client_error,
            l7_server_error,
            l7_timeout,
            l7_rrt,
        } = other;
        self.tx.merge(tx);
        self.rx.merge(rx);
        let latencies = [
            (&mut self.rtt, rtt),
            (&mut self.rtt_client, rtt_client),
            (&mut self.rtt_server, rtt_server),
            (&mut self.srt, srt),
            (&mut self.art, art),
            (&mut self.cit, cit),
            (&mut self.l7_rrt, l7_rrt),
        ];
        for (total, part) in latencies {
            total.merge(part);
        }
        let counts = [
            (&mut self.syn, syn),
            (&mut self.synack, synack),
            (&mut self.retrans_syn, retrans_syn),
            (&mut self.retrans_synack, retrans_synack),
            (&mut self.l7_request, l7_request),
            (&mut self.l7_response, l7_response),
            (&mut self.l7_client_error, l7_client_error),
            (&mut self.l7_server_error, l7_server_error),
            (&mut self.l7_timeout, l7_timeout),
        ];
        for (total, part) in counts {
            *total = total.saturating_add(*part);
        }
    }
}
