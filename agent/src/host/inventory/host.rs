//! Determines which addresses belong to this host and which process owns a socket. No I/O.

use std::net::{IpAddr, SocketAddr};

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::endpoints::FlowEndpoints;
use crate::host::lookup::{HostInfo, SidecarPods};

/// A socket of a process on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// IANA protocol number.
    pub ip_protocol: u8,
    pub local: SocketAddr,
    /// `None` for listening or unconnected sockets.
    pub remote: Option<SocketAddr>,
    pub pid: u32,
}

/// A snapshot of a host's addresses and sockets.
#[derive(Debug, Default)]
pub struct Host {
    addresses: FxHashSet<IpAddr>,
    connected: FxHashMap<(u8, SocketAddr, SocketAddr), u32>,
    bound: FxHashMap<(u8, u16), Vec<(IpAddr, u32)>>,
    /// Addresses in other network namespaces on this host, such as containers.
    container_addresses: FxHashSet<IpAddr>,
    /// MetaFlow's own processes.
    own: FxHashSet<u32>,
    sidecar_pods: SidecarPods,
}

impl Host {
    pub fn new(
        addresses: impl IntoIterator<Item = IpAddr>,
        sockets: impl IntoIterator<Item = Socket>,
    ) -> Self {
        let mut host = Self { addresses: addresses.into_iter().collect(), ..Self::default() };
        for Socket { ip_protocol, local, remote, pid } in sockets {
            match remote {
                Some(remote) => {
                    host.connected.insert((ip_protocol, local, remote), pid);
                }
                None => host.bound.entry((ip_protocol, local.port())).or_default().push((local.ip(), pid)),
            }
        }
        host
    }

    /// Sets MetaFlow's own processes.
    #[must_use]
    pub fn with_own(mut self, pids: impl IntoIterator<Item = u32>) -> Self {
        self.own = pids.into_iter().collect();
        self
    }

    /// Sets the container addresses.
    #[must_use]
    pub fn with_container_addresses(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.container_addresses = addresses.into_iter().collect();
        self
    }

    #[must_use]
    pub fn with_sidecar_pods(self, sidecar_pods: SidecarPods) -> Self {
        Self { sidecar_pods, ..self }
    }

    pub fn is_local(&self, address: IpAddr) -> bool {
        address.is_loopback()
            || self.addresses.contains(&address)
            || self.container_addresses.contains(&address)
    }

    /// The process on one side of a flow.
    fn pid(&self, ip_protocol: u8, local: SocketAddr, remote: SocketAddr) -> u32 {
        if !self.is_local(local.ip()) {
            return 0;
        }
        if let Some(pid) = self.connected.get(&(ip_protocol, local, remote)) {
            return *pid;
        }
        let Some(bound) = self.bound.get(&(ip_protocol, local.port())) else { return 0 };
        // Prefer a socket bound to this address over a wildcard one, which only covers the host's own
        // addresses.
        let is_own = !self.container_addresses.contains(&local.ip());
        bound
            .iter()
            .find(|(ip, _)| *ip == local.ip())
            .or_else(|| bound.iter().find(|(ip, _)| is_own && ip.is_unspecified()))
            .map_or(0, |(_, pid)| *pid)
    }
}

impl HostInfo for Host {
    fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint {
        match (self.is_local(endpoints.client_ip), self.is_local(endpoints.server_ip)) {
            (true, true) => ObservationPoint::Local,
            (true, false) => ObservationPoint::Client,
            (false, true) => ObservationPoint::Server,
            (false, false) => ObservationPoint::Rest,
        }
    }

    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
        let client = SocketAddr::new(endpoints.client_ip, endpoints.client_port);
        let server = SocketAddr::new(endpoints.server_ip, endpoints.server_port);
        (self.pid(endpoints.ip_protocol, client, server), self.pid(endpoints.ip_protocol, server, client))
    }

    fn is_own(&self, pid: u32) -> bool {
        self.own.contains(&pid)
    }

    fn sidecar_pods(&self) -> Option<&SidecarPods> {
        Some(&self.sidecar_pods).filter(|pods| !pods.by_proxy_pid.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket(local: &str, remote: Option<&str>, pid: u32) -> Socket {
        let remote = remote.map(|remote| remote.parse().unwrap());
        Socket { ip_protocol: 6, local: local.parse().unwrap(), remote, pid }
    }

    fn endpoints(client: &str, server: &str) -> FlowEndpoints {
        let (client, server): (SocketAddr, SocketAddr) = (client.parse().unwrap(), server.parse().unwrap());
        FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: 6,
        }
    }

    #[test]
    fn both_sides_are_found_when_both_are_local() {
        let host = Host::new(
            [[10, 0, 0, 1].into()],
            [
                socket("0.0.0.0:80", None, 1),
                socket("10.0.0.1:81", None, 2),
                socket("0.0.0.0:81", None, 3),
                socket("10.0.0.1:5000", Some("10.0.0.9:443"), 4),
                socket("127.0.0.1:6000", Some("127.0.0.1:80"), 5),
                socket("127.0.0.1:80", Some("127.0.0.1:6000"), 6),
            ],
        );
        let check = |client: &str, server: &str, point: ObservationPoint, pids: (u32, u32)| {
            let endpoints = endpoints(client, server);
            assert_eq!(
                (host.observation_point(&endpoints), host.pids(&endpoints)),
                (point, pids),
                "{client} {server}"
            );
        };
        check("10.0.0.9:1", "10.0.0.1:80", ObservationPoint::Server, (0, 1));
        check("10.0.0.9:1", "10.0.0.1:81", ObservationPoint::Server, (0, 2));
        check("10.0.0.1:5000", "10.0.0.9:443", ObservationPoint::Client, (4, 0));
        check("127.0.0.1:6000", "127.0.0.1:80", ObservationPoint::Local, (5, 6));
        check("10.0.0.7:80", "10.0.0.8:81", ObservationPoint::Rest, (0, 0));
        check("10.0.0.7:80", "10.0.0.1:99", ObservationPoint::Server, (0, 0));
    }

    #[test]
    fn container_is_local_but_does_not_match_host_wildcard_listeners() {
        let sockets = [socket("0.0.0.0:80", None, 1), socket("172.17.0.2:81", None, 2)];
        let host =
            Host::new([[10, 0, 0, 1].into()], sockets).with_container_addresses([[172, 17, 0, 2].into()]);
        for (server, pid) in [("172.17.0.2:81", 2), ("172.17.0.2:80", 0), ("10.0.0.1:80", 1)] {
            let endpoints = endpoints("10.0.0.9:1", server);
            assert_eq!(host.observation_point(&endpoints), ObservationPoint::Server, "{server}");
            assert_eq!(host.pids(&endpoints), (0, pid), "{server}");
        }
    }
}
