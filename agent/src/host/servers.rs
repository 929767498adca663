//! The servers whose traffic the agent observes. Aggregation finds them, and the inventory reports them.

use std::net::{IpAddr, SocketAddr};

/// The PID that stands for multiple processes.
pub const MULTIPLE_PIDS: u32 = u32::MAX;

/// A server's address as its clients use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Server {
    pub ip: IpAddr,
    pub port: u16,
    pub ip_protocol: u8,
}

/// What the agent observes of a server's traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerObservation {
    /// The local process that calls the server; 0 if unknown, or [`MULTIPLE_PIDS`] if there are several.
    pub client_pid: u32,
    /// The backend that this host forwards the server's connections to, if any.
    pub forwarded_to: Option<SocketAddr>,
    /// The addresses that clients use instead, which this host forwards to the server.
    pub dnat_addresses: Vec<Server>,
}
