//! Verdicts: per-socket instructions that let the kernel skip copying or reporting data.

use metaflow_protocols::Transport;
use metaflow_schema::enums::L7Protocol;

use crate::ebpf::events::SocketEndpoints;

/// Verdicts that have not been sent to the kernel yet.
pub type Verdicts = Vec<(VerdictTarget, SocketVerdict)>;

/// The socket that a verdict applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerdictTarget {
    pub socket: u64,
    /// See [`bpf_abi::SocketPolicy::identity`]. The socket ID may be a kernel address, which the next socket
    /// reuses: before the verdict arrives, or at any time if the close is not reported (UDP, Unix).
    pub identity: u32,
}

impl VerdictTarget {
    /// Identifies a socket by its ports. Unix sockets have none, so they match any socket with this ID.
    pub(super) fn new(socket: u64, endpoints: &SocketEndpoints) -> Self {
        let remote_port = if endpoints.transport == Transport::Tcp { endpoints.remote.port() } else { 0 };
        Self { socket, identity: u32::from(endpoints.local.port()) << 16 | u32::from(remote_port) }
    }
}

/// How the kernel handles a socket's data from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketVerdict {
    /// Copy only the first bytes of each transfer, which identify a TLS record.
    NoPayload,
    /// Do not copy payload before these TCP sequence numbers. Used to skip the rest of a long body.
    Skip { sent: Option<u32>, received: Option<u32> },
    /// Report nothing.
    Ignore,
    /// Report a sample of the requests and count the rest. `is_client` means that this side sends the
    /// requests. `is_pair` means that both sides are on this host, so the
    /// server counts responses and their durations and the client counts errors.
    Sample { protocol: L7Protocol, is_client: bool, is_pair: bool },
    /// Stop sampling.
    ReportAll,
    /// The socket is gone: drop its verdict.
    Clear,
}
