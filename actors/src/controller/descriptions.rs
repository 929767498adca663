//! What agents say of their hosts and of containers on them, as resources that have a name and attributes.

use std::net::{IpAddr, Ipv6Addr};

use metaflow_schema::enums::Kind;
use metaflow_wire as wire;

use super::facts::Facts;
use crate::{
    by_hand::ByHand,
    resources::{Outside, Resource},
};

/// Containers that are taken from one message; a host has some hundred.
const CONTAINERS_MAX: usize = 4_096;

/// A host, which its machine id tells from others of its name, and for people its address.
pub(super) fn host(hello: wire::Hello, facts: &Facts, by_hand: &ByHand) -> Resource {
    let wire::Hello { machine_id, hostname, kernel_release, architecture, os, region, zone, labels, .. } =
        hello;
    let ip = address(facts).map(|ip| ip.to_string()).unwrap_or_default();
    let known = [
        ("id", wire::host_machine_id(&machine_id).to_owned()),
        ("os", os),
        ("kernel", kernel_release),
        ("arch", architecture),
        ("region", region),
        ("zone", zone),
        ("ip", ip.clone()),
    ];
    let known = known.into_iter().map(|(name, value)| (name.to_owned(), value));
    let labels = labels.into_iter().map(|(name, value)| (format!("label.{name}"), value));
    let attributes = known.chain(labels).chain(by_hand.attributes(&hostname, &machine_id)).collect();
    Resource {
        kind: Kind::Host,
        key: machine_id.clone(),
        name: hostname,
        detail: if ip.is_empty() { machine_id.clone() } else { ip },
        apart: machine_id,
        attributes,
        outside: Outside::default(),
    }
}

/// Containers, which the hosts that they are on tell apart. One that was made anew on its host, with the same
/// name, is the same to people.
pub(super) fn containers(
    containers: Vec<wire::Container>,
    host: &wire::Hello,
) -> impl Iterator<Item = Resource> {
    containers.into_iter().take(CONTAINERS_MAX).map(|wire::Container { id, name, image, labels }| {
        let labels = labels.into_iter().map(|(name, value)| (format!("label.{name}"), value));
        let known = [("id".to_owned(), id.clone()), ("image".to_owned(), image)];
        Resource {
            kind: Kind::Container,
            key: id,
            name,
            apart: host.machine_id.clone(),
            detail: host.hostname.clone(),
            attributes: known.into_iter().chain(labels).collect(),
            outside: Outside::default(),
        }
    })
}

/// The address by which people know a host: the first that others can reach, IPv4 before IPv6.
pub(super) fn address(facts: &Facts) -> Option<IpAddr> {
    let all = facts.addresses().iter().map(|address| Ipv6Addr::from(address.ip).to_canonical());
    let is_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    };
    all.filter(|ip| !is_local(ip)).min_by_key(IpAddr::is_ipv6)
}
