//! Counts each connection once in a host's metrics, although its packets may cross several interfaces: a
//! container's, a bridge and the host's own. A host that forwards a connection may also see it twice on one
//! interface, with different addresses. Connections in different tunnels are distinct, and so are those with
//! different initial sequence numbers, as in two networks that use the same addresses.

use rustc_hash::FxHashMap;

use super::Connection;
use crate::aggregate::eviction;
use crate::network::flow::FlowInfo;
use crate::network::packet::Tunnel;

/// How long an idle connection's interface is remembered.
const IDLE_TTL_US: u64 = 60_000_000;
const PURGE_INTERVAL_US: u64 = 5_000_000;
/// Maximum connections tracked. Beyond this, those that have been idle the longest are forgotten.
const CONNECTIONS_MAX: usize = 100_000;

/// An interface index, and whether the addresses are post-NAT.
type CapturePoint = (u32, bool);

/// Tracks the capture point at which each connection's packets count.
#[derive(Debug, Default)]
pub(in crate::aggregate) struct Interfaces {
    /// By connection, tunnel fingerprint (0 outside of tunnels) and initial sequence number. That is 0 for
    /// the first connection with its endpoints, because a capture point may have missed the SYN.
    first: FxHashMap<(Connection, u32, u32), Counted>,
    purged: u64,
}

#[derive(Debug)]
struct Counted {
    point: CapturePoint,
    syn_seq: u32,
    used: u64,
}

impl Interfaces {
    /// Whether a flow's packets count. The first capture point to see both directions of the connection wins;
    /// a bridge may see only one, because the other bypasses it.
    pub(in crate::aggregate) fn counts(&mut self, flow: &FlowInfo, is_bidirectional: bool, now: u64) -> bool {
        if flow.is_tunnel_copy {
            return false;
        }
        let tunnel = flow.tunnel.as_ref().map_or(0, Tunnel::fingerprint);
        let mut key = (Connection::new(&flow.endpoints), tunnel, 0);
        let point = (flow.interface_index, flow.is_post_nat);
        while let Some(counted) = self.first.get_mut(&key) {
            let is_other = counted.syn_seq != flow.syn_seq && counted.syn_seq != 0 && flow.syn_seq != 0;
            // Later connections are found through the first one, so they keep it, too.
            if is_other || counted.point == point {
                counted.used = now;
            }
            if !is_other {
                return counted.point == point;
            }
            key.2 = flow.syn_seq;
        }
        if is_bidirectional {
            eviction::make_room(&mut self.first, CONNECTIONS_MAX, |counted| counted.used);
            self.first.insert(key, Counted { point, syn_seq: flow.syn_seq, used: now });
        }
        true
    }

    pub(in crate::aggregate) fn purge(&mut self, now: u64) {
        if now >= self.purged.saturating_add(PURGE_INTERVAL_US) {
            self.purged = now;
            eviction::retain(&mut self.first, |_, counted| now.saturating_sub(counted.used) < IDLE_TTL_US);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::FlowEndpoints;

    #[test]
    fn a_connection_counts_at_one_interface_as_long_as_it_is_seen_there() {
        let flow = |interface_index, client_port| FlowInfo {
            endpoints: FlowEndpoints {
                client_ip: [10, 0, 0, 1].into(),
                server_ip: [10, 0, 0, 2].into(),
                client_port,
                server_port: 80,
                ip_protocol: 6,
            },
            flow_id: 0,
            interface_index,
            client_mac: 0,
            server_mac: 0,
            vlan: 0,
            first_seen: 0,
            syn_seq: 0,
            is_post_nat: false,
            tunnel: None,
            is_tunnel_copy: false,
        };
        let mut interfaces = Interfaces::default();
        let mut counts = |interface, port, now| {
            interfaces.purge(now);
            interfaces.counts(&flow(interface, port), true, now)
        };
        assert!(counts(3, 40_000, 0));
        assert!(!counts(4, 40_000, 1));
        assert!(counts(4, 40_001, 1), "another connection");
        assert!(counts(3, 40_000, IDLE_TTL_US));
        assert!(!counts(4, 40_000, IDLE_TTL_US + 1));
        assert!(counts(4, 40_000, 3 * IDLE_TTL_US), "it is no longer seen there");
        let mut interfaces = Interfaces::default();
        assert!(interfaces.counts(&flow(3, 40_000), false, 0), "no other interface sees more");
        assert!(interfaces.counts(&flow(4, 40_000), true, 0));
        assert!(!interfaces.counts(&flow(3, 40_000), false, 0));
        let translated = FlowInfo { is_post_nat: true, ..flow(4, 40_000) };
        assert!(!interfaces.counts(&translated, true, 0), "the same packets at the same interface");
        let mut interfaces = Interfaces::default();
        for (interface, syn_seq, expected) in
            [(3, 7, true), (4, 7, false), (4, 0, false), (5, 8, true), (3, 8, false), (3, 7, true)]
        {
            let flow = FlowInfo { syn_seq, ..flow(interface, 40_000) };
            assert_eq!(interfaces.counts(&flow, true, 0), expected, "SYN {syn_seq} at {interface}");
        }
    }
}
