//! Classifies IP addresses without using any host inventory.

use crate::metadata::placement::string_hash;

/// The address under which a host is indexed by name, so that names share the lookups of addresses. It is in
/// the discard prefix `100::/64` (RFC 6666), which no host uses.
pub(crate) fn name_address(host_name: &str) -> Option<[u8; 16]> {
    let hash = string_hash(0, host_name.to_ascii_lowercase().as_bytes());
    (!host_name.is_empty()).then_some((0x100 << 112 | u128::from(hash)).to_be_bytes())
}

pub(super) fn is_unspecified(ip: &[u8; 16]) -> bool {
    let (head, tail) = ip.split_at(12);
    tail == [0; 4] && (head == [0; 12] || head == MAPPED)
}

pub(super) fn is_loopback(ip: &[u8; 16]) -> bool {
    match v4(ip) {
        Some([first, ..]) => first == 127,
        None => *ip == std::net::Ipv6Addr::LOCALHOST.octets(),
    }
}

/// Whether an address is only meaningful within one network segment.
fn is_link_local(ip: &[u8; 16]) -> bool {
    match v4(ip) {
        Some([first, second, ..]) => (first, second) == (169, 254),
        None => ip[0] == 0xfe && ip[1] & 0xc0 == 0x80,
    }
}

/// Whether other hosts can reach a host at this address.
pub(crate) fn identifies_host(ip: &[u8; 16]) -> bool {
    !is_loopback(ip) && !is_link_local(ip)
}

/// Whether an address is unreachable from the internet (RFC 1918, 6598, 4193) or identifies no host.
pub(super) fn is_private(ip: &[u8; 16]) -> bool {
    if is_unspecified(ip) || is_loopback(ip) || is_link_local(ip) {
        return true;
    }
    match v4(ip) {
        Some([first, second, ..]) => match first {
            0 | 10 => true,
            100 => second & 0xc0 == 64,
            172 => second & 0xf0 == 16,
            192 => second == 168,
            // Multicast, reserved, broadcast.
            _ => first >= 224,
        },
        // Unique local and multicast.
        None => ip[0] & 0xfe == 0xfc || ip[0] == 0xff,
    }
}

const MAPPED: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

fn v4(ip: &[u8; 16]) -> Option<[u8; 4]> {
    let (head, tail) = ip.split_first_chunk::<12>()?;
    if *head == MAPPED { tail.try_into().ok() } else { None }
}
