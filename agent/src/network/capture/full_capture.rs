//! Selects the ports whose packets are captured in full. All other packets are truncated, because copying
//! files and web pages would cost more than everything else.
//!
//! Packets get long when the NIC or the kernel coalesces them: a server sees a client's 40 KB write as a
//! single packet.

use metaflow_schema::enums::L7Protocol;

/// Maximum ports per direction, since the packet filter compares them one by one.
const PORTS_MAX: usize = 32;

/// The ports, by direction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FullCapturePorts {
    /// The server ports whose requests are captured in full, and those whose responses are.
    pub(super) to: Vec<u16>,
    pub(super) from: Vec<u16>,
}

impl FullCapturePorts {
    /// Starts with the pinned ports and those of the protocols that suffer most from truncation.
    pub(super) fn with_well_known_ports() -> Self {
        let mut all = Self::default();
        for (protocol, port) in metaflow_protocols::fully_captured_ports() {
            all.add_server(port, protocol);
        }
        all
    }

    /// Records that the server on this port uses the protocol. Returns whether anything changed.
    pub(super) fn add_server(&mut self, port: u16, protocol: L7Protocol) -> bool {
        let mut is_new = add(&mut self.to, port);
        if !metaflow_protocols::skips_response_bodies(protocol) {
            is_new |= add(&mut self.from, port);
        }
        is_new
    }
}

fn add(ports: &mut Vec<u16>, port: u16) -> bool {
    let is_new = ports.len() < PORTS_MAX && !ports.contains(&port);
    if is_new {
        ports.push(port);
    }
    is_new
}
