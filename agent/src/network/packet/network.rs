//! IPv4 and IPv6 headers, with options and extension headers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::link::Network;
use super::{Skip, read_u16, read_u32};

/// Maximum number of extension headers to follow. Real packets have at most three or four.
const EXTENSIONS_MAX: usize = 8;

pub(super) struct Datagram<'a> {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    /// IANA protocol number.
    pub(super) protocol: u8,
    /// Captured bytes after the IP headers, without link-layer padding.
    pub(super) payload: &'a [u8],
    /// Length of the payload on the wire.
    pub(super) payload_length: u32,
    /// Length including the IP headers. The only source of the length if the frame was truncated without
    /// recording it.
    pub(super) length: u32,
    /// Set if this is a fragment of a larger datagram.
    pub(super) fragment: Option<Fragment>,
}

/// Position of a fragment within its datagram.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fragment {
    /// Shared by all fragments of a datagram.
    pub(super) id: u32,
    /// Offset of this fragment in the datagram's payload.
    pub(super) offset: u32,
}

/// `wire` is the number of bytes from the IP header to the end of the frame on the wire.
#[inline]
pub(super) fn decode(network: Network, data: &[u8], wire: u32) -> Result<Datagram<'_>, Skip> {
    match network {
        Network::Ipv4 => ipv4(data, wire),
        Network::Ipv6 => ipv6(data, wire),
    }
}

#[inline]
fn ipv4(data: &[u8], wire: u32) -> Result<Datagram<'_>, Skip> {
    let head: &[u8; 20] = data.first_chunk().ok_or(Skip::TruncatedNetwork)?;
    let header = usize::from(head[0] & 0x0f) * 4;
    if head[0] >> 4 != 4 || header < 20 {
        return Err(Skip::BadNetwork);
    }
    // Segmentation offload produces packets over 64 KiB, which have length 0 in the header.
    let total = match u32::from(u16::from_be_bytes([head[2], head[3]])) {
        0 => wire,
        stated => stated,
    };
    if total < header as u32 {
        return Err(Skip::BadNetwork);
    }
    if data.len() < header {
        return Err(Skip::TruncatedNetwork);
    }
    // The upper bits are flags, including "more fragments".
    let fragment_field = u16::from_be_bytes([head[6], head[7]]);
    let fragment = (fragment_field & 0x3fff != 0).then(|| Fragment {
        id: u32::from(u16::from_be_bytes([head[4], head[5]])),
        offset: u32::from(fragment_field & 0x1fff) * 8,
    });
    let end = data.len().min(total as usize);
    Ok(Datagram {
        source: IpAddr::V4(Ipv4Addr::new(head[12], head[13], head[14], head[15])),
        destination: IpAddr::V4(Ipv4Addr::new(head[16], head[17], head[18], head[19])),
        protocol: head[9],
        payload: &data[header..end],
        payload_length: total - header as u32,
        length: total,
        fragment,
    })
}

fn ipv6(data: &[u8], wire: u32) -> Result<Datagram<'_>, Skip> {
    let head: &[u8; 40] = data.first_chunk().ok_or(Skip::TruncatedNetwork)?;
    if head[0] >> 4 != 6 {
        return Err(Skip::BadNetwork);
    }
    // Jumbograms have length 0 in the header.
    let total = match u32::from(u16::from_be_bytes([head[4], head[5]])) {
        0 => wire,
        stated => stated + 40,
    };
    if total < 40 {
        return Err(Skip::BadNetwork);
    }
    let data = &data[..data.len().min(total as usize)];
    let (protocol, header, fragment) = skip_extension_headers(data, head[6])?;
    if header as u32 > total {
        return Err(Skip::BadNetwork);
    }
    Ok(Datagram {
        source: address(&head[8..]),
        destination: address(&head[24..]),
        protocol,
        payload: data.get(header..).ok_or(Skip::TruncatedNetwork)?,
        payload_length: total - header as u32,
        length: total,
        fragment,
    })
}

/// Skips extension headers. Returns the transport protocol number, the offset of its header, and the fragment
/// position. Non-initial fragments have no transport header at that offset.
fn skip_extension_headers(data: &[u8], mut next: u8) -> Result<(u8, usize, Option<Fragment>), Skip> {
    let mut at = 40;
    let mut fragment = None;
    for _ in 0..EXTENSIONS_MAX {
        let length = match next {
            // Hop by hop, routing, destination options, mobility.
            0 | 43 | 60 | 135 => {
                let units = data.get(at + 1).ok_or(Skip::TruncatedNetwork)?;
                (usize::from(*units) + 1) * 8
            }
            44 => {
                let fragment_field = read_u16(data, at + 2).ok_or(Skip::TruncatedNetwork)?;
                let id = read_u32(data, at + 4).ok_or(Skip::TruncatedNetwork)?;
                if fragment_field & 0xfff9 != 0 {
                    fragment = Some(Fragment { id, offset: u32::from(fragment_field & 0xfff8) });
                }
                if fragment_field & 0xfff8 != 0 {
                    let transport = *data.get(at).ok_or(Skip::TruncatedNetwork)?;
                    return Ok((transport, at + 8, fragment));
                }
                8
            }
            // Authentication header: its length is in units of 4 bytes.
            51 => {
                let units = data.get(at + 1).ok_or(Skip::TruncatedNetwork)?;
                (usize::from(*units) + 2) * 4
            }
            transport => return Ok((transport, at, fragment)),
        };
        next = *data.get(at).ok_or(Skip::TruncatedNetwork)?;
        at += length;
    }
    Err(Skip::BadNetwork)
}

fn address(bytes: &[u8]) -> IpAddr {
    IpAddr::V6(bytes.first_chunk().map_or(Ipv6Addr::UNSPECIFIED, |octets: &[u8; 16]| Ipv6Addr::from(*octets)))
}
