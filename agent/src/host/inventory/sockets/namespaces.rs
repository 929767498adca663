//! Addresses in other network namespaces, such as those of containers, which also belong to this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use metaflow_wire::{Address, Interface};

use super::Entry;
use crate::host::inventory::snapshot::octets;
use crate::observed::proc;

/// Maximum size of a table. A container's is a few hundred bytes.
const TEXT_MAX: u64 = 64 << 10;

/// The addresses in a process's network namespace, except loopback and link-local ones.
pub(in crate::host::inventory) fn addresses(process: &str) -> Vec<IpAddr> {
    let read = |table: &str| proc::net_text(process, table, TEXT_MAX).unwrap_or_default();
    let mut found: Vec<_> = v4(&read("fib_trie")).chain(v6(&read("if_inet6"))).collect();
    found.sort_unstable();
    found.dedup();
    found
}

/// Expands wildcard listeners to one per address of their namespace, because other namespaces use the same
/// ports.
pub(in crate::host::inventory) fn expand_wildcard_listeners(
    entries: &mut Vec<(u8, Entry)>,
    addresses: &[IpAddr],
) {
    let each = |(ip_protocol, entry)| {
        at_each_address(entry, addresses).into_iter().map(move |entry| (ip_protocol, entry))
    };
    *entries = std::mem::take(entries).into_iter().flat_map(each).collect();
}

fn at_each_address(entry: Entry, addresses: &[IpAddr]) -> Vec<Entry> {
    let ip = entry.local.ip();
    // An IPv6 socket also accepts IPv4 connections.
    let fits = |address: &&IpAddr| ip.is_ipv6() || address.is_ipv4();
    let mut each: Vec<_> = addresses
        .iter()
        .filter(|_| entry.is_listener && ip.is_unspecified())
        .filter(fits)
        .map(|address| Entry { local: SocketAddr::new(*address, entry.local.port()), ..entry })
        .collect();
    if each.is_empty() {
        each.push(entry);
    }
    each
}

/// Presents the addresses as an interface of the host. They have full-length prefixes, because their subnet
/// is not the host's.
pub(in crate::host::inventory) fn interface(addresses: &[IpAddr]) -> Interface {
    let address =
        |ip: &IpAddr| Address { ip: octets(*ip), prefix_length: if ip.is_ipv4() { 32 } else { 128 } };
    Interface {
        name: "containers".to_owned(),
        addresses: addresses.iter().map(address).collect(),
        ..Interface::default()
    }
}

/// Parses the local addresses in `fib_trie`, each of which is followed by the line `/32 host LOCAL`.
fn v4(trie: &str) -> impl Iterator<Item = IpAddr> {
    let mut last = None;
    trie.lines().filter_map(move |line| {
        let line = line.trim_start();
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address.parse::<Ipv4Addr>().ok();
            return None;
        }
        let is_usable = |ip: &Ipv4Addr| !ip.is_loopback() && !ip.is_link_local();
        last.filter(is_usable).filter(|_| line == "/32 host LOCAL").map(IpAddr::V4)
    })
}

/// Parses the addresses in `if_inet6`: address, interface, prefix length, scope, flags, name.
fn v6(table: &str) -> impl Iterator<Item = IpAddr> {
    const GLOBAL: &str = "00";
    table.lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let address = u128::from_str_radix(fields.next()?, 16).ok()?;
        (fields.nth(2)? == GLOBAL).then(|| Ipv6Addr::from(address).into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_found_and_others_are_not() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n     +-- \
                    127.0.0.0/8 2 0 2\n        |-- 127.0.0.1\n           /32 host LOCAL\n     +-- \
                    10.88.0.0/16 2 0 2\n        |-- 10.88.0.0\n           /16 link UNICAST\n        |-- \
                    10.88.0.5\n           /32 host LOCAL\n        |-- 10.88.255.255\n           /32 link \
                    BROADCAST\n";
        assert_eq!(v4(trie).collect::<Vec<_>>(), [IpAddr::from([10, 88, 0, 5])]);
        let table = "00000000000000000000000000000001 01 80 10 80       lo\n\
                     fd000000000000000000000000000005 02 40 00 80     eth0\n\
                     fe80000000000000000000000000000a 02 40 20 80     eth0\nnonsense\n";
        assert_eq!(v6(table).collect::<Vec<_>>(), ["fd00::5".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn wildcard_listener_expands_to_each_namespace_address() {
        let addresses: [IpAddr; 2] = ["10.88.0.5".parse().unwrap(), "fd00::5".parse().unwrap()];
        let check = |local: &str, addresses: &[IpAddr], expected: &[&str]| {
            let entry = Entry { local: local.parse().unwrap(), remote: None, inode: 1, is_listener: true };
            let found = at_each_address(entry, addresses);
            let found: Vec<_> = found.iter().map(|entry| entry.local.to_string()).collect();
            assert_eq!(found, expected, "{local}");
        };
        check("0.0.0.0:80", &addresses, &["10.88.0.5:80"]);
        check("[::]:80", &addresses, &["10.88.0.5:80", "[fd00::5]:80"]);
        check("127.0.0.1:80", &addresses, &["127.0.0.1:80"]);
        check("0.0.0.0:80", &[], &["0.0.0.0:80"]);
    }
}
