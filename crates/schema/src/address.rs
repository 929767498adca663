//! Converts IP addresses to the 16 bytes that are stored; IPv4 addresses are mapped (RFC 4291 §2.5.5.2).

use std::net::{IpAddr, Ipv6Addr};

/// The stored form of an address.
pub fn ip_cell(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// The stored form of an address given as 4 or 16 bytes.
pub fn ip_cell_from_bytes(bytes: &[u8]) -> Option<[u8; 16]> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(ip_cell(IpAddr::V4(v4.into())));
    }
    <[u8; 16]>::try_from(bytes).ok().map(|v6| ip_cell(Ipv6Addr::from(v6).to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_one_stored_form() {
        let mapped = ip_cell_from_bytes(&[127, 0, 0, 1]).unwrap();
        assert_eq!(ip_cell_from_bytes(&mapped), Some(mapped));
        assert_eq!(mapped[10..], [0xff, 0xff, 127, 0, 0, 1]);
        assert_eq!(ip_cell_from_bytes(&[1, 2, 3]), None);
    }
}
