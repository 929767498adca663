//! Decodes network frames into the addresses, ports, flags and payload of TCP and UDP packets.
//!
//! Decoding works on the captured part of a frame, which may be shorter than the frame on the wire, and keeps
//! both lengths. A frame that is not a TCP or UDP packet yields a [`Skip`] with the reason; [`Skips`] counts
//! these.
//!
//! A packet in a [`Tunnel`] is decapsulated. Fragmented datagrams are not reassembled: [`Fragments`] gives
//! later fragments the ports of the first.

mod fragments;
mod link;
mod network;
mod skip;
mod transport;
pub(super) mod tunnel;

#[cfg(test)]
mod tests;

use std::net::IpAddr;

use link::Link;
use network::Datagram;
use transport::Decoded;

pub use fragments::Fragments;
pub use link::LinkType;
pub use skip::{Skip, Skips};
pub use transport::{Tcp, TcpOptions, Transport, flags};
pub use tunnel::Tunnel;

/// Maximum packet timestamp: the year 2200 in microseconds. Later timestamps are clamped to it so that time
/// arithmetic cannot overflow.
pub const TIMESTAMP_MAX: u64 = 7_258_118_400_000_000;

/// One frame as delivered by a packet source.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// Unix time in microseconds.
    pub timestamp: u64,
    pub interface_index: u32,
    pub link: LinkType,
    /// Whether the host sent the frame on this interface; false if that is unknown.
    pub is_outgoing: bool,
    /// VLAN ID that the kernel stripped from the frame, or 0 if none.
    pub vlan: u16,
    /// Captured bytes.
    pub data: &'a [u8],
    /// Bytes on the wire.
    pub wire_length: u32,
}

/// A TCP or UDP packet.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    /// Unix time in microseconds.
    pub timestamp: u64,
    pub interface_index: u32,
    /// If set, all other fields but `wire_length` describe the packet inside the tunnel.
    pub tunnel: Option<Tunnel>,
    /// Outermost VLAN ID, or 0 if none.
    pub vlan: u16,
    /// 0 if the link layer has no addresses.
    pub source_mac: u64,
    pub destination_mac: u64,
    pub source: IpAddr,
    pub destination: IpAddr,
    pub transport: Transport,
    /// Captured part of the transport payload.
    pub payload: &'a [u8],
    /// Length of the payload on the wire.
    pub payload_length: u32,
    /// Length of the whole frame on the wire.
    pub wire_length: u32,
}

/// Decodes one frame. Non-initial fragments are rejected because they have no ports.
#[inline]
pub fn decode<'a>(frame: &Frame<'a>) -> Result<Packet<'a>, Skip> {
    let (link, network, tunnel) = headers(frame)?;
    if network.fragment.is_some_and(|fragment| fragment.offset > 0) {
        return Err(Skip::LaterFragment);
    }
    let transport = transport::decode(&network)?;
    Ok(packet(frame, &link, &network, tunnel, &transport))
}

/// The source and destination of a frame's outermost IP header, and its hop limit.
pub fn addresses(frame: &Frame<'_>) -> Option<(IpAddr, IpAddr, u8)> {
    let (link, Datagram { source, destination, .. }) = outer_headers(frame).ok()?;
    Some((source, destination, *link.payload.get(if source.is_ipv4() { 8 } else { 7 })?))
}

/// The innermost headers, and the tunnel that they are in.
#[inline]
fn headers<'a>(frame: &Frame<'a>) -> Result<(Link<'a>, Datagram<'a>, Option<Tunnel>), Skip> {
    let (mut link, mut network) = outer_headers(frame)?;
    let tunnel = tunnel::decapsulate(&mut link, &mut network);
    Ok((link, network, tunnel))
}

#[inline]
fn outer_headers<'a>(frame: &Frame<'a>) -> Result<(Link<'a>, Datagram<'a>), Skip> {
    let link = link::decode(frame.link, frame.data)?;
    let network_wire = frame.wire_length.max(captured(frame.data)).saturating_sub(link.header_length);
    let network = network::decode(link.network, link.payload, network_wire)?;
    Ok((link, network))
}

#[inline]
fn packet<'a>(
    frame: &Frame<'a>,
    link: &Link<'a>,
    network: &Datagram<'a>,
    tunnel: Option<Tunnel>,
    transport: &Decoded<'a>,
) -> Packet<'a> {
    Packet {
        timestamp: frame.timestamp.min(TIMESTAMP_MAX),
        interface_index: frame.interface_index,
        tunnel,
        vlan: if frame.vlan == 0 || tunnel.is_some() { link.vlan } else { frame.vlan },
        source_mac: link.source_mac,
        destination_mac: link.destination_mac,
        source: network.source,
        destination: network.destination,
        transport: transport.header,
        payload: transport.payload,
        payload_length: transport.payload_length,
        wire_length: frame
            .wire_length
            .max(captured(frame.data))
            .max(link.header_length.saturating_add(network.length)),
    }
}

/// Captured length. A capture never reaches 4 GiB, so `u32` suffices.
fn captured(data: &[u8]) -> u32 {
    u32::try_from(data.len()).unwrap_or(u32::MAX)
}

/// Reads a big-endian number at an offset, or returns `None` if the capture is too short.
#[inline]
fn read_u16(data: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(data.get(at..)?.first_chunk().copied()?))
}

#[inline]
fn read_u32(data: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(data.get(at..)?.first_chunk().copied()?))
}
