//! Counters for socket data that could not be used.

/// Cumulative counts of socket data that could not be used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Events from sockets beyond the tracking limit.
    pub excess: u64,
    /// Plaintext whose socket was not found, and the last bytes of reset connections.
    pub unattributed: u64,
    /// Transfers preceded by missed bytes.
    pub gaps: u64,
    /// TLS connections whose plaintext no probe reported.
    pub unseen_tls: u64,
    /// Sockets shed because the agent exceeded its limits.
    pub shed: u64,
}
