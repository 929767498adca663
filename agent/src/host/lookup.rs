//! The interface through which aggregation attributes a flow to processes and resolves NAT.

use std::net::IpAddr;

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxHashMap;

use crate::endpoints::FlowEndpoints;

/// What the host knows about a flow's endpoints.
pub trait HostInfo {
    fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint;
    /// The PIDs of client and server; 0 if unknown or on another host.
    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32);
    /// Whether the process is part of MetaFlow, whose traffic is not reported.
    fn is_own(&self, _pid: u32) -> bool {
        false
    }
    /// Whether the host may currently be applying NAT.
    fn translates(&self) -> bool {
        false
    }
    /// A connection's endpoints as each socket sees them; `None` if the host does not translate them.
    fn translation(&self, _endpoints: &FlowEndpoints) -> Option<Translation> {
        None
    }
    /// The pods that have a sidecar proxy; `None` if there are none.
    fn sidecar_pods(&self) -> Option<&SidecarPods> {
        None
    }
}

/// The pods that have a sidecar proxy, each identified by its network namespace.
#[derive(Debug, Default)]
pub struct SidecarPods {
    pub by_proxy_pid: FxHashMap<u32, u64>,
    pub by_address: FxHashMap<IpAddr, u64>,
}

/// For captures from another host, where nothing is known about the endpoints.
#[derive(Debug, Default, Clone, Copy)]
pub struct UnknownHost;

impl HostInfo for UnknownHost {
    fn observation_point(&self, _endpoints: &FlowEndpoints) -> ObservationPoint {
        ObservationPoint::Rest
    }
    fn pids(&self, _endpoints: &FlowEndpoints) -> (u32, u32) {
        (0, 0)
    }
}

/// The endpoints of a translated connection, as each side's socket sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Translation {
    pub at_client: FlowEndpoints,
    pub at_server: FlowEndpoints,
}
