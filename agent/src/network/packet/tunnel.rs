//! Decapsulates VXLAN, Geneve, GRE, ERSPAN and IP-in-IP.
//!
//! A packet is in a tunnel only if a valid IP header follows the tunnel's. Anything else, such as ARP in
//! VXLAN or another protocol on the same port, remains the outer packet. Anyone can send such headers, so
//! nothing that is decoded here shows that the host accepted the inner packet.

use std::net::IpAddr;

use metaflow_schema::enums::TunnelType;

use super::link::{self, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Link, LinkType};
use super::network::{self, Datagram};
use super::{read_u16, read_u32, transport};

/// IANA's port, and Linux's default, which Flannel and Cilium use.
pub(crate) const VXLAN_PORTS: [u16; 2] = [4_789, 8_472];
pub(crate) const GENEVE_PORT: u16 = 6_081;
/// IANA protocol numbers.
pub(crate) const IP_IN_IP: [u8; 2] = [4, 41];
pub(crate) const GRE: u8 = 47;
const UDP: u8 = 17;

/// Enough for a mirror of a cloud's overlay that carries a Kubernetes overlay.
const DEPTH_MAX: usize = 3;

const ETHERTYPE_ETHERNET: u16 = 0x6558;
const ETHERTYPE_ERSPAN: u16 = 0x88be;
const ETHERTYPE_ERSPAN_III: u16 = 0x22eb;

/// The outermost tunnel of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Tunnel {
    pub kind: TunnelType,
    /// VNI, GRE key or ERSPAN session ID; 0 if there is none.
    pub id: u32,
    /// The innermost tunnel's ID, which identifies the address space. Equal to `id` unless tunnels are
    /// nested.
    pub inner_id: u32,
    /// The outer addresses.
    pub source: IpAddr,
    pub destination: IpAddr,
}

impl Tunnel {
    /// Identifies the tunnel in both directions. The highest bit is always set.
    pub fn fingerprint(&self) -> u32 {
        let Self { kind, id, inner_id, source, destination } = *self;
        let words = [source.min(destination), source.max(destination)].map(|ip| match ip {
            IpAddr::V4(ip) => [0, ip.to_bits().into()],
            IpAddr::V6(ip) => [(ip.to_bits() >> 64) as u64, ip.to_bits() as u64],
        });
        let ids = [kind as u64, u64::from(id) << 32 | u64::from(inner_id)];
        let hash = ids
            .iter()
            .chain(words.as_flattened())
            .fold(0, |hash: u64, word| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32));
        hash as u32 | 1 << 31
    }

    /// The tunnel that packets in the opposite direction normally use.
    #[must_use]
    pub fn reversed(self) -> Self {
        match self.kind {
            // A mirror sends both directions to its collector.
            TunnelType::Erspan => self,
            _ => Self { source: self.destination, destination: self.source, ..self },
        }
    }
}

struct Header {
    kind: TunnelType,
    id: u32,
    /// Bytes between the outer IP headers and the inner frame.
    length: usize,
    inner: LinkType,
}

/// Replaces the headers with those of the innermost packet, if there is a tunnel.
#[inline]
pub(super) fn decapsulate<'a>(link: &mut Link<'a>, network: &mut Datagram<'a>) -> Option<Tunnel> {
    let mut tunnel: Option<Tunnel> = None;
    for _ in 0..DEPTH_MAX {
        let Some(header) = header(network) else { break };
        let Some(inner) = inner_headers(&header, link, network) else { break };
        let (Header { kind, id, .. }, Datagram { source, destination, .. }) = (header, &*network);
        let outermost = Tunnel { kind, id, inner_id: id, source: *source, destination: *destination };
        tunnel.get_or_insert(outermost).inner_id = id;
        (*link, *network) = inner;
    }
    tunnel
}

fn inner_headers<'a>(
    header: &Header,
    outer_link: &Link<'a>,
    outer: &Datagram<'a>,
) -> Option<(Link<'a>, Datagram<'a>)> {
    if outer.fragment.is_some_and(|fragment| fragment.offset > 0) {
        return None;
    }
    let link = link::decode(header.inner, outer.payload.get(header.length..)?).ok()?;
    let wire = outer.payload_length.checked_sub(header.length as u32 + link.header_length)?;
    let network = network::decode(link.network, link.payload, wire).ok()?;
    // A first fragment stands for the whole packet, and mirrors truncate what exceeds their MTU.
    let may_be_partial = outer.fragment.is_some() || header.kind == TunnelType::Erspan;
    let header_length = outer_link.header_length + (outer.length - wire);
    (network.length <= wire || may_be_partial).then_some((Link { header_length, ..link }, network))
}

#[inline]
fn header(outer: &Datagram<'_>) -> Option<Header> {
    match outer.protocol {
        UDP => {
            let port = read_u16(outer.payload, 2)?;
            let payload = || transport::decode(outer).ok().map(|udp| udp.payload);
            match port {
                GENEVE_PORT => geneve(payload()?),
                _ if VXLAN_PORTS.contains(&port) => vxlan(payload()?),
                _ => None,
            }
        }
        GRE => gre(outer.payload),
        protocol => IP_IN_IP.contains(&protocol).then_some(Header {
            kind: TunnelType::IpInIp,
            id: 0,
            length: 0,
            inner: LinkType::Raw,
        }),
    }
}

fn vxlan(data: &[u8]) -> Option<Header> {
    const HAS_VNI: u8 = 0x08;
    let id = read_u32(data, 4)? >> 8;
    let header = Header { kind: TunnelType::Vxlan, id, length: 8 + 8, inner: LinkType::Ethernet };
    (data.first()? & HAS_VNI != 0).then_some(header)
}

fn geneve(data: &[u8]) -> Option<Header> {
    const VERSION_AND_CONTROL: u16 = 0xc080;
    let first = read_u16(data, 0).filter(|first| first & VERSION_AND_CONTROL == 0)?;
    let (options, inner) = (usize::from(first >> 8) * 4, link_type(read_u16(data, 2)?)?);
    Some(Header { kind: TunnelType::Geneve, id: read_u32(data, 4)? >> 8, length: 8 + 8 + options, inner })
}

fn gre(data: &[u8]) -> Option<Header> {
    const CHECKSUM: u16 = 0x8000;
    const KEY: u16 = 0x2000;
    const SEQUENCE: u16 = 0x1000;
    const ROUTING_AND_VERSION: u16 = 0x4007;
    let flags = read_u16(data, 0).filter(|flags| flags & ROUTING_AND_VERSION == 0)?;
    let bytes = |flag: u16| if flags & flag == 0 { 0 } else { 4 };
    let length = 4 + bytes(CHECKSUM) + bytes(KEY) + bytes(SEQUENCE);
    let erspan = |id, more, inner| Header { kind: TunnelType::Erspan, id, length: length + more, inner };
    let session = || read_u32(data, length).map(|word| word & 0x3ff);
    Some(match read_u16(data, 2)? {
        // Type I has neither a sequence number nor a header of its own.
        ETHERTYPE_ERSPAN if flags & SEQUENCE == 0 => erspan(0, 0, LinkType::Ethernet),
        ETHERTYPE_ERSPAN => erspan(session()?, 8, LinkType::Ethernet),
        ETHERTYPE_ERSPAN_III => {
            // The frame type, and whether a platform-specific header follows.
            let last = read_u16(data, length + 10)?;
            let inner = if last >> 10 & 0x1f == 0 { LinkType::Ethernet } else { LinkType::Raw };
            erspan(session()?, 12 + usize::from(last & 1) * 8, inner)
        }
        ethertype => {
            let id = if flags & KEY == 0 { 0 } else { read_u32(data, 4 + bytes(CHECKSUM))? };
            Header { kind: TunnelType::Gre, id, length, inner: link_type(ethertype)? }
        }
    })
}

fn link_type(ethertype: u16) -> Option<LinkType> {
    match ethertype {
        ETHERTYPE_ETHERNET => Some(LinkType::Ethernet),
        ETHERTYPE_IPV4 | ETHERTYPE_IPV6 => Some(LinkType::Raw),
        _ => None,
    }
}
