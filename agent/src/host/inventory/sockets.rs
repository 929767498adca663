//! Entries of the kernel's socket tables, and the parser for /proc/net/{tcp,udp}{,6}. No I/O.

pub(super) mod inherited_ports;
pub(super) mod namespaces;
pub(super) mod owner;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
/// An unconnected UDP socket.
const UDP_OPEN: u8 = 7;

/// Bit mask of the states in which a socket has a process: all except TIME_WAIT.
pub(super) const STATES_WITH_PROCESS: u32 = 0xfff & !(1 << 6);
/// State masks for listening TCP sockets and for connections.
pub(super) const LISTENING: u32 = 1 << TCP_LISTEN;
pub(super) const CONNECTED: u32 = STATES_WITH_PROCESS & !LISTENING;

/// One socket in the kernel's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub local: SocketAddr,
    pub remote: Option<SocketAddr>,
    pub inode: u64,
    /// Whether it accepts connections, or datagrams from any address.
    pub is_listener: bool,
}

/// Parses one table, skipping invalid lines and sockets without a process.
pub(super) fn parse(text: &str) -> impl Iterator<Item = Entry> {
    text.lines().skip(1).filter_map(parse_line)
}

fn parse_line(line: &str) -> Option<Entry> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let local = parse_address(fields.next()?)?;
    let remote = parse_address(fields.next()?)?;
    let state = u8::from_str_radix(fields.next()?, 16).ok()?;
    let inode: u64 = fields.nth(5)?.parse().ok()?;
    entry(local, remote, state, inode)
}

/// Parses the kernel's counters of opened and closed TCP connections (ActiveOpens, PassiveOpens,
/// AttemptFails, EstabResets, CurrEstab) from /proc/net/snmp.
pub(super) fn connection_counters(snmp: &str) -> Option<[u32; 5]> {
    // The first line has the names, the second the values.
    let values = snmp.lines().filter_map(|line| line.strip_prefix("Tcp:")).nth(1)?;
    let mut values = values.split_ascii_whitespace().skip(4).map_while(|value| value.parse().ok());
    let mut next = || values.next();
    Some([next()?, next()?, next()?, next()?, next()?])
}

/// The number of sockets for a protocol, from /proc/net/sockstat or sockstat6.
pub(super) fn in_use(sockstat: &str, protocol: &str) -> Option<u32> {
    let line = sockstat.lines().find_map(|line| line.strip_prefix(protocol)?.strip_prefix(": inuse "))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

/// Builds an entry; `None` for sockets that have no process or are neither listening nor connected.
pub(super) fn entry(local: SocketAddr, remote: SocketAddr, state: u8, inode: u64) -> Option<Entry> {
    let is_listener = matches!(state, TCP_LISTEN | UDP_OPEN) && remote.port() == 0;
    let is_connected = state >= TCP_ESTABLISHED && remote.port() != 0;
    (inode != 0 && (is_listener || is_connected)).then_some(Entry {
        local,
        remote: is_connected.then_some(remote),
        inode,
        is_listener,
    })
}

/// Parses `0100007F:1F90`: the address as words in host byte order, then the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match address.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            let mut octets = [0; 16];
            octets.copy_from_slice(words.as_flattened());
            // IPv4 connections on an IPv6 socket have mapped addresses.
            IpAddr::V6(Ipv6Addr::from(octets)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Parses the inode from a /proc/PID/fd link such as `socket:[1234]`.
pub(super) fn parse_link(link: &[u8]) -> Option<u64> {
    let digits = link.strip_prefix(b"socket:[")?.strip_suffix(b"]")?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn tables_are_read() {
        let tcp = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt \
              uid  timeout inode\n\
            0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 101 1 x \
            100 0\n\
            1: 0100007F:1F90 0200A8C0:C350 01 00000000:00000000 00:00000000 00000000  1000        0 102 1 x \
            20 4\n\
            2: 0100007F:1F90 0200A8C0:C351 06 00000000:00000000 03:00000000 00000000     0        0 0 3 x\n\
            nonsense\n";
        let entries: Vec<_> = parse(tcp).collect();
        let listener =
            Entry { local: "0.0.0.0:80".parse().unwrap(), remote: None, inode: 101, is_listener: true };
        let connection = Entry {
            local: "127.0.0.1:8080".parse().unwrap(),
            remote: Some("192.168.0.2:50000".parse().unwrap()),
            inode: 102,
            is_listener: false,
        };
        assert_eq!(entries, [listener, connection]);
        let tcp6 = "header\n\
            0: 00000000000000000000000001000000:0035 00000000000000000000000000000000:0000 07 0:0 0:0 0 0 0 \
            7 2 x\n\
            1: 0000000000000000FFFF00000100007F:0050 0000000000000000FFFF00000100007F:C350 01 0:0 0:0 0 0 0 \
            8 1 x\n";
        let locals: Vec<_> = parse(tcp6).map(|entry| entry.local.to_string()).collect();
        assert_eq!(locals, ["[::1]:53", "127.0.0.1:80"]);
    }

    #[test]
    fn counts_of_connections_are_found() {
        let tcp = "Tcp: names of them\nTcp: 1 200 120000 -1 153 47 76 71 2 1265111\n";
        let snmp = format!("Ip: Forwarding\nIp: 1\n{tcp}Udp: InDatagrams\nUdp: 7\n");
        assert_eq!(connection_counters(&snmp), Some([153, 47, 76, 71, 2]));
        assert_eq!(connection_counters("Tcp: names\nTcp: 1 200 120000 -1 153"), None);
        let here = std::fs::read_to_string("/proc/net/snmp").unwrap();
        assert!(connection_counters(&here).is_some(), "{here}");
    }

    #[test]
    fn sockets_in_use_are_found() {
        let sockstat = "sockets: used 9\nTCP: inuse 12 orphan 0 tw 2\nUDP: inuse 3 mem 0\n";
        assert_eq!(in_use(sockstat, "TCP"), Some(12));
        assert_eq!(in_use("TCP6: inuse 1\nUDP6: inuse 0\n", "TCP6"), Some(1));
        assert_eq!(in_use("UDP: inuse 3\n", "TCP"), None);
    }

    #[test]
    fn only_socket_links_are_parsed() {
        assert_eq!(parse_link(b"socket:[1234]"), Some(1234));
        for other in [&b"pipe:[1]"[..], b"/dev/null", b"socket:[]", b"socket:[1"] {
            assert_eq!(parse_link(other), None);
        }
    }
}
