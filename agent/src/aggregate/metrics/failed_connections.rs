//! Recognizes the connection attempts that were refused or got no response, once each.

use metaflow_schema::enums::CloseType;
use rustc_hash::FxHashMap;

use crate::aggregate::eviction;
use crate::endpoints::FlowEndpoints;
use crate::network::flow::FlowReport;
use crate::network::packet::flags::SYN;

/// Linux retransmits a SYN for about a minute, at last with pauses that end its flow.
const ATTEMPT_TTL_US: u64 = 130_000_000;
/// Maximum attempts remembered, which take about 2 MB.
const ATTEMPTS_MAX: usize = 16_384;

/// An attempt has a flow on each interface that it crosses, and another after each long pause.
#[derive(Debug, Default)]
pub(in crate::aggregate) struct FailedConnections {
    /// When each was counted, by its endpoints and the sequence number of its SYN.
    counted: FxHashMap<(FlowEndpoints, u32), u64>,
}

impl FailedConnections {
    /// Whether this is the first report of a failed attempt.
    pub(in crate::aggregate) fn is_new(&mut self, report: &FlowReport, now: u64) -> bool {
        use CloseType::{ClientSynRepeat, ServerReset};
        let FlowReport { close_type, total_tx, total_rx, .. } = report;
        let is_unaccepted =
            total_tx.tcp_flags & SYN != 0 && total_rx.tcp_flags & SYN == 0 && total_rx.l4_bytes == 0;
        if !is_unaccepted || !matches!(close_type, ClientSynRepeat | ServerReset) {
            return false;
        }
        eviction::make_room(&mut self.counted, ATTEMPTS_MAX, |counted| *counted);
        let earlier = self.counted.insert((report.info.endpoints, report.info.syn_seq), now);
        earlier.is_none_or(|counted| now.saturating_sub(counted) > ATTEMPT_TTL_US)
    }
}
