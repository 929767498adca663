//! Looks up a connection's NAT mapping in the kernel. Connection tracking (conntrack) has it for iptables and
//! nftables rules, and for IPVS if that uses conntrack, as in Kubernetes. Otherwise IPVS's own tables are
//! read ([`LoadBalancer`]).
//!
//! A lookup takes a few microseconds and delays no packets. No lookups are made while conntrack is empty.

use std::{
    cell::RefCell,
    fs, io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
};

use metaflow_protocols::Transport;
use metaflow_schema::enums::ObservationPoint;
use rustix::{
    io::Errno,
    net::{
        RecvFlags, SendFlags,
        netlink::{self, SocketAddrNetlink},
        recv, sendto,
    },
};

use super::ipvs::LoadBalancer;
use super::{ERROR, FAMILY_V4, FAMILY_V6, REQUEST, attributes, message, messages, open, to_ip};
use crate::endpoints::FlowEndpoints;
use crate::host::inventory::Host;
use crate::host::lookup::{HostInfo, SidecarPods, Translation};

/// IPCTNL_MSG_CT_GET and IPCTNL_MSG_CT_NEW of NFNL_SUBSYS_CTNETLINK
const CT_GET: u16 = 0x101;
const CT_NEW: u16 = 0x100;
/// The tuples of the client's packets and of the replies: CTA_TUPLE_ORIG, CTA_TUPLE_REPLY.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
/// CTA_TUPLE_IP, and its source and destination address attributes.
const ADDRESSES: u16 = 1;
const V4: [u16; 2] = [1, 2];
const V6: [u16; 2] = [3, 4];
/// CTA_TUPLE_PROTO, and its protocol number and port attributes.
const TRANSPORT: u16 = 2;
const NUMBER: u16 = 1;
const PORTS: [u16; 2] = [2, 3];
/// Length of an `nfgenmsg`, which precedes the attributes.
const NFGENMSG_BYTES: usize = 4;
/// The number of tracked connections in this network namespace.
const COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

/// The source and destination of packets in one direction.
pub(in crate::host::inventory) type Tuple = [SocketAddr; 2];

/// A client for the kernel's connection tracking.
#[derive(Debug, Default)]
pub struct Conntrack {
    /// `None` until the first connection is tracked.
    netlink: Option<OwnedFd>,
    /// The agent is not permitted to query conntrack.
    is_denied: bool,
    load_balancer: RefCell<LoadBalancer>,
}

/// A host that can also look up NAT mappings.
pub struct NatAwareHost<'a> {
    host: &'a Host,
    netlink: Option<&'a OwnedFd>,
    load_balancer: Option<&'a RefCell<LoadBalancer>>,
}

impl Conntrack {
    /// Wraps a host with NAT lookups.
    pub fn wrap<'a>(&'a mut self, host: &'a Host) -> NatAwareHost<'a> {
        // Entries outlive their connections by seconds, so if there are none, no connection being reported
        // now was translated.
        let is_in_use = !self.is_denied && fs::read_to_string(COUNT).is_ok_and(|count| count.trim() != "0");
        if is_in_use && self.netlink.is_none() {
            match connect() {
                Ok(netlink) => self.netlink = Some(netlink),
                Err(error) => {
                    self.is_denied = true;
                    tracing::warn!(
                        %error,
                        "cannot look up NAT mappings: requests to Kubernetes services and published ports \
                         may lack their pod or process (requires CAP_NET_ADMIN and nf_conntrack_netlink)"
                    );
                }
            }
        }
        let balances = self.load_balancer.get_mut().is_in_use();
        NatAwareHost {
            host,
            netlink: self.netlink.as_ref().filter(|_| is_in_use),
            load_balancer: balances.then_some(&self.load_balancer),
        }
    }
}

/// Checks that the agent may look up NAT mappings.
pub(crate) fn check() -> io::Result<()> {
    connect().map(drop)
}

/// Opens a socket and queries a connection that cannot exist, since permission is only checked on a query.
fn connect() -> io::Result<OwnedFd> {
    let netlink = open(Some(netlink::NETFILTER))?;
    let nobody = SocketAddr::from(([0, 0, 0, 0], 0));
    query_tuple(&netlink, [nobody; 2], Transport::Tcp.ip_protocol())?;
    Ok(netlink)
}

impl HostInfo for NatAwareHost<'_> {
    fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint {
        self.host.observation_point(endpoints)
    }

    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
        self.host.pids(endpoints)
    }

    fn is_own(&self, pid: u32) -> bool {
        self.host.is_own(pid)
    }

    fn sidecar_pods(&self) -> Option<&SidecarPods> {
        self.host.sidecar_pods()
    }

    fn translates(&self) -> bool {
        self.netlink.is_some() || self.load_balancer.is_some()
    }

    fn translation(&self, endpoints: &FlowEndpoints) -> Option<Translation> {
        let [client, server] = client_tuple(endpoints);
        if endpoints.ip_protocol == Transport::Unix.ip_protocol() || client.is_ipv4() != server.is_ipv4() {
            return None;
        }
        // The kernel finds a connection by either of its tuples. A post-NAT observation only matches the
        // reply tuple.
        let there_and_back = [[client, server], [server, client]];
        let request = |tuple| query_tuple(self.netlink?, tuple, endpoints.ip_protocol).ok().flatten();
        let tracked =
            there_and_back.into_iter().find_map(request).and_then(|found| translation(endpoints, found));
        tracked.or_else(|| {
            let mut load_balancer = self.load_balancer?.borrow_mut();
            let found = there_and_back
                .into_iter()
                .find_map(|tuple| load_balancer.tuples(endpoints.ip_protocol, tuple))?;
            translation(endpoints, found)
        })
    }
}

/// A connection's client and server addresses.
fn client_tuple(endpoints: &FlowEndpoints) -> Tuple {
    let client = SocketAddr::new(endpoints.client_ip.to_canonical(), endpoints.client_port);
    [client, SocketAddr::new(endpoints.server_ip.to_canonical(), endpoints.server_port)]
}

/// The original and reply tuples of the connection that this tuple belongs to, if there is one.
fn query_tuple(netlink: &OwnedFd, tuple: Tuple, ip_protocol: u8) -> io::Result<Option<[Tuple; 2]>> {
    sendto(netlink, &encode_query(tuple, ip_protocol), SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut buffer = [0; 4 << 10];
    // The kernel has already responded by the time the send returns.
    let (_, length) = recv(netlink, &mut buffer, RecvFlags::DONTWAIT)?;
    match messages(&buffer[..length.min(buffer.len())]).next() {
        Some((CT_NEW, body)) => Ok(read(body)),
        Some((ERROR, body)) => match body.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
            Some(code) if code != 0 && -code != Errno::NOENT.raw_os_error() => {
                Err(io::Error::from_raw_os_error(-code))
            }
            _ => Ok(None),
        },
        _ => Ok(None),
    }
}

fn encode_query([source, destination]: Tuple, ip_protocol: u8) -> Vec<u8> {
    let (family, kinds) = if source.is_ipv4() { (FAMILY_V4, V4) } else { (FAMILY_V6, V6) };
    let address = |kind, ip| match ip {
        IpAddr::V4(ip) => attribute(kind, &ip.octets()),
        IpAddr::V6(ip) => attribute(kind, &ip.octets()),
    };
    let addresses = [address(kinds[0], source.ip()), address(kinds[1], destination.ip())].concat();
    let transport = [
        attribute(NUMBER, &[ip_protocol]),
        attribute(PORTS[0], &source.port().to_be_bytes()),
        attribute(PORTS[1], &destination.port().to_be_bytes()),
    ]
    .concat();
    let tuple = [nested(ADDRESSES, &addresses), nested(TRANSPORT, &transport)].concat();
    let body = [&[family, 0, 0, 0][..], &nested(ORIGINAL, &tuple)].concat();
    let mut request = message(CT_GET, &body);
    request[6..8].copy_from_slice(&REQUEST.to_ne_bytes());
    request
}

fn nested(kind: u16, value: &[u8]) -> Vec<u8> {
    /// NLA_F_NESTED
    const NESTED: u16 = 1 << 15;
    attribute(NESTED | kind, value)
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    // All values here are short.
    let length = (4 + value.len()) as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Parses the original and reply tuples from a response.
fn read(body: &[u8]) -> Option<[Tuple; 2]> {
    let tuple = |wanted: u16| {
        let tuple = find(body.get(NFGENMSG_BYTES..)?, wanted)?;
        let (addresses, transport) = (find(tuple, ADDRESSES)?, find(tuple, TRANSPORT)?);
        let end = |at: usize| {
            let ip = to_ip(find(addresses, V4[at]).or_else(|| find(addresses, V6[at]))?)?;
            let port = u16::from_be_bytes(*find(transport, PORTS[at])?.first_chunk()?);
            Some(SocketAddr::new(ip, port))
        };
        Some([end(0)?, end(1)?])
    };
    Some([tuple(ORIGINAL)?, tuple(REPLY)?])
}

fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    /// The upper bits are encoding flags.
    const KIND: u16 = 0x3fff;
    attributes(bytes).find(|(kind, _)| kind & KIND == wanted).map(|(_, value)| value)
}

/// Derives an observation's NAT mapping from the connection's tuples. `None` if nothing is translated.
fn translation(endpoints: &FlowEndpoints, [there, back]: [Tuple; 2]) -> Option<Translation> {
    let [dialer, dialed] = there;
    let [serves, seen] = back;
    if [dialer, dialed] == [seen, serves] {
        return None;
    }
    let of = |[client, server]: Tuple| FlowEndpoints {
        client_ip: client.ip(),
        server_ip: server.ip(),
        client_port: client.port(),
        server_port: server.port(),
        ip_protocol: endpoints.ip_protocol,
    };
    let [client, server] = client_tuple(endpoints);
    if [[dialer, dialed], [seen, serves]].contains(&[client, server]) {
        Some(Translation { at_client: of([dialer, dialed]), at_server: of([seen, serves]) })
    } else if [[dialer, dialed], [seen, serves]].contains(&[server, client]) {
        // The observation has client and server swapped. Keep them swapped, since its other values use those
        // directions too.
        Some(Translation { at_client: of([serves, seen]), at_server: of([dialed, dialer]) })
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(client: &str, server: &str) -> FlowEndpoints {
        let [client, server]: [SocketAddr; 2] = [client, server].map(|end| end.parse().unwrap());
        FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: 6,
        }
    }

    fn tuple(source: &str, destination: &str) -> Tuple {
        [source, destination].map(|end| end.parse().unwrap())
    }

    #[test]
    fn response_has_both_tuples_unless_truncated() {
        for [there, back] in [
            [tuple("10.0.0.1:40000", "10.96.0.9:80"), tuple("10.0.0.2:8080", "10.0.0.1:40000")],
            [tuple("[fd00::1]:40000", "[fd00::9]:80"), tuple("[fd00::2]:8080", "[fd00::1]:40000")],
        ] {
            // Requests and responses encode a tuple in the same way.
            let described = |tuple| encode_query(tuple, 6)[16 + NFGENMSG_BYTES..].to_vec();
            let (first, mut second) = (described(there), described(back));
            second[2] = REPLY as u8;
            let body = [&[0; NFGENMSG_BYTES][..], &first, &second].concat();
            assert_eq!(read(&body), Some([there, back]));
            for length in 0..body.len() {
                assert_eq!(read(&body[..length]), None, "{length}");
            }
        }
    }

    #[test]
    fn every_observation_maps_to_the_same_endpoints() {
        // A service on port 80 is backed by port 8080, and the server sees a gateway's address.
        let known = [tuple("10.0.0.1:40000", "10.96.0.9:80"), tuple("10.0.0.2:8080", "10.0.0.254:50000")];
        let at_client = endpoints("10.0.0.1:40000", "10.96.0.9:80");
        let at_server = endpoints("10.0.0.254:50000", "10.0.0.2:8080");
        let expected = Some(Translation { at_client, at_server });
        assert_eq!(translation(&at_client, known), expected);
        assert_eq!(translation(&at_server, known), expected);
        // An observation with client and server swapped.
        let turned = Translation {
            at_client: endpoints("10.0.0.2:8080", "10.0.0.254:50000"),
            at_server: endpoints("10.96.0.9:80", "10.0.0.1:40000"),
        };
        assert_eq!(translation(&turned.at_client, known), Some(turned));
        assert_eq!(translation(&turned.at_server, known), Some(turned));
        // A response about another connection, and an untranslated connection.
        assert_eq!(translation(&endpoints("10.0.0.1:40001", "10.96.0.9:80"), known), None);
        let plain = [tuple("10.0.0.1:40000", "10.0.0.2:80"), tuple("10.0.0.2:80", "10.0.0.1:40000")];
        assert_eq!(translation(&endpoints("10.0.0.1:40000", "10.0.0.2:80"), plain), None);
    }
}
