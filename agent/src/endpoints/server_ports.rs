//! Tells the client of a flow from its server by their ports, when no handshake was observed.

use metaflow_protocols::{Transport, is_server_port};
use rustc_hash::FxHashSet;

/// Only privileged programs can listen below this port.
const WELL_KNOWN_END: u16 = 1024;
/// Start of Linux's ephemeral port range.
const EPHEMERAL_START: u16 = 32_768;

/// The ports that servers were seen on. TCP and UDP number their ports independently.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerPorts(FxHashSet<(u8, u16)>);

impl ServerPorts {
    /// Adds a listening port. `ip_protocol` is the IANA protocol number.
    pub fn insert(&mut self, ip_protocol: u8, port: u16) {
        self.0.insert((ip_protocol, port));
    }

    /// Whether `port` is the client's and `peer` the server's, or `None` if the ports give no hint.
    pub fn is_client(&self, transport: Transport, port: u16, peer: u16) -> Option<bool> {
        let by = |serves: &dyn Fn(u16) -> bool| (serves(port) != serves(peer)).then(|| serves(peer));
        let listens = |port| self.0.contains(&(transport.ip_protocol(), port));
        // A UDP client that has not called `connect` looks just like a server such as WireGuard. Only the
        // first datagram tells them apart.
        let is_ambiguous = |port| transport == Transport::Udp && port >= EPHEMERAL_START && listens(port);
        let is_range_a_hint = !is_ambiguous(port) && !is_ambiguous(peer);
        by(&|port| listens(port) && !is_ambiguous(port))
            .or_else(|| by(&|port| port < WELL_KNOWN_END))
            .or_else(|| by(&|port| is_range_a_hint && port < EPHEMERAL_START))
            .or_else(|| by(&|port| is_server_port(transport, port)))
    }
}

impl FromIterator<(u8, u16)> for ServerPorts {
    fn from_iter<T: IntoIterator<Item = (u8, u16)>>(listeners: T) -> Self {
        Self(listeners.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_udp_client_stays_one_on_a_port_that_a_tcp_server_or_an_earlier_client_had() {
        let servers = ServerPorts::from_iter([(6, 40_000), (17, 40_001), (17, 9_000)]);
        assert_eq!(servers.is_client(Transport::Tcp, 40_000, 8_080), Some(false));
        assert_eq!(servers.is_client(Transport::Udp, 9_000, 8_080), Some(false));
        for port in [40_000, 40_001] {
            assert_eq!(servers.is_client(Transport::Udp, port, 53), Some(true));
        }
        assert_eq!(servers.is_client(Transport::Udp, 12_000, 40_001), None, "it may be behind NAT");
        // MySQL's X protocol.
        assert_eq!(servers.is_client(Transport::Tcp, 33_060, 50_000), Some(false));
        assert_eq!(servers.is_client(Transport::Udp, 33_060, 50_000), None);
    }
}
