//! Checks on the node's sockets and its connections to other nodes.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use rustix::net::sockopt;

use super::{Check, rules};
use crate::cluster::membership::Membership;
use crate::config;

/// Short, because the sockets are local.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the node's sockets accept connections at their advertised addresses.
pub(super) async fn sockets(membership: &Membership) -> Vec<Check> {
    let view = membership.view().borrow().clone();
    let Some(own) = view.member(view.own) else { return vec![] };
    let mut checks = Vec::new();
    for (setting, address) in [("grpc.listen", own.metadata.grpc), ("http.listen", own.metadata.http)] {
        let Some(address) = address else { continue };
        let connecting = tokio::net::TcpStream::connect(address);
        checks.push(match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(_)) => Check::ok("socket", format!("{setting}: {address} accepts connections")),
            Ok(Err(error)) => unreachable_socket(setting, address, &error.to_string()),
            Err(_) => unreachable_socket(setting, address, "connection timed out"),
        });
    }
    checks
}

fn unreachable_socket(setting: &str, address: SocketAddr, cause: &str) -> Check {
    Check::fail(
        "socket",
        format!("{setting}: the advertised address {address} does not accept connections: {cause}"),
        "set cluster.advertise to an address that other machines can reach, and check that no firewall \
         blocks it",
    )
}

/// Checks the gossip socket.
pub(super) fn gossip(config: &config::Cluster, membership: &Membership) -> Vec<Check> {
    if config.seeds.is_empty() {
        return vec![Check::ok("gossip socket", "not needed: the node is standalone")];
    }
    let mut checks = Vec::new();
    if let Some(bytes) = number("/proc/sys/net/core/rmem_default") {
        checks.push(rules::udp_buffer(bytes));
    }
    let listen = config.listen;
    let port = if listen.port() == 0 { membership.address().port() } else { listen.port() };
    let dropped = ["/proc/net/udp", "/proc/net/udp6"]
        .iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .find_map(|table| dropped(&table, port));
    checks.push(rules::gossip_socket(SocketAddr::new(listen.ip(), port), dropped));
    checks
}

fn number(path: &str) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Reads the last column of the socket's line: the datagrams dropped because its buffer was full.
fn dropped(table: &str, port: u16) -> Option<u64> {
    let line = table.lines().skip(1).find(|line| {
        let local = line.split_ascii_whitespace().nth(1).and_then(|local| local.rsplit_once(':'));
        local.is_some_and(|(_, hex)| u16::from_str_radix(hex, 16) == Ok(port))
    })?;
    line.split_ascii_whitespace().last()?.parse().ok()
}

/// Checks the MTU, clock skew and protocol version for each other node.
pub(super) fn peers(membership: &Membership) -> Vec<Check> {
    let view = membership.view().borrow().clone();
    let largest = membership.largest_datagram().unwrap_or(0);
    let mut checks = Vec::new();
    for member in view.live().filter(|member| member.node_id != view.own) {
        let name = &member.metadata.name;
        match path_mtu(member.gossip) {
            Ok(mtu) => checks.push(rules::mtu(name, mtu.into(), largest)),
            Err(error) => checks.push(Check::fail(
                "mtu",
                format!("{name}: no route to {}: {error}", member.gossip),
                "check this machine's routing table",
            )),
        }
        checks.push(rules::clock(name, member.skew_ms));
        checks.push(protocol(name, member.metadata.protocol, &member.metadata.version));
    }
    for duplicate in &view.duplicates {
        checks.push(Check::fail(
            "node id",
            format!("two running nodes use node_id {}: {:?}", duplicate.node_id, duplicate.addresses),
            "give one of them a different node_id: until then, neither can allocate IDs",
        ));
    }
    checks
}

fn protocol(name: &str, (oldest, newest): (u32, u32), version: &str) -> Check {
    let found = format!("{name}: release {version}, protocol {oldest} to {newest}");
    if newest < metaflow_wire::PROTOCOL_VERSION_OLDEST || oldest > metaflow_wire::PROTOCOL_VERSION {
        let advice =
            "only adjacent releases are compatible: upgrade the older node to the intermediate release";
        return Check::fail("version", found, advice);
    }
    if version != env!("CARGO_PKG_VERSION") {
        let advice = "finish the upgrade so that all nodes run the same release";
        return Check::warn("version", found, advice);
    }
    Check::ok("version", found)
}

/// The path MTU as known to the kernel. Sends no packets.
fn path_mtu(to: SocketAddr) -> std::io::Result<u32> {
    let any: SocketAddr =
        if to.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(to)?;
    Ok(if to.is_ipv4() { sockopt::ip_mtu(&socket)? } else { sockopt::ipv6_mtu(&socket)? })
}

#[cfg(test)]
mod tests {
    use super::{super::Health, *};

    #[test]
    fn drop_count_and_path_mtu_are_read_from_the_kernel() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let table = std::fs::read_to_string("/proc/net/udp").unwrap();
        assert_eq!(dropped(&table, port), Some(0));
        drop(socket);
        assert!(path_mtu(SocketAddr::from(([127, 0, 0, 1], 9))).unwrap() >= 1280);
    }

    #[test]
    fn lines_of_other_ports_do_not_count() {
        let table = "  sl  local_address rem_address st\n  1: 0100007F:4E45 00000000:0000 07 0:0 0:0 0 0 0 1 \
            2 0 17\n";
        assert_eq!(dropped(table, 20037), Some(17));
        assert_eq!(dropped(table, 20038), None);
    }

    #[test]
    fn incompatible_releases_are_detected() {
        let now = metaflow_wire::PROTOCOL_VERSION;
        assert_eq!(protocol("n2", (now, now), env!("CARGO_PKG_VERSION")).health, Health::Ok);
        assert_eq!(protocol("n2", (now, now + 1), "99.0.0").health, Health::Warn);
        assert_eq!(protocol("n2", (now + 1, now + 2), "99.0.0").health, Health::Fail);
        assert_eq!(protocol("n2", (0, 0), "").health, Health::Fail);
    }
}
