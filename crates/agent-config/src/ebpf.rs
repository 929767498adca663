//! The `[ebpf]` section: visibility into processes and their sockets.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use super::Size;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ebpf {
    pub enabled: Enabled,
    /// Capture the plaintext of TLS connections (OpenSSL, BoringSSL, GnuTLS, Go, rustls and others).
    pub tls: bool,
    /// Maximum number of bytes copied per send or receive call. For long responses such as web pages, only
    /// the beginning is copied if that is enough.
    pub payload_max: Size,
    /// Size of the ring buffer between the kernel and the agent. Must be a power of two.
    pub ring: Size,
    /// Maximum number of sockets tracked at a time. Each takes about 2 KB.
    pub sockets_max: usize,
    /// Only observe traffic from or to these ports. If empty, all ports except `capture.excluded_ports`.
    pub only_ports: Vec<u16>,
    /// Only observe processes with these names. If empty, all processes.
    pub only_processes: Vec<String>,
    /// Ignore processes with these names, and do not attach probes to their binaries.
    pub excluded_processes: Vec<String>,
    /// Load the Java agent into the JVMs with these process names.
    pub java_agent: Vec<String>,
    /// Load the Node.js agent into the processes with these names.
    pub nodejs_agent: Vec<String>,
}

/// Whether eBPF is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Enabled {
    /// Use the features that the host supports and log the missing ones. Packets are captured either way.
    Auto,
    /// Refuse to start if eBPF is unavailable.
    Required,
    Off,
}

impl Default for Ebpf {
    fn default() -> Self {
        Self {
            enabled: Enabled::Auto,
            tls: true,
            payload_max: Size(256 << 10),
            ring: Size(8 << 20),
            sockets_max: 65_536,
            only_ports: Vec::new(),
            only_processes: Vec::new(),
            excluded_processes: Vec::new(),
            java_agent: Vec::new(),
            nodejs_agent: Vec::new(),
        }
    }
}

impl Ebpf {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let ring = self.ring.0;
        ensure!(
            ring.is_power_of_two() && (64 << 10..=1 << 30).contains(&ring),
            "ebpf.ring must be a power of two between 64 KiB and 1 GiB"
        );
        ensure!(
            (64..=256 << 10).contains(&self.payload_max.0),
            "ebpf.payload_max must be between 64 bytes and 256 KiB"
        );
        ensure!(self.sockets_max > 0, "ebpf.sockets_max must be greater than 0");
        Ok(())
    }
}
