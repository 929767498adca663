//! Connection endpoints, the vocabulary shared by the host inventory, packet capture and eBPF.

mod server_ports;

use std::net::{IpAddr, SocketAddr};

pub use self::server_ports::ServerPorts;

/// The endpoints of a flow. The server is the side that accepted the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlowEndpoints {
    pub client_ip: IpAddr,
    pub server_ip: IpAddr,
    pub client_port: u16,
    pub server_port: u16,
    /// IANA protocol number.
    pub ip_protocol: u8,
}

/// Whether both endpoints are on this host, so that packets go over loopback.
pub(crate) fn is_local(local: &SocketAddr, remote: &SocketAddr) -> bool {
    local.ip() == remote.ip() || (local.ip().is_loopback() && remote.ip().is_loopback())
}
