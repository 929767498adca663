//! Decides whether tunneled traffic is this host's, and whether it counts.
//!
//! If a tunnel ends here, the host decapsulates its packets, and they are captured again on the tunnel device
//! or a container's interface. Only those count, so a forged packet that the host discards changes no metric.
//! If a tunnel only passes through, its inner addresses belong to another network, even if the host has them
//! too.

use metaflow_schema::enums::ObservationPoint;

use crate::config::CountTunnels;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::HostInfo;
use crate::network::flow::FlowInfo;

/// Sets a flow's `is_tunnel_copy`. Returns whether it is in a tunnel between other machines.
pub(in crate::aggregate) fn classify(
    flow: &mut FlowInfo,
    counted: CountTunnels,
    host: &dyn HostInfo,
) -> bool {
    let Some(tunnel) = flow.tunnel else { return false };
    let outer = FlowEndpoints { client_ip: tunnel.source, server_ip: tunnel.destination, ..flow.endpoints };
    let is_transit = host.observation_point(&outer) == ObservationPoint::Rest
        && !tunnel.source.is_multicast()
        && !tunnel.destination.is_multicast();
    flow.is_tunnel_copy = match counted {
        CountTunnels::None => true,
        CountTunnels::Transit => !is_transit,
        CountTunnels::All => false,
    };
    is_transit
}
