//! Gives a datagram's later fragments the ports of the first, so that they count toward its flow.

use std::net::IpAddr;

use super::transport::{self, Decoded, Transport, flags};
use super::{Frame, Packet, Skip, Tunnel, headers, packet};

/// Maximum number of tracked datagrams. Fragments arrive back to back, so few datagrams are incomplete at a
/// time.
const DATAGRAMS_MAX: usize = 256;

/// Decodes frames like [`decode`](super::decode), including non-initial fragments.
pub struct Fragments {
    /// First fragments, indexed by a hash of their ID and interface.
    firsts: Vec<Option<FirstFragment>>,
}

#[derive(Debug, Clone, Copy)]
struct FirstFragment {
    id: u32,
    interface_index: u32,
    tunnel: Option<Tunnel>,
    source: IpAddr,
    destination: IpAddr,
    transport: Transport,
    /// Bytes in the datagram before the transport payload.
    header_length: u32,
}

impl Default for Fragments {
    fn default() -> Self {
        Self { firsts: vec![None; 2 * DATAGRAMS_MAX] }
    }
}

impl Fragments {
    #[inline]
    pub fn decode<'a>(&mut self, frame: &Frame<'a>) -> Result<Packet<'a>, Skip> {
        let (link, network, tunnel) = headers(frame)?;
        let Some(fragment) = network.fragment else {
            return Ok(packet(frame, &link, &network, tunnel, &transport::decode(&network)?));
        };
        let interface_index = frame.interface_index;
        // Tunneled fragments have their own slots, so that they cannot displace the host's.
        let slot = fragment.id.wrapping_add(interface_index.wrapping_mul(31)) as usize % DATAGRAMS_MAX
            + usize::from(tunnel.is_some()) * DATAGRAMS_MAX;
        if fragment.offset == 0 {
            let decoded = transport::decode(&network)?;
            self.firsts[slot] = Some(FirstFragment {
                id: fragment.id,
                interface_index,
                tunnel,
                source: network.source,
                destination: network.destination,
                transport: decoded.header,
                header_length: network.payload_length.saturating_sub(decoded.payload_length),
            });
            return Ok(packet(frame, &link, &network, tunnel, &decoded));
        }
        let is_same = |first: &FirstFragment| {
            (first.id, first.interface_index, first.source, first.destination, first.transport.number())
                == (fragment.id, interface_index, network.source, network.destination, network.protocol)
                && first.tunnel == tunnel
        };
        let first = self.firsts[slot].filter(is_same).ok_or(Skip::LaterFragment)?;
        let decoded = match first.transport {
            // The first fragment already accounted for the entire payload.
            Transport::Udp { .. } => Decoded { header: first.transport, payload: &[], payload_length: 0 },
            Transport::Tcp(tcp) => Decoded {
                header: Transport::Tcp(transport::Tcp {
                    seq: tcp.seq.wrapping_add(fragment.offset.saturating_sub(first.header_length)),
                    flags: tcp.flags & (flags::ACK | flags::PSH),
                    ..tcp
                }),
                payload: network.payload,
                payload_length: network.payload_length,
            },
        };
        Ok(packet(frame, &link, &network, tunnel, &decoded))
    }
}
