//! Queries interfaces, addresses and sockets over netlink. Message encoding and parsing do no I/O.

pub(super) mod conntrack;
pub(super) mod ipvs;

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::OwnedFd,
    time::Duration,
};

use metaflow_wire::{Address, Interface};
use rustix::{
    fs::fstat,
    io::Errno,
    net::{
        AddressFamily, Protocol, RecvFlags, SendFlags, SocketType, bind,
        netlink::{self, SocketAddrNetlink},
        recv, sendto, socket,
        sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout},
    },
};

use super::sockets::{self, Entry};
use crate::observed::proc;

const HEADER: usize = 16;
const DONE: u16 = 3;
pub(super) const ERROR: u16 = 2;
const NEW_LINK: u16 = 16;
const GET_LINK: u16 = 18;
const NEW_ADDRESS: u16 = 20;
const GET_ADDRESS: u16 = 22;
/// NLM_F_REQUEST
pub(super) const REQUEST: u16 = 1;
/// NLM_F_REQUEST | NLM_F_DUMP
const REQUEST_DUMP: u16 = 0x301;
/// TCPDIAG_GETSOCK: the older request, the only one that returns IPv4 and IPv6 sockets together.
const GET_TCP_SOCKETS: u16 = 18;
/// SOCK_DIAG_BY_FAMILY
const GET_SOCKETS: u16 = 20;
const TCP: u8 = 6;
const UDP: u8 = 17;
pub(super) const FAMILY_V4: u8 = 2;
pub(super) const FAMILY_V6: u8 = 10;
const LINK_ADDRESS: u16 = 1;
const LINK_NAME: u16 = 3;
/// IFLA_LINKINFO, and IFLA_INFO_KIND within it.
const LINK_INFO: u16 = 18;
const INFO_KIND: u16 = 1;
const ADDRESS_PEER: u16 = 1;
const ADDRESS_LOCAL: u16 = 2;
/// IFF_UP
const IS_UP: u32 = 1;
/// RTMGRP_LINK
const LINKS: u32 = 1;
/// SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY
const CLOSED_TCP: u32 = 1 | 1 << 2;
/// INET_DIAG_INFO, and the bit that requests it.
const TCP_INFO: u16 = 2;
const WITH_INFO: u8 = 1 << 1;
/// Length of an `inet_diag_msg`.
const SOCKET_LENGTH: usize = 72;
/// Receive buffer for connection close notifications: fits about ten thousand between reads.
const CLOSED_BUFFER_BYTES: usize = 16 << 20;
/// A safety net; the kernel normally responds immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum messages read per request.
const RECEIVES_MAX: usize = 4_096;

/// All interfaces in this network namespace, with their addresses.
pub(super) fn interfaces() -> io::Result<Vec<Interface>> {
    let mut found = BTreeMap::new();
    for request in [GET_LINK, GET_ADDRESS] {
        // An all-zero body selects every address family.
        dump(None, &message(request, &[0; 16]), |kind, body| add(&mut found, kind, body))?;
    }
    Ok(found.into_values().collect())
}

/// The indexes and names of the interfaces that are up.
pub(crate) fn links_up() -> io::Result<Vec<(u32, String)>> {
    let mut found = Vec::new();
    dump(None, &message(GET_LINK, &[0; 16]), |_, body| {
        let word = |at: usize| Some(u32::from_ne_bytes(*body.get(at..)?.first_chunk()?));
        let name = attributes(body.get(16..).unwrap_or_default()).find(|(kind, _)| *kind == LINK_NAME);
        if let (Some(index), Some(flags), Some((_, name))) = (word(4), word(8), name)
            && flags & IS_UP != 0
        {
            found.push((index, String::from_utf8_lossy(name).trim_end_matches('\0').to_owned()));
        }
    })?;
    Ok(found)
}

/// The indexes of the tap and tun devices, by name.
pub(super) fn taps() -> io::Result<BTreeMap<String, u32>> {
    let mut found = BTreeMap::new();
    dump(None, &message(GET_LINK, &[0; 16]), |_, body| {
        let all = || attributes(body.get(16..).unwrap_or_default());
        let mut info = all().filter(|(kind, _)| *kind == LINK_INFO).flat_map(|(_, info)| attributes(info));
        if info.any(|(kind, value)| kind == INFO_KIND && value == b"tun\0")
            && let Some((_, name)) = all().find(|(kind, _)| *kind == LINK_NAME)
            && let Some(index) = body.get(4..).and_then(|rest| rest.first_chunk())
        {
            let name = String::from_utf8_lossy(name).trim_end_matches('\0').to_owned();
            found.insert(name, u32::from_ne_bytes(*index));
        }
    })?;
    Ok(found)
}

/// The TCP sockets in these states, and whether all of them have a process. The kernel walks its table once,
/// which takes milliseconds on a large machine with hundreds of thousands of entries. Reading /proc/net would
/// walk it again for every page.
pub(super) fn tcp_sockets(states: u32) -> io::Result<(Vec<Entry>, bool)> {
    let mut body = [0; 60];
    body[52..56].copy_from_slice(&states.to_ne_bytes());
    dump_sockets(GET_TCP_SOCKETS, &body)
}

/// The kernel's counters of opened and closed connections in a process's network namespace. While they are
/// unchanged, so are the connections. `None` if they are unavailable.
pub(super) fn connection_counters(process: &str) -> Option<[u32; 5]> {
    sockets::connection_counters(&proc::net_text(process, "snmp", u64::MAX)?)
}

/// The number of TCP and UDP sockets for IPv4 and IPv6, including listening sockets.
pub(super) fn sockets_in_use(process: &str) -> Option<[u32; 4]> {
    let read = |file: &str| proc::net_text(process, file, u64::MAX);
    let [v4, v6] = [read("sockstat")?, read("sockstat6").unwrap_or_default()];
    Some([
        sockets::in_use(&v4, "TCP")?,
        sockets::in_use(&v6, "TCP6").unwrap_or(0),
        sockets::in_use(&v4, "UDP")?,
        sockets::in_use(&v6, "UDP6").unwrap_or(0),
    ])
}

/// All UDP sockets, in both address families.
pub(super) fn udp_sockets() -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    for family in [FAMILY_V4, FAMILY_V6] {
        let mut body = [0; 56];
        body[0] = family;
        body[1] = UDP;
        body[4..8].copy_from_slice(&sockets::STATES_WITH_PROCESS.to_ne_bytes());
        found.extend(dump_sockets(GET_SOCKETS, &body)?.0);
    }
    Ok(found)
}

fn dump_sockets(question: u16, body: &[u8]) -> io::Result<(Vec<Entry>, bool)> {
    let (mut found, mut count) = (Vec::new(), 0);
    dump(Some(netlink::SOCK_DIAG), &message(question, body), |kind, body| {
        if kind == question {
            count += 1;
            found.extend(parse_socket(body));
        }
    })?;
    let is_complete = found.len() == count;
    Ok((found, is_complete))
}

/// The kernel's counters of what one side of a TCP connection has sent. Listening sockets have remote port 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TcpSocketStats {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) segments: u32,
    /// Payload bytes, including retransmissions.
    pub(crate) bytes: u64,
    pub(crate) retransmissions: u32,
    pub(crate) has_timestamps: bool,
}

/// Calls `each` for every TCP socket in this network namespace, including listening sockets.
pub(crate) fn all_tcp_stats(mut each: impl FnMut(TcpSocketStats)) -> io::Result<()> {
    let mut body = [0; 60];
    body[3] = WITH_INFO;
    body[52..56].copy_from_slice(&sockets::STATES_WITH_PROCESS.to_ne_bytes());
    dump(Some(netlink::SOCK_DIAG), &message(GET_TCP_SOCKETS, &body), |kind, body| {
        if let Some(end) = (kind == GET_TCP_SOCKETS).then(|| parse_tcp_stats(body)).flatten() {
            each(end);
        }
    })
}

/// Calls `each` for the given sockets, which the kernel looks up one by one. Closed ones are skipped.
pub(crate) fn tcp_stats_for(
    endpoints: impl IntoIterator<Item = [SocketAddr; 2]>,
    mut each: impl FnMut(TcpSocketStats),
) -> io::Result<()> {
    let netlink = open(Some(netlink::SOCK_DIAG))?;
    let mut buffer = [0; 8 << 10];
    for [local, remote] in endpoints {
        let mut request = message(GET_SOCKETS, &tcp_request(local, remote));
        request[6..8].copy_from_slice(&REQUEST.to_ne_bytes());
        sendto(&netlink, &request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
        let (_, length) = recv(&netlink, &mut buffer, RecvFlags::empty())?;
        let responses = messages(&buffer[..length.min(buffer.len())]);
        responses
            .filter(|(kind, _)| *kind == GET_SOCKETS)
            .filter_map(|(_, body)| parse_tcp_stats(body))
            .for_each(&mut each);
    }
    Ok(())
}

/// The inode of a connected TCP socket in this network namespace.
pub(super) fn tcp_inode(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let netlink = open(Some(netlink::SOCK_DIAG)).ok()?;
    let mut request = message(GET_SOCKETS, &tcp_request(local, remote));
    request[6..8].copy_from_slice(&REQUEST.to_ne_bytes());
    sendto(&netlink, &request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0)).ok()?;
    let mut buffer = [0; 8 << 10];
    let (_, length) = recv(&netlink, &mut buffer, RecvFlags::empty()).ok()?;
    let (_, body) = messages(&buffer[..length.min(buffer.len())]).find(|(kind, _)| *kind == GET_SOCKETS)?;
    parse_socket(body).filter(|entry| !entry.is_listener).map(|entry| entry.inode)
}

/// An `inet_diag_req_v2` for one connection.
fn tcp_request(local: SocketAddr, remote: SocketAddr) -> [u8; 56] {
    let mut body = [0; 56];
    body[0] = if local.is_ipv4() { FAMILY_V4 } else { FAMILY_V6 };
    body[1] = TCP;
    body[2] = WITH_INFO;
    body[4..8].copy_from_slice(&sockets::STATES_WITH_PROCESS.to_ne_bytes());
    for (at, end) in [(0, local), (1, remote)] {
        body[8 + at * 2..][..2].copy_from_slice(&end.port().to_be_bytes());
        match end.ip() {
            IpAddr::V4(ip) => body[12 + at * 16..][..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => body[12 + at * 16..][..16].copy_from_slice(&ip.octets()),
        }
    }
    // Matches any socket cookie.
    body[48..].fill(0xff);
    body
}

/// A subscription to kernel notifications, starting when it is opened.
pub(crate) struct Subscription(OwnedFd);

impl Subscription {
    /// Subscribes to interfaces being added, removed or changed.
    pub(crate) fn links() -> io::Result<Self> {
        Self::open(None, LINKS)
    }

    /// Subscribes to closed TCP connections.
    pub(crate) fn closed_tcp() -> io::Result<Self> {
        let subscription = Self::open(Some(netlink::SOCK_DIAG), CLOSED_TCP)?;
        set_socket_recv_buffer_size_force(&subscription.0, CLOSED_BUFFER_BYTES).ok();
        Ok(subscription)
    }

    fn open(protocol: Option<Protocol>, groups: u32) -> io::Result<Self> {
        let netlink: OwnedFd = socket(AddressFamily::NETLINK, SocketType::RAW, protocol)?;
        bind(&netlink, &SocketAddrNetlink::new(0, groups))?;
        Ok(Self(netlink))
    }

    /// Whether any notifications have arrived. Discards them.
    pub(crate) fn has_events(&self) -> bool {
        self.read(|_, _| ()) != 0
    }

    /// Calls `each` with the final counters of every connection closed since the last call.
    pub(crate) fn read_closed_tcp(&self, mut each: impl FnMut(TcpSocketStats)) {
        self.read(|_, body| parse_tcp_stats(body).into_iter().for_each(&mut each));
    }

    /// Notifications dropped for lack of buffer space since the socket was opened.
    pub(crate) fn lost(&self) -> io::Result<u64> {
        let inode = fstat(&self.0)?.st_ino.to_string();
        let sockets = fs::read_to_string("/proc/net/netlink")?;
        let mut columns = sockets.lines().map(|line| line.split_ascii_whitespace().rev());
        // The last two columns are the drop count and the inode.
        let losses = columns.find_map(|mut line| if line.next()? == inode { line.next() } else { None });
        Ok(losses.and_then(|count| count.parse().ok()).unwrap_or(0))
    }

    /// Reads all pending notifications. Returns the number of reads that returned data or reported an
    /// overflow.
    fn read(&self, mut each: impl FnMut(u16, &[u8])) -> usize {
        let mut buffer = [0; 8 << 10];
        for times in 0..usize::MAX {
            match recv(&self.0, &mut buffer, RecvFlags::DONTWAIT) {
                Ok((_, length)) => {
                    messages(&buffer[..length.min(buffer.len())]).for_each(|(kind, body)| each(kind, body));
                }
                // Some notifications were dropped, but more may follow.
                Err(Errno::NOBUFS) => {}
                Err(_) => return times,
            }
        }
        usize::MAX
    }
}

/// Parses the endpoints of an `inet_diag_msg` and the `tcp_info` that follows it.
fn parse_tcp_stats(body: &[u8]) -> Option<TcpSocketStats> {
    let [local, remote] = parse_endpoints(body)?;
    let (_, info) = attributes(body.get(SOCKET_LENGTH..)?).find(|(kind, _)| *kind == TCP_INFO)?;
    let word = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let long = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    Some(TcpSocketStats {
        local,
        remote,
        segments: word(136)?,
        // Before Linux 4.19, the kernel only counts acknowledged bytes.
        bytes: long(200).or_else(|| long(120))?,
        retransmissions: word(100)?,
        has_timestamps: *info.get(5)? & 1 != 0,
    })
}

/// Parses an `inet_diag_msg`: family and state, ports and addresses in network byte order, and the inode at
/// the end.
fn parse_socket(body: &[u8]) -> Option<Entry> {
    let [local, remote] = parse_endpoints(body)?;
    let inode = u32::from_ne_bytes(*body.get(68..)?.first_chunk()?);
    sockets::entry(local, remote, body[1], inode.into())
}

/// Parses the local and remote endpoints.
fn parse_endpoints(body: &[u8]) -> Option<[SocketAddr; 2]> {
    let family = *body.first()?;
    let address = |at: usize| match family {
        FAMILY_V4 => to_ip(body.get(at..at + 4)?),
        _ => to_ip(body.get(at..at + 16)?).map(|ip| ip.to_canonical()),
    };
    let port = |at: usize| Some(u16::from_be_bytes(*body.get(at..)?.first_chunk()?));
    Some([SocketAddr::new(address(8)?, port(4)?), SocketAddr::new(address(24)?, port(6)?)])
}

/// The interfaces' addresses, in a comparable form.
pub(super) fn addresses(interfaces: &[Interface]) -> impl Iterator<Item = IpAddr> {
    interfaces.iter().flat_map(|interface| &interface.addresses).filter_map(|address| to_ip(&address.ip))
}

/// Opens a socket for requests.
pub(super) fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    let netlink: OwnedFd = socket(AddressFamily::NETLINK, SocketType::RAW, protocol)?;
    set_socket_timeout(&netlink, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    Ok(netlink)
}

fn dump(protocol: Option<Protocol>, request: &[u8], mut each: impl FnMut(u16, &[u8])) -> io::Result<()> {
    let netlink = open(protocol)?;
    sendto(&netlink, request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut buffer = vec![0; 64 << 10];
    for _ in 0..RECEIVES_MAX {
        let (_, length) = recv(&netlink, buffer.as_mut_slice(), RecvFlags::empty())?;
        for (kind, body) in messages(&buffer[..length.min(buffer.len())]) {
            match kind {
                DONE => return Ok(()),
                ERROR => return Err(io::Error::other("netlink rejected the request")),
                _ => each(kind, body),
            }
        }
    }
    Err(io::Error::other("the netlink response did not terminate"))
}

/// Encodes a request: header and body.
pub(super) fn message(kind: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; HEADER];
    bytes.extend_from_slice(body);
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    bytes[..4].copy_from_slice(&length.to_ne_bytes());
    bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
    bytes[6..8].copy_from_slice(&REQUEST_DUMP.to_ne_bytes());
    bytes
}

/// The type and body of each message in a datagram.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, body))
    })
}

/// The type and value of each attribute.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

fn add(found: &mut BTreeMap<u32, Interface>, kind: u16, body: &[u8]) {
    let Some(index) =
        body.get(4..).and_then(|rest| rest.first_chunk()).map(|index| u32::from_ne_bytes(*index))
    else {
        return;
    };
    match kind {
        NEW_LINK => {
            let interface = found.entry(index).or_default();
            interface.index = index;
            for (kind, value) in attributes(body.get(16..).unwrap_or_default()) {
                match kind {
                    LINK_NAME => {
                        interface.name = String::from_utf8_lossy(value).trim_end_matches('\0').to_owned();
                    }
                    LINK_ADDRESS if value.len() == 6 => interface.mac = value.to_vec(),
                    _ => {}
                }
            }
        }
        NEW_ADDRESS => {
            let attributes: Vec<_> = attributes(body.get(8..).unwrap_or_default()).collect();
            // On a point-to-point link, this host's address is the local one.
            let ip = [ADDRESS_LOCAL, ADDRESS_PEER].iter().find_map(|wanted| {
                let (_, value) = attributes.iter().find(|(kind, _)| kind == wanted)?;
                to_ip(value).map(|_| value.to_vec())
            });
            if let (Some(ip), Some(interface)) = (ip, found.get_mut(&index)) {
                interface.addresses.push(Address { ip, prefix_length: body[1].into() });
            }
        }
        _ => {}
    }
}

pub(super) fn to_ip(octets: &[u8]) -> Option<IpAddr> {
    match octets.len() {
        4 => Some(Ipv4Addr::from(*octets.first_chunk::<4>()?).into()),
        16 => Some(Ipv6Addr::from(*octets.first_chunk::<16>()?).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write as _,
        net::{TcpListener, TcpStream},
        time::Instant,
    };

    use rustix::net::sockopt::set_socket_recv_buffer_size;

    use super::*;

    #[test]
    fn this_host_has_a_loopback_interface_with_its_address() {
        let interfaces = interfaces().unwrap();
        let loopback = interfaces.iter().find(|interface| interface.name == "lo").unwrap();
        assert!(loopback.index > 0);
        assert!(addresses(&interfaces).any(|address| address == IpAddr::from([127, 0, 0, 1])));
    }

    #[test]
    fn connection_counters_are_per_socket() {
        for address in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let mut server = listener.local_addr().unwrap();
            if server.ip().is_unspecified() {
                server.set_ip([127, 0, 0, 1].into());
            }
            let mut client = TcpStream::connect(server).unwrap();
            let accepted = listener.accept().unwrap();
            client.write_all(b"question").unwrap();
            let local = client.local_addr().unwrap();
            let mut found = Vec::new();
            let gone = [SocketAddr::new(local.ip(), 1), server];
            tcp_stats_for([gone, [local, server], [server, local]], |end| found.push(end)).unwrap();
            let sent: Vec<_> = found.iter().map(|end| (end.local, end.remote, end.bytes)).collect();
            // For the missing connection, the kernel may return the listening socket.
            let sent = &sent[sent.len() - 2..];
            assert_eq!(sent, [(local, server, 8), (server, local, 0)], "{address}");
            drop(accepted);
        }
    }

    #[test]
    fn dropped_close_notifications_are_counted() {
        let subscription = Subscription::open(Some(netlink::SOCK_DIAG), CLOSED_TCP).unwrap();
        set_socket_recv_buffer_size(&subscription.0, 1).unwrap();
        assert_eq!(subscription.lost().unwrap(), 0);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let started = Instant::now();
        while subscription.lost().unwrap() == 0 {
            assert!(started.elapsed() < Duration::from_secs(20), "connections end, and nothing is lost");
            drop(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            drop(listener.accept().unwrap());
        }
        let mut reported = 0;
        subscription.read_closed_tcp(|_| reported += 1);
        assert!(reported > 0, "buffered notifications are delivered");
    }

    #[test]
    fn corrupt_messages_stop_parsing() {
        let mut bytes = message(GET_LINK, &[0; 16]);
        assert_eq!(messages(&bytes).count(), 1);
        bytes[0] = 200;
        assert_eq!(messages(&bytes).count(), 0, "longer than the datagram");
        bytes[..4].copy_from_slice(&3_u32.to_ne_bytes());
        assert_eq!(messages(&bytes).count(), 0, "shorter than a header");
        assert_eq!(attributes(&[1, 0, 1, 0]).count(), 0);
        assert_eq!(attributes(&[0; 3]).count(), 0);
        add(&mut BTreeMap::new(), NEW_ADDRESS, &[0; 3]);
        for length in 0..80 {
            let body = vec![2; length];
            assert_eq!(parse_socket(&body).is_some(), length >= 72, "{length}");
        }
    }
}
