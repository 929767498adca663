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
    /// Local and remote port of a TCP connection, or 0 for any. The socket ID is a kernel address, which may
    /// have been reused for another connection by the time the verdict arrives.
    pub ports: [u16; 2],
}

impl VerdictTarget {
    pub(super) fn new(socket: u64, ends: &SocketEndpoints) -> Self {
        match ends.transport {
            Transport::Tcp => Self { socket, ports: [ends.local.port(), ends.remote.port()] },
            Transport::Udp | Transport::Unix => Self::any_ports(socket),
        }
    }

    pub(super) fn any_ports(socket: u64) -> Self {
        Self { socket, ports: [0; 2] }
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
