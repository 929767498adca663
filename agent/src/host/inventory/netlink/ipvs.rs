//! Connections that the kernel's load balancer (IPVS) forwards to other addresses. Kubernetes makes it use
//! conntrack, but keepalived and others do not, so its own tables are read.

use std::{
    fs::File,
    io::Read as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use rustc_hash::{FxHashMap, FxHashSet};

use super::conntrack::Tuple;

const SERVICES: &str = "/proc/net/ip_vs";
const CONNECTIONS: &str = "/proc/net/ip_vs_conn";
const SERVICES_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum bytes read from a table: about 10,000 connections. The rollup job matches any others.
const TEXT_MAX: u64 = 1 << 20;

/// The cached IPVS state.
#[derive(Debug, Default)]
pub(in crate::host::inventory) struct LoadBalancer {
    services: Services,
    refreshed_at: Option<Instant>,
    /// Keyed by protocol and tuple, both as the client sends packets and as the server receives them.
    connections: FxHashMap<(u8, Tuple), [Tuple; 2]>,
    is_read: bool,
}

#[derive(Debug, Default)]
struct Services {
    /// The virtual addresses that clients connect to.
    dialed: FxHashSet<SocketAddr>,
    /// The backends that are reached through NAT.
    servers: FxHashSet<SocketAddr>,
}

impl LoadBalancer {
    /// Whether IPVS is currently doing NAT. Also lets the next lookup find connections opened since the last
    /// call.
    pub(in crate::host::inventory) fn is_in_use(&mut self) -> bool {
        if self.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= SERVICES_REFRESH_INTERVAL) {
            self.refreshed_at = Some(Instant::now());
            self.services = services(&read(SERVICES));
        }
        self.is_read = false;
        !self.services.servers.is_empty()
    }

    /// A connection's original and reply tuples.
    pub(in crate::host::inventory) fn tuples(&mut self, ip_protocol: u8, tuple: Tuple) -> Option<[Tuple; 2]> {
        let Services { dialed, servers } = &self.services;
        if !dialed.contains(&tuple[1]) && !servers.contains(&tuple[1]) {
            return None;
        }
        let key = (ip_protocol, tuple);
        if !self.is_read && !self.connections.contains_key(&key) {
            self.is_read = true;
            self.connections = connections(&read(CONNECTIONS), servers);
        }
        self.connections.get(&key).copied()
    }
}

fn read(path: &str) -> String {
    let mut text = Vec::new();
    // The file does not exist without IPVS.
    if let Ok(file) = File::open(path) {
        file.take(TEXT_MAX).read_to_end(&mut text).ok();
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// Parses lines such as `TCP  0A600001:0050 rr`, each followed by its backends: `  -> 0A090202:1F90  Masq  1
/// 0  0`. Methods other than `Masq` do not rewrite addresses.
fn services(table: &str) -> Services {
    let mut services = Services::default();
    for line in table.lines() {
        let mut words = line.split_ascii_whitespace();
        let (kind, endpoint) = (words.next(), words.next().and_then(|endpoint| endpoint.rsplit_once(':')));
        let Some(endpoint) = endpoint.and_then(|(ip, port)| address(ip.trim_matches(['[', ']']), port))
        else {
            continue;
        };
        if kind != Some("->") {
            services.dialed.insert(endpoint);
        } else if words.next() == Some("Masq") {
            services.servers.insert(endpoint);
        }
    }
    services
}

/// Parses lines such as `TCP 0A090102 9C40 0A600001 0050 0A090202 1F90 ESTABLISHED 899`: client, virtual
/// address and backend.
fn connections(table: &str, servers: &FxHashSet<SocketAddr>) -> FxHashMap<(u8, Tuple), [Tuple; 2]> {
    let mut all = FxHashMap::default();
    for line in table.lines() {
        let mut words = line.split_ascii_whitespace();
        let ip_protocol = match words.next() {
            Some("TCP") => 6,
            Some("UDP") => 17,
            _ => continue,
        };
        let mut next = || address(words.next()?, words.next()?);
        if let (Some(client), Some(dialed), Some(server)) = (next(), next(), next())
            && servers.contains(&server)
        {
            let tuples = [[client, dialed], [server, client]];
            all.insert((ip_protocol, [client, dialed]), tuples);
            all.insert((ip_protocol, [client, server]), tuples);
        }
    }
    all
}

fn address(ip: &str, port: &str) -> Option<SocketAddr> {
    let ip = match u32::from_str_radix(ip, 16) {
        Ok(ip) => IpAddr::from(Ipv4Addr::from(ip)),
        Err(_) => IpAddr::from(ip.parse::<Ipv6Addr>().ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translated_connections_are_found_from_both_sides() {
        let table = "IP Virtual Server version 1.2.1 (size=4096)\n\
                        Prot LocalAddress:Port Scheduler Flags\n  -> RemoteAddress:Port Forward Weight\n\
                        TCP  0A600001:0050 rr\n  -> 0A090202:1F90      Masq    1      0          0\n  \
                        -> 0A090203:1F90      Route   1      0          0\n\
                        TCP  [fd00:0000:0000:0000:0000:0000:0000:0001]:0050 rr\n  \
                        -> [fd00:0000:0000:0000:0000:0000:0000:0002]:1F90      Masq    1      0          0\n";
        let Services { dialed, servers } = services(table);
        let table = "Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Expires PEName PEData\n\
                     TCP 0A090102 9C40 0A600001 0050 0A090202 1F90 ESTABLISHED     899\n\
                     TCP 0A090102 9C41 0A600001 0050 0A090203 1F90 ESTABLISHED     899\n\
                     UDP fd00:0000:0000:0000:0000:0000:0000:0009 9C40 \
                     fd00:0000:0000:0000:0000:0000:0000:0001 0050 \
                     fd00:0000:0000:0000:0000:0000:0000:0002 1F90 UDP 12\nTCP 0A09\n";
        assert_eq!((dialed.len(), servers.len()), (2, 2));
        let connections = connections(table, &servers);
        let tuple = |from: &str, to: &str| [from, to].map(|end| end.parse::<SocketAddr>().unwrap());
        let there = tuple("10.9.1.2:40000", "10.96.0.1:80");
        let expected = [there, tuple("10.9.2.2:8080", "10.9.1.2:40000")];
        for seen in [there, tuple("10.9.1.2:40000", "10.9.2.2:8080")] {
            assert_eq!(connections.get(&(6, seen)), Some(&expected));
        }
        assert!(connections.contains_key(&(17, tuple("[fd00::9]:40000", "[fd00::2]:8080"))));
        assert_eq!(connections.len(), 4, "the third connection keeps its addresses");
    }
}
