//! Address matchers: the addresses, networks and ports that identify a service, pod or machine. No I/O.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use metaflow_schema::address::{ip_cell, ip_cell_from_bytes};
use metaflow_wire as wire;

/// Address width; an IPv4 prefix starts at bit 96.
const BITS: u8 = 128;

/// Matches an address, network or port: `10.0.0.9`, `10.0.0.0/8`, `10.0.0.9:5432`, `:5432`,
/// `10.96.0.10:53/17`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct AddressMatcher {
    pub ip: [u8; 16],
    /// Out of 128 bits; 0 matches any address.
    pub prefix_length: u8,
    /// 0 matches any port.
    pub port: u16,
    /// IANA protocol number; 0 matches any protocol.
    pub ip_protocol: u8,
}

impl AddressMatcher {
    /// Matches one address on any port.
    pub fn address(ip: [u8; 16]) -> Self {
        Self { ip, prefix_length: BITS, port: 0, ip_protocol: 0 }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (network, port, ip_protocol) = match text.rsplit_once(':') {
            // The colons in an IPv6 address do not introduce a port.
            Some((network, port)) if !network.contains(':') || network.ends_with(']') => {
                let (port, ip_protocol) = match port.split_once('/') {
                    Some((port, ip_protocol)) => {
                        (port, ip_protocol.parse().ok().filter(|number| *number != 0)?)
                    }
                    None => (port, 0),
                };
                (network, port.parse().ok().filter(|port| *port != 0)?, ip_protocol)
            }
            _ => (text, 0, 0),
        };
        if network.is_empty() {
            return (port != 0).then_some(Self { ip: [0; 16], prefix_length: 0, port, ip_protocol });
        }
        let network = network.trim_start_matches('[').trim_end_matches(']');
        let (ip, length) = network.split_once('/').map_or((network, None), |(ip, length)| (ip, Some(length)));
        let ip: IpAddr = ip.parse().ok()?;
        let (bits, shorter) = if ip.is_ipv4() { (32, 96) } else { (BITS, 0) };
        let length =
            length.map_or(Some(bits), |length| length.parse().ok().filter(|length| *length <= bits))?;
        Some(Self { ip: ip_cell(ip), prefix_length: length + shorter, port, ip_protocol })
    }

    /// Converts from an agent's message; `None` if invalid. A port on 0.0.0.0 means that port on every node.
    pub(crate) fn from_wire(matcher: &wire::Place) -> Option<Self> {
        let wire::Place { ip, port, ip_protocol, prefix_length } = matcher;
        let (bits, shorter) = if ip.len() == 4 { (32, 96) } else { (BITS, 0) };
        let length = u8::try_from(*prefix_length).ok().filter(|length| *length <= bits)?;
        let port = u16::try_from(*port).ok()?;
        let ip_protocol = u8::try_from(*ip_protocol).ok()?;
        let cell = ip_cell_from_bytes(ip)?;
        if ip.iter().all(|byte| *byte == 0) {
            // The unspecified address is only meaningful with a port.
            return (port != 0).then_some(Self { ip: [0; 16], prefix_length: 0, port, ip_protocol });
        }
        let prefix_length = if length == 0 { BITS } else { length + shorter };
        Some(Self { ip: cell, prefix_length, port, ip_protocol }.network())
    }

    pub(crate) fn to_wire(self) -> wire::Place {
        let Self { ip, prefix_length, port, ip_protocol } = self;
        let (port, ip_protocol, prefix_length) = (port.into(), ip_protocol.into(), prefix_length.into());
        wire::Place { ip: ip.to_vec(), port, ip_protocol, prefix_length }
    }

    /// Returns a copy with the host bits cleared.
    pub(crate) fn network(self) -> Self {
        let mask = u128::MAX.checked_shl(u32::from(BITS.saturating_sub(self.prefix_length))).unwrap_or(0);
        Self { ip: (u128::from_be_bytes(self.ip) & mask).to_be_bytes(), ..self }
    }
}

impl fmt::Display for AddressMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ip, prefix_length, port, ip_protocol } = *self;
        let ip = Ipv6Addr::from(ip).to_canonical();
        let full_length = if ip.is_ipv4() { prefix_length.saturating_sub(96) } else { prefix_length };
        let length = if prefix_length == BITS { String::new() } else { format!("/{full_length}") };
        match (ip, port) {
            _ if prefix_length == 0 => {}
            (IpAddr::V6(ip), 1..) => write!(f, "[{ip}{length}]")?,
            (ip, _) => write!(f, "{ip}{length}")?,
        }
        match (port, ip_protocol) {
            (0, _) => Ok(()),
            (port, 0) => write!(f, ":{port}"),
            (port, ip_protocol) => write!(f, ":{port}/{ip_protocol}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_networks_and_ports() {
        let check = |text: &str, expected: Option<(&str, u8, u16, u8)>| {
            let matcher = AddressMatcher::parse(text);
            let expected = expected.map(|(ip, prefix_length, port, ip_protocol)| AddressMatcher {
                ip: ip.parse::<Ipv6Addr>().unwrap().octets(),
                prefix_length,
                port,
                ip_protocol,
            });
            assert_eq!(matcher, expected, "{text}");
            assert!(
                matcher.is_none_or(|matcher| matcher.to_string() == text),
                "{text} is shown in another way"
            );
        };
        check("10.0.0.9", Some(("::ffff:10.0.0.9", 128, 0, 0)));
        check("10.0.0.9:5432", Some(("::ffff:10.0.0.9", 128, 5432, 0)));
        check("10.0.0.9:53/17", Some(("::ffff:10.0.0.9", 128, 53, 17)));
        check("10.0.0.0/8", Some(("::ffff:10.0.0.0", 104, 0, 0)));
        check("10.0.0.0/8:80", Some(("::ffff:10.0.0.0", 104, 80, 0)));
        check("fd00::1", Some(("fd00::1", 128, 0, 0)));
        check("[fd00::1]:80", Some(("fd00::1", 128, 80, 0)));
        check("fd00::/8", Some(("fd00::", 8, 0, 0)));
        check(":5432", Some(("::", 0, 5432, 0)));
        check(":5432/6", Some(("::", 0, 5432, 6)));
        for wrong in ["", ":", ":0", "10.0.0.0/33", "10.0.0.9:70000", "shop", "10.0.0.9:", "10.0.0.9:1/0"] {
            check(wrong, None);
        }
    }

    #[test]
    fn wire_input_is_validated() {
        let check = |ip: &[u8], prefix_length, port, ip_protocol, expected: Option<&str>| {
            let matcher =
                AddressMatcher::from_wire(&wire::Place { ip: ip.to_vec(), port, ip_protocol, prefix_length });
            assert_eq!(matcher.and_then(|matcher| AddressMatcher::from_wire(&matcher.to_wire())), matcher);
            assert_eq!(matcher.map(|matcher| matcher.to_string()).as_deref(), expected);
        };
        check(&[10, 0, 0, 9], 0, 0, 0, Some("10.0.0.9"));
        check(&[10, 0, 0, 9], 8, 0, 0, Some("10.0.0.0/8"));
        check(&[10, 0, 0, 9], 0, 443, 6, Some("10.0.0.9:443/6"));
        check(&[0; 4], 0, 30_080, 6, Some(":30080/6"));
        check(&[0; 16], 0, 0, 0, None);
        check(&[10, 0, 0], 0, 0, 0, None);
        check(&[10, 0, 0, 9], 33, 0, 0, None);
        check(&[10, 0, 0, 9], 0, 70_000, 6, None);
    }
}
