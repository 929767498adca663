//! The argument of `ip()`: an address, a range such as `10.0.0.1-10.0.0.9`, or a CIDR block.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

/// Both ends have the same family.
#[derive(Debug)]
pub(crate) struct Addresses(RangeInclusive<IpAddr>);

impl Addresses {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match block(text).or_else(|| first.parse().ok().zip(last.parse().ok())) {
            Some((first, last)) if first <= last && first.is_ipv4() == last.is_ipv4() => {
                Ok(Self(first..=last))
            }
            _ => Err("expected an address, a range or a block such as 10.0.0.0/8".to_owned()),
        }
    }

    /// Whether one of the addresses occurs anywhere in a text.
    pub(crate) fn occur_in(&self, text: &str) -> bool {
        let is_ipv4 = self.0.start().is_ipv4();
        let contains = |word: &str| word.parse().is_ok_and(|address: IpAddr| self.0.contains(&address));
        let mut words =
            text.split(|letter: char| !letter.is_ascii_hexdigit() && letter != '.' && letter != ':');
        words.any(|word| match is_ipv4 {
            // The end of `::ffff:10.0.0.1` is not an IPv4 address.
            true if word.parse::<Ipv6Addr>().is_ok() => false,
            true => word
                .split(|it: char| !it.is_ascii_digit() && it != '.')
                .any(|it| contains(it.trim_start_matches('.'))),
            false => contains(word) || word.strip_prefix(':').is_some_and(contains),
        })
    }
}

fn block(text: &str) -> Option<(IpAddr, IpAddr)> {
    let (address, length) = text.split_once('/')?;
    Some(match (address.parse().ok()?, length.parse().ok()?) {
        (IpAddr::V4(address), length @ ..=32) => {
            let hosts = Ipv4Addr::from_bits(u32::MAX.unbounded_shr(length));
            ((address & !hosts).into(), (address | hosts).into())
        }
        (IpAddr::V6(address), length @ ..=128) => {
            let hosts = Ipv6Addr::from_bits(u128::MAX.unbounded_shr(length));
            ((address & !hosts).into(), (address | hosts).into())
        }
        _ => return None,
    })
}
