//! Converts the hosts and containers that agents report into resources with a name and attributes.

use std::net::{IpAddr, Ipv6Addr};

use metaflow_schema::{enums::Kind, service::ENVIRONMENT};
use metaflow_wire as wire;

use super::inventory::Inventory;
use crate::metadata::overrides::{self, Overrides};
use crate::metadata::resources::{DiscoveryInfo, Resource};

/// Maximum containers accepted per message; a host has a few hundred.
const CONTAINERS_MAX: usize = 4_096;

/// A host resource. Hosts with the same name are distinguished by machine ID, and by address for display.
pub(super) fn host(hello: wire::Hello, inventory: &Inventory, overrides: &Overrides) -> Resource {
    let environment = environment(&hello).to_owned();
    let wire::Hello { machine_id, hostname, kernel_release, architecture, os, region, zone, labels, .. } =
        hello;
    let ip = address(inventory).map(|ip| ip.to_string()).unwrap_or_default();
    let known = [
        ("id", wire::host_machine_id(&machine_id).to_owned()),
        ("os", os),
        ("kernel", kernel_release),
        ("arch", architecture),
        ("region", region),
        ("zone", zone),
        // Falls back to the host if the process is unknown.
        (ENVIRONMENT, environment),
        ("ip", ip.clone()),
    ];
    let known = known.into_iter().map(|(name, value)| (name.to_owned(), value));
    let labels = labels.into_iter().map(|(name, value)| (format!("label.{name}"), value));
    let attributes =
        known.chain(labels).chain(overrides::attributes(overrides, &hostname, &machine_id)).collect();
    Resource {
        kind: Kind::Host,
        key: machine_id.clone(),
        name: hostname,
        detail: if ip.is_empty() { machine_id.clone() } else { ip },
        disambiguator: machine_id,
        attributes,
        discovery: DiscoveryInfo::default(),
    }
}

/// The environment of the services on an agent's host, and of those that it discovers; empty if unknown.
pub(super) fn environment(hello: &wire::Hello) -> &str {
    hello.labels.get(ENVIRONMENT).map_or("", String::as_str)
}

/// Container resources. Containers with the same name are distinguished by host, so one that is recreated on
/// the same host displays as the same container.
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
            disambiguator: host.machine_id.clone(),
            detail: host.hostname.clone(),
            attributes: known.into_iter().chain(labels).collect(),
            discovery: DiscoveryInfo::default(),
        }
    })
}

/// A host's display address: the first externally reachable one, preferring IPv4.
pub(super) fn address(inventory: &Inventory) -> Option<IpAddr> {
    let all = inventory.addresses().iter().map(|address| Ipv6Addr::from(address.ip).to_canonical());
    let is_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    };
    all.filter(|ip| !is_local(ip)).min_by_key(IpAddr::is_ipv6)
}
