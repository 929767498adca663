//! Flow table output: a flow's metadata and its activity in an interval.
//!
//! The other `flow` modules compute the values, and `aggregate` sends them.

use metaflow_protocols::BoxedRequestRecord;
use metaflow_schema::enums::{CloseType, L7Protocol};

use crate::endpoints::FlowEndpoints;
use crate::network::packet::Tunnel;

/// Flow metadata that does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowInfo {
    pub endpoints: FlowEndpoints,
    /// Unique since the agent started.
    pub flow_id: u64,
    pub interface_index: u32,
    pub client_mac: u64,
    pub server_mac: u64,
    /// 0 if there is no VLAN tag.
    pub vlan: u16,
    /// Time of the first packet (Unix time in microseconds).
    pub first_seen: u64,
    /// Sequence number of the SYN; 0 if it was not seen.
    pub syn_seq: u32,
    /// Whether the packets have passed through the host's NAT. The same packets are also captured before NAT.
    pub is_post_nat: bool,
    /// The tunnel that the packets were in, oriented from client to server.
    pub tunnel: Option<Tunnel>,
    /// Whether the traffic in that tunnel does not count, normally because it is also captured without it.
    pub is_tunnel_copy: bool,
}

/// Sum, count and maximum of latency samples, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatencyStats {
    pub sum: u64,
    pub count: u32,
    pub max: u32,
}

/// A uniform sample of a flow's latencies in one second. A histogram per flow would take too much memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatencySample {
    /// Histogram buckets, of which the first `seen` are set.
    pub(super) buckets: [u8; 16],
    pub(super) seen: u32,
}

/// Counters for one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub packets: u64,
    /// Bytes on the wire, link header included.
    pub bytes: u64,
    /// Transport payload bytes.
    pub l4_bytes: u64,
    /// Retransmitted data, SYN, SYN-ACK or FIN packets.
    pub retransmissions: u32,
    pub zero_windows: u32,
    pub out_of_order: u32,
    /// OR of the TCP flag bytes.
    pub tcp_flags: u8,
}

/// A flow's activity in an interval. `tx` is client to server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Activity {
    pub tx: Traffic,
    pub rx: Traffic,
    /// Duration of the TCP handshake, from the SYN to the ACK of the SYN-ACK. It is the sum of the client's
    /// part (SYN-ACK to ACK) and the server's part (SYN to SYN-ACK).
    pub rtt: LatencyStats,
    pub rtt_client: LatencyStats,
    pub rtt_server: LatencyStats,
    /// System response time: from the client's data packet to the server's ACK without data. Not measured if
    /// either was retransmitted.
    pub srt: LatencyStats,
    /// Application response time: last request packet to first response packet (DNS and UDP alike).
    pub art: LatencyStats,
    /// Client idle time: last response packet to the next request packet.
    pub cit: LatencyStats,
    /// Only per-second reports have these, because [`Self::merge`] does not add to them.
    pub srt_sample: LatencySample,
    pub art_sample: LatencySample,
    pub cit_sample: LatencySample,
    pub syn: u32,
    pub synack: u32,
    pub retrans_syn: u32,
    pub retrans_synack: u32,
    pub l7_request: u32,
    pub l7_response: u32,
    pub l7_client_error: u32,
    pub l7_server_error: u32,
    pub l7_timeout: u32,
    pub l7_rrt: LatencyStats,
}

/// Report for one flow and interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowReport {
    pub info: FlowInfo,
    /// Unix time in microseconds. Per-second reports use the bounds of the second; flow log reports use the
    /// times of the first and last packet in the interval.
    pub start_time: u64,
    pub end_time: u64,
    pub activity: Activity,
    /// Traffic since the flow began.
    pub total_tx: Traffic,
    pub total_rx: Traffic,
    pub l7_protocol: L7Protocol,
    pub synack_seq: u32,
    /// Whether the flow began in this interval.
    pub is_new: bool,
    /// How the flow closed in this interval; `ForcedReport` while it is still active.
    pub close_type: CloseType,
}

/// Output of one flow table call. The caller drains it.
#[derive(Debug, Default)]
pub struct Output {
    /// One report per flow and second in which it was active, opened or closed. Feeds the metrics.
    pub seconds: Vec<FlowReport>,
    /// One report per flow when it closes and after each minute in which it was active. Feeds `l4_flow_log`.
    pub logs: Vec<FlowReport>,
    /// Completed requests and their flows.
    pub records: Vec<(FlowInfo, BoxedRequestRecord)>,
}

impl Output {
    pub fn rows(&self) -> usize {
        let Self { seconds, logs, records } = self;
        seconds.len() + logs.len() + records.len()
    }
}
